//! Caches that GitOps tools and autoscalers own: Flux' kustomize-controller applies them, a `HorizontalPodAutoscaler` scales
//! them, and health is what kstatus and Argo CD's checks make of their status. Each program is the real one.

mod flux;
mod metrics_server;

use anyhow::{Result, ensure};
use flux::Flux;
use kube::core::DynamicObject;
use metrics_server::MetricsServer;
use mizuya_e2e::testbed::cache::READY_LIMIT;
use mizuya_e2e::testbed::page::blocks;
use mizuya_e2e::testbed::program::run_successfully;
use mizuya_e2e::testbed::{Cache, Scenario, scenario};
use mizuya_local_kubernetes::test_program;
use serde_json::json;
use std::time::Duration;
use tokio::process::Command;

const LIMIT: Duration = Duration::from_mins(10);

/// The first block of a language in the page about GitOps.
fn block(language: &str) -> Result<String> {
    Ok(blocks("gitops.md", language)?.swap_remove(0))
}

/// What kstatus and Argo CD say about a cache, such as `Current Healthy`.
async fn health(cache: &Cache) -> Result<String> {
    let folder = tempfile::tempdir()?;
    let check = folder.path().join("check.lua");
    std::fs::write(&check, block("lua")?)?;
    let program = tokio::task::spawn_blocking(|| test_program("health")).await??;
    let mut command = Command::new(program);
    command.arg(check);
    let health = run_successfully(command, &serde_json::to_string(&cache.object().await?)?).await?;
    Ok(health.trim().to_owned())
}

#[test]
fn health_is_understood_by_kstatus_and_argo_cd() {
    scenario("health", LIMIT, async |scenario| {
        scenario.ends_with_a_broken_cache();
        let taken = scenario.cache("taken");
        scenario.kubectl(&["create", "service", "clusterip", "taken", "--tcp=80"]).await?;
        taken.apply(&json!({})).await?;
        taken.wait_for_condition("Stalled", "True", READY_LIMIT).await?;
        ensure!(health(&taken).await? == "Failed Degraded", "{}", health(&taken).await?);

        let cache = scenario.cache("sessions");
        cache.apply(&json!({})).await?;
        cache.wait_for_condition("Reconciling", "True", READY_LIMIT).await?;
        ensure!(health(&cache).await? == "InProgress Progressing", "{}", health(&cache).await?);
        cache.wait_until_ready(READY_LIMIT).await?;
        ensure!(health(&cache).await? == "Current Healthy", "{}", health(&cache).await?);
        Ok(())
    });
}

#[test]
fn flux_creates_changes_corrects_and_prunes_a_cache() {
    scenario("flux", LIMIT, async |scenario| {
        let cache = scenario.cache("sessions");
        let manifest = block("yaml")?;
        let flux = Flux::start(scenario).await?;
        flux.sync(&[("sessions.yaml", &manifest)]).await?;
        ensure!(health(&cache).await? == "Current Healthy", "Flux did not wait for the cache");

        scenario.log("a manual change is reverted");
        cache.patch(&json!({ "replicas": 2 })).await?;
        flux.sync(&[("sessions.yaml", &manifest)]).await?;
        cache.wait_for("3 nodes", READY_LIMIT, |object| size(object, "3/3")).await?;

        scenario.log("without replicas in the file, the size stays, also the one of an autoscaler");
        let larger = manifest.replace("replicas: 3", "replicas: 4");
        flux.sync(&[("sessions.yaml", &larger)]).await?;
        cache.wait_for("4 nodes", READY_LIMIT, |object| size(object, "4/4")).await?;
        let unmanaged = manifest.replace("  replicas: 3", "  scaleDown: { stabilization: 0s }");
        flux.sync(&[("sessions.yaml", &unmanaged)]).await?;
        cache.wait_for_condition("ReplicasUnmanaged", "True", READY_LIMIT).await?;
        cache.wait_for_pods(4, READY_LIMIT).await?;
        cache.scale(2).await?;
        cache.wait_for("2 nodes", LIMIT, |object| size(object, "2/2")).await?;
        flux.sync(&[("sessions.yaml", &unmanaged)]).await?;
        cache.wait_for_pods(2, READY_LIMIT).await?;

        scenario.log("the cache goes with its file");
        flux.sync(&[("other.yaml", "{apiVersion: v1, kind: ConfigMap, metadata: {name: other}}")]).await?;
        cache.wait_for_pods(0, READY_LIMIT).await
    });
}

#[test]
fn an_autoscaler_adds_a_node_when_all_are_full_and_removes_it_when_they_are_empty() {
    scenario("autoscaler", LIMIT, async |scenario| {
        let cache = scenario.cache("sessions");
        cache.apply(&json!({})).await?;
        cache.wait_until_ready(READY_LIMIT).await?;
        let metrics = MetricsServer::start(scenario).await?;
        let scaled = follow_an_autoscaler(scenario, &cache).await;
        metrics.stop().await?;
        scaled
    });
}

async fn follow_an_autoscaler(scenario: &Scenario, cache: &Cache) -> Result<()> {
    let autoscaler = json!({
        "apiVersion": "autoscaling/v2",
        "kind": "HorizontalPodAutoscaler",
        "metadata": { "name": cache.name },
        "spec": {
            "scaleTargetRef": { "apiVersion": "cache.mizuya.dev/v1alpha1", "kind": "CacheCluster", "name": cache.name },
            "minReplicas": 3,
            "maxReplicas": 10,
            // By default it waits for five minutes before it removes pods.
            "behavior": { "scaleDown": { "stabilizationWindowSeconds": 15 } },
            "metrics": [{
                "type": "Resource",
                "resource": { "name": "memory", "target": { "type": "Utilization", "averageUtilization": 60 } },
            }],
        },
    });
    scenario.apply(&autoscaler.to_string()).await?;

    scenario.log("more entries than three nodes can hold");
    let address = cache.service_address().await?;
    let client = |program: &str| {
        let mut client = Command::new(program);
        client.args(["-h", &address.ip().to_string(), "-p", &address.port().to_string()]).kill_on_drop(true);
        client
    };
    let mut fill = client("redis-benchmark");
    fill.args(["-t", "set", "-n", "400000", "-r", "1000000000", "-d", "1000", "-P", "16", "-q"]);
    run_successfully(fill, "").await?;
    let grows = |object: &DynamicObject| (object.data.pointer("/status/readyReplicas")?.as_u64()? > 3).then_some(());
    cache.wait_for("more than 3 nodes", LIMIT, grows).await?;

    scenario.log("no entries");
    let mut flush = client("redis-cli");
    flush.arg("flushall");
    run_successfully(flush, "").await?;
    cache.wait_for("3 nodes", LIMIT, |object| size(object, "3/3")).await
}

fn size(object: &DynamicObject, ready: &str) -> Option<()> {
    (object.data.pointer("/status/ready")? == ready).then_some(())
}
