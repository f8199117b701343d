//! The two daemons of each node.

pub(crate) mod containerd;
pub(crate) mod kubelet;
