//! The size of the nodes' volumes: of new caches, of existing ones, and after a change of their memory.

use mizuya_operator::{
    crd::{CacheClusterSpec, RetentionPolicy, Storage},
    logic::names::Child,
};

use super::{
    condition,
    world::{World, memory, quantity},
};

fn cache(memory_limit: &str, size: Option<&str>) -> World {
    let storage = Some(Storage { size: size.map(quantity), ..Storage::default() });
    let mut world =
        World::new(CacheClusterSpec { storage, resources: Some(memory(memory_limit)), ..CacheClusterSpec::default() });
    world.run_until_rest(120);
    world.story.clear();
    world
}

fn size(world: &World) -> &str {
    let claim = "/spec/volumeClaimTemplates/0/spec/resources/requests/storage";
    world.kubernetes.children[&Child::StatefulSet].pointer(claim).unwrap().as_str().unwrap()
}

#[test]
fn volumes_follow_the_memory_of_a_new_cache_and_stay_as_they_are_afterwards() {
    let mut world = cache("4Gi", None);
    assert_eq!(size(&world), "12Gi");
    world.edit(|spec| spec.resources = Some(memory("8Gi")));
    world.run_until_rest(300);
    assert_eq!(size(&world), "12Gi");
    assert_eq!(world.cluster.status.unwrap().volume_size.as_deref(), Some("12Gi"));
}

/// The earlier version wrote its default size into the spec.
#[test]
fn a_cache_of_an_earlier_version_keeps_its_volumes_and_its_manifest_can_be_replaced() {
    let mut world = cache("4Gi", Some("1Gi"));
    assert_eq!(size(&world), "1Gi");
    world.edit(|spec| spec.storage = Some(Storage::default()));
    world.run(30);
    assert_eq!((size(&world), world.story.join(", ").as_str()), ("1Gi", "apply Settings"));
}

#[test]
fn volumes_that_are_too_small_are_reported_until_a_new_size_enlarges_them_without_a_restart() {
    let mut world = cache("4Gi", Some("1Gi"));
    let degraded = |world: &World| condition(world.cluster.status.as_ref().unwrap(), "Degraded");
    let small = degraded(&world);
    assert_eq!((small.status.as_str(), small.reason.as_str()), ("True", "VolumeTooSmall"));
    for part in ["a volume has 1.0Gi", "storage.size", "12Gi"] {
        assert!(small.message.contains(part), "{part}: {}", small.message);
    }
    world.edit(|spec| spec.storage.as_mut().unwrap().size = Some(quantity("12Gi")));
    world.run_until_rest(60);
    assert_eq!(degraded(&world).status, "False");
    assert_eq!((size(&world), world.steps(&["enlarge"]).len()), ("12Gi", 3));
    assert_eq!(world.steps(&["evict", "delete volume"]), [""; 0]);
}

#[test]
fn the_cache_cluster_owns_the_volumes_only_while_they_are_to_be_deleted_with_it() {
    let mut world = cache("256Mi", None);
    for (keep, owners) in [(RetentionPolicy::Retain, &[][..]), (RetentionPolicy::Delete, &["cluster-uid"])] {
        world.edit(|spec| spec.storage.as_mut().unwrap().retention.when_deleted = keep);
        world.run_until_rest(60);
        assert!(world.kubernetes.claims.values().all(|claim| claim.owners == owners), "{keep:?}");
        let policy = &world.kubernetes.children[&Child::StatefulSet]["spec"]["persistentVolumeClaimRetentionPolicy"];
        assert!(policy["whenDeleted"] != "Delete" && policy["whenScaled"] != "Delete", "{policy}");
    }
}

pub(super) fn lose_volume(world: &mut World, ordinal: u32) {
    world.kubernetes.lose_node(ordinal, world.now, &mut world.nodes);
    world.kubernetes.lost_volumes.insert(ordinal);
    world.kubernetes.give_up_node(ordinal);
}

#[test]
fn a_volume_on_a_lost_machine_is_replaced_if_the_other_nodes_have_its_keys() {
    let mut world = cache("256Mi", None);
    lose_volume(&mut world, 1);
    world.run(30);
    assert!(world.kubernetes.deleted_volumes.is_empty(), "the machine may come back");
    world.run_until_rest(200);
    assert_eq!(world.kubernetes.deleted_volumes, [1].into());
    world.assert_healthy();
}

#[test]
fn a_volume_with_the_only_copies_is_never_deleted() {
    let mut world = cache("256Mi", None);
    world.edit(|spec| spec.replication.factor = 1);
    world.run_until_rest(120);
    lose_volume(&mut world, 1);
    world.run(300);
    assert!(world.kubernetes.deleted_volumes.is_empty());
}

#[test]
fn plain_snapshots_are_accepted_only_until_all_volumes_were_encrypted() {
    let mut world = World::settled(3);
    world
        .edit(|spec| spec.storage = Some(Storage { encryption_secret_name: Some("key".into()), ..Storage::default() }));
    world.run_until_rest(300);
    assert_eq!(world.observe().kubernetes.accepts_unencrypted(), Some(true));
    world.story.clear();
    for is_encrypted in [true, false] {
        world.nodes.volume_is_encrypted = is_encrypted;
        world.run_until_rest(60);
        assert_eq!(world.observe().kubernetes.accepts_unencrypted(), Some(false));
    }
    assert_eq!(world.steps(&["evict"]), [""; 0]);
}
