//! A cache with two nodes has a third pod that only votes.

use anyhow::{Result, ensure};
use k8s_openapi::jiff::Timestamp;
use mizuya_e2e::load::Retries;
use mizuya_e2e::recording::RecordedLoad;
use mizuya_e2e::testbed::cache::READY_LIMIT;
use mizuya_e2e::testbed::{Cache, scenario};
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
