//! The states of a connection, and the deadline of each (rule L3, closed connections; rule C9, closed sockets).
//!
//! ```text
//!  Open ──▶ Draining ──▶ Expired ──▶ Flushing ──▶ Delivering ──▶ Lingering ──▶ Closed
//!    └─────────┴─── the socket fails ──▶ Orphaned ───────────────────────────────┘
//! ```
//!
//! A connection skips the states that it doesn't need. Up to `Expired` and in `Orphaned`, it executes commands. It
//! leaves those states when every command is answered and no further one can come.

use std::time::Duration;

use mizuya_store::clock::Millis;

use super::draining::{Draining, LONGEST_REPLY};
use crate::clients::READER_STALL;

/// How long after its socket has failed a connection may start commands.
const WITHOUT_CLIENT: Duration = Duration::from_mins(1);
/// How long a client may stop reading its last replies before it is disconnected.
pub(super) const LAST_REPLIES: Duration = Duration::from_secs(30);
/// Poll interval while the last replies are in the kernel.
const DELIVERY_CHECK: Duration = Duration::from_millis(50);

pub(super) enum State {
    /// The client may send commands. If `is_idle`, the connection waits for nothing but the idle timeout.
    Open {
        is_idle: bool,
    },
    /// The node is closing the connection, and answers one more burst of commands.
    Draining(Box<Draining>),
    /// The idle timeout or the last burst has passed. No more commands are read.
    Expired,
    /// The socket has failed. The commands that have arrived are executed, and their replies are dropped.
    Orphaned {
        until: Millis,
    },
    /// The last replies are written. They go out in one segment with the FIN, so a client that has read them also sees
    /// the end of the stream. Input is discarded meanwhile, because the client may send everything before it reads.
    Flushing {
        until: Millis,
        discarded: u64,
    },
    /// The client's kernel doesn't have all replies yet. This kernel would drop the rest if the client sent a command
    /// to the closed socket, or when the pod's network is removed.
    Delivering(Box<Delivery>),
    /// Input is discarded, because closing a socket with unread bytes resets the connection, and the client could lose
    /// unread replies.
    Lingering {
        until: Millis,
        bytes_left: u64,
    },
    Closed,
}

pub(super) struct Delivery {
    began: Millis,
    /// When the unacknowledged bytes last fell.
    progress: Millis,
    unacknowledged: usize,
    linger: Linger,
}

/// How long a closed connection still reads, and how many bytes.
#[derive(Clone, Copy)]
pub(super) struct Linger(Duration, pub(super) u64);

impl Linger {
    pub(super) const SHORT: Self = Self(Duration::from_millis(250), 1 << 20);
    /// For a client that is still sending a request that is too large, or a pipeline after `QUIT`. Such a client reads
    /// its replies only after it has sent everything.
    pub(super) const LONG: Self = Self(Duration::from_secs(10), 1 << 30);
}

impl State {
    pub(super) fn orphaned(now: Millis) -> Self {
        Self::Orphaned { until: now + WITHOUT_CLIENT }
    }

    pub(super) fn delivering(linger: Linger, now: Millis) -> Self {
        Self::Delivering(Box::new(Delivery { began: now, progress: now, unacknowledged: usize::MAX, linger }))
    }

    /// Whether the connection has executed its last command.
    #[inline]
    pub(super) fn is_closing(&self) -> bool {
        matches!(self, Self::Flushing { .. } | Self::Delivering(_) | Self::Lingering { .. } | Self::Closed)
    }

    /// Records that the client has read replies.
    #[inline]
    pub(super) fn keeps_up(&mut self, now: impl FnOnce() -> Millis) {
        match self {
            Self::Draining(draining) => draining.keeps_up(now()),
            Self::Flushing { until, .. } => *until = now() + LAST_REPLIES,
            _ => {}
        }
    }

    /// Returns when the state has to be looked at again. `expects_more`: a command is unanswered or incomplete, or a
    /// transaction is open.
    pub(super) fn deadline(&self, expects_more: bool, now: Millis) -> Option<Millis> {
        match self {
            Self::Open { .. } | Self::Expired | Self::Closed => None,
            Self::Draining(draining) => Some(if expects_more { draining.deadline() } else { draining.end() }),
            Self::Delivering(_) => Some(now + DELIVERY_CHECK),
            Self::Orphaned { until } | Self::Flushing { until, .. } | Self::Lingering { until, .. } => Some(*until),
        }
    }
}

impl Delivery {
    /// Records the bytes that the client's kernel lacks. Returns whether it has received more.
    pub(super) fn observe(&mut self, unacknowledged: usize, now: Millis) -> bool {
        let has_progressed = unacknowledged < self.unacknowledged;
        if has_progressed {
            (self.unacknowledged, self.progress) = (unacknowledged, now);
        }
        has_progressed
    }

    /// Returns the next state once everything is delivered, or the client stalls or takes too long.
    pub(super) fn next(&self, now: Millis) -> Option<State> {
        let gives_up = now >= (self.progress + READER_STALL).min(self.began + LONGEST_REPLY);
        let Linger(time, bytes_left) = self.linger;
        (self.unacknowledged == 0 || gives_up).then_some(State::Lingering { until: now + time, bytes_left })
    }
}
