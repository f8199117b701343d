//! Compares `status.plan` of a paused cache with what the operator does after unpausing (rule O36).

use mizuya_operator::crd::{CacheClusterSpec, ChangeKind, Environment, Storage};

use super::world::{World, kubernetes::InPlace, memory};

/// Applies the change to a paused cache of three nodes with this fill, in percent. Returns the plan, and the cache
/// after the pause.
fn planned(fill: u64, change: impl FnOnce(&mut CacheClusterSpec)) -> (Vec<(ChangeKind, String)>, World) {
    let mut world = World::filled(3, "256Mi", fill);
    world.kubernetes.in_place = InPlace::Works;
    world.edit(|spec| spec.paused = true);
    world.run(5);
    world.edit(change);
    world.run(5);
    assert_eq!(world.steps(&["evict", "lower", "resize", "drain"]), [""; 0]);
    let plan = world.cluster.status.clone().unwrap().plan;
    world.edit(|spec| spec.paused = false);
    world.run(400);
    assert_eq!(world.cluster.status.as_ref().unwrap().plan, [], "only a paused cache has a plan");
    (plan.into_iter().map(|change| (change.kind, change.message)).collect(), world)
}

fn kinds(plan: &[(ChangeKind, String)]) -> Vec<ChangeKind> {
    plan.iter().map(|(kind, _)| *kind).collect()
}

#[test]
fn no_change_has_no_plan() {
    assert_eq!(planned(50, |_| {}).0, []);
}

#[test]
fn a_roll_is_announced_with_the_number_of_evictions_that_follow() {
    type Change = fn(&mut CacheClusterSpec);
    let changes: [(Change, &str, usize); 3] = [
        (|spec| spec.image = Some("node:2".into()), "replaces 3 pods,", 3),
        (|spec| spec.storage = Some(Storage::default()), "replaces 3 pods,", 3),
        // The last pod of the first rolling restart already starts with the settings of the second.
        (|spec| spec.environment = Environment::Wan, "replaces 3 pods twice,", 5),
    ];
    for (change, announced, evictions) in changes {
        let (plan, world) = planned(50, change);
        assert!(plan.iter().any(|(kind, text)| *kind == ChangeKind::Roll && text.starts_with(announced)), "{plan:?}");
        assert_eq!(world.steps(&["evict"]).len(), evictions);
    }
}

#[test]
fn more_memory_is_a_resize_in_place() {
    let (plan, world) = planned(100, |spec| spec.resources = Some(memory("512Mi")));
    assert!(kinds(&plan).contains(&ChangeKind::Resize) && !kinds(&plan).contains(&ChangeKind::Roll), "{plan:?}");
    assert_eq!((world.steps(&["resize"]).len(), world.steps(&["evict"]).len()), (3, 0));
}

#[test]
fn fewer_nodes_move_keys_cost_misses_or_are_blocked() {
    let (plan, world) = planned(50, |spec| spec.replicas = 2);
    assert!(kinds(&plan).ends_with(&[ChangeKind::Move]), "{plan:?}");
    assert!(world.kubernetes.pods.len() == 2 && !world.nodes.has_evicted);

    let (plan, world) = planned(100, |spec| spec.replicas = 2);
    assert!(plan[0].0 == ChangeKind::Blocked && plan[0].1.starts_with("ScaleInBlocked"), "{plan:?}");
    assert_eq!(world.kubernetes.pods.len(), 3);

    let (plan, world) = planned(100, |spec| {
        spec.replicas = 2;
        spec.scale_down.allow_eviction = true;
    });
    assert!(kinds(&plan).ends_with(&[ChangeKind::Move, ChangeKind::Misses]), "{plan:?}");
    assert!(world.nodes.has_evicted);
}

#[test]
fn a_stop_says_that_the_keys_are_lost() {
    let (plan, _) = planned(50, |spec| spec.replicas = 0);
    assert_eq!(plan, [(ChangeKind::Stop, "stops 3 pods; all keys are lost".to_owned())]);
}
