//! A partition never starts empty while a process that has all its writes is running, unless that process stayed away
//! past its deadline (rules U2 and U3, late members). Otherwise a pause of seconds loses keys.

use std::collections::{BTreeMap, BTreeSet};

use mizuya_cluster::{
    membership::member::{Generation, Member, MemberId},
    topology::Topology,
};

use crate::{
    nodes::{Nodes, host_of},
    world::Violation,
};

pub(crate) const NAME: &str = "no_needless_loss";

/// A process that pauses for this many milliseconds may not have rejoined within 30 s.
pub(crate) const TOO_LATE: u64 = 28_000;

#[derive(Default)]
pub(super) struct Holders {
    /// The members of all topologies so far.
    members: BTreeMap<MemberId, Member>,
    pub(super) too_late: BTreeSet<Generation>,
}

impl Holders {
    /// Checks the partitions that started empty after the topology `before`.
    pub(super) fn check(&mut self, before: &Topology, emptied: &[usize], nodes: &Nodes) -> Option<Violation> {
        let Self { members, too_late } = self;
        members.extend(before.members.iter().map(|member| (member.id, member.clone())));
        emptied.iter().filter(|_| before.live.factor > 1).find_map(|partition| {
            let complete = before.partitions[*partition].copies.iter().filter(|copy| copy.has_all());
            let holder = complete.filter_map(|copy| members.get(&copy.member)).find(|holder| {
                let process = nodes.generation(host_of(&holder.name), holder.generation);
                !too_late.contains(&holder.generation) && process.is_some_and(|process| !process.is_exiting)
            })?;
            Some(Violation::new(
                NAME,
                format!("partition {partition} starts empty although {} still has it", holder.name),
            ))
        })
    }
}
