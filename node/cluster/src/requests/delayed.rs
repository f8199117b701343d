//! `FETCH … WAIT`: polls for a value while another client holds the fill lease.
//!
//! Unlike queued requests, these block no others, so a later command of the same connection may be executed first.

use std::{
    collections::BTreeMap,
    sync::atomic::{AtomicBool, AtomicUsize, Ordering},
    time::Duration,
};

use mizuya_store::{
    clock::Millis,
    commands::{command_table::CommandId, fetch_wait_time, is_wait_reply, wait_reply},
    resp::Reply,
};
use parking_lot::Mutex;

use super::{Envelope, RoutedCommand};
use crate::{call::CallContext, protocol::origin::Origin};

/// Maximum number of waiting requests. Further ones are answered immediately.
const MOST: usize = 65_536;
/// First and longest pause between two attempts, in milliseconds. The pause doubles each time.
const PAUSES: (u32, u32) = (20, 160);
/// Upper limit of `WAIT`. A client that waits longer may consider its connection broken.
const LONGEST_WAIT: Duration = Duration::from_secs(10);

/// How long a `FETCH` waits for a value. By default it doesn't.
#[derive(Clone, Copy, Default)]
pub(super) struct FetchDeadline {
    until: Millis,
    pause: u32,
}

impl FetchDeadline {
    /// Reads `WAIT milliseconds` of a `FETCH`. Only the member that the client is connected to waits.
    #[inline]
    pub(super) fn of(routed: RoutedCommand<'_>, now: Millis) -> Self {
        let wait = (routed.command.id == CommandId::Fetch).then(|| fetch_wait_time(routed.args)).flatten();
        wait.map_or_else(Self::default, |time| Self { until: now + time.min(LONGEST_WAIT), pause: PAUSES.0 })
    }

    /// Whether the command is a `FETCH` with `WAIT`. Stays true after the deadline has passed.
    pub(super) fn waits(self) -> bool {
        self.pause > 0
    }
}

#[derive(Default)]
pub(crate) struct Delayed {
    /// Keyed by the time of the next attempt and the request's number.
    requests: Mutex<BTreeMap<(Millis, u64), Envelope>>,
    /// Length of `requests`, readable without the lock.
    count: AtomicUsize,
    /// Set when this member leaves. The next tick answers all requests, and their clients retry on another member.
    is_unblocked: AtomicBool,
}

impl Delayed {
    fn change<T>(&self, change: impl FnOnce(&mut BTreeMap<(Millis, u64), Envelope>) -> T) -> T {
        let mut requests = self.requests.lock();
        let result = change(&mut requests);
        self.count.store(requests.len(), Ordering::Relaxed);
        result
    }

    /// Removes and returns a connection's requests.
    pub(super) fn take(&self, connection: u64) -> Vec<Envelope> {
        if self.count.load(Ordering::Relaxed) == 0 {
            return Vec::new();
        }
        let is_of_it =
            |request: &Envelope| matches!(&request.origin, Origin::Client(id) if id.connection == connection);
        self.change(|requests| {
            requests.extract_if(.., |_, request| is_of_it(request)).map(|(_, taken)| taken).collect()
        })
    }

    /// Removes and returns the requests whose next attempt is due, earliest first.
    pub(super) fn take_due(&self, now: Millis) -> impl Iterator<Item = Envelope> {
        if self.count.load(Ordering::Relaxed) == 0 {
            return BTreeMap::new().into_values();
        }
        let is_unblocked = self.is_unblocked.load(Ordering::Relaxed);
        let later = if is_unblocked { Millis(u64::MAX) } else { Millis(now.0 + 1) };
        let due = self.change(|requests| {
            let later = requests.split_off(&(later, 0));
            std::mem::replace(requests, later)
        });
        due.into_values()
    }

    /// Makes the next tick retry all requests for the last time, and disables waiting permanently.
    pub(crate) fn unblock_fetches(&self) {
        self.is_unblocked.store(true, Ordering::Relaxed);
    }

    pub(crate) fn unblock_fetches_of(&self, connection: u64, cx: &mut CallContext<'_>) {
        self.take(connection).into_iter().for_each(|request| cx.reply(request.origin, wait_reply()));
    }

    /// Whether the client wants to keep waiting for a value instead of getting this reply.
    #[inline]
    pub(super) fn should_retry_fetch(&self, fetch_deadline: FetchDeadline, reply: &Reply, now: Millis) -> bool {
        now < fetch_deadline.until
            && is_wait_reply(reply)
            && self.count.load(Ordering::Relaxed) < MOST
            && !self.is_unblocked.load(Ordering::Relaxed)
    }

    /// Schedules the request's next attempt, with exponential backoff up to its deadline.
    pub(super) fn try_later(&self, mut request: Envelope, now: Millis) {
        let FetchDeadline { until, pause } = &mut request.fetch_deadline;
        let at = (now + Duration::from_millis(u64::from(*pause))).min(*until);
        *pause = PAUSES.1.min(*pause * 2);
        request.relayed = false;
        self.change(|requests| requests.insert((at, request.order), request));
    }

    /// Sends a reply, or delays the request if the client wants to wait for a value.
    pub(super) fn reply_or_retry(&self, request: Envelope, reply: Reply, near_cache_ms: u64, cx: &mut CallContext<'_>) {
        if self.should_retry_fetch(request.fetch_deadline, &reply, cx.now()) {
            return self.try_later(request, cx.now());
        }
        cx.shared.outboxes.reply(request.origin, reply, near_cache_ms, cx.effects);
    }
}
