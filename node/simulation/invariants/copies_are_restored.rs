//! After a failure, every partition returns to its replication factor of in-sync copies, if there are enough members.
//! Otherwise the next failure loses data although the cluster had time to prevent it.

use mizuya_cluster::topology::Assignment;

use crate::{nodes::Nodes, world::Violation};

pub(crate) const NAME: &str = "copies_are_restored";

/// A partition that has too few copies in sync, or too many copies.
fn incomplete_partition(nodes: &Nodes, factor: u32) -> Option<String> {
    let Some(topology) = nodes.topology() else { return Some("there is no topology".to_owned()) };
    let copies = (factor as usize).min(topology.live_data_members().count());
    let is_complete = |a: &Assignment| {
        a.copies.len() == copies && a.copies.iter().all(|copy| copy.in_sync() && topology.is_live(copy.member))
    };
    let partition = topology.partitions.iter().position(|assignment| !is_complete(assignment))?;
    Some(format!("partition {partition}: {:?}", topology.partitions[partition]))
}

pub(crate) fn holds(nodes: &Nodes, factor: u32) -> bool {
    incomplete_partition(nodes, factor).is_none()
}

/// Checks the invariant. Call this after `limit` milliseconds without faults.
pub(crate) fn check(nodes: &Nodes, factor: u32, limit: u64) -> Option<Violation> {
    incomplete_partition(nodes, factor)
        .map(|partition| Violation::new(NAME, format!("{limit} ms after the last fault: {partition}")))
}
