//! The size of the nodes' volumes: of new caches, of existing ones, and after a change of their memory.

use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use mizuya_operator::{
    crd::{CacheClusterSpec, Storage},
    logic::{names::Child, volumes::Claim},
};

use super::world::{World, memory};

fn cache(memory_limit: &str, size: Option<&str>) -> World {
    let storage = Some(Storage { size: size.map(str::to_owned), ..Storage::default() });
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
}

/// Its size was written into the spec as the default of that time.
#[test]
fn a_cache_of_an_earlier_version_keeps_its_volumes_and_its_manifest_can_be_replaced() {
    let mut world = cache("4Gi", Some("1Gi"));
    assert_eq!(size(&world), "1Gi");
    world.edit(|spec| spec.storage = Some(Storage::default()));
    world.run(30);
    assert_eq!((size(&world), world.story.join(", ").as_str()), ("1Gi", "apply Settings"));
}

#[test]
fn volumes_that_are_too_small_are_reported_until_they_are_enlarged() {
    let mut world = cache("4Gi", Some("1Gi"));
    let claim = |capacity: &str| Claim {
        name: "data-quickstart-0".into(),
        requested: Some(Quantity("12Gi".into())),
        capacity: Some(Quantity(capacity.into())),
    };
    let mut condition = |capacity: &str| {
        world.volume_claims = vec![claim(capacity)];
        world.run(1);
        let status = world.cluster.status.clone().unwrap();
        status.conditions.into_iter().find(|condition| condition.type_ == "VolumesLargeEnough").unwrap()
    };
    let small = condition("1Gi");
    assert_eq!((small.status.as_str(), small.reason.as_str()), ("False", "TooSmall"));
    for part in
        ["a volume has 1.0Gi", "patch pvc data-quickstart-0 --patch", "\"storage\":\"12Gi\"", "--cascade=orphan"]
    {
        assert!(small.message.contains(part), "{part}: {}", small.message);
    }
    assert_eq!(condition("12Gi").status, "True");
    // A new StatefulSet then asks for as much.
    world.kubernetes.children.remove(&Child::StatefulSet);
    world.run_until_rest(60);
    assert_eq!(size(&world), "12Gi");
}
