//! The queue of events for one member, which may be this member (rule E5, event queues).
//!
//! Publishers get backpressure, but writes don't, and one command can change more keys than a feed holds. So under a
//! long backlog the events of writes are coalesced into a [`Summary`]. Otherwise the feed would overflow, which
//! disconnects all subscribers of the member.

use std::{
    collections::{BTreeSet, VecDeque},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
};

use mizuya_store::partition::Partition;
use parking_lot::Mutex;
use smallvec::SmallVec;

use crate::{effects::Effects, membership::member::MemberName, protocol::event::Event};

/// With more undelivered bytes than this, events are dropped, and the member has a gap.
const MAX_UNDELIVERED: u64 = 8 << 20;
/// With more undelivered bytes than this, all events of writes are summarized.
const MAX_UNSUMMARIZED: u64 = 7 << 20;
/// Beyond this many undelivered bytes of changed keys, further changes are summarized. Well below the backlog at which
/// `PUBLISH` is refused.
const MAX_CHANGED_BYTES: u64 = 2 << 20;

/// An event that replaces many others. While it is queued it also covers later changes, because the member handles it
/// after they were made.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Summary {
    PartitionChanged(Partition),
    KeyspaceEventsLost,
}

impl From<Summary> for Event {
    fn from(summary: Summary) -> Self {
        match summary {
            Summary::PartitionChanged(partition) => Self::PartitionChanged(partition),
            Summary::KeyspaceEventsLost => Self::KeyspaceEventsLost,
        }
    }
}

#[derive(Default)]
pub(super) struct Feed {
    /// `None` for this member's own feed.
    peer: Option<MemberName>,
    /// Bytes of events that still wait for their changes to be acknowledged.
    reserved: AtomicUsize,
    queue: Mutex<EventQueue>,
}

/// Positions are sums of [`Event::weight`].
#[derive(Default)]
struct EventQueue {
    events: VecDeque<Event>,
    /// The position of the first queued event.
    start: u64,
    end: u64,
    /// The member has delivered the events before this position to its connections.
    delivered: u64,
    /// Events were dropped, and the member has not been notified of the gap yet.
    has_dropped: bool,
    /// Upper bound of the undelivered bytes of [`Event::Changed`].
    changed_bytes: u64,
    /// Summaries that were queued since events were last taken.
    summaries: BTreeSet<Summary>,
}

/// The next events of a feed.
pub(super) struct Taken {
    pub(super) position: u64,
    pub(super) events: Vec<Event>,
    /// Events were dropped before these.
    pub(super) follows_loss: bool,
}

impl EventQueue {
    fn push(&mut self, event: &Event, partition: Option<Partition>) {
        let undelivered = self.end - self.delivered;
        if undelivered > MAX_UNDELIVERED {
            return self.drop_all();
        }
        self.changed_bytes = self.changed_bytes.min(undelivered);
        let is_nearly_full = undelivered > MAX_UNSUMMARIZED;
        let summary = match (event, partition) {
            (Event::Changed(_), Some(partition)) if is_nearly_full || self.changed_bytes > MAX_CHANGED_BYTES => {
                Summary::PartitionChanged(partition)
            }
            (Event::Message(message), _) if is_nearly_full && message.key.is_some() => Summary::KeyspaceEventsLost,
            _ => return self.append(event.clone()),
        };
        if self.summaries.insert(summary) {
            self.append(summary.into());
        }
    }

    fn append(&mut self, event: Event) {
        let weight = event.weight() as u64;
        if matches!(event, Event::Changed(_)) {
            self.changed_bytes += weight;
        }
        self.end += weight;
        self.events.push_back(event);
    }

    /// Drops the queued events and skips their positions, so that the member detects a gap.
    fn drop_all(&mut self) {
        self.events = VecDeque::new();
        self.end += 1;
        self.start = self.end;
        self.has_dropped = true;
        self.summaries.clear();
    }
}

impl Feed {
    pub(super) fn new(peer: Option<MemberName>) -> Arc<Self> {
        Arc::new(Self { peer, ..Self::default() })
    }

    /// Returns the bytes that the member has not delivered to its connections yet.
    pub(super) fn backlog(&self) -> usize {
        let queue = self.queue.lock();
        (queue.end - queue.delivered) as usize + self.reserved.load(Ordering::Relaxed)
    }

    fn delivered(&self) -> u64 {
        self.queue.lock().delivered
    }

    /// Whether events are queued, or a gap has yet to be reported.
    pub(super) fn has_news(&self) -> bool {
        let queue = self.queue.lock();
        queue.has_dropped || !queue.events.is_empty()
    }

    /// Whether no event is queued here, or is waiting in a partition for its change to be acknowledged.
    pub(super) fn is_drained(&self) -> bool {
        self.reserved.load(Ordering::Acquire) == 0 && !self.has_news()
    }

    pub(super) fn wake(&self, effects: &mut Effects) {
        match &self.peer {
            Some(peer) => effects.wake_peer(peer),
            None => effects.has_events = true,
        }
    }

    /// Removes the next events, until their weight reaches `max_bytes`. In this member's own feed they immediately
    /// count as delivered.
    pub(super) fn take(&self, max_bytes: u64) -> Taken {
        let mut queue = self.queue.lock();
        queue.summaries.clear();
        let position = queue.start;
        let mut events = Vec::new();
        while queue.start - position < max_bytes
            && let Some(event) = queue.events.pop_front()
        {
            queue.start += event.weight() as u64;
            events.push(event);
        }
        if queue.events.is_empty() {
            queue.events = VecDeque::new();
        }
        if self.peer.is_none() {
            queue.delivered = queue.start;
        }
        Taken { position, events, follows_loss: std::mem::take(&mut queue.has_dropped) }
    }

    /// Drops the queued events, so that the member detects a gap, and holds back no publisher for them.
    pub(super) fn interrupt(&self) {
        let mut queue = self.queue.lock();
        queue.drop_all();
        queue.delivered = queue.start;
    }

    pub(super) fn set_delivered(&self, position: u64) {
        let mut queue = self.queue.lock();
        queue.delivered = position.clamp(queue.delivered, queue.start);
    }
}

/// The feeds that an event goes to.
#[derive(Clone, Default)]
pub(crate) struct Recipients(pub(super) SmallVec<Arc<Feed>, 2>);

impl Recipients {
    /// The backlog of the slowest member.
    pub(crate) fn backlog(&self) -> usize {
        self.0.iter().map(|feed| feed.backlog()).max().unwrap_or(0)
    }

    /// Returns a wait that ends when no member has more than `max_backlog` bytes of its current backlog left.
    pub(crate) fn catch_up(self, max_backlog: usize) -> CatchUp {
        let with_target = |feed: Arc<Feed>| {
            let target = feed.delivered() + feed.backlog().saturating_sub(max_backlog) as u64;
            (feed, target)
        };
        CatchUp { targets: self.0.into_iter().map(with_target).collect(), max_backlog }
    }
}

/// A publisher's wait for its recipients. Later events of other publishers don't prolong it.
pub(crate) struct CatchUp {
    /// Each feed with the position that its member has to deliver.
    targets: SmallVec<(Arc<Feed>, u64), 2>,
    max_backlog: usize,
}

impl CatchUp {
    pub(super) fn is_done(&self) -> bool {
        // A target is never reached if reserved events were rolled back.
        self.targets.iter().all(|(feed, target)| feed.delivered() >= *target || feed.backlog() <= self.max_backlog)
    }
}

/// An event with its recipients, in whose backlogs it already counts. Dropping it causes no gap, because the event is
/// treated as rolled back.
pub(crate) struct AddressedEvent {
    event: Event,
    pub(crate) recipients: Recipients,
}

impl AddressedEvent {
    pub(crate) fn new(event: Event, recipients: Recipients) -> Self {
        for feed in &recipients.0 {
            feed.reserved.fetch_add(event.weight(), Ordering::Relaxed);
        }
        Self { event, recipients }
    }

    pub(crate) fn event(&self) -> &Event {
        &self.event
    }

    pub(crate) fn weight(&self) -> usize {
        self.event.weight()
    }

    /// Queues the event for its recipients. `partition` is where it happened.
    pub(crate) fn send(self, partition: Option<Partition>, effects: &mut Effects) {
        for feed in &self.recipients.0 {
            feed.queue.lock().push(&self.event, partition);
            feed.wake(effects);
        }
    }

    /// Reports a gap to the recipients and drops their queued events, because the event's change may or may not have
    /// survived. The next tick wakes the recipients.
    pub(crate) fn lose(self) {
        for feed in &self.recipients.0 {
            feed.queue.lock().drop_all();
        }
    }
}

impl Drop for AddressedEvent {
    fn drop(&mut self) {
        for feed in &self.recipients.0 {
            feed.reserved.fetch_sub(self.event.weight(), Ordering::Release);
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use mizuya_store::commands::Database;

    use super::*;
    use crate::protocol::event::{KeyChange, Publication};

    const KEY: Bytes = Bytes::from_static(&[b'k'; 200]);

    fn changed() -> Event {
        Event::Changed(KeyChange { key: KEY, database: None, writer: 0 })
    }

    fn message(key: Option<Bytes>) -> Event {
        let key = key.map(|key| (Database::default(), key));
        Event::Message(Publication { channel: KEY, payload: KEY, is_sharded: false, key })
    }

    fn recipients(feed: &Arc<Feed>) -> Recipients {
        Recipients([feed.clone()].into_iter().collect())
    }

    fn send(feed: &Arc<Feed>, event: &Event, times: u32) {
        for number in 0..times {
            let partition = Partition((number % 4) as u16);
            AddressedEvent::new(event.clone(), recipients(feed)).send(Some(partition), &mut Effects::default());
        }
    }

    #[test]
    fn a_flood_of_changes_becomes_one_event_for_each_partition() {
        let feed = Feed::new(None);
        send(&feed, &changed(), 100_000);
        assert!(feed.backlog() < crate::events::MAX_PUBLISH_BACKLOG);
        let taken = feed.take(u64::MAX);
        assert!(!taken.follows_loss);
        assert_eq!(taken.events.iter().filter(|event| matches!(event, Event::PartitionChanged(_))).count(), 4);
        send(&feed, &changed(), 1);
        assert_eq!(feed.take(u64::MAX).events, [changed()]);
    }

    #[test]
    fn a_summary_that_was_sent_does_not_cover_later_changes() {
        let feed = Feed::new(Some(MemberName::from("slow")));
        send(&feed, &changed(), 10_000);
        feed.take(u64::MAX);
        send(&feed, &changed(), 1);
        assert_eq!(feed.take(u64::MAX).events, [Event::PartitionChanged(Partition(0))]);
    }

    #[test]
    fn a_flood_of_keyspace_events_loses_no_other_message() {
        let feed = Feed::new(None);
        send(&feed, &message(Some(KEY)), 100_000);
        send(&feed, &message(None), 1);
        let taken = feed.take(u64::MAX);
        assert!(!taken.follows_loss && taken.events.ends_with(&[Event::KeyspaceEventsLost, message(None)]));
    }

    #[test]
    fn a_publisher_waits_for_earlier_events_and_not_for_later_ones() {
        let feed = Feed::new(None);
        let weight = message(None).weight();
        send(&feed, &message(None), 10);
        let wait = recipients(&feed).catch_up(2 * weight);
        send(&feed, &message(None), 10);
        feed.take(7 * weight as u64);
        assert!(!wait.is_done());
        feed.take(weight as u64);
        assert!(wait.is_done());
    }
}
