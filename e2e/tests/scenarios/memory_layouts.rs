//! The two ways to need less memory: compression, and a single copy.

use anyhow::{Result, ensure};
use kube::core::DynamicObject;
use mizuya_e2e::corpus::Corpus;
use mizuya_e2e::load::connection::{Connection, Reply, args};
use mizuya_e2e::testbed::cache::{READY_LIMIT, condition};
use mizuya_e2e::testbed::program::run_successfully;
use mizuya_e2e::testbed::{Cache, Wait, scenario};
use serde_json::json;
use std::time::Duration;

const LIMIT: Duration = Duration::from_mins(8);
/// The same node with another tag. `make test-e2e` builds both.
const OTHER_IMAGE: &str = "localhost/mizuya/node:next";

async fn write(cache: &Cache, values: &[String]) -> Result<()> {
    let mut connection = Connection::open(cache.service_address().await?).await?;
    let commands: Vec<_> = (0..).zip(values).map(|(key, value)| args(["SET", &format!("key:{key}"), value])).collect();
    for batch in commands.chunks(200) {
        connection.execute_all(batch).await?;
    }
    Ok(())
}

async fn count(cache: &Cache) -> Result<Reply> {
    Connection::open(cache.service_address().await?).await?.call(&["DBSIZE"]).await
}

#[test]
fn compression_is_switched_on_live_and_its_values_outlast_the_rule_and_a_roll() {
    scenario("compression", LIMIT, async |scenario| {
        let cache = scenario.cache("sessions");
        cache.apply(&json!({ "replicas": 3 })).await?;
        cache.wait_until_ready(READY_LIMIT).await?;
        let pods = cache.pod_uids().await?;
        cache.patch(&json!({ "rules": [{ "prefix": "key:", "compress": true }] })).await?;
        let values = Corpus::sessions(20_000).into_texts();
        let ratio = |object: &DynamicObject| {
            object.data.pointer("/status/statistics/compression/0/ratio")?.as_str()?.parse::<f64>().ok()
        };
        let has_paid = async || {
            write(&cache, &values).await?;
            Ok(ratio(&cache.object().await?).filter(|ratio| *ratio >= 2.0))
        };
        let ratio = Wait::new("a ratio of 2 in the status", Duration::from_mins(4)).by_polling(has_paid).await?;
        scenario.log(format!("the ratio is {ratio}"));
        ensure!(cache.pod_uids().await? == pods, "a pod was replaced");
        cache.patch(&json!({ "rules": [], "image": OTHER_IMAGE })).await?;
        cache.wait_for_replacement(&cache.pod(0), &pods[0], LIMIT).await?;
        cache.wait_until_ready(LIMIT).await?;
        let mut connection = Connection::open(cache.service_address().await?).await?;
        for (key, value) in values.iter().enumerate().step_by(10) {
            ensure!(connection.get(&format!("key:{key}")).await?.as_ref() == Some(value), "key:{key} differs");
        }
        Ok(())
    });
}

/// Nothing is written during the changes, because any write to a full cache evicts.
#[test]
fn one_copy_is_no_warning_and_a_full_cache_loses_nothing_in_a_roll_or_a_scale_up() {
    scenario("one-copy", LIMIT, async |scenario| {
        let cache = scenario.cache("chunks");
        let spec = json!({ "replicas": 3, "replication": { "factor": 1 }, "memory": { "maxMemory": "16Mi" } });
        cache.apply(&spec).await?;
        cache.wait_until_ready(READY_LIMIT).await?;
        let resilient = condition(&cache.object().await?, "Resilient");
        ensure!(resilient.as_ref().is_some_and(|it| it.reason == "SingleCopy"), "{resilient:?}");
        let findings = run_successfully(scenario.plugin("doctor")?, "").await?;
        ensure!(findings.contains("SingleCopy"), "{findings}");
        write(&cache, &vec!["x".repeat(4000); 16_000]).await?;
        let first_pod = cache.pod_uids().await?.remove(0);
        cache.patch(&json!({ "image": OTHER_IMAGE })).await?;
        cache.wait_for_pods(4, READY_LIMIT).await?;
        let before = count(&cache).await?;
        ensure!(matches!(before, Reply::Integer(11_000..13_000)), "the cache is not full: {before:?}");
        cache.wait_for_replacement(&cache.pod(0), &first_pod, LIMIT).await?;
        for replicas in [3, 4] {
            cache.scale(replicas).await?;
            cache.wait_for_pods(replicas as usize, LIMIT).await?;
            cache.wait_until_ready(LIMIT).await?;
            let after = count(&cache).await?;
            ensure!(after == before, "{before:?} keys before, and {after:?} on {replicas} pods");
        }
        Ok(())
    });
}
