//! Rate limit for building replicas: a background transfer that yields to all other traffic, as in LEDBAT (RFC 6817).
//!
//! Each stream has two limits. A window bounds the bytes in flight, so that later messages arrive soon. The rate is
//! adjusted in every tick, by additive increase and multiplicative decrease. It is halved on congestion: a chunk took
//! longer than the fastest ones, live messages filled a frame, or the sender had to wait for a core.
//!
//! Urgent copies (`Topology::is_urgent`) have a higher maximum rate than rebalancing (`Config::move_rate`), which puts
//! no data at risk and blocks nothing.

use std::{collections::BTreeMap, time::Duration};

use mizuya_store::{clock::Millis, partition::Partition};

use crate::replica::CHUNK_TIMEOUT;

/// Minimum and initial rate of rebalancing, in bytes per second.
const SLOWEST: i64 = 1 << 20;
/// Lowest and highest rate for urgent copies.
const URGENT: (i64, i64) = (4 << 20, 32 << 20);
/// Milliseconds for which a stream keeps the urgent rate limits after an urgent chunk.
const STAYS_URGENT: u64 = 1000;
/// Rate increase per tick without congestion.
const STEP: i64 = 64 << 10;
/// Interval of the checks whether chunks may be sent. Short, because commands wait while a core reads or applies a
/// chunk.
pub const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// The token bucket's capacity, in milliseconds of the rate: one poll interval, plus one because timers are late.
const BURST: i64 = POLL_INTERVAL.as_millis() as i64 + 1;
/// The window, in bytes, at zero round-trip time. The bandwidth-delay product is added to it.
const WINDOW: usize = 128 << 10;
/// Largest window.
const WIDEST: usize = 4 << 20;
/// A chunk is slow if it takes 1.5 times as long as the fastest chunk, plus this many milliseconds.
const SLACK: u64 = 4;
/// A tick is late if it comes this many milliseconds after the last one.
const LATE: u64 = 60;
/// A chunk may be sent after this many milliseconds even under full load, so that a move can't starve.
const STARVED: u64 = 200;
/// Minimum time for which the fastest round trip is remembered.
const MEMORY: Duration = Duration::from_secs(30);

/// The fastest round trip of a chunk, in milliseconds. It expires, because networks change.
#[derive(Default)]
struct Quickest {
    in_this_period: Option<u64>,
    in_last_period: Option<u64>,
    period_began: Millis,
}

/// Whether a frame has space for more than the live messages that wait.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Frame {
    HasSpace,
    /// More live messages may wait.
    Full,
}

/// Why a copy is built.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum BuildReason {
    /// The partition is under-replicated, or a drain waits for the copy.
    Urgent,
    /// The partition moves for rebalancing.
    Move,
}

/// The rate limiter for full-sync chunks to one peer: a token bucket, and a window of bytes in flight.
pub(crate) struct Pace {
    /// Bytes per second.
    rate: i64,
    /// Bytes that may be sent, as of `filled`. Below 0 after a large chunk.
    left: i64,
    filled: Millis,
    ticked: Millis,
    /// When the last chunk was sent.
    sent: Millis,
    /// When a chunk was last confirmed.
    arrived: Option<Millis>,
    urgent_until: Millis,
    /// Congestion was seen since the last tick.
    is_congested: bool,
    quickest: Quickest,
    /// Chunks in flight: their bytes, and when they were sent.
    under_way: BTreeMap<Partition, (usize, Millis)>,
}

impl Default for Pace {
    fn default() -> Self {
        Self {
            rate: SLOWEST,
            left: 0,
            filled: Millis::default(),
            ticked: Millis::default(),
            sent: Millis::default(),
            arrived: None,
            urgent_until: Millis::default(),
            is_congested: false,
            quickest: Quickest::default(),
            under_way: BTreeMap::new(),
        }
    }
}

impl Pace {
    /// Whether a chunk of this partition may be sent now.
    pub(crate) fn allows(&mut self, partition: Partition, frame: Frame, now: Millis) -> bool {
        self.fill(now);
        self.left > 0
            && !self.under_way.contains_key(&partition)
            && self.bytes() < self.window()
            && (frame == Frame::HasSpace || now.since(self.sent) >= STARVED)
    }

    /// Records a chunk as in flight, and takes its bytes from the token bucket.
    pub(crate) fn sent(&mut self, partition: Partition, bytes: usize, purpose: BuildReason, now: Millis) {
        if purpose == BuildReason::Urgent {
            self.urgent_until = Millis(now.0 + STAYS_URGENT);
        }
        self.left -= bytes as i64;
        self.sent = now;
        self.under_way.insert(partition, (bytes, now));
    }

    pub(crate) fn has_chunks_under_way(&self) -> bool {
        !self.under_way.is_empty()
    }

    /// Records the confirmation of a partition's chunk. A slow round trip counts as congestion.
    pub(crate) fn answered(&mut self, partition: Partition, now: Millis) {
        let Some((_, sent)) = self.under_way.remove(&partition) else { return };
        self.arrived = Some(now);
        let took = now.since(sent);
        self.is_congested |= self.quickest().is_some_and(|quickest| took > quickest + quickest / 2 + SLACK);
        let quickest = &mut self.quickest.in_this_period;
        *quickest = Some(quickest.map_or(took, |quickest| quickest.min(took)));
    }

    /// Records congestion: live messages filled a frame, or the sender had to wait for a core.
    pub(crate) fn on_congestion(&mut self) {
        self.is_congested = true;
    }

    /// When a chunk was last answered.
    pub(crate) fn last_answer(&self) -> Option<Millis> {
        self.arrived
    }

    /// Adjusts the rate. `move_rate` is the maximum rate of rebalancing.
    pub(crate) fn tick(&mut self, move_rate: u64, now: Millis) {
        self.fill(now);
        let passed = now.since(self.ticked);
        self.ticked = now;
        self.under_way.retain(|_, (_, sent)| now < *sent + CHUNK_TIMEOUT);
        if self.under_way.is_empty() && now >= self.sent + CHUNK_TIMEOUT {
            self.rate = SLOWEST;
        }
        let wanted = if self.is_congested || passed >= LATE { self.rate / 2 } else { self.rate + STEP };
        let planned = (SLOWEST, (move_rate as i64).clamp(SLOWEST, URGENT.1));
        let (least, most) = if now < self.urgent_until { URGENT } else { planned };
        self.rate = wanted.clamp(least, most);
        self.is_congested = false;
        if now >= self.quickest.period_began + MEMORY {
            let in_last_period = self.quickest.in_this_period;
            self.quickest = Quickest { in_this_period: None, in_last_period, period_began: now };
        }
    }

    /// Refills the token bucket for the time since the last call.
    fn fill(&mut self, now: Millis) {
        let passed = now.since(self.filled) as i64;
        self.filled = now;
        self.left = (self.left + self.rate * passed / 1000).min(self.rate * BURST / 1000);
    }

    /// Returns the bytes in flight.
    fn bytes(&self) -> usize {
        self.under_way.values().map(|(bytes, _)| bytes).sum()
    }

    fn window(&self) -> usize {
        let delay = self.quickest().unwrap_or_default() as usize;
        (WINDOW + self.rate as usize / 1000 * delay).min(WIDEST)
    }

    fn quickest(&self) -> Option<u64> {
        self.quickest.in_this_period.into_iter().chain(self.quickest.in_last_period).min()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const CHUNK: usize = 64 << 10;
    const TICK: u64 = 20;

    /// Simulates a stream that delivers each chunk after `delay` milliseconds, for `time`. Returns the bytes sent.
    fn stream(pace: &mut Pace, from: u64, time: u64, delay: u64) -> usize {
        send(pace, from, time, delay, BuildReason::Urgent)
    }

    fn send(pace: &mut Pace, from: u64, time: u64, delay: u64, purpose: BuildReason) -> usize {
        let mut sent = 0;
        for now in from..from + time {
            let now = Millis(now);
            if now.0.is_multiple_of(TICK) {
                pace.tick(PLANNED as u64, now);
            }
            let due: Vec<Partition> =
                pace.under_way.iter().filter(|(_, (_, at))| now.since(*at) >= delay).map(|(p, _)| *p).collect();
            for partition in due {
                pace.answered(partition, now);
            }
            for partition in (0..16).map(Partition) {
                if pace.allows(partition, Frame::HasSpace, now) {
                    pace.sent(partition, CHUNK, purpose, now);
                    sent += CHUNK;
                }
            }
        }
        sent
    }

    /// Maximum rate of rebalancing.
    const PLANNED: i64 = 2 << 20;
    /// Milliseconds from the slowest rate to the highest.
    const CLIMB: u64 = (URGENT.1 / STEP) as u64 * TICK;

    #[test]
    fn a_stream_without_hindrance_reaches_the_highest_rate_and_stays_there() {
        let mut pace = Pace::default();
        stream(&mut pace, 1000, CLIMB, 1);
        assert_eq!(pace.rate, URGENT.1);
        let sent = stream(&mut pace, 1000 + CLIMB, 1000, 1) as i64;
        assert!((URGENT.1 * 9 / 10..=URGENT.1 + CHUNK as i64).contains(&sent), "{sent}");
    }

    #[test]
    fn what_only_moves_goes_slowly_also_after_what_was_urgent() {
        let mut pace = Pace::default();
        stream(&mut pace, 1000, CLIMB, 1);
        send(&mut pace, 1000 + CLIMB, STAYS_URGENT + TICK, 1, BuildReason::Move);
        let sent = send(&mut pace, 2000 + CLIMB + TICK, 1000, 1, BuildReason::Move) as i64;
        assert!((PLANNED * 9 / 10..=PLANNED + CHUNK as i64).contains(&sent), "{sent}");
        send(&mut pace, 3000 + CLIMB + TICK, 1000, 2 + SLACK + 1, BuildReason::Move);
        assert!(pace.rate < URGENT.0, "{}", pace.rate);
    }

    #[test]
    fn a_stream_with_delay_reaches_it_too() {
        let mut pace = Pace::default();
        stream(&mut pace, 1000, CLIMB, 20);
        let sent = stream(&mut pace, 1000 + CLIMB, 1000, 20) as i64;
        assert!(sent > URGENT.1 * 8 / 10, "{sent}");
    }

    #[test]
    fn chunks_that_become_slow_bring_the_rate_down_and_it_comes_back() {
        let mut pace = Pace::default();
        stream(&mut pace, 1000, CLIMB, 1);
        stream(&mut pace, 1000 + CLIMB, 1000, 2 + SLACK + 1);
        assert!(pace.rate <= 2 * URGENT.0, "{}", pace.rate);
        stream(&mut pace, 2000 + CLIMB, CLIMB, 1);
        assert_eq!(pace.rate, URGENT.1);
    }

    #[test]
    fn live_messages_that_fill_frames_and_late_ticks_bring_the_rate_down() {
        for late in [false, true] {
            let mut pace = Pace::default();
            stream(&mut pace, 1000, 1000, 1);
            let mut now = Millis(2000);
            for _ in 0..10 {
                now = now + Duration::from_millis(if late { LATE } else { TICK });
                if !late {
                    pace.on_congestion();
                }
                pace.tick(PLANNED as u64, now);
            }
            assert_eq!(pace.rate, URGENT.0);
        }
    }

    #[test]
    fn under_full_load_a_chunk_goes_now_and_then() {
        let mut pace = Pace::default();
        stream(&mut pace, 1000, 100, 1);
        pace.sent(Partition(1), CHUNK, BuildReason::Urgent, Millis(1100));
        pace.answered(Partition(1), Millis(1101));
        pace.tick(PLANNED as u64, Millis(1180));
        assert!(pace.allows(Partition(1), Frame::HasSpace, Millis(1180)));
        assert!(!pace.allows(Partition(1), Frame::Full, Millis(1180)));
        assert!(pace.allows(Partition(1), Frame::Full, Millis(1100 + STARVED)));
    }

    #[test]
    fn a_chunk_that_is_never_answered_holds_nothing_up_for_ever() {
        let mut pace = Pace::default();
        pace.tick(PLANNED as u64, Millis(1000));
        pace.sent(Partition(1), CHUNK, BuildReason::Urgent, Millis(1000));
        pace.tick(PLANNED as u64, Millis(1020));
        assert!(!pace.allows(Partition(1), Frame::HasSpace, Millis(1020)));
        pace.tick(PLANNED as u64, Millis(1000) + CHUNK_TIMEOUT);
        assert!(pace.allows(Partition(1), Frame::HasSpace, Millis(1000) + CHUNK_TIMEOUT));
    }

    proptest! {
        #[test]
        fn neither_the_window_nor_the_rate_is_passed(
            steps in prop::collection::vec((0..40_u64, 0..16_u16, 1..200_000_usize, any::<bool>(), 0..4_u8), 1..400),
            purpose in prop_oneof![Just(BuildReason::Urgent), Just(BuildReason::Move)],
        ) {
            let mut pace = Pace::default();
            let mut now = Millis(1000);
            let mut largest = 0;
            let mut total = 0_i64;
            pace.tick(PLANNED as u64, now);
            for (passed, partition, bytes, is_congested, event) in steps {
                now = now + Duration::from_millis(passed);
                match event {
                    0 => pace.answered(Partition(partition), now),
                    1 => {
                        if is_congested {
                            pace.on_congestion();
                        }
                        pace.tick(PLANNED as u64, now);
                    }
                    _ => {
                        let frame = if is_congested { Frame::Full } else { Frame::HasSpace };
                        if pace.allows(Partition(partition), frame, now) {
                            largest = largest.max(bytes);
                            total += bytes as i64;
                            pace.sent(Partition(partition), bytes, purpose, now);
                        }
                    }
                }
                prop_assert!(pace.bytes() < WIDEST + largest);
                let most = if purpose == BuildReason::Urgent { URGENT.1 } else { PLANNED };
                prop_assert!((SLOWEST..=most).contains(&pace.rate));
                // The first tick stands for the whole time before it.
                let time = now.since(Millis(1000)) as i64 + BURST;
                prop_assert!(total <= most * time / 1000 + largest as i64, "{total} in {time} ms");
            }
        }
    }
}
