//! Hashes whose fields expire, by the next of their deadlines (rule C11, field expiry).
//!
//! Commands hide an expired field immediately. This index lets the primary find the field, to free its memory.

use std::collections::{BTreeMap, BTreeSet};

use crate::clock::Millis;

/// Accounted bytes of a hash in both indexes.
const HASH_BYTES: u64 = 56;

/// Identifies each hash by its entry's position in hash order.
#[derive(Default)]
pub(crate) struct FieldDeadlines {
    by_position: BTreeMap<u64, Millis>,
    soonest_first: BTreeSet<(Millis, u64)>,
}

impl FieldDeadlines {
    pub(crate) fn len(&self) -> usize {
        self.by_position.len()
    }

    #[inline]
    pub(crate) fn bytes(&self) -> u64 {
        self.by_position.len() as u64 * HASH_BYTES
    }

    pub(crate) fn set(&mut self, position: u64, next: Millis) {
        self.remove(position);
        self.by_position.insert(position, next);
        self.soonest_first.insert((next, position));
    }

    pub(crate) fn remove(&mut self, position: u64) {
        if let Some(next) = self.by_position.remove(&position) {
            self.soonest_first.remove(&(next, position));
        }
    }

    pub(super) fn first(&self) -> Option<Millis> {
        self.soonest_first.first().map(|(deadline, _)| *deadline)
    }

    /// Positions of the hashes that have expired fields.
    pub(crate) fn due(&self, now: Millis) -> impl Iterator<Item = u64> {
        self.soonest_first.range(..(now, 0)).map(|(_, position)| *position)
    }
}
