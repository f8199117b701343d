//! kube-proxy. All nodes share one network namespace, so one kube-proxy writes the rules for all of them. It runs under
//! the first node's name, so a Service with `internalTrafficPolicy: Local` only reaches that node's pods.

use super::ControlPlane;
use crate::addresses::{CONTROL_PLANE, NODES, POD_RANGE, ZONE_LABEL};
use crate::artifacts::go_modules::KUBERNETES;
use crate::host::daemon::Daemon;
use crate::kubectl::Kubectl;
use anyhow::Result;
use serde_json::json;
use std::process::Command;

pub(crate) const NAME: &str = "kube-proxy";

pub(crate) fn start(control_plane: &ControlPlane<'_>) -> Result<()> {
    let state = control_plane.state;
    let kubeconfig = control_plane.kubeconfig_for(NAME, "system:kube-proxy")?;
    let settings = json!({
        "apiVersion": "kubeproxy.config.k8s.io/v1alpha1",
        "kind": "KubeProxyConfiguration",
        "mode": "iptables",
        "bindAddress": CONTROL_PLANE,
        "healthzBindAddress": format!("{CONTROL_PLANE}:10256"),
        "metricsBindAddress": format!("{CONTROL_PLANE}:10249"),
        "hostnameOverride": NODES[0].name(),
        "clusterCIDR": POD_RANGE,
        "clientConnection": { "kubeconfig": kubeconfig },
        // Node ports are open on node addresses only, which can't be reached from outside this machine.
        "nodePortAddresses": [POD_RANGE],
        "iptables": { "localhostNodePorts": false },
        // Zero keeps the machine's own limits.
        "conntrack": { "maxPerCore": 0, "tcpEstablishedTimeout": "0s", "tcpCloseWaitTimeout": "0s" },
    });
    let settings = state.write_json("kube-proxy.json", &settings)?;
    let mut proxy = Command::new(KUBERNETES.programs()?.join(NAME));
    proxy.arg("--config").arg(settings);
    Daemon::new(state, NAME).start(&proxy)
}

/// Removes the zone label of kube-proxy's node and sets it again. Call this once Services work.
///
/// kube-proxy 1.34 watches the label before it registers the handler for it. If the first event arrives in between,
/// kube-proxy ignores `trafficDistribution` until the label changes.
pub(crate) fn repeat_zone(kubectl: &Kubectl<'_>) -> Result<()> {
    for change in [format!("{ZONE_LABEL}-"), format!("{ZONE_LABEL}={}", NODES[0].zone)] {
        kubectl.output(&["label", "node", &NODES[0].name(), &change])?;
    }
    Ok(())
}
