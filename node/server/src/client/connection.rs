//! One client's socket: reads commands into a buffer for the [`Session`], and writes the session's replies.
//!
//! Many clients send a whole pipeline before they read. So the node keeps reading while replies are unsent, and buffers
//! the commands until the socket is writable again. [`Phase`] says what a connection waits for. In no phase do both
//! sides block on writing, so a pipeline can't deadlock.
//!
//! If the socket fails, the commands that the client has sent are still executed, and their replies are dropped (rule
//! C9, closed sockets). The exception is writes that are [late](super::late_input).
//!
//! An idle connection takes less than 2 KiB, which a test checks: it has no read buffer, and rarely used state is
//! boxed.

use std::{
    cell::Cell,
    future::poll_fn,
    io::{self, IoSlice},
    net::SocketAddr,
    ops::RangeInclusive,
    os::fd::AsRawFd,
    pin::{Pin, pin},
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use bytes::{Buf, BufMut, BytesMut};
use futures::{channel::mpsc, future::OptionFuture};
use socket2::{SockRef, TcpKeepalive};
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    sync::{OwnedSemaphorePermit, Semaphore},
    task::yield_now,
    time::{Instant, Sleep, sleep, sleep_until, timeout},
};

use super::{
    access::CommandRate,
    clients::Socket,
    draining::Draining,
    late_input::{LateInput, Received},
    port::PortContext,
    session::{Session, Writes},
    stream::{Reader, Stream, Writer},
};
use crate::{
    engine::{
        now,
        reply_router::{LateReplies, LateReply},
    },
    memory::{
        client_memory::{InputReservation, SMALL_COMMAND},
        read_throttle::ReadThrottle,
    },
};

/// Bytes per read: starts with the minimum and doubles while reads fill it.
const READ_BYTES: RangeInclusive<usize> = (4 << 10)..=(64 << 10);
/// Maximum bytes per read of an argument whose length is known.
const MAX_READ: usize = 1 << 20;
/// Maximum number of buffers in one vectored write.
const MAX_SLICES: usize = 64;
/// A closed connection still reads for this long, and this many bytes; see [`Connection::close`].
const LINGER: Duration = Duration::from_millis(250);
const LINGER_BYTES: u64 = 1 << 20;
/// As [`LINGER`], for a client that is still sending a request that is too large, or a pipeline after `QUIT`. Such a
/// client reads its replies only after it has sent everything.
const LONG_LINGER: Duration = Duration::from_secs(10);
const LONG_LINGER_BYTES: u64 = 1 << 30;
/// How long a client may stop reading its final replies before it is disconnected.
const LAST_REPLIES: Duration = Duration::from_secs(30);
/// Poll interval of a closing connection whose last replies are still in the kernel.
const DELIVERY_CHECK: Duration = Duration::from_millis(50);
/// How long after its socket has failed a connection may start commands.
const WITHOUT_CLIENT: Duration = Duration::from_mins(1);
/// Poll interval of a paused connection, which checks whether it may continue, and of a connection with a memory
/// reservation, which checks whether other connections wait for memory.
const MEMORY_CHECK: Duration = Duration::from_millis(100);
/// How long late input waits for more of it, and between two checks of the node's lease.
const HOLD: Duration = Duration::from_millis(10);
/// Late input is read ahead up to this size, which exceeds the largest send buffer that Linux gives a client.
const MAX_READ_AHEAD: usize = 8 << 20;
/// Buffer size for reading input that is discarded.
const DISCARDED_AT_ONCE: usize = 16 << 10;
/// Unsent bytes that the kernel may buffer for a client beyond those in flight. Its default is 4 MiB, which count
/// against the container's limit.
#[cfg(target_os = "linux")]
const MAX_UNSENT: u32 = 128 << 10;
/// Idle time before TCP keepalive probes start.
const KEEPALIVE: Duration = Duration::from_mins(5);

/// Serves one client until either side closes the connection.
pub(super) fn run(stream: TcpStream, port: Arc<PortContext>, late: LateInput) -> impl Future<Output = ()> {
    // Opened outside of the future, which would otherwise store the arguments, too.
    let (mut connection, unknown) = if port.access.needs_accept() {
        (None, Some(Box::new((stream, port, late))))
    } else {
        // Fails if the client has already disconnected.
        (Connection::open(Stream::Plain(stream), port, late).ok(), None)
    };
    async move {
        if let Some(unknown) = unknown {
            let (stream, port, late) = *unknown;
            connection = Box::pin(begin_tls(stream, port, late)).await;
        }
        let Some(open) = &mut connection else { return };
        let mut result = open.serve().await;
        if result.is_err() {
            Box::pin(open.finish_without_client()).await;
        }
        open.session.client().set_finished();
        // The thread's close permit is taken only if closing can't block on the client.
        let ends_at_once = open.input_end == InputEnd::ByClient && !open.session.has_output() && open.writer.is_plain();
        let is_closing = result.is_err() || ends_at_once;
        let _turn = if is_closing { Some(Box::pin(acquire_close_permit()).await) } else { None };
        if result.is_ok() {
            result = Box::pin(open.close()).await;
        }
        if let Err(error) = result {
            let peer = open.session.client().peer();
            tracing::debug!(%peer, %error, "a client connection failed");
        }
        drop(connection.take());
    }
}

/// Limits a thread to closing one connection at a time, and serves other connections in between. Thousands of clients
/// may disconnect simultaneously, and closing a connection takes the kernel longer than serving a command.
async fn acquire_close_permit() -> Option<OwnedSemaphorePermit> {
    thread_local! {
        static TURN: Arc<Semaphore> = Arc::new(Semaphore::new(1));
    }
    let turn = TURN.with(Arc::clone).acquire_owned().await.ok();
    yield_now().await;
    turn
}

/// Returns `None` if the client disconnects, or doesn't meet the port's TLS requirements.
async fn begin_tls(stream: TcpStream, port: Arc<PortContext>, late: LateInput) -> Option<Connection> {
    const NO_TLS: &[u8] =
        b"-ERR this port accepts only TLS connections; use an address with rediss://, or the option --tls\r\n";
    let accepted = port.admission.drain_signal().token.run_until_cancelled(port.access.accept(stream, NO_TLS)).await?;
    match accepted.and_then(|stream| Connection::open(stream, port, late)) {
        Ok(connection) => Some(connection),
        Err(error) => {
            tracing::debug!(%error, "cannot set up a client connection");
            None
        }
    }
}

thread_local! {
    /// The read buffer of the next connection that this thread serves. Reusing one keeps it in the core's cache.
    static READ_BUFFER: Cell<Option<Box<BytesMut>>> = const { Cell::new(None) };
}

/// Bytes that were read and not processed yet.
#[derive(Default)]
struct Input {
    bytes: Option<Box<BytesMut>>,
    /// The bytes are the beginning of a command, in a buffer of exactly their size.
    is_compact: bool,
    /// The most bytes that the buffer has held. It keeps their memory however few remain.
    peak: u32,
}

impl Input {
    fn len(&self) -> usize {
        self.bytes.as_ref().map_or(0, |bytes| bytes.len())
    }

    /// Removes as many bytes from the front as `process` returns.
    fn process(&mut self, process: impl FnOnce(&[u8]) -> usize) {
        self.peak = self.peak.max(self.len() as u32);
        match &mut self.bytes {
            Some(bytes) => bytes.advance(process(bytes)),
            None => drop(process(&[])),
        }
        if self.len() == 0 {
            self.release_buffer();
        } else if self.peak as usize > 2 * self.len().max(*READ_BYTES.end()) {
            // Only the remaining bytes are reserved, so they must not keep the buffer of a long command.
            self.bytes = self.bytes.as_deref().map(|bytes| Box::new(BytesMut::from(&bytes[..])));
            self.peak = 0;
        }
    }

    /// Estimates the buffer's memory. Bytes that are too many to be compacted keep a whole read buffer.
    fn held_bytes(&self) -> usize {
        if self.len() < *READ_BYTES.start() { self.len() } else { self.len().max(*READ_BYTES.end()) }
    }

    /// Returns the buffer with space for about `wanted` more bytes. A large buffer doubles.
    fn reserve(&mut self, wanted: usize) -> &mut BytesMut {
        let compact = if std::mem::take(&mut self.is_compact) { self.bytes.take() } else { None };
        let bytes = self.bytes.get_or_insert_with(|| READ_BUFFER.take().unwrap_or_default());
        if let Some(compact) = compact {
            bytes.extend_from_slice(&compact);
        }
        if bytes.capacity() - bytes.len() < wanted / 2 + 1 {
            let more = if bytes.len() > *READ_BYTES.end() { wanted.max(bytes.len()) } else { wanted };
            bytes.reserve(more);
        }
        bytes
    }

    /// Releases the buffer while there is nothing to read. A few remaining bytes are copied to a small one.
    fn compact(&mut self) {
        match self.len() {
            0 => self.release_buffer(),
            length if length < *READ_BYTES.start() && !self.is_compact => {
                let bytes = self.bytes.as_deref().map(|bytes| Box::new(BytesMut::from(&bytes[..])));
                self.release_buffer();
                self.bytes = bytes;
                self.is_compact = true;
            }
            _ => {}
        }
    }

    fn release_buffer(&mut self) {
        self.peak = 0;
        self.is_compact = false;
        if let Some(mut bytes) = self.bytes.take() {
            bytes.clear();
            // A larger buffer is freed, because other connections don't need that much.
            if !bytes.try_reclaim(2 * *READ_BYTES.end()) {
                READ_BUFFER.set(Some(bytes));
            }
        }
    }
}

/// Unregisters the connection from the engine and the client list when it is dropped.
struct Registration {
    id: u64,
    port: Arc<PortContext>,
}

impl Drop for Registration {
    fn drop(&mut self) {
        self.port.engine.close_connection(self.id);
        self.port.clients.remove(self.id);
    }
}

struct Connection {
    session: Session,
    /// Replies that were not ready immediately.
    late_replies: mpsc::UnboundedReceiver<LateReplies>,
    /// Dropped before the socket: see [`Clients::add`](super::clients::Clients::add).
    registration: Registration,
    reader: Reader,
    writer: Writer,
    input: Input,
    late: LateInput,
    /// Size of the next read.
    read_size: u32,
    backpressure: ReadBackpressure,
    input_end: InputEnd,
}

/// The limits that the next read has to wait for.
#[derive(Default)]
struct ReadBackpressure {
    /// Bytes of the last read that are not yet charged to the read throttle.
    unthrottled_bytes: usize,
    /// Set while the connection holds a large amount of input.
    reservation: Option<Box<InputReservation>>,
}

/// Whether more commands are accepted.
#[derive(Clone, Copy, PartialEq, Eq)]
enum InputEnd {
    Open,
    /// The node accepts no more commands.
    ByNode,
    /// The client has closed its sending side.
    ByClient,
}

/// The state of a connection, which determines what it waits for.
enum Phase {
    /// All replies are sent. The client may send more until the idle timeout.
    Reading { idle_until: Option<Instant> },
    /// Commands or replies are in flight.
    Answering(Intake),
    /// The node is closing the connection, and answers the commands that arrive before `until`. With `None`, it answers
    /// only those already received (rule L3, closed connections).
    Draining { intake: Intake, until: Option<Instant> },
    /// Everything is answered, and no more is accepted. [`Connection::close`] does the rest.
    Closing,
}

/// Whether the node reads from a client that is waiting for replies. It keeps reading from a client with unread
/// replies, up to a limit. Otherwise a client that sends its whole pipeline before it reads would deadlock.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Intake {
    Open,
    /// Nothing is read now: earlier commands have to be answered first, or the connection is ending.
    Paused,
    /// The client reads no replies, and its input buffer is full. It is disconnected at this time unless it makes
    /// progress.
    Full(Instant),
}

/// What a connection does after it has executed commands.
enum Next {
    /// It writes the replies, and waits for the events of its [`Phase`].
    Wait,
    /// It has more to do, but the other clients of this thread go first.
    Yield,
    /// Nothing was executed, because the input is late (rule C10, late writes).
    Hold,
}

/// The events that end the current [`Phase`].
struct Wait {
    /// How many bytes to read; 0 pauses reading.
    wanted: usize,
    throttled: Option<Box<ThrottledRead>>,
    /// Whether to write the pending output as soon as the socket is writable.
    writes: bool,
    /// Whether a reply, a push or the signal to close can arrive from another task.
    polls_late_replies: bool,
    deadline: Option<Instant>,
    /// Whether the connection stops accepting input when `deadline` passes.
    ends_input: bool,
}

impl Connection {
    fn open(stream: Stream, port: Arc<PortContext>, late: LateInput) -> io::Result<Self> {
        let socket = stream.socket();
        socket.set_nodelay(true)?;
        let options = SockRef::from(socket);
        options.set_tcp_keepalive(&TcpKeepalive::new().with_time(KEEPALIVE))?;
        #[cfg(target_os = "linux")]
        options.set_tcp_notsent_lowat(MAX_UNSENT)?;
        // A dual-stack socket reports IPv4 addresses as IPv4-mapped IPv6 addresses.
        let canonical = |address: SocketAddr| SocketAddr::new(address.ip().to_canonical(), address.port());
        let peer = canonical(socket.peer_addr()?);
        let local = canonical(socket.local_addr()?);
        let (sender, late_replies) = mpsc::unbounded();
        let engine = &port.engine;
        let registration = Registration { id: engine.replies().open(sender), port: port.clone() };
        let socket = Socket { descriptor: socket.as_raw_fd(), peer, local, transport: stream.transport() };
        let client = port.clients.add(registration.id, socket, engine.clock().now);
        let (reader, writer) = stream.into_split();
        Ok(Self {
            reader,
            writer,
            session: Session::new(port, client),
            late_replies,
            registration,
            input: Input::default(),
            late,
            read_size: *READ_BYTES.start() as u32,
            backpressure: ReadBackpressure::default(),
            input_end: InputEnd::Open,
        })
    }

    /// Returns when the connection should be closed: all commands are answered, and no more are accepted.
    async fn serve(&mut self) -> io::Result<()> {
        let drain_signal = self.registration.port.admission.drain_signal();
        let mut drain_signalled = pin!(drain_signal.token.cancelled());
        let mut draining: Option<Box<Draining>> = None;
        loop {
            match self.process()? {
                Next::Wait => {}
                Next::Yield => {
                    yield_now().await;
                    continue;
                }
                Next::Hold => {
                    Box::pin(self.hold()).await?;
                    continue;
                }
            }
            let drains = draining.is_some() || drain_signal.is_given() || self.session.ends_with_this_reply();
            if !drains && !self.session.is_delayed() {
                if self.session.has_output() {
                    // Let all ready connections read before any writes. A client that waits for the first reply is then
                    // still awake when the others arrive, and waking it costs more than writing.
                    yield_now().await;
                }
                self.write_now()?;
            }
            if self.session.can_resume() {
                continue;
            }
            if draining.is_none() && drains {
                let now = Instant::now();
                let mut new = Draining::new(now);
                if !self.is_answered() || self.session.has_output() {
                    new.received(now);
                }
                draining = Some(Box::new(new));
            }
            // One statement, because every local variable here enlarges the future of a waiting connection.
            let Some(Wait { wanted, throttled, writes, polls_late_replies, deadline, ends_input }) =
                self.next_wait(draining.as_deref_mut())?
            else {
                return Ok(());
            };
            let Self { reader, writer, session, late_replies, input, backpressure, .. } = &mut *self;
            tokio::select! {
                biased;
                written = writer.send(writes.then(|| session.output())), if writes || writer.is_unflushed() => {
                    written?.map_or(Ok(()), |written| self.count_written(written))?;
                    if let Some(draining) = &mut draining {
                        draining.keeps_up(Instant::now());
                    }
                }
                Ok(replies) = late_replies.recv(), if polls_late_replies => {
                    session.receive_replies(replies);
                    while let Ok(replies) = late_replies.try_recv() {
                        session.receive_replies(replies);
                    }
                    if let Some(reservation) = &mut backpressure.reservation {
                        reservation.reset_stall_timer();
                    }
                }
                count = read(throttled, backpressure, reader, input, wanted), if wanted > 0 => {
                    self.count_read(count?);
                    if let Some(draining) = &mut draining {
                        draining.received(Instant::now());
                    }
                }
                () = &mut drain_signalled, if draining.is_none() => {}
                Some(()) = passed(deadline), if deadline.is_some() => {
                    let extends = |(draining, due): (&mut Draining, _)| draining.allow_for_pause(due, Instant::now());
                    if ends_input && !draining.as_deref_mut().zip(deadline).is_some_and(extends) {
                        self.input_end = InputEnd::ByNode;
                    }
                }
            }
        }
    }

    /// Executes the remaining commands after [`Connection::serve`] has failed, and drops their replies. If the node has
    /// broken the connection off, only the commands that have begun remain.
    async fn finish_without_client(&mut self) {
        self.check_killed();
        if self.session.is_closing() && self.session.is_answered() {
            return;
        }
        self.writer.abort();
        self.session.discard_replies();
        self.release_requests();
        // The kernel may hold more commands. Reading is all that can still fail, and only until the input has ended.
        let all = async {
            if self.serve().await.is_err() {
                self.input_end = InputEnd::ByClient;
                let _ = self.serve().await;
            }
        };
        if timeout(WITHOUT_CLIENT, all).await.is_err() {
            self.session.break_off();
            self.input_end = InputEnd::ByNode;
            let _ = self.serve().await;
        }
    }

    /// Keeps a killed connection from starting the rest of its pipeline.
    fn check_killed(&mut self) {
        if self.session.client().is_killed() {
            self.session.break_off();
        }
    }

    /// Keeps a pipeline or a client that doesn't read from delaying the shutdown (rule L2, shutdown).
    fn check_overdue(&mut self, draining: &mut Draining) -> io::Result<()> {
        let now = Instant::now();
        let is_held_up = self.session.is_held_up_by_client() && !self.session.is_answered();
        if !is_held_up {
            draining.keeps_up(now);
        }
        if !self.registration.port.admission.is_overdue.load(Ordering::Relaxed) {
            return Ok(());
        }
        self.session.refuse_further_commands();
        if is_held_up && draining.gives_up_on_reader(now) {
            self.session.break_off();
            return Err(io::Error::new(io::ErrorKind::TimedOut, "the client doesn't read while the node shuts down"));
        }
        Ok(())
    }

    /// Returns `None` if the connection should be closed.
    fn next_wait(&mut self, mut draining: Option<&mut Draining>) -> io::Result<Option<Wait>> {
        if let Some(draining) = &mut draining {
            self.check_overdue(draining)?;
            draining.allow_for_pause(draining.deadline(), Instant::now());
        }
        let draining = draining.as_deref();
        self.session.report_held_bytes(self.input.held_bytes());
        let phase = self.phase(draining);
        let intake = match phase {
            Phase::Closing => return Ok(None),
            Phase::Reading { .. } => Intake::Open,
            Phase::Answering(intake) | Phase::Draining { intake, .. } => intake,
        };
        let wanted = if intake == Intake::Open { self.wanted_bytes() } else { 0 };
        if wanted == 0 {
            self.input.compact();
        }
        let throttled = if wanted > 0 { self.throttled(wanted, draining) } else { None };
        // A draining connection ignores write delays.
        let delayed_until = self.session.delayed_until().filter(|_| draining.is_none());
        if delayed_until.is_some() || throttled.is_some() {
            self.reset_stall_timers();
        } else {
            self.check_reservation(intake)?;
        }
        let deadline = delayed_until.or_else(|| self.next_deadline(&phase, throttled.as_deref()));
        let deadline = deadline.into_iter().chain(self.session.task_deadline()).min();
        let ends_input = match phase {
            Phase::Reading { idle_until } => idle_until == deadline,
            Phase::Draining { .. } => self.is_answered(),
            Phase::Answering(_) | Phase::Closing => false,
        };
        // While draining, hold the last replies back, so that they are sent together with the FIN.
        let holds_back = delayed_until.is_some() || matches!(phase, Phase::Draining { until: Some(_), .. });
        let writes = self.session.has_output() && (!holds_back || self.needs_replies_to_continue());
        let may_be_shed = self.session.client().held_bytes() > 0;
        let polls_late_replies = !matches!(phase, Phase::Reading { .. }) || self.session.gets_pushes() || may_be_shed;
        Ok(Some(Wait { wanted, throttled, writes, polls_late_replies, deadline, ends_input }))
    }

    /// Returns the phase to wait in, after all possible work is done.
    fn phase(&mut self, draining: Option<&Draining>) -> Phase {
        let is_answered = self.is_answered();
        if is_answered && (self.session.is_closing() || self.input_end != InputEnd::Open) {
            return Phase::Closing;
        }
        if (draining.is_some() || self.input_end != InputEnd::Open || self.session.discards_replies())
            && let Some(task) = self.session.interruptible_task()
        {
            task.interrupt();
        }
        let intake = self.intake();
        if let Some(draining) = draining {
            let is_late = draining.is_late(Instant::now());
            let intake = if is_late { Intake::Paused } else { intake };
            let awaits_rest = self.input.len() > 0 || self.session.is_in_transaction();
            let end = if is_answered && !awaits_rest { draining.end() } else { draining.deadline() };
            return Phase::Draining { intake, until: Some(end).filter(|_| is_answered || !is_late) };
        }
        if is_answered && !self.session.has_output() {
            let timeout = self.registration.port.access.connections.idle_timeout();
            let timeout = timeout.filter(|_| !self.session.stays_connected());
            return Phase::Reading { idle_until: timeout.map(|timeout| Instant::now() + timeout) };
        }
        Phase::Answering(intake)
    }

    /// Whether every command is answered, including those that are still in the input buffer.
    fn is_answered(&self) -> bool {
        self.session.is_answered() && !(self.session.has_unprocessed_input() && self.input.len() > 0)
    }

    fn intake(&mut self) -> Intake {
        if self.input_end != InputEnd::Open {
            return Intake::Paused;
        }
        if self.session.accepts_commands() {
            return Intake::Open;
        }
        // Only reading shows that the client has closed the connection.
        if self.input.len() < SMALL_COMMAND && self.session.interruptible_task().is_some() {
            return Intake::Open;
        }
        if !self.session.has_output() {
            return Intake::Paused;
        }
        if self.input.len() < self.session.max_queued_bytes() {
            return Intake::Open;
        }
        let memory = &self.registration.port.memory;
        let reservation =
            self.backpressure.reservation.get_or_insert_with(|| Box::new(InputReservation::new(memory.clone())));
        Intake::Full(reservation.until())
    }

    /// Restarts the stall timers, because the node itself is making the client wait.
    fn reset_stall_timers(&mut self) {
        if let Some(reservation) = &mut self.backpressure.reservation {
            reservation.reset_stall_timer();
        }
    }

    /// Fails if the client is stalled while it holds memory that others wait for, or while its input buffer is full.
    fn check_reservation(&mut self, intake: Intake) -> io::Result<()> {
        let Some(reservation) = &mut self.backpressure.reservation else { return Ok(()) };
        let waits_for_exec = self.session.is_in_transaction() && self.session.is_answered();
        let waits_for_node = !self.session.has_output() && self.input.len() == 0 && !waits_for_exec;
        if waits_for_node {
            reservation.reset_stall_timer();
            return Ok(());
        }
        let text = match intake {
            Intake::Open if reservation.is_wanted() => {
                "the client stalled while holding buffer memory that other clients need"
            }
            Intake::Full(_) => "the client pipelined too many commands without reading the replies",
            Intake::Open | Intake::Paused => return Ok(()),
        };
        if Instant::now() < reservation.until() {
            return Ok(());
        }
        self.session.break_off();
        Err(io::Error::new(io::ErrorKind::TimedOut, text))
    }

    /// Waits a moment with late input, or reads more of it: a client's close arrives only after all that it has sent.
    async fn hold(&mut self) -> io::Result<()> {
        let has_room = self.input.len() < MAX_READ_AHEAD;
        let reads = self.late.reads_ahead() && has_room && self.input_end == InputEnd::Open;
        let wanted = *READ_BYTES.end();
        let throttled = if reads { self.throttled(wanted, None) } else { None };
        let Self { reader, input, backpressure, .. } = &mut *self;
        tokio::select! {
            biased;
            count = read(throttled, backpressure, reader, input, wanted), if reads => self.count_read(count?),
            () = sleep(HOLD) => self.late.stop_reading_ahead(self.input.len()),
        }
        Ok(())
    }

    /// Executes the commands that can run now.
    fn process(&mut self) -> io::Result<Next> {
        let Self { session, input, late, writer, registration, .. } = self;
        let received = Received { socket: writer, buffered: input.len(), is_blocked: session.has_unprocessed_input() };
        let mut judged = None;
        input.process(|bytes| {
            let judge = |now| judged.insert((now, late.judge(now, received, &registration.port))).1;
            let taken = session.process(bytes, judge);
            // A closing connection discards the rest of its input.
            if session.is_closing() { bytes.len() } else { taken }
        });
        match judged {
            Some((_, Writes::Hold)) => return Ok(Next::Hold),
            Some((now, _)) => {
                let rest = Received { buffered: input.len(), is_blocked: session.has_unprocessed_input(), ..received };
                late.record(received.buffered - rest.buffered, now, rest);
            }
            None => {}
        }
        let mut yields = self.session.should_yield();
        if self.session.discards_replies() {
            // Without a socket, nothing else would interrupt a pipeline of long replies.
            yields |= self.session.has_output();
            self.session.discard_replies();
            self.check_killed();
        } else if self.session.is_broken() {
            return Err(io::Error::other("a push message or part of a reply was lost, or the connection was killed"));
        }
        if let Some(reservation) = &mut self.backpressure.reservation {
            let input_bytes = self.input.len() + self.session.pending_request_bytes();
            reservation.shrink(input_bytes);
            if input_bytes < SMALL_COMMAND && !self.session.has_output() {
                self.backpressure.reservation = None;
            }
        }
        if yields && self.registration.port.admission.is_overdue.load(Ordering::Relaxed) {
            self.session.refuse_further_commands();
        }
        Ok(if yields { Next::Yield } else { Next::Wait })
    }

    /// Writes replies to the socket as far as its buffer has space.
    fn write_now(&mut self) -> io::Result<()> {
        while self.session.has_output() {
            let output = self.session.output();
            let written = if output.is_one_chunk() {
                // The usual case.
                self.writer.try_write(&[IoSlice::new(output.chunk())])
            } else {
                let mut slices = [IoSlice::new(&[]); MAX_SLICES];
                let count = output.chunks_vectored(&mut slices);
                self.writer.try_write(&slices[..count])
            };
            match written {
                Ok(written) => {
                    output.advance(written);
                    self.count_written(written)?;
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                Err(error) => return Err(error),
            }
        }
        self.session.report_unread_bytes();
        self.writer.try_flush()
    }

    fn count_written(&mut self, count: usize) -> io::Result<()> {
        if let Some(reservation) = &mut self.backpressure.reservation {
            reservation.on_client_progress(count);
        }
        self.session.count_written(count)
    }

    /// Handles a completed socket read of `count` bytes: updates the statistics, the backpressure state and the size of
    /// the next read. 0 means that the client has closed its sending side.
    fn count_read(&mut self, count: usize) {
        self.session.count_read(count);
        self.read_size = next_size(self.read_size, count);
        self.backpressure.unthrottled_bytes = count;
        self.registration.port.throttle.charge(count);
        if let Some(reservation) = &mut self.backpressure.reservation {
            reservation.on_client_progress(count);
        }
        if count == 0 {
            self.input_end = InputEnd::ByClient;
            self.check_killed();
            if !self.is_answered() {
                self.release_requests();
            }
        }
    }

    /// Ends the requests that wait on behalf of a client that has left.
    fn release_requests(&self) {
        let Registration { id, port } = &self.registration;
        port.engine.unblock_fetches_of(*id);
        // The writes of a running task are part of a command that has begun.
        if !self.session.is_blocked() {
            port.engine.cancel_writes_of(*id);
        }
    }

    /// Whether replies must be sent now, because no further command would arrive or be accepted without them.
    fn needs_replies_to_continue(&self) -> bool {
        let is_full = self.session.waits_for_reader() || !self.session.accepts_commands();
        // A client may wait for `QUEUED` before it sends `EXEC`.
        is_full || self.session.is_in_transaction()
    }

    /// Returns the number of bytes to request in the next read.
    fn wanted_bytes(&self) -> usize {
        // Small reads share a user's rate limit fairly between its connections.
        let largest = if self.session.rate().is_some() { *READ_BYTES.start() } else { self.read_size as usize };
        largest.max(self.missing_bytes())
    }

    /// Returns the bytes that the current command still needs, but not much more than has arrived, because its client
    /// may never send the rest.
    fn missing_bytes(&self) -> usize {
        let missing = self.session.missing_bytes(self.input.len());
        missing.min(self.input.len().clamp(*READ_BYTES.end(), MAX_READ))
    }

    /// Returns when to wake up even if no event occurs.
    fn next_deadline(&self, phase: &Phase, throttled: Option<&ThrottledRead>) -> Option<Instant> {
        match phase {
            // Poll, because no event signals that the port is overdue.
            Phase::Draining { until: end, .. } => end.or_else(|| Some(Instant::now() + MEMORY_CHECK)),
            // The throttled read has its own timer.
            _ if throttled.is_some() => None,
            // Poll, because no event signals that memory is free again, or that others wait for this client's memory.
            _ if self.backpressure.reservation.is_some() || self.session.has_unprocessed_input() => {
                Some(Instant::now() + MEMORY_CHECK)
            }
            Phase::Reading { idle_until } => *idle_until,
            Phase::Answering(_) | Phase::Closing => None,
        }
    }

    /// Returns `None` in the usual case that the next read needn't wait. A draining connection is never throttled.
    fn throttled(&mut self, wanted: usize, draining: Option<&Draining>) -> Option<Box<ThrottledRead>> {
        let may_throttle = draining.is_none();
        let throttle = if may_throttle { self.throttle(wanted) } else { None };
        let rate = self.session.rate().filter(|rate| may_throttle && !rate.pause(now()).is_zero()).cloned();
        let input_bytes = self.input.len() + self.session.pending_request_bytes() + self.missing_bytes();
        let mut needs_memory = false;
        if input_bytes > SMALL_COMMAND {
            let memory = &self.registration.port.memory;
            let reservation =
                self.backpressure.reservation.get_or_insert_with(|| Box::new(InputReservation::new(memory.clone())));
            needs_memory = !reservation.try_grow(input_bytes);
        }
        let must_wait = throttle.is_some() || rate.is_some() || needs_memory;
        must_wait.then(|| Box::new(ThrottledRead { rate, throttle, input_bytes }))
    }

    /// Returns the throttle if it is on and applies, which is to large reads after a read that returned data.
    fn throttle(&self, wanted: usize) -> Option<Arc<ReadThrottle>> {
        if self.backpressure.unthrottled_bytes == 0
            || wanted.max(self.backpressure.unthrottled_bytes) < *READ_BYTES.end()
        {
            return None;
        }
        let throttle = &self.registration.port.throttle;
        throttle.is_on().then(|| throttle.clone())
    }

    /// Closes the connection so that the client receives the last replies. They go out in one segment with the FIN, so
    /// a client that has read them also sees the end of the stream. Further input is read and discarded, because
    /// closing a socket with unread bytes resets the connection, and the client could lose unread replies.
    async fn close(&mut self) -> io::Result<()> {
        // A connection pool that gets `PONG` sends its real command without another check. Without the reply, it picks
        // another connection.
        let withholds_pong = self.input_end == InputEnd::ByNode && self.session.has_only_pong();
        if self.input_end == InputEnd::ByNode {
            self.session.invalidate_before_close();
        }
        let mut discarded_bytes = 0;
        if self.session.has_output() && !withholds_pong {
            #[cfg(target_os = "linux")]
            self.writer.cork()?;
            discarded_bytes = self.write_last_replies().await?;
        }
        self.writer.shutdown().await?;
        if self.input_end == InputEnd::ByClient {
            // Thousands of clients may disconnect simultaneously, so skip the lingering read.
            return Ok(());
        }
        self.until_delivered().await;
        // After `QUIT`, the socket's buffer may still hold megabytes of a pipeline.
        let keeps_sending = self.session.is_refused() || self.session.is_closing() && discarded_bytes > 0;
        let (linger, bytes) = if keeps_sending { (LONG_LINGER, LONG_LINGER_BYTES) } else { (LINGER, LINGER_BYTES) };
        let _ = timeout(linger, discard((&mut self.reader).take(bytes))).await;
        Ok(())
    }

    /// Waits until the client's kernel has all replies, or the client stalls. This kernel would drop the rest if the
    /// client sent a command to the closed socket, or when the pod's network is removed.
    async fn until_delivered(&mut self) {
        let mut draining = Draining::new(Instant::now());
        let mut least = usize::MAX;
        while let unacknowledged @ 1.. = self.writer.unacknowledged_bytes() {
            if unacknowledged < least {
                least = unacknowledged;
                draining.keeps_up(Instant::now());
                self.session.client().set_last_progress(self.registration.port.engine.clock().now);
            }
            let has_closed = timeout(DELIVERY_CHECK, discard(&mut self.reader)).await.is_ok();
            if has_closed || draining.gives_up_on_reader(Instant::now()) {
                return;
            }
        }
    }

    /// Writes the remaining replies. Input is discarded meanwhile, because the client may send everything before it
    /// reads. Returns the number of discarded bytes.
    async fn write_last_replies(&mut self) -> io::Result<u64> {
        let mut deadline = Instant::now() + LAST_REPLIES;
        let Self { reader, writer, session, late_replies, input_end, .. } = self;
        let mut input = reader.take(LONG_LINGER_BYTES);
        while session.has_output() {
            tokio::select! {
                written = writer.write_buf(session.output()) => {
                    session.count_written(written?)?;
                    deadline = Instant::now() + LAST_REPLIES;
                }
                ended = discard(&mut input), if *input_end != InputEnd::ByClient => {
                    ended?;
                    *input_end = InputEnd::ByClient;
                }
                Ok(replies) = late_replies.recv() => {
                    if replies.iter().any(|(_, reply)| matches!(reply, LateReply::Close)) {
                        return Err(io::ErrorKind::TimedOut.into());
                    }
                }
                () = sleep_until(deadline) => return Err(io::ErrorKind::TimedOut.into()),
            }
        }
        Ok(LONG_LINGER_BYTES - input.limit())
    }
}

/// Discards input until EOF. Yields after each read, because a client can send endlessly.
async fn discard(mut reader: impl AsyncRead + Unpin) -> io::Result<()> {
    let mut part = vec![0; DISCARDED_AT_ONCE];
    while reader.read(&mut part).await? > 0 {
        yield_now().await;
    }
    Ok(())
}

/// A read that has to wait.
struct ThrottledRead {
    /// The user's rate limit.
    rate: Option<Arc<CommandRate>>,
    /// The throttle for memory pressure.
    throttle: Option<Arc<ReadThrottle>>,
    /// Bytes that the connection holds after this read.
    input_bytes: usize,
}

/// Reads about `wanted` bytes.
#[expect(clippy::manual_async_fn, reason = "an async fn stores its arguments twice")]
fn read<'a>(
    throttled: Option<Box<ThrottledRead>>,
    backpressure: &'a mut ReadBackpressure,
    reader: &'a mut Reader,
    input: &'a mut Input,
    wanted: usize,
) -> impl Future<Output = io::Result<usize>> + 'a {
    async move {
        if let Some(throttled) = throttled {
            Box::pin(throttled.wait(backpressure)).await;
        }
        read_once(reader, input, wanted).await
    }
}

/// Takes the buffer for each attempt and releases it when there is nothing to read, so that an idle connection holds
/// none.
fn read_once<'a>(
    reader: &'a mut Reader,
    input: &'a mut Input,
    wanted: usize,
) -> impl Future<Output = io::Result<usize>> + 'a {
    poll_fn(move |context| {
        let mut buffer = input.reserve(wanted).limit(wanted);
        let read = pin!(reader.read_buf(&mut buffer)).poll(context);
        if read.is_pending() {
            input.compact();
        }
        read
    })
}

impl ThrottledRead {
    async fn wait(self: Box<Self>, backpressure: &mut ReadBackpressure) {
        let Self { rate, throttle, input_bytes } = *self;
        if let Some(rate) = rate {
            // Other connections of the user may have gone first.
            loop {
                match rate.pause(now()) {
                    Duration::ZERO => break,
                    pause => sleep(pause).await,
                }
            }
        }
        if let Some(throttle) = throttle {
            throttle.wait(backpressure.unthrottled_bytes).await;
            // These bytes count as throttled, even if this future is dropped before it has read anything.
            backpressure.unthrottled_bytes = 0;
        }
        if let Some(reservation) = &mut backpressure.reservation {
            reservation.grow(input_bytes).await;
        }
    }
}

/// Returns a future for the deadline, which yields `None` immediately if there is none. An `async fn` would enlarge
/// each connection.
fn passed(deadline: Option<Instant>) -> OptionFuture<Pin<Box<Sleep>>> {
    deadline.map(|time| Box::pin(sleep_until(time))).into()
}

/// Doubles after a read that filled the buffer, and halves after one that used less than a quarter.
fn next_size(size: u32, count: usize) -> u32 {
    let size = size as usize;
    let next = if count >= size {
        size * 2
    } else if count < size / 4 {
        size / 2
    } else {
        size
    };
    next.clamp(*READ_BYTES.start(), *READ_BYTES.end()) as u32
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_start_of_a_command_does_not_keep_the_buffer_of_a_long_one() {
        const LONG: usize = 1 << 20;
        let mut input = Input::default();
        input.reserve(LONG).put_bytes(b'x', LONG + 5000);
        input.process(|_| LONG);
        assert_eq!(input.len(), 5000);
        assert!(!input.bytes.unwrap().try_reclaim(LONG / 2));
    }
}
