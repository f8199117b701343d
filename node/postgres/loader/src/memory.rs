//! Counts bytes, keys or connections with RAII reservations.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering},
};

#[derive(Default)]
pub(crate) struct Account(Arc<AtomicUsize>);

/// Returns its amount to the account when it is dropped.
pub(crate) struct Reservation {
    account: Arc<AtomicUsize>,
    amount: usize,
}

impl Account {
    pub(crate) fn total(&self) -> usize {
        self.0.load(Ordering::Relaxed)
    }

    /// Counts one item, without a limit.
    pub(crate) fn hold(&self) -> Reservation {
        self.0.fetch_add(1, Ordering::Relaxed);
        Reservation { account: self.0.clone(), amount: 1 }
    }

    /// Reserves `amount`, or returns `None` if the total would exceed `limit`.
    pub(crate) fn reserve(&self, amount: usize, limit: usize) -> Option<Reservation> {
        let fits = |total: usize| Some(total + amount).filter(|total| *total <= limit);
        self.0.fetch_update(Ordering::Relaxed, Ordering::Relaxed, fits).ok()?;
        Some(Reservation { account: self.0.clone(), amount })
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.account.fetch_sub(self.amount, Ordering::Relaxed);
    }
}
