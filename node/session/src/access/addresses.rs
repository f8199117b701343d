//! Chooses the addresses that are announced to a client, so that it can reach them (rule C5, cluster commands).
//!
//! The names of pods resolve only in the pod network. A node doesn't know that network, so by default it compares a
//! client's address with its own: for a node at 10.244.1.7, the client 10.244.3.9 is a pod, and 192.168.0.5 is not.
//! Neither is 10.244.1.1: network plugins give the first addresses of a subnet to the Kubernetes node, and clients
//! behind source NAT arrive from there.

use std::net::{IpAddr, SocketAddr};

use ipnet::IpNet;
use mizuya_settings::ClientLimits;

/// Prefix lengths of the default pod network.
const IPV4_PREFIX: u8 = 16;
const IPV6_PREFIX: u8 = 56;

/// The two ends of a client's connection, and the name of the node at the local end.
#[derive(Clone, Copy)]
pub(crate) struct ConnectionEnds<'a> {
    pub(crate) peer: IpAddr,
    pub(crate) local: SocketAddr,
    pub(crate) node_name: &'a str,
}

/// One address for the whole cache.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Endpoint {
    /// An empty host tells the client to keep the host that it has connected to. An IPv6 address has no brackets.
    pub(crate) host: String,
    pub(crate) port: u16,
}

impl Endpoint {
    fn parse(address: &str) -> Option<Self> {
        let (host, port) = address.rsplit_once(':')?;
        Some(Self { host: host.trim_matches(['[', ']']).to_owned(), port: port.parse().ok()? })
    }
}

/// Returns the `host:port` for Olric's clients, which don't understand an empty host.
pub(crate) fn for_olric(settings: &ClientLimits, local: SocketAddr) -> String {
    settings.announce.as_ref().or(settings.service.as_ref()).cloned().unwrap_or_else(|| local.to_string())
}

/// Returns the single address to announce to a cluster-aware client, or `None` if the client can reach every node
/// by its name.
pub(crate) fn single_endpoint(settings: &ClientLimits, ends: ConnectionEnds<'_>) -> Option<Endpoint> {
    if reaches_every_node(settings, ends) {
        return None;
    }
    settings.announce.as_deref().and_then(Endpoint::parse).or_else(|| {
        let service = settings.service.as_deref().and_then(Endpoint::parse);
        Some(Endpoint { host: String::new(), port: service.map_or(ends.local.port(), |service| service.port) })
    })
}

fn reaches_every_node(settings: &ClientLimits, ends: ConnectionEnds<'_>) -> bool {
    let ConnectionEnds { peer, local, node_name } = ends;
    if let Some(networks) = &settings.pod_networks {
        return networks.iter().any(|network| network.contains(&peer));
    }
    if peer.is_loopback() {
        // Unless the whole cluster runs on this machine, the client is behind `kubectl port-forward`, a tunnel or a
        // sidecar.
        return node_name.parse::<IpAddr>().is_ok_and(|name| name.is_loopback());
    }
    let (prefix, last_byte) = match peer {
        IpAddr::V4(peer) => (IPV4_PREFIX, peer.octets()[3]),
        IpAddr::V6(peer) => (IPV6_PREFIX, peer.octets()[15]),
    };
    let is_gateway = last_byte <= 1;
    !is_gateway && IpNet::new(local.ip(), prefix).is_ok_and(|network| network.contains(&peer))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_clients_in_the_pod_network_are_told_the_names_of_pods() {
        let cases = [
            ("a pod", "10.244.3.9", "10.244.1.7:3320", None, true),
            ("another network", "10.245.3.9", "10.244.1.7:3320", None, false),
            ("source NAT at a bridge", "10.244.1.1", "10.244.1.7:3320", None, false),
            ("source NAT at a tunnel", "10.244.2.0", "10.244.1.7:3320", None, false),
            ("port-forward", "127.0.0.1", "127.0.0.1:3320", None, false),
            ("Istio's sidecar", "127.0.0.6", "10.244.1.7:3320", None, false),
            ("an IPv6 pod", "fd00:10:244:2::5", "[fd00:10:244:1::7]:3320", None, true),
            ("another IPv6 network", "2001:db8::5", "[fd00:10:244:1::7]:3320", None, false),
            ("a listed network", "10.9.0.1", "10.244.1.7:3320", Some(vec!["10.8.0.0/14"]), true),
            ("an unlisted neighbour", "10.244.1.8", "10.244.1.7:3320", Some(vec!["10.8.0.0/14"]), false),
            ("an empty list", "10.244.1.8", "10.244.1.7:3320", Some(vec![]), false),
        ];
        for (case, peer, local, networks, expected) in cases {
            let pod_networks = networks.map(|list| list.iter().map(|network| network.parse().unwrap()).collect());
            let settings = ClientLimits { pod_networks, ..ClientLimits::default() };
            let ends =
                ConnectionEnds { peer: peer.parse().unwrap(), local: local.parse().unwrap(), node_name: "x-0.x-peers" };
            assert_eq!(single_endpoint(&settings, ends).is_none(), expected, "{case}");
        }
    }
}
