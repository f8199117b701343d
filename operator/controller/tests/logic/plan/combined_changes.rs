//! Several changes in one commit, on a full cache: capacity is added first and removed last (rule O30).

use mizuya_operator::logic::plan::progress::ClusterProgress;

use super::{
    message, reason,
    world::{World, memory, quantity},
};

/// Fails if the cluster is `Stalled` on its way, which would fail a GitOps sync.
fn finish_without_stalling(world: &mut World) {
    for _ in 0..600 {
        let progress = world.reconcile(usize::MAX).progress;
        assert!(!matches!(progress, ClusterProgress::Blocked { .. }), "{progress:?} after {:?}", world.story);
        world.tick();
        if progress == ClusterProgress::Complete {
            break;
        }
    }
    world.run_until_rest(30);
    world.assert_healthy();
}

#[test]
fn fewer_and_larger_nodes_get_their_memory_before_a_node_is_removed() {
    for percent in [100, 10] {
        let mut world = World::filled(4, "128Mi", percent);
        world.edit(|spec| {
            spec.replicas = 3;
            spec.resources = Some(memory("256Mi"));
        });
        finish_without_stalling(&mut world);
        assert_eq!(world.steps(&["evict", "lower"]), ["evict 2", "evict 1", "evict 0", "lower to 3"], "{percent} %");
        assert!(!world.nodes.has_evicted);
    }
}

#[test]
fn no_combination_of_size_and_memory_that_keeps_the_capacity_evicts_an_entry() {
    for (from, before, to, after) in
        [(6, "128Mi", 3, "256Mi"), (5, "256Mi", 2, "1Gi"), (2, "128Mi", 1, "256Mi"), (3, "512Mi", 7, "256Mi")]
    {
        let mut world = World::filled(from, before, 100);
        world.edit(|spec| {
            spec.replicas = to;
            spec.resources = Some(memory(after));
        });
        finish_without_stalling(&mut world);
        assert!(!world.nodes.has_evicted && world.nodes.lost.is_empty(), "{from} to {to}: {:?}", world.story);
    }
}

#[test]
fn a_higher_max_memory_also_comes_before_the_removal() {
    let mut world = World::settled(4);
    world.edit(|spec| spec.memory.max_memory = Some(quantity("100Mi")));
    world.run_until_rest(300);
    world.nodes.weight = 16 << 20; // 12 partitions of 16Mi; four nodes of 100Mi hold 200Mi twice
    world.edit(|spec| {
        spec.replicas = 3;
        spec.memory.max_memory = Some(quantity("140Mi"));
    });
    finish_without_stalling(&mut world);
    assert!(!world.nodes.has_evicted);
}

#[test]
fn a_cache_that_fills_its_new_memory_at_once_still_finishes_the_change() {
    let mut world = World::filled(6, "128Mi", 100);
    world.nodes.is_kept_full = true;
    world.edit(|spec| {
        spec.replicas = 3;
        spec.resources = Some(memory("256Mi"));
    });
    finish_without_stalling(&mut world);
    // The new capacity is now the baseline for further scale-downs.
    world.edit(|spec| spec.replicas = 2);
    world.run(30);
    assert_eq!(reason(&world.decide().1.progress), "ScaleInBlocked");
}

#[test]
fn more_memory_ends_a_blocked_scale_down_as_its_message_says() {
    let mut world = World::filled(4, "128Mi", 100);
    world.edit(|spec| spec.replicas = 3);
    world.run(30);
    assert!(message(&world.decide().1.progress).contains("Raise the memory"));
    world.edit(|spec| spec.resources = Some(memory("256Mi")));
    finish_without_stalling(&mut world);
    assert!(!world.nodes.has_evicted);
}

#[test]
fn smaller_nodes_wait_until_the_added_ones_have_their_partitions() {
    let mut world = World::filled(3, "512Mi", 100);
    world.nodes.partitions_moving = 5;
    world.edit(|spec| {
        spec.replicas = 7;
        spec.resources = Some(memory("256Mi"));
    });
    world.run(60);
    assert_eq!(world.steps(&["drain", "evict"]), [""; 0]);
    world.nodes.partitions_moving = 0;
    finish_without_stalling(&mut world);
}

#[test]
fn a_blocked_scale_down_lets_a_roll_reach_every_pod_and_removes_none() {
    let mut world = World::filled(4, "128Mi", 100);
    world.edit(|spec| spec.replicas = 3);
    world.run(10);
    world.edit(|spec| spec.image = Some("good:2".into()));
    world.run(200);
    assert_eq!(world.steps(&["evict", "lower"]), ["evict 2", "evict 1", "evict 0", "evict 3"]);
    assert_eq!(reason(&world.decide().1.progress), "ScaleInBlocked");
    assert!(!world.nodes.has_evicted);
}

#[test]
fn a_roll_does_not_wait_for_the_cooldown_of_a_scale_down() {
    let mut world = World::settled(4);
    world.edit(|spec| spec.replicas = 3);
    world.run_until("drain 3 depart");
    world.edit(|spec| spec.replicas = 4);
    world.run_until_rest(60);
    world.edit(|spec| {
        spec.replicas = 3;
        spec.image = Some("good:2".into());
    });
    world.run(120);
    assert!((0..3).all(|ordinal| world.kubernetes.pods[&ordinal].image == "good:2"), "{:?}", world.story);
    world.run_until_rest(400);
    world.assert_healthy();
}
