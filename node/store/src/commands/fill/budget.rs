//! Limits concurrent fills to protect the database from overload (rule R4, limited fills).

use std::{
    collections::BTreeMap,
    sync::atomic::{AtomicU32, AtomicU64, Ordering},
};

use parking_lot::Mutex;

use crate::clock::Millis;

/// The fills in progress that this member has granted. Each member enforces its share of the cluster-wide limit.
#[derive(Debug, Default)]
pub struct FillBudget {
    /// The deadline of each fill, by token.
    running: Mutex<BTreeMap<u64, Millis>>,
    /// Number of members that share the limit. 0 counts as 1.
    members: AtomicU32,
    begun: AtomicU64,
}

/// A client's request to fill a key.
#[derive(Clone, Copy, Debug)]
pub struct Fill {
    /// Identifies the fill.
    pub token: u64,
    /// The present value can still be served.
    pub has_old_value: bool,
    pub begins: Millis,
    /// When the fill times out.
    pub ends: Millis,
}

impl FillBudget {
    /// Sets the number of members that share the limit. Members that are down still count, because the fills that they
    /// granted may still be running.
    pub fn share_among(&self, members: usize) {
        self.members.store(members as u32, Ordering::Relaxed);
    }

    /// Takes one of this member's share of `limit` permits until the fill [ends](Self::end) or times out. A `limit` of
    /// 0 is unlimited. Returns false if too many fills are running. Fills of keys with a stale value leave a quarter of
    /// the permits, and at least one, for keys without a value.
    pub fn begin(&self, fill: Fill, limit: u32) -> bool {
        let may_begin = limit == 0 || self.take_place(fill, limit);
        self.begun.fetch_add(may_begin.into(), Ordering::Relaxed);
        may_begin
    }

    /// Returns the number of fills granted since startup.
    pub fn begun(&self) -> u64 {
        self.begun.load(Ordering::Relaxed)
    }

    fn take_place(&self, fill: Fill, limit: u32) -> bool {
        let share = limit.div_ceil(self.members.load(Ordering::Relaxed).max(1));
        let reserved = if fill.has_old_value && share > 1 { share.div_ceil(4) } else { 0 };
        let places = (share - reserved) as usize;
        let mut running = self.running.lock();
        if running.len() >= places {
            running.retain(|_, ends| *ends > fill.begins);
        }
        let is_free = running.len() < places;
        if is_free {
            running.insert(fill.token, fill.ends);
        }
        is_free
    }

    /// Extends a renewed fill's permit until `ends`. A fill granted by a former primary gets a permit even above the
    /// limit, because its query is already running.
    pub fn extend(&self, token: u64, ends: Millis, limit: u32) {
        if limit > 0 {
            self.running.lock().insert(token, ends);
        }
    }

    /// Releases the permit of a finished fill.
    pub fn end(&self, token: u64) {
        self.running.lock().remove(&token);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_allows_its_share_until_fills_end_or_take_too_long() {
        let budget = FillBudget::default();
        budget.share_among(3);
        let begin = |token, has_old_value, now| {
            budget.begin(Fill { token, has_old_value, begins: Millis(now), ends: Millis(now + 100) }, 10)
        };
        assert_eq!([1, 2, 3, 4].map(|token| begin(token, true, 0)), [true, true, true, false]);
        assert_eq!([5, 6].map(|token| begin(token, false, 0)), [true, false]);
        budget.end(2);
        assert_eq!([7, 8].map(|token| begin(token, false, 50)), [true, false]);
        assert_eq!([9, 10, 11, 12].map(|token| begin(token, false, 100)), [true, true, true, false]);
    }

    #[test]
    fn without_a_limit_nothing_is_counted() {
        let budget = FillBudget::default();
        let fill = |token| Fill { token, has_old_value: false, begins: Millis(0), ends: Millis(1) };
        assert!((0..1000).all(|token| budget.begin(fill(token), 0)));
        assert!(budget.running.lock().is_empty());
    }
}
