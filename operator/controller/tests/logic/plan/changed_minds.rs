//! Changes of `storage`, `mode` and `environment` of a running cache. Each keeps the keys.

use std::{collections::BTreeMap, time::Duration};

use mizuya_operator::{
    crd::{Environment, Mode, Storage},
    logic::{
        observed::NodeReplies,
        plan::plan,
        report::{ApplyOutcome, report},
    },
};
use mizuya_settings::Environments;

use super::world::World;

/// Runs until steady state. At first the operator dies after each step.
fn settle(world: &mut World) {
    for _ in 0..100 {
        world.reconcile(1);
        world.tick();
    }
    world.run_until_rest(600);
    world.assert_healthy();
    assert!(world.nodes.lost.is_empty() && !world.nodes.has_evicted, "{:#?}", world.story);
}

fn pods_with_volumes(world: &World) -> usize {
    world.kubernetes.pods.values().filter(|pod| pod.claim.is_some()).count()
}

#[test]
fn volumes_are_added_and_removed_by_a_roll() {
    for replicas in [1, 2, 3] {
        let mut world = World::filled(replicas, "256Mi", 50);
        world.edit(|spec| spec.storage = Some(Storage::default()));
        settle(&mut world);
        assert_eq!((pods_with_volumes(&world), world.kubernetes.claims.len()), (replicas as usize, replicas as usize));
        world.edit(|spec| spec.storage = None);
        settle(&mut world);
        assert_eq!((pods_with_volumes(&world), world.kubernetes.claims.len()), (0, 0), "{replicas} pods");
    }
}

/// Kubernetes does not create a pod while one with a lower ordinal lacks its volume.
#[test]
fn a_pod_that_is_lost_while_volumes_are_added_comes_back() {
    let mut world = World::filled(4, "256Mi", 50);
    world.edit(|spec| spec.storage = Some(Storage::default()));
    world.run_until("apply StatefulSet");
    world.kubernetes.terminate(3);
    settle(&mut world);
    assert_eq!(pods_with_volumes(&world), 4);
}

#[test]
fn volumes_are_added_to_a_cache_that_needs_a_surge_pod() {
    for has_replicas in [true, false] {
        let mut world = World::filled(3, "256Mi", 85);
        if !has_replicas {
            world.somebody_applies(&serde_json::json!({ "f:spec": { "f:partitions": {} } }));
        }
        world.edit(|spec| spec.replication.write_quorum = 2);
        settle(&mut world);
        world.edit(|spec| spec.storage = Some(Storage::default()));
        settle(&mut world);
        assert_eq!(world.steps(&["delete StatefulSet", "lower"]), ["delete StatefulSet", "lower to 3"]);
        assert_eq!(pods_with_volumes(&world), 3);
        assert_eq!(world.steps(&["evict"]), ["evict 0", "evict 1", "evict 2"]);
    }
}

#[test]
fn the_surge_pod_of_a_single_node_gets_no_volume_before_it_is_removed() {
    let mut world = World::filled(1, "256Mi", 50);
    world.edit(|spec| spec.storage = Some(Storage::default()));
    settle(&mut world);
    assert_eq!(world.steps(&["evict", "lower"]), ["evict 0", "lower to 1"]);
}

#[test]
fn a_stop_waits_for_the_volumes_that_the_same_commit_adds() {
    for replicas in [1, 3] {
        let mut world = World::filled(replicas, "256Mi", 50);
        world.edit(|spec| (spec.storage, spec.replicas) = (Some(Storage::default()), 0));
        world.run_until("stop");
        assert!(world.nodes.lost.is_empty());
        assert!(world.observe().kubernetes.pods.values().all(|pod| pod.claim.is_some()));
        world.run_until_rest(900);
        assert!(world.kubernetes.pods.is_empty() && world.kubernetes.claims.len() >= 2.min(replicas as usize));
        // The modelled nodes save nothing, so every stop counts as a loss.
        world.nodes.lost.clear();
        world.edit(|spec| spec.replicas = replicas);
        settle(&mut world);
        assert_eq!(pods_with_volumes(&world), replicas as usize);
    }
}

#[test]
fn a_cache_that_has_started_empty_says_so_for_an_hour() {
    let mut world = World::settled(3);
    let status = world.cluster.status.as_mut().unwrap();
    status.cluster_id = Some("former".into());
    status.statistics.as_mut().unwrap().keys = 1234;
    let mut observed = world.observe();
    for (seconds, events, problems) in [(0, 1, 1), (3599, 0, 1), (1, 0, 0)] {
        observed.now += Duration::from_secs(seconds);
        let report = report(&observed, &plan(&observed), &ApplyOutcome::default());
        assert_eq!(report.events.iter().filter(|event| event.reason == "PartitionsLost").count(), events);
        assert!(report.events.iter().all(|event| event.reason != "PartitionsLost" || event.is_warning));
        assert_eq!(report.status.problems.len(), problems);
        assert!(report.status.problems.iter().all(|problem| problem.message.contains("about 1234 keys")));
        observed.kubernetes.cluster.status = Some(report.status);
    }
}

#[test]
fn a_cache_that_the_user_stopped_without_volumes_reports_no_loss() {
    let mut world = World::settled(3);
    world.edit(|spec| spec.replicas = 0);
    world.run_until_rest(900);
    world.nodes.lost.clear();
    world.cluster.status.as_mut().unwrap().cluster_id = Some("former".into());
    world.edit(|spec| spec.replicas = 3);
    settle(&mut world);
    assert_eq!(world.cluster.status.unwrap().internal.started_empty_at, None);
}

#[test]
fn replacing_the_only_pod_while_it_is_empty_reports_no_loss() {
    let mut world = World::filled(1, "256Mi", 0);
    world.edit(|spec| spec.image = Some("node:next".into()));
    world.run_until("evict 0");
    world.cluster.status.as_mut().unwrap().cluster_id = Some("former".into());
    world.run_until_rest(600);
    assert_eq!(world.cluster.status.unwrap().internal.started_empty_at, None);
}

#[test]
fn added_pods_are_told_the_former_size_until_they_have_joined() {
    for (before, after) in [(1, 2), (1, 3), (2, 5), (3, 7)] {
        let mut world = World::settled(before);
        world.edit(|spec| spec.replicas = after);
        let mut observed = world.observe();
        observed.nodes = NodeReplies::new(observed.id(), BTreeMap::new());
        assert_eq!(observed.size_before_scale_up(after as u32), Some(before as u32), "although no node replies");
        world.reconcile(usize::MAX);
        let observed = world.observe();
        assert_eq!(observed.kubernetes.current_replicas(), after as u32);
        assert_eq!(observed.kubernetes.announced_former_size(), Some(before as u32));
        assert_eq!(observed.size_before_scale_up(after as u32), Some(before as u32));
        settle(&mut world);
        assert_eq!(world.observe().kubernetes.announced_former_size(), None);
    }
}

#[test]
fn one_commit_adds_volumes_and_changes_the_number_of_nodes() {
    for (before, after) in [(3, 5), (4, 2), (1, 3), (3, 1)] {
        let mut world = World::filled(before, "256Mi", 20);
        world.edit(|spec| (spec.storage, spec.replicas) = (Some(Storage::default()), after));
        settle(&mut world);
        assert_eq!(pods_with_volumes(&world), after as usize, "{before} to {after}");
    }
}

#[test]
fn the_only_pod_is_replaced_while_a_second_one_has_its_keys() {
    let mut world = World::filled(1, "256Mi", 100);
    world.edit(|spec| spec.image = Some("node:2".into()));
    settle(&mut world);
    assert_eq!(world.steps(&["evict", "lower"]), ["evict 0", "lower to 1"]);
    assert_eq!(world.kubernetes.pods[&0].image, "node:2");
}

#[test]
fn a_single_cache_becomes_highly_available_and_single_again() {
    let mut world = World::filled(1, "256Mi", 100);
    world.edit(|spec| spec.mode = Mode::Single);
    settle(&mut world);
    world.edit(|spec| (spec.mode, spec.replicas) = (Mode::Ha, 3));
    settle(&mut world);
    assert!(world.nodes.copies.values().all(|holders| holders.len() == 2));
    world.edit(|spec| (spec.mode, spec.replicas) = (Mode::Single, 1));
    settle(&mut world);
    assert_eq!(world.kubernetes.pods.len(), 1);
}

#[test]
fn a_full_cache_does_not_become_single() {
    let mut world = World::filled(3, "256Mi", 100);
    world.edit(|spec| (spec.mode, spec.replicas) = (Mode::Single, 1));
    world.run(200);
    assert_eq!(super::reason(&world.decide().1.progress), "ScaleInBlocked");
    assert!(!world.nodes.has_evicted && world.nodes.lost.is_empty());
}

#[test]
fn nodes_of_two_environments_never_run_together() {
    // The second target is set during the first rolling restart.
    for last in [Environment::Wan, Environment::Lan, Environment::Local] {
        let mut world = World::filled(3, "256Mi", 100);
        world.edit(|spec| spec.environment = Environment::Wan);
        for second in 0..400 {
            if second == 15 {
                world.edit(|spec| spec.environment = last);
            }
            world.run(1);
            let pods = world.kubernetes.pods.values();
            let running: Vec<_> = pods.filter_map(|pod| Some(pod.environments?.to_string())).collect();
            let can_mix = running.iter().all(|one| running.iter().all(|other| Environments::can_mix(one, other)));
            assert!(can_mix, "{running:?}");
        }
        settle(&mut world);
        for environments in world.kubernetes.pods.values().map(|pod| pod.environments.unwrap()) {
            assert_eq!((environments.nearest, environments.farthest), (last.into(), last.into()));
        }
    }
}
