//! How cache nodes learn their zone.

use mizuya_operator::{
    crd::{CacheClusterSpec, Placement, Zones},
    logic::{
        names::Child,
        plan::plan,
        report::{ApplyOutcome, report},
    },
};
use serde_json::Value;

use super::world::{NAME, World};

/// Whether the operator may read Kubernetes nodes.
#[derive(Clone, Copy, PartialEq)]
enum KubernetesNodes {
    Readable,
    Forbidden,
}

/// A cluster on Kubernetes nodes of three zones.
fn cluster_in_zones(placement: Placement, nodes: KubernetesNodes) -> World {
    let mut world = World::new(CacheClusterSpec { placement, ..CacheClusterSpec::default() });
    world.operator.reads_nodes = nodes == KubernetesNodes::Readable;
    if world.operator.reads_nodes {
        let zones = [("machine-0", "a"), ("machine-1", "b"), ("machine-2", "c")];
        world.zones = zones.map(|(machine, zone)| (machine.to_owned(), zone.to_owned())).into();
        world.nodes.zones = (0..).zip(world.zones.values().cloned()).collect();
    }
    world.run_until_rest(120);
    world
}

fn zone_annotations(world: &World) -> Vec<&String> {
    let mut steps: Vec<&String> = world.story.iter().filter(|step| step.starts_with("annotate ")).collect();
    steps.sort();
    steps
}

/// The field of the pods that has their zone, and the reason of the condition `ZoneResilient`, if it exists.
fn zone_field(world: &World) -> (Option<String>, String) {
    let set = &world.kubernetes.children[&Child::StatefulSet];
    let sources = set.pointer("/spec/template/spec/volumes/0/projected/sources").and_then(Value::as_array).unwrap();
    let field = |source: &Value| {
        let path = source.pointer("/downwardAPI/items/0/fieldRef/fieldPath").and_then(Value::as_str);
        path.map(str::to_owned)
    };
    let field = sources.iter().find_map(field);
    assert_eq!(field.is_some(), set.to_string().contains("MIZUYA_ZONE_FILE"));
    let observed = world.observe();
    let status = report(&observed, &plan(&observed), &ApplyOutcome::default()).status;
    let known = status.conditions.into_iter().find(|condition| condition.type_ == "ZoneResilient");
    (field, known.map_or_default(|known| known.reason))
}

#[test]
fn each_pod_is_annotated_once_with_the_zone_of_its_kubernetes_node() {
    let mut world = cluster_in_zones(Placement::default(), KubernetesNodes::Readable);
    let name = |ordinal: u32| format!("{NAME}-{ordinal}");
    let expected: Vec<String> =
        (0..3).zip(["a", "b", "c"]).map(|(pod, zone)| format!("annotate {} with zone {zone}", name(pod))).collect();
    assert_eq!(zone_annotations(&world), expected.iter().collect::<Vec<_>>());
    let field = "metadata.annotations['cache.mizuya.dev/zone']".to_owned();
    assert_eq!(zone_field(&world), (Some(field), "SurvivesZoneLoss".to_owned()));
    // The cache node read its zone at startup, so a later change of the label is ignored.
    world.story.clear();
    world.zones.insert("machine-0".to_owned(), "d".to_owned());
    world.run(60);
    assert_eq!(zone_annotations(&world), Vec::<&String>::new());
}

#[test]
fn kubernetes_nodes_without_a_zone_are_reported() {
    let mut world = cluster_in_zones(Placement::default(), KubernetesNodes::Readable);
    for machine in 0..3 {
        world.zones.insert(format!("machine-{machine}"), "-".to_owned());
    }
    for ordinal in 0..3 {
        world.kubernetes.annotate_zone(&format!("{NAME}-{ordinal}"), "-");
    }
    assert_eq!(zone_field(&world).1, "NodesWithoutZone");
}

#[test]
fn without_the_right_to_read_kubernetes_nodes_zones_come_from_a_label_or_are_off() {
    let world = cluster_in_zones(Placement::default(), KubernetesNodes::Forbidden);
    assert_eq!((zone_annotations(&world).len(), zone_field(&world)), (0, (None, "NodesNotReadable".to_owned())));
    let label = Placement { zone_label: Some("example.com/zone".to_owned()), ..Placement::default() };
    for nodes in [KubernetesNodes::Forbidden, KubernetesNodes::Readable] {
        let mut world = cluster_in_zones(label.clone(), nodes);
        world.nodes.zones.clear();
        let field = Some("metadata.labels['example.com/zone']".to_owned());
        assert_eq!(zone_field(&world), (field.clone(), "PodsWithoutZone".to_owned()));
        world.nodes.zones = (0..3).map(|ordinal| (ordinal, "a".to_owned())).collect();
        assert_eq!((zone_annotations(&world).len(), zone_field(&world)), (0, (field, "SingleZone".to_owned())));
    }
    let world =
        cluster_in_zones(Placement { zones: Zones::Disabled, ..Placement::default() }, KubernetesNodes::Readable);
    assert_eq!((zone_annotations(&world).len(), zone_field(&world)), (0, (None, String::new())));
}

#[test]
fn copies_are_not_said_to_be_in_different_zones_if_they_cannot_be() {
    let mut world = cluster_in_zones(Placement::default(), KubernetesNodes::Readable);
    world.edit(|spec| spec.replication.factor = 1);
    assert_eq!(zone_field(&world).1, "SingleCopy");
    world.edit(|spec| spec.replication.factor = 2);
    for ordinal in 0..3 {
        world.kubernetes.annotate_zone(&format!("{NAME}-{ordinal}"), "a");
    }
    assert_eq!(zone_field(&world).1, "SingleZone");
    world.kubernetes.pods.clear();
    assert_eq!(zone_field(&world).1, "NoZonesYet");
}

#[test]
fn a_pod_whose_node_started_without_its_zone_is_replaced_once() {
    let mut world = cluster_in_zones(Placement::default(), KubernetesNodes::Readable);
    let uids = |world: &World| world.kubernetes.pods.values().map(|pod| pod.uid.clone()).collect::<Vec<_>>();
    let before = uids(&world);
    world.nodes.zones.remove(&1);
    world.run(2);
    world.nodes.zones.insert(1, "b".to_owned());
    world.run_until_rest(120);
    assert_eq!(world.steps(&["outdate"]), [format!("outdate {NAME}-1")]);
    assert_eq!(uids(&world).iter().zip(&before).map(|(new, old)| new == old).collect::<Vec<_>>(), [true, false, true]);
}
