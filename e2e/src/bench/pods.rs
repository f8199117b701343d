//! Latencies of a cache of three pods at a fixed rate, compared with one Redis and one Valkey on the same machine.
//! Kubernetes and the pods also run while those are measured. Servers may use both cores, but the clients keep one of
//! them busy.

use super::open_loop;
use super::run::Run;
use super::table::Table;
use super::workload::{CLUSTER, COPIES};
use crate::testbed::cache::READY_LIMIT;
use crate::testbed::{Cache, Kubernetes, operator};
use anyhow::{Result, ensure};
use serde_json::json;

const NAMESPACE: &str = "mizuya-bench";
const NAME: &str = "measured";

/// Creates a cache, measures it, and removes it.
pub(super) async fn measure(run: &Run<'_>) -> Result<Table> {
    let kubernetes = Kubernetes::connect().await?;
    operator::require_installed(&kubernetes).await?;
    ensure!(kubernetes.has_routes, "this machine can't reach the addresses of pods: run this on a node of the cluster");
    kubernetes.remove_namespace(NAMESPACE).await?;
    kubernetes.kubectl(&["create", "namespace", NAMESPACE]).await?;
    let measured = measure_cache(run, &Cache::named(&kubernetes, NAMESPACE, NAME)).await;
    let removed = kubernetes.remove_caches_and_namespace(NAMESPACE).await;
    let table = measured?;
    removed.map(|()| table)
}

async fn measure_cache(run: &Run<'_>, cache: &Cache) -> Result<Table> {
    // One core for each pod, as Redis uses with its one thread.
    let resources = json!({ "requests": { "cpu": "500m" }, "limits": { "cpu": "1", "memory": "256Mi" } });
    let replication = json!({ "factor": COPIES });
    cache.apply(&json!({ "replicas": CLUSTER, "replication": replication, "resources": resources })).await?;
    cache.wait_until_ready(READY_LIMIT).await?;
    let pods = cache.pod_addresses().await?;
    open_loop::measure(run, Some(&pods)).await
}
