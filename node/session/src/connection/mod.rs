//! One client's connection: buffers the input for the [`Session`], and decides what its socket does next.
//!
//! Many clients send a whole pipeline before they read. So the node keeps reading while replies are unsent, and buffers
//! the commands until the socket is writable again. In no [state](state) do both sides block on writing, so a pipeline
//! can't deadlock.
//!
//! If the socket fails, the commands that the client has sent are still executed, and their replies are dropped (rule
//! C9, closed sockets). The exception is writes that are [late](late_input).
//!
//! An idle connection takes less than 2 KiB, which a test checks: it has no read buffer, and rarely used state is
//! boxed.

mod closing;
mod draining;
mod input;
mod late_input;
mod state;

use std::{
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use mizuya_cluster::{LATE_AFTER, multi::Task};
use mizuya_store::{
    clock::Millis,
    commands::{command_table::FEW_ARGS, request::overhead_of_args},
    mutant,
    resp::OutputBuffer,
};

use self::{draining::Draining, late_input::Received, state::State};
pub use self::{
    draining::LONGEST_REPLY,
    input::{Input, READ_BYTES},
    late_input::LateInput,
};
use crate::{
    backend::LateReplies,
    jobs::Job,
    memory::{InputReservation, SMALL_COMMAND},
    port::Port,
    session::{CloseState, Session, Writes},
    socket::{Ends, Socket},
};

/// Maximum bytes per read of an argument whose length is known.
const MAX_READ: usize = 1 << 20;
/// Poll interval for what no event signals: that memory is free again, that other connections wait for this one's
/// memory, and that the port is overdue.
const POLL: Duration = Duration::from_millis(100);
/// Poll interval of a connection whose next read waits for memory.
const MEMORY_RETRY: Duration = Duration::from_millis(50);
/// Poll interval of the one connection whose long read is the next to get memory.
const FIRST_IN_LINE: Duration = Duration::from_millis(1);
/// How long late input waits for more of it, and between two checks of the node's lease.
const HOLD: Duration = Duration::from_millis(10);
/// Late input is read ahead up to this size, which exceeds the largest send buffer that Linux gives a client.
const MAX_READ_AHEAD: usize = 8 << 20;

/// The action that the owner of a connection takes before it polls again.
#[derive(Debug, PartialEq, Eq)]
pub enum Step {
    /// Nothing.
    Continue,
    /// Let the thread's other connections run.
    Yield,
    /// Yield, and then write as much of the output as the socket takes without blocking.
    Write,
    /// Wait for one event.
    Wait(Wait),
    /// Let the socket hold partial segments back until [`Step::ShutDown`].
    Cork,
    /// End the stream after the written bytes.
    ShutDown { timeout: Duration },
    /// Handle this like an error of the socket: see [`Connection::fail`].
    Fail(&'static str),
    /// Drop the connection and its socket.
    Close,
}

/// The events that a connection waits for, besides [late replies](Connection::receive_replies). The timeout counts only
/// if no other event is ready.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Wait {
    /// How many bytes to read; 0 pauses reading.
    pub read: usize,
    /// The read waits as [`Socket::is_throttled`] has announced.
    pub is_throttled: bool,
    /// Whether to write the output as soon as the socket is writable.
    pub write: bool,
    /// Fewer whole replies than this need not end the wait. Above 1 only with a timeout.
    pub replies: usize,
    pub timeout: Option<Duration>,
}

/// A client's connection. Its owner calls [`Connection::poll`], takes the [`Step`], and reports what has happened.
pub struct Connection {
    session: Session,
    state: State,
    /// Set when the node wants its open connections to end.
    must_drain: Arc<AtomicBool>,
    input: Input,
    late: LateInput,
    /// Set while the connection holds a large amount of input.
    reservation: Option<Box<InputReservation>>,
    /// The client has closed its sending side.
    has_input_ended: bool,
    last_step: LastStep,
}

/// The steps that the next poll or timeout continues.
#[derive(Clone, Copy, PartialEq, Eq)]
enum LastStep {
    Write,
    /// A wait with late input (rule C10, late writes).
    Hold,
    Other,
}

impl Connection {
    /// Registers a connection with the port. `id` is the number by which the host delivers its late replies.
    pub fn new(port: Arc<Port>, id: u64, ends: Ends, late: LateInput) -> Self {
        let client = port.clients.add(id, ends, port.backend.clock().now);
        Self {
            must_drain: port.drain_signal(),
            session: Session::new(port, client),
            state: State::Open { is_idle: false },
            input: Input::default(),
            late,
            reservation: None,
            has_input_ended: false,
            last_step: LastStep::Other,
        }
    }

    /// Executes the commands that can run now, and returns the next step. Call [`Connection::next_job`] afterwards.
    pub fn poll(&mut self, socket: &impl Socket) -> Step {
        if self.state.is_closing() {
            return self.continue_closing(socket);
        }
        if std::mem::replace(&mut self.last_step, LastStep::Other) != LastStep::Write
            && let Some(step) = self.execute(socket)
        {
            return step;
        }
        self.session.report_unread_bytes();
        if self.session.can_resume() {
            return Step::Continue;
        }
        self.next_wait(socket).unwrap_or_else(|reason| {
            self.session.outbox.close(CloseState::Broken);
            Step::Fail(reason)
        })
    }

    /// Takes a job that the owner has to start.
    #[inline]
    pub fn next_job(&mut self) -> Option<Job> {
        self.session.next_job()
    }

    /// Returns the buffer to read into, and the bytes to write.
    #[inline]
    pub fn buffers(&mut self) -> (&mut Input, &mut OutputBuffer) {
        (&mut self.input, &mut self.session.outbox.queue.output)
    }

    /// The client's address.
    pub fn peer(&self) -> SocketAddr {
        self.session.client.peer()
    }

    /// Whether the client has logged in, or needs no login.
    pub fn is_logged_in(&self) -> bool {
        self.session.login.is_authenticated()
    }

    /// Whether the connection has executed its last command, and discards further input.
    pub fn is_closing(&self) -> bool {
        self.state.is_closing()
    }

    /// Whether the next step is [`Step::Close`].
    pub fn is_closed(&self) -> bool {
        matches!(self.state, State::Closed)
    }

    /// Records that `count` bytes were read into the input. 0 means that the client has closed its sending side.
    pub fn received(&mut self, count: usize, socket: &impl Socket) {
        self.has_input_ended |= count == 0;
        if self.state.is_closing() {
            return;
        }
        self.session.count_bytes(count, 0);
        self.input.adapt_read_size(count);
        self.count_progress(count);
        if let State::Draining(draining) = &mut self.state {
            draining.received(self.session.now());
        }
        if count == 0 && !self.is_answered() {
            // A busy thread reads the close late, and would take a client that has left at once for one that timed out.
            self.release_requests(socket.ages().and_then(|ages| ages.close).unwrap_or_default());
        }
    }

    /// Records that `count` bytes were taken from the output and written.
    #[inline]
    pub fn wrote(&mut self, count: usize) {
        self.session.count_bytes(0, count);
        self.count_progress(count);
        self.state.keeps_up(|| self.session.now());
    }

    /// Handles replies that were not ready immediately, and signals from other connections.
    pub fn receive_replies(&mut self, replies: LateReplies) {
        self.session.receive_replies(replies);
        self.reset_stall_timer();
    }

    /// Handles the timeout of the last [`Wait`].
    pub fn timed_out(&mut self) {
        let now = self.now();
        let passed = self.state.deadline(self.expects_more(), now).filter(|due| now >= *due && self.is_answered());
        match &mut self.state {
            _ if self.last_step == LastStep::Hold => self.late.stop_reading_ahead(self.input.len()),
            State::Open { is_idle: true } => self.state = State::Expired,
            State::Draining(draining) => {
                let is_over = passed.is_some_and(|due| !draining.allow_for_pause(due, now));
                if is_over {
                    self.state = State::Expired;
                }
            }
            _ => {}
        }
    }

    /// Handles an error of the socket, after its sending side was shut down. The remaining commands are executed, and
    /// their replies are dropped. If the node has broken the connection off, only the commands that have begun remain.
    #[cold]
    pub fn fail(&mut self) {
        self.last_step = LastStep::Other;
        match self.state {
            _ if self.state.is_closing() => self.state = State::Closed,
            // The kernel may have held more commands. Reading them was all that could still fail.
            State::Orphaned { .. } => self.has_input_ended = true,
            _ => {
                self.state = mutant!("failed_socket_ends_its_pipeline", State::orphaned(self.now()), State::Closed);
                self.session.discard_replies();
                self.release_requests(Duration::ZERO);
            }
        }
    }

    /// Executes the commands that can run now. Returns `None` if the connection has to wait.
    #[inline]
    fn execute(&mut self, socket: &impl Socket) -> Option<Step> {
        let is_given_up = matches!(self.state, State::Orphaned { until } if self.now() >= until);
        if is_given_up || self.session.client.is_killed() {
            self.session.outbox.close(CloseState::Broken);
        } else if self.session.port.is_overdue() {
            // A pipeline must not delay the shutdown (rule L2, shutdown).
            self.session.outbox.close(CloseState::AfterReplies);
        }
        if !self.process(socket) {
            return Some(Step::Wait(self.hold(socket)));
        }
        let mut yields = self.session.should_yield();
        if self.session.outbox.discards {
            // Without a socket, nothing else would interrupt a pipeline of long replies.
            yields |= self.session.outbox.has_output();
            self.session.discard_replies();
        } else if self.session.outbox.is_broken() {
            return Some(Step::Fail("a push message or part of a reply was lost, or the connection was killed"));
        }
        if let Some(input_bytes) = self.reservation.is_some().then(|| self.command_bytes())
            && let Some(reservation) = &mut self.reservation
        {
            reservation.shrink(input_bytes);
            if input_bytes < self.session.port.small_input() && !self.session.outbox.has_output() {
                self.reservation = None;
            }
        }
        let must_close = matches!(self.state, State::Open { .. })
            && (self.must_drain.load(Ordering::Acquire) || self.session.ends_with_this_reply());
        let writes = !self.session.outbox.is_delayed(|| self.session.port.backend.clock().now)
            && self.session.outbox.has_output()
            && matches!(self.state, State::Open { .. })
            && !must_close;
        if yields {
            self.stop_waiting_for_memory();
            if !writes && let Some(wait) = self.read_towards_close(socket) {
                return Some(Step::Wait(wait));
            }
            // Writing yields too. Finished replies don't wait for the slow commands behind them.
            return Some(if writes { Step::Write } else { Step::Yield });
        }
        if must_close {
            self.begin_draining();
        }
        writes.then(|| {
            self.last_step = LastStep::Write;
            Step::Write
        })
    }

    /// Gives the input to the session. Returns false if nothing was executed, because the input is late.
    #[inline]
    fn process(&mut self, socket: &impl Socket) -> bool {
        let Self { session, input, late, .. } = self;
        let received = Received { socket, buffered: input.len(), is_blocked: session.has_unprocessed_input };
        let mut judged = None;
        input.process(|bytes, owner| {
            let judge = |now, port: &Port| judged.insert((now, late.judge(now, received, port))).1;
            let taken = session.process(bytes, owner, judge);
            // A closing connection discards the rest of its input.
            if session.outbox.is_open() { taken } else { bytes.len() }
        });
        match judged {
            Some((_, Writes::Hold)) => return false,
            Some((now, _)) => {
                let rest = Received { buffered: input.len(), is_blocked: session.has_unprocessed_input, ..received };
                late.record(received.buffered - rest.buffered, now, rest);
            }
            None => {}
        }
        true
    }

    /// Returns a read if the client of a running task has closed. A task that only computes would never wait for one.
    fn read_towards_close(&mut self, socket: &impl Socket) -> Option<Wait> {
        let is_wanted = self.is_reading() && self.input.len() < SMALL_COMMAND;
        let may_end = is_wanted && self.session.waits.blocking_task().is_some_and(Task::depends_on_client);
        (may_end && socket.is_closed_by_client())
            .then(|| Wait { timeout: Some(HOLD), ..self.next_read(*READ_BYTES.start(), socket) })
    }

    /// Waits a moment with late input, or reads more of it: a client's close arrives only after all that it has sent.
    #[cold]
    fn hold(&mut self, socket: &impl Socket) -> Wait {
        self.last_step = LastStep::Hold;
        let reads = self.late.reads_ahead() && self.input.len() < MAX_READ_AHEAD && self.is_reading();
        Wait { timeout: Some(HOLD), ..self.next_read(if reads { *READ_BYTES.end() } else { 0 }, socket) }
    }

    #[cold]
    fn begin_draining(&mut self) {
        let now = self.now();
        self.session.login.ignores_rate = true;
        let mut draining = Draining::new(now);
        if !self.is_answered() || self.session.outbox.has_output() {
            draining.received(now);
        }
        self.state = State::Draining(Box::new(draining));
    }

    /// Returns the step after all possible work is done, or why the node has to break the connection off.
    #[inline]
    fn next_wait(&mut self, socket: &impl Socket) -> Result<Step, &'static str> {
        let is_late = self.check_draining()?;
        self.session.outbox.long_reader.take_if(|reader| !reader.end_round());
        self.session.report_held_bytes(self.input.held_bytes());
        let is_answered = self.is_answered();
        if is_answered && (!self.session.outbox.is_open() || !self.is_reading()) {
            return Ok(self.close());
        }
        let is_open = matches!(self.state, State::Open { .. });
        if !is_open || self.has_input_ended {
            self.notify_task();
        }
        if self.has_input_ended && !is_answered {
            self.prolong_requests();
        }
        let has_replied = is_answered && !self.session.outbox.has_output();
        let reads = self.is_reading() && !is_late && (has_replied || self.has_room_for_input());
        let wanted = if reads { self.wanted_bytes() } else { 0 };
        let mut wait = self.next_read(wanted, socket);
        let is_held_back = wait.is_throttled || wait.read == 0 && wanted > 0;
        if is_held_back && is_answered && self.is_too_long_for_the_room() {
            self.session.refuse_input();
            return Ok(Step::Continue);
        }
        let delayed_until = self.session.outbox.delayed_until().filter(|_| is_open);
        if is_held_back || self.session.outbox.long_reader.is_some() {
            if self.has_left_line(socket) {
                // The writes that the client has sent before it closed are still executed (rule C9, closed sockets).
                return Ok(Step::Fail("the client has closed its connection while a long read waited for memory"));
            }
            self.wait_for_memory(&mut wait, is_held_back, socket);
        }
        if is_held_back || delayed_until.is_some() {
            self.reset_stall_timer();
        } else if !is_late {
            self.check_reservation(reads)?;
        }
        // Once a drain reads no more, only the commands' own ends remain to wait for.
        let is_finishing = is_late && !is_answered || self.session.outbox.is_broken();
        let ends = if is_open || is_finishing { None } else { self.state.deadline(self.expects_more(), self.now()) };
        // A draining connection holds its last replies back, so that they are sent together with the FIN.
        let holds_back = delayed_until.is_some() || ends.is_some() && !mutant!("last_replies_leave_before_the_close");
        wait.write = self.session.outbox.has_output() && (!holds_back || self.needs_replies_to_continue());
        let polls = self.reservation.is_some() || self.session.has_unprocessed_input || is_finishing;
        if polls && !wait.is_throttled {
            wait.shorten(self.session.port.memory.poll_interval(POLL));
        }
        for deadline in [delayed_until, ends, self.session.deadline()].into_iter().flatten() {
            wait.shorten(self.time_until(deadline));
        }
        if let State::Open { is_idle } = &mut self.state {
            wait.replies = self.session.replies_to_continue();
            let waits_for_client = has_replied && !is_held_back && wait.timeout.is_none();
            let idle_timeout = self.session.idle_timeout().filter(|_| waits_for_client);
            *is_idle = idle_timeout.is_some();
            wait.timeout = wait.timeout.or(idle_timeout);
        }
        Ok(Step::Wait(wait))
    }

    /// Tells the task that blocks later commands that the connection is ending.
    #[cold]
    fn notify_task(&mut self) {
        let Some(task) = self.session.waits.blocking_task() else { return };
        if task.is_interruptible {
            task.interrupt();
        }
        if self.has_input_ended {
            // Unless the task knows better, the client has closed before it began.
            task.record_close(Millis(0));
        }
    }

    /// Whether the client has given up a long read that waits for memory.
    #[cold]
    fn has_left_line(&self, socket: &impl Socket) -> bool {
        self.session.outbox.long_reader.as_ref().is_some_and(|reader| reader.is_waiting())
            && !self.session.outbox.discards
            && socket.is_closed_by_client()
            && socket.ages().is_none_or(|ages| ages.data >= LATE_AFTER)
    }

    /// Whether the node has given up reading the rest of a command or transaction.
    #[cold]
    fn is_too_long_for_the_room(&self) -> bool {
        self.reservation.as_ref().is_some_and(|reservation| reservation.lacks_room(self.now()))
            && !self.session.may_wait_for_eviction(self.command_bytes())
    }

    /// Keeps a connection that waits for memory from being shed as stalled, however late its next poll is.
    #[cold]
    fn wait_for_memory(&self, wait: &mut Wait, is_held_back: bool, socket: &impl Socket) {
        if self.session.outbox.long_reader.as_ref().is_some_and(|reader| reader.is_first()) {
            wait.shorten(FIRST_IN_LINE);
        }
        let has_sent_enough = || socket.unread_bytes() >= self.missing_bytes().min(SMALL_COMMAND);
        if !self.session.outbox.has_output() && is_held_back && has_sent_enough() {
            self.session.client.await_node();
        }
    }

    /// Returns whether a drain has passed its deadline. Keeps a client that doesn't read from delaying the shutdown
    /// (rule L2, shutdown).
    #[inline]
    fn check_draining(&mut self) -> Result<bool, &'static str> {
        let State::Draining(draining) = &mut self.state else { return Ok(false) };
        let now = self.session.now();
        if !self.session.is_held_up_by_client() || self.session.is_answered() {
            draining.keeps_up(now);
        } else if self.session.port.is_overdue() && draining.gives_up_on_reader(now) {
            return Err("the client doesn't read while the node shuts down");
        }
        draining.allow_for_pause(draining.deadline(), now);
        Ok(draining.is_late(now))
    }

    fn is_reading(&self) -> bool {
        !self.has_input_ended && !matches!(self.state, State::Expired)
    }

    /// Whether every command is answered, including those that are still in the input buffer.
    fn is_answered(&self) -> bool {
        self.session.is_answered() && !(self.session.has_unprocessed_input && self.input.len() > 0)
    }

    fn expects_more(&self) -> bool {
        !self.is_answered() || self.input.len() > 0 || self.session.transaction.is_open()
    }

    /// Whether the node reads from a client that is waiting for replies. It keeps reading from a client with unread
    /// replies, up to a limit. Otherwise a client that sends its whole pipeline before it reads would deadlock.
    fn has_room_for_input(&mut self) -> bool {
        self.session.accepts_commands()
            // Only reading shows that the client has closed the connection.
            || self.input.len() < SMALL_COMMAND && self.session.waits.blocking_task().is_some_and(Task::depends_on_client)
            || self.session.outbox.has_output() && self.input.len() < self.session.max_queued_bytes()
    }

    /// Fails if the client is stalled while it holds memory that others wait for, or while its input buffer is full.
    #[inline]
    fn check_reservation(&mut self, reads: bool) -> Result<(), &'static str> {
        let is_full = !reads && self.is_reading() && self.session.outbox.has_output();
        if self.reservation.is_none() && !is_full {
            return Ok(());
        }
        let now = self.now();
        let waits_for_exec = self.session.transaction.is_open() && self.session.is_answered();
        let waits_for_node = !self.session.outbox.has_output() && self.input.len() == 0 && !waits_for_exec;
        let reservation = self.reservation();
        if waits_for_node {
            reservation.reset_stall_timer(now);
        }
        if now < reservation.until() {
            Ok(())
        } else if is_full {
            Err("the client pipelined too many commands without reading the replies")
        } else if reads && reservation.is_wanted() {
            Err("the client stalled while holding buffer memory that other clients need")
        } else {
            Ok(())
        }
    }

    /// Returns a wait that reads `wanted` bytes, or less if the user's rate or the memory of all clients holds the read
    /// back. Only memory holds a draining connection back.
    #[inline]
    fn next_read(&mut self, mut wanted: usize, socket: &impl Socket) -> Wait {
        let may_throttle = !matches!(self.state, State::Draining(_));
        let rate = self.session.login.rate().filter(|_| wanted > 0);
        let pause = rate.map(|rate| rate.pause(self.now())).filter(|pause| !pause.is_zero());
        if wanted == 0 || pause.is_some() {
            if self.session.port.memory.room.is_full() {
                self.input.compact_tightly()
            } else {
                self.input.compact()
            }
            self.stop_waiting_for_memory();
            return Wait { timeout: pause, ..Wait::default() };
        }
        let input_bytes = self.command_bytes() + self.missing_bytes();
        let small = self.session.port.small_input();
        if input_bytes <= small {
            self.stop_waiting_for_memory();
            wanted = wanted.min(small);
        } else if input_bytes <= SMALL_COMMAND && self.has_arrived(socket) {
            self.stop_waiting_for_memory();
            // The commands behind it would wait in a buffer.
            wanted = wanted.min(small.max(self.missing_bytes()));
        } else if self.reserve(input_bytes) {
            self.input.fit(self.session.parser.missing_bytes(self.input.len()));
        } else {
            self.input.compact_tightly();
            return Wait { timeout: Some(self.session.port.memory.poll_interval(MEMORY_RETRY)), ..Wait::default() };
        }
        Wait { read: wanted, is_throttled: may_throttle && socket.is_throttled(wanted), ..Wait::default() }
    }

    /// Estimates the memory of the commands that have arrived, or begun to, and are not answered.
    #[inline]
    fn command_bytes(&self) -> usize {
        self.input.len() + overhead_of_args(self.session.parser.parsed_args()) + self.session.pending_request_bytes()
    }

    /// Whether the socket has the rest of a command with few arguments. Reading it frees more memory than waiting.
    #[cold]
    fn has_arrived(&self, socket: &impl Socket) -> bool {
        let Session { parser, port, .. } = &self.session;
        parser.missing_args().is_some_and(|args| args <= FEW_ARGS)
            && !port.memory.room.is_exhausted()
            && socket.unread_bytes() >= self.missing_bytes().max(1)
    }

    fn reservation(&mut self) -> &mut InputReservation {
        let session = &self.session;
        self.reservation.get_or_insert_with(|| Box::new(InputReservation::new(&session.port.memory, session.now())))
    }

    /// Grows the reservation to `bytes` in total. If that fails, the connection is woken when it may overdraw the pool.
    #[cold]
    fn reserve(&mut self, bytes: usize) -> bool {
        let now = self.now();
        let waker = self.session.port.backend.waker(self.session.client.id);
        self.reservation().grow(bytes, &waker, now)
    }

    /// Call this whenever the connection won't ask for memory next, or it would hold up the waiters behind it.
    fn stop_waiting_for_memory(&mut self) {
        if let Some(reservation) = &mut self.reservation {
            reservation.stop_waiting();
        }
    }

    /// Restarts the stall timer, because the node itself has made the client wait.
    fn reset_stall_timer(&mut self) {
        if let Some(reservation) = &mut self.reservation {
            reservation.reset_stall_timer(self.session.now());
        }
    }

    fn count_progress(&mut self, bytes: usize) {
        if let Some(reservation) = &mut self.reservation {
            reservation.on_client_progress(bytes, self.session.now());
        }
    }

    /// Ends the requests that wait on behalf of a client that has left this long ago.
    fn release_requests(&mut self, ago: Duration) {
        let Session { port, client, waits, .. } = &mut self.session;
        let closed = Millis(port.backend.clock().now.0.saturating_sub(ago.as_millis() as u64));
        waits.blocking_task().into_iter().for_each(|task| task.record_close(closed));
        port.backend.call(|node, clock, _, effects| {
            node.requests().unblock_fetches_of(client.id, clock, effects);
            // The writes of a running task are part of a command that has begun.
            if !waits.is_blocked() {
                node.requests().cancel_requests_of(client.id, closed, clock, effects);
            }
        });
    }

    /// Lets writes wait that were sent on after their client had left, unless it has waited for their task in vain.
    #[cold]
    fn prolong_requests(&mut self) {
        let Session { port, client, waits, .. } = &mut self.session;
        if !waits.blocking_task().is_some_and(Task::is_given_up) {
            port.backend.call(|node, clock, _, effects| {
                node.requests().cancel_requests_of(client.id, Millis(0), clock, effects);
            });
        }
    }

    /// Whether replies must be sent now, because no further command would arrive or be accepted without them.
    fn needs_replies_to_continue(&self) -> bool {
        let is_full = self.session.outbox.waits_for_reader || !self.session.accepts_commands();
        // A client may wait for `QUEUED` before it sends `EXEC`.
        is_full || self.session.transaction.is_open()
    }

    /// Returns the number of bytes to request in the next read.
    fn wanted_bytes(&self) -> usize {
        self.input.read_size().max(self.missing_bytes())
    }

    /// Returns the bytes that the current command still needs, but not much more than has arrived, because its client
    /// may never send the rest.
    fn missing_bytes(&self) -> usize {
        let missing = self.session.parser.missing_bytes(self.input.len());
        missing.min(self.input.len().clamp(*READ_BYTES.end(), MAX_READ))
    }

    fn now(&self) -> Millis {
        self.session.now()
    }

    fn time_until(&self, deadline: Millis) -> Duration {
        Duration::from_millis(deadline.since(self.now()))
    }
}

impl Wait {
    fn shorten(&mut self, timeout: Duration) {
        self.timeout = Some(self.timeout.map_or(timeout, |earlier| earlier.min(timeout)));
    }
}
