//! Who sets the number of pods.

use mizuya_operator::{crd::ReplicasFrom, logic::names::Child};
use serde_json::json;

use super::world::World;

#[test]
fn two_to_four_raises_at_once() {
    let mut world = World::settled(2);
    world.edit(|spec| spec.replicas = 4);
    world.reconcile(usize::MAX);
    assert_eq!(world.story, ["apply Settings", "apply StatefulSet"]);
    world.run_until_rest(60);
    world.assert_healthy();
}

#[test]
fn replicas_that_nobody_set_are_ignored() {
    let mut world = World::settled(4);
    world.somebody_applies(&json!({ "f:spec": { "f:partitions": {} } }));
    world.edit(|spec| spec.replicas = 3); // the schema's default came back
    world.run(30);
    assert_eq!(world.kubernetes.replicas(), 4);
    let status = world.cluster.status.clone().unwrap();
    assert_eq!(status.replicas_from, mizuya_operator::crd::ReplicasFrom::Default);
    world.somebody_applies(&json!({ "f:spec": { "f:replicas": {} } }));
    world.edit(|spec| spec.replicas = 3);
    world.run_until_rest(120);
    assert_eq!(world.kubernetes.replicas(), 3);
}

#[derive(Clone, Copy, Debug)]
enum Apply {
    /// Server-side apply leaves the field without an owner.
    ServerSide,
    /// A client-side applier becomes the owner of the default value.
    ClientSide,
}

fn set_last_applied(world: &mut World, spec: &serde_json::Value) {
    let name = "kubectl.kubernetes.io/last-applied-configuration".to_owned();
    world.cluster.metadata.annotations = Some([(name, json!({ "spec": spec }).to_string())].into());
}

fn five_nodes_whose_replicas_were_removed_from_the_file(apply: Apply) -> World {
    let mut world = World::settled(5);
    match apply {
        Apply::ServerSide => world.somebody_applies(&json!({ "f:spec": { "f:partitions": {} } })),
        Apply::ClientSide => {
            let owner = &mut world.cluster.metadata.managed_fields.as_mut().unwrap()[0];
            owner.manager = Some("kubectl-client-side-apply".to_owned());
            owner.operation = Some("Update".to_owned());
            set_last_applied(&mut world, &json!({}));
        }
    }
    world.edit(|spec| spec.replicas = 3);
    world
}

#[test]
fn an_autoscaler_reads_the_true_size_after_replicas_were_removed_from_the_file() {
    for (apply, paused) in [(Apply::ServerSide, false), (Apply::ServerSide, true), (Apply::ClientSide, false)] {
        let mut world = five_nodes_whose_replicas_were_removed_from_the_file(apply);
        world.edit(|spec| spec.paused = paused);
        world.run_until_rest(30);
        assert_eq!(world.cluster.spec.replicas, 5, "{apply:?}");
        assert_eq!(world.steps(&["scale", "lower"]), ["scale to 5"]);
        assert_eq!(world.cluster.status.unwrap().replicas_from, ReplicasFrom::Default);
    }
}

#[test]
fn an_autoscaler_takes_over_from_the_operator_also_with_the_default_number() {
    for apply in [Apply::ServerSide, Apply::ClientSide] {
        let mut world = five_nodes_whose_replicas_were_removed_from_the_file(apply);
        world.run_until("scale to 5");
        world.scale("autoscaler", 3);
        world.run_until_rest(200);
        assert_eq!(world.steps(&["scale", "lower"]), ["scale to 5", "lower to 4", "lower to 3"], "{apply:?}");
        assert_eq!(world.cluster.status.unwrap().replicas_from, ReplicasFrom::Scale);
    }
}

#[test]
fn the_default_is_still_no_wish_if_the_true_size_could_not_be_written() {
    let mut world = five_nodes_whose_replicas_were_removed_from_the_file(Apply::ServerSide);
    for _ in 0..10 {
        let (observed, mut decided) = world.decide();
        assert_eq!(decided.steps.pop().unwrap().metric_label(), "correct_scale");
        world.apply(&observed, &decided, usize::MAX);
        world.tick();
    }
    assert_eq!(world.decide().1.replicas, 5);
}

#[test]
fn a_client_side_apply_of_the_true_size_counts_although_the_operator_still_owns_it() {
    let mut world = five_nodes_whose_replicas_were_removed_from_the_file(Apply::ClientSide);
    world.run_until_rest(30);
    set_last_applied(&mut world, &json!({ "replicas": 5 }));
    world.run_until_rest(30);
    assert_eq!(world.cluster.status.unwrap().replicas_from, ReplicasFrom::Spec);
}

/// The API server records the manager that applied the manifest without the field as the owner of the default.
#[test]
fn replicas_that_a_client_side_apply_left_out_are_ignored() {
    let mut world = World::settled(4);
    let apply = |world: &mut World, manager: &str, spec: &str| {
        world.somebody_applies(&json!({ "f:spec": { "f:replicas": {} } }));
        let entry = &mut world.cluster.metadata.managed_fields.as_mut().unwrap()[0];
        entry.manager = Some(manager.to_owned());
        entry.operation = Some("Update".to_owned());
        let last = ("kubectl.kubernetes.io/last-applied-configuration".to_owned(), format!("{{\"spec\":{spec}}}"));
        world.cluster.metadata.annotations = Some([last].into());
        world.edit(|spec| spec.replicas = 3);
        world.run_until_rest(120);
    };
    apply(&mut world, "kubectl-client-side-apply", "{}");
    assert_eq!(world.kubernetes.replicas(), 4);
    apply(&mut world, "kubectl-client-side-apply", "{\"replicas\":3}");
    assert_eq!(world.kubernetes.replicas(), 3);
}

/// `kubectl apply --field-manager=ci`, and other tools that keep the manifest in the same annotation.
#[test]
fn replicas_that_a_tool_with_its_own_field_manager_left_out_are_ignored() {
    let mut world = World::settled(4);
    let last = "kubectl.kubernetes.io/last-applied-configuration";
    let own = |world: &mut World, manager: &str, fields: &serde_json::Value| {
        world.somebody_applies(fields);
        let entry = &mut world.cluster.metadata.managed_fields.as_mut().unwrap()[0];
        entry.manager = Some(manager.to_owned());
        entry.operation = Some("Update".to_owned());
        world.run_until_rest(120);
    };
    world.cluster.metadata.annotations = Some([(last.to_owned(), "{\"spec\":{}}".to_owned())].into());
    world.edit(|spec| spec.replicas = 3);
    let fields = json!({ "f:metadata": { "f:annotations": { ".": {} } }, "f:spec": { "f:replicas": {} } });
    own(&mut world, "ci", &fields);
    assert_eq!(world.kubernetes.replicas(), 4);
    // `kubectl edit` doesn't change the annotation.
    world.edit(|spec| spec.replicas = 3);
    own(&mut world, "kubectl-edit", &json!({ "f:spec": { "f:replicas": {} } }));
    assert_eq!(world.kubernetes.replicas(), 3);
}

/// There is no record of whether the file had `replicas`. If the previous value came from elsewhere, it most likely did
/// not.
#[test]
fn replicas_that_kubectl_replace_resets_are_ignored_unless_the_spec_had_them() {
    for (replicas_from, expected) in [(ReplicasFrom::Scale, 4), (ReplicasFrom::Default, 4), (ReplicasFrom::Spec, 3)] {
        let mut world = World::settled(4);
        world.cluster.status.as_mut().unwrap().replicas_from = replicas_from;
        world.somebody_applies(&json!({ "f:spec": { "f:replicas": {} } }));
        let entry = &mut world.cluster.metadata.managed_fields.as_mut().unwrap()[0];
        entry.manager = Some("kubectl-replace".to_owned());
        entry.operation = Some("Update".to_owned());
        world.edit(|spec| spec.replicas = 3);
        world.run_until_rest(120);
        assert_eq!(world.kubernetes.replicas(), expected, "{replicas_from:?}");
    }
}

/// `kubectl scale` to the current number makes the API server forget who owns the field.
#[test]
fn replicas_without_an_owner_count_if_nobody_uses_server_side_apply() {
    let mut world = World::settled(5);
    world.cluster.metadata.managed_fields = None;
    world.edit(|spec| spec.replicas = 3);
    world.run_until_rest(600);
    assert_eq!(world.kubernetes.replicas(), 3);
}

/// The API server records no owner for a value from `/scale` if the field had none before.
#[test]
fn replicas_from_scale_count_without_an_owner() {
    let mut world = World::settled(3);
    world.somebody_applies(&json!({ "f:spec": { "f:partitions": {} } }));
    for replicas in [5, 3, 4, 3] {
        world.edit(|spec| spec.replicas = replicas);
        world.run_until_rest(600);
        assert_eq!(world.kubernetes.replicas(), replicas as u32);
        assert_eq!(world.cluster.status.as_ref().unwrap().replicas_from, ReplicasFrom::Scale);
    }
}

#[test]
fn replicas_from_scale_are_known_as_such_if_the_spec_had_them_before() {
    let mut world = World::settled(3);
    world.somebody_applies(&json!({ "f:spec": { "f:replicas": {} } }));
    let entry = &mut world.cluster.metadata.managed_fields.as_mut().unwrap()[0];
    entry.operation = Some("Update".to_owned());
    entry.subresource = Some("scale".to_owned());
    world.edit(|spec| spec.replicas = 4);
    world.run_until_rest(120);
    assert_eq!(world.cluster.status.as_ref().unwrap().replicas_from, ReplicasFrom::Scale);
}

#[test]
fn a_stateful_set_that_was_deleted_without_its_pods_comes_back_for_all_of_them() {
    let mut world = World::settled(5);
    world.edit(|spec| spec.replicas = 3);
    world.kubernetes.children.remove(&Child::StatefulSet);
    world.reconcile(usize::MAX);
    assert_eq!((world.kubernetes.replicas(), world.kubernetes.pods.len()), (5, 5));
    world.run_until_rest(600);
    assert_eq!(world.kubernetes.replicas(), 3);
    world.assert_healthy();
}

#[test]
fn a_cache_without_replicas_in_its_spec_does_not_keep_its_surge_pod() {
    let mut world = World::filled(3, "256Mi", 80);
    world.somebody_applies(&json!({ "f:spec": { "f:partitions": {} } }));
    world.edit(|spec| spec.replication.write_quorum = 2);
    world.run_until_rest(60);
    world.kubernetes.restart();
    world.run_until_rest(900);
    world.assert_healthy();
    assert_eq!(world.cluster.status.as_ref().unwrap().replicas_from, ReplicasFrom::Default);
    assert_eq!((world.steps(&["lower"]).len(), world.kubernetes.replicas()), (1, 3));
}

#[test]
fn a_higher_factor_waits_until_its_copies_fit() {
    let factor = |world: &World| world.observe().nodes.newest_reply().unwrap().settings.unwrap().factor;
    let mut world = World::filled(3, "256Mi", 80);
    world.edit(|spec| spec.replication.factor = 3);
    world.run(60);
    let conditions = &world.cluster.status.as_ref().unwrap().conditions;
    assert!(conditions.iter().any(|condition| condition.reason == "ScaleInBlocked"), "{conditions:?}");
    assert_eq!(factor(&world), 2);
    world.edit(|spec| spec.replicas = 5);
    world.run_until_rest(600);
    world.assert_healthy();
    assert_eq!(factor(&world), 3);
}
