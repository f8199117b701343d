//! Counts bytes, or other things, with reservations that are released on drop.
//!
//! The limit is an argument of each request, so a pool follows `max_memory` without being resized.
//!
//! Holders that learn only step by step how much they need could deadlock, each waiting for another's reservation.
//! Therefore one holder at a time may *overdraw* the pool: it never waits, so it finishes and frees its reservation.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering},
};

use async_lock::{Mutex, MutexGuardArc};
use bytes::Bytes;

/// The sum of some reservations. Clones share it.
#[derive(Clone, Default)]
pub struct Pool(Arc<State>);

#[derive(Default)]
struct State {
    reserved: AtomicUsize,
    overdraft: Arc<Mutex<()>>,
}

/// The right to exceed a pool's limit by any amount.
pub struct Overdraft {
    _guard: MutexGuardArc<()>,
}

/// One holder's part of a pool.
pub struct Reservation {
    pool: Pool,
    amount: usize,
    overdraft: Option<Overdraft>,
}

impl Pool {
    /// Returns the sum of the reservations, without what an overdraft covers.
    pub fn reserved(&self) -> usize {
        self.0.reserved.load(Ordering::Relaxed)
    }

    /// Returns a reservation of 0.
    pub fn empty(&self) -> Reservation {
        Reservation { pool: self.clone(), amount: 0, overdraft: None }
    }

    /// Returns `None` if the sum would exceed `limit`.
    pub fn reserve(&self, amount: usize, limit: usize) -> Option<Reservation> {
        let mut reservation = self.empty();
        reservation.try_grow(amount, limit).then_some(reservation)
    }

    /// Reserves without a limit.
    pub fn count(&self, amount: usize) -> Reservation {
        let mut reservation = self.empty();
        reservation.try_grow(amount, usize::MAX);
        reservation
    }

    /// Waits until no other holder overdraws the pool. No waiter starves.
    pub async fn overdraft(&self) -> Overdraft {
        Overdraft { _guard: self.0.overdraft.lock_arc().await }
    }
}

struct ReservedBytes(Bytes, #[expect(dead_code, reason = "only dropped")] Reservation);

impl AsRef<[u8]> for ReservedBytes {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

impl Reservation {
    /// Returns `bytes`, which keep the reservation until their last clone is dropped.
    pub fn attach_to(self, bytes: Bytes) -> Bytes {
        Bytes::from_owner(ReservedBytes(bytes, self))
    }

    /// Returns the reserved amount, without what an overdraft covers.
    pub fn amount(&self) -> usize {
        self.amount
    }

    /// Grows to `amount` in total. Returns false if the pool's sum would exceed `limit`, unless this is the holder that
    /// overdraws it.
    pub fn try_grow(&mut self, amount: usize, limit: usize) -> bool {
        let Some(more @ 1..) = amount.checked_sub(self.amount) else { return true };
        let grown = |reserved: usize| reserved.checked_add(more).filter(|sum| *sum <= limit);
        let fits = self.pool.0.reserved.try_update(Ordering::Relaxed, Ordering::Relaxed, grown).is_ok();
        if fits {
            self.amount = amount;
        }
        fits || self.overdraft.is_some()
    }

    /// Whether its holder may use this amount in total.
    pub fn covers(&self, amount: usize) -> bool {
        self.amount >= amount || self.overdraft.is_some()
    }

    /// Begins to overdraw the pool. Returns false if another holder does.
    pub fn try_overdraw(&mut self) -> bool {
        let acquire = || self.pool.0.overdraft.try_lock_arc().map(|guard| Overdraft { _guard: guard });
        self.overdraft = self.overdraft.take().or_else(acquire);
        self.overdraft.is_some()
    }

    /// Begins to overdraw the pool, with the result of its [`Pool::overdraft`].
    pub fn overdraw(&mut self, overdraft: Overdraft) {
        self.overdraft = Some(overdraft);
    }

    /// Shrinks to `amount` and ends the overdraft, unless more than the reserved amount is still needed.
    pub fn shrink(&mut self, amount: usize) {
        let Some(less) = self.amount.checked_sub(amount) else { return };
        self.overdraft = None;
        if less > 0 {
            self.amount = amount;
            self.pool.0.reserved.fetch_sub(less, Ordering::Relaxed);
        }
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.shrink(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_holder_at_a_time_overdraws_the_pool() {
        let pool = Pool::default();
        let [mut a, mut b, mut c] = [(); 3].map(|()| pool.empty());
        assert!(a.try_grow(2, 4) && b.try_grow(2, 4) && !a.try_grow(3, 4));
        assert!(a.try_overdraw() && a.try_grow(100, 4));
        assert!(!b.try_grow(3, 4) && !b.try_overdraw());
        a.shrink(50);
        assert!(!b.try_overdraw());
        drop(a);
        assert!(b.try_grow(3, 4) && c.try_grow(1, 4) && c.try_overdraw());
        drop((b, c));
        assert_eq!(pool.reserved(), 0);
    }
}
