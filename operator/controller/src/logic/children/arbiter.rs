//! The arbiter of a cache with two nodes: a small node that only votes (rule O42, arbiter).
//! [`crate::logic::plan::arbiter`] decides when it exists.
//!
//! It has a `StatefulSet`, because a `Deployment` would start a second process of the same name while a machine is cut
//! off, and each could vote for another side.

use k8s_openapi::{api::core::v1::PodTemplateSpec, apimachinery::pkg::api::resource::Quantity};
use serde_json::{Value, json};

use super::{
    DesiredState,
    pod_template::{CPUS_VARIABLE, name_variable},
    services::port,
    stateful_set::claim,
};
use crate::logic::names::{ARBITER, Child, ZONE_LABEL};

/// The volume holds only topologies.
const VOLUME_SIZE: &str = "1Gi";

pub fn service(desired: &DesiredState<'_>) -> Value {
    let gossip = desired.cluster.spec.ports.gossip_port();
    let fields = json!({
        "clusterIP": "None",
        "publishNotReadyAddresses": true,
        "selector": desired.id.labels_of(ARBITER),
        "ports": [port("peer", gossip, "TCP"), port("gossip", gossip, "UDP")],
    });
    desired.id.manifest(Child::ArbiterService, &fields)
}

/// With `storage`, the arbiter has a volume too. Otherwise a node that starts without the other's volume could not know
/// whether its own is current (rule V7, outdated members).
pub fn stateful_set(desired: &DesiredState<'_>, of_nodes: &PodTemplateSpec) -> Value {
    let storage = desired.cluster.spec.storage.as_ref();
    let fields = json!({
        "replicas": u32::from(desired.runs_arbiter),
        "serviceName": Child::ArbiterService.name(&desired.id.name),
        "podManagementPolicy": "Parallel",
        "updateStrategy": { "type": "OnDelete" },
        "selector": { "matchLabels": desired.id.labels_of(ARBITER) },
        "template": template(desired, of_nodes),
        "volumeClaimTemplates": storage.map(|storage| [claim(storage, &Quantity(VOLUME_SIZE.to_owned()))]),
        "persistentVolumeClaimRetentionPolicy": { "whenDeleted": "Delete", "whenScaled": "Retain" },
    });
    desired.id.manifest(Child::Arbiter, &fields)
}

/// Derives the pod from the nodes', so that it passes the same policies.
fn template(desired: &DesiredState<'_>, of_nodes: &PodTemplateSpec) -> Value {
    let mut template = json!(of_nodes);
    for (name, value) in desired.id.labels_of(ARBITER) {
        template["metadata"]["labels"][name] = value.into();
    }
    let pod = &mut template["spec"];
    pod["topologySpreadConstraints"].take();
    pod["affinity"] =
        json!({ "nodeAffinity": pod["affinity"]["nodeAffinity"], "podAntiAffinity": apart_from_the_pair(desired) });
    let container = &mut pod["containers"][0];
    let name = name_variable(&Child::ArbiterService.name(&desired.id.name));
    let variables = items(&container["env"]).filter(|variable| variable["name"] != CPUS_VARIABLE);
    container["env"] = variables.map(|it| if it["name"] == name["name"] { &name } else { it }).cloned().collect();
    container["args"] = items(&container["args"]).cloned().chain(["--arbiter".into()]).collect();
    // Without a port named `http`, dashboards and alerts don't take the arbiter for a node.
    let is_for_peers = |port: &&Value| port["name"] == "peer" || port["name"] == "gossip";
    container["ports"] = items(&container["ports"]).filter(is_for_peers).cloned().collect();
    // A quota that demands a CPU limit of the nodes demands one here.
    let cpu_limit = container["resources"]["limits"].get("cpu").map(|_| "250m");
    container["resources"] =
        json!({ "requests": { "cpu": "20m", "memory": "128Mi" }, "limits": { "cpu": cpu_limit, "memory": "128Mi" } });
    template
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

/// Prefers a third machine and zone. Further pods don't count, because a scale-down is about to remove them.
fn apart_from_the_pair(desired: &DesiredState<'_>) -> Value {
    let pods = [0, 1].map(|ordinal| desired.id.pod(ordinal));
    let pair = json!({ "key": "statefulset.kubernetes.io/pod-name", "operator": "In", "values": pods });
    let terms = ["kubernetes.io/hostname", ZONE_LABEL].map(|key| {
        let term = json!({ "topologyKey": key, "labelSelector": { "matchExpressions": [pair] } });
        json!({ "weight": 100, "podAffinityTerm": term })
    });
    json!({ "preferredDuringSchedulingIgnoredDuringExecution": terms })
}
