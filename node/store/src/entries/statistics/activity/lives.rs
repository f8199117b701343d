//! Tracks a sample of values from their write to their removal: whether they were read, and how long they were stored.

use std::collections::BTreeMap;

use crate::{
    clock::Millis,
    entries::{Cause, statistics::key_events::LifeEvent},
};

/// About twice the keys that the sampler selects. The remaining capacity is for keys that have expired.
const MAX_LIVES: usize = 8192;

/// The tracked values, by their keys' positions in hash order.
#[derive(Default)]
pub(super) struct Lives(BTreeMap<u64, Life>);

#[derive(Clone, Copy)]
pub(super) struct Life {
    /// In seconds of the node's clock.
    stored_at: u32,
    pub(super) was_read: bool,
    /// The value is gone, and is remembered to explain misses.
    has_expired: bool,
}

impl Life {
    pub(super) fn age_seconds(self, now: Millis) -> u64 {
        (now.0 / 1000).saturating_sub(self.stored_at.into())
    }
}

/// The outcome of an event for a sampled value.
pub(super) enum Finding {
    /// The value was replaced, evicted or expired.
    Retired(Life),
    /// A read missed because the value had expired.
    ExpiredMiss,
}

impl Lives {
    pub(super) fn apply(&mut self, hash: u64, event: LifeEvent, now: Millis) -> Option<Finding> {
        let retired = |life: Life| (!life.has_expired).then_some(Finding::Retired(life));
        match event {
            LifeEvent::Stored => {
                self.free_slots();
                let life = Life { stored_at: (now.0 / 1000) as u32, was_read: false, has_expired: false };
                retired(self.0.insert(hash, life)?)
            }
            LifeEvent::Read => {
                self.0.get_mut(&hash)?.was_read = true;
                None
            }
            LifeEvent::Missed => self.0.get(&hash)?.has_expired.then_some(Finding::ExpiredMiss),
            LifeEvent::Removed(Cause::Expired) => {
                let life = self.0.get_mut(&hash)?;
                retired(std::mem::replace(life, Life { has_expired: true, ..*life }))
            }
            LifeEvent::Removed(Cause::Evicted) => retired(self.0.remove(&hash)?),
            LifeEvent::Removed(Cause::Deleted) => {
                self.0.remove(&hash);
                None
            }
        }
    }

    /// Forgets the keys that have left the sample, because their reads are no longer seen.
    pub(super) fn limit_to(&mut self, threshold: u64) {
        if self.0.last_key_value().is_some_and(|(hash, _)| *hash >= threshold) {
            self.0.split_off(&threshold);
        }
    }

    /// If the table is full, drops the expired keys, or all keys if that doesn't free a quarter of the table.
    fn free_slots(&mut self) {
        if self.0.len() < MAX_LIVES {
            return;
        }
        self.0.retain(|_, life| !life.has_expired);
        // Keys that were flushed or have moved to another node leave without an event.
        if self.0.len() > MAX_LIVES * 3 / 4 {
            self.0.clear();
        }
    }
}
