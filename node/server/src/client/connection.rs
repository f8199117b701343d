//! One client's socket: takes the steps that its [`Connection`] asks for, and reports what has happened.

use std::{
    future::poll_fn,
    io,
    net::{Shutdown, SocketAddr},
    pin::pin,
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};

use bytes::{Buf, BufMut};
use futures::FutureExt;
use mizuya_session::{Connection, Ends, Job, LateInput, Step, Transport, Wait};
use mizuya_store::resp::Reply;
use socket2::{SockRef, TcpKeepalive};
use tokio::{
    io::AsyncWriteExt,
    net::TcpStream,
    sync::{OwnedSemaphorePermit, Semaphore},
    task::{JoinSet, yield_now},
    time::{self, sleep},
};

use super::{
    port::PortContext,
    stream::{ClientSocket, Stream},
};
use crate::{engine::reply_router::Inbox, login_budget::MeteredSocket};

/// Unsent bytes that the kernel may buffer for a client beyond those in flight. Its default is 4 MiB, which count
/// against the container's limit.
#[cfg(target_os = "linux")]
const MAX_UNSENT: u32 = 128 << 10;
/// Half of the bytes that the kernel may buffer from a client. It would allow 6 MiB, which count against the limit too.
const RECEIVE_BUFFER: usize = 128 << 10;
/// Idle time before TCP keepalive probes start.
const KEEPALIVE: Duration = Duration::from_mins(5);

/// Serves one client until either side closes the connection. `peer` is the address that `accept` has returned: a
/// socket that is already reset has none, but may have commands (rule C9, closed sockets).
pub(super) fn run(
    stream: TcpStream,
    peer: SocketAddr,
    context: Arc<PortContext>,
    late: LateInput,
) -> impl Future<Output = ()> {
    let stream = MeteredSocket::of_client(stream, &context.gate.login_budget);
    // Opened outside of the future, which would otherwise store the arguments, too.
    let (mut driver, unknown) = if context.gate.needs_accept() {
        (None, Some(Box::new((stream, peer, context, late))))
    } else {
        (Driver::open(Stream::Plain(stream), peer, context, late).ok(), None)
    };
    async move {
        if let Some(unknown) = unknown {
            let (stream, peer, context, late) = *unknown;
            driver = Box::pin(begin_tls(stream, peer, context, late)).await;
        }
        let Some(open) = &mut driver else { return };
        let poison = open.registration.context.engine.poison().clone();
        poison.guard_polls(pin!(open.serve())).await;
        let _turn = Box::pin(acquire_close_permit()).await;
        poison.guard(|| drop(driver.take()));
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
async fn begin_tls(
    stream: MeteredSocket,
    peer: SocketAddr,
    context: Arc<PortContext>,
    late: LateInput,
) -> Option<Driver> {
    const NO_TLS: &[u8] =
        b"-ERR this port accepts only TLS connections; use an address with rediss://, or the option --tls\r\n";
    let accepted = context.closed.run_until_cancelled(context.gate.accept(stream, NO_TLS)).await?;
    let opened = accepted.and_then(|stream| Driver::open(stream, peer, context, late));
    opened.inspect_err(|error| tracing::debug!(%error, "cannot set up a client connection")).ok()
}

struct Driver {
    connection: Connection,
    /// Replies that were not ready immediately.
    inbox: Arc<Inbox>,
    /// The connection's loads and queries, which are aborted when it closes.
    jobs: Option<Box<JoinSet<()>>>,
    socket: ClientSocket,
    /// The socket's sending side is shut down, so what TLS has buffered is never sent.
    has_failed: bool,
    /// The client has logged in once, so its socket has left the login budget.
    is_trusted: bool,
    registration: Registration,
}

/// The connection's number in the engine, which forgets it when this is dropped.
struct Registration {
    id: u64,
    context: Arc<PortContext>,
}

impl Drop for Registration {
    fn drop(&mut self) {
        self.context.engine.close_connection(self.id);
    }
}

impl Driver {
    fn open(stream: Stream, peer: SocketAddr, context: Arc<PortContext>, late: LateInput) -> io::Result<Self> {
        let socket = stream.socket();
        socket.set_nodelay(true)?;
        let options = SockRef::from(socket);
        options.set_tcp_keepalive(&TcpKeepalive::new().with_time(KEEPALIVE))?;
        options.set_recv_buffer_size(RECEIVE_BUFFER)?;
        #[cfg(target_os = "linux")]
        options.set_tcp_notsent_lowat(MAX_UNSENT)?;
        // A dual-stack socket reports IPv4 addresses as IPv4-mapped IPv6 addresses.
        let canonical = |address: SocketAddr| SocketAddr::new(address.ip().to_canonical(), address.port());
        let ends =
            Ends { peer: canonical(peer), local: canonical(socket.local_addr()?), transport: stream.transport() };
        let (id, inbox) = context.engine.replies().open();
        Ok(Self {
            connection: Connection::new(context.port.clone(), id, ends, late),
            inbox,
            jobs: None,
            socket: ClientSocket { stream, throttle: context.throttle.clone(), unthrottled_bytes: 0 },
            has_failed: false,
            is_trusted: false,
            registration: Registration { id, context },
        })
    }

    async fn serve(&mut self) {
        loop {
            let step = self.connection.poll(&self.socket);
            if !self.is_trusted && self.connection.is_logged_in() {
                self.is_trusted = true;
                self.socket.stream.trust();
            }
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
                    poll_fn(|cx| Poll::Ready(self.write_now(cx))).await
                }
                Step::Wait(wait) => self.wait(&wait).await,
                Step::Cork => self.socket.stream.cork(),
                // Closing does the same, and waits for its turn.
                Step::ShutDown { .. }
                    if self.connection.is_closed() && self.socket.stream.transport() == Transport::Plain =>
                {
                    return;
                }
                Step::ShutDown { timeout } => {
                    let done = Box::pin(time::timeout(timeout, self.socket.stream.writer().shutdown())).await;
                    done.map_err(io::Error::from).flatten()
                }
                Step::Fail(reason) => Err(io::Error::other(reason)),
                Step::Close => return,
            };
            if let Err(error) = result {
                tracing::debug!(peer = %self.connection.peer(), %error, "a client connection failed");
                // Fails if the connection is already reset.
                let _ = SockRef::from(self.socket.stream.socket()).shutdown(Shutdown::Write);
                self.has_failed = true;
                self.connection.fail();
            }
        }
    }

    /// Reports the first event that the connection waits for.
    async fn wait(&mut self, wait: &Wait) -> io::Result<()> {
        let mut throttle = wait.is_throttled.then(|| {
            let (throttle, bytes) = (self.socket.throttle.clone(), self.socket.unthrottled_bytes);
            async move { throttle.wait(bytes).await }.boxed()
        });
        let mut timer = None;
        poll_fn(|cx| {
            if wait.write && self.poll_write(cx)?.is_ready() {
                return Poll::Ready(Ok(()));
            }
            self.flush(cx)?;
            let replies = self.inbox.poll(cx, wait.replies);
            let has_replies = replies.map(|replies| self.connection.receive_replies(replies)).is_ready();
            if throttle.take_if(|throttle| throttle.poll_unpin(cx).is_ready()).is_some() {
                self.socket.unthrottled_bytes = 0;
            }
            if has_replies || wait.read > 0 && throttle.is_none() && self.poll_read(cx, wait.read)?.is_ready() {
                return Poll::Ready(Ok(()));
            }
            let Some(timeout) = wait.timeout else { return Poll::Pending };
            ready!(timer.get_or_insert_with(|| Box::pin(sleep(timeout))).poll_unpin(cx));
            self.connection.timed_out();
            Poll::Ready(Ok(()))
        })
        .await
    }

    /// Takes the buffer for each attempt and releases it when there is nothing to read, so that an idle connection
    /// holds none.
    fn poll_read(&mut self, cx: &mut Context<'_>, wanted: usize) -> Poll<io::Result<()>> {
        let (input, _) = self.connection.buffers();
        let Poll::Ready(count) = self.socket.stream.poll_read(cx, &mut input.reserve(wanted).limit(wanted))? else {
            input.compact();
            return Poll::Pending;
        };
        self.socket.unthrottled_bytes = count;
        if !self.connection.is_closing() {
            self.socket.throttle.charge(count);
        }
        self.connection.received(count, &self.socket);
        Poll::Ready(Ok(()))
    }

    fn poll_write(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let written = ready!(self.socket.stream.poll_write(cx, self.connection.buffers().1))?;
        self.connection.wrote(written);
        Poll::Ready(Ok(()))
    }

    /// Writes replies to the socket as far as its buffer has space.
    fn write_now(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        while self.connection.buffers().1.has_remaining() && self.poll_write(cx)?.is_ready() {}
        self.flush(cx)
    }

    /// Sends what TLS has buffered, as far as the socket has space. The task is woken when it has more.
    fn flush(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        if self.socket.stream.is_unflushed() && !self.has_failed {
            _ = self.socket.stream.writer().poll_flush(cx)?;
        }
        Ok(())
    }

    fn start(&mut self, job: Job) {
        let context = self.registration.context.clone();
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
            Job::Compute(id, job) => drop(self.registration.context.compute.spawn_blocking(move || {
                context.engine.poison().guard(job);
                context.engine.answer(id, Reply::OK);
            })),
        }
    }

    fn spawn(&mut self, job: impl Future<Output = ()> + Send + 'static) {
        let jobs = self.jobs.get_or_insert_default();
        while jobs.try_join_next().is_some() {}
        jobs.spawn(self.registration.context.engine.poison().guard_task(job));
    }
}
