//! A node's kubelet.

use crate::addresses::{CLUSTER_DOMAIN, DNS_SERVICE, Node, ZONE_LABEL};
use crate::artifacts::go_modules::KUBERNETES;
use crate::control_plane::certificates::{Authority, User};
use crate::control_plane::kubeconfig;
use crate::folders::StateFolder;
use crate::host::cgroup;
use crate::host::daemon::Daemon;
use crate::node::containerd::Containerd;
use crate::progress::wait_for;
use anyhow::Result;
use serde_json::{Value, json};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

/// Every kubelet replaces this socket when it starts, whatever its `--root-dir` is. If two do that at the same time,
/// one of them exits.
const SHARED_SOCKET: &str = "/var/lib/kubelet/device-plugins/kubelet.sock";
/// How long a kubelet may take to create that socket.
const START_LIMIT: Duration = Duration::from_mins(2);

/// The kubelet of one node, running or not.
pub(crate) struct Kubelet<'a> {
    state: &'a StateFolder,
    node: Node,
}

impl<'a> Kubelet<'a> {
    pub(crate) fn new(state: &'a StateFolder, node: Node) -> Self {
        Self { state, node }
    }

    pub(crate) fn daemon(&self) -> Daemon<'a> {
        Daemon::new(self.state, self.name())
    }

    /// Creates its certificate and settings, which [`Self::start`] needs.
    pub(crate) fn prepare(&self, authority: &Authority<'_>) -> Result<()> {
        let user = format!("system:node:{}", self.node.name());
        let identity = authority.client(&self.name(), User { name: &user, group: Some("system:nodes") })?;
        kubeconfig::write(self.state, &self.kubeconfig_file(), &authority.files.certificate, &identity)?;
        let settings = self.settings(&authority.files.certificate)?;
        self.state.write_json(&self.settings_file(), &settings).map(drop)
    }

    /// Starts the kubelet unless it is running, and waits until the next one can start.
    pub(crate) fn start(&self) -> Result<()> {
        let daemon = self.daemon();
        if daemon.pid().is_some() {
            return Ok(());
        }
        let Self { state, node } = *self;
        cgroup::prepare(node)?;
        let mut kubelet = Command::new(KUBERNETES.programs()?.join("kubelet"));
        kubelet
            .arg("--config")
            .arg(state.path(&self.settings_file()))
            .arg("--kubeconfig")
            .arg(state.path(&self.kubeconfig_file()))
            .arg("--root-dir")
            .arg(state.node_folder(node, "kubelet")?)
            .arg("--cert-dir")
            .arg(state.node_folder(node, "kubelet/pki")?)
            .args([
                format!("--hostname-override={}", node.name()),
                format!("--node-ip={}", node.address()),
                format!("--node-labels={ZONE_LABEL}={}", node.zone),
            ]);
        // The socket is missing before the first kubelet starts.
        let _ = std::fs::remove_file(SHARED_SOCKET);
        daemon.start(&kubelet)?;
        wait_for(&format!("{} to create {SHARED_SOCKET}", daemon.name()), START_LIMIT, || {
            daemon.check()?;
            Ok(Path::new(SHARED_SOCKET).exists().then_some(()))
        })
    }

    fn name(&self) -> String {
        format!("{}-kubelet", self.node.name())
    }

    fn kubeconfig_file(&self) -> String {
        format!("kubeconfigs/{}", self.name())
    }

    fn settings_file(&self) -> String {
        format!("{}/kubelet.json", self.node.name())
    }

    fn settings(&self, authority: &Path) -> Result<Value> {
        // Pods get this file's content besides the cluster's DNS settings. It is empty, to keep this machine's settings
        // out.
        let resolver = self.state.write("resolv.conf", "")?;
        Ok(json!({
            "apiVersion": "kubelet.config.k8s.io/v1beta1",
            "kind": "KubeletConfiguration",
            // Each kubelet listens on its node's own address, so all of them can use the usual ports.
            "address": self.node.address(),
            "healthzBindAddress": self.node.address(),
            "authentication": { "anonymous": { "enabled": false }, "x509": { "clientCAFile": authority } },
            "authorization": { "mode": "Webhook" },
            "clusterDNS": [DNS_SERVICE],
            "clusterDomain": CLUSTER_DOMAIN,
            "resolvConf": resolver,
            "containerRuntimeEndpoint": format!("unix://{}", Containerd::new(self.state, self.node).socket().display()),
            "podLogsDir": self.state.node_folder(self.node, "pod-logs")?,
            "volumePluginDir": self.state.node_folder(self.node, "volume-plugins")?,
            "cgroupDriver": "cgroupfs",
            // Without its own cgroup root, a kubelet would remove the other kubelets' pods as orphans.
            "cgroupRoot": cgroup::of_node(self.node),
            // The nodes share one machine, so none may reserve it or evict pods because of what the others use.
            "enforceNodeAllocatable": [],
            "failCgroupV1": false,
            "failSwapOn": false,
            "evictionHard": {},
            "oomScoreAdj": 0,
            // Loaded images can't be pulled again, so kubelet must never delete them.
            "imageGCHighThresholdPercent": 100,
            "maxPods": 110,
            // Tests start many pods at the same time.
            "serializeImagePulls": false,
            "kubeAPIQPS": 200,
            "kubeAPIBurst": 400,
            "eventRecordQPS": 0,
        }))
    }
}
