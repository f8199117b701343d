//! Makes the cluster's changes to this machine, and reverts them.

pub(crate) mod access;
pub(crate) mod bridges;
pub(crate) mod cgroup;
pub(crate) mod daemon;
pub(crate) mod firewall;
pub(crate) mod mounts;
pub(crate) mod original_state;
pub(crate) mod packages;
pub(crate) mod sysctl;
