//! The history of requests and replies for each key, against which the invariants are checked.

use std::collections::BTreeMap;

use crate::{
    spec::{ClusterSpec, NEAR_CACHE_TTL},
    world::EntryKey,
};

/// The longest time for which the network may delay a message in a history. See [`Rules::extra_lifetime`].
const MAX_NETWORK_DELAY: u64 = 10_000;

/// How a write ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    Pending,
    /// Acknowledged at this time.
    Acknowledged(u64),
    /// The write may have been executed, or may still be.
    Unknown,
    /// The write was not executed.
    Refused,
}

/// A write or a removal.
#[derive(Clone, Debug)]
pub(crate) struct Write {
    /// The number in the value, or `None` for a removal.
    pub(crate) value: Option<u64>,
    pub(crate) via: Via,
    pub(crate) invoked: u64,
    pub(crate) outcome: Outcome,
    pub(crate) ttl: Option<u64>,
}

impl Write {
    pub(crate) fn acknowledged(&self) -> Option<u64> {
        match self.outcome {
            Outcome::Acknowledged(at) => Some(at),
            _ => None,
        }
    }

    /// Returns the latest time at which the write may have taken effect.
    pub(crate) fn latest(&self) -> u64 {
        self.acknowledged().unwrap_or(u64::MAX)
    }
}

/// The result of a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Found {
    Nothing,
    Value(u64),
    /// Something that was never written to this key.
    Foreign,
}

/// The process that a client sent a command to: its host and its generation.
pub(crate) type Via = (usize, u64);

#[derive(Clone, Copy, Debug)]
pub(crate) struct Read {
    pub(crate) via: Via,
    pub(crate) found: Found,
    pub(crate) invoked: u64,
    pub(crate) completed: u64,
    /// The read was sent after all faults had ended, to check the final state.
    pub(crate) is_final: bool,
}

/// The history of one key.
#[derive(Default)]
pub(crate) struct Entry {
    pub(crate) writes: Vec<Write>,
    pub(crate) reads: Vec<Read>,
    /// When its partition started empty, because more members failed than the cluster tolerates.
    emptied: Vec<u64>,
}

impl Entry {
    pub(crate) fn write(&self, value: u64) -> Option<&Write> {
        self.writes.iter().find(|write| write.value == Some(value))
    }

    /// Returns when a value was visible at the latest: at its acknowledgement, or at the first read that returned it.
    pub(crate) fn visible_by(&self, value: u64) -> u64 {
        let read = self.reads.iter().filter(|read| read.found == Found::Value(value)).map(|read| read.completed).min();
        let written = self.write(value).map_or(u64::MAX, Write::latest);
        read.unwrap_or(u64::MAX).min(written)
    }

    /// Whether something may have removed a write by the time `by`: a removal, its time to live, a later write that
    /// expired, eviction, or the loss of the partition.
    pub(crate) fn may_be_removed(&self, write: &Write, by: u64, rules: &Rules) -> bool {
        let expired = |w: &Write| w.ttl.is_some_and(|ttl| w.invoked + ttl <= by + 5 + ttl / 100);
        let after = |w: &&Write| w.outcome != Outcome::Refused && w.invoked <= by && w.latest() >= write.invoked;
        rules.evicts
            || expired(write)
            || self.emptied.iter().any(|at| (write.invoked..=by).contains(at))
            || self.writes.iter().filter(after).any(|w| w.value.is_none() || expired(w))
    }

    /// For a miss, returns the first write that the read should have seen: one that was acknowledged before the read,
    /// and that nothing can have removed.
    pub(crate) fn missed_write(&self, read: &Read, rules: &Rules) -> Option<&Write> {
        if read.found != Found::Nothing {
            return None;
        }
        let known = |w: &&Write| w.value.is_some() && w.acknowledged().is_some_and(|at| at < read.invoked);
        self.writes.iter().filter(known).find(|w| !self.may_be_removed(w, read.completed, rules))
    }
}

#[derive(Default)]
pub(crate) struct Ledger {
    pub(crate) entries: BTreeMap<EntryKey, Entry>,
    pub(crate) operations: u64,
    pub(crate) acknowledged: u64,
    pub(crate) unknown: u64,
}

impl Ledger {
    /// Records a write that is sent now. Returns its index in the entry.
    pub(super) fn write_invoked(&mut self, key: EntryKey, write: Write) -> usize {
        let writes = &mut self.entries.entry(key).or_default().writes;
        writes.push(write);
        writes.len() - 1
    }

    pub(super) fn write_completed(&mut self, key: EntryKey, index: usize, outcome: Outcome) {
        match outcome {
            Outcome::Acknowledged(_) => self.acknowledged += 1,
            Outcome::Unknown => self.unknown += 1,
            Outcome::Refused | Outcome::Pending => {}
        }
        if let Some(write) = self.entries.get_mut(&key).and_then(|entry| entry.writes.get_mut(index)) {
            write.outcome = outcome;
        }
    }

    /// These partitions start empty now.
    pub(crate) fn partitions_emptied(&mut self, partitions: &[usize], now: u64) {
        if partitions.is_empty() {
            return;
        }
        for (key, entry) in &mut self.entries {
            if partitions.contains(&key.partition().index()) {
                entry.emptied.push(now);
            }
        }
    }
}

/// The cluster's settings that may affect entries, apart from clients' commands.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Rules {
    /// Copies that confirm a read. With 1, a value may be read before it is acknowledged, and then be lost (rule Q1,
    /// confirmed reads).
    pub(crate) read_quorum: u32,
    /// Entries may be evicted for lack of memory.
    evicts: bool,
    /// How long an entry may outlive its TTL: as long as the network delayed its replication (rule W9, time left).
    pub(crate) extra_lifetime: u64,
    /// Maximum staleness of a reply from the near cache (rule C4, near cache).
    staleness: u64,
}

impl Rules {
    pub(crate) fn of(spec: &ClusterSpec) -> Self {
        Self {
            read_quorum: spec.read_quorum,
            evicts: spec.evicts(),
            extra_lifetime: MAX_NETWORK_DELAY,
            // Clocks truncate fractions of a millisecond.
            staleness: if spec.uses_near_cache() { NEAR_CACHE_TTL + 2 } else { 0 },
        }
    }

    /// Whether a read must reflect the state that another command, sent `via` some process, observed at the time
    /// `known`.
    pub(crate) fn must_see(&self, read: &Read, known: u64, via: Via) -> bool {
        let staleness = if via == read.via { 0 } else { self.staleness };
        known + staleness < read.invoked
    }
}
