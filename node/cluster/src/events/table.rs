//! The interests of one member, and which events they select.

use std::collections::BTreeMap;

use bytes::Bytes;
use mizuya_store::commands::redis::pubsub::{PatternMatch, match_pattern};

use crate::protocol::event::{Event, Interest, InterestKind};

/// Accounted bytes of an interest in addition to its name.
const OVERHEAD: usize = 64;
/// After this many matching steps for one event, the remaining patterns are matched by the members that subscribed to
/// them.
pub(super) const MAX_MATCHING_WORK: usize = 500_000;

#[derive(Default)]
pub(super) struct InterestTable {
    /// For each kind, the number of connections by channel, pattern or prefix.
    counts: [BTreeMap<Bytes, u32>; InterestKind::ALL.len()],
    bytes: usize,
    pattern_bytes: usize,
    /// The bytes of patterns after their first `*`, which are compared again for each byte of a channel.
    backtracked_bytes: usize,
}

fn backtracked_bytes(pattern: &[u8]) -> usize {
    pattern.iter().skip_while(|byte| **byte != b'*').skip(1).count()
}

impl InterestTable {
    pub(super) fn of(&self, kind: InterestKind) -> &BTreeMap<Bytes, u32> {
        &self.counts[kind as usize]
    }

    pub(super) fn count(&self, kind: InterestKind, name: &[u8]) -> u32 {
        self.of(kind).get(name).copied().unwrap_or(0)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.bytes == 0
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Sets the number of connections with an interest. 0 removes the interest.
    pub(super) fn set(&mut self, interest: &Interest, count: u32) {
        let counts = &mut self.counts[interest.kind as usize];
        let change: fn(usize, usize) -> usize = match count {
            0 if counts.remove(&interest.name).is_some() => usize::saturating_sub,
            1.. if counts.insert(interest.name.clone(), count).is_none() => usize::saturating_add,
            _ => return,
        };
        self.bytes = change(self.bytes, interest.name.len() + OVERHEAD);
        if interest.kind == InterestKind::Pattern {
            self.pattern_bytes = change(self.pattern_bytes, interest.name.len());
            self.backtracked_bytes = change(self.backtracked_bytes, backtracked_bytes(&interest.name));
        }
    }

    pub(super) fn decrement(&mut self, interest: &Interest) {
        self.set(interest, self.count(interest.kind, &interest.name).saturating_sub(1));
    }

    pub(super) fn all(&self) -> Vec<(Interest, u32)> {
        let of_kind =
            |kind| self.of(kind).iter().map(move |(name, count)| (Interest { kind, name: name.clone() }, *count));
        InterestKind::ALL.into_iter().flat_map(of_kind).collect()
    }

    /// Estimates the steps that matching all patterns may take, without matching them.
    pub(super) fn matching_work(&self, channel: &[u8]) -> usize {
        self.pattern_bytes + self.backtracked_bytes * channel.len()
    }

    /// Returns the number of subscriptions that match a message, or `None` if the member doesn't need the event.
    /// `Some(0)` means that the member needs the event although no subscription was counted. Adds the matching steps to
    /// `work`.
    pub(super) fn receivers(&self, event: &Event, work: &mut usize) -> Option<u64> {
        let prefixes = self.of(InterestKind::Prefix);
        let message = match event {
            Event::Message(message) => message,
            Event::Changed(change) => return prefixes.keys().any(|prefix| change.key.starts_with(prefix)).then_some(0),
            Event::PartitionChanged(_) => return (!prefixes.is_empty()).then_some(0),
            Event::KeyspaceEventsLost => return None,
            Event::Monitored(_) => return (!self.of(InterestKind::Monitor).is_empty()).then_some(0),
        };
        let mut receivers = u64::from(self.count(message.kind(), &message.channel));
        let mut is_undecided = false;
        for (pattern, count) in self.of(InterestKind::Pattern).iter().take_while(|_| !message.is_sharded) {
            if *work > MAX_MATCHING_WORK {
                return Some(receivers);
            }
            match match_pattern(pattern, &message.channel, work) {
                PatternMatch::Yes => receivers += u64::from(*count),
                PatternMatch::No => {}
                PatternMatch::TooCostly => is_undecided = true,
            }
        }
        (receivers > 0 || is_undecided).then_some(receivers)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_estimate_of_matching_is_close_to_the_counted_steps() {
        let channel = b"user:500:changed";
        for form in ["user:N:*".to_owned(), format!("*[{}]N", "b".repeat(50))] {
            let name = |number: u32| form.replace('N', &number.to_string());
            let patterns: Vec<_> =
                (0..1000).map(|number| Interest::new(InterestKind::Pattern, name(number).as_bytes())).collect();
            let mut table = InterestTable::default();
            let mut steps = 0;
            for pattern in &patterns {
                table.set(pattern, 2);
                table.decrement(pattern);
                match_pattern(&pattern.name, channel, &mut steps);
            }
            assert!((steps / 2..steps * 2).contains(&table.matching_work(channel)), "{form}: {steps}");
            for pattern in &patterns {
                table.decrement(pattern);
            }
            assert!(table.is_empty() && table.matching_work(channel) == 0);
        }
    }
}
