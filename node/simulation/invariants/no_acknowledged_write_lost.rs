//! An acknowledged write is never lost, as long as at most W − 1 members fail at once and M is a majority of the
//! members. This is what the write quorum W is for: a client that was told "OK" relies on it.

use std::collections::BTreeSet;

use mizuya_cluster::{
    membership::member::MemberId,
    topology::{Assignment, Topology},
};

use crate::{
    workload::{Entry, Read, Rules},
    world::{EntryKey, Violation},
};

pub(crate) const NAME: &str = "no_acknowledged_write_lost";

/// Reports a miss on a key with an acknowledged write that nothing can have removed.
pub(crate) fn check(key: EntryKey, entry: &Entry, read: &Read, rules: &Rules) -> Option<Violation> {
    let lost = entry.missed_write(read, rules)?;
    Some(Violation::new(NAME, format!("{key:?} is lost: {read:?} must find {lost:?}")))
}

/// A write was acknowledged with fewer than W copies in sync: W − 1 failures would lose it.
pub(super) fn check_acknowledgement(copies: usize, write_quorum: u32, partition: usize) -> Option<Violation> {
    (copies < write_quorum as usize).then(|| {
        let text =
            format!("a write to partition {partition} was acknowledged with {copies} of {write_quorum} copies in sync");
        Violation::new(NAME, text)
    })
}

/// Reports a topology in which a partition starts empty, although the cluster tolerates all faults of the history.
pub(super) fn partition_emptied(topology: &Topology, partition: usize) -> Violation {
    Violation::new(NAME, format!("topology {} lets partition {partition} start empty", topology.ballot.counter))
}

/// Whether a partition starts empty in a topology although it had copies in the one before.
pub(super) fn is_emptied(before: &Assignment, now: &Assignment) -> bool {
    !before.copies.is_empty() && (before.empty_since < now.empty_since || now.copies.is_empty())
}

/// Members that certainly have every acknowledged write of a partition: they were in sync in the last topology under
/// which writes could be acknowledged, still run, and were not told to drop their copy. As long as there is one, the
/// partition must not start empty, however many others failed.
#[derive(Default)]
pub(super) struct CompleteCopies {
    members: Vec<BTreeSet<MemberId>>,
    /// Partitions with an acknowledged write since they last started empty.
    written: BTreeSet<usize>,
}

impl CompleteCopies {
    pub(super) fn write_acknowledged(&mut self, partition: usize) {
        self.written.insert(partition);
    }

    /// Checks a newly committed topology, in which the partitions `emptied` start empty.
    pub(super) fn check_topology(&mut self, topology: &Topology, emptied: &[usize]) -> Option<Violation> {
        self.members.resize(topology.partitions.len(), BTreeSet::new());
        self.members.iter_mut().for_each(|members| members.retain(|id| topology.is_live(*id)));
        let is_lost = |partition: &&usize| self.written.contains(partition) && !self.members[**partition].is_empty();
        let lost = emptied.iter().find(is_lost).map(|partition| {
            let counter = topology.ballot.counter;
            let members = &self.members[*partition];
            let text =
                format!("topology {counter} lets partition {partition} start empty, which {members:?} still have");
            Violation::new(NAME, text)
        });
        self.written.retain(|partition| !emptied.contains(partition));
        for (members, assignment) in self.members.iter_mut().zip(&topology.partitions) {
            let in_sync: BTreeSet<MemberId> = topology.running(assignment).collect();
            let acknowledges = in_sync.len() >= topology.live.write_quorum as usize;
            members.retain(|id| assignment.holds(*id) && !acknowledges);
            members.extend(in_sync);
        }
        lost
    }
}
