//! The first steps of a new user.

use anyhow::{Context, Result, ensure};
use mizuya_e2e::load::connection::Connection;
use mizuya_e2e::source_tree;
use mizuya_e2e::testbed::cache::READY_LIMIT;
use mizuya_e2e::testbed::{Cache, Scenario, Wait, scenario};
use serde_json::{Value, json};
use std::time::{Duration, Instant};

const LIMIT: Duration = Duration::from_mins(5);

#[test]
fn quickstart_is_ready_after_one_apply() {
    scenario("quickstart", LIMIT, async |scenario| {
        let file = source_tree().join("manifests/samples/quickstart.yaml");
        let manifest = std::fs::read_to_string(&file).with_context(|| format!("can't read {}", file.display()))?;
        let lines = manifest.lines().filter(|line| !line.trim().is_empty() && !line.starts_with('#')).count();
        ensure!(lines <= 10, "the quickstart has {lines} lines");

        // The file has the namespace `default`, but the test has its own.
        let own = manifest.replace("namespace: default", &format!("namespace: {}", scenario.namespace));
        let start = Instant::now();
        scenario.apply(&own).await?;
        let cache = scenario.cache("quickstart");
        cache.wait_until_ready(READY_LIMIT).await?;
        scenario.log(format!("from apply to Ready: {:.1} s", start.elapsed().as_secs_f64()));
        kubectl_shows_the_state(scenario).await?;
        hits_are_those_of_all_pods(&cache).await
    });
}

#[test]
fn quickstart_of_a_single_node_needs_only_its_mode() {
    scenario("single", LIMIT, async |scenario| {
        let cache = scenario.cache("single");
        cache.apply(&json!({ "mode": "single", "resources": { "requests": { "cpu": "10m" } } })).await?;
        cache.wait_until_ready(READY_LIMIT).await?;
        cache.wait_for_pods(1, READY_LIMIT).await?;
        let set = vec!["SET".to_owned(), "key".to_owned(), "value".to_owned()];
        Connection::open(cache.service_address().await?).await?.execute_all(&[set]).await?;
        let resources = ["get", "pod", "single-0", "-o", "jsonpath={.spec.containers[0].resources}"];
        let resources: Value = serde_json::from_str(&scenario.kubectl(&resources).await?)?;
        ensure!(
            resources == json!({ "limits": { "memory": "256Mi" }, "requests": { "cpu": "10m", "memory": "256Mi" } })
        );
        Ok(())
    });
}

async fn hits_are_those_of_all_pods(cache: &Cache) -> Result<()> {
    let refusal = Connection::open(cache.service_address().await?).await?.call(&["DBSIZE"]).await;
    ensure!(format!("{refusal:?}").contains("NOAUTH"), "without a password: {refusal:?}");
    let mut connection = cache.log_in(cache.service_address().await?).await?;
    // Each key gets one miss and three hits, so all pods have the same hit ratio, but different hit counts.
    for number in 0..30 {
        let key = format!("key-{number}");
        connection.get(&key).await?;
        connection.call(&["SET", &key, "value"]).await?;
        for _ in 0..3 {
            connection.get(&key).await?;
        }
    }
    for address in cache.pod_addresses().await? {
        let look = async || {
            let info = cache.log_in(address).await?.call(&["INFO", "stats"]).await?;
            Ok(format!("{info:?}").contains("keyspace_hits:90").then_some(()))
        };
        Wait::new("the hits of all pods in INFO", READY_LIMIT).by_polling(look).await?;
    }
    // The operator doesn't write a change of less than 5 % to the status.
    let shows_them = |object: &kube::core::DynamicObject| {
        object.data.pointer("/status/statistics/hitPercent")?.as_i64().filter(|percent| (70..=80).contains(percent))
    };
    cache.wait_for("the share of hits in its status", LIMIT, shows_them).await.map(drop)
}

async fn kubectl_shows_the_state(scenario: &Scenario) -> Result<()> {
    let cache = scenario.cache("quickstart");
    let statistics = |object: &kube::core::DynamicObject| object.data.pointer("/status/statistics/keys").map(drop);
    cache.wait_for("statistics in its status", Duration::from_secs(90), statistics).await?;
    let table = scenario.kubectl(&["get", "cc"]).await?;
    println!("{table}");
    let mut lines = table.lines();
    let header = lines.next().unwrap_or_default();
    for column in ["NAME", "NODES", "KEYS", "MEMORY", "HIT%", "AVAILABLE", "STATUS", "PROBLEM"] {
        ensure!(header.contains(column), "no column {column} in: {header}");
    }
    let row = lines.next().context("`kubectl get cc` shows no cache")?;
    for part in ["quickstart", "3/3", "True", " of "] {
        ensure!(row.contains(part), "'{part}' is not in: {row}");
    }
    Ok(())
}
