//! etcd, where the API server keeps all objects.

use crate::folders::StateFolder;
use crate::host::daemon::Daemon;
use anyhow::Result;
use std::process::Command;

pub(crate) const NAME: &str = "etcd";
/// Loopback only, because this etcd has no authentication. Another etcd may be running on the usual port.
pub(crate) const CLIENT_URL: &str = "http://127.0.0.1:23790";
const PEER_URL: &str = "http://127.0.0.1:23800";

pub(crate) fn start(state: &StateFolder) -> Result<()> {
    let mut etcd = Command::new("etcd");
    etcd.arg("--data-dir").arg(state.folder("etcd")?).args([
        "--name=mizuya",
        &format!("--listen-client-urls={CLIENT_URL}"),
        &format!("--advertise-client-urls={CLIENT_URL}"),
        &format!("--listen-peer-urls={PEER_URL}"),
        &format!("--initial-advertise-peer-urls={PEER_URL}"),
        &format!("--initial-cluster=mizuya={PEER_URL}"),
        // The cluster doesn't survive a reboot, so its data needn't either.
        "--unsafe-no-fsync",
        "--log-level=warn",
        "--logger=zap",
    ]);
    Daemon::new(state, NAME).start(&etcd)
}
