//! Resources that fit no Kubernetes node, or are too small for the entries (rules O9 and O31).

use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use mizuya_operator::{
    crd::{CacheClusterSpec, Resources, Storage},
    logic::{observed::node_sizes::Size, plan::progress::ClusterProgress},
};

use super::{
    message, reason,
    world::{World, memory, quantity},
};

/// Four nodes of 256Mi that are two thirds full, on Kubernetes nodes of 16Gi whose size the operator can't read.
fn on_small_machines() -> World {
    let mut world = World::filled(4, "256Mi", 66);
    world.kubernetes.room = Some(16 << 30);
    world
}

fn on_known_machines() -> World {
    let mut world = on_small_machines();
    world.node_sizes = [Size { memory: 16 << 30, millicores: 4000 }, Size { memory: 8 << 30, millicores: 8000 }].into();
    world
}

fn with_cpu(limit: &str, cpu: &str) -> Resources {
    Resources { requests: [("cpu".to_owned(), Quantity(cpu.to_owned()))].into(), ..memory(limit) }
}

#[test]
fn resources_that_exceed_every_kubernetes_node_stall_and_replace_no_pod() {
    for wrong in [memory("256Gi"), with_cpu("256Mi", "500"), with_cpu("12Gi", "6")] {
        let mut world = on_known_machines();
        world.edit(|spec| spec.resources = Some(wrong));
        world.run(400);
        assert_eq!(world.story, ["apply Settings"]);
        let progress = world.decide().1.progress;
        assert!(
            matches!(progress, ClusterProgress::Blocked { .. }) && reason(&progress) == "ResizeInfeasible",
            "{progress:?}"
        );
        assert!(message(&progress).contains("the largest has 16Gi of memory and 4000m CPU"), "{progress:?}");
        world.edit(|spec| spec.resources = Some(memory("256Mi")));
        world.run_until_rest(30);
        assert_eq!(world.steps(&["evict"]), [""; 0]);
    }
}

#[test]
fn refused_resources_hold_back_neither_an_image_nor_more_nodes_nor_a_pod_that_was_deleted() {
    let mut world = on_known_machines();
    world.edit(|spec| {
        spec.resources = Some(memory("256Gi"));
        spec.memory.max_memory = Some(quantity("200Gi"));
        spec.image = Some("good:2".into());
        spec.replicas = 5;
    });
    world.run(200);
    world.kubernetes.terminate(1);
    world.run(30);
    assert!(world.nodes.all_active(5) && world.kubernetes.pods.values().all(|pod| pod.image == "good:2"));
    assert!(world.nodes.members.values().all(|member| member.max_bytes == 160 << 20));
    assert_eq!(reason(&world.decide().1.progress), "ResizeInfeasible");
}

#[test]
fn with_a_node_autoscaler_one_pod_waits_for_a_larger_kubernetes_node() {
    let mut world = on_known_machines();
    world.edit(|spec| {
        spec.resources = Some(memory("32Gi"));
        spec.placement.skip_node_size_check = true;
    });
    world.run(600);
    assert_eq!(world.steps(&["evict"]), ["evict 3"]);
    assert!(!world.nodes.has_evicted);
    let progress = world.decide().1.progress;
    assert!(
        matches!(progress, ClusterProgress::Blocked { .. }) && reason(&progress) == "Unschedulable",
        "{progress:?}"
    );
    world.kubernetes.room = None;
    world.run_until_rest(300);
    world.assert_healthy();
}

#[test]
fn a_roll_stops_at_the_first_pod_that_stays_pending_whatever_has_changed() {
    let mut world = World::settled(6);
    world.kubernetes.without_room.extend([4, 3]);
    world.edit(|spec| spec.image = Some("good:2".into()));
    world.run(600);
    assert_eq!(world.steps(&["evict"]), ["evict 5", "evict 4"]);
    assert!(message(&world.decide().1.progress).contains("quickstart-4 has not come back from its restart"));
    world.kubernetes.without_room.clear();
    world.run_until_rest(300);
    assert_eq!(world.cluster.status.unwrap().internal.restarting_pod, None);
}

#[test]
fn an_added_pod_that_finds_no_memory_keeps_the_others_from_being_replaced() {
    let mut world = on_small_machines();
    world.nodes.weight = 0;
    world.edit(|spec| {
        spec.replicas = 5;
        spec.resources = Some(memory("256Gi"));
        spec.image = Some("good:2".into());
    });
    world.run(600);
    assert_eq!(world.steps(&["evict"]), [""; 0]);
}

#[test]
fn while_a_pod_is_lost_a_roll_takes_no_pod_whose_memory_is_needed() {
    let mut world = World::filled(4, "256Mi", 66);
    world.kubernetes.lose_node(1, world.now, &mut world.nodes);
    world.edit(|spec| spec.image = Some("good:2".into()));
    world.run(200);
    assert_eq!(world.steps(&["evict"]), [""; 0]);
    assert!(message(&world.decide().1.progress).contains("would leave too little memory"));
    world.edit(|spec| spec.changes.allow_eviction = true);
    world.run(200);
    assert_eq!(world.steps(&["evict"]), ["evict 3", "evict 2", "evict 0"]);
}

#[test]
fn the_status_does_not_promise_every_key_while_a_missing_pod_causes_evictions() {
    for (percent, expected) in
        [(100, "the cache holds 240Mi instead of 320Mi and evicts entries"), (30, "every key is served")]
    {
        let mut world = World::filled(4, "256Mi", percent);
        world.kubernetes.without_room.insert(2);
        world.kubernetes.terminate(2);
        world.run(100);
        let progress = world.decide().1.progress;
        assert!(message(&progress).contains(&format!("Meanwhile {expected}")), "{progress:?}");
    }
}

#[test]
fn less_memory_than_the_entries_need_is_blocked_until_evictions_are_allowed() {
    let lower_limit = |spec: &mut CacheClusterSpec| spec.resources = Some(memory("192Mi"));
    let lower_max_memory = |spec: &mut CacheClusterSpec| spec.memory.max_memory = Some(quantity("96Mi"));
    for lower in [lower_limit, lower_max_memory] {
        let mut world = World::filled(3, "256Mi", 100);
        world.edit(lower);
        world.edit(|spec| spec.image = Some("good:2".into()));
        world.run(200);
        let progress = world.decide().1.progress;
        assert_eq!(reason(&progress), "ScaleInBlocked");
        assert!(message(&progress).contains("3 nodes with 2 copies of each key can hold 144Mi"), "{progress:?}");
        assert!(!world.nodes.has_evicted && world.kubernetes.pods.values().all(|pod| pod.image == "good:2"));
        world.edit(|spec| spec.changes.allow_eviction = true);
        world.run_until_rest(300);
        assert!(world.nodes.members.values().all(|member| member.max_bytes == 96 << 20));
    }
}

#[test]
fn less_memory_is_judged_by_the_final_number_of_nodes() {
    for (replicas, expected) in [(4, "Complete"), (3, "ScaleInBlocked")] {
        let mut world = World::filled(4, "256Mi", 55);
        world.edit(|spec| {
            spec.replicas = replicas;
            spec.resources = Some(memory("192Mi"));
        });
        world.run(200);
        assert_eq!(reason(&world.decide().1.progress), expected);
        assert!(!world.nodes.has_evicted && world.kubernetes.replicas() == replicas as u32);
    }
}

#[test]
fn a_lower_max_memory_reaches_the_settings_file_after_the_added_nodes_serve() {
    let mut world = World::filled(3, "256Mi", 100);
    world.kubernetes.without_room.extend([3, 4, 5]);
    world.edit(|spec| {
        spec.replicas = 6;
        spec.memory.max_memory = Some(quantity("80Mi"));
    });
    world.run(100);
    assert_eq!(world.observe().kubernetes.current_max_memory(), None);
    world.kubernetes.without_room.clear();
    world.run_until_rest(300);
    assert!(!world.nodes.has_evicted && world.nodes.members.values().all(|member| member.max_bytes == 80 << 20));
}

#[test]
fn the_entries_on_the_volumes_of_a_stopped_cache_count_too() {
    let mut world = World::settled_with(CacheClusterSpec { storage: Some(Storage::default()), ..Default::default() });
    world.nodes.weight = 1 << 16;
    world.run(70);
    // Too briefly for the periodic statistics.
    world.nodes.is_kept_full = true;
    world.run(2);
    world.edit(|spec| spec.replicas = 0);
    world.run_until_rest(60);
    world.edit(|spec| spec.resources = Some(memory("128Mi")));
    assert_eq!(reason(&world.decide().1.progress), "ScaleInBlocked");
}

#[test]
fn less_memory_than_the_fullest_node_needs_is_blocked() {
    let mut world = World::filled(3, "256Mi", 30);
    world.edit(|spec| spec.memory.max_memory = Some(quantity("96Mi")));
    assert_ne!(reason(&world.decide().1.progress), "ScaleInBlocked");
    world.nodes.members.get_mut(&1).unwrap().bytes = 120 << 20;
    assert!(message(&world.decide().1.progress).contains("-1 holds 120Mi where 96Mi would fit"));
    world.edit(|spec| spec.changes.allow_eviction = true);
    assert_ne!(reason(&world.decide().1.progress), "ScaleInBlocked");
}
