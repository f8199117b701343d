//! Tag invalidations that were swept while a fill was in progress (rule R3, groups of keys).
//!
//! A `FILL` must be refused if one of its tags was invalidated after its token was issued. A token can be renewed
//! without end, and keeping each invalidation for that long would let one slow client use up the space for
//! invalidations. So a swept invalidation leaves only a checksum of its tag here. Each copy derives this history from
//! the changes that it applies; nothing is replicated.
//!
//! Where the history is incomplete, because it overflowed or the copy was rebuilt, every `FILL` with tags and an older
//! token is refused. That costs a miss, and never stores an outdated value.

use std::collections::VecDeque;

use crate::{
    entries::{hash::HashOrder, map_names::INVALIDATED_TAGS, tags::Tags},
    version::Version,
};

/// 24 KiB for each partition, and only while it has fills in progress.
const MAX_RETIRED: usize = 1024;

#[derive(Default)]
pub(crate) struct RetiredTags {
    recent: VecDeque<Retired>,
    /// Invalidations up to this version may be missing from `recent`.
    incomplete_through: Version,
}

struct Retired {
    checksum: u64,
    invalidated: Version,
}

impl RetiredTags {
    pub(crate) fn add(&mut self, tag: &[u8], invalidated: Version) {
        if self.recent.len() == MAX_RETIRED
            && let Some(oldest) = self.recent.pop_front()
        {
            self.mark_incomplete_through(oldest.invalidated);
        }
        self.recent.push_back(Retired { checksum: checksum(tag), invalidated });
    }

    pub(crate) fn mark_incomplete_through(&mut self, version: Version) {
        self.incomplete_through = self.incomplete_through.max(version);
    }

    /// Whether one of the tags may have been invalidated after this version.
    pub(crate) fn may_be_newer_than(&self, tags: &Tags, version: Version) -> bool {
        tags.iter().map(checksum).any(|checksum| {
            self.incomplete_through > version
                || self.recent.iter().any(|retired| retired.checksum == checksum && retired.invalidated > version)
        })
    }
}

/// A collision only refuses a fill, so the seed need not be secret.
fn checksum(tag: &[u8]) -> u64 {
    HashOrder::new(0, INVALIDATED_TAGS).position(tag)
}
