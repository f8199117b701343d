//! A diff between two topologies. Most changes affect only a few partitions, so the diff is sent instead of the whole.

use mizuya_store::partition::Partition;

use super::{Ballot, Topology};

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Difference {
    /// The ballot of the topology that the diff applies to.
    pub base: Ballot,
    /// The next topology with only the changed partitions, and without members if they are unchanged.
    pub next: Topology,
    /// The numbers of the partitions in `next`.
    pub changed: Vec<Partition>,
}

impl Difference {
    /// Computes the diff. Returns `None` if the topologies are not comparable.
    pub fn between(base: &Topology, next: &Topology) -> Option<Self> {
        if base.cluster != next.cluster || base.partitions.len() != next.partitions.len() || next.members.is_empty() {
            return None;
        }
        let pairs = base.partitions.iter().zip(&next.partitions).enumerate();
        let changed = pairs.filter(|(_, (before, after))| before != after);
        let (changed, partitions) =
            changed.map(|(number, (_, after))| (Partition(number as u16), after.clone())).unzip();
        let members = if base.members == next.members { Vec::new() } else { next.members.clone() };
        let next = Topology { members, partitions, ..*next };
        Some(Self { base: base.ballot, next, changed })
    }

    /// Applies the diff. Returns `None` if `base` is not the topology that it was computed from.
    pub fn apply(self, base: &Topology) -> Option<Topology> {
        if base.cluster != self.next.cluster || base.ballot != self.base {
            return None;
        }
        let mut partitions = base.partitions.clone();
        for (partition, assignment) in self.changed.into_iter().zip(self.next.partitions) {
            *partitions.get_mut(partition.index())? = assignment;
        }
        let members = if self.next.members.is_empty() { base.members.clone() } else { self.next.members };
        Some(Topology { members, partitions, ..self.next })
    }
}
