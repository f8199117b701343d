//! The node's memory account for entries, which several threads charge concurrently.

use crate::atomic::{AtomicI64, AtomicU64, Ordering};

pub(crate) struct Account {
    charged: AtomicI64,
    budget: AtomicU64,
}

impl Account {
    pub(crate) fn new(budget: u64) -> Self {
        Self { charged: AtomicI64::new(0), budget: AtomicU64::new(budget) }
    }

    /// Returns the charged bytes. The total is never negative, because freed bytes were charged before.
    pub(crate) fn bytes(&self) -> u64 {
        self.charged.load(Ordering::Relaxed).max(0) as u64
    }

    pub(crate) fn budget(&self) -> u64 {
        self.budget.load(Ordering::Relaxed)
    }

    pub(crate) fn set_budget(&self, bytes: u64) {
        self.budget.store(bytes, Ordering::Relaxed);
    }

    /// Returns by how many bytes the budget is exceeded.
    pub(crate) fn excess(&self) -> u64 {
        self.bytes().saturating_sub(self.budget())
    }

    /// Returns how many bytes must be freed for `more` bytes to fit.
    #[inline]
    pub(crate) fn missing(&self, more: u64) -> u64 {
        (self.bytes() + more).saturating_sub(self.budget())
    }

    /// Charges added bytes, or freed ones if `delta` is negative.
    pub(crate) fn charge(&self, delta: i64) {
        if delta != 0 {
            self.charged.fetch_add(delta, Ordering::Relaxed);
        }
    }

    /// Charges `delta`, calling `free` with the missing bytes until it fits. `free` returns what is left to charge, or
    /// `None` if it can free no more, in which case the budget is exceeded.
    pub(crate) fn charge_or_free(&self, mut delta: i64, mut free: impl FnMut(u64) -> Option<i64>) {
        while let Err(over) = self.book_within(delta) {
            let Some(left) = free(over) else { return self.charge(delta) };
            delta = left;
        }
    }

    /// Charges `delta` if it fits, or returns how many bytes are missing. A negative `delta` always fits.
    fn book_within(&self, delta: i64) -> Result<(), u64> {
        if delta <= 0 {
            self.charge(delta);
            return Ok(());
        }
        let budget = i64::try_from(self.budget()).unwrap_or(i64::MAX);
        let fits = |charged: i64| (charged.saturating_add(delta) <= budget).then_some(charged + delta);
        let charged = self.charged.try_update(Ordering::Relaxed, Ordering::Relaxed, fits);
        charged.map(drop).map_err(|charged| (charged.saturating_add(delta) - budget) as u64)
    }
}
