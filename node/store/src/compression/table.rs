//! The dictionaries of a node, by the ids that other nodes send.

use std::{cmp::Reverse, collections::BTreeMap, sync::Arc, time::Duration};

use parking_lot::Mutex;

use super::dictionary::{Dictionary, DictionaryId, RuleId};
use crate::clock::Millis;

/// How long a dictionary stays that nothing refers to. One that has just arrived waits for its first entry.
const KEPT_UNUSED: Duration = Duration::from_secs(1);

/// Only finds dictionaries. Entries, logs and replies keep their own alive, whatever becomes of this table.
#[derive(Default)]
pub struct Dictionaries(Mutex<BTreeMap<DictionaryId, Listed>>);

struct Listed {
    dictionary: Arc<Dictionary>,
    unused_since: Option<Millis>,
    /// The dictionary may be older than a `FLUSHALL`, so no further value may use it.
    is_retired: bool,
}

impl Dictionaries {
    /// Returns the table's dictionary with the same id, which is this one unless there was one before.
    pub fn add(&self, dictionary: Arc<Dictionary>) -> Arc<Dictionary> {
        let mut table = self.0.lock();
        let new = Listed { dictionary, unused_since: None, is_retired: false };
        let listed = table.entry(new.dictionary.id()).or_insert(new);
        listed.unused_since = None;
        listed.dictionary.clone()
    }

    pub fn get(&self, id: DictionaryId) -> Option<Arc<Dictionary>> {
        self.0.lock().get(&id).map(|listed| listed.dictionary.clone())
    }

    /// Returns the ids of the dictionaries that have fragments of values.
    pub fn trained(&self) -> Vec<DictionaryId> {
        let table = self.0.lock();
        table.iter().filter(|(_, listed)| !listed.dictionary.content().is_empty()).map(|(id, _)| *id).collect()
    }

    /// Drops the unused dictionaries, and returns the memory of the others in bytes.
    pub(super) fn sweep(&self, now: Millis) -> u64 {
        let mut table = self.0.lock();
        table.retain(|_, listed| {
            let is_unused = Arc::strong_count(&listed.dictionary) == 1;
            listed.unused_since = is_unused.then(|| listed.unused_since.unwrap_or(now));
            listed.unused_since.is_none_or(|since| now < since + KEPT_UNUSED || mutant!("dictionaries_stay_forever"))
        });
        table.values().map(|listed| listed.dictionary.bytes()).sum()
    }

    pub(super) fn retire_all(&self) {
        self.0.lock().values_mut().for_each(|listed| listed.is_retired = true);
    }

    /// Sums a figure over the dictionaries of a rule.
    pub(super) fn sum(&self, rule: RuleId, figure: impl Fn(&Dictionary) -> u64) -> u64 {
        let table = self.0.lock();
        table.values().map(|listed| &*listed.dictionary).filter(|it| it.rule() == rule).map(figure).sum()
    }

    /// Returns up to `count` trained dictionaries that new values of a rule may use, those with the most entries first.
    pub(super) fn most_used(&self, rule: RuleId, count: usize) -> Vec<Arc<Dictionary>> {
        let table = self.0.lock();
        let usable = table.values().filter(|listed| !listed.is_retired).map(|listed| &listed.dictionary);
        let mut used: Vec<_> =
            usable.filter(|it| it.rule() == rule && it.entries() > 0 && !it.content().is_empty()).cloned().collect();
        used.sort_by_cached_key(|dictionary| Reverse(dictionary.entries()));
        used.truncate(count);
        used
    }
}
