//! The miss-ratio curve determines the size of a full cache.

use anyhow::ensure;
use kube::core::DynamicObject;
use mizuya_e2e::autoscale::readers::Readers;
use mizuya_e2e::autoscale::{KEYS, spec};
use mizuya_e2e::testbed::cache::READY_LIMIT;
use mizuya_e2e::testbed::scenario;
use serde_json::json;
use std::time::Duration;

const LIMIT: Duration = Duration::from_mins(10);

#[test]
fn autoscaling_adds_a_node_for_misses_and_a_scale_down_passes_only_when_it_costs_few() {
    scenario("autoscaling", LIMIT, async |scenario| {
        let cache = scenario.cache("sized");
        let mut spec = spec();
        spec["autoscaling"]["maxReplicas"] = json!(4);
        cache.apply_as_gitops_agent(&spec).await?;
        cache.wait_until_ready(READY_LIMIT).await?;
        // This working set needs four nodes.
        let mut readers = Readers::start(cache.service_address().await?, 15 * KEYS / 8);
        scenario.wait_for_event(READY_LIMIT, |event| event.starts_with("SizeRecommended: 3 → 4 nodes")).await?;
        cache.wait_for_pods(4, READY_LIMIT).await?;
        let is_full_and_judged = |object: &DynamicObject| {
            let sizing = &object.data["status"]["internal"]["sizing"];
            let acceptable = sizing["acceptableCapacity"].as_u64()?;
            (sizing["observedReplicas"] == 4 && acceptable > 28 << 20).then_some(())
        };
        cache.wait_for("a curve of four full nodes", READY_LIMIT, is_full_and_judged).await?;
        let unmatched = cache.object().await?.data["status"]["unmatchedRules"].clone();
        ensure!(unmatched == json!(["load:*"]), "the unmatched rules are {unmatched}");

        cache.patch(&json!({ "autoscaling": null, "replicas": 3 })).await?;
        let blocked = cache.wait_for_condition("Stalled", "True", READY_LIMIT).await?;
        ensure!(blocked.message.contains("of reads would miss instead of"), "{}", blocked.message);
        scenario.log(blocked.message);
        readers.read_each_key_once();
        cache.wait_for_pods(3, LIMIT).await?;
        cache.wait_until_ready(READY_LIMIT).await?;
        readers.take_hit_ratio().await.map(drop)
    });
}
