//! The Debian packages that the cluster needs on this machine.

use crate::command;
use anyhow::{Result, bail};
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
        bail!("the cluster's programs are built from Go modules: install Go 1.26 or newer and put it on the PATH");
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

pub(crate) fn install(missing: &[&str]) -> Result<()> {
    if missing.is_empty() {
        return Ok(());
    }
    if !command::is_installed("apt-get") {
        bail!("install these first (there is no apt-get to do it): {}", missing.join(" "));
    }
    eprintln!("  installing {}", missing.join(" "));
    let install = || {
        let mut apt = Command::new("apt-get");
        apt.env("DEBIAN_FRONTEND", "noninteractive");
        command::run(apt.args(["install", "-y", "--no-install-recommends"]).args(missing))
    };
    // The package lists are only fetched if installing fails: they may be outdated, or missing on a new machine.
    if install().is_err() {
        command::run(Command::new("apt-get").arg("update"))?;
        install()?;
    }
    Ok(())
}
