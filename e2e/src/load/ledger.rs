//! Which values each key may have, given every change that was sent and its result.
//!
//! Each key has one writer, which waits for the result of a change before it sends the next one. So the changes of a
//! key are ordered, and each has a number. A value contains its key and that number, so a read tells which change it
//! has found:
//!
//! - change 1 sets the key and is acknowledged, change 2 sets it again and is acknowledged;
//! - a read that starts now and finds value 2 is correct; value 1 is stale; no value means that the key was lost.
//!
//! A change without a reply may take effect at any later time, or never. Reads may find both.
//!
//! This module has no sockets and no clock.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::fmt::{self, Write};

/// Time since the load began.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Millis(pub u64);

impl Millis {
    /// Saturates instead of overflowing.
    #[must_use]
    pub fn plus(self, later: Self) -> Self {
        Self(self.0.saturating_add(later.0))
    }
}

/// How early or late a key may expire. Nodes send each other the remaining time to live (rule W9, time left), and tests
/// share two cores with a Kubernetes.
pub const EXPIRY_SLACK: Millis = Millis(1_000);

/// A key of the load. [`name`] gives its name in the cache.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Key(pub u32);

/// The position of a change among the changes of its key, from 1.
pub type Number = u64;

/// A command's effect on its key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyChange {
    /// Writes a value that doesn't expire.
    Set,
    /// Writes a value that expires after this time.
    SetFor(Millis),
    /// Deletes the key.
    Delete,
}

/// A change that was sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Sent {
    number: Number,
    change: KeyChange,
    at: Millis,
    /// When the reply arrived.
    answered: Option<Millis>,
}

impl Sent {
    /// Whether the key may be absent after this change.
    fn may_be_absent(self, now: Millis) -> bool {
        match self.change {
            KeyChange::Set => false,
            KeyChange::SetFor(ttl) => now.plus(EXPIRY_SLACK) >= self.at.plus(ttl),
            KeyChange::Delete => true,
        }
    }

    /// Whether the key must be absent after this change.
    fn must_be_absent(self, now: Millis) -> bool {
        match (self.change, self.answered) {
            (KeyChange::SetFor(ttl), Some(answered)) => now > answered.plus(ttl).plus(EXPIRY_SLACK),
            (KeyChange::Set | KeyChange::SetFor(_), _) => false,
            (KeyChange::Delete, _) => true,
        }
    }
}

#[derive(Clone, Debug, Default)]
struct History {
    newest: Number,
    acknowledged: Option<Sent>,
    pending: Option<Sent>,
    /// Changes that were sent at least once without a reply. Each may take effect at any later time.
    unanswered: Vec<Sent>,
    /// The newest change after which the key may be absent.
    newest_removal: Number,
}

/// The known state of a key when a read was sent.
#[derive(Clone, Copy, Debug)]
pub struct Expectation {
    key: Key,
    acknowledged: Option<Sent>,
    sent: Millis,
}

/// A consistency violation that a read has found.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Violation {
    /// The key is absent, but has an acknowledged value.
    Lost,
    /// A value that was never written to this key.
    Wrong,
    /// An older value than the newest acknowledged one.
    Stale,
    /// A value, although the key was deleted or has expired.
    CameBack,
}

/// The history of each key, and the violations that reads have found.
#[derive(Debug)]
pub struct Ledger {
    prefix: String,
    value_length: usize,
    histories: Vec<History>,
    violations: BTreeMap<Key, (Violation, String)>,
}

impl Ledger {
    /// Creates a ledger for `keys` keys whose names begin with `prefix`, with values of at least `value_length` bytes.
    pub fn new(prefix: &str, keys: u32, value_length: usize) -> Self {
        let histories = vec![History::default(); keys as usize];
        Self { prefix: prefix.to_owned(), value_length, histories, violations: BTreeMap::new() }
    }

    pub fn keys(&self) -> impl Iterator<Item = Key> + use<> {
        (0..self.histories.len() as u32).map(Key)
    }

    /// The key's name in the cache.
    pub fn name(&self, key: Key) -> String {
        name(&self.prefix, key)
    }

    /// The value that a change writes: its key and number, padded to the minimum length.
    pub fn value(&self, key: Key, number: Number) -> String {
        let mut value = format!("{}#{number}#", self.name(key));
        let padding = b'a' + (number % 26) as u8;
        while value.len() < self.value_length {
            value.push(padding as char);
        }
        value
    }

    /// Records that a change is sent, and returns its number.
    ///
    /// # Panics
    /// If the key's last change has no result yet: the order of the two would be unknown.
    pub fn send(&mut self, key: Key, change: KeyChange, now: Millis) -> Number {
        let history = self.history_mut(key);
        assert!(history.pending.is_none(), "the last change of {key:?} has no result yet");
        history.newest += 1;
        if change != KeyChange::Set {
            history.newest_removal = history.newest;
        }
        history.pending = Some(Sent { number: history.newest, change, at: now, answered: None });
        history.newest
    }

    /// Records that the key's last change has succeeded.
    pub fn acknowledge(&mut self, key: Key, now: Millis) {
        let history = self.history_mut(key);
        if let Some(sent) = history.pending.take() {
            history.acknowledged = Some(Sent { answered: Some(now), ..sent });
        }
    }

    /// Records that the key's last change is sent again. The first attempt may still take effect later.
    pub fn retry(&mut self, key: Key) {
        let history = self.history_mut(key);
        history.unanswered.extend(history.pending);
    }

    /// Records that the key's last change has failed. It may have taken effect anyway.
    pub fn give_up(&mut self, key: Key) {
        let history = self.history_mut(key);
        history.unanswered.extend(history.pending.take());
    }

    /// Captures the key's known state when a read is sent, for [`Self::check`].
    pub fn expect(&self, key: Key, now: Millis) -> Expectation {
        Expectation { key, acknowledged: self.history(key).acknowledged, sent: now }
    }

    /// Checks a read's result. Keeps the first violation of each key.
    pub fn check(&mut self, expected: Expectation, found: Option<&[u8]>, now: Millis) -> Option<Violation> {
        let violation = match found {
            None => self.check_absence(expected, now),
            Some(value) => self.check_value(expected, value),
        }?;
        let description = self.describe(expected, found, now);
        self.violations.entry(expected.key).or_insert((violation, description));
        Some(violation)
    }

    /// The number of keys with this violation.
    pub fn count(&self, violation: Violation) -> usize {
        self.violations.values().filter(|(kind, _)| *kind == violation).count()
    }

    /// Describes the violations of the first `limit` keys.
    pub fn descriptions(&self, limit: usize) -> Vec<String> {
        self.violations.values().take(limit).map(|(_, description)| description.clone()).collect()
    }

    fn check_absence(&self, expected: Expectation, now: Millis) -> Option<Violation> {
        let acknowledged = expected.acknowledged?;
        let history = self.history(expected.key);
        let removed_since = history.newest_removal > acknowledged.number;
        let unanswered = history.unanswered.iter().any(|sent| sent.may_be_absent(now));
        if acknowledged.may_be_absent(now) || removed_since || unanswered { None } else { Some(Violation::Lost) }
    }

    fn check_value(&self, expected: Expectation, value: &[u8]) -> Option<Violation> {
        let history = self.history(expected.key);
        let Some(number) = self.number_in(expected.key, value) else { return Some(Violation::Wrong) };
        if number > history.newest {
            return Some(Violation::Wrong);
        }
        if history.unanswered.iter().any(|sent| sent.number == number) {
            return None;
        }
        let acknowledged = expected.acknowledged?;
        let must_be_absent = acknowledged.must_be_absent(expected.sent);
        match number.cmp(&acknowledged.number) {
            Ordering::Equal => must_be_absent.then_some(Violation::CameBack),
            Ordering::Greater => None,
            Ordering::Less if acknowledged.may_be_absent(expected.sent) => Some(Violation::CameBack),
            Ordering::Less => Some(Violation::Stale),
        }
    }

    /// The number of the change that wrote exactly this value to this key.
    fn number_in(&self, key: Key, value: &[u8]) -> Option<Number> {
        let text = std::str::from_utf8(value).ok()?;
        let number = text.split('#').nth(1)?.parse().ok()?;
        (self.value(key, number) == text).then_some(number)
    }

    fn describe(&self, expected: Expectation, found: Option<&[u8]>, now: Millis) -> String {
        let mut text = format!("{}: ", self.name(expected.key));
        let found = found.map_or_else(|| "nothing".to_owned(), shown);
        let _ = write!(text, "a read from {} to {} found {found}; acknowledged before it: ", expected.sent, now);
        match expected.acknowledged {
            None => text.push_str("nothing"),
            Some(sent) => {
                let _ = write!(text, "{sent}");
            }
        }
        for sent in &self.history(expected.key).unanswered {
            let _ = write!(text, "; without a reply: {sent}");
        }
        text
    }

    fn history(&self, key: Key) -> &History {
        &self.histories[key.0 as usize]
    }

    fn history_mut(&mut self, key: Key) -> &mut History {
        &mut self.histories[key.0 as usize]
    }
}

/// A key's name in the cache, for a load whose keys begin with `prefix`.
pub fn name(prefix: &str, key: Key) -> String {
    format!("{prefix}{}", key.0)
}

fn shown(value: &[u8]) -> String {
    const SHOWN: usize = 60;
    let text = String::from_utf8_lossy(&value[..value.len().min(SHOWN)]).into_owned();
    format!("'{text}' ({} bytes)", value.len())
}

impl fmt::Display for Millis {
    fn fmt(&self, to: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(to, "{} ms", self.0)
    }
}

impl fmt::Display for Sent {
    fn fmt(&self, to: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.change {
            KeyChange::Set => write!(to, "set {}", self.number)?,
            KeyChange::SetFor(ttl) => write!(to, "set {} for {ttl}", self.number)?,
            KeyChange::Delete => write!(to, "delete {}", self.number)?,
        }
        write!(to, " sent at {}", self.at)?;
        match self.answered {
            Some(at) => write!(to, ", answered at {at}"),
            None => write!(to, ", not answered"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: Key = Key(0);
    const HOUR: Millis = Millis(3_600_000);

    fn ledger() -> Ledger {
        Ledger::new("k", 2, 32)
    }

    fn acknowledged(ledger: &mut Ledger, change: KeyChange, at: u64) -> Number {
        let number = ledger.send(KEY, change, Millis(at));
        ledger.acknowledge(KEY, Millis(at + 1));
        number
    }

    fn read(ledger: &mut Ledger, found: Option<Number>, at: u64) -> Option<Violation> {
        let expected = ledger.expect(KEY, Millis(at));
        let value = found.map(|number| ledger.value(KEY, number));
        ledger.check(expected, value.as_ref().map(String::as_bytes), Millis(at + 1))
    }

    #[test]
    fn a_key_that_was_never_written_must_be_absent() {
        let mut ledger = ledger();
        assert_eq!(read(&mut ledger, None, 5), None);
        assert_eq!(read(&mut ledger, Some(1), 5), Some(Violation::Wrong));
    }

    #[test]
    fn an_acknowledged_value_must_be_there() {
        let mut ledger = ledger();
        let first = acknowledged(&mut ledger, KeyChange::Set, 0);
        assert_eq!(read(&mut ledger, Some(first), 10), None);
        assert_eq!(read(&mut ledger, None, 10), Some(Violation::Lost));
    }

    #[test]
    fn an_older_value_is_stale() {
        let mut ledger = ledger();
        let first = acknowledged(&mut ledger, KeyChange::Set, 0);
        let second = acknowledged(&mut ledger, KeyChange::Set, 10);
        assert_eq!(read(&mut ledger, Some(second), 20), None);
        assert_eq!(read(&mut ledger, Some(first), 20), Some(Violation::Stale));
    }

    #[test]
    fn a_deleted_key_must_not_come_back() {
        let mut ledger = ledger();
        let first = acknowledged(&mut ledger, KeyChange::Set, 0);
        acknowledged(&mut ledger, KeyChange::Delete, 10);
        assert_eq!(read(&mut ledger, None, 20), None);
        assert_eq!(read(&mut ledger, Some(first), 20), Some(Violation::CameBack));
    }

    #[test]
    fn values_of_other_keys_and_damaged_values_are_wrong() {
        let mut ledger = ledger();
        acknowledged(&mut ledger, KeyChange::Set, 0);
        for value in ["k1#1#bbbbbbbbbbbbbbbbbbbbbbbbbbbb", "k0#1#short", "", "k0#9#", "\u{fffd}"] {
            let expected = ledger.expect(KEY, Millis(10));
            assert_eq!(ledger.check(expected, Some(value.as_bytes()), Millis(11)), Some(Violation::Wrong), "{value}");
        }
    }

    #[test]
    fn a_value_expires_neither_early_nor_late() {
        let mut ledger = ledger();
        let first = acknowledged(&mut ledger, KeyChange::SetFor(Millis(5_000)), 0);
        assert_eq!(read(&mut ledger, Some(first), 3_000), None);
        assert_eq!(read(&mut ledger, None, 3_000), Some(Violation::Lost));
        assert_eq!(read(&mut ledger, None, 4_999), None);
        assert_eq!(read(&mut ledger, Some(first), 5_500), None);
        assert_eq!(read(&mut ledger, None, 9_000), None);
        assert_eq!(read(&mut ledger, Some(first), 9_000), Some(Violation::CameBack));
    }

    #[test]
    fn a_value_with_a_long_ttl_must_not_be_lost() {
        let mut ledger = ledger();
        acknowledged(&mut ledger, KeyChange::SetFor(HOUR), 0);
        assert_eq!(read(&mut ledger, None, 60_000), Some(Violation::Lost));
    }

    #[test]
    fn a_read_during_a_change_may_find_the_old_or_the_new_value() {
        let mut ledger = ledger();
        let first = acknowledged(&mut ledger, KeyChange::Set, 0);
        let expected = ledger.expect(KEY, Millis(10));
        let second = ledger.send(KEY, KeyChange::Set, Millis(11));
        for number in [first, second] {
            let value = ledger.value(KEY, number);
            assert_eq!(ledger.check(expected, Some(value.as_bytes()), Millis(12)), None);
        }
        assert_eq!(ledger.check(expected, None, Millis(12)), Some(Violation::Lost));
    }

    #[test]
    fn a_read_during_a_delete_may_find_nothing() {
        let mut ledger = ledger();
        acknowledged(&mut ledger, KeyChange::Set, 0);
        let expected = ledger.expect(KEY, Millis(10));
        acknowledged(&mut ledger, KeyChange::Delete, 11);
        acknowledged(&mut ledger, KeyChange::Set, 13);
        assert_eq!(ledger.check(expected, None, Millis(20)), None);
        assert_eq!(read(&mut ledger, None, 30), Some(Violation::Lost));
    }

    #[test]
    fn an_unanswered_change_may_take_effect_or_not_at_any_time() {
        let mut ledger = ledger();
        let first = acknowledged(&mut ledger, KeyChange::Set, 0);
        let open = ledger.send(KEY, KeyChange::Set, Millis(10));
        ledger.give_up(KEY);
        assert_eq!(read(&mut ledger, Some(first), 20), None);
        assert_eq!(read(&mut ledger, Some(open), 20), None);
        assert_eq!(read(&mut ledger, None, 20), Some(Violation::Lost));
        let third = acknowledged(&mut ledger, KeyChange::Set, 30);
        assert_eq!(read(&mut ledger, Some(third), 40), None);
        assert_eq!(read(&mut ledger, Some(open), 40), None);
    }

    #[test]
    fn an_unanswered_change_excuses_no_other_old_value() {
        let mut ledger = ledger();
        let first = acknowledged(&mut ledger, KeyChange::Set, 0);
        ledger.send(KEY, KeyChange::Set, Millis(10));
        ledger.give_up(KEY);
        acknowledged(&mut ledger, KeyChange::Set, 30);
        assert_eq!(read(&mut ledger, Some(first), 40), Some(Violation::Stale));
    }

    #[test]
    fn a_key_may_be_absent_after_an_unanswered_delete() {
        let mut ledger = ledger();
        acknowledged(&mut ledger, KeyChange::Set, 0);
        ledger.send(KEY, KeyChange::Delete, Millis(10));
        ledger.give_up(KEY);
        assert_eq!(read(&mut ledger, None, 20), None);
    }

    #[test]
    fn a_retried_change_is_acknowledged_and_may_take_effect_again() {
        let mut ledger = ledger();
        acknowledged(&mut ledger, KeyChange::Set, 0);
        let retried = ledger.send(KEY, KeyChange::Set, Millis(10));
        ledger.retry(KEY);
        ledger.acknowledge(KEY, Millis(12));
        assert_eq!(read(&mut ledger, None, 20), Some(Violation::Lost));
        acknowledged(&mut ledger, KeyChange::Set, 30);
        assert_eq!(read(&mut ledger, Some(retried), 40), None);
    }

    #[test]
    fn a_key_counts_only_its_first_violation() {
        let mut ledger = ledger();
        acknowledged(&mut ledger, KeyChange::Set, 0);
        read(&mut ledger, None, 10);
        read(&mut ledger, None, 20);
        assert_eq!((ledger.count(Violation::Lost), ledger.count(Violation::Stale)), (1, 0));
        let description = &ledger.descriptions(5)[0];
        assert!(description.contains("k0: a read from 10 ms to 11 ms found nothing"), "{description}");
        assert!(description.contains("set 1 sent at 0 ms, answered at 1 ms"), "{description}");
    }
}
