//! The API server refuses invalid specs, and its message says how to fix them.

use anyhow::{Result, ensure};
use mizuya_e2e::fleet::usage::Usage;
use mizuya_e2e::testbed::cache::READY_LIMIT;
use mizuya_e2e::testbed::{Scenario, scenario};
use mizuya_local_kubernetes::Cluster;
use serde_json::{Value, json};
use std::time::Duration;

/// Invalid specs, each with the substrings of its error message that say how to fix it.
fn invalid() -> Vec<(&'static str, Value, &'static [&'static str])> {
    vec![
        (
            "two nodes that need a quorum of three",
            json!({ "replicas": 2, "replication": { "memberCountQuorum": 3 } }),
            &["memberCountQuorum", "set it to auto", "raise replicas"],
        ),
        (
            "write quorum above the factor",
            json!({ "replication": { "factor": 2, "writeQuorum": 3 } }),
            &["writeQuorum", "lower it or raise"],
        ),
        (
            "nearest without replicas",
            json!({ "replication": { "factor": 1, "readFrom": "nearest" } }),
            &["readFrom", "factor above 1"],
        ),
        (
            "nearest with a near cache",
            json!({ "replication": { "readFrom": "nearest" }, "hotKeys": { "nearCacheTtl": "50ms" } }),
            &["readFrom", "delete one of them"],
        ),
        (
            "read quorum above the factor",
            json!({ "replication": { "factor": 2, "readQuorum": 3 } }),
            &["readQuorum", "lower it or raise"],
        ),
        ("http port is the client port", json!({ "ports": { "client": 8080 } }), &["ports.http", "differ"]),
        ("http port is the gossip port", json!({ "ports": { "client": 8078 } }), &["ports.http", "differ"]),
        ("client port is privileged", json!({ "ports": { "client": 80 } }), &["ports.client", "between 1024"]),
        ("a request without a unit", json!({ "resources": { "requests": { "memory": 512 } } }), &["write the unit"]),
        ("fewer than no replicas", json!({ "replicas": -1 }), &["at least 0"]),
        ("too many replicas", json!({ "replicas": 1000 }), &["at most 256", "several"]),
        ("unknown environment", json!({ "environment": "moon" }), &["local", "lan", "wan"]),
        ("unknown mode", json!({ "mode": "cluster" }), &["single", "ha", "disabled"]),
        ("no copies", json!({ "replication": { "factor": 0 } }), &["factor", "between 1 and 16"]),
        ("no write quorum", json!({ "replication": { "writeQuorum": 0 } }), &["writeQuorum", "between 1"]),
        (
            "write quorum above the replicas",
            json!({ "replicas": 1, "replication": { "factor": 2, "writeQuorum": 2 } }),
            &["writeQuorum", "raise replicas"],
        ),
        ("member quorum of none", json!({ "replication": { "memberCountQuorum": 0 } }), &["memberCountQuorum", "auto"]),
        (
            "member quorum in words",
            json!({ "replication": { "memberCountQuorum": "most" } }),
            &["memberCountQuorum", "auto"],
        ),
        ("several single nodes", json!({ "mode": "single", "replicas": 2 }), &["leave replicas out"]),
        ("no partitions", json!({ "partitions": 0 }), &["partitions", "leave it out"]),
        (
            "copies in a cache on each Kubernetes node",
            json!({ "mode": "single", "placement": { "perNode": true }, "replication": { "factor": 3 } }),
            &["perNode keeps one copy", "leave replication.factor out"],
        ),
        ("an image with a space", json!({ "image": "mizuya node" }), &["image", "without spaces"]),
        ("a leave timeout of days", json!({ "leaveTimeout": "1d" }), &["leaveTimeout", "at most 4m"]),
        ("a size in thousandths", json!({ "memory": { "maxMemory": "128m" } }), &["maxMemory", "with its unit"]),
        ("a leave timeout without a unit", json!({ "leaveTimeout": "5" }), &["leaveTimeout", "5s"]),
        (
            "more memory for entries than there is",
            json!({ "memory": { "maxMemory": "1Gi" } }),
            &["maxMemory", "resources.limits.memory"],
        ),
        (
            "more memory for entries than requested",
            json!({ "memory": { "maxMemory": "1Gi" }, "resources": { "requests": { "memory": "512Mi" } } }),
            &["maxMemory", "resources.limits.memory"],
        ),
        (
            "a request above its limit",
            json!({ "resources": { "requests": { "memory": "1Gi" }, "limits": { "memory": "256Mi" } } }),
            &["request", "raise the limit"],
        ),
    ]
}

/// Like [`invalid`], for per-key policies such as `spec.rules`.
fn invalid_rules() -> Vec<(&'static str, Value, &'static [&'static str])> {
    vec![
        ("a TTL in words", json!({ "defaultTtl": "soon" }), &["defaultTtl", "1h"]),
        ("a database that doesn't exist", json!({ "rules": [{ "database": 16 }] }), &["between 0 and 15"]),
        (
            "stale values for Olric clients",
            json!({ "rules": [{ "map": "olric", "serveStale": "1m" }] }),
            &["serveStale", "leave out map"],
        ),
        (
            "a Redis database as a named map",
            json!({ "olric": { "maps": [{ "name": "db1" }] } }),
            &["use spec.defaultTtl"],
        ),
        ("a rule for the default map by name", json!({ "rules": [{ "map": "cc-relay" }] }), &["leave it out"]),
    ]
}

/// Changes that a running cache rejects, each with the substrings of its error message that name the alternative.
fn immutable() -> Vec<(&'static str, Value, &'static [&'static str])> {
    vec![
        ("mode disabled", json!({ "mode": "disabled" }), &["mode cannot be changed", "enabledPercent: 0"]),
        ("other partitions", json!({ "partitions": 512 }), &["partitions cannot be changed", "mizuya migrate"]),
        ("another port", json!({ "ports": { "client": 4000 } }), &["ports cannot be changed", "service.port"]),
        (
            "another default map",
            json!({ "olric": { "defaultMap": "other" } }),
            &["defaultMap cannot be changed", "replicas to 0"],
        ),
        (
            "a cache on each Kubernetes node",
            json!({ "mode": "single", "placement": { "perNode": true } }),
            &["perNode cannot be changed", "replicas to 0"],
        ),
    ]
}

#[test]
fn validation_refuses_invalid_specs_and_says_how_to_fix_them() {
    scenario("validation", Duration::from_mins(8), async |scenario| {
        scenario.ends_with_a_broken_cache();
        let mut wrong = Vec::new();
        let invalid = invalid();
        assert!(invalid.len() >= 15);
        for (what, spec, words) in invalid.into_iter().chain(invalid_rules()) {
            wrong.extend(check(what, words, &apply(scenario, "broken", spec).await?));
        }
        for name in ["a-name-that-is-much-longer-than-forty-characters", "7-starts-with-a-digit", "has.dots"] {
            wrong.extend(check(name, &["metadata.name"], &apply(scenario, name, json!({})).await?));
        }
        // Paused, because this test needs no pods.
        scenario.cache("valid").apply(&json!({ "paused": true })).await?;
        for (what, mut spec, words) in immutable() {
            spec["paused"] = true.into();
            wrong.extend(check(what, words, &apply(scenario, "valid", spec).await?));
        }
        ensure!(wrong.is_empty(), "{}", wrong.join("\n"));
        // The remedy that the messages name: a stopped cache accepts each of these changes.
        let stopped = scenario.cache("valid");
        stopped.scale(0).await?;
        for (_, mut spec, _) in immutable() {
            spec["paused"] = true.into();
            spec["replicas"] = 0.into();
            stopped.apply(&spec).await?;
        }
        Ok(())
    });
}

#[test]
fn validation_cannot_prevent_every_mistake_but_an_unreadable_cache_stops_no_other() {
    scenario("unreadable", Duration::from_mins(3), async |scenario| {
        scenario.ends_with_a_broken_cache();
        for (name, spec, error) in unreadable() {
            let cache = scenario.cache(name);
            let manifest = cache.manifest(&json!("SPEC")).replace(r#""SPEC""#, &spec);
            scenario
                .kubernetes
                .kubectl_with_input(&["create", "-n", &scenario.namespace, "-f", "-"], &manifest)
                .await?;
            let names_it = |event: &str| event.starts_with("Unreadable") && event.contains(error);
            scenario.wait_for_event(Duration::from_mins(1), names_it).await?;
            let cache = &format!("cc/{name}");
            scenario.kubectl(&["wait", cache, "--for=condition=Stalled", "--timeout=1m"]).await?;
            let messages = scenario.kubectl(&["get", cache, "-o=jsonpath={.status.conditions[*].message}"]).await?;
            ensure!(messages.contains(error), "{messages}");
        }
        let other = scenario.cache("readable");
        other.apply(&json!({ "replicas": 1 })).await?;
        other.wait_until_ready(READY_LIMIT).await?;
        if Cluster::from_environment()? == Cluster::Local {
            let peak = Usage::of_operator(&scenario.kubernetes).await?.peak_mebibytes;
            scenario.log(format!("the operator's peak RSS is {peak} MiB"));
            ensure!(peak < 128, "the operator has used {peak} MiB, half of its pod's limit");
        }
        // Other tests list the caches of all namespaces.
        scenario.kubectl(&["delete", "cc", "--all", "--wait=false"]).await.map(drop)
    });
}

/// Specs as JSON text that the API server accepts, each with a name and a part of the operator's error.
fn unreadable() -> [(&'static str, String, &'static str); 4] {
    let template = |volumes: String| format!(r#"{{"podTemplate": {{"spec": {{"volumes": {volumes}}}}}}}"#);
    // The API server does not compare the quorum with the replicas of a stopped cache.
    let quorum = json!({ "replicas": 0, "replication": { "memberCountQuorum": 5_000_000_000_u64 } });
    [
        ("quorum", quorum.to_string(), "member_count_quorum"),
        ("nested", template("[".repeat(130) + &"]".repeat(130)), "recursion limit"),
        ("wide", template(json!(vec![json!({ "a": 0 }); 50_000]).to_string()), "maps and lists"),
        ("long", template(json!("x".repeat(1_000_000)).to_string()), "KiB"),
    ]
}

async fn apply(scenario: &Scenario, name: &str, spec: Value) -> Result<mizuya_e2e::testbed::program::Output> {
    let manifest = scenario.cache(name).manifest(&spec);
    scenario.kubernetes.try_kubectl(&["apply", "--namespace", &scenario.namespace, "-f", "-"], &manifest).await
}

fn check(what: &str, words: &[&str], answer: &mizuya_e2e::testbed::program::Output) -> Option<String> {
    println!("{what}: {}", answer.stderr.trim());
    if answer.success {
        return Some(format!("{what}: accepted"));
    }
    let missing: Vec<_> = words.iter().filter(|word| !answer.stderr.contains(**word)).collect();
    (!missing.is_empty()).then(|| format!("{what}: {missing:?} not in: {}", answer.stderr.trim()))
}
