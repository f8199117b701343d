//! Records the machine's state before the cluster started, so that `down` can restore it.

use super::firewall;
use super::sysctl::{self, boot_id};
use crate::folders::{StateFolder, cache_folder};
use anyhow::{Context, Result, bail};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

/// Kernel settings that we, kubelet, kube-proxy or a network plugin change.
const SETTINGS: [&str; 12] = [
    "net/ipv4/ip_forward",
    "net/ipv4/conf/all/route_localnet",
    "net/bridge/bridge-nf-call-iptables",
    "net/netfilter/nf_conntrack_max",
    "net/netfilter/nf_conntrack_tcp_timeout_established",
    "net/netfilter/nf_conntrack_tcp_timeout_close_wait",
    "vm/overcommit_memory",
    "vm/panic_on_oom",
    "kernel/panic",
    "kernel/panic_on_oops",
    "kernel/keys/root_maxkeys",
    "kernel/keys/root_maxbytes",
];

/// Folders outside the state folder that containerd, kubelet, the network plugins and the controllers use. No option
/// moves them elsewhere.
const PATHS: [&str; 11] = [
    CONTAINER_LOGS,
    "/etc/cni",
    "/opt/cni",
    "/run/containerd",
    "/run/netns",
    "/usr/libexec/kubernetes",
    "/var/lib/cni",
    "/var/lib/containerd",
    "/var/lib/kubelet",
    "/var/log/pods",
    // Volumes of the storage class `standard`.
    "/tmp/hostpath_pv",
];
/// kubelet creates a link here for every container's log.
const CONTAINER_LOGS: &str = "/var/log/containers";

/// The machine's state before the cluster started.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct OriginalState {
    /// The state folder of the cluster for which this state was saved.
    root: PathBuf,
    boot_id: String,
    settings: BTreeMap<String, String>,
    /// The [`PATHS`] that did not exist.
    absent: BTreeSet<PathBuf>,
    chains: BTreeSet<String>,
}

impl OriginalState {
    /// Saves the machine's current state, before a cluster in `state` changes it.
    pub(crate) fn save(state: &StateFolder) -> Result<()> {
        let original = Self {
            root: state.root().to_owned(),
            boot_id: boot_id()?,
            settings: sysctl::get_all(&SETTINGS),
            absent: PATHS.iter().map(PathBuf::from).filter(|path| !path.exists()).collect(),
            chains: firewall::chains()?,
        };
        fs::write(Self::file()?, serde_json::to_string_pretty(&original)?).context("can't save the machine's state")
    }

    /// Loads the saved state. Empty if no cluster has saved one.
    pub(crate) fn load() -> Self {
        let saved = Self::file().ok().and_then(|file| fs::read_to_string(file).ok());
        saved.and_then(|saved| serde_json::from_str(&saved).ok()).unwrap_or_default()
    }

    /// Deletes the saved state, once everything is restored.
    pub(crate) fn delete() -> Result<()> {
        match fs::remove_file(Self::file()?) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => Err(error.into()),
            _ => Ok(()),
        }
    }

    /// Returns the path of the saved state. It is in the cache folder, because it is still needed if the state folder
    /// is lost.
    fn file() -> Result<PathBuf> {
        Ok(cache_folder()?.join("kubernetes/before.json"))
    }

    /// Fails when the machine has a cluster in another state folder: both would use the same addresses, links and
    /// rules.
    pub(crate) fn require_only_cluster(&self, state: &StateFolder) -> Result<()> {
        if self.root != state.root() && self.root.exists() {
            bail!(
                "there is a cluster in {0}, and a machine can only have one: use it, or remove it first, with \
                 MIZUYA_KUBERNETES_DIR={0}",
                self.root.display()
            );
        }
        Ok(())
    }

    /// The firewall chains that existed already.
    pub(crate) fn chains(&self) -> &BTreeSet<String> {
        &self.chains
    }

    pub(crate) fn restore_settings(&self) -> Result<()> {
        for (name, value) in self.changed_settings() {
            sysctl::set(name, value)?;
        }
        Ok(())
    }

    /// Removes what was created outside the state folder.
    pub(crate) fn remove_new_paths(&self, state: &StateFolder) -> Result<()> {
        for path in self.new_paths() {
            fs::remove_dir_all(path).with_context(|| format!("can't remove {}", path.display()))?;
        }
        // This folder stays if it existed before, but its links to our logs don't.
        for link in fs::read_dir(CONTAINER_LOGS).into_iter().flatten().flatten() {
            if fs::read_link(link.path()).is_ok_and(|target| target.starts_with(state.root())) {
                fs::remove_file(link.path())?;
            }
        }
        Ok(())
    }

    /// Describes everything that is not restored.
    pub(crate) fn differences(&self) -> Vec<String> {
        let settings = self.changed_settings().into_iter().map(|(name, value)| format!("{name} was {value}"));
        let paths = self.new_paths().into_iter().map(|path| format!("{} did not exist", path.display()));
        settings.chain(paths).collect()
    }

    fn changed_settings(&self) -> Vec<(&str, &str)> {
        // A reboot has already reset the kernel's settings.
        if boot_id().is_ok_and(|now| now != self.boot_id) {
            return Vec::new();
        }
        let changed = |(name, value): &(&String, &String)| sysctl::get(name).is_some_and(|now| now != **value);
        self.settings.iter().filter(changed).map(|(name, value)| (name.as_str(), value.as_str())).collect()
    }

    fn new_paths(&self) -> Vec<&Path> {
        self.absent.iter().map(PathBuf::as_path).filter(|path| path.exists()).collect()
    }
}
