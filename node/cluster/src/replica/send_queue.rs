//! The partitions that have changes or confirmations for one peer: a bit for each, so that a write takes no lock to set
//! it.
//!
//! A writer sets the bit after its change under the partition's lock, and the sender clears the bit before it takes
//! that lock. So the sender either sees the change or finds the bit set again, and the atomics need no ordering of
//! their own.

use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering::Relaxed};

use mizuya_store::partition::Partition;

const WORD_BITS: usize = u64::BITS as usize;

pub(crate) struct SendQueue {
    is_open: AtomicBool,
    words: Box<[AtomicU64]>,
    /// The partition at which the sender's next search begins.
    next: AtomicUsize,
}

impl SendQueue {
    pub(crate) fn new(partitions: u16) -> Self {
        let words = (0..usize::from(partitions).div_ceil(WORD_BITS)).map(|_| AtomicU64::new(0)).collect();
        Self { is_open: AtomicBool::new(false), words, next: AtomicUsize::new(0) }
    }

    pub(crate) fn open(&self) {
        self.is_open.store(true, Relaxed);
    }

    pub(crate) fn close(&self) {
        self.is_open.store(false, Relaxed);
        self.words.iter().for_each(|word| word.store(0, Relaxed));
    }

    /// Returns false if no stream to the peer is open. Then a later tick adds the partition again.
    #[inline]
    pub(crate) fn add(&self, partition: Partition) -> bool {
        let is_open = self.is_open.load(Relaxed);
        let word = &self.words[partition.index() / WORD_BITS];
        let bit = 1 << (partition.index() % WORD_BITS);
        if is_open && word.load(Relaxed) & bit == 0 {
            word.fetch_or(bit, Relaxed);
        }
        is_open
    }

    pub(crate) fn len(&self) -> usize {
        self.words.iter().map(|word| word.load(Relaxed).count_ones() as usize).sum()
    }

    /// Removes the next partition. Partitions take turns, so that one with long values doesn't hold back the others.
    #[inline]
    pub(crate) fn take(&self) -> Option<Partition> {
        let index = self.first_from(self.next.load(Relaxed)).or_else(|| self.first_from(0))?;
        self.words[index / WORD_BITS].fetch_and(!(1 << (index % WORD_BITS)), Relaxed);
        self.next.store(mutant!("busy_partition_goes_first", index + 1, 0), Relaxed);
        Some(Partition(index as u16))
    }

    #[inline]
    fn first_from(&self, mut index: usize) -> Option<usize> {
        loop {
            let bits = self.words.get(index / WORD_BITS)?.load(Relaxed) >> (index % WORD_BITS);
            if bits != 0 {
                return Some(index + bits.trailing_zeros() as usize);
            }
            index = (index / WORD_BITS + 1) * WORD_BITS;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn partitions_take_turns_and_a_closed_queue_keeps_none() {
        let queue = SendQueue::new(130);
        assert!(!queue.add(Partition(1)));
        queue.open();
        for number in [129, 64, 63, 0, 63] {
            assert!(queue.add(Partition(number)));
        }
        assert_eq!(queue.len(), 4);
        assert_eq!([queue.take(), queue.take()], [0, 63].map(|number| Some(Partition(number))));
        queue.add(Partition(63));
        assert_eq!(std::iter::from_fn(|| queue.take()).collect::<Vec<_>>(), [64, 129, 63].map(Partition));
        queue.add(Partition(5));
        queue.close();
        assert_eq!(queue.take(), None);
    }
}
