//! Derives this node's current traffic rates and its peak memory from periodic samples, for `INFO`.

use std::collections::VecDeque;

use mizuya_store::clock::Millis;

/// The rates are those between the oldest and the newest of this many samples: two seconds.
const KEPT_SAMPLES: usize = 5;

/// Totals since the node's start, or their increase per second.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Throughput {
    pub(crate) commands: u64,
    pub(crate) received_bytes: u64,
    pub(crate) sent_bytes: u64,
}

#[derive(Default)]
pub(crate) struct UsageHistory {
    samples: VecDeque<(Millis, Throughput)>,
    peak_bytes: u64,
}

impl UsageHistory {
    pub(crate) fn record(&mut self, now: Millis, totals: Throughput, entry_bytes: u64) {
        if self.samples.len() == KEPT_SAMPLES {
            self.samples.pop_front();
        }
        self.samples.push_back((now, totals));
        self.observe_memory(entry_bytes);
    }

    /// Takes the entries' present size into account, and returns the highest so far.
    pub(crate) fn observe_memory(&mut self, entry_bytes: u64) -> u64 {
        self.peak_bytes = self.peak_bytes.max(entry_bytes);
        self.peak_bytes
    }

    pub(crate) fn per_second(&self) -> Throughput {
        let (Some((start, old)), Some((end, new))) = (self.samples.front(), self.samples.back()) else {
            return Throughput::default();
        };
        let rate = |old: u64, new: u64| new.saturating_sub(old) * 1000 / end.since(*start).max(1);
        Throughput {
            commands: rate(old.commands, new.commands),
            received_bytes: rate(old.received_bytes, new.received_bytes),
            sent_bytes: rate(old.sent_bytes, new.sent_bytes),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rates_forget_a_burst_and_the_peak_does_not() {
        let mut history = UsageHistory::default();
        let mut rates = Vec::new();
        for (tick, commands) in (0..).zip([0, 1000, 1000, 1000, 1000, 1000]) {
            let entry_bytes = if tick == 1 { 9 } else { 2 };
            history.record(Millis(tick * 500), Throughput { commands, ..Throughput::default() }, entry_bytes);
            rates.push(history.per_second().commands);
        }
        assert_eq!(rates, [0, 2000, 1000, 666, 500, 0]);
        assert_eq!(history.observe_memory(2), 9);
    }
}
