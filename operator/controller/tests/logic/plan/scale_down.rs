//! Why a scale-down waits, what it does step by step, and how it is cancelled.

use std::collections::BTreeMap;

use mizuya_operator::{
    crd::Changes,
    logic::{
        names::Child,
        observed::{Intent, NodeReplies},
        plan::{
            plan,
            progress::ClusterProgress,
            step::{KubernetesWrite, NodeCall, Step},
        },
    },
};
use mizuya_settings::quorum::MemberQuorum;
use mizuya_wire::admin::MemberState;
use serde_json::Value;

use super::{
    message, reason,
    world::{World, nodes::Member},
};

#[test]
fn three_to_two_sets_the_budget_to_0_cordons_drains_and_lowers() {
    let mut world = World::settled(3);
    world.edit(|spec| spec.replicas = 2);
    world.run_until_rest(120);
    world.assert_healthy();
    let expected = [
        "apply Settings",
        "apply ArbiterService",
        "apply Arbiter",
        "budget 0",
        "cordon 2",
        "drain 2 depart",
        "lower to 2",
        "apply Settings",
        "budget 1",
        "forget 2",
    ];
    assert_eq!(world.story, expected);
}

#[test]
fn a_drain_shows_how_many_partitions_are_left() {
    let mut world = World::settled(3);
    world.edit(|spec| spec.replicas = 2);
    let mut seen = Vec::new();
    for _ in 0..60 {
        world.run(1);
        seen.extend(world.cluster.status.as_ref().and_then(|status| status.progress.clone()));
    }
    assert!(seen.iter().any(|text| text == "drain of quickstart-2: 8 of 8 partitions left"), "{seen:#?}");
    assert!(seen.iter().any(|text| text == "drain of quickstart-2: 2 of 8 partitions left"), "{seen:#?}");
    assert_eq!(world.cluster.status.unwrap().progress, None);
}

#[test]
fn a_cancelled_scale_down_removes_nothing_and_leaves_nothing_cordoned() {
    let mut world = World::settled(4);
    world.edit(|spec| spec.replicas = 2);
    world.run_until("drain 3 depart");
    world.run(1);
    world.edit(|spec| spec.replicas = 4);
    world.run_until_rest(60);
    world.assert_healthy();
    assert!(world.story.contains(&"uncordon 3".to_owned()));
    assert!(!world.story.iter().any(|step| step.starts_with("lower")), "{:?}", world.story);
}

#[test]
fn the_cooldown_holds_even_if_no_status_is_written_after_the_uncordon() {
    let mut world = World::settled(4);
    world.edit(|spec| spec.replicas = 3);
    world.run_until("drain 3 depart");
    world.edit(|spec| spec.replicas = 4);
    let mut stored = None;
    for _ in 0..10 {
        if world.steps(&["uncordon"]).is_empty() {
            stored.clone_from(&world.cluster.status);
            world.run(1);
        }
    }
    assert_eq!(world.steps(&["uncordon"]), ["uncordon 3"]);
    world.cluster.status = stored;

    world.edit(|spec| spec.replicas = 3);
    world.run(15);
    assert_eq!(world.kubernetes.replicas(), 4);
    assert!(message(&world.decide().1.progress).contains("a scale-down was cancelled"));
    world.run(120);
    assert_eq!(world.kubernetes.replicas(), 3);
}

#[test]
fn without_a_cancelled_removal_nothing_waits_for_a_cooldown() {
    let mut world = World::settled(4);
    world.edit(|spec| spec.replicas = 2);
    world.run_until_rest(120);
    assert_eq!(world.kubernetes.replicas(), 2);
}

#[test]
fn a_removal_that_leaves_too_little_memory_is_blocked_with_the_missing_bytes() {
    let mut world = World::settled(3);
    world.nodes.weight = 16 << 20; // 12 partitions of 16Mi; two nodes of 160Mi hold 160Mi twice
    world.run(2);
    world.edit(|spec| spec.replicas = 2);
    let (_, decided) = world.decide();
    assert_eq!(reason(&decided.progress), "ScaleInBlocked");
    let text = message(&decided.progress);
    assert!(text.contains("take 192Mi, but 2 nodes with 2 copies of each key can hold 160Mi (32Mi missing)"), "{text}");
    assert!(matches!(decided.progress, ClusterProgress::Blocked { .. }));
    world.run(30);
    assert_eq!(world.story, ["apply Settings", "apply ArbiterService", "apply Arbiter"]);

    world.edit(|spec| spec.changes = Changes { allow_eviction: true, ..Changes::default() });
    world.run_until_rest(120);
    assert_eq!(world.kubernetes.replicas(), 2);
}

#[test]
fn with_as_many_copies_as_nodes_one_copy_is_dropped_with_the_node() {
    let mut world = World::settled(2);
    world.nodes.weight = 10 << 20; // 24 copies of 10Mi are 240Mi; one node holds 120Mi of its 160Mi
    world.run(2);
    world.edit(|spec| spec.replicas = 1);
    world.run_until_rest(120);
    assert_eq!(world.kubernetes.replicas(), 1);
    assert!(world.nodes.lost.is_empty());
}

#[test]
fn the_last_pod_is_restarted_while_another_one_has_its_keys() {
    let mut world = World::settled(2);
    world.edit(|spec| {
        spec.replicas = 1;
        spec.image = Some("good:2".into());
    });
    world.run_until_rest(300);
    assert_eq!(world.kubernetes.replicas(), 1);
    assert!(world.nodes.lost.is_empty(), "{:?}", world.story);
}

#[test]
fn recreated_pods_are_not_taken_for_pods_without_data() {
    let mut world = World::settled(3);
    world.edit(|spec| spec.replicas = 2);
    let mut observed = world.observe();
    for pod in observed.kubernetes.pods.values_mut() {
        pod.ready = false;
        pod.running = false;
        pod.ever_ran = false;
    }
    observed.nodes = NodeReplies::new(observed.id(), BTreeMap::new());
    let lowers = |step: &Step| matches!(step, Step::Kubernetes(KubernetesWrite::LowerReplicas { .. }));
    assert!(!plan(&observed).steps.iter().any(lowers));
    observed.kubernetes.cluster.status = None;
    assert!(plan(&observed).steps.iter().any(lowers), "it never ran");
}

#[test]
fn a_removal_below_a_fixed_member_quorum_is_blocked() {
    let mut world = World::settled(3);
    world.edit(|spec| {
        spec.replicas = 2;
        spec.replication.member_count_quorum = MemberQuorum::Fixed(3);
    });
    let (_, decided) = world.decide();
    assert_eq!(reason(&decided.progress), "ScaleInBlocked");
    assert!(message(&decided.progress).contains("set it to auto"));
}

#[test]
fn a_scale_down_waits_for_a_member_that_does_not_reply() {
    let mut world = World::settled(3);
    world.edit(|spec| spec.replicas = 2);
    world.silent.insert(1, world.now + 60);
    world.run(30);
    assert!(!world.story.iter().any(|step| step.starts_with("cordon")), "{:?}", world.story);
    let (_, decided) = world.decide();
    assert!(message(&decided.progress).contains("quickstart-1 does not reply"), "{:?}", decided.progress);
    world.run_until_rest(200);
    assert_eq!(world.kubernetes.replicas(), 2);
}

#[test]
fn a_member_that_stops_replying_does_not_cancel_a_drain() {
    let mut world = World::settled(3);
    world.edit(|spec| spec.replicas = 2);
    world.run_until("cordon 2");
    world.silent.insert(0, world.now + 20);
    world.run_until_rest(200);
    assert!(!world.story.contains(&"uncordon 2".to_owned()), "{:?}", world.story);
    assert_eq!(world.kubernetes.replicas(), 2);
}

#[test]
fn a_member_that_is_down_and_has_no_pod_is_removed_from_the_topology() {
    let mut world = World::settled(3);
    world.nodes.members.insert(
        7,
        Member {
            generation: 1,
            state: MemberState::Down,
            leaving: None,
            running: false,
            away_for: 0,
            bytes: 0,
            max_bytes: 0,
        },
    );
    world.run(2);
    assert_eq!(world.story, ["forget 7"]);
}

/// All steps of each reconcile that has any, with empty manifests.
fn planned_steps(world: &mut World, reconciles: usize) -> Vec<Vec<Step>> {
    let mut planned = Vec::new();
    for _ in 0..reconciles {
        let mut steps = world.reconcile(usize::MAX).steps;
        world.tick();
        for step in &mut steps {
            if let Step::Kubernetes(
                KubernetesWrite::ApplyChild { manifest, .. } | KubernetesWrite::LowerReplicas { manifest, .. },
            ) = step
            {
                *manifest = Value::Null;
            }
        }
        planned.push(steps);
    }
    planned.retain(|steps| !steps.is_empty());
    planned
}

fn correct(child: Child, field: &str) -> Step {
    let changed_field = Some(field.to_owned());
    KubernetesWrite::ApplyChild { child, manifest: Value::Null, changed_field }.into()
}

#[test]
fn each_reconcile_of_a_removal_plans_exactly_one_stage() {
    let mut world = World::settled(4);
    world.edit(|spec| spec.replicas = 3);
    let expected: [Vec<Step>; 5] = [
        vec![correct(Child::Settings, ".data.settings.yaml"), correct(Child::DisruptionBudget, ".spec.maxUnavailable")],
        vec![NodeCall::Cordon { member: 3 }.into()],
        vec![NodeCall::Drain { member: 3, intent: Intent::Depart }.into()],
        vec![KubernetesWrite::LowerReplicas { to: 3, manifest: Value::Null }.into()],
        vec![
            correct(Child::Settings, ".data.settings.yaml"),
            correct(Child::DisruptionBudget, ".spec.maxUnavailable"),
            NodeCall::Forget { member: 3 }.into(),
        ],
    ];
    assert_eq!(planned_steps(&mut world, 60), expected);
}

#[test]
fn a_cancelled_drain_is_the_only_step_of_its_reconcile() {
    let mut world = World::settled(3);
    world.edit(|spec| spec.replicas = 2);
    world.run_until("drain 2 depart");
    world.edit(|spec| spec.replicas = 3);
    let steps = planned_steps(&mut world, 2);
    let expected = [correct(Child::Settings, ".data.settings.yaml"), NodeCall::Uncordon { member: 2 }.into()];
    assert_eq!(steps, expected.map(|step| vec![step]));
}

#[test]
fn a_pod_whose_eviction_was_cancelled_returns_to_the_disruption_budget() {
    let mut observed = World::settled(3).observe();
    let pod = observed.kubernetes.pods.get_mut(&1).unwrap();
    pod.handed_over = true;
    let name = pod.name.clone();
    let uid = pod.uid.clone();
    assert_eq!(plan(&observed).steps, [Step::from(KubernetesWrite::RemoveHandedOverLabel { pod: name, uid })]);
}
