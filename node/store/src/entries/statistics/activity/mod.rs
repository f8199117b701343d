//! Statistics about the keys of a node's primaries: the hottest, the largest, and counters for each prefix.
//!
//! Rates and counters come from the sampled [events](super::key_events). Sizes come from a census of a
//! sample of entries, which is taken only when a report is requested.

mod hot_keys;
mod lives;
mod prefixes;
#[cfg(test)]
mod tests;

use std::{collections::BTreeMap, ops::Deref, sync::Arc, time::Duration};

use bytes::Bytes;
use mizuya_wire::{
    activity::{LISTED_KEYS, printable},
    admin::{BigKey, Histogram, HotKey, KeyActivity, PrefixStatistics},
};

use self::{
    hot_keys::HotKeys,
    lives::{Finding, Lives},
    prefixes::Prefixes,
};
use super::key_events::{EventKind, KeyEvent, KeyEvents, KeyName, KeyUse, LifeEvent, MAX_NAME_BYTES};
use crate::{
    clock::Millis,
    entries::{Cause, Groups, Key, LookupHint, Store, Value, entry::EntryBox, map_names::is_hidden, mix},
};

/// Accesses that a node samples per second. The rate of a key with a tenth of the accesses is accurate to about 5 %.
const SAMPLES_PER_SECOND: u64 = 400;
/// The sampling period is adapted after this time, or earlier after a second's worth of samples.
const ADAPT_EVERY: Duration = Duration::from_millis(250);
const MAX_PERIOD: u64 = 1 << 14;
/// The rates of hot keys are means over one to two windows.
const WINDOW: Duration = Duration::from_secs(5);
/// Entries that a census looks at, in all partitions together.
const CENSUS_ENTRIES: usize = 16_384;
/// Maximum stride of a census, so that it iterates over few entries that it doesn't count.
const MAX_CENSUS_STEP: usize = 16;

/// About ten times a second, call [`Self::collect`] or [`Self::exclude`] for each partition, and then [`Self::update`].
#[derive(Default)]
pub struct KeyStatistics {
    events: Vec<KeyEvent>,
    pace: Pace,
    revision: Revision,
    /// The number of stores that have begun to sample.
    phases: u64,
    hot_keys: HotKeys,
    /// When the previous and the current window of `hot_keys` began. `None` before the first tick.
    windows: Option<[Millis; 2]>,
    frequencies: Arc<[(u64, u8)]>,
    lives: Lives,
    prefixes: Prefixes,
    rules: BTreeMap<Bytes, PrefixStatistics>,
    evicted_ages: Histogram,
}

/// Rises when the stores need a new sampling period or new frequencies. Never 0.
#[derive(Default)]
struct Revision(u64);

impl Revision {
    fn get(&self) -> u64 {
        self.0 + 1
    }
}

/// Chooses the sampling period from the recent rate of accesses.
#[derive(Default)]
struct Pace {
    /// One in this many accesses is sampled. 0 counts as 1.
    period: u32,
    since: Millis,
    samples: u64,
    accesses: u64,
}

impl Pace {
    /// Returns whether the period was recomputed.
    fn adapt(&mut self, now: Millis) -> bool {
        let is_due = now >= self.since + ADAPT_EVERY || self.samples >= SAMPLES_PER_SECOND;
        if is_due {
            let per_second = self.accesses * 1000 / now.since(self.since).max(1);
            let period = per_second.div_ceil(SAMPLES_PER_SECOND).min(MAX_PERIOD) as u32;
            *self = Self { period, since: now, samples: 0, accesses: 0 };
        }
        is_due
    }
}

/// Calls `visit` with a store's largest entries and a sample of the others, each with the number of entries that it
/// stands for. `all_entries` is the number of entries in all stores together.
fn sample_entries<'a>(store: &'a Store, all_entries: usize, mut visit: impl FnMut(&'a EntryBox, u64)) {
    let largest: Vec<&EntryBox> =
        store.statistics.largest.hashes().filter_map(|hash| store.with_hash(hash).next()).collect();
    let represented = store.len() - largest.len();
    let others = (0..store.table.buckets()).flat_map(|bucket| store.table.bucket(bucket));
    let others = others.filter(|entry| !largest.iter().any(|large| std::ptr::eq(*large, *entry)));
    // A bucket is sorted by last use, so its first entries alone would be a biased sample.
    let step = all_entries.div_ceil(CENSUS_ENTRIES).min(MAX_CENSUS_STEP).min(represented).max(1);
    let wanted = (represented * CENSUS_ENTRIES).div_ceil(all_entries.max(1));
    let sample: Vec<&EntryBox> = others.skip(store.digest as usize % step).step_by(step).take(wanted).collect();
    for entry in &largest {
        visit(entry, 1);
    }
    for (index, entry) in sample.iter().enumerate() {
        // The weights differ by at most one, and add up to `represented`.
        visit(entry, ((represented + index) / sample.len()) as u64);
    }
}

/// The inputs of [`KeyStatistics::report`] besides the stores.
#[derive(Clone, Copy)]
pub struct ReportScope<'a> {
    pub rules: &'a Groups,
    /// Keys of this map are listed under `db0`.
    pub default_map: &'a [u8],
    /// The number of entries in all primaries.
    pub entries: usize,
    pub now: Millis,
}

impl ReportScope<'_> {
    fn database(&self, map: &[u8]) -> String {
        printable(if map == self.default_map { b"db0" } else { map }, MAX_NAME_BYTES)
    }
}

impl KeyStatistics {
    /// Takes the events that a primary has recorded.
    #[inline]
    pub fn collect(&mut self, store: &mut Store) {
        if !store.statistics.key_events.waiting.is_empty()
            || store.statistics.key_events.revision != self.revision.get()
        {
            self.collect_news(store);
        }
    }

    fn collect_news(&mut self, store: &mut Store) {
        self.lives.limit_to(store.statistics.sampler.threshold);
        let key_events = &mut store.statistics.key_events;
        if key_events.revision == 0 {
            // With equal phases, either all partitions or none would sample their nth access.
            self.phases += 1;
            key_events.phase = mix(self.phases) as u32;
        }
        key_events.drain_into(&mut self.events, self.pace.period.max(1));
        if std::mem::replace(&mut key_events.revision, self.revision.get()) != self.revision.get() {
            key_events.frequencies = Some(self.frequencies.clone());
        }
    }

    /// Stops the sampling in a store of which this node is not the primary.
    pub fn exclude(store: &mut Store) {
        store.statistics.key_events = KeyEvents::default();
    }

    /// Counts `weight` hits that the near cache answered. `key` must have its hint.
    pub fn record_near_cache_hits(&mut self, map: &Bytes, key: Key<'_>, bytes: usize, weight: u64) {
        let name = KeyName::new(key.hint.map_or(0, LookupHint::position), map.clone(), &key);
        self.events.push(KeyEvent { name, kind: EventKind::Access(KeyUse::Hit { bytes }), weight });
    }

    /// Counts the collected events, rotates the hot-key window, and adapts the sampling period.
    pub fn update(&mut self, rules: &Groups, now: Millis) {
        for KeyEvent { name, kind, weight } in std::mem::take(&mut self.events) {
            let counts = match kind {
                EventKind::Access(access) => self.count_access(&name, access, weight),
                EventKind::Life(event) => self.count_life(name.hash, event, weight, now),
            };
            if let Some(counts) = counts {
                self.count(&name.map, &name.key, &counts, rules);
            }
        }
        let [_, present] = *self.windows.get_or_insert([now; 2]);
        if now >= present + WINDOW {
            self.windows = Some([present, now]);
            self.hot_keys.next_window();
            self.prefixes.drop_unused();
        }
        let period = self.pace.period;
        if self.pace.adapt(now) {
            let logarithm = |commands: u64| (8.0 * (commands as f64).log2()) as u8;
            let frequencies: Vec<_> =
                self.hot_keys.iter().map(|(name, usage)| (name.hash, logarithm(usage.commands))).collect();
            if *self.frequencies != *frequencies || self.pace.period != period {
                self.frequencies = frequencies.into();
                self.revision.0 += 1;
            }
        }
    }

    fn count_access(&mut self, name: &KeyName, access: KeyUse, weight: u64) -> Option<PrefixStatistics> {
        self.pace.samples += 1;
        self.pace.accesses += weight;
        let bytes = match access {
            KeyUse::Hit { bytes } | KeyUse::Write { bytes } => bytes,
            KeyUse::Miss => 0,
        };
        self.hot_keys.record(name, bytes, weight);
        match access {
            KeyUse::Hit { .. } => Some(PrefixStatistics { hits: weight, ..PrefixStatistics::default() }),
            KeyUse::Miss => Some(PrefixStatistics { misses: weight, ..PrefixStatistics::default() }),
            KeyUse::Write { .. } => None,
        }
    }

    fn count_life(&mut self, hash: u64, event: LifeEvent, weight: u64, now: Millis) -> Option<PrefixStatistics> {
        let is_eviction = matches!(event, LifeEvent::Removed(Cause::Evicted));
        let counts = PrefixStatistics { evictions: weight * u64::from(is_eviction), ..PrefixStatistics::default() };
        match self.lives.apply(hash, event, now) {
            Some(Finding::Retired(life)) => {
                if is_eviction {
                    self.evicted_ages.record(life.age_seconds(now), weight);
                }
                Some(PrefixStatistics { retired: weight, retired_unread: weight * u64::from(!life.was_read), ..counts })
            }
            Some(Finding::ExpiredMiss) => Some(PrefixStatistics { expired_misses: weight, ..counts }),
            None => is_eviction.then_some(counts),
        }
    }

    fn count(&mut self, map: &[u8], key: &[u8], counts: &PrefixStatistics, rules: &Groups) {
        self.prefixes.of(key).add(counts);
        if let Some(prefix) = rules.prefix_of(map, key) {
            self.rules.entry(prefix.clone()).or_default().add(counts);
        }
    }

    /// The seconds between the last write of an entry and its eviction.
    pub fn evicted_ages(&self) -> Histogram {
        self.evicted_ages.clone()
    }

    /// The statistics, with the sizes that a census of the node's `primaries` finds.
    pub fn report(
        &mut self,
        primaries: impl Iterator<Item: Deref<Target = Store>>,
        scope: ReportScope<'_>,
    ) -> KeyActivity {
        let current =
            |(prefix, _): (&Bytes, bool)| (prefix.clone(), self.rules.get(prefix).cloned().unwrap_or_default());
        self.rules = scope.rules.matches().map(current).collect();
        let mut big_keys = Vec::new();
        primaries.for_each(|store| self.take_census(&store, scope, &mut big_keys));
        let discovered = self.prefixes.iter_mut().map(|(prefix, counts)| take_row(prefix, counts));
        let of_rules = self
            .rules
            .iter_mut()
            .map(|(prefix, counts)| PrefixStatistics { is_rule: true, ..take_row(prefix, counts) });
        let prefixes = discovered.chain(of_rules).collect();
        let seconds = self.windows.map_or(0, |[previous, _]| scope.now.since(previous)).max(1000) as f64 / 1000.0;
        let hot_keys = self.hot_keys.iter().map(|(name, usage)| HotKey {
            key: hot_key_name(name),
            database: scope.database(&name.map),
            commands_per_second: usage.commands as f64 / seconds,
            bytes_per_second: usage.bytes as f64 / seconds,
        });
        KeyActivity::merged([KeyActivity { hot_keys: hot_keys.collect(), big_keys, prefixes }])
    }

    /// Adds a store's keys and bytes to their prefixes, and its largest entries to the sorted list `big_keys`.
    fn take_census(&mut self, store: &Store, scope: ReportScope<'_>, big_keys: &mut Vec<BigKey>) {
        sample_entries(store, scope.entries, |entry, weight| {
            let map = store.maps.name(entry.map());
            if is_hidden(map) {
                return;
            }
            let bytes = entry.bytes();
            let sizes = PrefixStatistics { keys: weight, bytes: bytes * weight, ..PrefixStatistics::default() };
            self.count(map, entry.key(), &sizes, scope.rules);
            let rank = big_keys.partition_point(|big| big.bytes >= bytes);
            if rank < LISTED_KEYS {
                let kind =
                    if let Value::Collection(elements) = entry.value() { elements.kind().name() } else { "string" };
                let key = printable(entry.key(), MAX_NAME_BYTES);
                big_keys.truncate(LISTED_KEYS - 1);
                big_keys.insert(rank, BigKey { key, database: scope.database(map), r#type: kind.to_owned(), bytes });
            }
        });
    }
}

/// Returns a printable name. A truncated key gets a suffix from its hash, so that it isn't merged with other keys that
/// have the same prefix.
fn hot_key_name(name: &KeyName) -> String {
    let text = printable(&name.key, MAX_NAME_BYTES);
    if name.key.len() > MAX_NAME_BYTES { format!("{text}#{:04x}", mix(name.hash) as u16) } else { text }
}

/// A row for a report. Resets the sizes, which each census recounts.
fn take_row(prefix: &[u8], counts: &mut PrefixStatistics) -> PrefixStatistics {
    PrefixStatistics {
        prefix: printable(prefix, MAX_NAME_BYTES),
        keys: std::mem::take(&mut counts.keys),
        bytes: std::mem::take(&mut counts.bytes),
        // Expired misses and misses come from different samples.
        expired_misses: counts.expired_misses.min(counts.misses),
        ..*counts
    }
}

impl Store {
    /// The reply to `OBJECT FREQ`: an entry's use count from 0 to 13, plus 8 for each doubling of the accesses to a
    /// hot key. None if the key has no entry.
    pub(crate) fn frequency(&self, map: &[u8], key: &[u8]) -> Option<u8> {
        let entry = self.stored(map, key)?;
        let hash = self.hash_of(entry);
        let mut hot_keys = self.statistics.key_events.frequencies.iter().flat_map(|frequencies| frequencies.iter());
        let recent = hot_keys.find(|(hot, _)| *hot == hash).map_or(0, |(_, frequency)| *frequency);
        Some(entry.uses().count().saturating_add(recent))
    }
}
