//! Which cache nodes are polled, and when objects are read live from the API server.

use mizuya_operator::{crd::CacheClusterSpec, logic::plan::step::Step};

use super::world::World;

fn number_asked(world: &World) -> usize {
    let nodes = world.observe().nodes;
    (0..3).filter(|ordinal| nodes.get(*ordinal).is_some()).count()
}

#[test]
fn at_rest_one_node_is_asked_and_while_something_changes_all() {
    let mut world = World::settled(3);
    assert_eq!(number_asked(&world), 1);
    world.edit(|spec| spec.replicas = 2);
    assert_eq!(number_asked(&world), 3);
}

#[test]
fn if_the_node_that_is_asked_does_not_reply_or_reports_missing_copies_the_others_are_asked_too() {
    let mut world = World::settled(3);
    world.silent = (0..3).map(|ordinal| (ordinal, world.now + 10)).collect();
    assert_eq!(number_asked(&world), 3);
    world.silent.clear();
    assert_eq!(number_asked(&world), 1);
    world.nodes.copies.insert(0, vec![0]);
    assert_eq!(number_asked(&world), 3);
}

/// This keeps a thousand unschedulable clusters from loading the API server.
#[test]
fn only_a_reconcile_that_changes_something_needs_live_reads() {
    let mut world = World::new(CacheClusterSpec::default());
    world.kubernetes.without_room = (0..3).collect();
    for _ in 0..60 {
        let decided = world.reconcile(usize::MAX);
        world.tick();
        assert!(!decided.steps.iter().any(Step::needs_live_reads), "{:?}", decided.steps);
    }
    let mut settled = World::settled(4);
    settled.edit(|spec| spec.replicas = 3);
    let mut acted = 0;
    while !settled.story.iter().any(|step| step == "lower to 3") {
        let decided = settled.reconcile(usize::MAX);
        settled.tick();
        assert!(decided.steps.iter().all(Step::needs_live_reads), "{:?}", decided.steps);
        acted += usize::from(!decided.steps.is_empty());
    }
    assert!(acted >= 3, "it closes the budget, drains and removes");
}
