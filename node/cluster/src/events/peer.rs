//! The exchange of interests and events with one generation of another member.

use std::{sync::Arc, time::Duration};

use mizuya_store::clock::Millis;

use super::{feed::Feed, table::InterestTable};
use crate::{
    membership::member::{Generation, MemberName, MemberState},
    protocol::{
        event::{Event, EventBatch, InterestKind, InterestUpdate},
        message::Path,
    },
};

/// Delivery is reported to the peer after this many bytes, or else at the next tick.
const REPORT_EVERY: u64 = 32 << 10;
/// The whole table is sent again to a member that has confirmed nothing new for this long.
const RESEND: Duration = Duration::from_secs(1);
const KEEPALIVES_PER_SUSPICION: u32 = 5;
/// How long to keep the state of a process that no topology has named.
const STRANGER_TIMEOUT: Duration = Duration::from_mins(1);

/// The state of the peer's events for this member.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Source {
    /// The peer has not sent a batch yet.
    #[default]
    Silent,
    Open,
    /// A gap was reported, and no batch has come since.
    Broken,
    /// The peer has sent its last event.
    Finished,
}

/// Whether events may have been lost (rule E6, gaps).
#[derive(Clone, Copy, PartialEq, Eq)]
#[must_use]
pub(super) enum Continuity {
    Intact,
    Gap,
}

impl Continuity {
    fn gap_if(is_gap: bool) -> Self {
        if is_gap { Self::Gap } else { Self::Intact }
    }
}

#[derive(Default)]
pub(super) struct Peer {
    pub(super) interests: InterestTable,
    /// The version of `interests`. 0 until the peer has sent any.
    pub(super) version: u64,
    /// The highest of these versions that is confirmed to the peer.
    settled: u64,
    /// The value to send as [`EventBatch::serving_from`].
    serving_from: Option<u64>,
    pub(super) feed: Arc<Feed>,
    /// A batch is due, even without events.
    pub(super) owes_batch: bool,
    /// The version of this member's interests that the peer has.
    pub(super) confirmed: u64,
    source: Source,
    /// The path of the peer's newest batch.
    path: Path,
    received: Vec<Event>,
    /// The position after `received`.
    expected: u64,
    delivered: u64,
    /// The value of `delivered` in the last batch.
    reported: u64,
    /// Counter of a topology in which the process was a member.
    pub(super) member_at: Option<u64>,
    /// The process was declared down. It gets no events, but keeps its positions, because it may rejoin (rule U2,
    /// rejoining).
    pub(super) is_dormant: bool,
    created: Millis,
    /// When the peer's last batch arrived.
    last_heard: Millis,
    /// While the peer tracks keys or is reached through a relay, it is sent a batch by this time at the latest.
    next_keepalive: Millis,
    gone_since: Option<Millis>,
    /// Since when the peer has made no progress in confirming this member's interests.
    behind_since: Option<Millis>,
    /// Since when the peer has been a primary without knowing interests that clients rely on.
    uninformed_since: Option<Millis>,
}

impl Peer {
    pub(super) fn new(name: &MemberName, now: Millis) -> Self {
        let feed = Feed::new(Some(name.clone()));
        Self { feed, created: now, last_heard: now, next_keepalive: now, ..Self::default() }
    }

    pub(super) fn has_sent_interests(&self) -> bool {
        self.version > 0
    }

    pub(super) fn is_finished(&self) -> bool {
        self.source == Source::Finished
    }

    /// Whether the peer sends all events for `promised`, the version of this member's interests that clients rely on.
    pub(super) fn sends_all_events(&self, promised: u64) -> bool {
        self.source == Source::Open && self.confirmed >= promised
    }

    /// Detects a stream that has stalled without closing. Reliable only while this member tracks keys, and so gets
    /// keepalives.
    pub(super) fn is_heard(&self, suspicion_time: Duration, now: Millis) -> bool {
        now < self.last_heard + suspicion_time || mutant!("tracking_trusts_a_stalled_stream")
    }

    /// Schedules a keepalive, which tells the peer that its invalidations arrive (rule I5, missed changes), or that the
    /// relay on the `path` to it works (rule E10, relayed events). Returns whether a batch has become due.
    pub(super) fn keep_alive(&mut self, path: Path, suspicion_time: Duration, now: Millis) -> bool {
        let is_needed = path == Path::Relayed || !self.interests.of(InterestKind::Prefix).is_empty();
        let is_due = is_needed && now >= self.next_keepalive;
        if is_due {
            self.next_keepalive = now + suspicion_time / KEEPALIVES_PER_SUSPICION;
            self.owes_batch = true;
        }
        is_due
    }

    /// Applies an update and returns the table's previous version, or `None` if the update doesn't continue the table.
    pub(super) fn apply(&mut self, update: &InterestUpdate) -> Option<u64> {
        self.owes_batch = true;
        self.member_at = self.member_at.max(Some(update.epoch));
        if update.version <= self.version || update.base != 0 && update.base != self.version {
            return None;
        }
        if update.base == 0 {
            self.interests = InterestTable::default();
        }
        update.counts.iter().for_each(|(interest, count)| self.interests.set(interest, *count));
        Some(std::mem::replace(&mut self.version, update.version))
    }

    /// Lets the next batch confirm a version of the peer's interests. Returns whether that version is new.
    pub(super) fn settle(&mut self, version: u64) -> bool {
        // The peer may have been forgotten since it had that version.
        let version = version.min(self.version);
        let is_new = version > self.settled;
        self.settled = self.settled.max(version);
        self.owes_batch |= is_new;
        is_new
    }

    pub(super) fn is_settled(&self) -> bool {
        self.settled == self.version
    }

    /// Records that this member has been a primary while it had this version of the peer's interests.
    pub(super) fn served_with(&mut self, version: u64) {
        self.serving_from.get_or_insert(version);
    }

    pub(super) fn receive(&mut self, batch: EventBatch, path: Path, promised: u64, now: Millis) -> Continuity {
        self.last_heard = now;
        self.feed.set_delivered(batch.delivered);
        if batch.position < self.expected {
            // The batch is from a closed stream, whose events were already reported as a gap.
            return Continuity::Intact;
        }
        let has_lost = batch.position > self.expected && !mutant!("lost_events_are_not_noticed");
        let was_uninformed = self.confirmed < promised
            && batch.serving_from.is_some_and(|version| version < promised)
            && !mutant!("primary_without_interests_makes_no_gap");
        if batch.confirmed > self.confirmed {
            self.confirmed = batch.confirmed;
            self.behind_since = None;
        }
        self.path = path;
        self.source = if batch.is_last { Source::Finished } else { Source::Open };
        self.expected = batch.position.saturating_add(batch.events.iter().map(|event| event.weight() as u64).sum());
        self.received.extend(batch.events);
        Continuity::gap_if(has_lost || was_uninformed)
    }

    /// Moves the received events to `events`, and marks them as delivered.
    pub(super) fn deliver(&mut self, events: &mut Vec<Event>) {
        events.append(&mut std::mem::take(&mut self.received));
        self.delivered = self.expected;
        self.owes_batch |= self.delivered - self.reported >= REPORT_EVERY;
    }

    /// Schedules a delivery report before [`REPORT_EVERY`] is reached, because publishers of expensive messages wait
    /// for fewer bytes. Returns whether a batch has become due.
    pub(super) fn report_delivered(&mut self) -> bool {
        let is_due = self.delivered > self.reported;
        self.owes_batch |= is_due;
        is_due
    }

    pub(super) fn next_batch(&mut self, to: Generation, max_bytes: u64) -> Option<EventBatch> {
        if !std::mem::take(&mut self.owes_batch) && !self.feed.has_news() {
            return None;
        }
        let taken = self.feed.take(max_bytes);
        self.reported = self.delivered;
        Some(EventBatch {
            to,
            position: taken.position,
            events: taken.events,
            is_last: false,
            delivered: self.delivered,
            confirmed: self.settled,
            serving_from: self.serving_from,
        })
    }

    pub(super) fn stream_ended(&mut self) -> Continuity {
        let was_open = self.source == Source::Open && self.path == Path::Direct;
        if was_open {
            self.source = Source::Broken;
        }
        Continuity::gap_if(was_open && !mutant!("broken_stream_makes_no_gap"))
    }

    /// Reports a gap if relayed batches have stopped. A relay may drop them, and no stream to this member ends then.
    pub(super) fn check_relay(&mut self, suspicion_time: Duration, now: Millis) -> Continuity {
        let is_gap = self.source == Source::Open
            && self.path == Path::Relayed
            && now >= self.last_heard + suspicion_time
            && !mutant!("silent_relay_makes_no_gap");
        if is_gap {
            self.source = Source::Broken;
        }
        Continuity::gap_if(is_gap)
    }

    /// Whether the whole table should be sent again, because the peer doesn't confirm `version`.
    pub(super) fn needs_resend(&mut self, version: u64, now: Millis) -> bool {
        let is_late = self.confirmed < version && now >= *self.behind_since.get_or_insert(now) + RESEND;
        if is_late {
            self.behind_since = None;
        }
        is_late
    }

    /// Checks a primary that has not confirmed the promised interests. Its confirmation may be in flight, so a gap is
    /// reported only after `suspicion_time`.
    pub(super) fn serves_uninformed(&mut self, suspicion_time: Duration, now: Millis) -> Continuity {
        let is_gap = self.source != Source::Broken && now >= *self.uninformed_since.get_or_insert(now) + suspicion_time;
        if is_gap {
            self.source = Source::Broken;
            self.uninformed_since = None;
        }
        Continuity::gap_if(is_gap)
    }

    /// Returns whether the state of a process can be dropped. Call it only if the process is not live in the topology
    /// of `epoch`.
    pub(super) fn is_gone(
        &mut self,
        state: Option<MemberState>,
        epoch: u64,
        suspicion_time: Duration,
        now: Millis,
    ) -> bool {
        if self.member_at.is_none_or(|member_at| member_at > epoch) {
            return now >= self.created + STRANGER_TIMEOUT;
        }
        // After a planned leave, the topology may overtake the last batch.
        let may_finish = self.source == Source::Open && state != Some(MemberState::Down);
        self.received.is_empty() && (!may_finish || now >= *self.gone_since.get_or_insert(now) + suspicion_time)
    }

    pub(super) fn fall_dormant(&mut self) {
        self.is_dormant = true;
        self.source = Source::Broken;
    }

    /// Decides whether the end of the process is a new gap. It is, unless the process has sent its last event or the
    /// gap was already reported.
    pub(super) fn ending(&self, promised: u64) -> Continuity {
        Continuity::gap_if(match self.source {
            _ if self.member_at.is_none() => false,
            Source::Open => !mutant!("dead_member_makes_no_gap"),
            Source::Silent => self.confirmed < promised,
            Source::Broken | Source::Finished => false,
        })
    }
}
