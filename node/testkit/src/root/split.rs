//! Network splits, made with firewall rules.

use std::{net::IpAddr, os::unix::process::CommandExt, process::Command};

use crate::network::Network;

/// Drops all packets between one node of a [`Cluster`](crate::Cluster) and some others, until it is dropped.
pub struct Split {
    /// The sending member and the destination of each rule.
    rules: Vec<(u8, IpAddr)>,
}

impl Split {
    pub fn between(network: &Network, one: u8, others: &[u8]) -> Self {
        let directions = others.iter().flat_map(|other| [(one, network.ip(*other)), (*other, network.ip(one))]);
        let split = Self { rules: directions.collect() };
        assert!(split.apply("--insert"), "a network split needs root and iptables");
        split
    }

    /// Returns whether `iptables` has accepted the action for every rule.
    fn apply(&self, action: &str) -> bool {
        let failures = self.rules.iter().filter(|(from, to)| {
            let rule = format!("--wait {action} OUTPUT -m owner --gid-owner {} -d {to} -j DROP", group(*from));
            !Command::new("iptables").args(rule.split(' ')).status().is_ok_and(|status| status.success())
        });
        failures.count() == 0
    }
}

impl Drop for Split {
    fn drop(&mut self) {
        self.apply("--delete");
    }
}

/// Runs a node in a user group of its own. On loopback, nothing else shows which node has sent a packet.
pub(crate) fn mark_packets(node: &mut Command, member: u8) {
    if nix::unistd::geteuid().is_root() {
        node.gid(group(member));
    }
}

fn group(member: u8) -> u32 {
    51_000 + u32::from(member)
}
