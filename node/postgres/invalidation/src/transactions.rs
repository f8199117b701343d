//! The queue of committed transactions whose keys still have to be invalidated. No IO.

use std::mem::take;

use pgwire_replication::Lsn;

use super::{row_changes::Ended, visibility::Snapshot};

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

/// The queued transactions, in commit order.
#[derive(Default)]
pub(crate) struct Transactions {
    waiting: Vec<Transaction>,
    bytes: usize,
}

/// The invalidations of one call to the nodes.
#[derive(Default)]
pub(crate) struct Batch {
    pub(crate) ended: Ended,
    /// When the last transaction was committed.
    pub(crate) committed_at: i64,
}

impl Transactions {
    pub(crate) fn add(&mut self, transaction: Transaction) {
        if !transaction.ended.is_empty() {
            self.bytes += transaction.ended.bytes();
            self.waiting.push(transaction);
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

    /// Returns the next batch: the keys of all visible transactions.
    pub(crate) fn next_batch(&mut self, snapshot: &Snapshot) -> Option<Batch> {
        let mut batch = Batch::default();
        self.waiting.retain_mut(|transaction| {
            if !snapshot.sees(transaction.id) || batch.ended.bytes() >= BATCH_BYTES {
                return true;
            }
            self.bytes -= transaction.ended.bytes();
            batch.ended.add(take(&mut transaction.ended));
            batch.committed_at = transaction.committed_at;
            false
        });
        (!batch.ended.is_empty()).then_some(batch)
    }

    /// Returns the LSN of the first transaction that was not invalidated yet, from which PostgreSQL must resend after a
    /// failure.
    pub(crate) fn first_untold(&self) -> Option<Lsn> {
        self.waiting.first().map(|transaction| transaction.commit)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn transaction(id: u32, key: &str) -> Transaction {
        let mut ended = Ended::default();
        ended.add_key(key.into());
        Transaction { id, commit: Lsn::from_u64(u64::from(id) * 100), committed_at: i64::from(id), ended }
    }

    fn snapshot(text: &str) -> Snapshot {
        text.parse().unwrap()
    }

    fn told(transactions: &mut Transactions, snapshot: &Snapshot) -> Vec<String> {
        let mut told = Vec::new();
        while let Some(batch) = transactions.next_batch(snapshot) {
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
        assert_eq!(told(&mut transactions, &snapshot("3:6:3,5")), ["key-4"]);
        assert_eq!(transactions.first_untold(), Some(Lsn::from_u64(500)));
        assert_eq!(told(&mut transactions, &snapshot("3:6:3")), ["key-5"]);
        assert_eq!(transactions.first_untold(), Some(Lsn::from_u64(300)));
        assert_eq!(told(&mut transactions, &snapshot("6:6:")), ["key-3"]);
        assert_eq!((transactions.first_untold(), transactions.is_empty(), transactions.bytes), (None, true, 0));
    }

    #[test]
    fn batches_are_limited() {
        let mut transactions = Transactions::default();
        (0..4).for_each(|id| transactions.add(transaction(id, &id.to_string().repeat(BATCH_BYTES / 2))));
        let all = snapshot("9:9:");
        let batches: Vec<_> =
            std::iter::from_fn(|| transactions.next_batch(&all)).map(|batch| batch.ended.keys.len()).collect();
        assert_eq!(batches, [2, 2]);
    }
}
