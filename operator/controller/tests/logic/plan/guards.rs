//! Each condition of a step that can lose data holds the step back on its own.
//!
//! The simulated nodes always agree, and their facts change together, so there one condition hides another. These tests
//! take an observation that allows a step, and change one fact at a time.

use std::time::Duration;

use k8s_openapi::{api::policy::v1::PodDisruptionBudgetStatus, apimachinery::pkg::apis::meta::v1::Time};
use mizuya_operator::{
    crd::{CacheClusterSpec, Mode, RetentionPolicy, Storage},
    logic::{
        observed::{Intent, Observed, PodState},
        plan::{
            cancelled_operations::{cancelled_drains, cancelled_evictions},
            disruption_budget,
            operation::{Operation, RestartStage},
            plan,
            pod_problems::pod_problem,
            progress::ClusterProgress,
            refused_resources::refusal,
            remaining_work::template_has_changed,
            rolling_restart, safety_checks, scale_down,
            step::{KubernetesWrite, Step},
            volume_changes,
        },
    },
};
use mizuya_wire::admin::{MemberState, MemberSummary, StatusReply};

use super::{
    in_place::resizable,
    reason,
    volumes::lose_volume,
    world::{World, memory},
};

type Obstacle = (&'static str, fn(&mut Observed));

#[track_caller]
fn assert_each_prevents(observed: &Observed, holds: impl Fn(&Observed) -> bool, obstacles: &[Obstacle]) {
    assert!(holds(observed), "does not hold without any obstacle");
    for (name, change) in obstacles {
        let mut changed = observed.clone();
        change(&mut changed);
        assert!(!holds(&changed), "holds although {name}");
    }
}

/// Runs until the operator takes a step, and returns the observation on which the step was planned.
fn observed_before(mut world: World, step: &str) -> Observed {
    for _ in 0..200 {
        let (observed, plan) = world.decide();
        world.apply(&observed, &plan, usize::MAX);
        if !world.steps(&[step]).is_empty() {
            return observed;
        }
        world.tick();
    }
    panic!("no step '{step}': {:?}", world.story);
}

fn scaling_down(mut world: World, step: &str) -> Observed {
    world.edit(|spec| spec.replicas = 2);
    observed_before(world, step)
}

fn before_the_first_eviction() -> Observed {
    let mut world = World::settled(3);
    world.kubernetes.restart();
    observed_before(world, "evict 2")
}

fn with_volumes() -> World {
    let mut storage = Storage::default();
    storage.retention.when_scaled = RetentionPolicy::Delete;
    World::settled_with(CacheClusterSpec { storage: Some(storage), ..CacheClusterSpec::default() })
}

fn pod(observed: &mut Observed, ordinal: u32) -> &mut PodState {
    observed.kubernetes.pods.get_mut(&ordinal).unwrap()
}

pub(super) fn edit_reply(observed: &mut Observed, ordinal: u32, change: impl FnOnce(&mut StatusReply)) {
    let mut reply = observed.nodes.get(ordinal).unwrap().clone().unwrap();
    change(&mut reply);
    observed.nodes.extend([(ordinal, Ok(reply))].into());
}

/// Changes what the node `replying` says about member 2.
fn edit_last_member(observed: &mut Observed, replying: u32, change: impl FnOnce(&mut MemberSummary)) {
    edit_reply(observed, replying, |reply| change(&mut reply.members[2]));
}

/// Sets what the previous reconcile has reported of a drain.
fn set_partitions_left(observed: &mut Observed, left: i32) {
    observed.kubernetes.cluster.status.as_mut().unwrap().internal.drain.as_mut().unwrap().partitions_left = left;
}

fn silence(observed: &mut Observed, ordinal: u32) {
    observed.nodes.extend([(ordinal, Err("timed out".to_owned()))].into());
}

fn deletes_a_volume(observed: &Observed, progress: &ClusterProgress) -> bool {
    let steps = volume_changes::steps(observed, progress);
    steps.iter().any(|step| matches!(step, Step::Kubernetes(KubernetesWrite::DeleteClaim { .. })))
}

#[test]
fn a_member_is_drained_only_if_every_other_node_confirms_it() {
    assert_each_prevents(
        &scaling_down(with_volumes(), "lower to 2"),
        |o| safety_checks::is_drained(o, 2, Intent::Depart).is_ok(),
        &[
            ("a node does not reply", |o| silence(o, 1)),
            ("a node lists it as active", |o| edit_last_member(o, 1, |m| m.set_state(MemberState::Active))),
            ("a node lists it as not drained", |o| edit_last_member(o, 1, |m| m.drained = false)),
            ("a node lists a replica on it", |o| edit_last_member(o, 1, |m| m.replicas = 1)),
        ],
    );
}

#[test]
fn the_other_nodes_are_healthy_only_if_each_of_them_says_so() {
    assert_each_prevents(
        &before_the_first_eviction(),
        |o| safety_checks::others_are_healthy(o, 2).is_ok(),
        &[
            ("a pod is not ready", |o| pod(o, 1).ready = false),
            ("a node does not reply", |o| silence(o, 1)),
            ("the topologies differ", |o| edit_reply(o, 1, |r| r.epoch += 1)),
            ("a partition is unavailable", |o| edit_reply(o, 1, |r| r.partitions_unavailable = 1)),
            ("a partition lacks a copy", |o| edit_reply(o, 1, |r| r.partitions_under_replicated = 1)),
            ("a member is joining", |o| edit_reply(o, 1, |r| r.members[0].set_state(MemberState::Joining))),
            ("a member is missing", |o| edit_reply(o, 1, |r| drop(r.members.remove(0)))),
            ("a member has no pod", |o| edit_reply(o, 1, |r| r.members.push(MemberSummary::default()))),
        ],
    );
}

#[test]
fn a_pod_is_ignored_only_if_it_is_certainly_lost_and_the_quorum_is_safe() {
    let mut world = World::settled(5);
    world.kubernetes.lose_node(2, world.now, &mut world.nodes);
    for _ in 0..120 {
        world.tick();
    }
    assert_each_prevents(
        &world.observe(),
        |o| safety_checks::others_are_healthy(o, 4).is_ok(),
        &[
            ("it has just become unready", |o| pod(o, 2).ready_changed_at = Some(o.now)),
            ("its node replies", |o| o.nodes.extend([(2, Ok(StatusReply::default()))].into())),
            ("a node lists it as active", |o| edit_last_member(o, 1, |m| m.set_state(MemberState::Active))),
            ("no voter is to spare", |o| edit_reply(o, 1, |r| r.voters_reachable = r.member_quorum)),
            ("it is needed for a copy", |o| o.kubernetes.cluster.spec.replication.factor = 4),
        ],
    );
}

#[test]
fn a_member_without_a_vote_can_go_down_although_no_voter_is_to_spare() {
    let mut world = World::settled(5);
    world.kubernetes.lose_node(2, world.now, &mut world.nodes);
    for _ in 0..120 {
        world.tick();
    }
    let mut observed = world.observe();
    edit_reply(&mut observed, 1, |reply| {
        reply.voters_reachable = reply.member_quorum;
        reply.members[4].has_vote = false;
    });
    assert_each_prevents(
        &observed,
        |o| safety_checks::others_are_healthy(o, 4).is_ok(),
        &[("it has a vote", |o| edit_reply(o, 1, |r| r.members[4].has_vote = true))],
    );
}

#[test]
fn a_budget_of_zero_counts_only_once_kubernetes_enforces_it() {
    fn status(observed: &mut Observed) -> &mut PodDisruptionBudgetStatus {
        observed.kubernetes.disruption_budget.as_mut().unwrap().status.as_mut().unwrap()
    }
    assert_each_prevents(
        &before_the_first_eviction(),
        disruption_budget::is_zero_and_enforced,
        &[
            ("there is no budget", |o| o.kubernetes.disruption_budget = None),
            ("its spec is not 0", |o| o.kubernetes.disruption_budget.as_mut().unwrap().spec = None),
            ("its status is old", |o| status(o).observed_generation = Some(0)),
            ("it allows an eviction", |o| status(o).disruptions_allowed = 1),
            ("an eviction is pending", |o| status(o).disrupted_pods = Some([("pod".to_owned(), Time(o.now))].into())),
        ],
    );
}

#[test]
fn the_budget_allows_an_eviction_only_while_no_copy_may_be_missing() {
    assert_each_prevents(
        &scaling_down(World::settled(3), "cordon 2"),
        |o| disruption_budget::budget(o, &Operation::Idle, 3).unwrap().max_unavailable == 1,
        &[
            ("a partition lacks a copy", |o| edit_reply(o, 1, |r| r.partitions_under_replicated = 1)),
            ("the budget is 0 and no node replies", |o| (0..3).for_each(|ordinal| silence(o, ordinal))),
            ("a member is leaving", |o| {
                edit_last_member(o, 1, |member| {
                    member.set_state(MemberState::Leaving);
                    member.set_leaving(Intent::Restart.to_wire());
                });
            }),
        ],
    );
}

#[test]
fn a_pod_returns_to_the_budget_only_if_its_eviction_was_cancelled() {
    let mut observed = World::settled(3).observe();
    pod(&mut observed, 2).handed_over = true;
    let restart = Operation::Restart { ordinal: 2, stage: RestartStage::Wait };
    assert_eq!(cancelled_evictions(&observed, &restart), []);
    assert_each_prevents(
        &observed,
        |o| !cancelled_evictions(o, &Operation::Idle).is_empty(),
        &[
            ("it is terminating", |o| pod(o, 2).terminating = true),
            ("it has no label", |o| pod(o, 2).handed_over = false),
        ],
    );
}

#[test]
fn a_running_pod_is_evicted_at_once_only_if_its_node_never_joined() {
    let mut observed = before_the_first_eviction();
    pod(&mut observed, 2).ready = false;
    edit_reply(&mut observed, 2, |reply| reply.epoch = 0);
    (0..2).for_each(|ordinal| edit_reply(&mut observed, ordinal, |reply| reply.members.truncate(2)));
    assert_each_prevents(
        &observed,
        |o| matches!(rolling_restart::next(o).operation, Operation::EvictPodsWithoutData(_)),
        &[
            ("it is ready", |o| pod(o, 2).ready = true),
            ("it has a topology", |o| edit_reply(o, 2, |r| r.epoch = 1)),
            ("it does not reply", |o| silence(o, 2)),
            ("a node lists it", |o| {
                let member = MemberSummary { name: o.id().member(2), ..MemberSummary::default() };
                edit_reply(o, 1, |reply| reply.members.push(member));
            }),
        ],
    );
}

#[test]
fn an_unready_member_is_evicted_without_a_drain_only_after_a_minute() {
    let mut observed = before_the_first_eviction();
    pod(&mut observed, 2).ready = false;
    pod(&mut observed, 2).ready_changed_at = Some(observed.now - Duration::from_mins(1));
    assert_each_prevents(
        &observed,
        |o| {
            let operation = rolling_restart::next(o).operation;
            matches!(operation, Operation::Restart { stage: RestartStage::EvictWithoutDrain(_), .. })
        },
        &[
            ("it has just become unready", |o| pod(o, 2).ready_changed_at = Some(o.now)),
            ("another pod is not ready", |o| pod(o, 1).ready = false),
        ],
    );
}

#[test]
fn a_running_pod_is_removed_without_a_drain_only_if_all_others_have_failed_over() {
    let mut observed = scaling_down(World::settled(3), "lower to 2");
    edit_reply(&mut observed, 2, |reply| reply.ready = false);
    (0..2).for_each(|ordinal| edit_last_member(&mut observed, ordinal, |member| member.set_state(MemberState::Down)));
    assert_each_prevents(
        &observed,
        scale_down::last_pod_needs_no_drain,
        &[
            ("its node is ready", |o| edit_reply(o, 2, |r| r.ready = true)),
            ("a node lists it as active", |o| edit_last_member(o, 1, |m| m.set_state(MemberState::Active))),
            ("a node lists a primary on it", |o| edit_last_member(o, 1, |m| m.primaries = 1)),
            ("a key is not served", |o| (0..2).for_each(|at| edit_reply(o, at, |r| r.partitions_unavailable = 1))),
        ],
    );
}

#[test]
fn a_volume_is_deleted_after_a_scale_down_only_if_nothing_needs_it() {
    let observed = scaling_down(with_volumes(), "delete volume");
    assert!(!deletes_a_volume(&observed, &template_has_changed()));
    assert_each_prevents(
        &observed,
        |o| deletes_a_volume(o, &ClusterProgress::Complete),
        &[
            ("a pod uses it", |o| pod(o, 1).claim = Some(o.kubernetes.volume_claims[2].name.clone())),
            ("it is to be retained", |o| {
                o.kubernetes.cluster.spec.storage.as_mut().unwrap().retention.when_scaled = RetentionPolicy::Retain;
            }),
            ("the cache is stopped", |o| {
                o.kubernetes.stateful_set.as_mut().unwrap().spec.as_mut().unwrap().replicas = Some(0);
            }),
        ],
    );
}

#[test]
fn a_volume_on_a_lost_machine_does_not_wait_for_copies_that_fit_nowhere_else() {
    let mut world = with_volumes();
    lose_volume(&mut world, 2);
    let mut observed = observed_before(world, "delete volume");
    edit_reply(&mut observed, 1, |r| (r.partitions_under_replicated, r.partitions_lacking_memory) = (9, 9));
    assert!(deletes_a_volume(&observed, &ClusterProgress::Complete));
}

#[test]
fn a_volume_on_a_lost_machine_is_deleted_only_if_every_key_has_its_copies_elsewhere() {
    let mut world = with_volumes();
    lose_volume(&mut world, 2);
    assert_each_prevents(
        &observed_before(world, "delete volume"),
        |o| deletes_a_volume(o, &ClusterProgress::Complete),
        &[
            ("its pod can be scheduled", |o| pod(o, 2).waiting = None),
            ("its pod is new", |o| pod(o, 2).ready_changed_at = Some(o.now)),
            ("it is not bound", |o| o.kubernetes.volume_claims[2].capacity = None),
            ("its member is expected back", |o| edit_last_member(o, 0, |m| m.set_state(MemberState::Away))),
            ("keys have one copy", |o| o.kubernetes.cluster.spec.replication.factor = 1),
            ("no node replies", |o| (0..2).for_each(|ordinal| silence(o, ordinal))),
            ("a partition lacks a copy", |o| edit_reply(o, 1, |r| r.partitions_under_replicated = 1)),
        ],
    );
}

#[test]
fn a_restarting_member_may_keep_primaries_only_on_a_volume() {
    let mut observed = before_the_first_eviction();
    edit_last_member(&mut observed, 1, |member| member.primaries = 1);
    observed.kubernetes.cluster.spec.storage = Some(Storage::default());
    assert_each_prevents(
        &observed,
        |o| safety_checks::is_drained(o, 2, Intent::Restart).is_ok(),
        &[("there are no volumes", |o| o.kubernetes.cluster.spec.storage = None)],
    );
}

#[test]
fn the_drain_of_a_node_that_may_have_got_sigterm_is_not_cancelled() {
    let mut observed = before_the_first_eviction();
    observed.now += Duration::from_mins(1);
    assert_each_prevents(
        &observed,
        |o| !cancelled_drains(o, None).is_empty(),
        &[
            ("it has just begun", |o| o.now -= Duration::from_mins(1)),
            ("it is seen for the first time", |o| o.kubernetes.cluster.status = None),
            ("its pod is terminating", |o| pod(o, 2).terminating = true),
        ],
    );
}

#[test]
fn a_drain_is_reported_only_if_it_makes_no_progress() {
    let mut observed = scaling_down(World::settled(3), "lower to 2");
    (0..3).for_each(|ordinal| edit_last_member(&mut observed, ordinal, |member| member.drained = false));
    observed.now += Duration::from_mins(11);
    set_partitions_left(&mut observed, 0);
    assert_each_prevents(
        &observed,
        |o| reason(&plan(o).progress) == "DrainStalled",
        &[
            ("it has just made progress", |o| o.now -= Duration::from_mins(6)),
            ("another partition has moved", |o| set_partitions_left(o, 1)),
        ],
    );
}

#[test]
fn a_pod_is_stuck_only_after_its_grace_period() {
    let mut observed = World::settled(3).observe();
    pod(&mut observed, 2).terminating = true;
    pod(&mut observed, 2).terminating_since = Some(observed.now - Duration::from_hours(1));
    assert_each_prevents(
        &observed,
        |o| pod_problem(o).is_some_and(|progress| reason(&progress) == "PodStuckTerminating"),
        &[("it has just been deleted", |o| pod(o, 2).terminating_since = Some(o.now))],
    );
}

#[test]
fn a_restarting_node_is_removed_without_a_drain_only_if_its_copies_fit_elsewhere() {
    let mut world = World::filled(3, "256Mi", 100);
    world.edit(|spec| (spec.replicas, spec.changes.allow_eviction) = (2, true));
    let mut observed = world.observe();
    edit_reply(&mut observed, 2, |reply| reply.ready = false);
    for ordinal in 0..3 {
        edit_last_member(&mut observed, ordinal, |member| {
            member.set_state(MemberState::Away);
            (member.primaries, member.replicas) = (0, 0);
        });
    }
    assert_each_prevents(
        &observed,
        scale_down::last_pod_needs_no_drain,
        &[("evictions are not allowed", |o| o.kubernetes.cluster.spec.changes.allow_eviction = false)],
    );
}

#[test]
fn a_pod_shrinks_in_place_only_while_the_others_are_healthy() {
    let mut world = resizable(3, "256Mi", 50);
    world.edit(|spec| spec.resources = Some(memory("192Mi")));
    let shrinks = |o: &Observed| matches!(rolling_restart::next(o).operation, Operation::ReduceMemory { .. });
    let mut observations = (0..20).map(|_| {
        world.run(1);
        world.observe()
    });
    assert_each_prevents(
        &observations.find(shrinks).unwrap(),
        shrinks,
        &[("a partition lacks a copy", |o| edit_reply(o, 1, |r| r.partitions_under_replicated = 1))],
    );
}

#[test]
fn an_unclustered_pod_is_evicted_only_while_the_others_serve() {
    let mut observed = before_the_first_eviction();
    observed.kubernetes.cluster.spec.mode = Mode::Disabled;
    assert_each_prevents(
        &observed,
        |o| {
            matches!(
                rolling_restart::next(o).operation,
                Operation::Restart { stage: RestartStage::EvictUnclustered(Some(_)), .. }
            )
        },
        &[("a pod is missing", |o| drop(o.kubernetes.pods.remove(&1)))],
    );
}

#[test]
fn the_memory_of_an_overfull_node_is_not_lowered_while_partitions_move() {
    let mut world = World::filled(3, "256Mi", 30);
    world.edit(|spec| spec.resources = Some(memory("192Mi")));
    world.nodes.members.get_mut(&1).unwrap().bytes = 120 << 20;
    let mut observed = world.observe();
    (0..3).for_each(|ordinal| edit_reply(&mut observed, ordinal, |reply| reply.partitions_moving = 1));
    assert_eq!(reason(&refusal(&observed).unwrap().progress), "WaitingForNodes");
}

/// A surge pod that still has the copies of the last pod has no room for those of the next.
#[test]
fn a_partition_moves_until_its_former_copy_is_dropped() {
    let mut observed = World::filled(3, "256Mi", 30).observe();
    assert_eq!(safety_checks::no_partition_moves(&observed), Ok(()));
    let (polled, _) = observed.nodes.successful().next().unwrap();
    edit_reply(&mut observed, polled, |reply| reply.copy_sets[0].members = vec![0, 1, 2]);
    assert!(safety_checks::no_partition_moves(&observed).is_err());
}
