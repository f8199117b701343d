//! A client's connection, with or without TLS.

use std::{
    io::{self, IoSlice},
    net::Shutdown,
    os::fd::{AsFd, AsRawFd},
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, Waker},
    time::Duration,
};

use mizuya_session::{Ages, Transport};
use mizuya_store::resp::OutputBuffer;
use nix::{
    libc,
    poll::{PollFd, PollFlags, PollTimeout, poll},
};
use parking_lot::Mutex;
use socket2::SockRef;
use tokio::{
    io::{AsyncRead, AsyncWrite, AsyncWriteExt, ReadBuf},
    net::{
        TcpStream,
        tcp::{OwnedReadHalf, OwnedWriteHalf},
    },
};
use tokio_rustls::server::TlsStream;

pub(crate) enum Stream {
    Plain(TcpStream),
    Tls(Box<TlsStream<TcpStream>>),
}

/// Shared by reader and writer. The halves of `tokio::io::split` would hide the socket from [`Writer::cork`].
type SharedTls = Arc<Mutex<Box<TlsStream<TcpStream>>>>;

pub(super) enum Reader {
    Plain(OwnedReadHalf),
    Tls(SharedTls),
}

pub(super) enum Writer {
    Plain(OwnedWriteHalf),
    Tls {
        writer: SharedTls,
        /// TLS may hold bytes that the socket has not taken.
        is_unflushed: bool,
    },
}

impl Stream {
    pub(super) fn transport(&self) -> Transport {
        match self {
            Self::Plain(_) => Transport::Plain,
            Self::Tls(_) => Transport::Tls,
        }
    }

    pub(super) fn socket(&self) -> &TcpStream {
        match self {
            Self::Plain(socket) => socket,
            Self::Tls(stream) => stream.get_ref().0,
        }
    }

    pub(super) fn into_split(self) -> (Reader, Writer) {
        match self {
            Self::Plain(socket) => {
                let (reader, writer) = socket.into_split();
                (Reader::Plain(reader), Writer::Plain(writer))
            }
            Self::Tls(stream) => {
                let writer = Arc::new(Mutex::new(stream));
                (Reader::Tls(writer.clone()), Writer::Tls { writer, is_unflushed: false })
            }
        }
    }
}

impl AsyncRead for Reader {
    #[inline]
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Plain(reader) => Pin::new(reader).poll_read(context, buffer),
            Self::Tls(reader) => Pin::new(&mut *reader.lock()).poll_read(context, buffer),
        }
    }
}

impl Writer {
    /// Writes as much as possible without blocking, or fails with `WouldBlock`.
    #[inline]
    pub(super) fn try_write(&mut self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        match self {
            // A plain write is faster than a vectored write of one slice.
            Self::Plain(writer) => match slices {
                [one] => writer.try_write(one),
                _ => writer.try_write_vectored(slices),
            },
            Self::Tls { .. } => {
                now(Pin::new(self).poll_write_vectored(&mut Context::from_waker(Waker::noop()), slices))
            }
        }
    }

    /// Flushes buffered TLS data to the socket without blocking.
    #[inline]
    pub(super) fn try_flush(&mut self) -> io::Result<()> {
        if !self.is_unflushed() {
            return Ok(());
        }
        match now(Pin::new(self).poll_flush(&mut Context::from_waker(Waker::noop()))) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(()),
            result => result,
        }
    }

    /// Writes part of the output, or flushes buffered TLS data if there is no output. Returns the bytes consumed from
    /// the output.
    pub(super) async fn send(&mut self, output: Option<&mut OutputBuffer>) -> io::Result<Option<usize>> {
        match output {
            Some(output) => self.write_buf(output).await.map(Some),
            None => self.flush().await.map(|()| None),
        }
    }

    /// Whether [`Writer::send`] has something to do without output.
    #[inline]
    pub(super) fn is_unflushed(&self) -> bool {
        matches!(self, Self::Tls { is_unflushed: true, .. })
    }

    /// Ends the stream without sending what TLS has buffered. Nothing may be written afterwards.
    pub(super) fn abort(&mut self) {
        // Fails if the connection is already reset.
        let _ = match self {
            Self::Plain(writer) => SockRef::from(writer.as_ref()).shutdown(Shutdown::Write),
            Self::Tls { writer, is_unflushed } => {
                *is_unflushed = false;
                SockRef::from(writer.lock().get_ref().0).shutdown(Shutdown::Write)
            }
        };
    }

    /// Whether the connection is plaintext. TLS must send `close_notify` before closing.
    pub(super) fn is_plain(&self) -> bool {
        matches!(self, Self::Plain(_))
    }

    fn with_socket<T>(&self, ask: impl FnOnce(&TcpStream) -> T) -> T {
        match self {
            Self::Plain(writer) => ask(writer.as_ref()),
            Self::Tls { writer, .. } => ask(writer.lock().get_ref().0),
        }
    }

    pub(super) fn is_closed_by_client(&self) -> bool {
        #[cfg(target_os = "linux")]
        const CLOSED: PollFlags = PollFlags::from_bits_retain(libc::POLLRDHUP);
        #[cfg(not(target_os = "linux"))]
        const CLOSED: PollFlags = PollFlags::POLLHUP;
        self.with_socket(|socket| poll(&mut [PollFd::new(socket.as_fd(), CLOSED)], PollTimeout::ZERO) == Ok(1))
    }

    pub(super) fn ages(&self) -> Option<Ages> {
        let ages = self.with_socket(ages)?;
        // With TLS, the last data may be the `close_notify` of a client that has waited.
        Some(Ages { close: ages.close.filter(|_| self.is_plain()), ..ages })
    }

    pub(super) fn unread_bytes(&self) -> usize {
        const TLS_RECORD: usize = 16 << 10;
        let is_decrypted = matches!(self, Self::Tls { writer, .. } if !writer.lock().get_ref().1.wants_read());
        self.with_socket(|socket| queued_bytes(socket, Queue::Unread)) + if is_decrypted { TLS_RECORD } else { 0 }
    }

    pub(super) fn unacknowledged_bytes(&self) -> usize {
        self.with_socket(|socket| queued_bytes(socket, Queue::Unacknowledged))
    }

    /// Sets `TCP_CORK`, so that the kernel sends the last writes, including TLS's `close_notify`, together with the
    /// FIN.
    #[cfg(target_os = "linux")]
    pub(super) fn cork(&self) -> io::Result<()> {
        self.with_socket(|socket| SockRef::from(socket).set_tcp_cork(true))
    }

    #[cfg(not(target_os = "linux"))]
    pub(super) fn cork(&self) -> io::Result<()> {
        Ok(())
    }
}

#[derive(Clone, Copy)]
enum Queue {
    Unread,
    Unacknowledged,
}

/// Returns 0 on systems whose sockets lack the request.
#[allow(unsafe_code)] // neither nix nor socket2 wraps these requests
fn queued_bytes(socket: &impl AsRawFd, queue: Queue) -> usize {
    let request = match queue {
        Queue::Unread => libc::FIONREAD,
        Queue::Unacknowledged => libc::TIOCOUTQ,
    };
    let mut bytes: libc::c_int = 0;
    // SAFETY: Both requests write one `c_int`, or nothing if they fail.
    unsafe { libc::ioctl(socket.as_raw_fd(), request, &raw mut bytes) };
    usize::try_from(bytes).unwrap_or(0)
}

#[cfg(target_os = "linux")]
#[allow(unsafe_code)] // neither nix nor socket2 wraps this option
pub(super) fn ages(socket: &impl AsRawFd) -> Option<Ages> {
    const CLOSE_WAIT: u8 = 8;
    let mut length = size_of::<libc::tcp_info>() as libc::socklen_t;
    // SAFETY: `tcp_info` consists of integers, and the kernel writes at most `length` bytes of it.
    let (result, info) = unsafe {
        let mut info: libc::tcp_info = std::mem::zeroed();
        let fd = socket.as_raw_fd();
        (libc::getsockopt(fd, libc::IPPROTO_TCP, libc::TCP_INFO, (&raw mut info).cast(), &raw mut length), info)
    };
    // Every segment is an acknowledgement, including the FIN.
    let age = |millis: u32| Duration::from_millis(millis.into());
    let close = (info.tcpi_state == CLOSE_WAIT).then(|| age(info.tcpi_last_ack_recv));
    (result == 0).then(|| Ages { data: age(info.tcpi_last_data_recv), sent: age(info.tcpi_last_data_sent), close })
}

#[cfg(not(target_os = "linux"))]
pub(super) fn ages(_: &impl AsRawFd) -> Option<Ages> {
    None
}

/// Converts `Poll::Pending` into a `WouldBlock` error.
fn now<T>(result: Poll<io::Result<T>>) -> io::Result<T> {
    match result {
        Poll::Ready(result) => result,
        Poll::Pending => Err(io::ErrorKind::WouldBlock.into()),
    }
}

impl AsyncWrite for Writer {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Self::Plain(writer) => Pin::new(writer).poll_write_vectored(context, slices),
            Self::Tls { writer, is_unflushed } => {
                *is_unflushed = true;
                Pin::new(&mut *writer.lock()).poll_write_vectored(context, slices)
            }
        }
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Plain(writer) => Pin::new(writer).poll_flush(context),
            Self::Tls { writer, is_unflushed } => {
                let flushed = Pin::new(&mut *writer.lock()).poll_flush(context);
                *is_unflushed = flushed.is_pending();
                flushed
            }
        }
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Plain(writer) => Pin::new(writer).poll_shutdown(context),
            Self::Tls { writer, .. } => Pin::new(&mut *writer.lock()).poll_shutdown(context),
        }
    }
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use std::{
        io::Write,
        net::{TcpListener, TcpStream},
    };

    use super::{Duration, Queue, ages, queued_bytes};

    #[test]
    fn bytes_beyond_the_window_of_a_peer_that_does_not_read_are_unacknowledged() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let mut socket = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        assert_eq!(queued_bytes(&socket, Queue::Unacknowledged), 0);
        socket.set_nonblocking(true).unwrap();
        while socket.write(&[0; 4096]).is_ok() {}
        assert!(queued_bytes(&socket, Queue::Unacknowledged) > 0);
    }

    #[test]
    fn the_kernel_knows_that_a_client_has_waited_before_it_closed() {
        const WAIT: Duration = Duration::from_millis(200);
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let mut client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let (socket, _) = listener.accept().unwrap();
        client.write_all(b"PING").unwrap();
        std::thread::sleep(WAIT);
        drop(client);
        let ages = mizuya_testkit::wait_until("the FIN arrives", || ages(&socket).unwrap(), |it| it.close.is_some());
        assert!(ages.data >= ages.close.unwrap() + WAIT / 2);
        assert_eq!(queued_bytes(&socket, Queue::Unread), 4);
    }
}
