//! Records the accesses to a sample of a partition's keys, for the node's [miniatures](super::miniatures).
//!
//! The sample is the keys whose hash is below a threshold (Waldspurger and others: "Efficient MRC construction with
//! SHARDS"). A command on another key pays one comparison. Accesses are buffered here under the partition's lock until
//! the node collects them, so commands share no lock for them.

use crate::{
    clock::Millis,
    entries::{
        Key, Store,
        entry::{EntryBox, uses::Protection},
    },
};

/// Maximum buffered accesses. Further ones are dropped; at such a rate the threshold is about to fall.
const MAX_WAITING: usize = 4096;
/// Buffer capacity that a partition keeps for the next samples, so that most of them need no allocation.
pub(super) const KEPT_CAPACITY: usize = 4;

#[derive(Default)]
pub(crate) struct Sampler {
    /// Accesses to lower hashes are recorded. 0 on a replica, and after entries were flushed: then the miniatures drop
    /// the partition and read it again.
    pub(super) threshold: u64,
    pub(super) samples: Vec<Sample>,
}

#[derive(Clone, Copy)]
pub(super) struct Sample {
    pub(crate) hash: u64,
    pub(crate) access: Access,
}

#[derive(Clone, Copy)]
pub(crate) enum Access {
    /// A read, with the value's metadata. `None` for a miss.
    Read(Option<Contents>),
    Write(Contents),
    Delete,
}

/// The metadata that a miniature keeps about a value.
#[derive(Clone, Copy)]
pub(crate) struct Contents {
    pub(crate) bytes: u32,
    pub(crate) expires: CoarseTime,
    pub(crate) protection: Protection,
}

/// [`Millis`] in steps of 32 ms, which cover four years. Later deadlines count as never.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct CoarseTime(u32);

impl CoarseTime {
    pub(crate) const NEVER: Self = Self(u32::MAX);
    const STEP: u64 = 32;

    pub(crate) fn of(time: Millis) -> Self {
        Self(u32::try_from(time.0 / Self::STEP).unwrap_or(u32::MAX))
    }
}

impl Contents {
    /// `expires` is a deadline or `u64::MAX`.
    pub(crate) fn new(bytes: u64, expires: u64, protection: Protection) -> Self {
        let expires = CoarseTime::of(Millis(expires));
        Self { bytes: u32::try_from(bytes).unwrap_or(u32::MAX), expires, protection }
    }

    pub(crate) fn of(entry: &EntryBox) -> Self {
        Self::new(entry.bytes(), entry.expires(), entry.uses().protection())
    }
}

impl Sampler {
    #[inline]
    pub(crate) fn selects(&self, hash: u64) -> bool {
        hash < self.threshold
    }

    #[cold]
    pub(crate) fn record(&mut self, hash: u64, access: Access) {
        if self.samples.len() < MAX_WAITING {
            self.samples.push(Sample { hash, access });
        }
    }
}

impl Store {
    /// Notes the deletion of a key that this store lacks. A larger cache might still have had it.
    pub(crate) fn sample_deletion(&mut self, map: &[u8], key: Key<'_>) {
        let hash = self.position_in(map, key);
        if self.statistics.sampler.selects(hash) {
            self.statistics.sampler.record(hash, Access::Delete);
        }
    }
}
