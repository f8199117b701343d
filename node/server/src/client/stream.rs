//! A client's connection, with or without TLS.

use std::{
    io::{self, IoSlice},
    net::Shutdown,
    os::fd::AsRawFd,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, Waker},
};

use mizuya_store::resp::OutputBuffer;
use nix::libc;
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

/// Whether a connection is encrypted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Transport {
    Plain,
    Tls,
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

    /// Returns the written bytes that the client's kernel has not acknowledged.
    pub(super) fn unacknowledged_bytes(&self) -> usize {
        match self {
            Self::Plain(writer) => unacknowledged_bytes(writer.as_ref()),
            Self::Tls { writer, .. } => unacknowledged_bytes(writer.lock().get_ref().0),
        }
    }

    /// Sets `TCP_CORK`, so that the kernel sends the last writes, including TLS's `close_notify`, together with the
    /// FIN.
    #[cfg(target_os = "linux")]
    pub(super) fn cork(&self) -> io::Result<()> {
        match self {
            Self::Plain(writer) => SockRef::from(writer.as_ref()).set_tcp_cork(true),
            Self::Tls { writer, .. } => SockRef::from(writer.lock().get_ref().0).set_tcp_cork(true),
        }
    }
}

/// Returns 0 on systems whose sockets lack `TIOCOUTQ`.
#[allow(unsafe_code)] // neither nix nor socket2 wraps this request
fn unacknowledged_bytes(socket: &impl AsRawFd) -> usize {
    let mut bytes: libc::c_int = 0;
    // SAFETY: The request writes one `c_int`, or nothing if it fails.
    unsafe { libc::ioctl(socket.as_raw_fd(), libc::TIOCOUTQ, &raw mut bytes) };
    usize::try_from(bytes).unwrap_or(0)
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

    use super::unacknowledged_bytes;

    #[test]
    fn bytes_beyond_the_window_of_a_peer_that_does_not_read_are_unacknowledged() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let mut socket = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        assert_eq!(unacknowledged_bytes(&socket), 0);
        socket.set_nonblocking(true).unwrap();
        while socket.write(&[0; 4096]).is_ok() {}
        assert!(unacknowledged_bytes(&socket) > 0);
    }
}
