//! Measures the operator's resource usage with many pending caches. A quota that allows no pods stands in for missing
//! machines.

pub mod usage;

use crate::testbed::audit_log::{AuditLog, Write};
use crate::testbed::cache::{READY_LIMIT, condition, has_condition};
use crate::testbed::{Cache, Kubernetes, Wait, operator};
use anyhow::{Result, ensure};
use clap::ValueEnum;
use futures::{StreamExt, TryStreamExt, stream};
use k8s_openapi::api::apps::v1::StatefulSet;
use kube::api::{DynamicObject, PostParams};
use kube::core::PartialObjectMeta;
use kube::runtime::watcher;
use serde_json::json;
use std::time::{Duration, Instant};
use usage::Usage;

const NAMESPACE: &str = "mizuya-scale";
const OTHER_NAMESPACE: &str = "mizuya-scale-new";
/// Caches that are created at the same time.
const CONCURRENCY: usize = 16;
/// How long the operator and Kubernetes may take for all caches.
const CREATION_LIMIT: Duration = Duration::from_mins(20);
/// After five minutes without its pods a cache is reported as stalled. The operator writes nothing after that.
const REST_LIMIT: Duration = Duration::from_mins(20);
/// Limit on the operator's peak memory: 128 MB.
const MAX_MEBIBYTES: u64 = 122;

/// One part of the measurement.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Part {
    /// Creates the caches.
    Create,
    /// Waits until the operator is idle, and measures its usage.
    Measure,
    /// Removes the caches.
    Remove,
}

/// Runs all parts, or `only` one. `time` is how long the idle operator is measured.
pub async fn run(caches: usize, time: Duration, only: Option<Part>) -> Result<()> {
    let kubernetes = Kubernetes::connect().await?;
    operator::require_installed(&kubernetes).await?;
    let is_wanted = |part| only.is_none_or(|only| only == part);
    if is_wanted(Part::Create) {
        create(&kubernetes, caches).await?;
    }
    if is_wanted(Part::Measure) {
        measure(&kubernetes, time).await?;
    }
    if is_wanted(Part::Remove) {
        let start = Instant::now();
        kubernetes.remove_namespace(OTHER_NAMESPACE).await?;
        kubernetes.remove_namespace(NAMESPACE).await?;
        println!("removed after {} s", start.elapsed().as_secs());
    }
    Ok(())
}

async fn create(kubernetes: &Kubernetes, caches: usize) -> Result<()> {
    kubernetes.remove_namespace(NAMESPACE).await?;
    kubernetes.kubectl(&["create", "namespace", NAMESPACE]).await?;
    kubernetes.kubectl(&["create", "quota", "none", "--hard=pods=0", "--namespace", NAMESPACE]).await?;
    let before = Usage::of_operator(kubernetes).await?;
    let start = Instant::now();
    let handle = Cache::named(kubernetes, NAMESPACE, "");
    let clusters = handle.clusters();
    let created = stream::iter(0..caches).map(async |number| {
        let cache = Cache::named(kubernetes, NAMESPACE, &format!("waiting-{number}"));
        let object: DynamicObject = serde_json::from_str(&cache.manifest(&json!({})))?;
        anyhow::Ok(clusters.create(&PostParams::default(), &object).await.map(drop)?)
    });
    created.buffer_unordered(CONCURRENCY).try_collect::<()>().await?;
    println!("{caches} caches created after {} s", start.elapsed().as_secs());
    Wait::new("every StatefulSet", CREATION_LIMIT)
        .for_objects(handle.api::<PartialObjectMeta<StatefulSet>>(), watcher::Config::default(), |sets| {
            Ok((sets.len() >= caches).then_some(()))
        })
        .await?;
    println!("all have their StatefulSet after {} s", start.elapsed().as_secs());
    let names_quota =
        |cache: &DynamicObject| condition(cache, "Ready").is_some_and(|ready| ready.message.contains("exceeded quota"));
    Wait::new("every status to name the quota", CREATION_LIMIT)
        .for_objects(handle.clusters(), watcher::Config::default(), |caches| {
            Ok(caches.values().all(names_quota).then_some(()))
        })
        .await?;
    println!("each status names the quota after {} s", start.elapsed().as_secs());
    println!("the operator meanwhile: {}", Usage::of_operator(kubernetes).await?.since(&before));
    Ok(())
}

async fn measure(kubernetes: &Kubernetes, time: Duration) -> Result<()> {
    let handle = Cache::named(kubernetes, NAMESPACE, "");
    let is_stalled = |cache: &DynamicObject| has_condition(cache, "Stalled", "True");
    let caches = Wait::new("every cache to be stalled", REST_LIMIT)
        .for_objects(handle.clusters(), watcher::Config::default(), |caches| {
            Ok((!caches.is_empty() && caches.values().all(is_stalled)).then_some(caches.len()))
        })
        .await?;
    let before = Usage::of_operator(kubernetes).await?;
    // The audit starts only now, because the operator writes an event after the last status update.
    let audit = AuditLog::from_now()?;
    tokio::time::sleep(time).await;
    let usage = Usage::of_operator(kubernetes).await?.since(&before);
    let writes: Vec<String> = audit.operator_writes(NAMESPACE)?.iter().map(Write::summary).collect();
    println!("{caches} caches that wait, {} s: {usage}; {} writes", time.as_secs(), writes.len());
    for write in writes.iter().take(10) {
        println!("    {write}");
    }
    let new = new_cache(kubernetes).await?;
    println!(
        "a new cache in another namespace: StatefulSet after {:.1} s, ready after {:.1} s",
        new.created, new.ready
    );
    ensure!(writes.is_empty(), "the operator wrote although nothing had changed");
    let peak = Usage::of_operator(kubernetes).await?.peak_mebibytes;
    ensure!(peak <= MAX_MEBIBYTES, "the operator has used {peak} MiB of memory, and may use {MAX_MEBIBYTES} MiB");
    Ok(())
}

/// Seconds from applying a new cache until its `StatefulSet` exists, and until it is ready.
struct NewCache {
    created: f64,
    ready: f64,
}

async fn new_cache(kubernetes: &Kubernetes) -> Result<NewCache> {
    kubernetes.remove_namespace(OTHER_NAMESPACE).await?;
    kubernetes.kubectl(&["create", "namespace", OTHER_NAMESPACE]).await?;
    let cache = Cache::named(kubernetes, OTHER_NAMESPACE, "new");
    let start = Instant::now();
    cache.apply(&json!({})).await?;
    Wait::new("its StatefulSet", READY_LIMIT)
        .for_object(cache.api::<StatefulSet>(), &cache.name, |found| Ok(found.map(drop)))
        .await?;
    let created = start.elapsed().as_secs_f64();
    cache.wait_until_ready(READY_LIMIT).await?;
    let ready = start.elapsed().as_secs_f64();
    kubernetes.remove_caches_and_namespace(OTHER_NAMESPACE).await?;
    Ok(NewCache { created, ready })
}
