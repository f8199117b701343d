//! All containers are below one cgroup, with a child for each node. So we find them even if their shims have crashed.

use super::daemon::kill_all;
use crate::addresses::Node;
use anyhow::{Context, Result};
use std::fs;
use std::path::{Path, PathBuf};

const MOUNT: &str = "/sys/fs/cgroup";
/// The parent of all our cgroups.
pub(crate) const ROOT: &str = "mizuya";
/// Containers may fork while their processes are being killed, so the kill is repeated up to this many times.
const KILL_ROUNDS: usize = 20;
/// Four times the default CPU weight, in cgroup v1 and v2. With the default, all containers together get only as much
/// as each kubelet or program of the control plane, and on a busy machine cache nodes miss their heartbeats.
const CPU_WEIGHTS: [(&str, &str); 2] = [("cpu.shares", "4096"), ("cpu.weight", "400")];

/// The cgroup of a node's containers.
pub(crate) fn of_node(node: Node) -> String {
    format!("/{ROOT}/{}", node.name())
}

/// Creates a node's cgroup. The kubelet creates one for each pod in it.
pub(crate) fn prepare(node: Node) -> Result<()> {
    let mut folders: Vec<PathBuf> = hierarchies().collect();
    for name in [ROOT.to_owned(), node.name()] {
        for folder in &mut folders {
            enable_controllers(folder);
            folder.push(&name);
            fs::create_dir_all(&folder).with_context(|| format!("can't create {}", folder.display()))?;
            copy_processors(folder)?;
        }
    }
    raise_cpu_weight()
}

fn raise_cpu_weight() -> Result<()> {
    for folder in existing() {
        for (file, weight) in CPU_WEIGHTS.into_iter().filter(|(file, _)| folder.join(file).exists()) {
            fs::write(folder.join(file), weight)
                .with_context(|| format!("can't set {file} of {}", folder.display()))?;
        }
    }
    Ok(())
}

/// Kills all containers of a node.
pub(crate) fn kill_node(node: Node) -> Result<()> {
    kill_below(&of_node(node)[1..])
}

/// Kills all containers.
pub(crate) fn kill_everything() -> Result<()> {
    kill_below(ROOT)
}

/// Removes the cgroups of this name and their children, if no process is in them.
pub(crate) fn remove(name: &str) {
    for folder in folders(name) {
        remove_folder(&folder);
    }
}

/// Our cgroups that exist, in any hierarchy.
pub(crate) fn existing() -> Vec<PathBuf> {
    folders(ROOT)
}

fn kill_below(name: &str) -> Result<()> {
    for _ in 0..KILL_ROUNDS {
        let mut pids: Vec<i32> = folders(name).iter().flat_map(|folder| processes(folder)).collect();
        pids.sort_unstable();
        pids.dedup();
        if pids.is_empty() {
            break;
        }
        kill_all(&pids)?;
    }
    Ok(())
}

/// The cgroup of that name in each hierarchy.
fn folders(name: &str) -> Vec<PathBuf> {
    hierarchies().map(|hierarchy| hierarchy.join(name)).filter(|folder| is_cgroup(folder)).collect()
}

/// The hierarchies of cgroup v1, or the only one of v2.
fn hierarchies() -> impl Iterator<Item = PathBuf> {
    let mount = PathBuf::from(MOUNT);
    let mounted = if is_cgroup(&mount) { vec![mount] } else { children(&mount) };
    // Some hierarchies have a second name, which is a link.
    mounted.into_iter().filter(|folder| is_cgroup(folder) && !folder.is_symlink())
}

fn is_cgroup(folder: &Path) -> bool {
    folder.join("cgroup.procs").exists()
}

/// In v2 a cgroup's children only have the controllers that it enables for them.
fn enable_controllers(folder: &Path) {
    let controllers = fs::read_to_string(folder.join("cgroup.controllers")).unwrap_or_default();
    for controller in controllers.split_whitespace() {
        // If kubelet needs a controller that can't be enabled, kubelet reports it.
        let _ = fs::write(folder.join("cgroup.subtree_control"), format!("+{controller}"));
    }
}

/// In v1 no process can enter a new cgroup until it has been given processors and memory nodes.
fn copy_processors(folder: &Path) -> Result<()> {
    for file in ["cpuset.cpus", "cpuset.mems"] {
        let parents = folder.parent().and_then(|parent| fs::read_to_string(parent.join(file)).ok());
        let own = fs::read_to_string(folder.join(file)).unwrap_or_default();
        if let Some(parents) = parents.filter(|_| own.trim().is_empty()) {
            fs::write(folder.join(file), parents)
                .with_context(|| format!("can't set {file} of {}", folder.display()))?;
        }
    }
    Ok(())
}

fn processes(folder: &Path) -> Vec<i32> {
    let own = fs::read_to_string(folder.join("cgroup.procs")).unwrap_or_default();
    let own = own.lines().filter_map(|line| line.parse().ok());
    own.chain(children(folder).iter().flat_map(|child| processes(child))).collect()
}

fn remove_folder(folder: &Path) {
    for child in children(folder) {
        remove_folder(&child);
    }
    // Cgroups that can't be removed are reported through `existing`.
    let _ = fs::remove_dir(folder);
}

fn children(folder: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(folder).into_iter().flatten().flatten();
    entries.map(|entry| entry.path()).filter(|path| path.is_dir()).collect()
}
