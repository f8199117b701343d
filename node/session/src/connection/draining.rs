//! Closes a connection gracefully, so that its client loses no command (rule L3, closed connections). The node does
//! this when it shuts down, and when the client should use another node.
//!
//! TCP has no way to ask a client to stop sending, other than closing the connection. Clients that take connections
//! from a pool check for that before they send, so the end of the stream must arrive together with the reply that the
//! client waits for. Example:
//!
//! 1. The node closes while a client is idle. The connection stays open for up to 600 ms.
//! 2. The client sends one more burst of commands. They are executed, and their replies are held back.
//! 3. After 30 ms of silence all replies and the end of the stream go out in one segment.
//!
//! Commands that arrive later are not executed. A burst that is only a `PING` gets no reply, so that a pool's health
//! check fails.

use std::time::Duration;

use mizuya_store::clock::Millis;

use crate::clients::READER_STALL;

/// How long a client has to send one more burst of commands, or the rest of one.
const LAST_BURST: Duration = Duration::from_millis(600);
/// A burst is over after this silence. Its commands may come in several segments, and on a busy machine the client may
/// have to wait for a processor between them.
const SILENCE: Duration = Duration::from_millis(30);
/// A burst is over after this time at the latest: some clients send without waiting for replies.
const LONGEST_BURST: Duration = Duration::from_millis(100);
/// How long after its start a drain may still be extended, because the node itself has stood still.
const EXTENSIBLE: Duration = Duration::from_secs(5);
/// How long a shutdown waits for a client that keeps reading.
pub const LONGEST_REPLY: Duration = Duration::from_secs(30);

/// The state of a draining connection.
pub(super) struct Draining {
    deadline: Millis,
    /// `None` once the deadline is final.
    extensible_until: Option<Millis>,
    /// When the first and the last bytes of the burst arrived.
    burst: Option<(Millis, Millis)>,
    /// When the client last read, or had nothing to read.
    kept_up: Millis,
}

impl Draining {
    pub(super) fn new(now: Millis) -> Self {
        Self { deadline: now + LAST_BURST, extensible_until: Some(now + EXTENSIBLE), burst: None, kept_up: now }
    }

    /// Allows one more burst if the node has overslept `due`, because commands that arrived in time may still be
    /// unread. Returns whether that was the case.
    pub(super) fn allow_for_pause(&mut self, due: Millis, now: Millis) -> bool {
        let is_extended = now > due + SILENCE && self.extensible_until.is_some_and(|until| now < until);
        if is_extended {
            self.deadline = self.deadline.max(now + LONGEST_BURST);
            self.burst = Some((now, now));
        } else if self.is_late(now) {
            self.extensible_until = None;
        }
        is_extended
    }

    /// Records that the client sent data, or had unanswered commands when draining began.
    pub(super) fn received(&mut self, now: Millis) {
        let first = self.burst.map_or(now, |(first, _)| first);
        self.burst = Some((first, now));
    }

    /// Records that the client has read replies, or has none to read.
    pub(super) fn keeps_up(&mut self, now: Millis) {
        self.kept_up = now;
    }

    /// Whether a shutdown has waited long enough for the client to read.
    pub(super) fn gives_up_on_reader(&self, now: Millis) -> bool {
        now >= (self.kept_up + READER_STALL).min(self.deadline + LONGEST_REPLY)
    }

    /// Nothing is read after this time. An unfinished command or transaction keeps the connection open until then.
    pub(super) fn deadline(&self) -> Millis {
        self.deadline
    }

    pub(super) fn is_late(&self, now: Millis) -> bool {
        now >= self.deadline
    }

    /// Returns when to close the connection, provided that all commands are answered by then.
    pub(super) fn end(&self) -> Millis {
        let end = self.burst.map(|(first, last)| (last + SILENCE).min(first + LONGEST_BURST));
        end.map_or(self.deadline, |end| end.min(self.deadline))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_connection_ends_after_a_burst_or_at_the_deadline() {
        let start = Millis(1000);
        let after = |millis| start + Duration::from_millis(millis);
        let mut idle = Draining::new(start);
        assert_eq!(idle.end(), start + LAST_BURST);
        idle.received(after(100));
        assert_eq!(idle.end(), after(100) + SILENCE);
        idle.received(after(101));
        assert_eq!(idle.end(), after(101) + SILENCE);
        for millis in 102..300 {
            idle.received(after(millis));
        }
        assert_eq!(idle.end(), after(100) + LONGEST_BURST);
        assert!(!idle.is_late(after(599)) && idle.is_late(after(600)));
        idle.received(after(599));
        let mut last = Draining::new(start);
        last.received(after(599));
        assert_eq!(last.end(), start + LAST_BURST);
    }

    #[test]
    fn only_a_deadline_that_the_node_has_overslept_is_extended() {
        let start = Millis(1000);
        let after = |millis| start + Duration::from_millis(millis);
        let is_late_after = |wakeups: &[u64]| {
            let mut draining = Draining::new(start);
            for millis in wakeups {
                draining.allow_for_pause(draining.deadline(), after(*millis));
            }
            draining.is_late(after(wakeups[wakeups.len() - 1]))
        };
        assert!(!is_late_after(&[10, 2000]) && !is_late_after(&[2000, 3000]));
        assert!(is_late_after(&[601]) && is_late_after(&[601, 2000]) && is_late_after(&[2000, 2101]));
        assert!(is_late_after(&[2000, 5000]));
    }

    #[test]
    fn a_reader_is_waited_for_until_it_stalls_or_takes_too_long() {
        let start = Millis(1000);
        let after = |seconds| start + Duration::from_secs(seconds);
        let mut draining = Draining::new(start);
        assert!(!draining.gives_up_on_reader(after(4)) && draining.gives_up_on_reader(after(5)));
        draining.keeps_up(after(29));
        assert!(!draining.gives_up_on_reader(after(30)) && draining.gives_up_on_reader(after(31)));
    }

    #[test]
    fn unanswered_commands_are_a_burst() {
        let start = Millis(1000);
        let mut busy = Draining::new(start);
        busy.received(start);
        assert_eq!(busy.end(), start + SILENCE);
    }
}
