//! The removal of a cluster, whether it is healthy, broken or half started.

use crate::addresses::{NODES, POD_RANGE, SERVICE_RANGE};
use crate::command;
use crate::folders::StateFolder;
use crate::host::daemon::{kill_all, marked};
use crate::host::original_state::OriginalState;
use crate::host::{access, bridges, cgroup, firewall, mounts};
use crate::node::containerd::Containerd;
use anyhow::{Context, Result};
use std::fs;
use std::process::Command;

/// Removes the cluster and returns a description of everything that is still there.
pub(crate) fn down(state: &StateFolder) -> Result<Vec<String>> {
    access::require_root()?;
    let _lock = access::lock()?;
    let original = OriginalState::load();
    original.require_only_cluster(state)?;
    clean(state)?;
    let left = leftovers(state, &original);
    if left.is_empty() {
        eprintln!("nothing of the cluster is left");
    }
    Ok(left)
}

/// Removes the cluster like [`down`], but doesn't report leftovers. The caller must hold the lock.
pub(crate) fn clean(state: &StateFolder) -> Result<()> {
    let original = OriginalState::load();
    // Kubelets, containerds and shims have our marker variable in their environment. They would start new processes, so
    // they are killed first, in several rounds because one may be starting another at that moment.
    for _ in 0..3 {
        kill_all(&marked(state))?;
    }
    cgroup::kill_everything()?;
    let rules_are_ours = state.exists() || !bridges::existing().is_empty();
    mounts::remove_below(state.root())?;
    bridges::remove()?;
    if rules_are_ours {
        firewall::remove(original.chains())?;
    }
    forget_connections();
    original.restore_settings()?;
    remove_shim_sockets(state);
    original.remove_new_paths(state)?;
    cgroup::remove(cgroup::ROOT);
    if state.exists() {
        fs::remove_dir_all(state.root()).with_context(|| format!("can't remove {}", state.root().display()))?;
    }
    OriginalState::delete()
}

fn leftovers(state: &StateFolder, original: &OriginalState) -> Vec<String> {
    let mut left = original.differences();
    left.extend(marked(state).iter().map(|pid| format!("process {pid}")));
    left.extend(cgroup::existing().iter().map(|folder| format!("cgroup {}", folder.display())));
    left.extend(mounts::below(state.root()).iter().map(|point| format!("mount {}", point.display())));
    left.extend(bridges::existing().iter().map(|link| format!("link {link}")));
    let chains = firewall::chains().unwrap_or_default();
    left.extend(chains.difference(original.chains()).map(|chain| format!("firewall chain {chain}")));
    if state.exists() {
        left.push(format!("folder {}", state.root().display()));
    }
    left
}

/// Flushes conntrack entries. The next cluster has the same addresses, and a leftover NAT entry would lead to a pod of
/// this cluster.
fn forget_connections() {
    for (side, range) in [("--orig-src", POD_RANGE), ("--orig-dst", POD_RANGE), ("--orig-dst", SERVICE_RANGE)] {
        // conntrack fails when there is nothing to delete.
        let _ = command::run(Command::new("conntrack").args(["--delete", side, range]));
    }
}

/// The sockets of shims are in a folder that they share with any other containerd of the machine.
fn remove_shim_sockets(state: &StateFolder) {
    for socket in NODES.into_iter().flat_map(|node| Containerd::new(state, node).shim_sockets()) {
        let _ = fs::remove_file(socket);
    }
}
