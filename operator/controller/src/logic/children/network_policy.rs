//! The NetworkPolicies of the nodes and of the invalidation pod (rule O33, network policies). Together they allow all
//! traffic that a cache needs in a default-deny namespace.

use http::Uri;
use serde_json::{Value, json};

use super::DesiredState;
use crate::{
    crd::{CacheClusterSpec, ServiceType},
    logic::names::{Child, INVALIDATION, MANAGER},
};

/// A policy sees the port of the DNS server's pods, which is 5353 on OpenShift.
const DNS_PORTS: [i32; 2] = [53, 5353];
const NAMESPACE_LABEL: &str = "kubernetes.io/metadata.name";

pub fn render(desired: &DesiredState<'_>) -> Value {
    let spec = &desired.cluster.spec;
    let ports = spec.ports;
    let nodes = json!({ "podSelector": { "matchLabels": desired.id.labels() } });
    let members = json!({ "podSelector": desired.id.members_selector() });
    let operator = json!({
        "namespaceSelector": { "matchLabels": { NAMESPACE_LABEL: desired.operator.namespace } },
        "podSelector": { "matchLabels": { "app.kubernetes.io/name": MANAGER } },
    });
    let invalidation = json!({ "podSelector": { "matchLabels": desired.id.labels_of(INVALIDATION) } });
    // Nodes probe each other's client port.
    let clients: Vec<Value> = clients(spec).chain([nodes]).collect();
    let client_ports = std::iter::once(ports.client).chain(spec.origins.iter().map(|origin| origin.port));
    let ingress = json!([
        { "from": clients, "ports": client_ports.map(tcp).collect::<Vec<_>>() },
        { "from": [members, operator, invalidation], "ports": tcp_and_udp(ports.gossip_port()) },
        { "ports": [tcp(ports.http)] },
    ]);
    let urls = spec.origins.iter().flat_map(|origin| std::iter::once(&origin.url).chain(&origin.warm_caches)).cloned();
    let urls = urls.chain(desired.load_servers.iter().map(|server| format!("tcp://{server}")));
    let mut egress = to_nodes_and_dns(desired);
    if !desired.operator.forbids_egress {
        egress.extend(urls.flat_map(|url| to_url(&url, &desired.id.namespace)));
        egress.extend(spec.network.egress.rules.iter().map(|rule| json!(rule)));
    }
    let has_egress = spec.network.egress.enabled;
    let fields = json!({
        "podSelector": members["podSelector"],
        "policyTypes": if has_egress { vec!["Ingress", "Egress"] } else { vec!["Ingress"] },
        "ingress": ingress,
        "egress": has_egress.then_some(egress),
    });
    desired.id.manifest(Child::NetworkPolicy, &fields)
}

/// Renders the invalidation pod's policy. Egress is unrestricted, because the operator knows neither the database's
/// address nor the API server's.
pub fn of_invalidation(desired: &DesiredState<'_>) -> Value {
    let fields = json!({
        "podSelector": { "matchLabels": desired.id.labels_of(INVALIDATION) },
        "policyTypes": ["Ingress", "Egress"],
        "ingress": [{ "ports": [tcp(desired.cluster.spec.ports.http)] }],
        "egress": if desired.operator.forbids_egress { to_nodes_and_dns(desired) } else { vec![json!({})] },
    });
    desired.id.manifest(Child::InvalidationPolicy, &fields)
}

fn to_nodes_and_dns(desired: &DesiredState<'_>) -> Vec<Value> {
    let nodes = json!({ "to": [{ "podSelector": desired.id.members_selector() }] });
    std::iter::once(nodes).chain(DNS_PORTS.map(|port| json!({ "ports": tcp_and_udp(port) }))).collect()
}

fn clients(spec: &CacheClusterSpec) -> impl Iterator<Item = Value> {
    let same_namespace = spec.network.same_namespace.then(|| json!({ "podSelector": {} }));
    let service = &spec.service;
    let everybody = ["0.0.0.0/0", "::/0"].into_iter().filter(|_| service.source_ranges.is_empty());
    let ranges = service.source_ranges.iter().map(String::as_str).chain(everybody);
    let external = ranges.filter(|_| service.r#type != ServiceType::ClusterIP);
    let named = spec.network.clients.iter().map(|client| json!(client));
    same_namespace.into_iter().chain(named).chain(external.map(|range| json!({ "ipBlock": { "cidr": range } })))
}

/// Returns the egress rules for a URL. A policy can't match host names, so the URL's port is open to all addresses.
/// Policies also see the target port of a Service, which may differ. So if the host may be a Service, its whole
/// namespace is open.
fn to_url(url: &str, own_namespace: &str) -> Vec<Value> {
    // The nodes can't connect to such a URL either.
    let Ok(url) = url.parse::<Uri>() else { return Vec::new() };
    let host = url.host().unwrap_or_default().to_ascii_lowercase();
    let port = url.port_u16().map_or(if url.scheme_str() == Some("https") { 443 } else { 80 }, i32::from);
    let namespace = match host.split('.').collect::<Vec<_>>()[..] {
        [_] if !host.starts_with('[') => Some(own_namespace),
        [_, namespace] | [_, namespace, "svc", ..] => Some(namespace),
        _ => None,
    };
    let to_namespace = |name| json!({ "to": [{ "namespaceSelector": { "matchLabels": { NAMESPACE_LABEL: name } } }] });
    std::iter::once(json!({ "ports": [tcp(port)] })).chain(namespace.map(to_namespace)).collect()
}

fn tcp(port: i32) -> Value {
    json!({ "port": port, "protocol": "TCP" })
}

fn tcp_and_udp(port: i32) -> Value {
    json!([tcp(port), { "port": port, "protocol": "UDP" }])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_origin_opens_its_port_and_the_namespace_of_its_service() {
        for (url, port, namespace) in [
            ("https://api.example.com/v1?at=1:2", 443, None),
            ("http://catalog", 80, Some("own")),
            ("http://catalog.shop:8080/", 8080, Some("shop")),
            ("http://catalog.shop.svc.cluster.local", 80, Some("shop")),
            ("http://[2001:db8::1]", 80, None),
        ] {
            let rules = Value::from(to_url(url, "own"));
            assert_eq!(rules[0]["ports"][0]["port"], port, "{url}");
            assert_eq!(
                rules[1]["to"][0]["namespaceSelector"]["matchLabels"][NAMESPACE_LABEL].as_str(),
                namespace,
                "{url}"
            );
        }
    }

    #[test]
    fn credentials_in_a_url_do_not_affect_the_policy() {
        assert_eq!(to_url("http://app:top.secret@catalog:8080", "shop"), to_url("http://catalog:8080", "shop"));
    }
}
