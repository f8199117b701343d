//! A node stays within its memory budget, and its queues stay short. Otherwise the kernel kills it under load, which is
//! when it is needed most. At rest all queues must be empty: a leftover command would never be answered.

use crate::{
    nodes::{Nodes, Process},
    world::Violation,
};

pub(crate) const NAME: &str = "memory_and_queues_are_bounded";

/// Bytes that copies may hold beyond the budget until their primaries have evicted something.
const TOLERATED_EXCESS: u64 = 2_000;
/// The tolerated excess as a fraction of the budget: 1/32.
const TOLERATED_PART: u64 = 32;
/// More requests than these clients can ever have waiting on one node.
const MAX_WAITING: usize = 200;

pub(crate) fn check(process: &Process, budget: u64) -> Option<Violation> {
    let backlog = process.node.reports().backlog();
    if backlog.bytes > budget + budget / TOLERATED_PART + TOLERATED_EXCESS {
        return Some(Violation::new(NAME, format!("{} bytes are held, the budget is {budget}", backlog.bytes)));
    }
    (backlog.requests > MAX_WAITING)
        .then(|| Violation::new(NAME, format!("more requests wait than clients sent: {backlog:?}")))
}

/// Reports a reply that exceeds the reply credit of the node that receives it (rule M1, long replies).
pub(crate) fn reply_exceeds_credit(bytes: usize, reply_credit: u32) -> Violation {
    Violation::new(NAME, format!("a reply of {bytes} bytes was sent to a node that has room for {reply_credit}"))
}

/// Checks that all queues are empty. Call this once clients have been idle for a while.
pub(crate) fn check_at_rest(nodes: &Nodes, budget: u64) -> Option<Violation> {
    nodes.processes().find_map(|process| {
        let backlog = process.node.reports().backlog();
        (backlog.bytes > budget || backlog.requests > 0 || backlog.changes > 0)
            .then(|| Violation::new(NAME, format!("at rest there is still {backlog:?}")))
    })
}
