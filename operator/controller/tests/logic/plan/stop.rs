//! `replicas: 0` (rule O32).

use mizuya_operator::{
    crd::{CacheClusterSpec, Mode, Storage},
    logic::names::Child,
};
use mizuya_wire::{Reason, admin::Problem};
use serde_json::json;

use super::{
    condition, message, reason,
    world::{World, memory},
};

fn with_volumes(replicas: i32) -> World {
    World::settled_with(CacheClusterSpec { replicas, storage: Some(Storage::default()), ..CacheClusterSpec::default() })
}

fn stop(world: &mut World) {
    world.edit(|spec| spec.replicas = 0);
    world.run_until_rest(60);
    assert!(world.kubernetes.pods.is_empty());
}

#[test]
fn a_stop_ends_all_pods_together_and_keeps_volumes_and_members() {
    let mut world = with_volumes(3);
    stop(&mut world);
    assert_eq!(world.steps(&["close", "stop", "lower", "cordon", "drain", "forget", "evict"]), ["close", "stop"]);
    assert!(world.kubernetes.deleted_volumes.is_empty());
    let status = world.cluster.status.clone().unwrap();
    let ready = condition(&status, "Ready");
    assert!(ready.status == "True" && ready.reason == "Stopped" && ready.message.contains("kept"), "{ready:?}");
    assert_eq!(condition(&status, "Available").status, "False");
    assert_eq!(status.ready, "0/0");
}

#[test]
fn a_stop_waits_while_the_volumes_fail() {
    let mut world = with_volumes(3);
    world.nodes.problems = vec![Problem::new(Reason::VolumeFailed, "", "permission denied".to_owned())];
    world.edit(|spec| spec.replicas = 0);
    world.run(30);
    assert_eq!((world.kubernetes.pods.len(), reason(&world.decide().1.progress)), (3, "VolumeFailed"));
    world.edit(|spec| spec.storage = None);
    stop(&mut world);
}

#[test]
fn an_adopted_stopped_cache_keeps_its_memory_until_its_size_is_known() {
    let mut world = with_volumes(3);
    stop(&mut world);
    let spec = CacheClusterSpec { resources: Some(memory("128Mi")), ..world.cluster.spec.clone() };
    world.replace_without_children(spec);
    world.run(10);
    assert_eq!(reason(&world.decide().1.progress), "ScaleInBlocked");
    world.edit(|spec| spec.replicas = 3);
    world.run_until_rest(300);
    world.assert_healthy();
}

#[test]
fn a_stopped_cache_with_pinned_keys_starts_before_its_memory_is_lowered() {
    for (pinned_percent, expected) in [(100, "ScaleInBlocked"), (10, "Complete")] {
        let mut world = World::filled(3, "256Mi", 90);
        world.edit(|spec| spec.storage = Some(Storage::default()));
        world.run_until_rest(600);
        stop(&mut world);
        let budget = world.observe().kubernetes.template_memory_budget();
        world.edit(|spec| {
            spec.changes.allow_eviction = true;
            spec.rules = serde_json::from_value(json!([{ "prefix": "q:", "eviction": "never" }])).unwrap();
            spec.resources = Some(memory("128Mi"));
        });
        world.run(10);
        assert!(message(&world.decide().1.progress).contains("so that the cache starts first"));
        assert_eq!(world.observe().kubernetes.template_memory_budget(), budget);
        world.nodes.pinned_percent = pinned_percent;
        world.edit(|spec| spec.replicas = 3);
        world.run(400);
        assert_eq!(reason(&world.decide().1.progress), expected);
        assert_eq!(world.kubernetes.pods.len(), 3);
    }
}

#[test]
fn a_member_whose_pod_has_ended_first_is_not_forgotten() {
    let mut world = with_volumes(3);
    world.edit(|spec| spec.replicas = 0);
    world.run_until("stop");
    world.kubernetes.pods.remove(&2);
    world.nodes.ended(2);
    world.run_until_rest(60);
    assert_eq!(world.steps(&["forget"]), [""; 0]);
}

#[test]
fn a_cache_starts_with_all_of_its_volumes_before_it_takes_another_size() {
    for replicas in [2, 4, 9] {
        let mut world = with_volumes(4);
        stop(&mut world);
        world.kubernetes.without_room = (0..9).collect();
        world.edit(|spec| spec.replicas = replicas);
        world.run(60);
        assert_eq!(world.kubernetes.replicas(), 4, "{:?}", world.story);
        assert!(message(&world.decide().1.progress).contains("restoring the keys from the volumes of 4 nodes"));
        assert!(world.kubernetes.deleted_volumes.is_empty());
        world.kubernetes.without_room.clear();
        world.run_until_rest(200);
        world.assert_healthy();
        assert_eq!(world.observe().kubernetes.stopped_replicas(), None);
        assert_eq!(world.kubernetes.deleted_volumes, (replicas as u32..4).collect());
    }
}

#[test]
fn a_stop_that_is_taken_back_at_any_moment_deletes_no_volume_before_its_drain() {
    for seconds in 0..8 {
        let mut world = with_volumes(3);
        world.edit(|spec| spec.replicas = 0);
        world.run(seconds);
        world.edit(|spec| spec.replicas = 2);
        world.run_until_rest(200);
        assert_eq!(world.steps(&["drain", "lower"]), ["drain 2 depart", "lower to 2"], "after {seconds} s");
    }
}

#[test]
fn a_stop_cancels_a_drain_and_needs_no_memory() {
    let mut world = with_volumes(4);
    world.edit(|spec| spec.replicas = 3);
    world.run_until("drain 3 depart");
    world.nodes.is_kept_full = true;
    stop(&mut world);
    assert_eq!(world.steps(&["uncordon", "stop", "lower"]), ["uncordon 3", "stop"]);
}

#[test]
fn without_volumes_the_status_says_that_the_keys_are_gone() {
    let mut world = World::settled(3);
    stop(&mut world);
    let status = world.cluster.status.clone().unwrap();
    assert!(condition(&status, "Ready").message.contains("The keys are gone"));
    assert_eq!(status.statistics, None);
    world.edit(|spec| spec.replicas = 2);
    world.run(1);
    assert_eq!(world.kubernetes.replicas(), 2);
}

#[test]
fn removing_the_zero_from_the_file_starts_the_cache_with_its_former_size() {
    let mut world = with_volumes(5);
    stop(&mut world);
    world.somebody_applies(&json!({ "f:spec": { "f:storage": {} } }));
    world.edit(|spec| spec.replicas = 3);
    world.run_until_rest(120);
    assert_eq!(world.kubernetes.replicas(), 5);
    assert_eq!(world.cluster.spec.replicas, 5);
}

#[test]
fn a_wrong_image_from_the_night_can_be_removed_in_the_morning() {
    let mut world = with_volumes(3);
    stop(&mut world);
    world.edit(|spec| spec.image = Some("bad:2".into()));
    world.run_until_rest(30);
    world.edit(|spec| spec.replicas = 3);
    world.run(30);
    assert_eq!(reason(&world.decide().1.progress), "ImagePullBackOff");
    world.edit(|spec| spec.image = None);
    world.run_until_rest(120);
    world.assert_healthy();
}

#[test]
fn a_cache_can_be_created_stopped_in_every_mode() {
    for mode in [Mode::Ha, Mode::Single, Mode::Disabled] {
        let mut world = World::settled_with(CacheClusterSpec { replicas: 0, mode, ..CacheClusterSpec::default() });
        assert!(world.kubernetes.children.contains_key(&Child::StatefulSet) && world.kubernetes.pods.is_empty());
        world.edit(|spec| spec.replicas = 1);
        world.run_until_rest(60);
        assert_eq!(world.kubernetes.pods.len(), 1);
    }
}
