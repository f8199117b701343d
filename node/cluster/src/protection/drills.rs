//! Drills: for a limited time, reads of some keys miss or are delayed, to show how the database and the applications
//! cope.
//!
//! Drills are part of the rules. A drill ends at its end time, or when it causes more misses than it allows. Each
//! member decides this locally, for its share of the limit.

use std::collections::BTreeMap;

use mizuya_settings::Drill;
use mizuya_store::clock::{Clock, Millis};

/// The drills of the rules, by the prefix of their keys.
pub(super) type Running = BTreeMap<String, Drill>;

#[derive(Default)]
pub(super) struct Drills {
    /// The start of the current second, and the count of drill misses at that time.
    second: (Millis, u64),
    /// Drills that have ended. They don't restart when the settings are reloaded.
    ended: BTreeMap<String, (Drill, DrillEnd)>,
}

/// Why a drill is over.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum DrillEnd {
    InTime,
    TooManyReads,
}

impl Drills {
    /// Returns the drills that end now. `reads` counts the misses that drills have caused since this member started.
    pub(super) fn ending(
        &mut self,
        running: &Running,
        reads: u64,
        members: usize,
        clock: Clock,
    ) -> Vec<(String, DrillEnd)> {
        if clock.now.since(self.second.0) >= 1000 {
            self.second = (clock.now, reads);
        }
        let in_this_second = reads.saturating_sub(self.second.1);
        let mut ending = Vec::new();
        for (prefix, drill) in running {
            let share = u64::from(drill.max_reads_per_second).div_ceil(members.max(1) as u64);
            let end = match () {
                () if drill.until <= clock.wall / 1000 => DrillEnd::InTime,
                () if share > 0 && in_this_second > share => DrillEnd::TooManyReads,
                () => continue,
            };
            self.ended.insert(prefix.clone(), (*drill, end));
            ending.push((prefix.clone(), end));
        }
        ending
    }

    /// Returns the prefixes of the reloaded drills that have already ended. Forgets ended drills that were changed or
    /// removed.
    pub(super) fn over(&mut self, wanted: &Running) -> Vec<String> {
        self.ended.retain(|prefix, (drill, _)| wanted.get(prefix) == Some(drill));
        self.ended.keys().cloned().collect()
    }

    /// Returns the drills that were aborted for causing too many misses.
    pub(super) fn stopped(&self) -> Running {
        let stopped = self.ended.iter().filter(|(_, (_, end))| *end == DrillEnd::TooManyReads);
        stopped.map(|(prefix, (drill, _))| (prefix.clone(), *drill)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(millis: u64) -> Clock {
        Clock { now: Millis(millis), wall: 1_000_000 + millis }
    }

    #[test]
    fn a_drill_ends_in_time_or_when_it_costs_too_much() {
        let drill = Drill { percent: 10, until: 1060, max_reads_per_second: 100, ..Drill::default() };
        let running = Running::from([("a".to_owned(), drill)]);
        let mut drills = Drills::default();
        for (millis, reads) in [(1000, 1000), (1900, 1050), (2000, 1060), (2900, 1110)] {
            assert_eq!(drills.ending(&running, reads, 2, at(millis)), [], "{millis}");
        }
        assert_eq!(drills.ending(&running, 1111, 2, at(2950)), [("a".to_owned(), DrillEnd::TooManyReads)]);
        assert_eq!(drills.over(&running), ["a"]);
        let later = Running::from([("a".to_owned(), Drill { until: 1030, ..drill })]);
        assert!(drills.over(&later).is_empty());
        assert_eq!(drills.ending(&later, 1120, 2, at(4000)), []);
        assert_eq!(drills.ending(&later, 1125, 2, at(30_000)), [("a".to_owned(), DrillEnd::InTime)]);
        assert_eq!(drills.over(&later), ["a"]);
    }
}
