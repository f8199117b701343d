//! The arbiter of a cache with two nodes (rule O42).

use k8s_openapi::jiff::Timestamp;
use mizuya_operator::{
    crd::{CacheClusterSpec, Storage},
    logic::{
        names::Child,
        observed::diagnosis::{Subject, Warning},
    },
};
use mizuya_settings::quorum::MemberQuorum;

use crate::world::World;

fn condition(world: &World, kind: &str) -> (String, String) {
    let conditions = &world.cluster.status.as_ref().unwrap().conditions;
    let found = conditions.iter().find(|condition| condition.type_ == kind).unwrap();
    (found.reason.clone(), found.message.clone())
}

fn consistency(world: &World) -> &str {
    &world.cluster.status.as_ref().unwrap().quorum.as_ref().unwrap().consistency
}

#[test]
fn a_pair_never_has_a_quorum_of_one_while_it_grows_or_shrinks() {
    let mut world = World::settled(3);
    assert!(!world.kubernetes.children.contains_key(&Child::Arbiter));
    for replicas in [2, 3, 2, 1] {
        world.edit(|spec| spec.replicas = replicas);
        for _ in 0..60 {
            world.run(1);
            assert!(world.nodes.members.len() == 1 || world.nodes.quorum() == 2, "{:?}", world.story);
        }
        world.assert_healthy();
        assert_eq!(world.kubernetes.children.contains_key(&Child::ArbiterService), replicas == 2);
    }
}

#[test]
fn a_scale_down_to_one_node_passes_the_pair_with_an_arbiter() {
    let mut world = World::settled(3);
    world.edit(|spec| spec.replicas = 1);
    for _ in 0..80 {
        world.run(1);
        assert!(world.nodes.members.len() == 1 || world.nodes.quorum() == 2, "{:?}", world.story);
    }
    assert!(world.kubernetes.replicas() == 1 && world.kubernetes.arbiter.is_none());
}

fn pair_without_room_for_its_arbiter() -> World {
    let mut world = World::new(CacheClusterSpec { replicas: 2, ..CacheClusterSpec::default() });
    world.kubernetes.has_no_room_for_arbiter = true;
    world.run(40);
    world
}

#[test]
fn a_pair_needs_both_nodes_and_stops_none_until_its_arbiter_has_joined() {
    let mut world = pair_without_room_for_its_arbiter();
    world.edit(|spec| spec.image = Some("good:1".into()));
    world.run(40);
    assert_eq!((world.nodes.quorum(), world.steps(&["evict"])), (2, vec!["evict the arbiter"]));
    assert_eq!(world.kubernetes.children[&Child::DisruptionBudget]["spec"]["maxUnavailable"], 0);
    assert!(condition(&world, "Resilient").1.contains("until the arbiter has joined"));
    world.kubernetes.has_no_room_for_arbiter = false;
    world.run_until_rest(300);
    world.assert_healthy();
}

#[test]
fn no_node_starts_a_cluster_with_an_arbiter_that_has_never_joined() {
    let mut world = pair_without_room_for_its_arbiter();
    let needs_both = |world: &World| world.kubernetes.children[&Child::Settings].to_string().contains("former_size: 2");
    assert!(needs_both(&world));
    world.kubernetes.has_no_room_for_arbiter = false;
    world.run_until_rest(300);
    assert!(!needs_both(&world));
}

#[test]
fn a_pair_without_its_arbiter_shrinks_to_one_node() {
    let mut world = pair_without_room_for_its_arbiter();
    world.edit(|spec| spec.replicas = 1);
    world.run_until_rest(120);
    world.assert_healthy();
}

#[test]
fn an_arbiter_without_room_does_not_wait_for_the_place_of_a_node_that_restarts() {
    let mut world = pair_without_room_for_its_arbiter();
    world.kubernetes.pods.remove(&1);
    let arbiters = |world: &World| world.kubernetes.children[&Child::Arbiter]["spec"]["replicas"].clone();
    world.reconcile(usize::MAX);
    assert_eq!(arbiters(&world), 0, "{:?}", world.story);
    world.run(40);
    assert!(world.kubernetes.pods.len() == 2 && arbiters(&world) == 1, "{:?}", world.story);
}

fn grow_beyond_a_quota(world: &mut World) {
    world.edit(|spec| spec.replicas = 3);
    world.run(2);
    let warning = Warning { at: Timestamp::from_second(world.now).unwrap(), message: "exceeded quota".to_owned() };
    world.warnings.insert(Subject::stateful_set(world.cluster.metadata.name.as_ref().unwrap()), warning);
}

#[test]
fn the_arbiter_gives_its_place_in_a_quota_to_the_third_node() {
    let mut world = World::settled(2);
    world.kubernetes.quota = Some(3);
    grow_beyond_a_quota(&mut world);
    world.run_until_rest(120);
    assert!(world.kubernetes.pods.len() == 3 && world.kubernetes.arbiter.is_none());
    world.assert_healthy();
}

#[test]
fn the_arbiter_asks_for_its_place_again_if_the_third_node_does_not_fit_either() {
    let mut world = World::settled(2);
    world.kubernetes.quota = Some(2);
    grow_beyond_a_quota(&mut world);
    for (seconds, replicas) in [(0, 0), (300, 1)] {
        world.now += seconds;
        world.run(10);
        assert_eq!(world.kubernetes.children[&Child::Arbiter]["spec"]["replicas"], replicas, "{:?}", world.story);
    }
}

#[test]
fn a_new_pair_is_resilient() {
    let world = World::settled(2);
    world.assert_healthy();
    assert_eq!(
        (condition(&world, "Resilient").0.as_str(), consistency(&world)),
        ("SurvivesNodeLoss", "read-after-write")
    );
}

#[test]
fn a_roll_begins_with_the_arbiter_and_ends_there_if_the_image_is_wrong() {
    let mut world = World::settled(2);
    world.edit(|spec| spec.image = Some("bad:1".into()));
    world.run(40);
    assert_eq!(world.steps(&["evict"]), ["evict the arbiter"]);
    world.edit(|spec| spec.image = Some("good:1".into()));
    world.run_until_rest(300);
    assert_eq!(world.steps(&["evict"]), ["evict the arbiter", "evict the arbiter", "evict 1", "evict 0"]);
}

#[test]
fn an_arbiter_without_room_holds_back_no_scale_down_and_the_status_names_the_way_out() {
    let mut world = World::settled(3);
    world.kubernetes.has_no_room_for_arbiter = true;
    world.edit(|spec| spec.replicas = 2);
    world.run(40);
    world.now += 300;
    world.run(2);
    assert_eq!((world.kubernetes.replicas(), world.nodes.quorum(), consistency(&world)), (2, 2, "read-after-write"));
    let (reason, message) = condition(&world, "Stalled");
    assert!(reason == "ArbiterMissing" && message.contains("memberCountQuorum to 1"), "{reason}: {message}");
    world.edit(|spec| spec.replication.member_count_quorum = MemberQuorum::Fixed(1));
    world.run_until_rest(60);
    assert!(world.kubernetes.arbiter.is_none());
}

#[test]
fn the_arbiter_stays_until_the_nodes_have_their_new_quorum() {
    let mut world = World::settled(2);
    world.edit(|spec| spec.replication.member_count_quorum = MemberQuorum::Fixed(1));
    world.run_until_rest(60);
    let steps = world.steps(&["settings", "delete", "forget"]);
    assert_eq!(steps, ["settings factor 2", "delete ArbiterService", "delete Arbiter", "forget the arbiter"]);
}

#[test]
fn a_pair_of_an_older_release_gets_its_arbiter_after_the_upgrade() {
    let mut world =
        World::new(CacheClusterSpec { replicas: 2, image: Some("old:1".into()), ..CacheClusterSpec::default() });
    world.nodes.are_old = true;
    world.run_until_rest(120);
    assert!(!world.kubernetes.children.contains_key(&Child::Arbiter));
    assert_eq!((condition(&world, "Resilient").0.as_str(), consistency(&world)), ("QuorumWarning", "best-effort"));
    world.nodes.are_old = false;
    world.run_until_rest(120);
    world.assert_healthy();
}

#[test]
fn the_arbiter_gets_a_volume_and_keeps_it_while_the_cache_is_stopped() {
    let mut world = World::settled(2);
    world.edit(|spec| spec.storage = Some(Storage::default()));
    world.run_until_rest(300);
    world.edit(|spec| spec.replicas = 0);
    world.run_until_rest(120);
    let set = &world.kubernetes.children[&Child::Arbiter]["spec"];
    assert!(set["replicas"] == 0 && set["volumeClaimTemplates"].is_array() && world.kubernetes.arbiter.is_none());
}
