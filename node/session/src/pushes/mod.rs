//! Pushes: data that a connection receives without a command (rules E7 and E8, pushes).
//!
//! The [`dispatcher`](super::dispatcher) puts this node's events into the [`Mailbox`] of each interested connection.
//! The connection's session moves them from there to its replies.

mod mailbox;
pub(super) mod monitors;
pub(super) mod trackers;

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use bytes::Bytes;
use mizuya_cluster::protocol::event::{Interest, InterestKind, InterestTicket};
use mizuya_settings::memory::SUBSCRIPTIONS;
use mizuya_store::resp::Reply;
use parking_lot::Mutex;

pub(super) use self::mailbox::{Mailbox, Push, PushKind, Wakeups};
use self::{monitors::Monitors, trackers::Trackers};

/// Memory of a subscription beside its name.
const SUBSCRIPTION_OVERHEAD: usize = 192;

/// The connections of this node that wait for events or for a confirmation.
#[derive(Default)]
pub(super) struct Pushes {
    subscriptions: Mutex<Subscriptions>,
    /// The ticket that each waiting connection needs confirmed, by connection id.
    unconfirmed: Mutex<BTreeMap<u64, InterestTicket>>,
    /// Connections with at least one subscription.
    pub(super) subscribers: AtomicU64,
    pub(super) pushed_messages: AtomicU64,
    pub(super) closed_slow: Arc<AtomicU64>,
    pub(super) trackers: Trackers,
    pub(super) monitors: Monitors,
}

#[derive(Default)]
struct Subscriptions {
    /// By interest and connection.
    mailboxes: BTreeMap<(Interest, u64), Arc<Mailbox>>,
    /// The number of connections of each pattern.
    patterns: BTreeMap<Bytes, usize>,
    bytes: usize,
}

fn bytes_of(interests: &[Interest]) -> usize {
    interests.iter().map(|interest| interest.name.len() + SUBSCRIPTION_OVERHEAD).sum()
}

impl Pushes {
    /// Adds interests that the connection doesn't have yet. `max_bytes`: the node's `max_memory`.
    pub(super) fn subscribe(
        &self,
        mailbox: &Arc<Mailbox>,
        interests: &[Interest],
        max_bytes: u64,
    ) -> Result<(), Reply> {
        let limit = SUBSCRIPTIONS.of(max_bytes);
        let mut subscriptions = self.subscriptions.lock();
        if subscriptions.bytes + bytes_of(interests) > limit {
            return Err(Reply::error(format!(
                "ERR subscriptions exceed the limit of {limit} bytes per node; use fewer subscriptions, or add memory"
            )));
        }
        subscriptions.bytes += bytes_of(interests);
        for interest in interests {
            subscriptions.mailboxes.insert((interest.clone(), mailbox.connection), mailbox.clone());
            if interest.kind == InterestKind::Pattern {
                *subscriptions.patterns.entry(interest.name.clone()).or_default() += 1;
            }
        }
        Ok(())
    }

    /// Removes interests that [`Pushes::subscribe`] has added for this connection.
    pub(super) fn unsubscribe(&self, connection: u64, interests: &[Interest]) {
        let mut subscriptions = self.subscriptions.lock();
        subscriptions.bytes -= bytes_of(interests);
        for interest in interests {
            subscriptions.mailboxes.remove(&(interest.clone(), connection));
            if interest.kind == InterestKind::Pattern
                && let Some(count) = subscriptions.patterns.get_mut(&interest.name)
            {
                *count -= 1;
                if *count == 0 {
                    subscriptions.patterns.remove(&interest.name);
                }
            }
        }
    }

    pub(super) fn subscribers_of(&self, interest: &Interest) -> Vec<Arc<Mailbox>> {
        let all = (interest.clone(), 0)..=(interest.clone(), u64::MAX);
        self.subscriptions.lock().mailboxes.range(all).map(|(_, mailbox)| mailbox.clone()).collect()
    }

    pub(super) fn patterns(&self) -> Vec<Bytes> {
        self.subscriptions.lock().patterns.keys().cloned().collect()
    }

    /// Returns each connection once for each of its selected subscriptions.
    pub(super) fn subscribers_where(&self, is_selected: impl Fn(&Interest) -> bool) -> Vec<Arc<Mailbox>> {
        let subscriptions = self.subscriptions.lock();
        let selected = subscriptions.mailboxes.iter().filter(|((interest, _), _)| is_selected(interest));
        selected.map(|(_, mailbox)| mailbox.clone()).collect()
    }

    /// Registers the connection to be woken when the ticket is confirmed.
    pub(super) fn await_confirmation(&self, connection: u64, ticket: InterestTicket) {
        self.unconfirmed.lock().insert(connection, ticket);
    }

    pub(super) fn cancel_confirmation(&self, connection: u64, ticket: InterestTicket) {
        let mut unconfirmed = self.unconfirmed.lock();
        if unconfirmed.get(&connection) == Some(&ticket) {
            unconfirmed.remove(&connection);
        }
    }

    /// Removes and returns the connections whose tickets are at most `confirmed`.
    pub(super) fn take_confirmed(&self, confirmed: InterestTicket) -> Vec<u64> {
        let mut unconfirmed = self.unconfirmed.lock();
        unconfirmed.extract_if(.., |_, ticket| *ticket <= confirmed).map(|(connection, _)| connection).collect()
    }

    pub(super) fn count_pushed(&self, messages: usize) {
        self.pushed_messages.fetch_add(messages as u64, Ordering::Relaxed);
    }
}
