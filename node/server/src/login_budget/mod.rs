//! One memory budget for all connections that have not logged in, on the client port, the peer port and the ports of
//! origins. Anybody can open such a connection, so its memory must not grow with their number.
//!
//! A connection is charged for its state and for each byte that its [`MeteredSocket`] transfers, because TLS, the
//! parser or the kernel may still hold that byte. When the budget is full, the oldest connection is closed. Those that
//! take more than a login needs go first.
//!
//! A reconnect storm would fill the budget with clients that are about to log in. So the client port
//! [stops accepting](LoginBudget::until_accepting) while many logins are in progress, and the rest waits in the listen
//! backlog.

mod socket;

use std::{
    collections::BTreeMap,
    io,
    sync::Arc,
    task::{Context, Poll, Waker},
    time::{Duration, Instant},
};

use mizuya_limits::{Pool, Reservation};
use parking_lot::Mutex;
use tokio::time::sleep;

pub(crate) use self::socket::MeteredSocket;

const BUDGET: usize = 16 << 20;
/// The charge for a connection's task and session.
const CONNECTION_BYTES: usize = 2 << 10;
/// The charge for the state of TLS.
pub(crate) const TLS_BYTES: usize = 6 << 10;
/// The charge for a connection that only gets an error, which covers the buffers of HTTP and of the kernel.
pub(crate) const REFUSAL_BYTES: usize = 256 << 10;
/// No ordinary login is charged more, even with certificates on both sides.
const LOGIN_BYTES: usize = 32 << 10;
/// A closed connection frees its memory only when its thread runs it. While more than this waits to be freed, no other
/// connection may grow.
const MAX_CLOSING_BYTES: usize = BUDGET / 4;

/// So many logins fit into the budget. With TLS, one is usually charged 10 to 20 KiB.
const MAX_LOGINS: usize = 800;
/// An older connection no longer counts as a login in progress, or idle ones would stop the port.
const LOGIN_TIME: Duration = Duration::from_secs(3);
const ACCEPT_RETRY: Duration = Duration::from_millis(5);

#[derive(Default)]
pub(crate) struct LoginBudget {
    ledger: Mutex<Ledger>,
    /// Counts the logins that wait for the node's CPU. Unlike idle ones, they delay further ones however old they are.
    queued: Pool,
}

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct LoginCounts {
    pub(crate) bytes: u64,
    pub(crate) closed: u64,
}

impl LoginBudget {
    /// Waits until the client port may accept another connection.
    pub(crate) async fn until_accepting(&self) {
        while !self.is_accepting(Instant::now()) {
            sleep(ACCEPT_RETRY).await;
        }
    }

    fn is_accepting(&self, now: Instant) -> bool {
        let mut ledger = self.ledger.lock();
        while let Some(oldest) = ledger.logins.first_entry().filter(|login| *login.get() + LOGIN_TIME <= now) {
            oldest.remove();
        }
        ledger.logins.len() + self.queued.reserved() < MAX_LOGINS && ledger.closing_bytes <= MAX_CLOSING_BYTES
    }

    /// Counts a login as waiting for the node's CPU, until the result is dropped.
    pub(crate) fn count_queued(&self) -> Reservation {
        self.queued.count(1)
    }

    pub(crate) fn counts(&self) -> LoginCounts {
        let ledger = self.ledger.lock();
        LoginCounts { bytes: (ledger.open_bytes + ledger.closing_bytes) as u64, closed: ledger.closed }
    }
}

/// Sorts the connections in the order in which they are closed.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    is_ordinary: bool,
    number: u64,
}

#[derive(Default)]
struct Holder {
    bytes: usize,
    waker: Option<Waker>,
}

#[derive(Default)]
struct Ledger {
    open: BTreeMap<Rank, Holder>,
    open_bytes: usize,
    /// The charges of closed connections whose tickets still exist.
    closing_bytes: usize,
    /// The connections that wait for `closing_bytes` to fall.
    paused: Vec<Waker>,
    /// When each ordinary connection to the client port was accepted, by its number.
    logins: BTreeMap<u64, Instant>,
    next_number: u64,
    closed: u64,
}

impl Ledger {
    fn close_until_within_budget(&mut self) {
        while self.open_bytes > BUDGET
            && let Some((rank, Holder { bytes, waker })) = self.open.pop_first()
        {
            self.logins.remove(&rank.number);
            self.open_bytes -= bytes;
            self.closing_bytes += bytes;
            self.closed += 1;
            if let Some(waker) = waker {
                waker.wake();
            }
        }
    }
}

/// One connection's share of the budget, which is released when this is dropped.
struct Ticket {
    budget: Arc<LoginBudget>,
    rank: Rank,
    bytes: usize,
}

impl Ticket {
    fn new(budget: Arc<LoginBudget>) -> Self {
        let mut ledger = budget.ledger.lock();
        let rank = Rank { is_ordinary: true, number: ledger.next_number };
        ledger.next_number += 1;
        ledger.open.insert(rank, Holder::default());
        drop(ledger);
        let mut ticket = Self { budget, rank, bytes: 0 };
        ticket.charge(CONNECTION_BYTES);
        ticket
    }

    fn count_as_login(&self, now: Instant) {
        self.budget.ledger.lock().logins.insert(self.rank.number, now);
    }

    /// Adds to the connection's charge. This may close any connection, including this one.
    fn charge(&mut self, bytes: usize) {
        self.bytes += bytes;
        let mut ledger = self.budget.ledger.lock();
        let Some(holder) = ledger.open.remove(&self.rank) else {
            ledger.closing_bytes += bytes;
            return;
        };
        if self.bytes > LOGIN_BYTES {
            self.rank.is_ordinary = false;
            ledger.logins.remove(&self.rank.number);
        }
        ledger.open.insert(self.rank, Holder { bytes: self.bytes, ..holder });
        ledger.open_bytes += bytes;
        ledger.close_until_within_budget();
    }

    /// Returns whether the connection may read or write now. The task is woken when the connection is closed.
    fn poll_ready(&self, context: &Context<'_>) -> Poll<io::Result<()>> {
        let mut ledger = self.budget.ledger.lock();
        let Some(holder) = ledger.open.get_mut(&self.rank) else {
            let reason = "connections that have not logged in take too much memory";
            return Poll::Ready(Err(io::Error::new(io::ErrorKind::ConnectionAborted, reason)));
        };
        holder.waker = Some(context.waker().clone());
        if ledger.closing_bytes > MAX_CLOSING_BYTES {
            ledger.paused.push(context.waker().clone());
            return Poll::Pending;
        }
        Poll::Ready(Ok(()))
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        let mut ledger = self.budget.ledger.lock();
        ledger.logins.remove(&self.rank.number);
        if ledger.open.remove(&self.rank).is_some() {
            ledger.open_bytes -= self.bytes;
            return;
        }
        ledger.closing_bytes -= self.bytes;
        if ledger.closing_bytes <= MAX_CLOSING_BYTES {
            std::mem::take(&mut ledger.paused).into_iter().for_each(Waker::wake);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{
        sync::atomic::{AtomicBool, Ordering},
        task::Wake,
    };

    use super::*;

    #[derive(Default)]
    struct Task(AtomicBool);

    impl Wake for Task {
        fn wake(self: Arc<Self>) {
            self.0.store(true, Ordering::Relaxed);
        }
    }

    fn ticket(budget: &Arc<LoginBudget>, bytes: usize) -> Ticket {
        let mut ticket = Ticket::new(budget.clone());
        ticket.charge(bytes - CONNECTION_BYTES);
        ticket
    }

    fn is_closed(ticket: &Ticket) -> bool {
        matches!(ticket.poll_ready(&Context::from_waker(Waker::noop())), Poll::Ready(Err(_)))
    }

    #[test]
    fn a_full_budget_closes_the_oldest_large_connection_and_then_the_oldest_ordinary_one() {
        let budget = Arc::default();
        let oldest = ticket(&budget, LOGIN_BYTES);
        let large = [(); 2].map(|()| ticket(&budget, LOGIN_BYTES + 1));
        let mut others = Vec::new();
        for (closed, expected) in [(1, [false, true, false]), (2, [false, true, true]), (3, [true; 3])] {
            while budget.counts().closed < closed {
                others.push(ticket(&budget, CONNECTION_BYTES));
            }
            assert_eq!([&oldest, &large[0], &large[1]].map(is_closed), expected);
        }
        assert!(!others.iter().any(is_closed));
        drop((oldest, large, others));
        assert_eq!(budget.counts().bytes, 0);
    }

    #[test]
    fn nothing_grows_until_the_closed_connections_have_freed_their_memory() {
        let budget = Arc::default();
        let tasks = [(); 2].map(|()| Arc::<Task>::default());
        let poll = |ticket: &Ticket, task: usize| ticket.poll_ready(&Context::from_waker(&tasks[task].clone().into()));
        let old = ticket(&budget, BUDGET);
        assert!(poll(&old, 0).is_ready());
        let new = ticket(&budget, CONNECTION_BYTES);
        assert!(tasks[0].0.load(Ordering::Relaxed) && is_closed(&old));
        assert!(poll(&new, 1).is_pending() && !budget.is_accepting(Instant::now()));
        drop(old);
        assert!(tasks[1].0.load(Ordering::Relaxed));
        assert!(matches!(poll(&new, 1), Poll::Ready(Ok(()))));
    }

    #[test]
    fn only_young_and_ordinary_connections_of_the_client_port_delay_further_ones() {
        let budget = Arc::<LoginBudget>::default();
        let now = Instant::now();
        let is_accepting = |at| budget.is_accepting(at);
        let mut tickets: Vec<_> = (0..MAX_LOGINS + 2).map(|_| ticket(&budget, CONNECTION_BYTES)).collect();
        assert!(is_accepting(now));
        for ticket in &tickets {
            ticket.count_as_login(now);
        }
        tickets.pop();
        tickets[0].charge(LOGIN_BYTES);
        assert!(!is_accepting(now));
        tickets[1].charge(LOGIN_BYTES);
        assert!(is_accepting(now));
        let last = ticket(&budget, CONNECTION_BYTES);
        last.count_as_login(now);
        assert!(!is_accepting(now) && is_accepting(now + LOGIN_TIME));
    }

    #[test]
    fn logins_that_wait_for_the_node_delay_further_ones_until_their_turn() {
        let budget = LoginBudget::default();
        let later = Instant::now() + 10 * LOGIN_TIME;
        let mut queued: Vec<_> = (0..MAX_LOGINS).map(|_| budget.count_queued()).collect();
        assert!(!budget.is_accepting(later));
        queued.pop();
        assert!(budget.is_accepting(later));
    }
}
