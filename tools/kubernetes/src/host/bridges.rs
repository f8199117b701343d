//! The network of pods: one bridge for each node, with routing between them.

use super::{firewall, sysctl};
use crate::addresses::{CONTROL_PLANE, CONTROL_PLANE_BRIDGE, LINK_PREFIX, NODES};
use crate::command;
use anyhow::Result;
use std::fs;
use std::process::Command;

const LINKS: &str = "/sys/class/net";

/// Creates the bridges and makes the machine route between them.
pub(crate) fn prepare() -> Result<()> {
    // Traffic between two pods of one node only crosses their bridge. This setting passes it through iptables, which
    // has to translate replies from a Service's pod back to the Service's address. The setting needs a kernel module.
    if !std::path::Path::new("/proc/sys/net/bridge").exists() {
        command::run(Command::new("modprobe").arg("br_netfilter"))?;
    }
    sysctl::set("net/bridge/bridge-nf-call-iptables", "1")?;
    sysctl::set("net/ipv4/ip_forward", "1")?;
    add_bridge(CONTROL_PLANE_BRIDGE, CONTROL_PLANE)?;
    for node in NODES {
        add_bridge(&node.bridge(), &node.address())?;
    }
    firewall::prepare()
}

/// The names of our links that exist.
pub(crate) fn existing() -> Vec<String> {
    let names = fs::read_dir(LINKS).into_iter().flatten().flatten();
    names
        .filter_map(|entry| entry.file_name().into_string().ok())
        .filter(|name| name.starts_with(LINK_PREFIX))
        .collect()
}

/// Removes our links and the pods' links that are attached to them.
pub(crate) fn remove() -> Result<()> {
    for bridge in existing() {
        let ports = fs::read_dir(format!("{LINKS}/{bridge}/brif")).into_iter().flatten().flatten();
        for port in ports {
            // Fails if the link vanishes with its pod's namespace at this moment.
            let _ = command::run(Command::new("ip").args(["link", "delete"]).arg(port.file_name()));
        }
        command::run(Command::new("ip").args(["link", "delete", &bridge]))?;
    }
    Ok(())
}

fn add_bridge(name: &str, address: &str) -> Result<()> {
    // By default a bridge has the lowest hardware address of its ports, which changes when pods start and stop.
    let hardware = hardware_address(address);
    command::run(Command::new("ip").args(["link", "add", name, "address", &hardware, "type", "bridge"]))?;
    command::run(Command::new("ip").args(["address", "add", &format!("{address}/24"), "dev", name]))?;
    command::run(Command::new("ip").args(["link", "set", name, "up"]))
}

/// Returns a locally administered MAC address that ends in the octets of this IPv4 address.
fn hardware_address(address: &str) -> String {
    let octets = address.split('.').filter_map(|octet| octet.parse::<u8>().ok());
    octets.fold("0a:58".to_owned(), |text, octet| format!("{text}:{octet:02x}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hardware_address_ends_in_the_address() {
        assert_eq!(hardware_address("10.244.3.1"), "0a:58:0a:f4:03:01");
    }
}
