use mizuya_wire::{Reason, admin::CacheActivity};
use serde_json::{Value, from_value, json};

use super::{diagnose, finding::Finding, keys};
use crate::snapshot::Snapshot;

/// Returns the example cache with values replaced, each given as `"/path/to/field": value`.
fn snapshot(changes: &Value) -> Snapshot {
    Snapshot::example(|example| {
        for (path, value) in changes.as_object().unwrap() {
            *path.split('/').skip(1).fold(&mut *example, |parent, field| &mut parent[field]) = value.clone();
        }
    })
}

fn lines(findings: &[Finding]) -> Vec<String> {
    let line = |it: &Finding| format!("{:?} {} {:?} {}; {}", it.severity, it.code, it.subjects, it.cause, it.fix);
    findings.iter().map(line).collect()
}

/// Requires exactly one finding, with these parts.
#[track_caller]
fn assert_one(findings: &[Finding], parts: [&str; 2]) {
    let lines = lines(findings);
    assert!(matches!(&lines[..], [line] if parts.iter().all(|part| line.contains(part))), "{parts:?}: {lines:#?}");
}

fn condition(kind: &str, status: &str, reason: &str, message: &str) -> Value {
    json!({ "type": kind, "status": status, "reason": reason, "message": message, "lastTransitionTime": "2026-01-01T00:00:00Z" })
}

fn waiting(reason: &str) -> Value {
    json!({ "containerStatuses": [{ "name": "node", "state": { "waiting": { "reason": reason, "message": "why" } } }] })
}

#[test]
fn a_healthy_cache_has_no_findings() {
    let healthy = snapshot(&json!({}));
    assert_eq!(diagnose(&healthy, Some(&healthy)), []);
}

#[test]
fn an_injected_proxy_is_named_until_the_spec_has_egress_rules() {
    let mut changes = json!({ "/pod/spec/initContainers": [{ "name": "istio-proxy" }] });
    assert_one(&diagnose(&snapshot(&changes), None), ["istio-proxy", "spec.network.egress.rules"]);
    changes["/cache/spec/network/egress/rules"] = json!([{}]);
    assert_eq!(diagnose(&snapshot(&changes), None), []);
}

#[test]
fn each_problem_of_the_nodes_is_named_once_with_a_next_step() {
    for (code, fix) in [
        ("PeerPortIsClientPort", "delete pod"),
        ("EnvironmentMismatch", "delete pod"),
        ("PeerPortUnreachable", "kubectl mizuya firewall shop -n web"),
        ("ClientPortUnreachable", "get networkpolicies"),
        ("GossipUnreachable", "get networkpolicies"),
        ("PeerUnresolved", "kube-dns"),
        ("TooFewMembers", r#"{"spec":{"logging":{"level":"debug"}}}"#),
        ("PartitionsLost", r#"{"spec":{"replication":{"factor":2}}}"#),
        ("OfANewerVersion", "its message"),
    ] {
        let problems = json!([{ "code": code, "subject": "shop-1.shop-peers.web.svc", "message": "its message" }]);
        let mut changes = json!({ "/cache/spec/replication/factor": 1, "/cache/status/problems": problems });
        let subject = format!("{code} [\"shop-1\"]");
        assert_one(&diagnose(&snapshot(&changes), None), [&subject, fix]);
        changes["/stats/problems"] = problems;
        assert_one(&diagnose(&snapshot(&changes), None), [&subject, fix]);
    }
}

#[test]
fn a_pause_and_a_newer_image_are_notes() {
    let paused = snapshot(&json!({ "/cache/spec/paused": true }));
    assert_one(&diagnose(&paused, None), ["Note Paused", r#""paused":false"#]);
    let outdated = snapshot(&json!({ "/cache/status/availableImage": "node:2" }));
    assert_one(&diagnose(&outdated, None), ["Note NewerImage", "node:2"]);
}

#[test]
fn every_problem_of_a_table_is_a_finding_with_its_name() {
    for (reason, _) in Reason::described().filter(|(reason, _)| *reason >= Reason::InvalidationStopped) {
        let problems = json!([{ "code": reason.as_str(), "subject": "public.prices", "message": "its message" }]);
        for source in ["/cache/status/problems", "/stats/problems"] {
            let findings = diagnose(&snapshot(&json!({ source: problems })), None);
            assert_one(&findings, [&format!("{reason} [\"public.prices\"]"), "its message"]);
        }
    }
}

#[test]
fn faults_on_kubernetes_are_named_with_their_fix() {
    let no_secret = "auth.secretName: the Secret users does not exist";
    let no_memory = "0/3 nodes are available: 3 Insufficient memory. preemption: none";
    let killed =
        json!({ "terminated": { "exitCode": 137, "reason": "OOMKilled", "finishedAt": "2026-01-01T00:55:00Z" } });
    let event = json!({
        "metadata": {}, "type": "Warning", "regarding": { "name": "shop-0" }, "note": "MountVolume failed",
        "deprecatedLastTimestamp": "2026-01-01T00:59:00Z",
    });
    for (changes, expected) in [
        (
            json!({
                "/cache/spec/auth/secretName": "users",
                "/cache/status/conditions": [condition("Stalled", "True", "ConfigRefused", no_secret)],
            }),
            ["Error ConfigRefused", "kubectl -n web create secret generic users"],
        ),
        (
            json!({
                "/pod/status": { "conditions": [{ "type": "PodScheduled", "status": "False", "message": no_memory }] },
                "/cache/status/conditions": [condition("Stalled", "True", "Unschedulable", "the same")],
            }),
            ["Error Unschedulable [\"shop-0\"]", "Insufficient memory; each pod requests 256Mi of memory"],
        ),
        (json!({ "/pod/status": waiting("ErrImagePull") }), ["Error ImagePullBackOff", "spec.image"]),
        (
            json!({ "/pod/status": waiting("CrashLoopBackOff") }),
            ["Error CrashLoopBackOff", "shop-0 -c node --previous"],
        ),
        (
            json!({ "/pod/status": waiting("ContainerCreating"), "/events": [event] }),
            ["Error PodNotStarting", "MountVolume"],
        ),
        (
            json!({ "/pod/status/conditions": [], "/stats/notReadyBecause": "no quorum" }),
            ["Error PodNotReady", "no quorum"],
        ),
        (
            json!({ "/pod/status/containerStatuses": [{ "name": "node", "state": { "running": {} }, "lastState": killed }] }),
            ["Warning OOMKilled", "5m ago"],
        ),
        (json!({ "/stats": "no answer in 10s" }), ["Warning NoStatistics [\"shop-0\"]", "no answer"]),
        (json!({ "/cache/status": null }), ["Warning SpecNotObserved", "mizuya-operator"]),
        (
            json!({
                "/cache/spec/replication/factor": 1,
                "/cache/status/conditions": [condition("Resilient", "False", "QuorumWarning", "one copy")],
            }),
            ["Warning QuorumWarning", r#""factor":2"#],
        ),
        (
            json!({ "/cache/status/internal": { "sizing": { "recommendedReplicas": 5, "observedReplicas": 3 } } }),
            ["Warning TooFewNodes", "scale cc/shop --replicas 5"],
        ),
        (json!({ "/stats/budgetBytes": 1 << 20 }), ["Warning MemoryPressure [\"shop-0\"]", "limits.memory"]),
        (json!({ "/stats/replicationLagMs": 3000 }), ["Warning ReplicationLag", "CPU"]),
        (json!({ "/stats/recentMisses": 25_000 }), ["Note LowHitRatio", "50%"]),
    ] {
        assert_one(&diagnose(&snapshot(&changes), None), expected);
    }
}

#[test]
fn plain_transactions_on_several_slots_are_a_note_until_they_are_isolated() {
    let healthy = snapshot(&json!({}));
    let mut changes = json!({ "/stats/traffic/splitTransactions": 7 });
    assert_one(&diagnose(&snapshot(&changes), Some(&healthy)), ["Note SplitTransactions", "spec.isolation"]);
    changes["/cache/spec/isolation"] = json!("transactions");
    assert_eq!(diagnose(&snapshot(&changes), Some(&healthy)), []);
}

#[test]
fn a_counter_is_a_warning_only_while_it_rises() {
    let healthy = snapshot(&json!({}));
    for (counter, code, text) in [
        ("/stats/oversizedValues", "ValuesTooLarge", "above 20Mi"),
        ("/stats/traffic/rejectedConnections", "ConnectionsRejected", "maxConnections"),
        ("/stats/traffic/errors/WRONGPASS", "ErrorReplies", "password"),
    ] {
        let faulty = snapshot(&json!({ counter: 7 }));
        assert_one(&diagnose(&faulty, Some(&healthy)), [&format!("Warning {code}"), text]);
        assert_one(&diagnose(&faulty, Some(&faulty)), [&format!("Note {code}"), "0 in the last"]);
    }
    assert_one(
        &diagnose(&snapshot(&json!({ "/stats/evictions": 7 })), Some(&healthy)),
        ["Note Evictions", "7 entries"],
    );
    let missing = snapshot(&json!({ "/stats/evictions": 7, "/stats/recentMisses": 25_000 }));
    assert_one(&diagnose(&missing, Some(&healthy))[..1], ["Warning Evictions", "spec.replicas"]);
}

#[test]
fn misses_are_explained_by_prefix_until_they_are_repaired() {
    let activity = |counters: &Value| -> CacheActivity {
        let mut prefix = counters.clone();
        prefix["prefix"] = json!("page:");
        from_value(json!({ "keys": { "prefixes": [prefix] } })).unwrap()
    };
    let none = json!({});
    let unread = json!({ "retired": 900, "retiredUnread": 900 });
    let expiring = json!({ "hits": 1000, "misses": 9000, "expiredMisses": 8000 });
    for (earlier, now, expected) in [
        (&none, expiring.clone(), Some("Warning TtlTooShort")),
        (&expiring, expiring.clone(), Some("Note TtlTooShort")),
        (&expiring, json!({ "hits": 1000, "misses": 9010, "expiredMisses": 8010 }), Some("Warning TtlTooShort")),
        (&expiring, json!({ "hits": 2000, "misses": 9000, "expiredMisses": 8000 }), None),
        (&none, json!({ "hits": 10, "misses": 5000 }), Some("Warning KeysNeverRepeat")),
        (&none, json!({ "retired": 1000, "retiredUnread": 990 }), Some("Warning NeverRead")),
        (&unread, json!({ "hits": 900, "retired": 900, "retiredUnread": 900 }), None),
        (&none, json!({ "misses": 50, "retired": 50, "retiredUnread": 50 }), None),
        (
            &none,
            json!({ "hits": 9000, "misses": 900, "expiredMisses": 900, "retired": 900, "retiredUnread": 90 }),
            None,
        ),
    ] {
        let findings = keys::findings(&activity(&now), &activity(earlier), snapshot(&none).at);
        match expected {
            Some(expected) => assert_one(&findings, [expected, "page:"]),
            None => assert_eq!(findings, [], "{now}"),
        }
    }
}

#[test]
fn one_heavy_sample_in_a_busy_cache_is_no_verdict() {
    let prefixes = json!([{ "prefix": "busy:", "hits": 5_000_000 }, { "prefix": "rare:", "misses": 1000 }]);
    let busy = from_value(json!({ "keys": { "prefixes": prefixes } })).unwrap();
    assert_eq!(keys::findings(&busy, &CacheActivity::default(), snapshot(&json!({})).at), []);
}

#[test]
fn hot_keys_big_keys_and_recent_slow_commands_are_notes() {
    let at = snapshot(&json!({})).at;
    let slow =
        |time_ms: i64, duration_us: u64| json!({ "unixTimeMs": time_ms, "durationUs": duration_us, "args": ["eval"] });
    for (activity, expected) in [
        (json!({ "keys": { "hotKeys": [{ "key": "a", "commandsPerSecond": 2e4 }] } }), ["Note HotKey", "nearCacheTtl"]),
        (
            json!({ "keys": { "bigKeys": [{ "key": "a", "type": "hash", "bytes": 5 << 20 }] } }),
            ["Note BigKey", "5.0Mi"],
        ),
        (json!({ "slowLog": [slow(at.as_millisecond(), 40_000), slow(0, 90_000)] }), ["1 slow command ", "40.0ms"]),
    ] {
        assert_one(&keys::findings(&from_value(activity).unwrap(), &CacheActivity::default(), at), expected);
    }
}
