//! A client's connection, with or without TLS.

use std::{
    io::{self, IoSlice},
    os::fd::{AsFd, AsRawFd},
    pin::{Pin, pin},
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};

use bytes::{Buf, BufMut};
use mizuya_session::{Ages, READ_BYTES, Socket, Transport};
use mizuya_store::resp::OutputBuffer;
use nix::{
    libc,
    poll::{PollFd, PollFlags, PollTimeout, poll},
};
use tokio::{
    io::{AsyncReadExt, AsyncWrite},
    net::TcpStream,
};
use tokio_rustls::server::TlsStream;

use crate::{login_budget::MeteredSocket, memory::read_throttle::ReadThrottle};

/// Maximum number of buffers in one vectored write.
const MAX_SLICES: usize = 64;

pub(crate) enum Stream {
    Plain(MeteredSocket),
    Tls(Box<TlsStream<MeteredSocket>>),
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
            Self::Plain(socket) => socket.tcp(),
            Self::Tls(stream) => stream.get_ref().0.tcp(),
        }
    }

    /// Takes the connection out of the login budget.
    pub(crate) fn trust(&mut self) {
        match self {
            Self::Plain(socket) => socket.trust(),
            Self::Tls(stream) => stream.get_mut().0.trust(),
        }
    }

    #[inline]
    pub(super) fn writer(&mut self) -> Pin<&mut (dyn AsyncWrite + Send + Unpin)> {
        match self {
            Self::Plain(socket) => Pin::new(socket),
            Self::Tls(stream) => Pin::new(stream),
        }
    }

    #[inline]
    pub(super) fn poll_read(&mut self, cx: &mut Context<'_>, buffer: &mut impl BufMut) -> Poll<io::Result<usize>> {
        match self {
            Self::Plain(socket) => pin!(socket.read_buf(buffer)).poll(cx),
            Self::Tls(stream) => pin!(stream.read_buf(buffer)).poll(cx),
        }
    }

    /// Takes bytes from the front of `output`, which must have some, and returns their number.
    #[inline]
    pub(super) fn poll_write(&mut self, cx: &mut Context<'_>, output: &mut OutputBuffer) -> Poll<io::Result<usize>> {
        // A plain write is faster than a vectored write of one slice.
        let written = ready!(if output.is_one_chunk() {
            self.writer().poll_write(cx, output.chunk())
        } else {
            let mut slices = [IoSlice::new(&[]); MAX_SLICES];
            let count = output.chunks_vectored(&mut slices);
            self.writer().poll_write_vectored(cx, &slices[..count])
        })?;
        output.advance(written);
        Poll::Ready(if written == 0 { Err(io::ErrorKind::WriteZero.into()) } else { Ok(written) })
    }

    /// Whether TLS holds bytes that the socket has not taken.
    #[inline]
    pub(super) fn is_unflushed(&self) -> bool {
        matches!(self, Self::Tls(stream) if stream.get_ref().1.wants_write())
    }

    /// Sets `TCP_CORK`, so that the kernel sends the last writes, including TLS's `close_notify`, together with the
    /// FIN.
    pub(super) fn cork(&self) -> io::Result<()> {
        #[cfg(target_os = "linux")]
        socket2::SockRef::from(self.socket()).set_tcp_cork(true)?;
        Ok(())
    }
}

/// A client's stream, as its connection sees it.
pub(super) struct ClientSocket {
    pub(super) stream: Stream,
    pub(super) throttle: Arc<ReadThrottle>,
    /// Bytes of the last read for which the connection has not waited at the throttle.
    pub(super) unthrottled_bytes: usize,
}

impl Socket for ClientSocket {
    fn is_closed_by_client(&self) -> bool {
        #[cfg(target_os = "linux")]
        const CLOSED: PollFlags = PollFlags::from_bits_retain(libc::POLLRDHUP);
        #[cfg(not(target_os = "linux"))]
        const CLOSED: PollFlags = PollFlags::POLLHUP;
        poll(&mut [PollFd::new(self.stream.socket().as_fd(), CLOSED)], PollTimeout::ZERO) == Ok(1)
    }

    fn ages(&self) -> Option<Ages> {
        let ages = ages(self.stream.socket())?;
        // With TLS, the last data may be the `close_notify` of a client that has waited.
        Some(Ages { close: ages.close.filter(|_| self.stream.transport() == Transport::Plain), ..ages })
    }

    fn unread_bytes(&self) -> usize {
        const TLS_RECORD: usize = 16 << 10;
        let is_decrypted = matches!(&self.stream, Stream::Tls(stream) if !stream.get_ref().1.wants_read());
        queued_bytes(self.stream.socket(), Queue::Unread) + if is_decrypted { TLS_RECORD } else { 0 }
    }

    fn unacknowledged_bytes(&self) -> usize {
        queued_bytes(self.stream.socket(), Queue::Unacknowledged)
    }

    /// The throttle applies to large reads after a read that returned data.
    #[inline]
    fn is_throttled(&self, wanted: usize) -> bool {
        let is_large = wanted.max(self.unthrottled_bytes) >= *READ_BYTES.end();
        self.unthrottled_bytes > 0 && is_large && self.throttle.is_on()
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
