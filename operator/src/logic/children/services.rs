//! Two Services: a headless one that gives each member a stable DNS name, and one that clients connect to.

use k8s_openapi::{
    api::core::v1::{Service, ServicePort, ServiceSpec},
    apimachinery::pkg::util::intstr::IntOrString,
};

use super::DesiredState;
use crate::logic::names::Child;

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
    let mut ports = vec![port("redis", spec.ports.client, "TCP")];
    ports.extend(spec.origins.iter().map(|origin| port(&format!("http-{}", origin.port), origin.port, "TCP")));
    Service {
        metadata: desired.id.metadata(Child::ClientService),
        spec: Some(ServiceSpec {
            type_: Some("ClusterIP".to_owned()),
            selector: Some(desired.id.labels()),
            ports: Some(ports),
            ..ServiceSpec::default()
        }),
        ..Service::default()
    }
}
