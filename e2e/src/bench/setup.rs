//! A way to deploy a cache and to connect to it: one row of a comparison.

use super::{
    server_kind::ServerKind,
    workload::{CLUSTER_CONNECTIONS, COPIES, Request, Workload},
};
use mizuya_settings::ReadFrom;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Setup {
    pub(super) kind: ServerKind,
    /// Mizuya's nodes, or the primaries of other servers.
    pub(super) nodes: usize,
    pub(super) client: Client,
    /// Mizuya's replication factor, or the number of servers behind `ServerKind::HaProxy`.
    pub(super) copies: usize,
    pub(super) read_from: ReadFrom,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Client {
    /// Sends every command to one address. Its connections to Mizuya are spread over all nodes, as a Service would do.
    Plain,
    /// As `Plain`, but all connections go to the same node, which then forwards larger batches.
    OneNode,
    /// Connects to the node or proxy in its own zone, as with `service.trafficDistribution`.
    SameZone,
    /// Knows the hash slots, and sends each command to the primary of its key.
    Cluster,
}

impl Setup {
    pub(super) const fn plain(kind: ServerKind, nodes: usize) -> Self {
        Self { kind, nodes, client: Client::Plain, copies: COPIES, read_from: ReadFrom::Primary }
    }

    pub(super) const fn through_one_node(kind: ServerKind, nodes: usize) -> Self {
        Self { client: Client::OneNode, ..Self::plain(kind, nodes) }
    }

    pub(super) const fn cluster(kind: ServerKind, nodes: usize) -> Self {
        Self { client: Client::Cluster, ..Self::plain(kind, nodes) }
    }

    pub(super) const fn in_same_zone(kind: ServerKind, nodes: usize) -> Self {
        Self { client: Client::SameZone, ..Self::plain(kind, nodes) }
    }

    pub(super) const fn with_copies(self, copies: usize) -> Self {
        Self { copies, ..self }
    }

    pub(super) const fn nearest(self) -> Self {
        Self { read_from: ReadFrom::Nearest, ..self }
    }

    /// Whether both setups can share one server, because only the client differs. Never true for Redis and Valkey,
    /// which need cluster mode for cluster clients.
    pub(super) fn has_same_server(self, other: Self) -> bool {
        let serves_all_clients = matches!(self.kind, ServerKind::Mizuya | ServerKind::MizuyaBefore);
        serves_all_clients && Self { client: self.client, ..other } == self
    }

    /// Whether a table divides this setup of Mizuya by `other`.
    pub(super) fn is_compared_with(self, other: Self) -> bool {
        match other.kind {
            ServerKind::MizuyaBefore => Self { kind: self.kind, ..other } == self,
            ServerKind::HaProxy | ServerKind::Twemproxy => self.client != Client::Cluster,
            ServerKind::Valkey | ServerKind::Redis => self.client == other.client,
            _ => false,
        }
    }

    pub(super) fn workload(self, request: Request, pipeline: usize) -> Workload {
        Workload {
            nodes: self.nodes,
            copies: self.copies,
            read_from: self.read_from,
            connections: CLUSTER_CONNECTIONS,
            knows_slots: self.client == Client::Cluster,
            ..Workload::short(request, pipeline)
        }
    }

    pub(super) fn label(self) -> String {
        let title = self.kind.title();
        let nodes = self.nodes;
        let backend = || ServerKind::proxy_backend().title();
        let replication = match (self.copies, self.read_from) {
            (COPIES, ReadFrom::Primary) => String::new(),
            (copies, ReadFrom::Primary) => format!(", factor {copies}"),
            (copies, ReadFrom::Nearest) => format!(", factor {copies}, nearest"),
        };
        let replicas = if self.copies == 2 { "1 replica".to_owned() } else { format!("{} replicas", self.copies - 1) };
        match (self.kind, self.client) {
            (ServerKind::HaProxy, Client::SameZone) => {
                format!("{title} in each zone + {}, 1 primary, {replicas}", backend())
            }
            (ServerKind::HaProxy, _) => format!("{title} + {}, 1 primary, {replicas}", backend()),
            (ServerKind::Twemproxy, _) => format!("{title} + {}, {nodes} primaries, {nodes} replicas", backend()),
            (ServerKind::Redis | ServerKind::Valkey, Client::Cluster) => {
                format!("{title} Cluster, {nodes} primaries, {nodes} replicas, cluster client")
            }
            (_, Client::Cluster) => format!("{title}, {nodes} nodes, cluster client"),
            (_, Client::OneNode) => format!("{title}, {nodes} nodes, all connections to one node"),
            (_, Client::SameZone) => format!("{title}, {nodes} nodes, same zone{replication}"),
            (_, Client::Plain) if nodes == 1 => format!("{title}, 1 node"),
            (_, Client::Plain) => format!("{title}, {nodes} nodes, one address{replication}"),
        }
    }
}
