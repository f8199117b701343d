//! The Service that clients connect to: `spec.service`, and the node-local one of `placement.perNode`.

use anyhow::{Context, Result, ensure};
use k8s_openapi::api::core::v1::{Node, Service};
use kube::Api;
use kube::api::ListParams;
use mizuya_e2e::load::Retries;
use mizuya_e2e::load::connection::{Connection, Reply};
use mizuya_e2e::recording::RecordedLoad;
use mizuya_e2e::testbed::cache::{Ballast, READY_LIMIT};
use mizuya_e2e::testbed::{Cache, Wait, scenario};
use serde_json::{Value, json};
use std::net::SocketAddr;
use std::time::Duration;

const LIMIT: Duration = Duration::from_mins(6);
const REDIS_PORT: u16 = 6379;

#[test]
fn service_changes_its_port_and_type_without_a_restart_or_a_new_address() {
    scenario("service", LIMIT, async |scenario| {
        let cache = scenario.cache("exposed");
        let _ballast = cache.create_full(&Ballast::spec(json!({ "replicas": 2 }))).await?;
        let incarnations = cache.incarnations().await?;
        let mut options = cache.load_options(Retries::Off).await?;
        options.address.set_port(REDIS_PORT);
        change(&cache, json!({ "port": REDIS_PORT })).await?;
        let answers = async || Ok(ping(options.address).await.ok());
        Wait::new("the Service's new port to answer", READY_LIMIT).by_polling(answers).await?;
        let load = RecordedLoad::start_with(&cache, options).await?;

        let ranges = json!(["203.0.113.0/24"]);
        let balanced = json!({
            "type": "LoadBalancer", "annotations": { "example.com/internal": "true" }, "sourceRanges": ranges,
            "ipFamilyPolicy": "PreferDualStack",
        });
        let service = change(&cache, balanced).await?;
        ensure!(service["spec"]["type"] == "LoadBalancer", "{service}");
        ensure!(service["spec"]["loadBalancerSourceRanges"] == ranges, "{service}");
        ensure!(service["spec"]["ipFamilyPolicy"] == "PreferDualStack", "{service}");
        ensure!(service["metadata"]["annotations"]["example.com/internal"] == "true", "{service}");

        let internal = json!({ "type": null, "annotations": null, "sourceRanges": null, "ipFamilyPolicy": null });
        let service = change(&cache, internal).await?;
        ensure!(service["spec"]["type"] == "ClusterIP", "{service}");
        ensure!(service["spec"]["loadBalancerSourceRanges"].is_null(), "{service}");
        ensure!(service["spec"]["ipFamilyPolicy"] == "SingleStack", "{service}");
        ensure!(service["metadata"]["annotations"]["example.com/internal"].is_null(), "{service}");

        ensure!(cache.incarnations().await? == incarnations, "a node was restarted");
        let outcome = load.finish(&cache).await?;
        scenario.log(&outcome);
        outcome.require_no_errors()
    });
}

#[test]
fn service_of_a_cache_per_kubernetes_node_leads_only_to_the_local_one() {
    scenario("per-node", LIMIT, async |scenario| {
        let cache = scenario.cache("local");
        cache.apply(&json!({ "mode": "single", "placement": { "perNode": true } })).await?;
        cache.wait_until_ready(READY_LIMIT).await?;
        let nodes: Api<Node> = Api::all(scenario.kubernetes.client.clone());
        let nodes = nodes.list(&ListParams::default()).await?.items.len();
        let addresses = cache.pod_addresses().await?;
        ensure!(addresses.len() == nodes, "Ready with {} pods on {nodes} Kubernetes nodes", addresses.len());

        // If the Service chose among all pods, or they shared keys, several of them would have the counter.
        let service = cache.service_address().await?;
        for _ in 0..20 {
            Connection::open(service).await?.call(&["INCR", "connections"]).await?;
        }
        let mut counters = Vec::new();
        for address in addresses {
            counters.push(Connection::open(address).await?.call(&["GET", "connections"]).await?);
        }
        counters.retain(|counter| *counter != Reply::Null);
        ensure!(counters == [Reply::BulkString("20".into())], "the pods have counted {counters:?}");

        // Per-node pods have no ordinals, which the operator uses to track the pods of a StatefulSet.
        let before = cache.pod_uids().await?;
        cache.patch(&json!({ "podTemplate": { "metadata": { "labels": { "team": "shop" } } } })).await?;
        cache.wait_until_ready(READY_LIMIT).await?;
        let after = cache.pod_uids().await?;
        ensure!(after.len() == nodes, "Ready with {} pods on {nodes} Kubernetes nodes", after.len());
        ensure!(after.iter().all(|uid| !before.contains(uid)), "Ready before every pod was replaced");
        Ok(())
    });
}

/// Patches `spec.service`, and returns the Service once the cache is ready.
async fn change(cache: &Cache, service: Value) -> Result<Value> {
    cache.patch(&json!({ "service": service })).await?;
    cache.wait_until_ready(READY_LIMIT).await?;
    Ok(json!(cache.api::<Service>().get(&cache.name).await?))
}

async fn ping(address: SocketAddr) -> Result<Reply> {
    // Until kube-proxy knows the port, packets to it get no answer.
    let opened = tokio::time::timeout(Duration::from_secs(1), Connection::open(address)).await;
    opened.context("no answer")??.call(&["PING"]).await
}
