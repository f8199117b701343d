//! Paces the chunks that build replicas: a transfer takes the capacity that clients leave (rule U7, transfers).
//!
//! As in LEDBAT (RFC 6817), delay is the sign of congestion. A chunk waits for the same cores, cgroup quotas and links
//! as a command, at both ends, so a slow round trip means that clients wait too.
//!
//! - Without congestion, only a window limits a stream. The window bounds how long a command waits behind chunks.
//! - After congestion, the stream backs off for a while, and sends only what the node's [`Floor`] guarantees.

use std::{collections::BTreeMap, time::Duration};

use mizuya_store::{clock::Millis, partition::Partition};

use crate::replica::CHUNK_TIMEOUT;

/// Interval of the checks whether a stream that backs off may send.
pub const POLL_INTERVAL: Duration = Duration::from_millis(2);
/// Milliseconds of the floor that may accumulate: one period of a cgroup's quota.
const BURST: u64 = 100;
/// The window, in bytes, at zero round-trip time. The bandwidth-delay product is added to it.
const WINDOW: u64 = 128 << 10;
const WIDEST: u64 = 2 << 20;
/// The bandwidth that the window is sized for, in bytes per millisecond.
const FAST: u64 = 128 << 10;
/// A window holds this many chunks, so that reading, sending and applying overlap.
const CHUNKS_PER_WINDOW: u64 = 4;
/// Milliseconds that chunks may queue before the window narrows. The link or the receiver may be slower than the floor,
/// and a handover fails the writes that stay unconfirmed behind chunks.
const LONGEST_QUEUE: u64 = 50;
/// Moving an entry takes about as much CPU time as moving this many more bytes (`make bench-transfer`).
const ENTRY_COST: usize = 400;
/// A chunk is slow if it takes 1.5 times as long as the fastest chunk, plus this many milliseconds.
const SLACK: u64 = 4;
/// Milliseconds of backoff after live messages have filled a frame, and at most.
const BACKOFF_AFTER_FULL_FRAME: u64 = 20;
const LONGEST_BACKOFF: u64 = 5000;
/// One tick, in which the peer evicts.
const PAUSE_AFTER_DECLINE: Duration = Duration::from_millis(20);
/// Minimum time for which the fastest round trip is remembered.
const MEMORY: Duration = Duration::from_secs(30);

/// Whether a frame has space for more than the live messages that wait.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Frame {
    HasSpace,
    /// More live messages may wait.
    Full,
}

/// The rate that all transfers of a node get together under any load: a token bucket.
pub(crate) struct Floor {
    bytes_per_ms: u64,
    /// As of `filled`. Below 0 after a large chunk.
    left: i64,
    filled: Millis,
}

impl Floor {
    pub(crate) fn new(bytes_per_second: u64) -> Self {
        Self { bytes_per_ms: (bytes_per_second / 1000).max(1), left: 0, filled: Millis::default() }
    }

    fn has_tokens(&mut self, now: Millis) -> bool {
        let earned = self.bytes_per_ms.saturating_mul(now.since(self.filled));
        self.filled = self.filled.max(now);
        self.left = self.left.saturating_add_unsigned(earned).min((self.bytes_per_ms * BURST) as i64);
        self.left > 0
    }
}

/// The fastest round trip of a chunk, in milliseconds. It expires, because networks change.
#[derive(Default)]
struct Quickest {
    in_this_period: Option<u64>,
    in_last_period: Option<u64>,
    period_began: Millis,
}

/// The flow control of the chunks to one peer.
#[derive(Default)]
pub(crate) struct Pace {
    backs_off_until: Millis,
    paused_until: Millis,
    /// When a chunk was last confirmed, and its round trip in milliseconds.
    last_answer: Option<(Millis, u64)>,
    quickest: Quickest,
    /// The bytes beyond [`WINDOW`] that the peer has proven to take without a long queue.
    proven: u64,
    /// The per-entry overhead of the last chunk, in percent of the chunk's bytes.
    surcharge: u64,
    /// Chunks in flight: their bytes, and when they were sent.
    under_way: BTreeMap<Partition, (usize, Millis)>,
}

impl Pace {
    /// Returns the size of the chunk that may be sent now, in bytes.
    pub(crate) fn next_chunk(&mut self, frame: Frame, floor: &mut Floor, now: Millis) -> Option<usize> {
        if frame == Frame::Full {
            self.back_off(BACKOFF_AFTER_FULL_FRAME, now);
        }
        let has_tokens = floor.has_tokens(now) && !mutant!("transfers_have_no_floor");
        let in_transit = if now >= self.backs_off_until {
            FAST * self.quickest().unwrap_or(0)
        } else if has_tokens {
            // Small entries may not reach the floor at all. A wider window would only delay commands.
            let bytes_per_ms = floor.bytes_per_ms * 100 / (100 + self.surcharge);
            bytes_per_ms * self.last_answer.map_or(0, |(_, took)| took.min(LONGEST_QUEUE))
        } else {
            return None;
        };
        let window = (WINDOW + in_transit.min(self.proven)).min(WIDEST);
        let bytes: usize = self.under_way.values().map(|(bytes, _)| bytes).sum();
        ((bytes as u64) < window && now >= self.paused_until).then_some((window / CHUNKS_PER_WINDOW) as usize)
    }

    pub(crate) fn weigh(&mut self, entries: usize, bytes: usize) {
        self.surcharge = (entries * ENTRY_COST * 100 / bytes.max(1)) as u64;
    }

    pub(crate) fn sent(&mut self, partition: Partition, bytes: usize, floor: &mut Floor, now: Millis) {
        // What a stream sends above the floor is no debt.
        if floor.left > 0 {
            floor.left -= bytes as i64;
        }
        self.under_way.insert(partition, (bytes, now));
    }

    pub(crate) fn is_under_way(&self, partition: Partition) -> bool {
        self.under_way.contains_key(&partition)
    }

    pub(crate) fn has_chunks_under_way(&self) -> bool {
        !self.under_way.is_empty()
    }

    /// Records the confirmation of a partition's chunk. The backoff grows with the square of its delay, so a preempted
    /// thread costs milliseconds, and a throttled cgroup seconds.
    pub(crate) fn answered(&mut self, partition: Partition, now: Millis) {
        let Some((bytes, sent)) = self.under_way.remove(&partition) else { return };
        let took = now.since(sent);
        self.last_answer = Some((now, took));
        let has_queued = took > self.quickest().unwrap_or(0) + LONGEST_QUEUE;
        self.proven = if has_queued { self.proven / 2 } else { WIDEST.min(self.proven + bytes as u64 / 4) };
        let delay = self.quickest().map_or(0, |quickest| took.saturating_sub(quickest + quickest / 2 + SLACK));
        self.back_off(mutant!("transfers_ignore_delays", delay.saturating_mul(delay), 0), now);
        let quickest = &mut self.quickest.in_this_period;
        *quickest = Some(quickest.map_or(took, |quickest| quickest.min(took)));
    }

    /// Records that the peer could not take a chunk, usually for lack of memory.
    pub(crate) fn declined(&mut self, partition: Partition, now: Millis) {
        if self.is_under_way(partition) {
            self.paused_until = now + PAUSE_AFTER_DECLINE;
        }
        self.answered(partition, now);
    }

    fn back_off(&mut self, millis: u64, now: Millis) {
        self.backs_off_until = self.backs_off_until.max(Millis(now.0 + millis.min(LONGEST_BACKOFF)));
    }

    pub(crate) fn last_answer(&self) -> Option<Millis> {
        self.last_answer.map(|(at, _)| at)
    }

    /// Forgets lost chunks and old round trips.
    pub(crate) fn tick(&mut self, now: Millis) {
        self.under_way.retain(|_, (_, sent)| now < *sent + CHUNK_TIMEOUT);
        if now >= self.quickest.period_began + MEMORY {
            let in_last_period = self.quickest.in_this_period;
            self.quickest = Quickest { in_this_period: None, in_last_period, period_began: now };
        }
    }

    fn quickest(&self) -> Option<u64> {
        self.quickest.in_this_period.into_iter().chain(self.quickest.in_last_period).min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FLOOR_MB: u64 = 20;

    /// The streams of one node, which always have chunks to send.
    struct Sender {
        streams: Vec<Pace>,
        floor: Floor,
        now: Millis,
    }

    impl Sender {
        fn new(streams: usize) -> Self {
            Self {
                streams: (0..streams).map(|_| Pace::default()).collect(),
                floor: Floor::new(FLOOR_MB * 1_000_000),
                now: Millis(1),
            }
        }

        /// Returns the megabytes per second over ten seconds, in which each chunk takes `delay` milliseconds.
        fn rate(&mut self, delay: u64, frame: Frame) -> u64 {
            let mut total = 0;
            for _ in 0..10_000 {
                self.now.0 += 1;
                for pace in &mut self.streams {
                    pace.tick(self.now);
                    for partition in (0..16).map(Partition) {
                        if pace.under_way.get(&partition).is_some_and(|(_, sent)| self.now.since(*sent) >= delay) {
                            pace.answered(partition, self.now);
                        }
                        if !pace.is_under_way(partition)
                            && let Some(bytes) = pace.next_chunk(frame, &mut self.floor, self.now)
                        {
                            pace.sent(partition, bytes, &mut self.floor, self.now);
                            total += bytes as u64;
                        }
                    }
                    let in_flight: usize = pace.under_way.values().map(|(bytes, _)| bytes).sum();
                    assert!(in_flight as u64 <= WIDEST + WIDEST / CHUNKS_PER_WINDOW);
                }
            }
            total / 10_000_000
        }
    }

    #[test]
    fn an_unhindered_stream_is_fast_also_between_zones() {
        for delay in [1, 3, 10] {
            assert!(Sender::new(1).rate(delay, Frame::HasSpace) > 120);
        }
    }

    #[test]
    fn slow_chunks_bring_a_node_down_to_its_floor_and_it_recovers() {
        let mut sender = Sender::new(4);
        let fast = sender.rate(1, Frame::HasSpace);
        // A stream whose backoff has ended probes with one window.
        assert!((FLOOR_MB..FLOOR_MB * 3 / 2).contains(&sender.rate(15, Frame::HasSpace)));
        assert!(sender.rate(1, Frame::HasSpace) > fast * 9 / 10);
    }

    #[test]
    fn small_entries_get_a_narrower_window_under_congestion() {
        let rate = |entry_bytes| {
            let mut sender = Sender::new(1);
            sender.streams[0].weigh(1, entry_bytes);
            sender.rate(40, Frame::Full)
        };
        assert!(rate(10_000) >= FLOOR_MB - 1);
        assert!((FLOOR_MB / 5..FLOOR_MB / 2).contains(&rate(100)));
    }

    #[test]
    fn a_starved_receiver_gets_the_narrowest_window() {
        let mut sender = Sender::new(1);
        sender.rate(15, Frame::HasSpace);
        sender.rate(300, Frame::HasSpace);
        assert_eq!(sender.streams[0].under_way.values().map(|(bytes, _)| *bytes as u64).sum::<u64>(), WINDOW);
    }

    #[test]
    fn under_full_load_all_streams_share_the_floor() {
        for streams in [1, 5] {
            assert_eq!(Sender::new(streams).rate(20, Frame::Full), FLOOR_MB);
        }
    }

    #[test]
    fn a_chunk_that_is_never_answered_holds_nothing_up_for_ever() {
        let mut sender = Sender::new(1);
        assert_eq!(sender.rate(u64::MAX, Frame::HasSpace), 0);
        assert!(sender.streams[0].under_way.values().all(|(_, sent)| *sent + CHUNK_TIMEOUT > sender.now));
    }
}
