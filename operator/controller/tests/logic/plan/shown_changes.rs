//! What `kubectl get` shows while each field of a healthy cache changes.

use std::collections::BTreeSet;

use mizuya_operator::{
    crd::{CacheClusterSpec, Storage},
    logic::{names::Child, plan::plan},
};
use serde_json::{Value, json};

use super::{
    condition, reason,
    world::{World, kubernetes::InPlace},
};

const LIVE: &[&str] = &["ApplyingSettings"];
const ROLL: &[&str] = &["RollingOut", "WaitingForNodes", "UnderReplicated", "ApplyingSettings"];

/// Returns a value for each field, and the reasons of `Ready` that the change may show.
fn changes() -> Vec<(&'static str, Value, Vec<&'static str>)> {
    let roll_and = |reasons: &[&'static str]| [ROLL, reasons].concat();
    let tables = json!({ "tables": [{ "name": "users", "keys": ["user:{id}"] }] });
    let live = [
        ("sizing", json!({ "shrinkAfter": "7h" })),
        ("service", json!({ "port": 6379 })),
        ("isolation", json!("strict")),
        ("network", json!({ "policy": false })),
        ("clientLimits", json!({ "maxConnections": 7 })),
        ("keyspaceEvents", json!("Egx")),
        ("rules", json!([{ "prefix": "session:", "eviction": "last" }])),
        ("defaultTtl", json!("1h")),
        ("maxConcurrentFills", json!(7)),
        ("postgres", json!({ "secretName": "database", "invalidation": tables })),
        ("origins", json!([{ "name": "web", "url": "http://web", "port": 8090 }])),
        ("olric", json!({ "maps": [{ "name": "pages" }] })),
        ("changes", json!({ "allowEviction": true })),
        ("update", json!({ "automatic": true })),
        ("logging", json!({ "level": "debug" })),
        ("paused", json!(true)),
    ];
    let rolled = [
        ("image", json!("node:2")),
        ("imagePullSecrets", json!([{ "name": "registry" }])),
        ("environment", json!("wan")),
        ("memory", json!({ "eviction": "lfu" })),
        ("hotKeys", json!({ "nearCacheTtl": "50ms" })),
        ("auth", json!({})),
        ("tls", json!({})),
        ("leaveTimeout", json!("9s")),
        ("placement", json!({ "nodeSelector": { "pool": "caches" } })),
        ("podTemplate", json!({ "metadata": { "labels": { "team": "shop" } } })),
    ];
    let mut changes = vec![
        ("replicas", json!(4), roll_and(&["ScalingUp"])),
        ("replicas", json!(2), roll_and(&["ScalingDown"])),
        ("autoscaling", json!({ "minReplicas": 4, "maxReplicas": 5 }), roll_and(&["ScalingUp"])),
        ("mode", json!("single"), roll_and(&["ScalingDown"])),
        ("replication", json!({ "factor": 3 }), vec!["ApplyingSettings", "UnderReplicated"]),
        ("resources", json!({ "limits": { "memory": "512Mi" } }), roll_and(&["Resizing"])),
        ("storage", json!({}), roll_and(&["ChangingVolumes"])),
    ];
    changes.extend(live.map(|(field, value)| (field, value, LIVE.to_vec())));
    changes.extend(rolled.map(|(field, value)| (field, value, ROLL.to_vec())));
    changes
}

/// Sets a field, and returns everything that the status shows on the way and should not.
fn false_alarms(world: &mut World, field: &str, value: &Value, expected: &[&str]) -> BTreeSet<String> {
    let before = world.cluster.spec.clone();
    let nodes_before = world.kubernetes.replicas();
    let mut spec = json!(before);
    spec[field] = value.clone();
    world.edit(|it| *it = serde_json::from_value(spec).expect(field));
    assert_ne!(world.cluster.spec, before, "{field}");
    let mut alarms = BTreeSet::new();
    let mut seconds_ready = 0;
    for _ in 0..600 {
        let decided = world.reconcile(usize::MAX);
        world.tick();
        let status = world.cluster.status.as_ref().unwrap();
        let ready = condition(status, "Ready");
        let is_expected = ready.status == "True" || expected.contains(&ready.reason.as_str());
        let is_well = condition(status, "Available").status == "True"
            && condition(status, "Stalled").status == "False"
            && status.problems.is_empty()
            && status.ready_replicas >= (nodes_before.min(decided.replicas) as i32 - 1).max(1);
        if !is_expected || !is_well {
            alarms.insert(format!("{field}: {value} shows {} {}: {}", status.ready, ready.reason, ready.message));
        }
        seconds_ready = if ready.status == "True" { seconds_ready + 1 } else { 0 };
        if seconds_ready == 5 {
            return alarms;
        }
    }
    alarms.insert(format!("{field}: {value} never becomes Ready"));
    alarms
}

#[test]
fn a_change_of_any_field_shows_its_own_progress_and_no_alarm() {
    let mut alarms = BTreeSet::new();
    for (field, value, expected) in changes() {
        let mut world = World::settled(3);
        world.kubernetes.in_place = InPlace::Works;
        let old = json!(world.cluster.spec)[field].clone();
        alarms.extend(false_alarms(&mut world, field, &value, &expected));
        let scaling =
            ["ScalingUp", "ScalingDown"].into_iter().filter(|_| expected.iter().any(|it| it.contains("Scal")));
        let expected: Vec<&str> = expected.iter().copied().chain(scaling).collect();
        // An empty list is not serialized.
        let old = if old.is_null() && value.is_array() { json!([]) } else { old };
        alarms.extend(false_alarms(&mut world, field, &old, &expected));
    }
    assert!(alarms.is_empty(), "{alarms:#?}");
}

#[test]
fn every_field_that_a_running_cache_can_change_has_a_case() {
    let crd = json!(mizuya_operator::crd::crd().unwrap());
    let fields = crd.pointer("/spec/versions/0/schema/openAPIV3Schema/properties/spec/properties").unwrap();
    let covered: Vec<&str> = changes().into_iter().map(|(field, ..)| field).collect();
    let others: Vec<&String> =
        fields.as_object().unwrap().keys().filter(|it| !covered.contains(&it.as_str())).collect();
    assert_eq!(others, ["partitions", "ports"]);
}

#[test]
fn larger_volumes_and_a_stateful_set_that_is_being_deleted_for_them_show_as_a_change_of_volumes() {
    let mut world = World::settled_with(CacheClusterSpec { storage: Some(Storage::default()), ..Default::default() });
    let expected = ["ChangingVolumes", "ApplyingSettings"];
    let mut alarms = false_alarms(&mut world, "storage", &json!({ "size": "2Gi" }), &expected);
    // The volumes are smaller than `storage.size` until they have been enlarged.
    alarms.retain(|alarm| !alarm.contains("shows 3/3 ChangingVolumes"));
    assert!(alarms.is_empty(), "{alarms:#?}");
    world.edit(|spec| spec.storage = None);
    let set = world.kubernetes.children.get_mut(&Child::StatefulSet).unwrap();
    set["metadata"]["deletionTimestamp"] = json!("2026-01-01T00:00:00Z");
    assert_eq!(reason(&plan(&world.observe()).progress), "ChangingVolumes");
}
