//! The Services: a headless one that gives each member a stable DNS name, one for clients, and one for HTTP clients.

use serde_json::{Value, json};

use super::{DesiredState, RenderError, unless_empty};
use crate::{
    crd::{CacheClusterSpec, ServiceType, TrafficDistribution},
    logic::names::Child,
};

/// The first minor version of Kubernetes that enables `trafficDistribution` by default. Older ones silently drop it.
const TRAFFIC_DISTRIBUTION_SINCE: i32 = 31;
/// The first minor version of Kubernetes that accepts `PreferSameZone` and `PreferSameNode` by default.
const PREFER_SAME_SINCE: i32 = 34;

pub(super) fn port(name: &str, number: i32, protocol: &str) -> Value {
    json!({ "name": name, "port": number, "targetPort": number, "protocol": protocol })
}

/// The headless Service. It also publishes members that are not ready: they must find each other to become ready
/// (rule O10, readiness).
pub fn peers(desired: &DesiredState<'_>) -> Value {
    let ports = desired.cluster.spec.ports;
    let fields = json!({
        "clusterIP": "None",
        "publishNotReadyAddresses": true,
        "selector": desired.id.labels(),
        "ports": [
            port("redis", ports.client, "TCP"),
            port("peer", ports.gossip_port(), "TCP"),
            port("gossip", ports.gossip_port(), "UDP"),
        ],
    });
    desired.id.manifest(Child::PeersService, &fields)
}

/// The Service that clients connect to.
pub fn client(desired: &DesiredState<'_>) -> Value {
    let spec = &desired.cluster.spec;
    let service = &spec.service;
    let mut redis = port("redis", spec.ports.client, "TCP");
    redis["port"] = service.port.unwrap_or(spec.ports.client).into();
    let is_external = service.r#type != ServiceType::ClusterIP;
    let has_ranges = service.r#type == ServiceType::LoadBalancer && !service.source_ranges.is_empty();
    let fields = json!({
        "type": service.r#type,
        "selector": desired.id.labels(),
        "ports": std::iter::once(redis).chain(origin_ports(spec)).collect::<Value>(),
        "ipFamilyPolicy": service.ip_family_policy,
        "internalTrafficPolicy": internal_traffic_policy(spec),
        "externalTrafficPolicy": is_external.then(|| service.external_traffic_policy.unwrap_or_default()),
        "loadBalancerSourceRanges": has_ranges.then_some(&service.source_ranges),
        "loadBalancerClass": service.load_balancer_class,
        "trafficDistribution": traffic_distribution(desired),
    });
    let mut manifest = desired.id.manifest(Child::ClientService, &fields);
    manifest["metadata"]["annotations"] = unless_empty(&service.annotations);
    manifest
}

/// Returns the spec's value under a name that this Kubernetes knows.
fn traffic_distribution(desired: &DesiredState<'_>) -> Option<TrafficDistribution> {
    Some(match desired.cluster.spec.service.traffic_distribution? {
        TrafficDistribution::PreferSameNode => TrafficDistribution::PreferSameNode,
        _ if desired.operator.kubernetes_is_before(PREFER_SAME_SINCE) => TrafficDistribution::PreferClose,
        _ => TrafficDistribution::PreferSameZone,
    })
}

/// Refuses a `trafficDistribution` that this Kubernetes would drop or reject.
pub fn check_traffic_distribution(desired: &DesiredState<'_>) -> Result<(), RenderError> {
    let Some(value) = desired.cluster.spec.service.traffic_distribution else { return Ok(()) };
    let needed =
        if value == TrafficDistribution::PreferSameNode { PREFER_SAME_SINCE } else { TRAFFIC_DISTRIBUTION_SINCE };
    if desired.operator.kubernetes_is_before(needed) {
        return Err(RenderError(format!(
            "service.trafficDistribution: {value:?} needs Kubernetes 1.{needed} or newer: leave it out, or update \
             Kubernetes and restart the operator"
        )));
    }
    Ok(())
}

/// The Service of `spec.origins`. It includes unready pods, because a node without a quorum still proxies requests to
/// the origin. So it has no `trafficDistribution`, which would keep a zone's clients on a pod that is restarting.
pub fn origins(desired: &DesiredState<'_>) -> Value {
    let spec = &desired.cluster.spec;
    let fields = json!({
        "publishNotReadyAddresses": true,
        "selector": desired.id.labels(),
        "ports": origin_ports(spec).collect::<Value>(),
        "ipFamilyPolicy": spec.service.ip_family_policy,
        "internalTrafficPolicy": internal_traffic_policy(spec),
    });
    desired.id.manifest(Child::OriginsService, &fields)
}

/// Names the origin ports. Service meshes infer the protocol from the name's prefix, and must not parse TLS as HTTP.
fn origin_ports(spec: &CacheClusterSpec) -> impl Iterator<Item = Value> {
    let protocol = if spec.tls.is_some() { "tcp" } else { "http" };
    spec.origins.iter().map(move |origin| port(&format!("{protocol}-{}", origin.port), origin.port, "TCP"))
}

fn internal_traffic_policy(spec: &CacheClusterSpec) -> &'static str {
    if spec.placement.per_node { "Local" } else { "Cluster" }
}
