//! Records a sample of what happens to a partition's keys, with their names, for the node's
//! [`KeyStatistics`](super::activity::KeyStatistics).
//!
//! There are two samples. *Accesses* are sampled individually, so a hot key counts as often as it is used. The *lives*
//! of values, from a write to the next write or the removal, are tracked for the keys that the
//! [`Sampler`](super::sampler::Sampler) selects by hash. Events are buffered under the partition's lock until the next
//! tick.

use std::sync::Arc;

use bytes::Bytes;
use smallvec::SmallVec;

use super::{Statistics, sampler::KEPT_CAPACITY};
use crate::entries::{
    Cause, Entry, Key, Store,
    hash::{HASH_BITS, mix},
    map_names::is_hidden,
    maps::MapName,
};

/// Longer keys are truncated.
pub(super) const MAX_NAME_BYTES: usize = 128;
/// The sampling rate halves after every this many sampled accesses, until the next tick. So a burst takes little
/// memory.
const HALVE_AFTER: usize = 32;
/// With this many buffered events, further life events are dropped until the next tick.
const MAX_WAITING: usize = 1024;
/// 2³² divided by the golden ratio. Its multiples have no short period, so every position in a repeated sequence of
/// commands is sampled equally often.
pub const GOLDEN_STEP: u32 = 0x9E37_79B9;

#[derive(Default)]
pub(crate) struct KeyEvents {
    pub(super) phase: u32,
    /// An access is sampled if `phase` is lower. 0 on a replica.
    pub(super) threshold: u32,
    pub(super) waiting: Vec<KeyEvent>,
    drawn: usize,
    /// The revision of the node's statistics that `threshold` and `frequencies` are from. 0 on a replica.
    pub(super) revision: u64,
    /// The positions of the node's hot keys, each with its logarithmic access count.
    pub(super) frequencies: Option<Arc<[(u64, u8)]>>,
}

pub(super) struct KeyEvent {
    pub(crate) name: KeyName,
    pub(crate) kind: EventKind,
    /// The number of events that this one stands for.
    pub(crate) weight: u64,
}

#[derive(Clone, Default)]
pub(super) struct KeyName {
    /// The position in hash order, which also distinguishes truncated keys with the same prefix.
    pub(crate) hash: u64,
    pub(crate) map: Bytes,
    /// At most one byte more than [`MAX_NAME_BYTES`], to show that the key was truncated.
    pub(crate) key: SmallVec<u8, 40>,
}

impl KeyName {
    pub(crate) fn new(hash: u64, map: Bytes, key: &[u8]) -> Self {
        Self { hash, map, key: SmallVec::from(&key[..key.len().min(MAX_NAME_BYTES + 1)]) }
    }
}

#[derive(Clone, Copy)]
pub(super) enum EventKind {
    Access(KeyUse),
    Life(LifeEvent),
}

/// One use of a key by a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum KeyUse {
    /// A read that found the key.
    Hit {
        /// The length of a string; 0 for a collection.
        bytes: usize,
    },
    Miss,
    /// A command that may change the key.
    Write {
        /// The total length of the command's arguments.
        bytes: usize,
    },
}

impl KeyUse {
    pub(crate) fn of_read(found: Option<Entry<'_>>) -> Self {
        found.map_or(Self::Miss, |entry| Self::Hit { bytes: entry.string_len().unwrap_or(0) })
    }
}

#[derive(Clone, Copy)]
pub(crate) enum LifeEvent {
    /// The key got a whole new value.
    Stored,
    Read,
    Missed,
    Removed(Cause),
}

impl KeyEvents {
    /// Advances the phase, and returns whether the current access is sampled. Call it once per access.
    #[inline]
    pub(crate) fn draws(&mut self) -> bool {
        self.phase = self.phase.wrapping_add(GOLDEN_STEP);
        self.phase < self.threshold
    }

    /// Moves the buffered events to `events`, and samples one in `period` accesses from now on.
    pub(super) fn drain_into(&mut self, events: &mut Vec<KeyEvent>, period: u32) {
        self.threshold = u32::MAX / period;
        self.drawn = 0;
        events.append(&mut self.waiting);
        self.waiting.shrink_to(KEPT_CAPACITY);
    }
}

impl Statistics {
    #[cold]
    pub(crate) fn record_access(&mut self, hash: u64, map: MapName<'_>, key: &[u8], access: KeyUse) {
        let weight = u64::from(u32::MAX / self.key_events.threshold);
        self.record_event(hash, map, key, EventKind::Access(access), weight);
        self.key_events.drawn += 1;
        if self.key_events.drawn.is_multiple_of(HALVE_AFTER) {
            // The next tick restores the threshold, even if the map is hidden and no event is buffered.
            self.key_events.revision = u64::MAX;
            self.key_events.threshold = (self.key_events.threshold / 2).max(1);
        }
    }

    /// Records an event in a value's life. Call it only for a key that the sampler selects.
    #[cold]
    pub(crate) fn record_life(&mut self, hash: u64, map: MapName<'_>, key: &[u8], event: LifeEvent) {
        if self.key_events.waiting.len() >= MAX_WAITING {
            return;
        }
        if matches!(event, LifeEvent::Read) {
            // The most frequent event counts for no prefix, so it needs no name and no weight.
            let name = KeyName { hash, ..KeyName::default() };
            self.key_events.waiting.push(KeyEvent { name, kind: EventKind::Life(event), weight: 0 });
        } else {
            // Stochastic rounding preserves the mean of a fractional weight such as 1.14.
            let weight = ((1 << HASH_BITS) + mix(hash) % self.sampler.threshold) / self.sampler.threshold;
            self.record_event(hash, map, key, EventKind::Life(event), weight);
        }
    }

    fn record_event(&mut self, hash: u64, map: MapName<'_>, key: &[u8], kind: EventKind, weight: u64) {
        if !is_hidden(map.name) {
            self.key_events.waiting.push(KeyEvent { name: KeyName::new(hash, map.to_bytes(), key), kind, weight });
        }
    }
}

impl Store {
    /// Counts an access for which [`Store::read`] was not called.
    #[inline]
    pub(crate) fn sample_access(&mut self, map: &[u8], key: Key<'_>, access: impl FnOnce() -> KeyUse) {
        if self.statistics.key_events.draws() {
            self.statistics.record_access(self.position_in(map, key), self.maps.named(map), &key, access());
        }
    }
}
