//! When pods are replaced, and in which order.

use mizuya_operator::{
    crd::{CacheClusterSpec, Eviction, LogLevel},
    logic::{
        children::pod_template::NEWEST_VERSION,
        names::{Child, TEMPLATE_VERSION_ANNOTATION},
        observed::Intent,
        plan::{
            plan,
            progress::ClusterProgress,
            step::{KubernetesWrite, NodeCall, Step},
        },
        preview::preview,
    },
};
use mizuya_wire::{
    Reason,
    admin::{Problem, StatusReply},
};

use super::{
    message, reason,
    world::{World, memory},
};

#[test]
fn a_restart_replaces_one_pod_at_a_time_highest_first_each_after_its_drain() {
    let mut world = World::settled(3);
    world.kubernetes.restart();
    world.run_until_rest(300);
    world.assert_healthy();
    let moves: Vec<&String> = world.story.iter().filter(|step| !step.starts_with("budget")).collect();
    assert_eq!(moves, ["drain 2 restart", "evict 2", "drain 1 restart", "evict 1", "drain 0 restart", "evict 0"]);
    assert!(world.nodes.lost.is_empty());
}

#[test]
fn a_restart_adds_a_pod_only_if_writes_need_copies_that_do_not_fit() {
    for (write_quorum, percent, surge_pods) in [(2, 80, 1), (2, 30, 0), (1, 80, 0)] {
        let mut world = World::filled(3, "256Mi", percent);
        world.edit(|spec| spec.replication.write_quorum = write_quorum);
        world.run_until_rest(60);
        world.kubernetes.restart();
        world.run_until_rest(900);
        world.assert_healthy();
        let steps = world.steps(&["evict", "lower"]);
        assert_eq!(steps[..3], ["evict 2", "evict 1", "evict 0"]);
        assert_eq!((steps.len() - 3, world.kubernetes.pods.len()), (surge_pods, 3), "{steps:?}");
    }
}

/// Returns a cache whose rolling restart has begun, and needs a fourth pod.
fn surging(places: usize) -> World {
    let mut world = World::filled(3, "256Mi", 80);
    world.kubernetes.places = Some(places);
    world.edit(|spec| spec.replication.write_quorum = 2);
    world.run_until_rest(60);
    world.kubernetes.restart();
    world
}

#[test]
fn a_surge_pod_has_its_label_before_a_pod_restarts_and_until_a_scale_up_keeps_it() {
    let mut world = surging(4);
    world.run_until_state("an eviction", |world| !world.steps(&["evict"]).is_empty());
    assert_eq!(world.kubernetes.pods.values().map(|pod| pod.surge).collect::<Vec<_>>(), [false, false, false, true]);
    world.edit(|spec| spec.replicas = 4);
    world.run_until_rest(900);
    world.assert_healthy();
    assert!(world.kubernetes.pods.values().all(|pod| !pod.surge));
}

#[test]
fn a_surge_pod_without_room_is_explained_and_takes_the_place_of_no_member() {
    let mut world = surging(3);
    world.run(120);
    let waiting = message(&world.decide().1.progress).to_owned();
    assert!(waiting.contains("the rolling restart has added this pod"), "{waiting}");
    assert!(waiting.contains("changes.allowEviction") && !waiting.contains("lower replicas"), "{waiting}");
    assert_eq!(world.steps(&["drain", "evict"]), [""; 0]);
    world.edit(|spec| spec.changes.allow_eviction = true);
    world.run_until_rest(900);
    world.assert_healthy();
}

#[test]
fn a_surge_pod_that_has_lost_its_place_takes_the_place_of_no_other_member() {
    let mut world = surging(4);
    world.run_until_state("the surge pod to join", |world| world.nodes.members.contains_key(&3));
    world.kubernetes.places = Some(3);
    world.nodes.crash(3);
    world.kubernetes.pods.remove(&3);
    world.edit(|spec| spec.changes.allow_eviction = true);
    world.run_until_rest(900);
    assert_eq!(world.steps(&["evict"]), ["evict 2", "evict 1", "evict 0"]);
    assert_eq!(world.kubernetes.pods.len(), 3);
}

#[test]
fn a_pod_whose_place_the_last_pod_has_taken_names_the_command_that_frees_it() {
    let mut world = World::settled(3);
    world.kubernetes.places = Some(2);
    world.kubernetes.terminate(0);
    world.run(60);
    let hint = "kubectl delete pod quickstart-2";
    assert!(!message(&world.decide().1.progress).contains(hint));
    world.edit(|spec| spec.replicas = 2);
    world.run(60);
    assert!(message(&world.decide().1.progress).contains(hint), "{:?}", world.decide().1.progress);
    world.kubernetes.terminate(2);
    world.run_until_rest(300);
    assert_eq!(world.kubernetes.pods.len(), 2);
}

#[test]
fn a_scale_up_with_room_does_not_wait_for_a_terminating_pod() {
    let mut world = World::settled(3);
    world.kubernetes.terminate(1);
    world.edit(|spec| spec.replicas = 4);
    world.run(1);
    assert!(world.observe().kubernetes.pods[&1].terminating);
    assert_eq!(world.kubernetes.replicas(), 4);
}

#[test]
fn a_pending_pod_of_a_scale_up_takes_the_place_of_no_member() {
    let mut world = World::settled(3);
    world.kubernetes.places = Some(3);
    world.edit(|spec| spec.replicas = 4);
    world.run(30);
    world.kubernetes.terminate(1);
    world.run(60);
    world.kubernetes.restart();
    world.run(300);
    let pods = world.observe().kubernetes.pods;
    assert_eq!(pods.values().map(|pod| pod.ready).collect::<Vec<_>>(), [true, true, true, false]);
    assert_eq!(world.observe().kubernetes.outdated_pods().map(|pods| pods.len()), Some(0));
    world.kubernetes.places = None;
    world.run_until_rest(120);
    world.assert_healthy();
}

#[test]
fn a_surge_pod_waits_up_to_two_minutes_for_the_nodes_to_learn_its_name() {
    for loads_settings in [true, false] {
        let mut world = World::filled(3, "256Mi", 80);
        world.edit(|spec| spec.replication.write_quorum = 2);
        world.run_until_rest(60);
        world.nodes.settings_revision = "old".to_owned();
        world.kubernetes.restart();
        world.run(60);
        assert_eq!(world.kubernetes.pods.len(), 3);
        if loads_settings {
            world.nodes.settings_revision = world.observe().kubernetes.settings_revision().unwrap().to_owned();
            world.run(5);
        } else {
            world.run(65);
        }
        let observed = world.observe();
        assert_eq!(observed.kubernetes.current_replicas(), 4);
        assert_eq!(observed.kubernetes.announced_surge_node(), Some(&*observed.id().member(3)));
        world.nodes.settings_revision.clear();
        world.run_until_rest(900);
        world.assert_healthy();
        assert_eq!(world.observe().kubernetes.announced_surge_node(), None);
    }
}

#[test]
fn fewer_and_larger_nodes_with_one_copy_are_refused_if_a_restart_would_evict() {
    let mut world = World::filled(3, "256Mi", 80);
    world.edit(|spec| spec.replication.factor = 1);
    world.run_until_rest(60);
    world.nodes.weight *= 2;
    world.run(5);
    world.edit(|spec| {
        spec.replicas = 2;
        spec.resources = Some(memory("1Gi"));
        spec.image = Some("node:2".to_owned());
    });
    assert!(preview(&world.observe())[0].message.contains("with 3 replicas first"));
    world.run(120);
    assert_eq!(reason(&world.decide().1.progress), "ScaleInBlocked");
    assert_eq!(world.steps(&["drain", "evict"]), [""; 0]);
    for replicas in [3, 2] {
        world.edit(|spec| spec.replicas = replicas);
        world.run_until_rest(900);
    }
    world.assert_healthy();
    assert!(!world.nodes.has_evicted);
}

fn settings_file(world: &World) -> &str {
    world.kubernetes.children[&Child::Settings]["data"]["settings.yaml"].as_str().unwrap()
}

#[test]
fn a_new_eviction_policy_is_in_the_settings_and_restarts_the_nodes_one_by_one() {
    let mut world = World::settled(3);
    assert!(settings_file(&world).contains("\neviction: auto\n"), "{}", settings_file(&world));
    world.edit(|spec| spec.memory.eviction = Eviction::Lfu);
    world.run_until_rest(300);
    world.assert_healthy();
    assert!(settings_file(&world).contains("\neviction: lfu\n"), "{}", settings_file(&world));
    let evicted: Vec<&String> = world.story.iter().filter(|step| step.starts_with("evict")).collect();
    assert_eq!(evicted, ["evict 2", "evict 1", "evict 0"]);
    assert!(world.nodes.lost.is_empty());
}

#[test]
fn the_only_node_is_restarted_without_a_drain() {
    let mut world = World::settled(1);
    assert!(world.observe().kubernetes.current_max_unavailable().is_none(), "no budget at one replica");
    world.kubernetes.restart();
    world.run_until_rest(60);
    assert_eq!(world.story, ["evict 0"]);
}

#[test]
fn a_wrong_image_stops_at_the_first_pod_and_the_correct_one_continues_there() {
    let mut world = World::settled(3);
    world.edit(|spec| spec.image = Some("bad:2".into()));
    world.run(120);
    assert_eq!(world.story.iter().filter(|step| step.starts_with("evict")).count(), 1, "{:?}", world.story);
    let (_, decided) = world.decide();
    assert_eq!(reason(&decided.progress), "ImagePullBackOff");
    assert!(message(&decided.progress).contains("quickstart-2: ImagePullBackOff"), "{:?}", decided.progress);
    world.edit(|spec| spec.image = Some("good:3".into()));
    world.run_until_rest(300);
    world.assert_healthy();
    assert!(world.nodes.lost.is_empty());
}

#[test]
fn a_wrong_image_stops_at_the_first_pod_although_the_cluster_could_do_without_more() {
    let mut world = World::settled(5);
    world.edit(|spec| spec.image = Some("bad:2".into()));
    world.run(600);
    assert_eq!(world.story.iter().filter(|step| step.starts_with("evict")).count(), 1, "{:?}", world.story);
    let (_, decided) = world.decide();
    assert!(message(&decided.progress).contains("the other pods keep the old spec"), "{:?}", decided.progress);
    world.edit(|spec| spec.image = Some("good:3".into()));
    world.run_until_rest(600);
    world.assert_healthy();
}

#[test]
fn a_roll_stalls_at_the_first_pod_that_cannot_join() {
    for replicas in [2, 3, 5] {
        let mut world = World::settled(replicas);
        world.edit(|spec| spec.image = Some("bad:2".into()));
        world.run(400);
        // The roll of a pair begins with its arbiter.
        let last = if replicas == 2 { 2 } else { replicas as u32 - 1 };
        let mut observed = world.observe();
        let member = if replicas == 2 { observed.id().arbiter_member() } else { observed.id().member(last) };
        let refusal = Problem::new(Reason::ProtocolMismatch, member, "no common protocol");
        let pod = observed.kubernetes.pods.get_mut(&last).or(observed.kubernetes.arbiter.pod.as_mut()).unwrap();
        pod.running = true;
        pod.waiting = None;
        let reply = |ordinal| world.nodes.reply(ordinal, &world.cluster, true);
        let members =
            (0..last).map(|ordinal| (ordinal, Ok(StatusReply { problems: vec![refusal.clone()], ..reply(ordinal) })));
        observed.nodes.extend(members.chain((replicas > 2).then(|| (last, Ok(StatusReply::default())))).collect());
        let decided = plan(&observed);
        let takes_a_pod_down = |step: &Step| {
            matches!(step, Step::Node(NodeCall::Drain { .. }) | Step::Kubernetes(KubernetesWrite::EvictPod { .. }))
        };
        assert!(!decided.steps.iter().any(takes_a_pod_down), "{:?}", decided.steps);
        assert!(
            matches!(decided.progress, ClusterProgress::Blocked { reason: Reason::ProtocolMismatch, .. }),
            "{:?}",
            decided.progress
        );
        assert!(message(&decided.progress).contains("set spec.image back"), "{:?}", decided.progress);
    }
}

#[test]
fn a_wrong_image_that_is_removed_again_returns_to_the_last_one_that_ran() {
    for replicas in [1, 3] {
        let mut world = World::settled(replicas);
        world.edit(|spec| spec.image = Some("bad:2".into()));
        world.run(120);
        assert_eq!(reason(&world.decide().1.progress), "ImagePullBackOff");
        world.edit(|spec| spec.image = None);
        world.run_until_rest(300);
        world.assert_healthy();
        assert!(world.kubernetes.pods.values().all(|pod| pod.image == "node:1"), "{:?}", world.kubernetes.pods);
        // A running image stays when `spec.image` is removed.
        world.edit(|spec| spec.image = Some("good:3".into()));
        world.run_until_rest(300);
        world.edit(|spec| spec.image = None);
        world.run_until_rest(60);
        assert_eq!(world.kubernetes.pods[&0].image, "good:3");
    }
}

#[test]
fn a_pod_without_room_does_not_keep_the_others_from_a_new_image() {
    let mut world = World::settled(4);
    world.kubernetes.without_room.insert(3);
    world.kubernetes.terminate(3);
    world.run(200);
    world.story.clear();
    world.edit(|spec| spec.image = Some("good:2".into()));
    world.run(15);
    assert!(world.story.contains(&"drain 2 restart".to_owned()), "it waits for the pod again: {:?}", world.story);
    world.run(300);
    let images: Vec<&str> = world.kubernetes.pods.values().map(|pod| pod.image.as_str()).collect();
    assert_eq!(images, ["good:2"; 4], "{:?}", world.story);
    assert!(world.nodes.lost.is_empty());
    world.kubernetes.without_room.clear();
    world.run_until_rest(300);
    world.assert_healthy();
}

#[test]
fn a_restart_that_would_leave_too_few_nodes_waits_and_says_why() {
    let mut world = World::settled(3);
    world.kubernetes.without_room.insert(2);
    world.kubernetes.terminate(2);
    world.run(200);
    world.edit(|spec| spec.image = Some("good:2".into()));
    world.run(200);
    assert_eq!(world.kubernetes.pods[&0].image, "node:1");
    let (_, decided) = world.decide();
    let text = message(&decided.progress);
    assert!(text.contains("quickstart-2 is not ready, and without it too few nodes would be left"), "{text}");
}

#[test]
fn a_wrong_image_from_the_start_is_corrected_on_all_pods_at_once() {
    let mut world = World::new(CacheClusterSpec { image: Some("bad:1".into()), ..CacheClusterSpec::default() });
    world.run(20);
    let (_, decided) = world.decide();
    assert_eq!(reason(&decided.progress), "ImagePullBackOff");
    world.edit(|spec| spec.image = Some("good:2".into()));
    world.run_until_rest(120);
    world.assert_healthy();
}

#[test]
fn a_pod_that_ran_before_and_lost_its_image_is_explained_too() {
    let world = World::settled(3);
    let mut observed = world.observe();
    let pod = observed.kubernetes.pods.get_mut(&1).unwrap();
    pod.ready = false;
    pod.running = false;
    pod.ever_ran = true;
    pod.waiting = Some(("ImagePullBackOff".into(), "no such image".into()));
    assert!(message(&plan(&observed).progress).contains("make the image available"));
}

#[test]
fn a_wrong_default_image_is_corrected_on_clusters_that_never_ran() {
    let mut world = World::new(CacheClusterSpec::default());
    world.operator.node_image = "bad:1".into();
    world.run(20);
    assert_eq!(reason(&world.decide().1.progress), "ImagePullBackOff");
    world.operator.node_image = "good:2".into();
    world.run_until_rest(120);
    world.assert_healthy();
    assert_eq!(world.kubernetes.pods[&0].image, "good:2");
}

/// Version 0 represents the template of an older operator.
#[test]
fn an_older_pod_template_is_kept_until_the_image_changes() {
    let mut world = World::settled(3);
    let version = |world: &World| {
        let set = &world.kubernetes.children[&Child::StatefulSet];
        set["metadata"]["annotations"][TEMPLATE_VERSION_ANNOTATION].as_str().unwrap().to_owned()
    };
    assert_eq!(version(&world), NEWEST_VERSION.to_string());
    world.kubernetes.children.get_mut(&Child::StatefulSet).unwrap()["metadata"]["annotations"]
        [TEMPLATE_VERSION_ANNOTATION] = "0".into();
    world.edit(|spec| spec.leave_timeout = "10s".to_owned().try_into().unwrap());
    world.run_until_rest(300);
    assert_eq!(version(&world), "0");
    world.edit(|spec| spec.image = Some("node:2".into()));
    world.run_until_rest(300);
    assert_eq!(version(&world), NEWEST_VERSION.to_string());
}

#[test]
fn an_operator_with_a_newer_image_updates_nodes_only_if_update_is_automatic() {
    let mut world = World::settled(3);
    world.operator.node_image = "node:2".into();
    let before = world.writes;
    world.run(60);
    assert_eq!(world.cluster.status.as_ref().unwrap().available_image.as_deref(), Some("node:2"));
    assert_eq!(world.writes, before + 1, "one status");
    assert_eq!(world.story, [""; 0]);
    world.edit(|spec| spec.update.automatic = true);
    world.run_until_rest(300);
    assert_eq!(world.kubernetes.pods[&0].image, "node:2");
    assert_eq!(world.cluster.status.unwrap().available_image, None);
}

#[test]
fn live_settings_restart_no_pod_and_others_restart_all() {
    let mut world = World::settled(3);
    world.edit(|spec| spec.replication.factor = 3);
    world.run_until_rest(120);
    assert!(world.story.contains(&"settings factor 3".to_owned()));
    world.edit(|spec| spec.logging.level = LogLevel::Debug);
    world.run_until_rest(120);
    assert!(settings_file(&world).contains("\nlog: info,mizuya=debug\n"), "{}", settings_file(&world));
    assert!(!world.story.iter().any(|step| step.starts_with("evict")), "{:?}", world.story);

    world.story.clear();
    world.edit(|spec| spec.leave_timeout = "10s".to_owned().try_into().unwrap());
    world.run_until_rest(300);
    assert_eq!(world.story.iter().filter(|step| step.starts_with("evict")).count(), 3, "{:?}", world.story);
}

#[test]
fn a_pod_is_drained_and_then_evicted_as_it_was_observed() {
    let mut world = World::settled(3);
    world.kubernetes.restart();
    let mut planned = Vec::new();
    while !world.story.contains(&"evict 2".to_owned()) {
        let pod = world.observe().kubernetes.pods[&2].clone();
        let steps = world.reconcile(usize::MAX).steps;
        world.tick();
        planned.push((steps, pod));
    }
    planned.retain(|(steps, _)| steps.iter().any(|step| step.metric_label() != "apply_child"));
    let (evictions, pod) = planned.pop().unwrap();
    let eviction = KubernetesWrite::EvictPod { pod: pod.name, uid: pod.uid, resource_version: pod.resource_version };
    assert_eq!(evictions, [Step::from(eviction)]);
    let (drains, _) = planned.pop().unwrap();
    assert_eq!(drains, [Step::from(NodeCall::Drain { member: 2, intent: Intent::Restart })]);
    assert!(planned.is_empty(), "{planned:?}");
}
