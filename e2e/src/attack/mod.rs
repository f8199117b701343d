//! Runs hostile and misbehaving clients against a cache with little memory, under the checked load.
//!
//! An attack passes if it ends with the outcome that it states, no pod restarts, no replica falls out of sync, no
//! command of the load fails, no acknowledged key is lost or wrong, and [few keys are evicted](evictions). The attacks
//! run on an empty cache and again on a full one. All keys but the ballast have `eviction: last`, so both runs expect
//! the same replies, except for [`Target::require_served_or_shed`].

mod bursts;
mod client;
mod collections;
mod evictions;
mod keys;
mod kinds;
mod pubsub;

use crate::load::{Load, Retries};
use crate::testbed::cache::{READY_LIMIT, cpu::CpuQuotas};
use crate::testbed::{Authority, Cache, Kubernetes, operator};
use anyhow::{Context, Result, anyhow, bail, ensure};
use client::RawClient;
use evictions::Evictions;
use kinds::Attack;
use mizuya_local_kubernetes::Cluster;
use serde_json::json;
use std::net::SocketAddr;
use std::ops::Range;
use std::str::FromStr;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::thread;
use std::time::{Duration, Instant};
use tokio::runtime::Builder;
use tokio::task::block_in_place;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::client::Resumption;
use tokio_rustls::rustls::pki_types::CertificateDer;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::{ClientConfig, RootCertStore};

const NAMESPACE: &str = "mizuya-attack";
const NAME: &str = "attacked";
const FLUSHED_NAME: &str = "flushed";
const MIB: usize = 1 << 20;
/// How long the attacking clients keep their connections and buffers.
const HOLD_TIME: Duration = Duration::from_secs(5);
/// An attack that takes longer has a command that never ends. The longest, with 2 GiB on a slow machine, takes three.
const ATTACK_TIMEOUT: Duration = Duration::from_mins(10);
/// The lowest priority.
const ATTACK_NICENESS: i32 = 19;
/// Writes of the load after each attack, so that a pod that dies late is noticed.
const WRITES_AFTER_ATTACK: u64 = 2_400;

/// The prefix of the evictable keys that fill the cache.
const BALLAST: &str = "ballast:";
/// The prefix of the keys that the second cache never evicts.
const PINNED: &str = "queue:";

/// The pods that are attacked.
struct Target {
    addresses: Vec<SocketAddr>,
    /// Trusts the pods' certificate, which is issued for [`NAME`].
    tls: TlsConnector,
    /// Pods of a second cache for attacks that would remove the load's keys, such as `FLUSHDB`.
    flushed: Vec<SocketAddr>,
    /// About half of the largest value size that the pods accept.
    large_value_bytes: usize,
    /// More than the pods can hold.
    fill_bytes: usize,
    fullness: Fullness,
    /// The `maxMemory` of each pod.
    max_bytes: usize,
    /// The most bytes of keys that the current attack has deleted at once.
    stored_bytes: AtomicUsize,
    cpu_quotas: CpuQuotas,
    /// For the random attack.
    seed: u64,
}

impl Target {
    async fn count_keys(&self) -> Result<usize> {
        let mut client = RawClient::open(self.addresses[0]).await?;
        client.expect(b"DBSIZE\r\n", ":").await?;
        Ok(client.read_line().await?.parse()?)
    }

    /// Returns a field of `INFO`, which covers all pods.
    async fn info<T: FromStr>(&self, field: &str) -> Result<T> {
        let mut client = RawClient::open(self.addresses[0]).await?;
        client.send(b"INFO stats cpu\r\n").await?;
        loop {
            if let Some((_, value)) = client.read_line().await?.split_once(':').filter(|(name, _)| *name == field) {
                return value.parse().map_err(|_| anyhow!("{field} is {value}"));
            }
        }
    }

    /// Writes ballast into a full cache until it evicts, because an attack displaces ballast and deletes its own keys.
    async fn refill(&self, name: &str) -> Result<()> {
        const STEP_KEYS: usize = 8000;
        if self.fullness == Fullness::Empty {
            return Ok(());
        }
        for step in 0..self.fill_bytes / (STEP_KEYS << 10) {
            let before = self.count_keys().await?;
            kinds::add_ballast(self, &format!("{name}:{step}"), STEP_KEYS << 10).await?;
            if self.count_keys().await? < before + STEP_KEYS / 2 {
                return Ok(());
            }
        }
        bail!("the cache is not full after {} MiB more", self.fill_bytes / MIB)
    }

    /// Checks the results of clients that left replies unread. An empty cache must serve them all.
    fn require_served_or_shed(&self, results: Vec<Result<()>>) -> Result<()> {
        match self.fullness {
            Fullness::Empty => results.into_iter().collect(),
            Fullness::Full => require_served_unless_shed(results),
        }
    }
}

/// Near its memory limit, a node may shed clients: it disconnects them, or replaces their replies with `OVERLOADED`.
fn require_served_unless_shed(results: Vec<Result<()>>) -> Result<()> {
    let clients = results.len();
    let mut shed = 0;
    for error in results.into_iter().filter_map(Result::err) {
        ensure!(client::is_disconnect(&error) || error.to_string().contains("-OVERLOADED "), error);
        shed += 1;
    }
    if shed > 0 {
        println!("    {shed} of {clients} clients were shed");
    }
    Ok(())
}

/// Runs `step` at least once, and then until [`HOLD_TIME`] has passed. Unlike a timeout, this never abandons a command.
async fn repeat(mut step: impl AsyncFnMut() -> Result<()>) -> Result<()> {
    let end = Instant::now() + HOLD_TIME;
    loop {
        step().await?;
        if Instant::now() >= end {
            return Ok(());
        }
    }
}

/// The state of the cache before each attack.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fullness {
    Empty,
    Full,
}

/// Which attacks to run.
#[derive(Clone, Copy, Debug)]
pub enum Selection<'a> {
    /// The attacks whose name contains this text, or one of several that `|` separates.
    Named(&'a str),
    /// One attack without a CPU limit, chosen by this number, on an empty cache only.
    One(usize),
}

/// Runs attacks against pods with this memory limit, such as `256Mi`. The random attack runs once for each seed.
pub async fn run(memory: &str, selection: Selection<'_>, seeds: Range<u64>) -> Result<()> {
    let attacks: Vec<&Attack> = match selection {
        Selection::Named(only) => {
            kinds::ALL.iter().filter(|attack| only.split('|').any(|part| attack.name.contains(part))).collect()
        }
        Selection::One(number) => {
            let all: Vec<_> = kinds::ALL.iter().filter(|attack| !attack.limits_cpu()).collect();
            let index = number % all.len();
            let attack = all[index];
            println!("attack {index} of 0 to {}: make attack ONLY=\"{}\"", all.len() - 1, attack.name);
            println!("expected: {}", attack.outcome);
            vec![attack]
        }
    };
    ensure!(!attacks.is_empty(), "no attack matches this name; the attacks are:\n{}", names());
    Cluster::require_local("measuring the pods' memory")?;
    let kubernetes = Kubernetes::connect().await?;
    operator::require_installed(&kubernetes).await?;
    kubernetes.remove_namespace(NAMESPACE).await?;
    kubernetes.kubectl(&["create", "namespace", NAMESPACE]).await?;
    let cache = Cache::named(&kubernetes, NAMESPACE, NAME);
    let other = Cache::named(&kubernetes, NAMESPACE, FLUSHED_NAME);
    let result = attack_all(&cache, &other, memory, &attacks, selection, seeds).await;
    if result.is_ok() {
        kubernetes.remove_caches_and_namespace(NAMESPACE).await?;
    } else {
        println!("the cache was not removed, so that you can examine it: kubectl -n {NAMESPACE} describe cc {NAME}");
    }
    result
}

fn names() -> String {
    kinds::ALL.iter().map(|attack| attack.name).collect::<Vec<_>>().join("\n")
}

/// Creates a cache with optional passwords and TLS, and returns a TLS connector for it.
async fn create_target(cache: &Cache, memory: &str) -> Result<TlsConnector> {
    let authority = Authority::new()?;
    let certificate = authority.sign(NAME)?;
    let text = |name: &str| format!("--from-literal={name}={}", certificate[name].as_str().unwrap_or_default());
    let create = ["create", "secret", "generic", "--namespace", NAMESPACE];
    let kubectl = async |args: &[&str]| cache.kubernetes.kubectl(&[&create[..], args].concat()).await;
    kubectl(&["users", "--from-literal=default=secret"]).await?;
    kubectl(&["certificate", &text("tls.crt"), &text("tls.key")]).await?;
    cache
        .apply(&json!({
            "resources": { "limits": { "memory": memory } },
            "rules": [{ "prefix": "", "eviction": "last" }, { "prefix": BALLAST }],
            "auth": { "secretName": "users", "allowAnonymous": true },
            "tls": { "secretName": "certificate", "mode": "optional" },
        }))
        .await?;
    let mut trusted = RootCertStore::empty();
    trusted.add(CertificateDer::from_pem_slice(authority.pem().as_bytes())?)?;
    let builder =
        ClientConfig::builder_with_provider(mizuya_pki::tls::provider()).with_safe_default_protocol_versions()?;
    let mut config = builder.with_root_certificates(trusted).with_no_client_auth();
    config.resumption = Resumption::disabled();
    Ok(TlsConnector::from(Arc::new(config)))
}

async fn attack_all(
    cache: &Cache,
    other: &Cache,
    memory: &str,
    attacks: &[&Attack],
    selection: Selection<'_>,
    seeds: Range<u64>,
) -> Result<()> {
    let tls = create_target(cache, memory).await?;
    let rules = json!([{ "prefix": PINNED, "eviction": "never" }]);
    other.apply(&json!({ "resources": { "limits": { "memory": memory } }, "rules": rules })).await?;
    other.wait_until_ready(READY_LIMIT).await?;
    cache.wait_until_ready(READY_LIMIT).await?;
    let max_bytes = cache.node_status(&cache.pod(0)).await?.totals.unwrap_or_default().max_bytes as usize;
    let mut target = Target {
        // Three pods with two copies hold half as much again as one.
        fill_bytes: (max_bytes * 3 / 2).max(1 << 30),
        addresses: cache.pod_addresses().await?,
        tls,
        flushed: other.pod_addresses().await?,
        large_value_bytes: if max_bytes >= 512 * MIB { 40 << 20 } else { 9 << 20 },
        fullness: Fullness::Empty,
        max_bytes,
        stored_bytes: AtomicUsize::new(0),
        cpu_quotas: cache.cpu_quotas().await?,
        seed: 0,
    };
    let runs: Vec<_> = attacks.iter().flat_map(|attack| attack.seeds(&seeds).map(|seed| (*attack, seed))).collect();
    let states: &[Fullness] =
        if matches!(selection, Selection::Named(_)) { &[Fullness::Empty, Fullness::Full] } else { &[Fullness::Empty] };
    let mut failed = Vec::new();
    for fullness in states {
        target.fullness = *fullness;
        let title = format!("{fullness:?} pods with {memory}");
        println!("{title:<64} longest wait  peak memory   evicted    stored   errors  restarts");
        failed.extend(attack_under_load(&[cache, other], &mut target, &runs).await?);
    }
    if failed.is_empty() {
        println!("{} passed, 0 failed", runs.len() * states.len());
        return Ok(());
    }
    bail!("{}", failed.join("\n"))
}

/// Runs the attacks one after the other on the first cache, while a checked load uses it. Returns the failures.
async fn attack_under_load(caches: &[&Cache; 2], target: &mut Target, runs: &[(&Attack, u64)]) -> Result<Vec<String>> {
    let [cache, _] = caches;
    let fullness = target.fullness;
    if fullness == Fullness::Full {
        kinds::fill(target, target.fill_bytes).await?;
    }
    let mut load = Load::start(cache.load_options(Retries::Off).await?).await?;
    load.wait_for_writes(WRITES_AFTER_ATTACK).await?;
    let mut failed = Vec::new();
    let mut restarts = count_restarts(caches).await?;
    for (number, (attack, seed)) in runs.iter().enumerate() {
        target.seed = *seed;
        target.refill(&number.to_string()).await.context("can't refill the cache")?;
        let errors = load.errors();
        load.take_longest_downtime();
        cache.reset_peak_memory().await?;
        let epoch = cache.node_status(&cache.pod(0)).await?.epoch;
        let evictions = Evictions::begin(target).await?;
        let result = run_at_low_priority(attack, target)?;
        load.wait_for_writes(WRITES_AFTER_ATTACK).await.with_context(|| format!("after: {}", attack.name))?;
        let before = std::mem::replace(&mut restarts, count_restarts(caches).await?);
        let (evicted, displaced) = (evictions.percent(target).await?, evictions::take_displaced(target));
        println!(
            "{:<64} {:>9} ms {:>8} MiB {evicted:>7.1} % {displaced:>7.1} % {:>8} {:>9}",
            attack.name,
            load.take_longest_downtime().0,
            peak_mebibytes(cache, attack).await?,
            load.errors() - errors,
            restarts - before
        );
        let mut failures: Vec<_> =
            load.take_error_texts().iter().map(|text| format!("the load failed {text}")).collect();
        failures.extend((restarts > before).then(|| format!("{} restarts", restarts - before)));
        let topologies = cache.node_status(&cache.pod(0)).await?.epoch.abs_diff(epoch);
        failures.extend((topologies > 0).then(|| format!("the topology changed {topologies} times")));
        failures.extend(result.err().map(|error| format!("expected that {}, but: {error:#}", attack.outcome)));
        failures.extend(evictions::check(target, evicted, displaced).err().map(|error| error.to_string()));
        for failure in failures {
            println!("    FAILED: {failure}");
            failed.push(format!("{} ({fullness:?}): {failure}", attack.name));
        }
    }
    let report = load.finish(&cache.pod_addresses().await?).await?;
    println!("{report}");
    if !report.is_correct() || report.errors > 0 {
        failed.push(format!("the load was harmed ({fullness:?}): {report}\n{}", report.examples.join("\n")));
    }
    cache.require_no_checked_key_evicted().await?;
    Ok(failed)
}

/// Runs an attack on its own low-priority thread. Real attackers run on other machines, so the thread gets only the CPU
/// that the pods and the checked load leave. The outer error is a failure of the thread, and the inner result is the
/// attack's.
fn run_at_low_priority(attack: &Attack, target: &Target) -> Result<Result<()>> {
    let run = || {
        // These keep all cores busy, so that their clients would stop reading, and be shed.
        if !attack.limits_cpu() {
            rustix::process::nice(ATTACK_NICENESS)?;
        }
        let run = async { timeout(ATTACK_TIMEOUT, (attack.run)(target)).await.context("the attack never ended")? };
        anyhow::Ok(Builder::new_current_thread().enable_all().build()?.block_on(run))
    };
    block_in_place(|| {
        thread::scope(|scope| scope.spawn(run).join()).map_err(|_| anyhow!("{} panicked", attack.name))?
    })
}

async fn peak_mebibytes(cache: &Cache, attack: &Attack) -> Result<u64> {
    let peak = cache.peak_memory().await;
    Ok(peak.with_context(|| format!("a pod has no process after: {}", attack.name))? >> 20)
}

async fn count_restarts(caches: &[&Cache; 2]) -> Result<i32> {
    let mut all = 0;
    for cache in caches {
        for pod in cache.pod_names().await? {
            all += cache.restart_count(&pod).await?;
        }
    }
    Ok(all)
}
