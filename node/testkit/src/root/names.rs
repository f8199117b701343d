//! Host names for nodes, without a change to this machine's `/etc/hosts`.

use std::{fs, net::UdpSocket, path::PathBuf, process::Command};

use crate::{network::Network, process::node_program};

/// A hosts file, and a DNS server that never answers.
pub(crate) struct NameService {
    folder: PathBuf,
    _silent: UdpSocket,
}

impl NameService {
    pub(crate) fn new(network: &Network) -> Self {
        let folder = network.folder().to_owned();
        let server = network.ip(53);
        let hosts: Vec<_> = network.members().map(|(name, ip)| format!("{ip} {name}")).collect();
        fs::write(folder.join("hosts"), hosts.join("\n")).unwrap();
        fs::write(folder.join("resolv.conf"), format!("nameserver {server}\n")).unwrap();
        Self { folder, _silent: UdpSocket::bind((server, 53)).expect("host names need root") }
    }

    /// Returns a command for a node that resolves names here.
    pub(crate) fn node(&self) -> Command {
        let script = r#"mount --bind hosts /etc/hosts && mount --bind resolv.conf /etc/resolv.conf && exec "$0" "$@""#;
        let mut command = Command::new("unshare");
        command.current_dir(&self.folder).args(["--mount", "sh", "-c", script]).arg(node_program());
        command
    }

    pub(crate) fn lose(&self) {
        fs::write(self.folder.join("hosts"), "").unwrap();
    }
}
