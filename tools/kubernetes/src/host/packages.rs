//! The Debian packages that the cluster needs on this machine.

use crate::command;
use crate::folders::source_tree;
use anyhow::{Context, Result, bail, ensure};
use std::process::Command;

/// Each program that we need, and its package.
const PROGRAMS: [(&str, &str); 9] = [
    ("containerd", "containerd"),
    ("ctr", "containerd"),
    ("runc", "runc"),
    ("etcd", "etcd-server"),
    ("iptables-restore", "iptables"),
    ("conntrack", "conntrack"),
    ("ipset", "ipset"),
    ("buildah", "buildah"),
    ("ip", "iproute2"),
];
/// Network plugins. They are programs, but not on the PATH.
pub(crate) const CNI_PLUGINS: &str = "/usr/lib/cni";
const CNI_PACKAGE: &str = "containernetworking-plugins";
/// Packages, and the services that they start by themselves under systemd. We start our own daemons instead.
const SERVICES: [(&str, &str); 2] = [("containerd", "containerd"), ("etcd-server", "etcd")];

/// Installs missing packages and stops the services that they start.
pub(crate) fn install_missing() -> Result<()> {
    if !command::is_installed("go") {
        bail!("the cluster's programs are built from Go modules: install Go 1.27 or newer and put it on the PATH");
    }
    let mut missing = missing(&PROGRAMS);
    if !std::path::Path::new(CNI_PLUGINS).join("bridge").exists() {
        missing.push(CNI_PACKAGE);
    }
    install(&missing)?;
    for (package, service) in SERVICES {
        if missing.contains(&package) && std::path::Path::new("/run/systemd/system").exists() {
            command::run(Command::new("systemctl").args(["disable", "--now", service]))?;
        }
    }
    Ok(())
}

/// The packages of those programs, given by name or path, that are not installed.
pub(crate) fn missing(programs: &[(&str, &'static str)]) -> Vec<&'static str> {
    let mut packages: Vec<_> =
        programs.iter().filter(|(program, _)| !command::is_installed(program)).map(|(_, package)| *package).collect();
    packages.dedup();
    packages
}

/// Installs packages with the script that `make` uses, which waits for the locks of apt.
pub(crate) fn install(missing: &[&str]) -> Result<()> {
    if missing.is_empty() {
        return Ok(());
    }
    let script = source_tree().join(".ci/apt-install");
    let status =
        Command::new(&script).args(missing).status().with_context(|| format!("can't start {}", script.display()))?;
    ensure!(status.success(), "can't install {}", missing.join(" "));
    Ok(())
}
