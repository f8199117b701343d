//! Changes of `storage`, `mode` and `environment` of a running cache. Each keeps the keys.

use mizuya_operator::crd::{Environment, Mode, Storage};
use mizuya_wire::settings::Environments;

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
