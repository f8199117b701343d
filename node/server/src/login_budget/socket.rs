//! A socket that charges its traffic to the [`LoginBudget`] until its client has logged in.

use std::{
    future::poll_fn,
    io::{self, IoSlice},
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
    time::Instant,
};

use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::TcpStream,
};

use super::{LoginBudget, Ticket};

/// A buffer for input grows by doubling, so it takes up to twice the bytes that were read.
const CHARGE_PER_READ_BYTE: usize = 2;

/// Reads and writes fail once the budget has closed the connection.
pub(crate) struct MeteredSocket {
    tcp: TcpStream,
    ticket: Option<Box<Ticket>>,
}

impl MeteredSocket {
    pub(crate) fn new(tcp: TcpStream, budget: &Arc<LoginBudget>) -> Self {
        Self { tcp, ticket: Some(Box::new(Ticket::new(budget.clone()))) }
    }

    /// Like [`MeteredSocket::new`], and counts the connection in [`LoginBudget::until_accepting`].
    pub(crate) fn of_client(tcp: TcpStream, budget: &Arc<LoginBudget>) -> Self {
        let ticket = Ticket::new(budget.clone());
        ticket.count_as_login(Instant::now());
        Self { tcp, ticket: Some(Box::new(ticket)) }
    }

    /// Wraps the socket of a known peer, which is never charged.
    pub(crate) fn trusted(tcp: TcpStream) -> Self {
        Self { tcp, ticket: None }
    }

    pub(crate) fn tcp(&self) -> &TcpStream {
        &self.tcp
    }

    /// Charges memory that the connection takes besides its traffic.
    pub(crate) fn charge(&mut self, bytes: usize) {
        if let Some(ticket) = &mut self.ticket {
            ticket.charge(bytes);
        }
    }

    /// Takes the connection out of the budget.
    pub(crate) fn trust(&mut self) {
        self.ticket = None;
    }

    /// Waits for input, and copies it without consuming it.
    pub(crate) async fn peek(&self, into: &mut [u8]) -> io::Result<usize> {
        poll_fn(|context| {
            if let Some(ticket) = &self.ticket {
                ready!(ticket.poll_ready(context))?;
            }
            self.tcp.poll_peek(context, &mut ReadBuf::new(into))
        })
        .await
    }

    /// Runs a read or a write, which returns its number of bytes.
    #[inline]
    fn transfer(
        &mut self,
        context: &mut Context<'_>,
        charge_per_byte: usize,
        transfer: impl FnOnce(Pin<&mut TcpStream>, &mut Context<'_>) -> Poll<io::Result<usize>>,
    ) -> Poll<io::Result<usize>> {
        let Some(ticket) = &mut self.ticket else { return transfer(Pin::new(&mut self.tcp), context) };
        ready!(ticket.poll_ready(context))?;
        let bytes = ready!(transfer(Pin::new(&mut self.tcp), context))?;
        ticket.charge(bytes * charge_per_byte);
        Poll::Ready(Ok(bytes))
    }
}

impl AsyncRead for MeteredSocket {
    #[inline]
    fn poll_read(mut self: Pin<&mut Self>, context: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let before = into.filled().len();
        self.transfer(context, CHARGE_PER_READ_BYTE, |tcp, context| {
            tcp.poll_read(context, into).map_ok(|()| into.filled().len() - before)
        })
        .map_ok(drop)
    }
}

impl AsyncWrite for MeteredSocket {
    #[inline]
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, from: &[u8]) -> Poll<io::Result<usize>> {
        self.transfer(context, 1, |tcp, context| tcp.poll_write(context, from))
    }

    #[inline]
    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        from: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.transfer(context, 1, |tcp, context| tcp.poll_write_vectored(context, from))
    }

    fn is_write_vectored(&self) -> bool {
        self.tcp.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.tcp).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.tcp).poll_shutdown(context)
    }
}
