//! Chooses which keys change, and how. The same seed gives the same choices.

use super::ledger::{Key, KeyChange, Millis};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use std::collections::BTreeSet;

/// Percentage of deletes.
const DELETES: u32 = 10;
/// Percentage of writes with a time to live. Half of them expire while the load runs.
const EXPIRING: u32 = 10;
const SHORT_TTL: Millis = Millis(3_000);
const LONG_TTL: Millis = Millis(3_600_000);

/// The changes of one writer. No other writer changes its keys.
#[derive(Debug)]
pub struct ChangeGenerator {
    first: u32,
    keys: u32,
    random: SmallRng,
}

impl ChangeGenerator {
    /// Creates the generator of writer `index` out of `writers`, which divide `keys` keys among them.
    pub fn of_writer(index: u32, writers: u32, keys: u32, seed: u64) -> Self {
        let first = index * keys / writers;
        let end = (index + 1) * keys / writers;
        Self { first, keys: end - first, random: SmallRng::seed_from_u64(seed.wrapping_add(u64::from(index))) }
    }

    /// Up to `size` changes of different keys, so that all of them can be sent before the first reply.
    pub fn batch(&mut self, size: usize) -> Vec<(Key, KeyChange)> {
        let mut chosen = BTreeSet::new();
        (0..size)
            .filter_map(|_| Some((self.key()).filter(|key| chosen.insert(*key))?).map(|key| (key, self.change())))
            .collect()
    }

    fn key(&mut self) -> Option<Key> {
        (self.keys > 0).then(|| Key(self.first + self.random.random_range(0..self.keys)))
    }

    fn change(&mut self) -> KeyChange {
        match self.random.random_range(0..100) {
            roll if roll < DELETES => KeyChange::Delete,
            roll if roll < DELETES + EXPIRING / 2 => KeyChange::SetFor(SHORT_TTL),
            roll if roll < DELETES + EXPIRING => KeyChange::SetFor(LONG_TTL),
            _ => KeyChange::Set,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tenth_of_changes_are_deletes_and_a_tenth_expire() {
        let mut changes = ChangeGenerator::of_writer(0, 1, 1_000_000, 7);
        let batch = changes.batch(20_000);
        let share = |wanted: fn(&KeyChange) -> bool| {
            batch.iter().filter(|(_, change)| wanted(change)).count() as f64 / batch.len() as f64
        };
        assert!((share(|change| *change == KeyChange::Delete) - 0.1).abs() < 0.01);
        assert!((share(|change| matches!(change, KeyChange::SetFor(_))) - 0.1).abs() < 0.01);
    }

    #[test]
    fn no_two_writers_change_the_same_key() {
        let mut seen = BTreeSet::new();
        for writer in 0..3 {
            let mut changes = ChangeGenerator::of_writer(writer, 3, 10, 7);
            let own: BTreeSet<Key> = (0..100).flat_map(|_| changes.batch(3)).map(|(key, _)| key).collect();
            assert!(own.iter().all(|key| seen.insert(*key)), "{own:?}");
        }
        assert_eq!(seen.len(), 10);
    }

    #[test]
    fn a_batch_changes_no_key_twice() {
        let mut changes = ChangeGenerator::of_writer(0, 1, 5, 7);
        for _ in 0..100 {
            let batch = changes.batch(5);
            let keys: BTreeSet<Key> = batch.iter().map(|(key, _)| *key).collect();
            assert_eq!(keys.len(), batch.len());
        }
    }
}
