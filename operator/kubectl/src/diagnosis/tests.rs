use mizuya_wire::{Reason, admin::CacheActivity, stats::Stats};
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
fn a_cache_without_a_password_is_noted_unless_clients_need_certificates() {
    for auth in [json!(null), json!({ "allowAnonymous": true })] {
        let mut changes = json!({ "/cache/spec/auth": auth });
        assert_one(&diagnose(&snapshot(&changes), None), ["Note NoPassword", "auth.allowAnonymous"]);
        changes["/cache/spec/tls"] = json!({ "secretName": "own", "requireClientCertificate": true });
        assert_eq!(diagnose(&snapshot(&changes), None), []);
    }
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
        ("PeerUnresponsive", "describe pod"),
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
                "/cache/status/conditions": [condition("Resilient", "False", "SingleCopy", "one copy")],
            }),
            ["Note SingleCopy", "one copy"],
        ),
        (
            json!({ "/stats/compression": [{ "prefix": "image:", "bytes": 1 << 24, "writtenBytes": 1 << 25 }] }),
            ["Note CompressionIneffective [\"image:\"]", "remove compress"],
        ),
        (json!({ "/stats/compression": [{ "isAtLimit": true }] }), ["Warning DictionariesFull", "TTL"]),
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
fn refused_commands_that_may_only_detect_features_are_notes() {
    let healthy = snapshot(&json!({}));
    let findings = |changes: &Value| diagnose(&snapshot(changes), Some(&healthy));
    let changes = json!({ "/stats/traffic/refusedCommands": { "client|pause": 1, "geoadd": 2, "other": 4 } });
    assert_one(&findings(&changes), [r#"Note MissingCommands ["CLIENT PAUSE", "GEOADD"]"#, "3 commands"]);
    let mut changes = json!({ "/stats/traffic/refusedCommands/cluster": 1 });
    assert_one(&findings(&changes), ["Note ClusterCommands", "spec.service.redisCluster"]);
    changes["/cache/spec/service/redisCluster"] = json!(true);
    assert_eq!(findings(&changes), []);
}

#[test]
fn a_counter_is_a_warning_only_while_it_rises() {
    let healthy = snapshot(&json!({}));
    for (counter, code, text) in [
        ("/stats/oversizedValues", "ValuesTooLarge", "above 20Mi"),
        ("/stats/traffic/rejectedConnections", "ConnectionsRejected", "maxConnections"),
        ("/stats/traffic/failedHandshakes", "TlsHandshakesFail", "trust the certificate's CA"),
        ("/stats/traffic/refusedPlaintext", "PlaintextRejected", "rediss://"),
        ("/stats/traffic/refusedCommands/brpop", "QueueCommands [\"BRPOP\"]", "keep a Redis for the queue"),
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
    let missing = snapshot(&json!({ "/stats/evictions": 7, "/stats/recentMisses": 25_000, "/stats/bytes": 160 << 20 }));
    assert_one(&diagnose(&missing, Some(&healthy))[..1], ["Warning Evictions", "spec.replicas"]);
}

#[test]
fn evicted_lists_are_a_warning_until_a_rule_pins_keys() {
    let mut changes = json!({ "/stats/evictedLists": 3 });
    let faulty = snapshot(&changes);
    assert_one(&diagnose(&faulty, Some(&faulty)), ["Warning ListsEvicted", "eviction: never"]);
    changes["/cache/spec/rules"] = json!([{ "prefix": "queue:", "eviction": "never" }]);
    let repaired = snapshot(&changes);
    assert_one(&diagnose(&repaired, Some(&repaired)), ["Note ListsEvicted", "3 lists"]);
}

#[test]
fn a_collection_is_named_from_70_percent_of_its_limit() {
    let findings = |kind: &str, mebibytes: u64| {
        let big_key = json!({ "key": "index", "database": "db5", "type": kind, "bytes": mebibytes << 20 });
        let activity = serde_json::from_value(json!({ "keys": { "bigKeys": [big_key] } })).unwrap();
        keys::findings(&activity, &activity, &snapshot(&json!({})))
    };
    assert_one(&findings("hash", 15), [r#"Warning KeyNearLimit ["index in db5"]"#, "fail at 20Mi"]);
    assert_one(&findings("hash", 13), ["Note BigKey", "13Mi"]);
    assert_one(&findings("string", 15), ["Note BigKey", "15Mi"]);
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
    let read = json!({ "hits": 6000, "misses": 4000 });
    let expiring = json!({ "hits": 1000, "misses": 9000, "expiredMisses": 8000 });
    for (earlier, now, expected) in [
        (&none, expiring.clone(), Some("Warning TtlTooShort")),
        (&expiring, expiring.clone(), Some("Note TtlTooShort")),
        (&expiring, json!({ "hits": 1000, "misses": 9010, "expiredMisses": 8010 }), Some("Warning TtlTooShort")),
        (&expiring, json!({ "hits": 2000, "misses": 9000, "expiredMisses": 8000 }), None),
        (&none, json!({ "hits": 10, "misses": 5000 }), Some("Warning KeysNeverRepeat")),
        (&none, json!({ "retired": 1000, "retiredUnread": 990 }), Some("Warning NeverRead")),
        (&none, json!({ "hits": 600, "misses": 400, "retired": 10_000, "retiredUnread": 9900 }), None),
        (&read, json!({ "hits": 6000, "misses": 4000, "retired": 900, "retiredUnread": 900 }), None),
        (&none, json!({ "hits": 10, "misses": 5000, "evictions": 4000 }), Some("Warning EvictedBeforeRead")),
        (&unread, json!({ "hits": 900, "retired": 900, "retiredUnread": 900 }), None),
        (&none, json!({ "misses": 50, "retired": 50, "retiredUnread": 50 }), None),
        (
            &none,
            json!({ "hits": 9000, "misses": 900, "expiredMisses": 900, "retired": 900, "retiredUnread": 90 }),
            None,
        ),
    ] {
        let findings = keys::findings(&activity(&now), &activity(earlier), &snapshot(&none));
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
    assert_eq!(keys::findings(&busy, &CacheActivity::default(), &snapshot(&json!({}))), []);
}

#[test]
fn hot_keys_big_keys_and_recent_slow_commands_are_notes() {
    let cache = snapshot(&json!({}));
    let at = cache.at;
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
        assert_one(&keys::findings(&from_value(activity).unwrap(), &CacheActivity::default(), &cache), expected);
    }
}

#[test]
fn a_certificate_is_checked_against_the_names_that_clients_use() {
    let origins = json!([{ "name": "catalog", "port": 8090, "url": "http://catalog" }]);
    for (names, field, value, expected) in [
        (json!(["shop.web.svc"]), "paused", json!(false), None),
        (json!(["*.web.svc"]), "origins", origins.clone(), None),
        (json!(["other.web.svc"]), "paused", json!(false), Some(["Error CertificateNameMismatch", "shop.web.svc"])),
        (json!([]), "paused", json!(false), Some(["Error CertificateNameMismatch", "the Secret own"])),
        (json!(["*.svc"]), "paused", json!(false), Some(["Error CertificateNameMismatch", "is for *.svc"])),
        (json!(["shop.web.svc"]), "origins", origins, Some(["Error Certificate", "verify shop-http.web.svc"])),
        (json!(["shop.web.svc.cluster.local"]), "paused", json!(false), Some(["Note Certificate", "shop.web.svc "])),
        (json!(["a.example"]), "service/type", json!("LoadBalancer"), Some(["Note Certificate", "shop.web.svc "])),
        (json!(["shop.web.svc"]), "service/announce", json!("a.example:1"), Some(["Warning Certificate", "a.example"])),
    ] {
        let field = format!("/cache/spec/{field}");
        let changes = json!({ "/cache/spec/tls/secretName": "own", "/stats/certificateNames": names, field: value });
        let findings = diagnose(&snapshot(&changes), None);
        match expected {
            Some(expected) => assert_one(&findings, expected),
            None => assert_eq!(findings, [], "{changes}"),
        }
    }
}

#[test]
fn frequent_headers_that_split_the_cache_are_named() {
    let origins = json!([{ "name": "catalog", "requests": 1000, "keyedHeaders": { "x-call": 900, "x-rare": 3 } }]);
    let spec = json!([{ "name": "catalog", "port": 8090, "url": "http://catalog" }]);
    let findings = diagnose(&snapshot(&json!({ "/cache/spec/origins": spec, "/stats/origins": origins })), None);
    assert_one(&findings, ["Note HeadersSplitCache [\"catalog\"]", "have the same x-call"]);
}

#[test]
fn an_origin_that_can_not_be_reached_is_named_with_the_error() {
    let mut changes = json!({ "/cache/spec/origins": [{ "name": "catalog", "port": 8090, "url": "https://catalog" }] });
    let healthy = snapshot(&changes);
    changes["/stats/origins"] = json!([{ "name": "catalog", "connectFailures": 9, "connectError": "wrong name" }]);
    assert_one(
        &diagnose(&snapshot(&changes), Some(&healthy)),
        ["Warning OriginUnreachable [\"catalog\"]", "wrong name"],
    );
}

#[test]
fn clients_that_fail_are_not_told_to_connect() {
    let idle = |change: fn(&mut Stats)| {
        let mut snapshot = snapshot(&json!({}));
        for pod in &mut snapshot.pods {
            let mut stats = Stats { ready: true, ..Stats::default() };
            change(&mut stats);
            pod.stats = Some(Ok(stats));
        }
        diagnose(&snapshot, None).iter().any(|finding| finding.code == "NoClients")
    };
    assert!(idle(|_| {}));
    assert!(!idle(|stats| stats.traffic.failed_handshakes = 1));
    assert!(!idle(|stats| stats.traffic.errors.extend([("NOAUTH".to_owned(), 1)])));
}

#[test]
fn a_fix_fits_the_spec_and_the_evidence() {
    let evicting = json!({ "/stats/evictions": 7, "/stats/recentMisses": 25_000, "/stats/bytes": 160 << 20 });
    let right_sized = json!({ "reason": "RightSized", "message": "would hardly help" });
    let stopped = json!([condition("Available", "False", "Stopped", "")]);
    let lost = json!([{ "code": "PartitionsLost", "subject": "", "message": "" }]);
    let quota = json!([{ "prefix": "a", "maxMemory": "1Mi" }]);
    for (changes, code, wanted, unwanted) in [
        (json!({ "/stats/bytes": 1, "/cache/spec/rules": quota }), "Evictions", "maxMemory of a rule", "is full:"),
        (json!({ "/cache/spec/mode": "single" }), "Evictions", "limits.memory", "replicas"),
        (json!({ "/cache/spec/memory/maxMemory": "160Mi" }), "Evictions", "spec.memory.maxMemory", "TTL"),
        (json!({ "/cache/status/sizing": right_sized }), "Evictions", "hardly help", "Warning"),
        (json!({ "/cache/spec/rules": [{ "prefix": "a", "shadow": true }] }), "LowHitRatio", "shadow", "aim for"),
        (json!({ "/cache/spec/mode": "single", "/cache/status/conditions": stopped }), "Stopped", "--replicas 1", "3"),
        (
            json!({ "/cache/spec/mode": "single", "/cache/spec/replication/factor": 1, "/stats/problems": lost }),
            "PartitionsLost",
            "Warning",
            "factor",
        ),
    ] {
        let mut all = evicting.clone();
        all.as_object_mut().unwrap().extend(changes.as_object().unwrap().clone());
        let lines = lines(&diagnose(&snapshot(&all), Some(&snapshot(&json!({})))));
        let line = lines.iter().find(|line| line.contains(&format!(" {code} "))).unwrap();
        assert!(line.contains(wanted) && !line.contains(unwanted), "{changes}: {line}");
    }
}

#[test]
fn misses_that_a_rule_causes_are_no_waste_and_a_near_cache_is_advised_only_where_it_works() {
    let judge = |keys: Value, changes: Value| {
        keys::findings(&from_value(json!({ "keys": keys })).unwrap(), &CacheActivity::default(), &snapshot(&changes))
    };
    let missing = json!({ "prefixes": [{ "prefix": "page:", "misses": 5000 }] });
    assert_eq!(judge(missing, json!({ "/cache/spec/rules": [{ "prefix": "page:*", "shadow": true }] })), []);
    let hot = json!({ "hotKeys": [{ "key": "a", "commandsPerSecond": 2e4 }] });
    assert_one(&judge(hot, json!({ "/cache/spec/replication/readQuorum": 2 })), ["HotKey", "in the clients"]);
}
