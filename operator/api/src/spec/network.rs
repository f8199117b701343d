//! Ports, the clients' Service and the NetworkPolicy.

use std::collections::BTreeMap;

use k8s_openapi::api::networking::v1::{NetworkPolicyEgressRule, NetworkPolicyPeer};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Ports that the nodes listen on.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct Ports {
    /// TCP port for Redis clients, from 1024 to 65533. The nodes gossip (UDP) and replicate (TCP) on this port + 2.
    pub client: i32,
    /// TCP port for health checks, metrics and statistics, from 1024 to 65535.
    pub http: i32,
}

impl Default for Ports {
    fn default() -> Self {
        Self {
            client: i32::from(mizuya_settings::DEFAULT_CLIENT_PORT),
            http: i32::from(mizuya_settings::DEFAULT_HTTP_PORT),
        }
    }
}

impl Ports {
    /// Returns the port for gossip (UDP) and peer connections (TCP).
    pub fn gossip_port(self) -> i32 {
        self.client + i32::from(mizuya_settings::GOSSIP_PORT_OFFSET)
    }
}

/// The Service that clients connect to.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct Service {
    /// `ClusterIP` serves clients inside the Kubernetes cluster. `NodePort` and `LoadBalancer` also serve external
    /// clients, and require `auth`, client certificates or `sourceRanges`. With `origins`, they always require
    /// `sourceRanges`.
    pub r#type: ServiceType,
    /// Service port for Redis clients, such as 6379. The default is `ports.client`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub port: Option<i32>,
    /// Presents the cache as a Redis Cluster in `INFO`, `HELLO` and `CLUSTER`. Clients in cluster mode need this, and
    /// can then send commands directly to the primaries. Clients that detect the mode, such as rueidis and
    /// StackExchange.Redis, then refuse commands with keys in several hash slots, and databases other than 0. If false,
    /// the cache looks like a single Redis. Olric clients are not affected.
    pub redis_cluster: bool,
    /// The external `host:port` of this Service, such as `cache.example.com:3320`. With `redisCluster`, clients outside
    /// `podNetworks` are given this address for all slots; if unset, they keep their host and use `port`. Olric clients
    /// are always given this address; if unset, the Service's DNS name.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 259), regex(pattern = r"^([A-Za-z0-9._-]+|\[[0-9A-Fa-f:.]+\]):[1-9][0-9]{0,4}$"))]
    pub announce: Option<String>,
    /// CIDRs from which pods are directly reachable, such as `10.244.0.0/16`. Redis Cluster clients in them are given
    /// the DNS name of every pod; with `[]` no client is. The default is the /16 (IPv6: /56) around the pod's own
    /// address; set the field if that range also contains hosts other than pods. Only with `redisCluster`.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 64), inner(length(max = 43), regex(pattern = r"^[0-9a-fA-F.:]+/[0-9]{1,3}$")))]
    pub pod_networks: Option<Vec<String>>,
    /// Annotations of the Service, such as those that configure a cloud's load balancer.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub annotations: BTreeMap<String, String>,
    /// External CIDRs that may connect, such as `203.0.113.0/24`. Only for `NodePort` and `LoadBalancer`. If empty, all
    /// addresses may connect.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub source_ranges: Vec<String>,
    /// As in a Service. Only for `NodePort` and `LoadBalancer`. The default is `Local`, because `Cluster` hides a
    /// client's address from the NetworkPolicy.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub external_traffic_policy: Option<ExternalTrafficPolicy>,
    /// As in a Service. Only for `LoadBalancer`. Kubernetes allows changing it only together with `type`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub load_balancer_class: Option<String>,
    /// As in a Service. `PreferDualStack` or `RequireDualStack` give the Service an IPv4 and an IPv6 address.
    pub ip_family_policy: IpFamilyPolicy,
    /// Routes each new connection to a pod near the client.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub traffic_distribution: Option<TrafficDistribution>,
}

/// Routes each new connection to a pod near the client, if one is ready. `PreferSameZone`, or its older name
/// `PreferClose`, prefers the client's zone, and needs Kubernetes 1.31. `PreferSameNode` prefers the client's
/// Kubernetes node, and needs 1.34. If unset, connections are spread over all pods. Leave it unset if most clients are
/// in one zone, because that zone's pods would get all their connections.
// For an optional enum, the CRD shows the type's doc comment instead of the field's.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum TrafficDistribution {
    /// Pods in the client's zone.
    PreferSameZone,
    /// The older name of `PreferSameZone`.
    PreferClose,
    /// Pods on the client's Kubernetes node, and otherwise those in its zone.
    PreferSameNode,
}

/// How a Service is exposed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum ServiceType {
    /// Reachable inside the Kubernetes cluster only.
    #[default]
    ClusterIP,
    /// Also on a port of each Kubernetes node.
    NodePort,
    /// Also through a load balancer.
    LoadBalancer,
}

/// As in a Service. Only for `NodePort` and `LoadBalancer`. The default is `Local`, because `Cluster` hides a client's
/// address from the NetworkPolicy.
// For an optional enum, the CRD shows the type's doc comment instead of the field's.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum ExternalTrafficPolicy {
    /// Only pods on that Kubernetes node.
    #[default]
    Local,
    /// Any pod of the cache.
    Cluster,
}

/// The IP families of a Service.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum IpFamilyPolicy {
    /// The primary IP family of the Kubernetes cluster.
    #[default]
    SingleStack,
    /// IPv4 and IPv6, if the Kubernetes cluster supports both.
    PreferDualStack,
    /// IPv4 and IPv6.
    RequireDualStack,
}

/// NetworkPolicy settings. They take effect only with a network plugin that enforces policies.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct Network {
    /// Whether the operator creates NetworkPolicies. They allow the traffic that the cache needs, even in a
    /// default-deny namespace, and deny all other traffic of its pods. `ports.http` stays open to all, and the
    /// invalidation pod may connect anywhere.
    pub policy: bool,
    /// Whether all pods in the cache's namespace can connect to the client port and the ports of `origins`.
    pub same_namespace: bool,
    /// Additional pods, namespaces or CIDRs that may connect, as `from` in a NetworkPolicy.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub clients: Vec<NetworkPolicyPeer>,
    /// The connections that the nodes' pods may open.
    pub egress: Egress,
}

impl Default for Network {
    fn default() -> Self {
        Self { policy: true, same_namespace: true, clients: Vec::new(), egress: Egress::default() }
    }
}

/// The egress part of the nodes' NetworkPolicy.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct Egress {
    /// Whether the policy covers egress. It allows the cache's nodes, DNS on the ports 53 and 5353, the servers of
    /// `origins` and `postgres.loads`, and `rules`. If false, only your own policies restrict egress.
    pub enabled: bool,
    /// Additional rules, as `egress` in a NetworkPolicy. The injected proxy of a service mesh needs one for its control
    /// plane.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub rules: Vec<NetworkPolicyEgressRule>,
}

impl Default for Egress {
    fn default() -> Self {
        Self { enabled: true, rules: Vec::new() }
    }
}
