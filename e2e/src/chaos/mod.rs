//! Injects faults into a full cache, sometimes two at once, while clients write, delete and read strings and
//! collections.
//!
//! At most one copy of a key is lost at a time, which a cache with `factor: 2, writeQuorum: 2` must survive. So the
//! next fault is only injected when the cache has recovered. After a power cut of all pods the cache may be empty, but
//! must serve requests again, and a new load is started.

mod collections;
mod fault;
mod summary;

use crate::load::{Load, Retries};
use crate::testbed::cache::Ballast;
use crate::testbed::{Cache, Kubernetes, operator};
use anyhow::{Context, Result, bail, ensure};
use collections::CollectionLoad;
use fault::{Fault, FaultInjector};
use mizuya_local_kubernetes::Cluster;
use mizuya_local_kubernetes::faults::heal_partitions;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::json;
use std::time::{Duration, Instant};
use summary::Summary;

const NAMESPACE: &str = "mizuya-chaos";
const NAME: &str = "attacked";
/// How long a cache may take to recover. It takes longest after the loss of a Kubernetes node.
const RECOVERY_TIMEOUT: Duration = Duration::from_mins(6);
const WRITES_BETWEEN_FAULTS: u64 = 6_000;

/// Injects faults whose name contains `only`, and prints a summary. Fails if acknowledged data was lost, or if a
/// planned change caused an error.
pub async fn run(duration: Duration, seed: u64, only: &str) -> Result<()> {
    let kinds: Vec<Fault> = Fault::ALL.into_iter().filter(|kind| kind.name().contains(only)).collect();
    ensure!(!kinds.is_empty(), "no fault matches {only:?}; the faults are: {}", Fault::ALL.map(Fault::name).join(", "));
    Cluster::require_local("injecting faults")?;
    let kubernetes = Kubernetes::connect().await?;
    operator::require_installed(&kubernetes).await?;
    println!("chaos for {} s with seed {seed}", duration.as_secs());
    kubernetes.remove_namespace(NAMESPACE).await?;
    kubernetes.kubectl(&["create", "namespace", NAMESPACE]).await?;
    let cache = Cache::named(&kubernetes, NAMESPACE, NAME);
    let result = inject_faults(&cache, kinds, seed, duration).await;
    heal_partitions()?;
    if result.is_ok() {
        kubernetes.remove_caches_and_namespace(NAMESPACE).await?;
    } else {
        println!("the cache was not removed, so that you can examine it: kubectl -n {NAMESPACE} describe cc {NAME}");
    }
    result
}

async fn inject_faults(cache: &Cache, kinds: Vec<Fault>, seed: u64, duration: Duration) -> Result<()> {
    let replication = json!({ "factor": 2, "writeQuorum": 2 });
    let mut spec = Ballast::spec(json!({ "replicas": 3, "replication": replication, "storage": {} }));
    // Half of the runs compress the checked values.
    spec["rules"][0]["compress"] = (seed % 2 == 1).into();
    let mut ballast = cache.create_full(&spec).await?;
    let mut collections = CollectionLoad::start(cache.service_address().await?);
    let mut load = Load::start(cache.load_options(Retries::Once).await?).await?;
    let start = Instant::now();
    load.wait_for_writes(WRITES_BETWEEN_FAULTS).await?;
    let mut injector = FaultInjector::new(cache, kinds, StdRng::seed_from_u64(seed));
    let mut summary = Summary::default();
    while summary.faults() == 0 || start.elapsed() < duration {
        let fault = injector.choose(summary.faults());
        if fault.loses_all_copies() {
            finish(cache, load, collections).await?;
            let start = Instant::now();
            let description = inject_and_recover(cache, &mut injector, fault).await?;
            println!("{description}: recovered after {:.1} s", start.elapsed().as_secs_f64());
            summary.add(fault, start.elapsed(), 0);
            ballast = Ballast::start(cache).await?;
            collections = CollectionLoad::start(cache.service_address().await?);
            load = Load::start(cache.load_options(Retries::Once).await?).await?;
            load.wait_for_writes(WRITES_BETWEEN_FAULTS).await?;
            continue;
        }
        let injected = Instant::now();
        let errors = load.errors();
        load.take_error_texts();
        let result = async {
            let description = inject_and_recover(cache, &mut injector, fault).await?;
            load.wait_for_writes(WRITES_BETWEEN_FAULTS).await?;
            anyhow::Ok(description)
        };
        let result = result.await;
        let texts = load.take_error_texts();
        let description = result.with_context(|| texts.join("\n"))?;
        let errors = load.errors() - errors;
        println!(
            "[{:>4.0} s] {description}: recovered after {:.1} s, {errors} errors",
            start.elapsed().as_secs_f64(),
            injected.elapsed().as_secs_f64()
        );
        for text in texts {
            println!("    {text}");
        }
        ensure!(errors == 0 || !fault.is_planned(), "{errors} commands failed during a planned change: {description}");
        collections.require_correct()?;
        summary.add(fault, injected.elapsed(), errors);
    }
    drop(ballast);
    println!("\n{summary}");
    finish(cache, load, collections).await
}

/// Reads every key once more, and fails if acknowledged data was lost.
async fn finish(cache: &Cache, load: Load, collections: CollectionLoad) -> Result<()> {
    let report = load.finish(&cache.pod_addresses().await?).await?;
    cache.require_no_checked_key_evicted().await?;
    println!("{report}");
    if !report.is_correct() {
        bail!("acknowledged data was lost or changed:\n{}", report.examples.join("\n"));
    }
    println!("{}", collections.finish(&cache.pod_addresses().await?).await?);
    Ok(())
}

/// Injects a fault, waits for the cache to recover, and returns a description of the fault.
async fn inject_and_recover(cache: &Cache, injector: &mut FaultInjector<'_>, fault: Fault) -> Result<String> {
    let description = injector.inject(fault).await.with_context(|| format!("can't inject: {}", fault.name()))?;
    let recovered = cache.wait_for_recovery(injector.replicas as usize, RECOVERY_TIMEOUT).await;
    recovered.with_context(|| format!("the cache did not recover from: {description}"))?;
    Ok(description)
}

pub fn random_seed() -> u64 {
    rand::rng().random_range(1..1_000_000)
}
