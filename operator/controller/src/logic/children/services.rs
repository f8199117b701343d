//! The Services: a headless one that gives each member a stable DNS name, one for clients, and one for HTTP clients.

use k8s_openapi::{
    api::core::v1::{Service, ServicePort, ServiceSpec},
    apimachinery::pkg::{apis::meta::v1::ObjectMeta, util::intstr::IntOrString},
};

use super::{DesiredState, RenderError};
use crate::{
    crd::{CacheClusterSpec, ServiceType, TrafficDistribution},
    logic::names::Child,
};

/// The first minor version of Kubernetes that enables `trafficDistribution` by default. Older ones silently drop it.
const TRAFFIC_DISTRIBUTION_SINCE: i32 = 31;
/// The first minor version of Kubernetes that accepts `PreferSameZone` and `PreferSameNode` by default.
const PREFER_SAME_SINCE: i32 = 34;

fn port(name: &str, number: i32, protocol: &str) -> ServicePort {
    ServicePort {
        name: Some(name.to_owned()),
        port: number,
        target_port: Some(IntOrString::Int(number)),
        protocol: Some(protocol.to_owned()),
        ..ServicePort::default()
    }
}

/// The headless Service. It also publishes members that are not ready: they must find each other to become ready
/// (rule O10, readiness).
pub fn peers(desired: &DesiredState<'_>) -> Service {
    let ports = desired.cluster.spec.ports;
    Service {
        metadata: desired.id.metadata(Child::PeersService),
        spec: Some(ServiceSpec {
            cluster_ip: Some("None".to_owned()),
            publish_not_ready_addresses: Some(true),
            selector: Some(desired.id.labels()),
            ports: Some(vec![
                port("redis", ports.client, "TCP"),
                port("peer", ports.gossip_port(), "TCP"),
                port("gossip", ports.gossip_port(), "UDP"),
            ]),
            ..ServiceSpec::default()
        }),
        ..Service::default()
    }
}

/// The Service that clients connect to.
pub fn client(desired: &DesiredState<'_>) -> Service {
    let spec = &desired.cluster.spec;
    let service = &spec.service;
    let redis =
        ServicePort { port: service.port.unwrap_or(spec.ports.client), ..port("redis", spec.ports.client, "TCP") };
    let is_external = service.r#type != ServiceType::ClusterIP;
    let has_ranges = service.r#type == ServiceType::LoadBalancer && !service.source_ranges.is_empty();
    let annotations = (!service.annotations.is_empty()).then(|| service.annotations.clone());
    Service {
        metadata: ObjectMeta { annotations, ..desired.id.metadata(Child::ClientService) },
        spec: Some(ServiceSpec {
            type_: Some(format!("{:?}", service.r#type)),
            selector: Some(desired.id.labels()),
            ports: Some(std::iter::once(redis).chain(origin_ports(spec)).collect()),
            ip_family_policy: Some(format!("{:?}", service.ip_family_policy)),
            internal_traffic_policy: Some(internal_traffic_policy(spec)),
            external_traffic_policy: is_external
                .then(|| format!("{:?}", service.external_traffic_policy.unwrap_or_default())),
            load_balancer_source_ranges: has_ranges.then(|| service.source_ranges.clone()),
            load_balancer_class: service.load_balancer_class.clone(),
            traffic_distribution: traffic_distribution(desired).map(|value| format!("{value:?}")),
            ..ServiceSpec::default()
        }),
        ..Service::default()
    }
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
pub fn origins(desired: &DesiredState<'_>) -> Service {
    let spec = &desired.cluster.spec;
    Service {
        metadata: desired.id.metadata(Child::OriginsService),
        spec: Some(ServiceSpec {
            publish_not_ready_addresses: Some(true),
            selector: Some(desired.id.labels()),
            ports: Some(origin_ports(spec).collect()),
            ip_family_policy: Some(format!("{:?}", spec.service.ip_family_policy)),
            internal_traffic_policy: Some(internal_traffic_policy(spec)),
            ..ServiceSpec::default()
        }),
        ..Service::default()
    }
}

/// Names the origin ports. Service meshes infer the protocol from the name's prefix, and must not parse TLS as HTTP.
fn origin_ports(spec: &CacheClusterSpec) -> impl Iterator<Item = ServicePort> {
    let protocol = if spec.tls.is_some() { "tcp" } else { "http" };
    spec.origins.iter().map(move |origin| port(&format!("{protocol}-{}", origin.port), origin.port, "TCP"))
}

fn internal_traffic_policy(spec: &CacheClusterSpec) -> String {
    if spec.placement.per_node { "Local" } else { "Cluster" }.to_owned()
}
