//! Pods that are lost or never start: the status, the calls to the nodes, and scaling down as the remedy.

use std::collections::BTreeMap;

use k8s_openapi::{
    api::core::v1::Pod,
    apimachinery::pkg::apis::meta::v1::{Condition, Time},
    jiff::Timestamp,
};
use mizuya_operator::{
    crd::CacheClusterSpec,
    logic::{
        observed::{
            NodeReplies, Observed, PodState,
            diagnosis::{Subject, Warning},
        },
        plan::{plan, progress::ClusterProgress, step::Step},
        report::{ApplyOutcome, report},
    },
};
use mizuya_wire::admin::{MemberState, StatusReply};
use serde_json::json;

use super::{
    message, reason,
    world::{NAME, START, World, kubernetes::NO_ROOM},
};

fn condition(observed: &Observed, kind: &str) -> Condition {
    let status = report(observed, &plan(observed), &ApplyOutcome::default()).status;
    status.conditions.into_iter().find(|condition| condition.type_ == kind).unwrap()
}

/// Fails the pod's Kubernetes node, and waits until its copies are rebuilt.
fn lose_node(world: &mut World, ordinal: u32) {
    world.kubernetes.lose_node(ordinal, world.now, &mut world.nodes);
    world.run(20);
}

/// Evicts the pod, and keeps it unschedulable.
fn evict_for_good(world: &mut World, ordinal: u32) {
    world.kubernetes.without_room.insert(ordinal);
    world.kubernetes.terminate(ordinal);
    world.run(100);
}

#[test]
fn the_last_pod_on_a_lost_machine_is_removed_at_once() {
    let mut world = World::settled(3);
    lose_node(&mut world, 2);
    world.story.clear();
    world.edit(|spec| spec.replicas = 2);
    world.run_until_rest(60);
    let steps: Vec<&String> = world.story.iter().filter(|step| !step.starts_with("apply")).collect();
    // The pair needs both nodes until its arbiter has joined.
    assert_eq!(steps, ["lower to 2", "forget 2", "budget 0", "budget 1"]);
    assert!(world.nodes.all_active(2) && world.nodes.lost.is_empty());
    // The pod's object stays until its Kubernetes node is declared lost, but nothing waits for that.
    assert!(world.kubernetes.pods.contains_key(&2));
    let ready = condition(&world.observe(), "Ready");
    assert!(ready.status == "True" && ready.message.contains("kubectl delete node machine-2"), "{ready:?}");
    world.kubernetes.restart();
    world.run_until_rest(200);
    world.kubernetes.give_up_node(2);
    world.run_until_rest(60);
    world.assert_healthy();
    assert_eq!(condition(&world.observe(), "Ready").message, "the cluster matches its spec");
}

#[test]
fn the_last_pod_stays_while_the_others_need_it_for_their_quorum() {
    let mut world = World::settled(2);
    evict_for_good(&mut world, 1);
    world.edit(|spec| spec.replicas = 1);
    let mut observed = world.observe();
    let reply = StatusReply { voters_reachable: 1, member_quorum: 2, ..world.nodes.reply(0, &world.cluster, false) };
    observed.nodes = NodeReplies::new(observed.id(), BTreeMap::from([(0, Ok(reply))]));
    let text = message(&plan(&observed).progress).to_owned();
    assert!(text.contains("quickstart-1 has to come back first"), "{text}");
}

#[test]
fn the_last_pod_without_a_volume_is_removed_while_one_node_waits_for_the_other_to_start_a_cluster() {
    for (waiting, missing) in [(0, 1), (1, 0)] {
        let mut world = World::settled(2);
        world.edit(|spec| spec.replicas = 1);
        let mut observed = world.observe();
        observed.kubernetes.pods.remove(&missing);
        observed.nodes = NodeReplies::new(observed.id(), [(waiting, Ok(StatusReply::default()))].into());
        let text = message(&plan(&observed).progress).to_owned();
        assert!(text.contains("removing quickstart-1, which holds no data"), "{text}");
    }
}

#[test]
fn the_last_pod_that_is_pending_is_removed_at_once() {
    let mut world = World::settled(3);
    evict_for_good(&mut world, 2);
    let (_, decided) = world.decide();
    let text = message(&decided.progress);
    for part in [NO_ROOM, "quickstart-2", "spec.resources", "lower replicas to 2", "every key is served"] {
        assert!(text.contains(part), "{part}: {text}");
    }
    assert_eq!(reason(&decided.progress), "Unschedulable");
    world.edit(|spec| spec.replicas = 2);
    world.run_until_rest(30);
    world.assert_healthy();
    assert!(world.nodes.lost.is_empty());
}

#[test]
fn a_pod_that_never_started_is_removed_at_once() {
    let mut world = World::new(CacheClusterSpec { replicas: 4, ..CacheClusterSpec::default() });
    world.kubernetes.without_room.extend([2, 3]);
    world.run(20);
    world.edit(|spec| spec.replicas = 2);
    world.run_until_rest(60);
    world.assert_healthy();
}

#[test]
fn if_another_pod_is_lost_the_last_one_stays_and_the_status_says_what_to_do() {
    for loses in [lose_node, evict_for_good] {
        let mut world = World::settled(3);
        loses(&mut world, 1);
        world.story.clear();
        world.edit(|spec| spec.replicas = 2);
        world.run(200);
        assert!(!world.story.iter().any(|step| step.contains("cordon") || step.contains("lower")), "{:?}", world.story);
        let (_, decided) = world.decide();
        let text = message(&decided.progress);
        for part in ["quickstart-1 has to come back first", "set replicas to 3 again"] {
            assert!(text.contains(part), "{part}: {text}");
        }
        world.kubernetes.without_room.clear();
        world.kubernetes.give_up_node(1);
        world.run_until_rest(300);
        world.assert_healthy();
        assert_eq!(world.kubernetes.replicas(), 2);
        assert!(world.nodes.lost.is_empty());
    }
}

#[test]
fn a_removal_is_cancelled_while_another_node_is_lost_and_goes_on_when_it_is_back() {
    let mut world = World::settled(3);
    world.edit(|spec| spec.replicas = 2);
    world.run_until("drain 2 depart");
    world.run(2);
    lose_node(&mut world, 1);
    assert!(world.story.contains(&"uncordon 2".to_owned()), "{:?}", world.story);
    assert!((0..12).all(|partition| world.nodes.copies[&partition].len() == 2), "every key has two copies again");
    world.story.clear();
    world.kubernetes.give_up_node(1);
    world.run_until_rest(120);
    world.assert_healthy();
    assert!(world.story.contains(&"lower to 2".to_owned()), "{:?}", world.story);
    assert!(world.nodes.lost.is_empty());
}

#[test]
fn a_large_cluster_scales_down_and_restarts_without_a_lost_pod() {
    let mut world = World::settled(5);
    lose_node(&mut world, 1);
    world.run(60);
    world.edit(|spec| spec.replicas = 4);
    world.run(60);
    assert_eq!(world.kubernetes.replicas(), 4, "{:?}", world.story);
    world.story.clear();
    world.kubernetes.restart();
    world.run(100);
    let evicted: Vec<&String> = world.story.iter().filter(|step| step.starts_with("evict")).collect();
    assert_eq!(evicted, ["evict 3", "evict 2", "evict 0"]);
    assert!(world.nodes.lost.is_empty());
    world.kubernetes.give_up_node(1);
    world.run_until_rest(300);
    world.assert_healthy();
}

#[test]
fn nodes_are_told_who_has_ended_but_not_who_may_still_run() {
    let mut world = World::settled(3);
    lose_node(&mut world, 2);
    assert!(!world.story.iter().any(|step| step.starts_with("report")), "{:?}", world.story);
    world.kubernetes.without_room.insert(2);
    world.kubernetes.give_up_node(2);
    world.run(3);
    assert!(world.story.contains(&"report that 2 has ended".to_owned()), "{:?}", world.story);
    let steps = world.decide().1.steps;
    assert_eq!(steps.first().map(Step::metric_label), Some("report_ended"), "before calls that need a quorum");
}

#[test]
fn a_lost_machine_is_named_with_the_remedy() {
    let mut world = World::settled(3);
    lose_node(&mut world, 1);
    let ready = condition(&world.observe(), "Ready");
    assert_eq!((ready.status.as_str(), ready.reason.as_str()), ("False", "KubernetesNodeLost"));
    for part in ["quickstart-1", "machine-1", "node.kubernetes.io/out-of-service", "kubectl delete node machine-1"] {
        assert!(ready.message.contains(part), "{part}: {}", ready.message);
    }
    assert_eq!(condition(&world.observe(), "Reconciling").status, "True", "the machine may only be restarting");
    world.run(300);
    assert_eq!(condition(&world.observe(), "Stalled").status, "True");
}

#[test]
fn a_pod_that_a_quota_forbids_is_explained_by_the_event() {
    let mut world = World::settled(3);
    world.edit(|spec| spec.replicas = 4);
    world.run(1);
    let mut observed = world.observe();
    observed.kubernetes.pods.remove(&3);
    let warn = |observed: &mut Observed, at: i64| {
        let warning =
            Warning { at: Timestamp::from_second(at).unwrap(), message: "pods is forbidden: exceeded quota".into() };
        observed.diagnosis.warnings = BTreeMap::from([(Subject::stateful_set(NAME), warning)]);
    };
    warn(&mut observed, START - 1000);
    assert_eq!(reason(&plan(&observed).progress), "WaitingForNodes", "the event is about an earlier pod");
    let now = observed.now.as_second();
    observed.now = Timestamp::from_second(now + 60).unwrap();
    let progress = plan(&observed).progress;
    let earlier = Timestamp::from_second(START - 1000).unwrap();
    assert!(message(&progress).contains(&format!("the reason it gave at {earlier}: pods is")), "{progress:?}");
    warn(&mut observed, now);
    let progress = plan(&observed).progress;
    assert_eq!(reason(&progress), "PodNotCreated");
    assert!(
        message(&progress).contains("quickstart-3: Kubernetes can't create the pod: pods is forbidden: exceeded quota")
    );
}

/// Observes a cluster in which only one of three nodes runs.
fn without_quorum(world: &World) -> Observed {
    let mut observed = world.observe();
    let mut reply: StatusReply = world.nodes.reply(0, &world.cluster, world.kubernetes.is_ready(0, &world.nodes));
    reply.voters_reachable = 1;
    reply.member_quorum = 2;
    reply.partitions_unavailable = 12;
    reply.members.iter_mut().skip(1).for_each(|member| {
        member.reachable = false;
        member.state = MemberState::Active.into();
    });
    observed.nodes = NodeReplies::new(observed.id(), [(0, Ok(reply))].into());
    observed.kubernetes.pods.values_mut().for_each(|pod| pod.ready = false);
    observed
}

#[test]
fn a_cache_without_a_quorum_says_whom_it_waits_for_and_since_when() {
    let world = World::settled(3);
    let mut observed = without_quorum(&world);
    let available = condition(&observed, "Available");
    assert_eq!((available.status.as_str(), available.reason.as_str()), ("False", "WaitingForQuorum"));
    let since = observed.now;
    let expected = format!(
        "no quorum since {since}, so no key is served: 1 of 3 nodes are running and waiting for quickstart-1, \
         quickstart-2; a quorum needs 2"
    );
    assert_eq!(available.message, expected);
    // Half a minute later a second node runs, and both still wait.
    let mut second = observed.nodes.get(0).unwrap().clone().unwrap();
    second.generation = 7;
    let replies = BTreeMap::from([(0, observed.nodes.get(0).unwrap().clone()), (1, Ok(second))]);
    observed.nodes = NodeReplies::new(observed.id(), replies);
    observed.kubernetes.cluster.status.as_mut().unwrap().conditions = vec![available];
    let mut text_after = |seconds: i64| {
        observed.now = Timestamp::from_second(since.as_second() + seconds).unwrap();
        condition(&observed, "Available").message
    };
    let text =
        format!("no quorum since {since}, so no key is served: 2 of 3 nodes are running and waiting for quickstart-2");
    assert_eq!(text_after(30), format!("{text}; they stop waiting after at most 30 s"));
    assert_eq!(text_after(90), text, "it is not promised any more");
}

#[test]
fn without_a_quorum_the_last_pod_is_removed_only_if_its_process_has_certainly_ended() {
    let mut world = World::settled(3);
    world.edit(|spec| spec.replicas = 2);
    let mut observed = without_quorum(&world);
    let lowers = |observed: &Observed| plan(observed).steps.iter().any(|step| step.metric_label() == "lower_replicas");
    assert!(!lowers(&observed));
    let generation = world.nodes.members[&2].generation;
    observed.exited.insert(mizuya_operator::logic::observed::Incarnation { member: 2, generation });
    assert!(lowers(&observed));
    observed.kubernetes.cluster.spec.storage = Some(mizuya_operator::crd::Storage::default());
    assert!(!lowers(&observed), "its volume may have the only copy of some keys");
}

#[test]
fn a_pod_with_a_container_that_cannot_be_created_is_explained_by_the_event() {
    let world = World::settled(3);
    let mut observed = world.observe();
    let pod: Pod = serde_json::from_value(json!({
        "metadata": { "name": "quickstart-1", "creationTimestamp": Time(observed.now) },
        "spec": { "nodeName": "machine-1", "containers": [] },
        "status": { "phase": "Pending", "containerStatuses": [{ "name": "node", "image": "", "imageID": "", "ready": false,
            "restartCount": 0, "state": { "waiting": { "reason": "ContainerCreating" } } }] },
    }))
    .unwrap();
    let revision = observed.kubernetes.pods[&1].revision.clone();
    observed.kubernetes.pods.insert(1, PodState { revision, ..PodState::of(&pod) });
    assert_eq!(reason(&plan(&observed).progress), "WaitingForNodes");
    let warning = Warning { at: observed.now, message: "Multi-Attach error for volume a".into() };
    observed.diagnosis.warnings.insert(Subject::pod("quickstart-1"), warning);
    let progress = plan(&observed).progress;
    assert!(message(&progress).contains("quickstart-1: ContainerCreating: Multi-Attach error"), "{progress:?}");
    assert!(matches!(progress, ClusterProgress::InProgress { .. }));
}
