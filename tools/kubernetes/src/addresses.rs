//! Names and addresses of nodes, pods and Services. They are constants, because a machine only has one such cluster.

/// A Kubernetes node. It owns the range `10.244.<index>.0/24`, and has the first address in it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Node {
    /// Starts at 1, because subnet 0 belongs to the control plane.
    index: u8,
    /// Value of the node's [`ZONE_LABEL`].
    pub(crate) zone: &'static str,
}

pub(crate) const ZONE_LABEL: &str = "topology.kubernetes.io/zone";

pub(crate) const NODES: [Node; 3] =
    [Node { index: 1, zone: "a" }, Node { index: 2, zone: "b" }, Node { index: 3, zone: "c" }];

/// Contains all addresses of pods, nodes and the control plane.
pub(crate) const POD_RANGE: &str = "10.244.0.0/16";
/// Contains the cluster addresses of all Services.
pub(crate) const SERVICE_RANGE: &str = "10.96.0.0/16";
/// The cluster address of Service `default/kubernetes`. Kubernetes gives it the first address of the range.
pub(crate) const KUBERNETES_SERVICE: &str = "10.96.0.1";
/// The cluster address of Service `kube-system/kube-dns`.
pub(crate) const DNS_SERVICE: &str = "10.96.0.10";
pub(crate) const CLUSTER_DOMAIN: &str = "cluster.local";

/// An address that only this machine and its pods can reach. The control plane listens there, so that its usual ports
/// are free whatever else runs on the machine.
pub const CONTROL_PLANE: &str = "10.244.0.1";
/// A bridge without ports. It only exists to have the address [`CONTROL_PLANE`].
pub(crate) const CONTROL_PLANE_BRIDGE: &str = "mizuya-cp";
/// Prefix of all our network links.
pub(crate) const LINK_PREFIX: &str = "mizuya-";

impl Node {
    pub(crate) fn named(name: &str) -> Option<Self> {
        NODES.into_iter().find(|node| node.name() == name)
    }

    /// As in `kubectl get nodes`.
    pub(crate) fn name(self) -> String {
        format!("node-{}", self.index)
    }

    /// The bridge of the node's pods.
    pub(crate) fn bridge(self) -> String {
        format!("{LINK_PREFIX}n{}", self.index)
    }

    /// The node's address. Its bridge has it, and the node's pods use it as their gateway.
    pub(crate) fn address(self) -> String {
        format!("10.244.{}.1", self.index)
    }

    pub(crate) fn pod_range(self) -> String {
        format!("10.244.{}.0/24", self.index)
    }
}
