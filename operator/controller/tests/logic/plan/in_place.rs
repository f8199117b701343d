//! New resources without a restart, and when pods are replaced after all (rule O12).

use mizuya_operator::logic::{names::Child, plan::progress::ClusterProgress, preview::preview};

use super::{
    message, reason,
    world::{World, kubernetes::InPlace, memory},
};

pub(super) fn resizable(replicas: i32, limit: &str, percent: u64) -> World {
    let mut world = World::filled(replicas, limit, percent);
    world.kubernetes.in_place = InPlace::Works;
    world
}

fn assert_budgets(world: &World, mebibytes: u64) {
    world.assert_healthy();
    assert!(
        world.nodes.members.values().all(|member| member.max_bytes >> 20 == mebibytes),
        "{:?}",
        world.nodes.members
    );
}

#[test]
fn more_and_less_memory_reach_one_pod_after_the_other_without_a_restart() {
    for (limit, budget) in [("320Mi", 223), ("192Mi", 96)] {
        let mut world = resizable(3, "256Mi", 50);
        world.edit(|spec| spec.resources = Some(memory(limit)));
        world.run_until_rest(60);
        assert_budgets(&world, budget);
        assert_eq!(world.steps(&["resize", "drain", "evict", "budget"]), ["resize 2", "resize 1", "resize 0"]);
    }
}

#[test]
fn the_only_node_keeps_its_keys() {
    let mut world = resizable(1, "128Mi", 100);
    world.edit(|spec| spec.resources = Some(memory("256Mi")));
    world.run_until_rest(60);
    assert_budgets(&world, 160);
    assert!(world.nodes.lost.is_empty());
}

#[test]
fn fewer_and_larger_nodes_need_no_restart() {
    let mut world = resizable(4, "128Mi", 100);
    world.edit(|spec| {
        spec.replicas = 3;
        spec.resources = Some(memory("256Mi"));
    });
    world.run_until_rest(120);
    assert_eq!(world.steps(&["resize", "evict", "lower"]), ["resize 2", "resize 1", "resize 0", "lower to 3"]);
    assert!(!world.nodes.has_evicted);
}

#[test]
fn a_resize_that_does_not_take_effect_falls_back_to_a_roll() {
    for in_place in [InPlace::Refused, InPlace::Deferred, InPlace::IgnoredByNodes] {
        let mut world = World::filled(2, "128Mi", 50);
        world.kubernetes.in_place = in_place;
        world.edit(|spec| spec.resources = Some(memory("256Mi")));
        world.run_until_rest(if in_place == InPlace::Refused { 60 } else { 200 });
        assert_budgets(&world, 160);
        assert_eq!(world.steps(&["resize", "evict"]), ["resize 1", "evict 1", "resize 0", "evict 0"], "{in_place:?}");
    }
}

#[test]
fn any_other_change_of_the_template_replaces_the_pods_also_in_the_middle_of_a_resize() {
    let mut world = resizable(3, "128Mi", 50);
    world.edit(|spec| spec.resources = Some(memory("256Mi")));
    world.run_until("resize 1");
    world.kubernetes.restart();
    world.run_until_rest(200);
    assert_eq!(world.steps(&["resize", "evict"]), ["resize 2", "resize 1", "evict 2", "evict 1", "evict 0"]);
}

#[test]
fn a_full_node_evicts_before_its_limit_falls_and_is_replaced_if_it_does_not() {
    for (in_place, expected) in [(InPlace::Works, "resize 1"), (InPlace::IgnoredByNodes, "evict 1")] {
        let mut world = World::filled(2, "1Gi", 100);
        world.kubernetes.in_place = in_place;
        world.edit(|spec| {
            spec.resources = Some(memory("256Mi"));
            spec.changes.allow_eviction = true;
        });
        world.run_until_rest(500);
        assert_budgets(&world, 160);
        assert_eq!(world.steps(&["resize", "evict"])[0], expected);
        assert_eq!(world.observe().kubernetes.announced_memory_limit(), None);
    }
}

#[test]
fn a_resize_that_the_kubelet_finds_infeasible_stalls_and_is_undone_with_the_spec() {
    let mut world = resizable(4, "256Mi", 66);
    world.kubernetes.room = Some(8 << 30);
    world.edit(|spec| spec.resources = Some(memory("12Gi")));
    world.run(400);
    let progress = world.decide().1.progress;
    assert!(
        matches!(progress, ClusterProgress::Blocked { .. }) && reason(&progress) == "ResizeInfeasible",
        "{progress:?}"
    );
    assert!(message(&progress).contains("enough capacity"), "{progress:?}");
    world.edit(|spec| spec.resources = Some(memory("256Mi")));
    world.run_until_rest(60);
    assert_eq!(world.steps(&["resize", "evict"]), ["resize 3", "resize 3"]);
    assert_eq!(world.kubernetes.pods[&3].accepted_resources, *world.kubernetes.template_resources());
}

#[test]
fn memory_that_needs_a_longer_grace_period_replaces_the_pods() {
    let mut world = resizable(3, "16Gi", 66);
    world.edit(|spec| spec.resources = Some(memory("64Gi")));
    world.run_until_rest(300);
    assert_eq!(world.steps(&["resize", "evict"]), ["evict 2", "evict 1", "evict 0"]);
    let pod = &world.kubernetes.children[&Child::StatefulSet]["spec"]["template"]["spec"];
    assert_eq!(pod["terminationGracePeriodSeconds"], 1200);
}

#[test]
fn an_infeasible_resize_moves_the_pod_if_a_larger_kubernetes_node_may_exist() {
    let mut world = resizable(4, "256Mi", 66);
    world.kubernetes.room = Some(16 << 30);
    world.edit(|spec| {
        spec.resources = Some(memory("32Gi"));
        spec.placement.skip_node_size_check = true;
    });
    world.run(400);
    assert_eq!(world.steps(&["evict"]), ["evict 3"]);
}

#[test]
fn the_remaining_pods_can_get_more_memory_while_one_is_lost() {
    let mut world = resizable(3, "128Mi", 100);
    world.kubernetes.lose_node(1, world.now, &mut world.nodes);
    world.edit(|spec| spec.resources = Some(memory("256Mi")));
    world.run(20);
    assert_eq!(world.steps(&["finish", "evict"]), ["finish the resize of 2", "finish the resize of 0"]);
}

#[test]
fn a_full_cache_is_not_shrunk_when_the_policy_that_raised_its_template_is_removed() {
    let mut world = resizable(3, "160Mi", 100);
    world.kubernetes.raised_memory = Some("256Mi");
    world.edit(|spec| spec.resources = Some(memory("161Mi")));
    world.run_until_rest(60);
    world.nodes.weight *= 2;
    world.run(10);
    assert_budgets(&world, 160);
    assert_eq!(preview(&world.observe()), []);

    world.kubernetes.raised_memory = None;
    world.kubernetes.stored.clear();
    world.run(60);
    let progress = world.decide().1.progress;
    assert_eq!(reason(&progress), "ScaleInBlocked", "{progress:?}");
    assert!(world.nodes.members.values().all(|member| member.max_bytes >> 20 == 160));

    world.edit(|spec| spec.resources = Some(memory("256Mi")));
    world.run_until_rest(60);
    assert_budgets(&world, 160);
}
