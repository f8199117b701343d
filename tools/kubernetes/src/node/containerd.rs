//! A node's containerd, with its own root, state and socket, and its pods' own bridge.

use crate::addresses::Node;
use crate::artifacts::images::PAUSE_IMAGE;
use crate::command;
use crate::folders::StateFolder;
use crate::host::daemon::Daemon;
use crate::host::packages::CNI_PLUGINS;
use crate::progress::wait_for;
use anyhow::Result;
use serde_json::json;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

const READY_LIMIT: Duration = Duration::from_secs(30);

/// The containerd of one node, running or not.
pub(crate) struct Containerd<'a> {
    state: &'a StateFolder,
    node: Node,
}

impl<'a> Containerd<'a> {
    pub(crate) fn new(state: &'a StateFolder, node: Node) -> Self {
        Self { state, node }
    }

    pub(crate) fn daemon(&self) -> Daemon<'a> {
        Daemon::new(self.state, format!("{}-containerd", self.node.name()))
    }

    /// Returns the socket that kubelet and ctr connect to.
    pub(crate) fn socket(&self) -> PathBuf {
        self.state.path(&format!("{}/containerd.sock", self.node.name()))
    }

    /// Starts containerd. Images from an earlier run are kept.
    pub(crate) fn start(&self) -> Result<()> {
        self.write_network()?;
        let config = self.state.write(&format!("{}/containerd.toml", self.node.name()), &self.config()?)?;
        let mut containerd = Command::new("containerd");
        containerd.arg("--config").arg(config);
        self.daemon().start(&containerd)
    }

    pub(crate) fn wait_until_ready(&self) -> Result<()> {
        let daemon = self.daemon();
        wait_for(&format!("{} to answer", daemon.name()), READY_LIMIT, || {
            daemon.check()?;
            Ok(command::output(self.ctr().arg("version")).ok())
        })
        .map(drop)
    }

    /// Imports an OCI archive, so that pods of this node can use its image.
    pub(crate) fn import(&self, archive: &Path) -> Result<()> {
        command::run(self.ctr().args(["images", "import"]).arg(archive))
    }

    /// Returns the sockets of this containerd's shims, from the `address` file in each bundle.
    pub(crate) fn shim_sockets(&self) -> Vec<PathBuf> {
        let bundles = self.state.path(&format!("{}/running/io.containerd.runtime.v2.task/k8s.io", self.node.name()));
        let bundles = std::fs::read_dir(bundles).into_iter().flatten().flatten();
        let addresses = bundles.filter_map(|bundle| std::fs::read_to_string(bundle.path().join("address")).ok());
        addresses.filter_map(|address| address.trim().strip_prefix("unix://").map(PathBuf::from)).collect()
    }

    fn ctr(&self) -> Command {
        let mut ctr = Command::new("ctr");
        ctr.arg("--address").arg(self.socket()).arg("--namespace=k8s.io");
        ctr
    }

    fn config(&self) -> Result<String> {
        let folder = |name| self.state.node_folder(self.node, name);
        let root = folder("images")?;
        let running = folder("running")?;
        let runc = folder("runc")?;
        let network = folder("network")?;
        Ok(format!(
            r#"version = 2
root = '{root}'
state = '{running}'
# Nodes don't need these; the last one would create /opt/containerd.
disabled_plugins = [
  "io.containerd.snapshotter.v1.aufs",
  "io.containerd.snapshotter.v1.btrfs",
  "io.containerd.snapshotter.v1.devmapper",
  "io.containerd.snapshotter.v1.zfs",
  "io.containerd.tracing.processor.v1.otlp",
  "io.containerd.internal.v1.tracing",
  "io.containerd.internal.v1.opt",
]

[grpc]
address = '{socket}'

# containerd 2 enables this plugin, and all nodes would compete for its one socket.
[plugins."io.containerd.nri.v1.nri"]
disable = true

[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "{PAUSE_IMAGE}"
# A machine that is itself a container may not lower a process's score.
restrict_oom_score_adj = true
netns_mounts_under_state_dir = true

[plugins."io.containerd.grpc.v1.cri".containerd]
default_runtime_name = "runc"

[plugins."io.containerd.grpc.v1.cri".containerd.runtimes.runc]
runtime_type = "io.containerd.runc.v2"

[plugins."io.containerd.grpc.v1.cri".containerd.runtimes.runc.options]
Root = '{runc}'

[plugins."io.containerd.grpc.v1.cri".cni]
bin_dir = "{CNI_PLUGINS}"
conf_dir = '{network}'
"#,
            root = root.display(),
            running = running.display(),
            runc = runc.display(),
            network = network.display(),
            socket = self.socket().display(),
        ))
    }

    /// Configures the network of pods without address translation: they see each other's real addresses, and can't
    /// reach anything outside this machine.
    fn write_network(&self) -> Result<()> {
        let leases = self.state.node_folder(self.node, "addresses")?;
        let network = json!({
            "cniVersion": "1.0.0",
            "name": format!("mizuya-{}", self.node.name()),
            "plugins": [
                {
                    "type": "bridge",
                    "bridge": self.node.bridge(),
                    "isGateway": true,
                    "hairpinMode": true,
                    "ipam": {
                        "type": "host-local",
                        "dataDir": leases,
                        "ranges": [[{ "subnet": self.node.pod_range() }]],
                        "routes": [{ "dst": "0.0.0.0/0" }],
                    },
                },
                { "type": "portmap", "capabilities": { "portMappings": true } },
            ],
        });
        self.state.write_json(&format!("{}/network/mizuya.conflist", self.node.name()), &network).map(drop)
    }
}
