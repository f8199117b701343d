//! The keys of one table that wait for a batch (rule G3, batches).

use std::{
    collections::{BTreeMap, HashMap},
    time::Duration,
};

use bytes::Bytes;
use mizuya_limits::Reservation;
use mizuya_store::resp::Reply;
use tokio::{sync::oneshot, time::Instant};

/// Maximum number of keys per query.
const MAX_BATCH: usize = 256;
/// A key that another node is loading is retried after 1, 2, 4 … ms, up to this maximum.
const MAX_BACKOFF: Duration = Duration::from_millis(32);

/// A row, `None` if the database has none, or an error reply.
pub(crate) type LoadOutcome = Result<Option<Bytes>, Reply>;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum LoadReason {
    Read,
    /// The caller only wants to know whether there is a row.
    Prefetch,
    /// No caller waits: the cached row is compared with the database.
    Compare,
}

/// A caller that waits for a key. It stays queued until its deadline even if it was served a stale row meanwhile, so
/// that the query still runs and refreshes that row.
pub(crate) struct Waiter {
    pub(crate) purpose: LoadReason,
    pub(crate) deadline: Instant,
    pub(crate) sender: oneshot::Sender<LoadOutcome>,
    pub(crate) _memory: Reservation,
    pub(crate) _counted: Reservation,
}

/// A key with all its waiters.
pub(crate) struct PendingKey {
    pub(crate) key: Bytes,
    waiters: Vec<Waiter>,
    backoff: Duration,
}

impl PendingKey {
    pub(crate) fn new(key: Bytes, waiter: Waiter) -> Self {
        Self { key, waiters: vec![waiter], backoff: Duration::ZERO }
    }

    pub(crate) fn is_read(&self) -> bool {
        self.waiters.iter().any(|waiter| waiter.purpose == LoadReason::Read)
    }

    pub(crate) fn is_only_compared(&self) -> bool {
        self.waiters.iter().all(|waiter| waiter.purpose == LoadReason::Compare)
    }

    pub(crate) fn has_waited(&self) -> bool {
        !self.backoff.is_zero()
    }

    /// Doubles the backoff, because another caller holds the key's lease.
    pub(crate) fn backed_off(self) -> Self {
        Self { backoff: (self.backoff * 2).clamp(Duration::from_millis(1), MAX_BACKOFF), ..self }
    }

    /// Sends the outcome to all waiters. Only readers get the row; the others get an empty value in its place.
    pub(crate) fn resolve(self, outcome: &LoadOutcome) {
        for Waiter { purpose, sender, .. } in self.waiters {
            let is_emptied = purpose != LoadReason::Read && matches!(outcome, Ok(Some(_)));
            // Fails if the caller has given up.
            let _ = sender.send(if is_emptied { Ok(Some(Bytes::new())) } else { outcome.clone() });
        }
    }
}

/// The waiting keys. Keys in a running batch are not in the queue, so a later caller joins the next query instead of
/// one that may have missed its write (rule G8, token before query).
#[derive(Default)]
pub(crate) struct KeyQueue {
    pending: HashMap<Bytes, PendingKey>,
    /// The same keys, ordered by due time and then by arrival.
    order: BTreeMap<(Instant, u64), Bytes>,
    arrivals: u64,
}

impl KeyQueue {
    pub(crate) fn push(&mut self, mut pending: PendingKey, now: Instant) {
        if let Some(known) = self.pending.get_mut(&pending.key) {
            known.waiters.append(&mut pending.waiters);
            return;
        }
        self.arrivals += 1;
        self.order.insert((now + pending.backoff, self.arrivals), pending.key.clone());
        self.pending.insert(pending.key.clone(), pending);
    }

    pub(crate) fn next_due(&self) -> Option<Instant> {
        self.order.first_key_value().map(|((due, _), _)| *due)
    }

    /// Takes the keys that are due, and forgets waiters whose deadline has passed.
    pub(crate) fn take_batch(&mut self, now: Instant) -> Vec<PendingKey> {
        let mut batch = Vec::new();
        while batch.len() < MAX_BATCH
            && let Some(first) = self.order.first_entry().filter(|first| first.key().0 <= now)
        {
            let Some(mut pending) = self.pending.remove(&first.remove()) else { continue };
            pending.waiters.retain(|waiter| waiter.deadline > now);
            if !pending.waiters.is_empty() {
                batch.push(pending);
            }
        }
        batch
    }

    pub(crate) fn take_all(&mut self) -> Vec<PendingKey> {
        let Self { mut pending, order, .. } = std::mem::take(self);
        order.into_values().filter_map(|key| pending.remove(&key)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use mizuya_limits::Pool;

    fn pending(key: usize, deadline: Instant) -> PendingKey {
        let pool = Pool::default();
        let (sender, _) = oneshot::channel();
        let waiter =
            Waiter { purpose: LoadReason::Read, deadline, sender, _memory: pool.count(1), _counted: pool.count(1) };
        PendingKey::new(key.to_string().into(), waiter)
    }

    #[test]
    fn a_batch_has_each_due_key_once_and_at_most_256() {
        let now = Instant::now();
        let later = now + Duration::from_secs(1);
        let mut queue = KeyQueue::default();
        queue.push(pending(1000, later).backed_off(), now);
        queue.push(pending(1001, now), now);
        (0..300).chain(0..300).for_each(|key| queue.push(pending(key, later), now));
        let first = queue.take_batch(now);
        assert!(first.len() == MAX_BATCH && first.iter().all(|pending| pending.waiters.len() == 2));
        assert_eq!(queue.take_batch(now).len(), 300 - MAX_BATCH);
        assert_eq!(queue.next_due(), Some(now + Duration::from_millis(1)));
        assert_eq!(queue.take_batch(now + MAX_BACKOFF)[0].key, "1000");
        assert_eq!(queue.next_due(), None);
    }
}
