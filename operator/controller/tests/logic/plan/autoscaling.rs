//! The miss-ratio curve in whole reconciles: scale-downs of a full cache, and `spec.autoscaling` (rules Z7 and Z8).

use k8s_openapi::jiff::Timestamp;
use mizuya_operator::{
    crd::{Autoscaling, CacheClusterSpec},
    logic::observed::diagnosis::{Subject, Warning},
};
use serde_json::json;

use super::{
    condition, message, reason,
    world::{NAME, World, quantity},
};

fn full(nodes: i32, miss_ratio: fn(u32) -> f64) -> World {
    let mut world = World::filled(nodes, "128Mi", 100);
    world.nodes.miss_ratio = Some(miss_ratio);
    world.run_until_rest(30);
    world
}

fn first_progress(world: &mut World) -> (String, String) {
    let progress = world.reconcile(usize::MAX).progress;
    (reason(&progress).to_owned(), message(&progress).to_owned())
}

#[test]
fn a_full_cache_loses_nodes_if_that_costs_few_misses() {
    let mut world = full(6, |nodes| 0.2 + 0.1 / f64::from(nodes));
    world.edit(|spec| spec.replicas = 4);
    world.run_until_rest(600);
    assert_eq!(world.steps(&["lower"]), ["lower to 5", "lower to 4"]);
}

#[test]
fn a_scale_down_that_costs_many_misses_in_the_end_does_not_begin_and_says_how_many() {
    let mut world = full(6, |nodes| if nodes >= 5 { 0.13 } else { 0.29 });
    world.edit(|spec| spec.replicas = 3);
    let (reason, message) = first_progress(&mut world);
    assert_eq!(reason, "ScaleInBlocked");
    assert!(message.contains("with 3 nodes 29 % of reads would miss instead of 13 %"), "{message}");
}

#[test]
fn allow_eviction_lets_no_scale_down_evict_pinned_entries() {
    let mut world = full(4, |_| 0.2);
    world.nodes.protected_percent = 80;
    world.nodes.pinned_percent = 40;
    world.edit(|spec| spec.changes.allow_eviction = true);
    world.edit(|spec| spec.replicas = 3);
    let (reason, message) = first_progress(&mut world);
    assert_eq!(reason, "ScaleInBlocked");
    assert!(message.contains("entries with eviction: never alone take"), "{message}");
    assert!(message.ends_with("Raise the memory or replicas"), "{message}");
    world.nodes.pinned_percent = 30;
    world.run_until_rest(120);
    assert_eq!(world.kubernetes.replicas(), 3);
}

#[test]
fn a_rule_that_comes_with_less_memory_is_loaded_first() {
    let changes: [fn(&mut CacheClusterSpec); 3] = [
        |spec| spec.replicas = 3,
        |spec| spec.replication.factor = 3,
        |spec| spec.memory.max_memory = Some(quantity("16Mi")),
    ];
    for change in changes {
        let mut world = full(4, |_| 0.2);
        world.nodes.settings_revision = "old".to_owned();
        world.edit(|spec| {
            spec.changes.allow_eviction = true;
            spec.rules = serde_json::from_value(json!([{ "prefix": "q:", "eviction": "never" }])).unwrap();
            change(spec);
        });
        world.run(30);
        assert_eq!(world.steps(&["cordon", "drain", "settings factor 3"]), [""; 0]);
        assert_eq!(first_progress(&mut world).0, "ApplyingSettings");
        world.nodes.settings_revision = world.observe().kubernetes.settings_revision().unwrap().to_owned();
        world.nodes.protected_percent = 100;
        world.nodes.pinned_percent = 100;
        assert_eq!(first_progress(&mut world).0, "ScaleInBlocked");
    }
}

#[test]
fn a_scale_down_that_waits_for_the_settings_names_its_pod() {
    let mut world = full(4, |_| 0.2);
    world.edit(|spec| {
        spec.changes.allow_eviction = true;
        spec.rules = serde_json::from_value(json!([{ "prefix": "q:", "eviction": "last" }])).unwrap();
        spec.replicas = 3;
    });
    let (_, text) = first_progress(&mut world);
    assert!(text.starts_with(&format!("waiting to remove {NAME}-3:")), "{text}");
}

#[test]
fn no_curve_lets_a_scale_down_evict_protected_entries() {
    let mut world = full(4, |_| 0.2);
    world.nodes.protected_percent = 80;
    world.edit(|spec| spec.replicas = 3);
    let (reason, message) = first_progress(&mut world);
    assert_eq!(reason, "ScaleInBlocked");
    assert!(message.contains("protected entries alone take"), "{message}");
}

#[test]
fn advice_changes_no_size_until_autoscaling_is_set_and_then_replicas_is_ignored() {
    let mut world = full(3, |nodes| if nodes >= 4 { 0.05 } else { 0.3 });
    assert_eq!(world.nodes.members.len(), 3);
    world.edit(|spec| spec.autoscaling = Some(Autoscaling { min_replicas: 3, max_replicas: 10 }));
    world.run_until_rest(300);
    assert_eq!(world.nodes.members.len(), 4);
    world.edit(|spec| spec.autoscaling = Some(Autoscaling { min_replicas: 6, max_replicas: 10 }));
    world.run_until_rest(300);
    assert_eq!(world.nodes.members.len(), 6);
    world.edit(|spec| spec.replicas = 0);
    world.run_until_rest(300);
    assert!(world.kubernetes.pods.is_empty());
}

#[test]
fn nodes_whose_budget_was_cut_are_full_with_fewer_bytes() {
    let mut world = World::filled(3, "128Mi", 50);
    world.nodes.budget_cut_percent = 50;
    world.nodes.miss_ratio = Some(|nodes| if nodes >= 4 { 0.05 } else { 0.3 });
    world.run_until_rest(30);
    assert_eq!(world.cluster.status.unwrap().sizing.unwrap().recommended_replicas, 4);
}

/// Runs an autoscaled cache whose reads begin to need four nodes. Returns each distinct reason of `Ready=False`.
fn unready_reasons_while_growing(world: &mut World) -> Vec<String> {
    world.edit(|spec| spec.autoscaling = Some(Autoscaling { min_replicas: 3, max_replicas: 10 }));
    world.run_until_rest(30);
    let mut reasons = Vec::new();
    world.nodes.miss_ratio = Some(|nodes| if nodes >= 4 { 0.05 } else { 0.3 });
    for _ in 0..60 {
        world.run(1);
        let ready = condition(world.cluster.status.as_ref().unwrap(), "Ready");
        reasons.extend((ready.status == "False").then_some(ready.reason));
    }
    reasons.dedup();
    reasons
}

#[test]
fn a_cache_stays_ready_while_the_autoscaler_changes_it_unless_a_pod_cannot_run() {
    let mut world = full(3, |_| 0.3);
    assert_eq!(unready_reasons_while_growing(&mut world), [""; 0]);
    assert_eq!(world.nodes.members.len(), 4);
    let mut world = full(3, |_| 0.3);
    world.kubernetes.without_room.insert(3);
    assert_eq!(unready_reasons_while_growing(&mut world), ["Unschedulable"]);
}

#[test]
fn a_cache_stays_ready_when_the_operator_writes_the_autoscalers_size_to_a_spec_without_replicas() {
    let mut world = full(3, |_| 0.3);
    world.somebody_applies(&json!({ "f:spec": { "f:autoscaling": {} } }));
    assert_eq!(unready_reasons_while_growing(&mut world), [""; 0]);
    assert_eq!(world.steps(&["scale to"]), ["scale to 4"]);
}

#[test]
fn the_autoscaler_keeps_deciding_while_a_new_pod_cannot_run() {
    let mut world = full(3, |_| 0.3);
    world.kubernetes.without_room.insert(3);
    unready_reasons_while_growing(&mut world);
    world.run(400);
    let stalled = condition(world.cluster.status.as_ref().unwrap(), "Stalled");
    assert!(stalled.message.contains("lower autoscaling.maxReplicas to 3"), "{stalled:?}");
    world.nodes.miss_ratio = Some(|_| 0.05);
    world.run_until_rest(120);
    assert_eq!(world.kubernetes.pods.len(), 3);
    assert_eq!(condition(world.cluster.status.as_ref().unwrap(), "Ready").status, "True");
}

#[test]
fn a_pod_that_a_quota_refuses_does_not_take_the_place_of_a_member() {
    let mut world = full(3, |_| 0.3);
    world.kubernetes.quota = Some(3);
    unready_reasons_while_growing(&mut world);
    let refusal = Warning { at: Timestamp::from_second(world.now).unwrap(), message: "exceeded quota: few".into() };
    world.warnings.insert(Subject::stateful_set(NAME), refusal);
    for ordinal in 0..3 {
        world.kubernetes.terminate(ordinal);
        world.run(60);
        assert_eq!(world.kubernetes.pods.keys().copied().collect::<Vec<_>>(), [0, 1, 2]);
        assert_eq!(world.kubernetes.replicas(), 4);
    }
    world.kubernetes.quota = None;
    world.run_until_rest(120);
    world.assert_healthy();
    assert_eq!(world.nodes.members.len(), 4);
}
