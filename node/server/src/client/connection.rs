//! One client's socket: takes the steps that its [`Connection`] asks for, and reports what has happened.

use std::{
    future::poll_fn,
    io::{self, IoSlice},
    net::SocketAddr,
    pin::{Pin, pin},
    sync::Arc,
    time::Duration,
};

use bytes::{Buf, BufMut};
use futures::{channel::mpsc, future::OptionFuture};
use mizuya_session::{Ages, Connection, Ends, Input, Job, LateInput, LateReplies, READ_BYTES, Socket, Step, Wait};
use mizuya_store::resp::Reply;
use socket2::{SockRef, TcpKeepalive};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    sync::{OwnedSemaphorePermit, Semaphore},
    task::{JoinSet, spawn_blocking, yield_now},
    time::{self, Sleep, sleep},
};

use super::{
    port::PortContext,
    stream::{Reader, Stream, Writer},
};

/// Maximum number of buffers in one vectored write.
const MAX_SLICES: usize = 64;
/// Unsent bytes that the kernel may buffer for a client beyond those in flight. Its default is 4 MiB, which count
/// against the container's limit.
#[cfg(target_os = "linux")]
const MAX_UNSENT: u32 = 128 << 10;
/// Idle time before TCP keepalive probes start.
const KEEPALIVE: Duration = Duration::from_mins(5);

/// Serves one client until either side closes the connection.
pub(super) fn run(stream: TcpStream, context: Arc<PortContext>, late: LateInput) -> impl Future<Output = ()> {
    // Opened outside of the future, which would otherwise store the arguments, too.
    let (mut driver, unknown) = if context.gate.needs_accept() {
        (None, Some(Box::new((stream, context, late))))
    } else {
        // Fails if the client has already disconnected.
        (Driver::open(Stream::Plain(stream), context, late).ok(), None)
    };
    async move {
        if let Some(unknown) = unknown {
            let (stream, context, late) = *unknown;
            driver = Box::pin(begin_tls(stream, context, late)).await;
        }
        let Some(open) = &mut driver else { return };
        open.serve().await;
        let _turn = Box::pin(acquire_close_permit()).await;
        drop(driver.take());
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
async fn begin_tls(stream: TcpStream, context: Arc<PortContext>, late: LateInput) -> Option<Driver> {
    const NO_TLS: &[u8] =
        b"-ERR this port accepts only TLS connections; use an address with rediss://, or the option --tls\r\n";
    let accepted = context.closed.run_until_cancelled(context.gate.accept(stream, NO_TLS)).await?;
    let opened = accepted.and_then(|stream| Driver::open(stream, context, late));
    opened.inspect_err(|error| tracing::debug!(%error, "cannot set up a client connection")).ok()
}

struct Driver {
    connection: Connection,
    /// Replies that were not ready immediately.
    late_replies: mpsc::UnboundedReceiver<LateReplies>,
    /// The connection's loads and queries, which are aborted when it closes.
    jobs: Option<Box<JoinSet<()>>>,
    socket: ClientSocket,
}

struct ClientSocket {
    /// The connection's number in the engine, which forgets it when this is dropped.
    id: u64,
    context: Arc<PortContext>,
    reader: Reader,
    writer: Writer,
    /// Bytes of the last read for which the connection has not waited at the read throttle.
    unthrottled_bytes: usize,
}

impl Drop for ClientSocket {
    fn drop(&mut self) {
        self.context.engine.close_connection(self.id);
    }
}

impl Socket for ClientSocket {
    fn is_closed_by_client(&self) -> bool {
        self.writer.is_closed_by_client()
    }

    fn ages(&self) -> Option<Ages> {
        self.writer.ages()
    }

    fn unread_bytes(&self) -> usize {
        self.writer.unread_bytes()
    }

    fn unacknowledged_bytes(&self) -> usize {
        self.writer.unacknowledged_bytes()
    }

    /// The throttle applies to large reads after a read that returned data.
    #[inline]
    fn is_throttled(&self, wanted: usize) -> bool {
        let is_large = wanted.max(self.unthrottled_bytes) >= *READ_BYTES.end();
        self.unthrottled_bytes > 0 && is_large && self.context.throttle.is_on()
    }
}

impl Driver {
    fn open(stream: Stream, context: Arc<PortContext>, late: LateInput) -> io::Result<Self> {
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
        let ends = Ends { peer, local, transport: stream.transport() };
        let (sender, late_replies) = mpsc::unbounded();
        let id = context.engine.replies().open(sender);
        let (reader, writer) = stream.into_split();
        Ok(Self {
            connection: Connection::new(context.port.clone(), id, ends, late),
            late_replies,
            jobs: None,
            socket: ClientSocket { id, context, reader, writer, unthrottled_bytes: 0 },
        })
    }

    async fn serve(&mut self) {
        loop {
            let step = self.connection.poll(&self.socket);
            while let Some(job) = self.connection.next_job() {
                self.start(job);
            }
            let result = match step {
                Step::Continue => continue,
                Step::Yield => {
                    yield_now().await;
                    continue;
                }
                Step::Write => {
                    // Let all ready connections read before any writes. A client that waits for the first reply is then
                    // still awake when the others arrive, and waking it costs more than writing.
                    yield_now().await;
                    self.write_now()
                }
                Step::Wait(wait) => self.wait(&wait).await,
                Step::Cork => self.socket.writer.cork(),
                // Closing does the same, and waits for its turn.
                Step::ShutDown { .. } if self.connection.is_closed() && self.socket.writer.is_plain() => return,
                Step::ShutDown { timeout } => {
                    let done = Box::pin(time::timeout(timeout, self.socket.writer.shutdown())).await;
                    done.map_err(io::Error::from).flatten()
                }
                Step::Fail(reason) => Err(io::Error::other(reason)),
                Step::Close => return,
            };
            if let Err(error) = result {
                tracing::debug!(peer = %self.connection.peer(), %error, "a client connection failed");
                self.socket.writer.abort();
                self.connection.fail();
            }
        }
    }

    async fn wait(&mut self, wait: &Wait) -> io::Result<()> {
        let Self { connection, late_replies, socket, .. } = self;
        let ClientSocket { context, reader, writer, unthrottled_bytes, .. } = socket;
        let (input, output) = connection.buffers();
        let read = async {
            if wait.is_throttled {
                Box::pin(context.throttle.wait(*unthrottled_bytes)).await;
                // These bytes count as throttled, even if this future is dropped before it has read anything.
                *unthrottled_bytes = 0;
            }
            read_once(reader, input, wait.read).await
        };
        tokio::select! {
            biased;
            written = writer.send(wait.write.then_some(output)), if wait.write || writer.is_unflushed() => {
                if let Some(count) = written? {
                    connection.wrote(not_zero(count)?);
                }
            }
            Ok(replies) = late_replies.recv() => {
                connection.receive_replies(replies);
                while let Ok(replies) = late_replies.try_recv() {
                    connection.receive_replies(replies);
                }
            }
            count = read, if wait.read > 0 => {
                *unthrottled_bytes = count?;
                if !connection.is_closing() {
                    context.throttle.charge(*unthrottled_bytes);
                }
                connection.received(*unthrottled_bytes);
            }
            Some(()) = passed(wait.timeout), if wait.timeout.is_some() => connection.timed_out(),
        }
        Ok(())
    }

    /// Writes replies to the socket as far as its buffer has space.
    fn write_now(&mut self) -> io::Result<()> {
        let writer = &mut self.socket.writer;
        loop {
            let (_, output) = self.connection.buffers();
            let written = if !output.has_remaining() {
                break;
            } else if output.is_one_chunk() {
                // The usual case.
                writer.try_write(&[IoSlice::new(output.chunk())])
            } else {
                let mut slices = [IoSlice::new(&[]); MAX_SLICES];
                let count = output.chunks_vectored(&mut slices);
                writer.try_write(&slices[..count])
            };
            match written {
                Ok(written) => {
                    output.advance(written);
                    self.connection.wrote(not_zero(written)?);
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                Err(error) => return Err(error),
            }
        }
        writer.try_flush()
    }

    fn start(&mut self, job: Job) {
        let context = self.socket.context.clone();
        match job {
            Job::AskNodes(id, query) => self.spawn(async move {
                let activity = context.clone().cache_activity(query.request).await;
                context.engine.answer(id, (query.reply)(activity));
            }),
            Job::Load(load) => self.spawn(async move {
                let (loader, keys) = (&context.loads.loader, load.keys());
                let rows = if load.is_prefetch() { loader.prefetch(keys).await } else { loader.load(keys).await };
                load.replies(rows).for_each(|(id, reply)| context.engine.answer(id, reply));
            }),
            Job::Compare(key) => context.loads.loader.compare(&key),
            Job::Compute(id, job) => drop(spawn_blocking(move || {
                job();
                context.engine.answer(id, Reply::OK);
            })),
        }
    }

    fn spawn(&mut self, job: impl Future<Output = ()> + Send + 'static) {
        let jobs = self.jobs.get_or_insert_default();
        while jobs.try_join_next().is_some() {}
        jobs.spawn(job);
    }
}

/// Fails if the socket has accepted no byte.
fn not_zero(written: usize) -> io::Result<usize> {
    if written == 0 { Err(io::ErrorKind::WriteZero.into()) } else { Ok(written) }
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

/// Returns a future for the timeout, which yields `None` immediately if there is none. An `async fn` would enlarge
/// each connection.
fn passed(timeout: Option<Duration>) -> OptionFuture<Pin<Box<Sleep>>> {
    timeout.map(|timeout| Box::pin(sleep(timeout))).into()
}
