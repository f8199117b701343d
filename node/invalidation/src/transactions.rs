//! The queue of committed transactions whose keys still have to be invalidated. No IO.

use std::mem::take;

use pgwire_replication::Lsn;

use super::{
    row_changes::Ended,
    visibility::{Commits, View},
};

/// Maximum size of the keys in one call, in bytes.
pub(crate) const BATCH_BYTES: usize = 256 << 10;
/// Maximum size of the queued keys, in bytes. Above it, reading pauses until some transactions become visible.
const MAX_BYTES: usize = 16 << 20;

/// A transaction, or a part of a long one.
#[derive(Clone, Debug)]
pub(crate) struct Transaction {
    pub(crate) id: u32,
    /// The LSN at which the commit record begins.
    pub(crate) commit: Lsn,
    /// The commit time, in microseconds since PostgreSQL's epoch.
    pub(crate) committed_at: i64,
    pub(crate) ended: Ended,
}

impl Transaction {
    /// Splits off the keys received so far.
    pub(crate) fn take_part(&mut self) -> Self {
        Self { ended: take(&mut self.ended), ..*self }
    }
}

struct Waiting {
    transaction: Transaction,
    bytes: usize,
    /// The keys were invalidated before the transaction was visible, and must be invalidated again.
    was_told_early: bool,
}

/// The queued transactions, in commit order.
#[derive(Default)]
pub(crate) struct Transactions {
    waiting: Vec<Waiting>,
    bytes: usize,
}

/// The invalidations of one call to the nodes.
#[derive(Default)]
pub(crate) struct Batch {
    pub(crate) ended: Ended,
    bytes: usize,
    /// When the last transaction was committed.
    pub(crate) committed_at: i64,
}

impl Batch {
    fn add(&mut self, transaction: Transaction, bytes: usize) {
        self.ended.add(transaction.ended);
        self.bytes += bytes;
        self.committed_at = transaction.committed_at;
    }
}

impl Transactions {
    pub(crate) fn add(&mut self, transaction: Transaction) {
        if !transaction.ended.is_empty() {
            let bytes = transaction.ended.bytes();
            self.bytes += bytes;
            self.waiting.push(Waiting { transaction, bytes, was_told_early: false });
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    pub(crate) fn has_batch(&self) -> bool {
        self.bytes >= BATCH_BYTES
    }

    pub(crate) fn is_full(&self) -> bool {
        self.bytes >= MAX_BYTES
    }

    /// Returns the next batch: the keys of all visible transactions. If commits wait for this stream as a synchronous
    /// standby, nothing becomes visible until it is acknowledged, so keys are invalidated both before and after.
    pub(crate) fn next_batch(&mut self, view: &View) -> Option<Batch> {
        let mut batch = Batch::default();
        // When memory is short, skip the second invalidation, or a long transaction would deadlock on its own keys.
        let may_repeat = self.bytes < MAX_BYTES / 2;
        self.waiting.retain_mut(|waiting| {
            let is_visible = view.snapshot.sees(waiting.transaction.id);
            let is_due = is_visible || view.commits == Commits::WaitForStream && !waiting.was_told_early;
            if !is_due || batch.bytes >= BATCH_BYTES {
                return true;
            }
            if !is_visible && may_repeat {
                batch.add(waiting.transaction.clone(), waiting.bytes);
                waiting.was_told_early = true;
                return true;
            }
            batch.add(waiting.transaction.take_part(), waiting.bytes);
            self.bytes -= waiting.bytes;
            false
        });
        (!batch.ended.is_empty()).then_some(batch)
    }

    /// Returns the LSN of the first transaction that was not invalidated yet, from which PostgreSQL must resend after a
    /// failure.
    pub(crate) fn first_untold(&self) -> Option<Lsn> {
        self.waiting.iter().find(|waiting| !waiting.was_told_early).map(|waiting| waiting.transaction.commit)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn transaction(id: u32, key: &str) -> Transaction {
        let ended = Ended { keys: [key.as_bytes().to_vec()].into(), ..Ended::default() };
        Transaction { id, commit: Lsn::from_u64(u64::from(id) * 100), committed_at: i64::from(id), ended }
    }

    fn view(snapshot: &str, commits: Commits) -> View {
        View { snapshot: snapshot.parse().unwrap(), commits }
    }

    fn told(transactions: &mut Transactions, view: &View) -> Vec<String> {
        let mut told = Vec::new();
        while let Some(batch) = transactions.next_batch(view) {
            told.extend(batch.ended.keys.into_iter().map(|key| String::from_utf8(key).unwrap()));
        }
        told
    }

    fn with(ids: &[u32]) -> Transactions {
        let mut transactions = Transactions::default();
        for id in ids {
            transactions.add(transaction(*id, &format!("key-{id}")));
        }
        transactions
    }

    #[test]
    fn a_commit_that_is_held_back_delays_no_other_and_is_not_confirmed() {
        let mut transactions = with(&[5, 3, 4]);
        assert_eq!(told(&mut transactions, &view("3:6:3,5", Commits::AreIndependent)), ["key-4"]);
        assert_eq!(transactions.first_untold(), Some(Lsn::from_u64(500)));
        assert_eq!(told(&mut transactions, &view("3:6:3", Commits::AreIndependent)), ["key-5"]);
        assert_eq!(transactions.first_untold(), Some(Lsn::from_u64(300)));
        assert_eq!(told(&mut transactions, &view("6:6:", Commits::AreIndependent)), ["key-3"]);
        assert_eq!((transactions.first_untold(), transactions.is_empty(), transactions.bytes), (None, true, 0));
    }

    #[test]
    fn if_commits_wait_for_us_they_are_told_and_confirmed_at_once_and_told_again_when_visible() {
        let mut transactions = with(&[3, 4]);
        let hidden = view("3:5:3,4", Commits::WaitForStream);
        assert_eq!(told(&mut transactions, &hidden), ["key-3", "key-4"]);
        assert_eq!((transactions.first_untold(), transactions.is_empty()), (None, false));
        assert_eq!(told(&mut transactions, &hidden), [""; 0]);
        assert_eq!(told(&mut transactions, &view("4:5:4", Commits::WaitForStream)), ["key-3"]);
        assert_eq!(told(&mut transactions, &view("5:5:", Commits::AreIndependent)), ["key-4"]);
        assert!(transactions.is_empty());
    }

    #[test]
    fn a_transaction_that_waits_for_us_never_fills_the_memory() {
        let mut transactions = Transactions::default();
        let key = "x".repeat(BATCH_BYTES);
        let hidden = view("3:3:", Commits::WaitForStream);
        for _ in 0..2 * MAX_BYTES / BATCH_BYTES {
            transactions.add(transaction(3, &key));
            assert!(!transactions.is_full());
            assert_eq!(told(&mut transactions, &hidden).len(), 1);
        }
        assert_eq!(transactions.first_untold(), None);
    }

    #[test]
    fn batches_are_limited() {
        let mut transactions = Transactions::default();
        (0..4).for_each(|id| transactions.add(transaction(id, &id.to_string().repeat(BATCH_BYTES / 2))));
        let all = view("9:9:", Commits::AreIndependent);
        let batches: Vec<_> =
            std::iter::from_fn(|| transactions.next_batch(&all)).map(|batch| batch.ended.keys.len()).collect();
        assert_eq!(batches, [2, 2]);
    }
}
