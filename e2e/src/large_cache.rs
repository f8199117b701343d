//! Takes three large, full pods through a roll, scaling, a crash, drains and a stop, and measures each step.
//!
//! The checked load verifies its own keys. The millions of other keys are counted: they may only make room for the
//! load's keys, or go in the scale-down.

use crate::load::connection::{Connection, Reply, args};
use crate::load::{Load, Options, Report, Retries, ledger};
use crate::testbed::{Cache, Kubernetes, Wait, operator, program};
use anyhow::{Context, Result, bail, ensure};
use futures::future::join_all;
use mizuya_local_kubernetes::Cluster;
use serde_json::json;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::process::Command;
use tokio::time::{Instant, interval, sleep};

const NAMESPACE: &str = "mizuya-large";
const TIMEOUT: Duration = Duration::from_mins(20);
const VALUE_BYTES: u64 = 230;
/// Enough connections that a read rarely waits for the one before it.
const READERS: usize = 16;
const READ_INTERVAL: Duration = Duration::from_millis(80);

#[derive(Clone, Copy, PartialEq, Eq)]
enum Step {
    Rest,
    Roll,
    ScaleUp,
    ScaleDown,
    Crash,
    Drains,
    AddVolumes,
    StopAndStart,
}

/// Each step with its name, and the data that it moves, in multiples of a full node.
const STEPS: [(Step, &str, f64); 8] = [
    (Step::Rest, "at rest", 0.0),
    (Step::Roll, "rolling restart", 3.0),
    (Step::ScaleUp, "3 → 4 pods", 0.75),
    (Step::ScaleDown, "4 → 3 pods", 0.75),
    (Step::Crash, "crash of a pod", 1.0),
    (Step::Drains, "drain of each machine", 3.0),
    (Step::AddVolumes, "adding volumes", 3.0),
    (Step::StopAndStart, "stop and start with volumes", 3.0),
];

/// Prints a table with the steps whose name contains `only`. `memory` is the pods' limit, such as `3Gi`. Fails if keys
/// are lost, or if a planned change fails a command.
pub async fn run(image: &str, memory: &str, only: &str) -> Result<()> {
    let is_named = |step: Step| STEPS.iter().any(|(other, name, _)| *other == step && name.contains(only));
    let prepares = |step| match step {
        Step::ScaleUp => is_named(Step::ScaleDown),
        Step::AddVolumes => is_named(Step::StopAndStart),
        _ => false,
    };
    let steps: Vec<_> = STEPS.into_iter().filter(|(step, ..)| is_named(*step) || prepares(*step)).collect();
    ensure!(!steps.is_empty(), "no step matches {only:?}; the steps are: {}", STEPS.map(|step| step.1).join(", "));
    Cluster::require_local("measuring large pods")?;
    let kubernetes = Kubernetes::connect().await?;
    operator::require_installed(&kubernetes).await?;
    kubernetes.remove_namespace(NAMESPACE).await?;
    kubernetes.kubectl(&["create", "namespace", NAMESPACE]).await?;
    let cache = Cache::named(&kubernetes, NAMESPACE, "large");
    let spec = json!({
        "replicas": 3,
        "image": image,
        "resources": { "limits": { "memory": memory } },
        "rules": [{ "prefix": "load:", "eviction": "last" }],
        "changes": { "allowEviction": true },
    });
    cache.apply(&spec).await?;
    cache.wait_until_ready(TIMEOUT).await?;
    let node_mib = fill(&cache).await? >> 20;
    println!("{} keys, {node_mib} MiB of entries on each pod\n", count_keys(&cache).await?);
    println!("| step | seconds | MiB/s | read p99 | peak memory | failed commands | keys lost or evicted |");
    println!("|---|--:|--:|--:|--:|--:|--:|");
    let mut faults = Vec::new();
    for (step, name, share) in steps {
        let found = measure(&cache, step, name, node_mib as f64 * share).await.context(name)?;
        faults.extend(found.iter().map(|fault| format!("{name}: {fault}")));
    }
    ensure!(faults.is_empty(), "{}\nthe cache is still in the namespace {NAMESPACE}", faults.join("\n"));
    kubernetes.remove_caches_and_namespace(NAMESPACE).await
}

/// Writes until the cache evicts. Returns the bytes of entries on a node.
async fn fill(cache: &Cache) -> Result<u64> {
    let address = cache.service_address().await?;
    loop {
        let totals = cache.node_status(&cache.pod(0)).await?.totals.unwrap_or_default();
        if totals.evictions > 0 {
            return Ok(totals.bytes);
        }
        eprintln!("filling: {} of {} MiB", totals.bytes >> 20, totals.max_bytes >> 20);
        let keys = totals.max_bytes / VALUE_BYTES / 5;
        let host = address.ip();
        let port = address.port();
        let flags = format!("-h {host} -p {port} -q -t set -c 6 -P 200 -r 2000000000 -d {VALUE_BYTES} -n {keys}");
        let mut command = Command::new("redis-benchmark");
        command.args(flags.split(' '));
        program::run_successfully(command, "").await?;
    }
}

/// Deletes the keys of the checked load, and counts the others.
async fn count_keys(cache: &Cache) -> Result<i64> {
    let Options { address, prefix, keys, .. } = cache.load_options(Retries::Off).await?;
    let mut connection = Connection::open(address).await?;
    let deletions: Vec<_> = (0..keys).map(|key| args(["DEL", &ledger::name(&prefix, ledger::Key(key))])).collect();
    connection.execute_all(&deletions).await?;
    // As in Redis, DBSIZE counts expired keys until they are swept.
    sleep(Duration::from_secs(2)).await;
    match connection.call(&["DBSIZE"]).await? {
        Reply::Integer(keys) => Ok(keys),
        other => bail!("DBSIZE returned {other:?}"),
    }
}

/// Prints the step's row, and returns what went wrong.
async fn measure(cache: &Cache, step: Step, name: &str, moved_mib: f64) -> Result<Vec<String>> {
    let keys_before = count_keys(cache).await?;
    cache.reset_peak_memory().await?;
    let options = cache.load_options(if step == Step::Crash { Retries::Once } else { Retries::Off }).await?;
    let load = if step == Step::StopAndStart { None } else { Some(Load::start(options.clone()).await?) };
    let mut latencies = vec![Vec::new(); READERS];
    let mut peak = 0;
    let began = Instant::now();
    tokio::select! {
        result = perform(cache, step) => result?,
        _ = join_all(latencies.iter_mut().map(|each| time_reads(options.address, each))), if load.is_some() => {}
        () = watch_memory(cache, &mut peak) => {}
    }
    let seconds = began.elapsed().as_secs_f64();
    let report = match load {
        Some(load) => load.finish(&cache.pod_addresses().await?).await?,
        None => Report::default(),
    };
    let missing = keys_before - count_keys(cache).await?;
    let mut latencies = latencies.concat();
    latencies.sort();
    let p99 =
        latencies.get(latencies.len() * 99 / 100).map_or("–".to_owned(), |took| format!("{} ms", took.as_millis()));
    let rate = moved_mib / seconds;
    println!("| {name} | {seconds:.0} | {rate:.0} | {p99} | {} MiB | {} | {missing} |", peak >> 20, report.errors);

    let mut faults = Vec::new();
    if !report.is_correct() || report.errors > 0 && step != Step::Crash {
        faults.push(format!("{report}\n{}", report.examples.join("\n")));
    }
    // Partitions differ in size, and a scale-down redistributes them.
    let uneven = if step == Step::ScaleDown { keys_before / 50 } else { 0 };
    if !(0..=i64::from(options.keys) + uneven).contains(&missing) {
        faults.push(format!("{missing} of {keys_before} keys are missing"));
    }
    Ok(faults)
}

/// Returns when the cache is Ready again, with all copies in sync.
async fn perform(cache: &Cache, step: Step) -> Result<()> {
    match step {
        Step::Rest => sleep(Duration::from_secs(20)).await,
        Step::Roll => {
            cache.kubernetes.kubectl(&["rollout", "restart", "statefulset", "--namespace", NAMESPACE]).await?;
            cache.wait_for_condition("Ready", "False", TIMEOUT).await?;
        }
        Step::ScaleUp => cache.scale(4).await?,
        Step::ScaleDown => cache.scale(3).await?,
        Step::Crash => cache.crash_and_restart(&cache.pod(1), TIMEOUT).await?,
        Step::Drains => drain_each_machine(cache).await?,
        Step::AddVolumes => cache.patch(&json!({ "storage": {} })).await?,
        Step::StopAndStart => {
            cache.scale(0).await?;
            cache.wait_for_pods(0, TIMEOUT).await?;
            cache.scale(3).await?;
        }
    }
    cache.wait_until_ready(TIMEOUT).await?;
    cache.wait_for_recovery(if step == Step::ScaleUp { 4 } else { 3 }, TIMEOUT).await?;
    // A cache is Ready before a new pod has its share.
    let is_balanced = async || {
        let status = cache.node_status(&cache.pod(0)).await?;
        Ok((status.partitions_moving == 0 && status.members.iter().all(|member| member.primaries > 0)).then_some(()))
    };
    Wait::new("all partitions to have moved", TIMEOUT).by_polling(is_balanced).await
}

/// Only the disruption budget holds a drain back until the previous pod has its copies again.
async fn drain_each_machine(cache: &Cache) -> Result<()> {
    let kubernetes = &cache.kubernetes;
    let timeout = format!("--timeout={}s", TIMEOUT.as_secs());
    for machine in kubernetes.kubectl(&["get", "nodes", "--output=name"]).await?.lines() {
        let drained =
            kubernetes.kubectl(&["drain", machine, "--ignore-daemonsets", "--delete-emptydir-data", &timeout]).await;
        kubernetes.kubectl(&["uncordon", machine]).await?;
        drained?;
    }
    Ok(())
}

/// Reads at a fixed rate forever. A latency starts when its read is due, so that a stall is not hidden. Errors are left
/// to the checked load.
async fn time_reads(address: SocketAddr, latencies: &mut Vec<Duration>) {
    sleep(READ_INTERVAL.mul_f64(rand::random())).await;
    let mut schedule = interval(READ_INTERVAL);
    loop {
        let Ok(mut connection) = Connection::open(address).await else {
            sleep(READ_INTERVAL).await;
            continue;
        };
        while !connection.is_closed() {
            let due = schedule.tick().await;
            let reply = connection.get(&format!("probe:{}", latencies.len())).await;
            latencies.push(due.elapsed());
            if reply.is_err() {
                break;
            }
        }
    }
}

/// Samples forever, because a pod's peak is gone with the pod.
async fn watch_memory(cache: &Cache, peak: &mut u64) {
    loop {
        *peak = cache.peak_memory().await.unwrap_or(0).max(*peak);
        sleep(Duration::from_secs(2)).await;
    }
}
