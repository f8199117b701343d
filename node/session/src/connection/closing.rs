//! Closes a connection whose commands are all answered, so that the client receives the last replies.

use super::{
    Connection, Step, Wait,
    state::{LAST_REPLIES, Linger, State},
};
use crate::socket::Socket;

/// Bytes per read of input that is discarded.
const DISCARDED_AT_ONCE: usize = 16 << 10;

impl Connection {
    /// Leaves the states in which commands are executed.
    #[cold]
    pub(super) fn close(&mut self) -> Step {
        self.session.client.set_finished();
        self.input.discard();
        self.reservation = None;
        let is_expired = matches!(self.state, State::Expired);
        // A connection pool that gets `PONG` sends its real command without another check. Without the reply, it picks
        // another connection.
        let withholds_pong = is_expired && self.session.has_only_pong();
        if is_expired {
            self.session.invalidate_before_close();
        }
        if matches!(self.state, State::Orphaned { .. }) {
            self.state = State::Closed;
            Step::Close
        } else if self.session.outbox.has_output() && !withholds_pong {
            self.state = State::Flushing { until: self.now() + LAST_REPLIES, discarded: 0 };
            Step::Cork
        } else {
            self.shut_down(0)
        }
    }

    fn shut_down(&mut self, discarded: u64) -> Step {
        // After `QUIT`, the socket's buffer may still hold megabytes of a pipeline.
        let keeps_sending = self.session.outbox.is_refused() || !self.session.outbox.is_open() && discarded > 0;
        let linger = if keeps_sending { Linger::LONG } else { Linger::SHORT };
        self.state = if self.has_input_ended { State::Closed } else { State::delivering(linger, self.now()) };
        Step::ShutDown { timeout: LAST_REPLIES }
    }

    /// Returns the next step from [`State::Flushing`] on.
    #[cold]
    pub(super) fn continue_closing(&mut self, socket: &impl Socket) -> Step {
        let now = self.now();
        let read = self.input.discard() as u64;
        match &mut self.state {
            State::Closed => return Step::Close,
            _ if self.session.client.is_killed() => return Step::Fail("the connection was killed"),
            State::Flushing { until, discarded } => {
                *discarded += read;
                let discarded = *discarded;
                self.has_input_ended |= discarded >= Linger::LONG.1;
                if !self.session.outbox.has_output() {
                    return self.shut_down(discarded);
                }
                if now >= *until || self.session.outbox.is_broken() {
                    return Step::Fail("the client doesn't read its last replies");
                }
            }
            _ if self.has_input_ended => return Step::Close,
            State::Delivering(delivery) => {
                if delivery.observe(socket.unacknowledged_bytes(), now) {
                    self.session.client.set_last_progress(now);
                }
                if let Some(next) = delivery.next(now) {
                    self.state = next;
                }
            }
            State::Lingering { until, bytes_left } if now < *until && read < *bytes_left => *bytes_left -= read,
            _ => return Step::Close,
        }
        // A client can send endlessly.
        if read > 0 {
            return Step::Yield;
        }
        Step::Wait(Wait {
            read: if self.has_input_ended { 0 } else { DISCARDED_AT_ONCE },
            is_throttled: false,
            replies: 1,
            write: matches!(self.state, State::Flushing { .. }),
            timeout: self.state.deadline(false, now).map(|deadline| self.time_until(deadline)),
        })
    }
}
