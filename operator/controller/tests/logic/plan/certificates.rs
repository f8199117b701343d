//! Renewal, rotation and repair of the nodes' certificates (rule O20).

use std::sync::Arc;

use mizuya_operator::{
    crd::CacheClusterSpec,
    logic::{
        names::{Child, Identity},
        observed::NodeReplies,
        plan::rotation,
    },
};

use super::world::World;

const DAY: i64 = 24 * 3600;
const ROTATION: [&str; 6] =
    ["secret Trust", "secret Derive", "secret Switch", "secret Derive", "secret Retire", "secret Derive"];

/// The CAs that the nodes' Secret trusts.
fn authorities(world: &World) -> Vec<String> {
    world.kubernetes.secrets.holders[&Child::SecuritySecret].authorities.clone()
}

/// Runs with an operator that dies after each step, and checks that no two nodes ever reject each other.
fn run_step_by_step(world: &mut World, seconds: u32) {
    for _ in 0..seconds {
        world.reconcile(1);
        assert!(world.nodes_accept_each_other(), "{:#?}", world.story);
        world.tick();
    }
}

fn assert_no_pod_was_replaced(world: &World) {
    assert_eq!(world.steps(&["evict", "drain"]), [""; 0]);
    world.assert_healthy();
}

#[test]
fn each_request_replaces_the_ca_and_the_gossip_key_once() {
    let mut world = World::settled(3);
    for _ in 0..2 {
        let former = Arc::clone(&world.kubernetes.secrets.holders[&Child::SecuritySecret]);
        world.story.clear();
        world.ask_for_rotation();
        let request = world.now.to_string();
        run_step_by_step(&mut world, 40);
        assert_eq!(world.steps(&["secret"]), ROTATION);
        for node in world.kubernetes.pods.values().map(|pod| pod.secret.as_ref().unwrap()) {
            assert!(!node.authorities.contains(&former.authorities[0]));
            assert!(!node.gossip_keys.contains(&former.gossip_keys[0]));
        }
        assert_eq!(world.cluster.status.clone().unwrap().certificates.unwrap().rotated_at, Some(request));
        assert_no_pod_was_replaced(&world);
    }
}

#[test]
fn a_rotation_waits_for_a_silent_node_but_not_for_a_pod_that_is_down() {
    let mut world = World::settled(3);
    world.kubernetes.without_room.insert(2);
    world.kubernetes.terminate(2);
    world.run(10);
    world.silent.insert(1, world.now + 30);
    world.ask_for_rotation();
    run_step_by_step(&mut world, 25);
    assert_eq!(world.steps(&["secret"]), ROTATION[..2]);
    run_step_by_step(&mut world, 60);
    assert_eq!(world.steps(&["secret"]), ROTATION);
    world.kubernetes.without_room.clear();
    run_step_by_step(&mut world, 60);
    assert_no_pod_was_replaced(&world);
}

#[test]
fn certificates_are_renewed_a_month_before_they_expire_also_while_paused() {
    let mut world = World::settled(3);
    let before = authorities(&world);
    world.edit(|spec| spec.paused = true);
    world.now += 59 * DAY;
    world.run(5);
    assert_eq!(world.steps(&["secret"]), [""; 0]);
    world.now += 2 * DAY;
    run_step_by_step(&mut world, 70);
    assert_eq!(world.steps(&["secret"]), ["secret Derive", "secret Renew"]);
    let expires_at = world.kubernetes.pods[&0].secret.as_ref().unwrap().certificate.expires_at;
    assert_eq!(((expires_at - world.now + DAY / 2) / DAY, authorities(&world)), (90, before));
}

#[test]
fn a_cache_recovers_from_expired_certificates_and_from_an_expired_ca() {
    for years in [1, 11] {
        let mut world = World::settled(3);
        world.now += years * 365 * DAY;
        assert!(!world.nodes_accept_each_other());
        world.run_until_rest(200);
        assert!(world.nodes_accept_each_other(), "{years} years");
        let expires_at = world.kubernetes.secrets.observed[&Child::OperatorSecret].authority_expires_at.unwrap();
        assert!(expires_at > world.now + 365 * DAY, "{years} years");
        assert_no_pod_was_replaced(&world);
    }
}

#[test]
fn pods_that_are_not_ready_for_their_expired_certificates_get_the_new_ones_at_once() {
    let mut world = World::settled(3);
    world.now += 365 * DAY;
    world.run(1);
    let mut observed = world.observe();
    observed.kubernetes.pods.values_mut().for_each(|pod| pod.ready = false);
    observed.nodes = NodeReplies::new(observed.id(), (0..3).map(|node| (node, Err("expired".to_owned()))).collect());
    assert!(rotation::pods_with_old_files(&observed).eq(observed.kubernetes.pods.values()));
}

#[test]
fn one_deleted_secret_is_repaired_from_the_other_while_nodes_accept_each_other() {
    let mut world = World::settled(3);
    let before = authorities(&world);
    world.delete_secret(Child::SecuritySecret);
    run_step_by_step(&mut world, 10);
    assert_eq!((world.steps(&["secret"]), authorities(&world)), (vec!["secret Derive"], before));

    // The CA's key is lost, so a rotation follows.
    world.story.clear();
    world.delete_secret(Child::OperatorSecret);
    run_step_by_step(&mut world, 60);
    assert_eq!(world.steps(&["secret"]), [&["secret Recover"][..], &ROTATION].concat());
    assert_no_pod_was_replaced(&world);
}

#[test]
fn after_both_secrets_were_deleted_nodes_get_a_new_ca_within_seconds() {
    let mut world = World::settled(3);
    world.delete_secret(Child::SecuritySecret);
    world.delete_secret(Child::OperatorSecret);
    world.run(5);
    assert_eq!(world.steps(&["secret"]), ["secret Generate", "secret Derive"]);
    assert_no_pod_was_replaced(&world);
}

#[test]
fn a_copy_in_another_namespace_gets_a_ca_of_its_own() {
    let original = World::settled(3);
    let mut copy = World::new(CacheClusterSpec::default());
    copy.cluster.metadata.namespace = Some("restored".into());
    copy.kubernetes.secrets = original.kubernetes.secrets.copied_to(&Identity::of(&copy.cluster));
    copy.run(1);
    assert_eq!(copy.steps(&["secret"]), ["secret Generate", "secret Derive"]);
    assert_ne!(authorities(&copy), authorities(&original));
}
