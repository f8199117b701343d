//! Injects faults into the local cluster, and ends them. Nodes are named as in `kubectl get nodes`.

use crate::addresses::{NODES, Node};
use crate::cluster::Cluster;
use crate::folders::StateFolder;
use crate::host::cgroup;
use crate::host::daemon::{kill_all, marked_with_argument};
use crate::host::firewall::{LOST_CHAIN, PARTITION_CHAIN, change};
use crate::node::containerd::Containerd;
use crate::node::kubelet::Kubelet;
use anyhow::{Context, Result, bail};
use std::net::Ipv4Addr;
use std::time::Duration;

const STOP_GRACE: Duration = Duration::from_secs(10);

/// Stops a node's kubelet. Its pods keep running, but are not probed or restarted, and their status is not updated.
pub fn stop_kubelet(node: &str) -> Result<()> {
    Kubelet::new(&existing_cluster()?, node_named(node)?).daemon().stop(STOP_GRACE)
}

/// Starts a kubelet that [`stop_kubelet`] stopped.
pub fn start_kubelet(node: &str) -> Result<()> {
    let state = existing_cluster()?;
    let node = node_named(node)?;
    Kubelet::new(&state, node).start()
}

/// Kills a node as a power failure does: no process gets a signal that it could handle, and no pod address answers.
pub fn kill_node(node: &str) -> Result<()> {
    let state = existing_cluster()?;
    let node = node_named(node)?;
    let containerd = Containerd::new(&state, node);
    cut_off(node)?;
    Kubelet::new(&state, node).daemon().kill()?;
    containerd.daemon().kill()?;
    // A shim has its containerd's socket as an argument, which identifies the shims of this node.
    kill_all(&marked_with_argument(&state, &containerd.socket().display().to_string()))?;
    cgroup::kill_node(node)
}

/// Starts a node after [`kill_node`]. Its containers are lost; kubelet starts new ones for the pods that are still
/// assigned to the node.
pub fn start_node(node: &str) -> Result<()> {
    let state = existing_cluster()?;
    let node = node_named(node)?;
    let containerd = Containerd::new(&state, node);
    reconnect(node);
    containerd.start()?;
    containerd.wait_until_ready()?;
    Kubelet::new(&state, node).start()
}

/// Drops all packets between two pod addresses, in both directions and also those of open connections.
pub fn partition(one: Ipv4Addr, other: Ipv4Addr) -> Result<()> {
    drop_packets(one, other, "all")?;
    drop_packets(other, one, "all")
}

/// Drops the packets of a protocol, such as `tcp`, from one pod address to another.
pub fn drop_packets(from: Ipv4Addr, to: Ipv4Addr, protocol: &str) -> Result<()> {
    existing_cluster()?;
    let from = from.to_string();
    let to = to.to_string();
    change(&["-A", PARTITION_CHAIN, "-s", &from, "-d", &to, "-p", protocol, "-j", "DROP"])
}

/// Ends every [`partition`] and [`drop_packets`].
pub fn heal_partitions() -> Result<()> {
    existing_cluster()?;
    change(&["-F", PARTITION_CHAIN])
}

/// Drops packets to a lost node's pods. Otherwise this machine would refuse connections to them, whereas a dead machine
/// stays silent.
fn cut_off(node: Node) -> Result<()> {
    let range = node.pod_range();
    change(&["-A", LOST_CHAIN, "-s", &range, "-j", "DROP"])?;
    change(&["-A", LOST_CHAIN, "-d", &range, "-j", "DROP"])
}

/// Undoes [`cut_off`], however often it was done.
fn reconnect(node: Node) {
    let range = node.pod_range();
    for side in ["-s", "-d"] {
        while change(&["-D", LOST_CHAIN, side, &range, "-j", "DROP"]).is_ok() {}
    }
}

fn node_named(name: &str) -> Result<Node> {
    let known = NODES.map(Node::name).join(", ");
    Node::named(name).with_context(|| format!("there is no node {name:?}; the nodes are {known}"))
}

fn existing_cluster() -> Result<StateFolder> {
    Cluster::require_local("injecting faults")?;
    let state = StateFolder::from_environment()?;
    if !state.exists() {
        bail!("there is no cluster; `up` creates one");
    }
    Ok(state)
}
