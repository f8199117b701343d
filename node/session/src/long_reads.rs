//! Admits reads of many values, which their replies may copy, in the order of their arrival (rule M1, long replies).
//!
//! Other members may hold most of such a reply until the client reads it. If they had to make it wait, two replies
//! could each hold at one member what the other needs. So the client's node reserves the whole reply in its own
//! [`Room`] before it asks anyone: the most that it can copy at first, and its real size once that is known.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering::Relaxed},
    },
    task::Waker,
};

use mizuya_cluster::Shedding;
use mizuya_limits::Room;
use mizuya_store::clock::Millis;
use parking_lot::Mutex;

use crate::reply_queue::ReplyQueue;

/// Reads of up to so many values have [`LongReads`] of their own, so that they never wait for far longer ones.
pub(crate) const MODEST_VALUES: usize = 128;

/// The long reads of all connections.
#[derive(Default)]
pub(crate) struct LongReads {
    /// The sum of the readers' reservations.
    held: AtomicUsize,
    /// The waiting connections, by ticket.
    line: Mutex<BTreeMap<u64, Waker>>,
    has_line: AtomicBool,
    /// When the line has formed, or a read has last started from it, in [`Millis`].
    advanced: AtomicU64,
}

impl LongReads {
    pub(crate) fn has_line(&self) -> bool {
        self.has_line.load(Relaxed)
    }

    /// Whether the line has not advanced for as long as a client may stall.
    pub(crate) fn is_stuck(&self, now: Millis) -> bool {
        self.has_line() && now >= Millis(self.advanced.load(Relaxed)) + Shedding::STALL
    }

    /// Whether there is memory for one more read. The replies may take half of the free room, because their bytes
    /// move from node to node, and the pages that they leave are not free at once. They may always take `least` bytes,
    /// because the room may be full of the commands that wait.
    fn fits(&self, room: &Room, least: usize) -> bool {
        self.held.load(Relaxed) < (room.free() / 2).max(least)
    }
}

/// One connection's part of the [`LongReads`], which it gives up when dropped.
pub(crate) struct LongReader {
    all: Arc<LongReads>,
    /// The bytes that the connection's unsent replies have copied, or may still copy.
    held: usize,
    ticket: Option<u64>,
    /// The connection has asked for its turn since [`LongReader::begin_round`].
    has_asked: bool,
}

impl LongReader {
    pub(crate) fn new(all: &Arc<LongReads>) -> Self {
        Self { all: all.clone(), held: 0, ticket: None, has_asked: false }
    }

    /// Takes the reservation along to other reads, and leaves the former line.
    pub(crate) fn move_to(&mut self, all: &Arc<LongReads>) {
        if !Arc::ptr_eq(&self.all, all) {
            let held = self.held;
            *self = Self::new(all);
            self.reserve(held);
        }
    }

    /// Returns true if the connection may start its command. Otherwise it stands in line, and `waker` is woken when it
    /// becomes the first.
    pub(crate) fn take_turn(&mut self, room: &Room, least: usize, now: Millis, waker: impl FnOnce() -> Waker) -> bool {
        if !self.all.has_line() && self.all.fits(room, least) {
            return true;
        }
        self.has_asked = true;
        self.ticket.get_or_insert_with(|| {
            let mut line = self.all.line.lock();
            let ticket = line.last_key_value().map_or(0, |(last, _)| last + 1);
            line.insert(ticket, waker());
            if !self.all.has_line.swap(true, Relaxed) {
                self.all.advanced.store(now.0, Relaxed);
            }
            ticket
        });
        let may_start = self.is_first() && self.all.fits(room, least);
        if may_start {
            self.all.advanced.store(now.0, Relaxed);
            self.leave_line();
        }
        may_start
    }

    pub(crate) fn is_waiting(&self) -> bool {
        self.ticket.is_some()
    }

    /// Whether only memory is missing. Nothing signals that it was freed.
    pub(crate) fn is_first(&self) -> bool {
        self.ticket.is_some_and(|ticket| self.all.line.lock().keys().next() == Some(&ticket))
    }

    pub(crate) fn begin_round(&mut self) {
        self.has_asked = false;
    }

    /// Leaves the line if the connection now waits for something else. Returns whether anything is left of this.
    pub(crate) fn end_round(&mut self) -> bool {
        if !self.has_asked {
            self.leave_line();
        }
        self.is_waiting() || self.held > 0
    }

    fn leave_line(&mut self) {
        let Some(ticket) = self.ticket.take() else { return };
        let mut line = self.all.line.lock();
        line.remove(&ticket);
        self.all.has_line.store(!line.is_empty(), Relaxed);
        let next = line.first_key_value().filter(|(first, _)| **first > ticket).map(|(_, waker)| waker.clone());
        drop(line);
        next.into_iter().for_each(Waker::wake);
    }

    pub(crate) fn held(&self) -> usize {
        self.held
    }

    pub(crate) fn reserve(&mut self, bytes: usize) {
        self.held += bytes;
        self.all.held.fetch_add(bytes, Relaxed);
    }

    /// Lowers the reservation to the replies that are left, once their sizes are known.
    pub(crate) fn follow(&mut self, queue: &ReplyQueue) {
        if queue.awaited().is_empty() {
            self.lower(queue.remote_bytes() + queue.partial_bytes + queue.unread_bytes());
        }
    }

    fn lower(&mut self, most: usize) {
        if self.held > most {
            self.all.held.fetch_sub(self.held - most, Relaxed);
            self.held = most;
        }
    }
}

impl Drop for LongReader {
    fn drop(&mut self) {
        self.lower(0);
        self.leave_line();
    }
}

#[cfg(test)]
mod tests {
    use mizuya_limits::Allowance;

    use super::*;

    const LEAST: usize = 100;

    #[test]
    fn without_room_readers_take_turns_in_the_order_of_their_arrival() {
        let (all, room) = (Arc::<LongReads>::default(), Room::default());
        room.set(Allowance::NONE);
        let [mut holder, mut first, mut second, mut third] = [(); 4].map(|()| LongReader::new(&all));
        let take_turn = |reader: &mut LongReader| reader.take_turn(&room, LEAST, Millis(0), || Waker::noop().clone());
        assert!(take_turn(&mut holder));
        holder.reserve(LEAST);
        assert!(!take_turn(&mut first) && !take_turn(&mut second) && !take_turn(&mut third));
        assert!(!all.is_stuck(Millis(999)) && all.is_stuck(Millis(1000)));
        drop(holder);
        assert!(!take_turn(&mut second) && take_turn(&mut first));
        // A connection that waits for its client instead holds nobody up.
        second.begin_round();
        assert!(!second.end_round() && take_turn(&mut third) && !all.has_line());
    }
}
