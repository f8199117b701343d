//! The deadlines of a partition's entries, soonest first, so that expired entries are found without a search.
//!
//! Redis samples keys to find expired ones; this store uses an ordered set. To stay small, the set doesn't hold keys
//! but pairs of a tick of 64 ms and an entry's hash, in ten bytes. Entries with the same tick and hash share a pair.
//! The exact deadline is in the entry. A value that may be served stale is listed with the end of that time, so the
//! entries that can be removed are always the first.

mod dead;
pub(super) mod fields;

use std::collections::BTreeSet;

use super::{entry::NEVER, hash::HASH_BITS};
use crate::clock::Millis;

/// A tick has 2^6 = 64 ms.
const TICK_BITS: u32 = 6;

/// A tick and a hash in big-endian parts of 16 bits, which take no padding and sort like the two numbers.
pub(super) type TickAndHash = [u16; 5];

#[derive(Default)]
pub(super) struct Deadlines {
    ordered: BTreeSet<TickAndHash>,
    entries: usize,
}

impl Deadlines {
    pub(super) fn add(&mut self, expires: u64, hash: u64) {
        if expires == NEVER {
            return;
        }
        self.ordered.insert(tick_and_hash(expires, hash));
        self.entries += 1;
    }

    /// Removes an entry's deadline. `shared`: another entry has the same hash and tick.
    pub(super) fn remove(&mut self, expires: u64, hash: u64, shared: bool) {
        if expires == NEVER {
            return;
        }
        if !shared {
            self.ordered.remove(&tick_and_hash(expires, hash));
        }
        self.entries -= 1;
    }

    pub(super) fn len(&self) -> usize {
        self.entries
    }

    /// Iterates over the ticks and hashes of expired entries, starting at `from`, the longest expired first. Includes
    /// entries that expire later within the current tick.
    pub(super) fn due(&self, from: Option<TickAndHash>, now: Millis) -> impl Iterator<Item = (u32, u64)> {
        let number = |parts: &[u16]| parts.iter().fold(0, |number, part| number << 16 | u64::from(*part));
        let last = tick_and_hash(now.0, (1 << HASH_BITS) - 1);
        let due = self.ordered.range(from.unwrap_or_default().min(last)..=last);
        due.map(move |due| (number(&due[..2]) as u32, number(&due[2..])))
    }
}

/// Returns the tick of a deadline. Saturates about 8 years after the clock's start.
pub(super) fn tick(expires: u64) -> u32 {
    u32::try_from(expires >> TICK_BITS).unwrap_or(u32::MAX)
}

fn tick_and_hash(expires: u64, hash: u64) -> TickAndHash {
    pair(tick(expires), hash)
}

pub(super) fn pair(tick: u32, hash: u64) -> TickAndHash {
    [(tick >> 16) as u16, tick as u16, (hash >> 32) as u16, (hash >> 16) as u16, hash as u16]
}
