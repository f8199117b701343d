//! Health checks of the cluster.

use crate::addons::dns;
use crate::addresses::{NODES, Node};
use crate::artifacts::go_modules::{COREDNS, KUBERNETES, PAUSE};
use crate::control_plane;
use crate::folders::StateFolder;
use crate::host::daemon::Daemon;
use crate::host::sysctl::boot_id;
use crate::kubectl::Kubectl;
use crate::node::containerd::Containerd;
use crate::node::kubelet::Kubelet;
use crate::progress::wait_for;
use anyhow::{Result, bail};
use std::time::Duration;

/// How long a healthy cluster may take to answer while the machine is busy.
const CHECK_LIMIT: Duration = Duration::from_secs(15);
const NODES_LIMIT: Duration = Duration::from_mins(2);
const DNS_LIMIT: Duration = Duration::from_secs(90);
/// Written when a cluster has started completely. Holds the boot id and the paths of the cluster's programs.
const VERSIONS_FILE: &str = "made-of";

/// Fails with the reason if any part of the cluster is missing or not ready.
pub(crate) fn check(state: &StateFolder) -> Result<()> {
    let Ok(noted) = std::fs::read_to_string(state.path(VERSIONS_FILE)) else {
        bail!("its start was never completed");
    };
    if noted != versions()? {
        bail!("it was started before a reboot, or with other versions");
    }
    check_daemons(state)?;
    let kubectl = Kubectl::new(state);
    wait_for("nodes and DNS to be ready", CHECK_LIMIT, || {
        let nodes_ready = unready_nodes(&kubectl).is_ok_and(|nodes| nodes.is_empty());
        Ok((nodes_ready && dns::ready_replicas(&kubectl).is_ok_and(|pods| pods > 0)).then_some(()))
    })
}

/// Records that the cluster has started completely, for later calls of [`check`].
pub(crate) fn note_complete(state: &StateFolder) -> Result<()> {
    state.write(VERSIONS_FILE, &versions()?).map(drop)
}

pub(crate) fn wait_for_nodes(state: &StateFolder) -> Result<()> {
    wait_for("all nodes to be ready", NODES_LIMIT, || {
        check_daemons(state)?;
        Ok(unready_nodes(&Kubectl::new(state))?.is_empty().then_some(()))
    })
}

pub(crate) fn wait_for_dns(state: &StateFolder) -> Result<()> {
    wait_for("cluster DNS to be ready", DNS_LIMIT, || {
        check_daemons(state)?;
        Ok((dns::ready_replicas(&Kubectl::new(state))? == dns::REPLICAS).then_some(()))
    })
}

/// The control plane's daemons, then each node's.
pub(crate) fn daemons(state: &StateFolder) -> Vec<Daemon<'_>> {
    let control_plane = control_plane::DAEMONS.map(|name| Daemon::new(state, name));
    let nodes = NODES.map(|node| [Containerd::new(state, node).daemon(), Kubelet::new(state, node).daemon()]);
    control_plane.into_iter().chain(nodes.into_iter().flatten()).collect()
}

/// The names of nodes that are not ready, or have not registered yet.
pub(crate) fn unready_nodes(kubectl: &Kubectl<'_>) -> Result<Vec<String>> {
    let columns = "jsonpath={range .items[*]}{.metadata.name}={.status.conditions[?(@.type==\"Ready\")].status} {end}";
    let ready = kubectl.output(&["get", "nodes", "-o", columns])?;
    let is_ready = |name: &String| ready.split(' ').any(|one| one.strip_suffix("=True") == Some(name));
    Ok(NODES.into_iter().map(Node::name).filter(|name| !is_ready(name)).collect())
}

/// Fails if a daemon has exited, with the tail of its log.
fn check_daemons(state: &StateFolder) -> Result<()> {
    daemons(state).iter().try_for_each(Daemon::check)
}

fn versions() -> Result<String> {
    let mut versions = vec![boot_id()?];
    for module in [KUBERNETES, COREDNS, PAUSE] {
        versions.push(module.programs()?.display().to_string());
    }
    Ok(versions.join("\n"))
}
