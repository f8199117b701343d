//! Accounts for the memory that connections hold for their clients: unread replies, unanswered commands and watched
//! keys.
//!
//! Each kind has a [share](Room::share) of the node's [`Room`]. While the share or the room is full, each connection
//! may hold only a little, so backpressure slows the slow client and not the others.
//!
//! Commands are counted as their bytes arrive, not by their announced length. A connection may hold as many bytes as
//! remain free, so a few clients never take everything: one alone gets half, and three get a quarter each, leaving a
//! quarter. One connection at a time may overdraw the pool. A client that holds memory that others wait for must keep
//! sending or reading, or it is disconnected.

use std::{
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    task::{Context, Poll, Waker},
    time::Duration,
};

use mizuya_cluster::Shedding;
use mizuya_limits::{Overdraft, Pool, Reservation, Room};
use mizuya_store::{clock::Millis, commands::request::LONG_REQUEST, entries::MIN_SHARED_VALUE, mutant};

use crate::long_reads::LongReads;

/// Smaller changes are not charged, so that small connections don't contend on the account.
const STEP: usize = 16 << 10;
/// Limit on one client's unread replies, above which its commands are paused: normally, and while their share is full.
/// It is generous, because some clients send a long pipeline before they read.
pub const MAX_UNREAD: usize = 8 << 20;
const MAX_UNREAD_WHEN_FULL: usize = 64 << 10;
/// A request counts this much besides its own bytes, because its primary copies a shorter value into the reply.
pub(crate) const REQUEST_CHARGE: usize = MIN_SHARED_VALUE;
/// Limit on one client's unanswered requests: normally, so that no command follows a long one, and while their share is
/// full. The latter is small, because one member may hold requests from the clients of all others.
const MAX_SENT: usize = LONG_REQUEST;
const MAX_SENT_WHEN_FULL: usize = 4 * REQUEST_CHARGE;
/// The most unanswered requests that one connection can have.
pub const MAX_IN_FLIGHT: usize = MAX_SENT / REQUEST_CHARGE;
/// Minimum and maximum number of bytes to fetch at a time from a reply that another member holds.
const WINDOW: (usize, usize) = (16 << 10, 256 << 10);
/// Bytes of commands that every connection may hold without a reservation: normally, and the minimum and maximum while
/// the room is full.
pub(crate) const SMALL_COMMAND: usize = 64 << 10;
const SMALL_COMMAND_WHEN_FULL: (usize, usize) = (256, 4 << 10);
/// Bytes of watched keys that every connection may hold without a reservation.
const SMALL_WATCH: usize = 1 << 10;
/// How long a client with a reservation may stall. Each 256 KiB that it sends or reads earns another second.
const MAX_STALL: Duration = Duration::from_secs(10);
const SLOWEST: usize = 256 << 10;

/// The memory of one kind that all connections hold together.
#[derive(Default)]
pub(crate) struct Account {
    bytes: AtomicUsize,
}

impl Account {
    /// Updates a connection's charge to `now` bytes. `charged` is its previous charge, capped at 4 GiB.
    #[inline]
    pub(crate) fn charge(&self, charged: &mut u32, now: usize) {
        let now = u32::try_from(now).unwrap_or(u32::MAX);
        if now.abs_diff(*charged) as usize >= STEP || (now == 0 && *charged > 0) {
            self.add((now as usize).wrapping_sub(*charged as usize));
            *charged = now;
        }
    }

    /// Charges memory that several connections share.
    pub(crate) fn add(&self, bytes: usize) {
        self.bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    pub(crate) fn subtract(&self, bytes: usize) {
        self.bytes.fetch_sub(bytes, Ordering::Relaxed);
    }

    #[inline]
    fn bytes(&self) -> usize {
        self.bytes.load(Ordering::Relaxed)
    }
}

/// The accounts of replies and commands.
#[derive(Default)]
pub struct ClientMemory {
    pub(crate) replies: Account,
    /// Unanswered requests. Other members may keep them until they can be executed.
    pub(crate) requests: Account,
    pub(crate) room: Arc<Room>,
    pub(crate) modest_reads: Arc<LongReads>,
    pub(crate) long_reads: Arc<LongReads>,
    /// Bytes received and not yet answered.
    received: Pool,
    /// The same with the overdraft, but without commands that wait for the node to evict.
    in_transit: Pool,
    /// Counts the connections that wait for `received`.
    waiting: Pool,
    watched: Pool,
}

impl ClientMemory {
    pub fn new(room: Arc<Room>) -> Self {
        Self { room, ..Self::default() }
    }

    /// Returns the bytes of the long commands that are arriving or unanswered.
    pub fn command_bytes(&self) -> usize {
        self.in_transit.reserved()
    }

    /// Returns the bytes of unread replies.
    pub fn reply_bytes(&self) -> usize {
        self.replies.bytes()
    }

    pub(crate) fn requests_within_share(&self) -> usize {
        self.requests.bytes().min(self.room.share())
    }

    /// Whether unread replies take their whole share.
    pub(crate) fn are_replies_at_limit(&self) -> bool {
        self.replies.bytes() >= self.room.share()
    }

    /// Whether clients that stall should give up their memory, because long reads wait for it.
    pub fn are_long_reads_stuck(&self, now: Millis) -> bool {
        self.long_reads.is_stuck(now) || self.modest_reads.is_stuck(now)
    }

    /// Returns the bytes of unread replies at which a connection stops executing commands.
    #[inline]
    pub(crate) fn max_unread(&self) -> usize {
        // Otherwise pipelines of short reads would take each byte that the line waits for.
        let is_full = self.replies.bytes() >= self.room.share_for_new_work() || self.long_reads.has_line();
        if is_full { MAX_UNREAD_WHEN_FULL } else { MAX_UNREAD }
    }

    /// Returns the bytes of unanswered requests at which a connection stops executing commands.
    #[inline]
    pub(crate) fn max_sent(&self) -> usize {
        if self.requests.bytes() >= self.room.share_for_new_work() { MAX_SENT_WHEN_FULL } else { MAX_SENT }
    }

    /// Returns the bytes of commands that a connection may hold without a reservation, and read besides. In a full
    /// room, that adds up to a share for all connections.
    #[inline]
    pub(crate) fn small_input(&self, connections: impl FnOnce() -> u64) -> usize {
        let (least, most) = SMALL_COMMAND_WHEN_FULL;
        let divided = || self.room.share() / 2 / connections().max(1) as usize;
        if self.room.is_full() { divided().clamp(least, most) } else { SMALL_COMMAND }
    }

    /// Lengthens an interval while many connections wait, whose polls would starve the work that frees memory.
    #[cold]
    pub(crate) fn poll_interval(&self, least: Duration) -> Duration {
        const PER_CONNECTION: Duration = Duration::from_micros(50);
        least.max(PER_CONNECTION * self.waiting.reserved() as u32)
    }

    /// Returns the bytes that long reads may take without any room. Stalled clients may keep no more than that, or
    /// they would stop all long reads.
    pub(crate) fn least_for_long_reads(&self) -> usize {
        self.room.share() / 2
    }

    /// Returns the limit on one connection's queued pushes, so that a subscriber that doesn't read can't fill the
    /// share.
    pub(crate) fn push_limit(&self) -> usize {
        self.max_unread().min(self.room.share() / 2)
    }

    /// Returns how many bytes of a long reply to fetch at a time from the member that buffers it. `reserved`
    /// bytes are the connection's already.
    pub(crate) fn window(&self, reserved: usize) -> usize {
        // With more, the other member would take a slow reader for one that has stalled.
        let reserved = reserved.min(MAX_UNREAD_WHEN_FULL);
        let free = self.room.share().saturating_sub(self.reply_bytes()).min(self.room.free());
        (free / 64).max(reserved).clamp(WINDOW.0, WINDOW.1)
    }

    /// Returns an empty reservation for [`ClientMemory::try_watch`].
    pub(crate) fn watch_reservation(&self) -> Reservation {
        self.watched.empty()
    }

    /// Tries to grow a reservation for `bytes` of watched keys. Waiting wouldn't help: a client may watch forever.
    pub(crate) fn try_watch(&self, reservation: &mut Reservation, bytes: usize) -> bool {
        reservation.try_grow(bytes.saturating_sub(SMALL_WATCH), self.room.share())
    }
}

/// Memory reserved for a connection's commands beyond [`ClientMemory::small_input`]. Released on drop.
pub(crate) struct InputReservation {
    memory: Arc<ClientMemory>,
    reserved: Reservation,
    in_transit: Reservation,
    /// The deadline for the client to make progress.
    until: Millis,
    waiting: Option<Waiting>,
    /// Since when a copy of the commands would not have fit into the process.
    without_room: Option<Millis>,
}

/// A connection's place in the queue for the overdraft.
struct Waiting {
    _counted: Reservation,
    overdraft: Pin<Box<dyn Future<Output = Overdraft> + Send + Sync>>,
}

impl InputReservation {
    pub(crate) fn new(memory: &Arc<ClientMemory>, now: Millis) -> Self {
        let [reserved, in_transit] = [&memory.received, &memory.in_transit].map(Pool::empty);
        Self { reserved, in_transit, memory: memory.clone(), until: now + MAX_STALL, waiting: None, without_room: None }
    }

    /// Tries to grow the reservation to `bytes` in total, without waiting.
    fn try_grow(&mut self, bytes: usize) -> bool {
        self.reserved.try_grow(bytes, self.memory.room.share_for_new_work().saturating_sub(bytes))
    }

    /// Grows the reservation to `bytes` in total, or queues for the pool's overdraft and returns false. `waker` is
    /// woken when the overdraft is free, but not when other memory is. Also returns false unless the bytes would fit
    /// into the process once more, as the copy that executes or replicates them (rule M7, room).
    pub(crate) fn grow(&mut self, bytes: usize, waker: &Waker, now: Millis) -> bool {
        if !self.try_grow(bytes) {
            let waiting = self.waiting.get_or_insert_with(|| {
                let pool = self.memory.received.clone();
                Waiting {
                    _counted: self.memory.waiting.count(1),
                    overdraft: Box::pin(async move { pool.overdraft().await }),
                }
            });
            let Poll::Ready(overdraft) = waiting.overdraft.as_mut().poll(&mut Context::from_waker(waker)) else {
                return false;
            };
            self.reserved.overdraw(overdraft);
        }
        if self.waiting.take().is_some() {
            self.reset_stall_timer(now);
        }
        let fits = self.memory.room.fits(bytes) || mutant!("input_leaves_no_room_for_its_copy");
        self.without_room = (!fits).then(|| self.without_room.unwrap_or(now));
        if fits {
            self.in_transit.try_grow(bytes, usize::MAX);
        } else {
            self.in_transit.shrink(0);
        }
        fits
    }

    /// Whether [`InputReservation::grow`] has failed for so long that waiting is unlikely to help.
    pub(crate) fn lacks_room(&self, now: Millis) -> bool {
        self.without_room.is_some_and(|since| now >= since + Shedding::STALL)
    }

    /// Leaves the queue of [`InputReservation::grow`].
    pub(crate) fn stop_waiting(&mut self) {
        self.waiting = None;
    }

    /// Shrinks the reservation to `bytes`.
    pub(crate) fn shrink(&mut self, bytes: usize) {
        self.reserved.shrink(bytes);
        self.in_transit.shrink(bytes);
    }

    /// Extends the deadline after the client has sent or read `bytes`.
    pub(crate) fn on_client_progress(&mut self, bytes: usize, now: Millis) {
        let more = Duration::from_secs(1).mul_f64(bytes as f64 / SLOWEST as f64);
        self.until = (self.until + more).min(now + MAX_STALL);
    }

    /// Restarts the deadline after a delay that the node caused.
    pub(crate) fn reset_stall_timer(&mut self, now: Millis) {
        self.until = now + MAX_STALL;
    }

    /// Returns the deadline by which the client must make progress.
    pub(crate) fn until(&self) -> Millis {
        self.until
    }

    /// Whether other connections wait for memory.
    pub(crate) fn is_wanted(&self) -> bool {
        self.memory.waiting.reserved() > 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Millis = Millis(1000);
    const LIMIT: usize = 4 << 20;

    fn memory() -> Arc<ClientMemory> {
        let memory = ClientMemory::default();
        memory.room.set_share(LIMIT);
        Arc::new(memory)
    }

    #[test]
    fn while_a_share_is_full_each_client_may_hold_only_a_little() {
        let memory = memory();
        let mut one = 0;
        let mut other = 0;
        memory.replies.charge(&mut one, STEP - 1);
        assert_eq!((one, memory.max_unread()), (0, MAX_UNREAD));
        memory.replies.charge(&mut one, LIMIT - STEP);
        memory.replies.charge(&mut other, STEP);
        assert_eq!((memory.max_unread(), memory.window(0)), (MAX_UNREAD_WHEN_FULL, WINDOW.0));
        memory.replies.charge(&mut one, 0);
        assert_eq!((memory.max_unread(), memory.reply_bytes()), (MAX_UNREAD, STEP));
        // Requests that fill their share do not limit replies.
        let mut requests = 0;
        memory.requests.charge(&mut requests, LIMIT);
        assert_eq!((memory.max_sent(), memory.max_unread()), (MAX_SENT_WHEN_FULL, MAX_UNREAD));
        memory.requests.charge(&mut requests, 0);
        assert_eq!(memory.max_sent(), MAX_SENT);
    }

    #[test]
    fn clients_that_stop_in_a_long_command_leave_room_for_others() {
        let memory = memory();
        let share = || InputReservation::new(&memory, NOW);
        let mut one = share();
        let mut other = share();
        let mut third = share();
        assert!(one.try_grow(LIMIT / 2) && !one.try_grow(LIMIT / 2 + 1));
        assert!(other.try_grow(LIMIT / 4) && !other.try_grow(LIMIT / 4 + 1));
        assert!(third.try_grow(LIMIT / 8));
        assert_eq!(memory.received.reserved(), LIMIT / 8 * 7);
        assert!(!third.is_wanted());
        // One connection may always overdraw, and the next waits for it.
        assert!(one.grow(8 * LIMIT, Waker::noop(), NOW) && one.try_grow(9 * LIMIT));
        assert!(!other.grow(LIMIT, Waker::noop(), NOW) && one.is_wanted());
        one.shrink(1);
        assert!(other.grow(LIMIT, Waker::noop(), NOW));
        assert!(!one.is_wanted());
        drop((one, other, third));
        assert_eq!(memory.received.reserved(), 0);
    }

    #[test]
    fn a_client_that_overdraws_from_its_first_byte_lets_others_have_their_turn() {
        let memory = memory();
        let share = || InputReservation::new(&memory, NOW);
        let mut streaming = share();
        assert!(streaming.grow(LIMIT, Waker::noop(), NOW));
        // Each command ends with the beginning of the next one in the buffer.
        for _ in 0..2 {
            streaming.shrink(STEP);
            assert!(streaming.try_grow(LIMIT / 4));
        }
        assert!(share().grow(LIMIT, Waker::noop(), NOW));
    }

    #[test]
    fn a_client_has_to_go_on_at_a_minimum_rate() {
        let mut share = InputReservation::new(&memory(), NOW);
        share.until = NOW;
        share.on_client_progress(SLOWEST, NOW);
        assert_eq!(share.until(), NOW + Duration::from_secs(1));
        share.on_client_progress(100 * SLOWEST, NOW);
        assert_eq!(share.until(), NOW + MAX_STALL);
    }
}
