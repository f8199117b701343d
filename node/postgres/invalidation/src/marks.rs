//! Tracks marks that were committed but have not come through the change stream yet (rule G11, maximum age). No IO.
//!
//! A mark is a watermark: a transaction that only writes a message to the WAL. It is committed after the nodes' clocks
//! were read, so every change that was visible at those readings precedes it in the WAL. Marks are identified by their
//! LSN rather than their text, so other users of the database can't forge them.

use std::{collections::VecDeque, time::Duration};

use pgwire_replication::Lsn;
use tokio::time::Instant;

use super::confirmations::Readings;

const INTERVAL: Duration = Duration::from_millis(250);
/// While the stream is this far behind, no further marks are committed.
const MAX_PENDING: usize = 64;

pub(crate) struct Marks {
    /// Oldest first.
    pending: VecDeque<(Lsn, Readings)>,
    next: Instant,
}

impl Marks {
    pub(crate) fn new(now: Instant) -> Self {
        Self { pending: VecDeque::new(), next: now }
    }

    /// Returns when the next mark should be committed, or `None` while too many are pending.
    pub(crate) fn due_at(&self) -> Option<Instant> {
        (self.pending.len() < MAX_PENDING).then_some(self.next)
    }

    pub(crate) fn add(&mut self, position: Lsn, readings: Readings, now: Instant) {
        self.pending.push_back((position, readings));
        self.next = now + INTERVAL;
    }

    /// Removes the marks that the stream has reached, and returns the readings of the newest of them.
    pub(crate) fn take_arrived(&mut self, received: Lsn) -> Option<Readings> {
        let arrived = self.pending.partition_point(|(position, _)| *position <= received);
        self.pending.drain(..arrived).next_back().map(|(_, readings)| readings)
    }
}

#[cfg(test)]
mod tests {
    use mizuya_wire::admin::ClockReading;

    use super::*;

    fn readings(millis: u64) -> Readings {
        [("10.0.0.1:3322".parse().unwrap(), ClockReading { generation: 1, millis })].into()
    }

    #[test]
    fn only_readings_before_a_mark_that_has_arrived_are_confirmed_and_few_marks_wait() {
        let now = Instant::now();
        let mut marks = Marks::new(now);
        for number in 1..=MAX_PENDING as u64 {
            assert!(marks.due_at().is_some());
            marks.add(Lsn::from_u64(number * 100), readings(number), now);
        }
        assert_eq!(marks.due_at(), None);
        assert_eq!(marks.take_arrived(Lsn::from_u64(99)), None);
        assert_eq!(marks.take_arrived(Lsn::from_u64(399)), Some(readings(3)));
        assert_eq!(marks.take_arrived(Lsn::from_u64(399)), None);
        assert_eq!(marks.due_at(), Some(now + INTERVAL));
    }
}
