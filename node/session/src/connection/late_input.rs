//! Keeps a connection from starting writes that its client has given up (rule C10, late writes).
//!
//! Input is *late* if it may have waited for 250 ms: in the accept queue, in the socket of a thread that stood still,
//! or behind a command that blocked the connection. That applies to the bytes that have arrived by the end of the wait.

use std::sync::Arc;

use mizuya_cluster::{LATE_AFTER, Standing, replica::MAX_QUEUE_WAIT};
use mizuya_store::{clock::Millis, mutant};

use crate::{
    backend::Lateness,
    port::Port,
    pulse::{Pulse, Standstill},
    session::Writes,
    socket::{Ages, Socket},
};

/// With this much input, the receive window may have been full, and the client's close may wait behind more.
const FULL_WINDOW: usize = 32 << 10;

/// How long the input of one connection has waited.
pub struct LateInput {
    pulse: Arc<Pulse>,
    /// A standstill that ended before this time has delayed none of the input.
    accepted: Millis,
    /// When the connection last took a command, or was ready to.
    progress: Millis,
    delay: Option<Box<Delay>>,
}

struct Delay {
    began: Millis,
    /// Until this time, the input waits for the node to learn whether it was declared down.
    held_until: Millis,
    /// The late bytes that the connection has not taken.
    bytes: usize,
    standstill: Option<Standstill>,
    /// The end of the input may be hidden behind unread bytes.
    reads_ahead: bool,
    /// If the client closes the connection, or has closed it, it has given its commands up.
    has_waited: bool,
    /// `has_waited` is final, because the client's answers to replies would change the socket's ages.
    has_closed: bool,
}

/// The state of a connection's input.
#[derive(Clone, Copy)]
pub(super) struct Received<'a> {
    pub(super) socket: &'a dyn Socket,
    /// Bytes that were read and not taken.
    pub(super) buffered: usize,
    /// The connection could not take its next command.
    pub(super) is_blocked: bool,
}

impl Delay {
    fn new(standstill: Option<Standstill>, progress: Millis, now: Millis) -> Self {
        let began = standstill.map_or(progress, |standstill| standstill.began);
        let reads_ahead = standstill.is_some();
        Self {
            began,
            held_until: now + MAX_QUEUE_WAIT,
            bytes: 0,
            standstill,
            reads_ahead,
            has_waited: false,
            has_closed: false,
        }
    }

    /// For a socket that was already closed when its thread first looked: whether the client may have timed out, rather
    /// than sent its commands and left.
    fn may_have_timed_out(&self, now: Millis, socket: &dyn Socket, control_pulse: &Pulse) -> bool {
        let Some(standstill) = self.standstill else { return false };
        // The times of the last bytes say nothing about the first of many.
        let Some(ages) = socket.ages().filter(|_| self.bytes < FULL_WINDOW) else { return true };
        if now > standstill.ended + ages.data {
            return false;
        }
        // A long command is no pause: as on Redis, a client may send a write and leave meanwhile.
        let was_paused = control_pulse.last_standstill(now).is_some_and(|pause| pause.ended > standstill.began);
        was_paused || ages.close.is_none_or(|close| ages.data >= close + LATE_AFTER / 2)
    }
}

impl LateInput {
    /// `ages` are those of a socket to which nothing was sent yet. Its time in the accept queue counts as a standstill.
    pub fn new(pulse: Arc<Pulse>, ages: Option<Ages>, accepted: Millis) -> Self {
        let queued = ages.map(|ages| ages.sent).filter(|it| *it >= LATE_AFTER);
        let standstill = queued.map(|queued| Standstill { began: accepted - queued, ended: accepted });
        Self {
            pulse,
            accepted,
            progress: accepted,
            delay: standstill.map(|standstill| Box::new(Delay::new(Some(standstill), accepted, accepted))),
        }
    }

    /// Decides on the writes that are about to start.
    #[inline]
    pub(super) fn judge(&mut self, now: Millis, received: Received<'_>, port: &Port) -> Writes {
        if !received.is_blocked {
            self.progress = now;
        }
        let standstill = self.pulse.recent_standstill(now).filter(|standstill| standstill.ended >= self.accepted);
        if standstill.is_none() && self.delay.is_none() && now < self.progress + LATE_AFTER {
            return Writes::Start;
        }
        self.judge_late(now, standstill, received, port)
    }

    #[cold]
    fn judge_late(
        &mut self,
        now: Millis,
        standstill: Option<Standstill>,
        Received { socket, buffered, .. }: Received<'_>,
        port: &Port,
    ) -> Writes {
        let delay = self.delay.get_or_insert_with(|| Box::new(Delay::new(standstill, self.progress, now)));
        if standstill.map(|new| new.began) > delay.standstill.map(|known| known.began) {
            let Delay { began, has_waited, has_closed, .. } = **delay;
            **delay = Delay { began, has_waited, has_closed, ..Delay::new(standstill, now, now) };
        }
        let is_closed = socket.is_closed_by_client();
        if delay.reads_ahead || now >= self.progress + LATE_AFTER {
            let unread = socket.unread_bytes();
            // Only new input starts another attempt, or a connection that can't read more would never continue.
            delay.reads_ahead |= unread >= FULL_WINDOW && buffered + unread > delay.bytes;
            delay.bytes = buffered + unread;
        }
        delay.reads_ahead &= !is_closed && delay.bytes >= FULL_WINDOW;
        if !std::mem::replace(&mut delay.has_closed, is_closed) {
            delay.has_waited |=
                if is_closed { delay.may_have_timed_out(now, socket, &port.control_pulse) } else { !delay.reads_ahead };
        }
        match port.backend.node().reports().standing(delay.began, now) {
            _ if is_closed && delay.has_waited && !mutant!("late_write_of_a_closed_client_starts") => {
                Writes::Refuse(Lateness::ClientHasClosed)
            }
            // The client has sent its commands and left, without waiting for the one that blocks.
            _ if is_closed && delay.standstill.is_none() => Writes::Start,
            _ if delay.reads_ahead => Writes::Hold,
            Standing::Member => Writes::Start,
            Standing::Unknown if now < delay.held_until => Writes::Hold,
            Standing::Unknown => Writes::Refuse(Lateness::NoLease),
            Standing::WasDown => Writes::Refuse(Lateness::NodeWasDown),
        }
    }

    /// Whether a connection that holds its input should read more.
    pub(super) fn reads_ahead(&self) -> bool {
        self.delay.as_ref().is_some_and(|delay| delay.reads_ahead)
    }

    /// Records that no more input arrives or fits, after `buffered` bytes were read.
    pub(super) fn stop_reading_ahead(&mut self, buffered: usize) {
        if let Some(delay) = self.delay.as_mut().filter(|delay| delay.reads_ahead) {
            delay.reads_ahead = false;
            delay.bytes = delay.bytes.max(buffered);
        }
    }

    /// Records that the connection has taken this many bytes at `now`. `received` is what remains.
    #[inline]
    pub(super) fn record(&mut self, taken: usize, now: Millis, received: Received<'_>) {
        if taken > 0 {
            self.progress = now;
        }
        if let Some(delay) = &mut self.delay {
            delay.bytes = delay.bytes.saturating_sub(taken);
            // TLS has fewer bytes to take than its socket had.
            let is_taken = delay.bytes == 0 || received.buffered + received.socket.unread_bytes() == 0;
            if is_taken && !received.is_blocked {
                self.delay = None;
            }
        }
    }
}
