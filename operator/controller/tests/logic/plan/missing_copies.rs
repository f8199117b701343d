//! Changes of a cache whose nodes have no memory for some copies (rule O9, disruption budget).

use mizuya_operator::{
    crd::CacheClusterSpec,
    logic::plan::{plan, progress::ClusterProgress},
};

use super::{
    message, reason,
    world::{NAME, World, memory},
};

/// Returns three full nodes, of which these have the only copies of their primaries. Pods can't be resized in place.
fn with_last_copies(holders: &[u32]) -> World {
    let mut world = World::filled(3, "256Mi", 10);
    world.nodes.full = (0..3).collect();
    world.nodes.copies.values_mut().filter(|copies| holders.contains(&copies[0])).for_each(|copies| copies.truncate(1));
    world
}

#[track_caller]
fn assert_stalled(world: &mut World, text: &str) {
    world.run(60);
    let progress = world.decide().1.progress;
    assert!(matches!(progress, ClusterProgress::Blocked { .. }), "{progress:?}");
    assert_eq!(reason(&progress), "NoMemoryForCopies");
    assert!(message(&progress).contains(text) && message(&progress).contains("Raise replicas"), "{progress:?}");
    assert_eq!(world.steps(&["evict", "lower"]), [""; 0]);
}

#[track_caller]
fn assert_completes(world: &mut World) {
    world.run_until_rest(600);
    world.assert_healthy();
    assert!(world.nodes.lost.is_empty());
}

#[test]
fn more_memory_goes_first_to_a_pod_without_last_copies() {
    let mut world = with_last_copies(&[1, 2]);
    world.edit(|spec| spec.resources = Some(memory("512Mi")));
    assert_completes(&mut world);
    assert_eq!(world.steps(&["evict"]), ["evict 0", "evict 2", "evict 1"]);
}

#[test]
fn a_pod_whose_last_copies_fit_nowhere_is_stalled_until_a_pod_is_added() {
    let mut world = with_last_copies(&[0, 1, 2]);
    world.edit(|spec| spec.resources = Some(memory("512Mi")));
    assert_stalled(&mut world, &format!("{NAME}-2 can't be replaced: it has the only copy"));
    world.edit(|spec| spec.replicas = 4);
    assert_completes(&mut world);
}

#[test]
fn a_roll_that_adds_no_memory_is_stalled_until_it_does_or_a_pod_is_added() {
    let remedies: [fn(&mut CacheClusterSpec); 2] =
        [|spec| spec.replicas = 4, |spec| spec.resources = Some(memory("512Mi"))];
    for remedy in remedies {
        let mut world = with_last_copies(&[2]);
        world.edit(|spec| spec.image = Some("node:2".into()));
        assert_stalled(&mut world, "can't be replaced: no node has memory for the missing copies");
        world.edit(remedy);
        assert_completes(&mut world);
    }
}

#[test]
fn a_scale_down_is_stalled() {
    let mut world = with_last_copies(&[0]);
    world.edit(|spec| spec.replicas = 2);
    assert_stalled(&mut world, "can't be removed");
}

/// Running nodes follow a higher `memory.maxMemory`, and then plan the missing copies again.
#[test]
fn nothing_is_stalled_while_new_settings_take_effect() {
    let mut world = with_last_copies(&[2]);
    world.edit(|spec| spec.image = Some("node:2".into()));
    assert_stalled(&mut world, "can't be replaced");
    let mut observed = world.observe();
    observed.kubernetes.pods.get_mut(&0).unwrap().refreshed = Some(format!("new-{}", observed.now.as_second()));
    assert_eq!(reason(&plan(&observed).progress), "RollingOut");
    world.nodes.settings_revision = "old".to_owned();
    assert_eq!(reason(&world.decide().1.progress), "RollingOut");
}
