//! A cache with two nodes has a third pod that only votes.

use anyhow::{Result, ensure};
use k8s_openapi::jiff::Timestamp;
use mizuya_e2e::load::Retries;
use mizuya_e2e::recording::RecordedLoad;
use mizuya_e2e::testbed::cache::READY_LIMIT;
use mizuya_e2e::testbed::{Cache, Wait, scenario};
use serde_json::json;
use std::time::Duration;

const LIMIT: Duration = Duration::from_mins(10);
const ARBITER: &str = "pair-arbiter-0";

async fn require_arbiters(cache: &Cache, count: usize) -> Result<()> {
    cache.wait_until_ready(READY_LIMIT).await?;
    for status in cache.node_statuses().await? {
        ensure!((status.arbiters.len(), status.member_quorum) == (count, 2), "{status:?}");
    }
    Ok(())
}

#[test]
fn arbiter_of_a_pair_follows_its_size_and_its_rolls() {
    scenario("arbiter", LIMIT, async |scenario| {
        let cache = scenario.cache("pair");
        cache.apply(&json!({ "replicas": 2 })).await?;
        require_arbiters(&cache, 1).await?;
        cache.wait_for_condition("Resilient", "True", READY_LIMIT).await?;
        let load = RecordedLoad::start(&cache, Retries::Off).await?;

        scenario.log("a roll with new volumes, and a new CA");
        let before = cache.pod_uid(ARBITER).await?;
        cache.patch(&json!({ "storage": {} })).await?;
        cache.wait_for_replacement(ARBITER, &before, READY_LIMIT).await?;
        let rotation = format!("cache.mizuya.dev/rotatedAt={}", Timestamp::now());
        scenario.kubectl(&["annotate", "cc", "pair", &rotation]).await?;
        scenario.wait_for_event(LIMIT, |event| event.contains("CertificatesRotated")).await?;
        cache.wait_until_ready(LIMIT).await?;

        for (replicas, arbiters) in [(3, 0), (2, 1)] {
            scenario.log(format!("{replicas} nodes"));
            cache.scale(replicas).await?;
            require_arbiters(&cache, arbiters).await?;
        }
        load.finish(&cache).await?.require_no_errors()?;

        scenario.log("a stop and a start");
        crate::storage::write(&cache, 0..crate::storage::KEYS).await?;
        cache.scale(0).await?;
        cache.wait_until_ready(READY_LIMIT).await?;
        let pods = scenario.kubectl(&["get", "pods", "--output", "name"]).await?;
        ensure!(!pods.contains("pair-"), "{pods}");
        cache.scale(2).await?;
        require_arbiters(&cache, 1).await?;
        crate::storage::check(&cache, |_| true).await
    });
}

#[test]
fn arbiter_without_a_pod_leaves_a_pair_no_quorum_of_one() {
    scenario("no-arbiter", LIMIT, async |scenario| {
        let refuses_the_arbiter = json!({
            "apiVersion": "v1", "kind": "LimitRange", "metadata": { "name": "large" },
            "spec": { "limits": [{ "type": "Container", "min": { "memory": "200Mi" } }] },
        });
        scenario.apply(&refuses_the_arbiter.to_string()).await?;
        let cache = scenario.cache("pair");
        // The first arbiter is a member that is down, and the second is none.
        for _ in 0..2 {
            cache.apply(&json!({ "replicas": 2 })).await?;
            let both_are_needed = async || {
                let statuses = cache.node_statuses().await.unwrap_or_default();
                Ok(statuses.iter().map(|it| (it.ready, it.member_quorum)).eq([(true, 2); 2]).then_some(()))
            };
            Wait::new("a quorum of 2", READY_LIMIT).by_polling(both_are_needed).await?;
            crate::storage::write(&cache, 0..crate::storage::KEYS).await?;
            cache.apply(&json!({ "replicas": 1 })).await?;
            cache.wait_until_ready(READY_LIMIT).await?;
            crate::storage::check(&cache, |_| true).await?;
        }
        Ok(())
    });
}

/// The status advises this deletion. The new node must not wait for a second one that its settings once listed.
#[test]
fn a_single_node_starts_again_although_its_surge_pod_never_got_a_place() {
    scenario("no-surge", LIMIT, async |scenario| {
        let one_pod = json!({
            "apiVersion": "v1", "kind": "ResourceQuota", "metadata": { "name": "one" }, "spec": { "hard": { "pods": 1 } },
        });
        scenario.apply(&one_pod.to_string()).await?;
        let cache = scenario.cache("single");
        cache.apply(&json!({ "replicas": 1 })).await?;
        cache.wait_until_ready(READY_LIMIT).await?;
        crate::storage::write(&cache, 0..crate::storage::KEYS).await?;
        cache.patch(&json!({ "environment": "wan" })).await?;
        let has_surged = async || {
            let replicas =
                scenario.kubectl(&["get", "statefulset", "single", "-o", "jsonpath={.spec.replicas}"]).await?;
            Ok((replicas.trim() == "2").then_some(()))
        };
        Wait::new("a second pod is asked for", READY_LIMIT).by_polling(has_surged).await?;
        scenario.ends_with(&["PartitionsLost"]);
        scenario.kubectl(&["delete", "pod", "single-0"]).await?;
        cache.wait_until_ready(READY_LIMIT).await
    });
}
