//! A cluster without faults agrees on one topology, in which every running node is an active member, and answers every
//! command. Otherwise commands are forwarded in a loop, or a member is excluded permanently.

use mizuya_cluster::membership::member::MemberState;

use crate::{nodes::Nodes, world::Violation};

pub(crate) const NAME: &str = "one_topology";

pub(crate) fn holds(nodes: &Nodes) -> bool {
    let Some(topology) = nodes.topology() else { return false };
    let mut running = 0;
    for process in nodes.processes() {
        let routing = process.node.routing();
        let same =
            routing.topology.as_ref().is_some_and(|t| t.ballot == topology.ballot && t.cluster == topology.cluster);
        if !same || routing.me.is_none() {
            return false;
        }
        running += 1;
    }
    topology.live().count() == running && topology.members.iter().all(|member| member.state == MemberState::Active)
}

/// Checks the invariant. Call this after `limit` milliseconds without faults.
pub(crate) fn check(nodes: &Nodes, limit: u64) -> Option<Violation> {
    (!holds(nodes)).then(|| Violation::new(NAME, format!("no common topology {limit} ms after the last fault")))
}
