//! Changes of the memory, alone and together with the number of nodes.

use anyhow::{Result, ensure};
use mizuya_e2e::load::Retries;
use mizuya_e2e::load::connection::{Command, Connection};
use mizuya_e2e::recording::RecordedLoad;
use mizuya_e2e::testbed::cache::{Ballast, READY_LIMIT, condition, is_current};
use mizuya_e2e::testbed::{Cache, scenario};
use serde_json::{Value, json};
use std::time::Duration;

const LIMIT: Duration = Duration::from_mins(8);
const VALUE_BYTES: usize = 2_000;

/// Three nodes of 16Mi hold 24Mi of entries with two copies, and two nodes hold 16Mi.
#[test]
fn resize_adds_memory_before_it_removes_a_node_of_a_full_cache() {
    scenario("resize-order", LIMIT, async |scenario| {
        let cache = scenario.cache("full");
        cache.apply(&json!({ "replicas": 3, "memory": { "maxMemory": "16Mi" } })).await?;
        cache.wait_until_ready(READY_LIMIT).await?;
        write(&cache, 10_000).await?;
        cache.patch(&json!({ "memory": { "maxMemory": "8Mi" } })).await?;
        scenario.log(stalled(&cache, "ScaleInBlocked").await?);
        cache.patch(&json!({ "replicas": 2, "memory": { "maxMemory": "16Mi" } })).await?;
        scenario.log(stalled(&cache, "ScaleInBlocked").await?);
        let before = count_keys(&cache).await?;
        cache.patch(&json!({ "memory": { "maxMemory": "48Mi" } })).await?;
        cache.wait_until_ready(LIMIT).await?;
        cache.wait_for_pods(2, READY_LIMIT).await?;
        let after = count_keys(&cache).await?;
        // A node that is nearly full may evict a few entries while it still has the old budget.
        ensure!(after * 100 >= before * 95, "{after} of {before} keys are left");
        Ok(())
    });
}

#[test]
fn resize_beyond_every_kubernetes_node_is_stalled_and_replaces_no_pod() {
    scenario("resize-refused", LIMIT, async |scenario| {
        let cache = scenario.cache("typo");
        cache.apply(&json!({ "replicas": 1 })).await?;
        cache.wait_until_ready(READY_LIMIT).await?;
        let pods = cache.pod_uids().await?;
        cache.patch(&memory("256Ti")).await?;
        scenario.log(stalled(&cache, "ResizeInfeasible").await?);
        cache.patch(&memory("256Mi")).await?;
        cache.wait_until_ready(READY_LIMIT).await?;
        ensure!(cache.pod_uids().await? == pods, "the pod was replaced");
        Ok(())
    });
}

/// A limit of 256Mi leaves 160Mi for entries, and one of 192Mi leaves 96Mi.
#[test]
fn resize_in_place_restarts_no_pod() {
    scenario("resize-in-place", LIMIT, async |scenario| {
        let cache = scenario.cache("resized");
        cache.apply(&json!({ "replicas": 2, "resources": { "limits": { "memory": "192Mi" } } })).await?;
        cache.wait_until_ready(READY_LIMIT).await?;
        write(&cache, 500).await?;
        let before = cache.incarnations().await?;
        for (limit, budget) in [("256Mi", 160 << 20), ("192Mi", 96 << 20)] {
            cache.patch(&memory(limit)).await?;
            cache.wait_until_ready(LIMIT).await?;
            ensure!(cache.incarnations().await? == before, "a node was restarted for {limit}");
            for status in cache.node_statuses().await? {
                let reported = status.totals.unwrap_or_default().max_bytes;
                ensure!(reported == budget, "{} has a budget of {reported} bytes with {limit}", status.member);
            }
        }
        let keys = count_keys(&cache).await?;
        ensure!(keys == 500, "{keys} of 500 keys are left");
        Ok(())
    });
}

/// The nodes hold more than the lower limit allows, so they have to evict before their pods are resized.
#[test]
fn resize_of_a_full_cache_to_half_the_memory_keeps_all_protected_keys() {
    scenario("resize-halved", LIMIT, async |scenario| {
        let cache = scenario.cache("halved");
        let mut spec = Ballast::spec(json!({ "replicas": 3, "storage": {} }));
        spec["memory"] = json!({});
        spec["resources"] = memory("192Mi")["resources"].take();
        let _ballast = cache.create_full(&spec).await?;
        let load = RecordedLoad::start(&cache, Retries::Off).await?;
        let before = cache.incarnations().await?;
        cache.patch(&memory("96Mi")).await?;
        cache.wait_until_ready(LIMIT).await?;
        ensure!(cache.incarnations().await? == before, "a node was restarted");
        let outcome = load.finish(&cache).await?;
        scenario.log(&outcome);
        outcome.require_no_errors()?;
        for status in cache.node_statuses().await? {
            let budget = status.totals.unwrap_or_default().max_bytes;
            ensure!(budget == 32 << 20, "{} has a budget of {budget} bytes", status.member);
        }
        Ok(())
    });
}

fn memory(limit: &str) -> Value {
    json!({ "resources": { "limits": { "memory": limit } } })
}

/// Waits until the cache is stalled for this reason, and returns the message.
async fn stalled(cache: &Cache, reason: &str) -> Result<String> {
    let is_stalled = |object: &_| {
        condition(object, "Stalled")
            .filter(|found| found.status == "True" && found.reason == reason && is_current(object))
    };
    Ok(cache.wait_for(reason, READY_LIMIT, is_stalled).await?.message)
}

async fn write(cache: &Cache, keys: usize) -> Result<()> {
    let set =
        |key: usize| -> Command { ["SET".to_owned(), format!("bulk:{key}"), format!("{key:0VALUE_BYTES$}")].to_vec() };
    let writes: Vec<Command> = (0..keys).map(set).collect();
    let mut connection = Connection::open(cache.service_address().await?).await?;
    for batch in writes.chunks(100) {
        connection.execute_all(batch).await?;
    }
    Ok(())
}

async fn count_keys(cache: &Cache) -> Result<u64> {
    Ok(cache.node_statuses().await?.iter().filter_map(|status| status.totals).map(|totals| totals.keys).sum())
}
