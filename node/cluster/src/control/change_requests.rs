//! Requests to the coordinator: changes from users or the operator, and primaries' reports about their replicas.
//!
//! A member resends its requests until the committed topology reflects them, since messages may be lost and the
//! coordinator may change. The coordinator keeps requests briefly, and includes them in its next topology.

use std::{collections::BTreeMap, time::Duration};

use mizuya_store::{clock::Millis, partition::Partition};

use crate::{
    membership::member::{Intent, MemberId, MemberName, MemberState},
    protocol::message::TopologyChange,
    replica::CopyReports,
    topology::{
        LiveSettings, Topology,
        copy_report::{CopyId, Demotion},
    },
};

/// Interval between resends, in milliseconds.
const RESEND_EVERY: u64 = 150;
/// How long a member repeats a request.
const REPEATED_FOR: Duration = Duration::from_secs(10);
/// How long the coordinator keeps a request that is not repeated.
const KEPT_FOR: Duration = Duration::from_secs(2);
/// Maximum number of requests of each kind that the coordinator keeps.
const MAX_KEPT: usize = 65_536;

/// This member's pending requests.
#[derive(Default)]
pub(crate) struct OwnRequests {
    changes: Vec<(TopologyChange, Millis)>,
    /// The reports of this member's primaries, as of the last tick.
    reports: Vec<TopologyChange>,
    next: Millis,
}

impl OwnRequests {
    /// Adds a request, replacing an earlier one with the same subject.
    pub(super) fn add(&mut self, change: TopologyChange, now: Millis) {
        let same_subject = |known: &TopologyChange| match (known, &change) {
            (TopologyChange::SetState(a, _), TopologyChange::SetState(b, _))
            | (TopologyChange::Forget(a), TopologyChange::Forget(b)) => a == b,
            (TopologyChange::Settings(_), TopologyChange::Settings(_))
            | (TopologyChange::Close, TopologyChange::Close) => true,
            _ => false,
        };
        self.changes.retain(|(known, _)| !same_subject(known));
        self.changes.push((change, now + REPEATED_FOR));
        self.next = now;
    }

    /// Replaces the reports of the last tick.
    pub(crate) fn report(&mut self, reports: Vec<CopyReports>) {
        let changes = |reports: CopyReports| {
            let in_sync = reports.in_sync.into_iter().map(TopologyChange::CopyInSync);
            let lost = reports.lost.into_iter().map(|(copy_id, lost)| TopologyChange::CopyLost(copy_id, lost));
            in_sync.chain(lost).chain(reports.wanted.map(TopologyChange::CopyWanted))
        };
        self.reports = reports.into_iter().flat_map(changes).collect();
    }

    /// Whether requests are due to be sent. If so, schedules the next resend. Also drops requests that have expired or
    /// that the topology reflects.
    pub(super) fn is_due(&mut self, topology: &Topology, now: Millis) -> bool {
        self.changes.retain(|(change, until)| now < *until && !is_committed_in(topology, change));
        let due = now >= self.next && !(self.changes.is_empty() && self.reports.is_empty());
        if due {
            self.next = Millis(now.0 + RESEND_EVERY);
        }
        due
    }

    /// Returns the requests to send. Only the reports are removed: the changes stay, to be resent.
    pub(super) fn take(&mut self) -> Vec<TopologyChange> {
        let changes = self.changes.iter().map(|(change, _)| change.clone());
        changes.chain(std::mem::take(&mut self.reports)).collect()
    }
}

/// Whether the topology already reflects a change. Always true for reports about copies, which each tick regenerates.
pub(crate) fn is_committed_in(topology: &Topology, change: &TopologyChange) -> bool {
    match change {
        TopologyChange::SetState(name, state) => topology.named(name).is_none_or(|member| {
            member.state == *state
                || matches!((member.state, state), (MemberState::Leaving(_), MemberState::Leaving(_)))
                || !member.state.is_live()
        }),
        TopologyChange::Forget(name) => topology.named(name).is_none(),
        TopologyChange::Close => topology.all_restart(),
        TopologyChange::Settings(live) => topology.live.generation >= live.generation,
        TopologyChange::CopyInSync(_) | TopologyChange::CopyLost(..) | TopologyChange::CopyWanted(_) => true,
    }
}

/// The requests received for the coordinator. Every member keeps them, in case it becomes the coordinator.
#[derive(Default)]
pub(crate) struct ReceivedRequests {
    /// Keyed by member ID, so that a late request can't affect the next generation of the same name.
    pub(super) states: BTreeMap<MemberId, (MemberState, Millis)>,
    pub(super) forget: BTreeMap<MemberName, Millis>,
    pub(super) live: Option<LiveSettings>,
    pub(super) in_sync: BTreeMap<CopyId, Millis>,
    pub(super) lost: BTreeMap<CopyId, (Demotion, Millis)>,
    pub(super) wanted: BTreeMap<Partition, Millis>,
}

impl ReceivedRequests {
    pub(super) fn add(&mut self, change: TopologyChange, committed: &Topology, now: Millis) {
        let until = now + KEPT_FOR;
        match change {
            TopologyChange::SetState(name, state) => {
                if let Some(member) = committed.named(&name).filter(|member| member.state.is_live()) {
                    self.states.insert(member.id, (state, until));
                }
            }
            TopologyChange::Close => {
                let leaving = (MemberState::Leaving(Intent::Restart), until);
                let staying = committed.live_data_members().filter(|member| member.state != leaving.0);
                self.states.extend(staying.map(|member| (member.id, leaving)));
            }
            TopologyChange::Forget(name) if self.forget.len() < MAX_KEPT => {
                self.forget.insert(name, until);
            }
            TopologyChange::Settings(live) if self.live.is_none_or(|known| known.generation < live.generation) => {
                self.live = Some(live);
            }
            TopologyChange::CopyInSync(copy_id) if self.in_sync.len() < MAX_KEPT => {
                self.in_sync.insert(copy_id, until);
            }
            TopologyChange::CopyLost(copy_id, lost) if self.lost.len() < MAX_KEPT => {
                let known = self.lost.get(&copy_id).map_or(lost, |(known, _)| *known);
                self.lost.insert(copy_id, (lost.max(known), until));
            }
            TopologyChange::CopyWanted(partition) => {
                self.wanted.insert(partition, until);
            }
            _ => {}
        }
    }

    pub(super) fn drop_old(&mut self, now: Millis) {
        self.states.retain(|_, (_, until)| now < *until);
        self.forget.retain(|_, until| now < *until);
        self.in_sync.retain(|_, until| now < *until);
        self.lost.retain(|_, (_, until)| now < *until);
        self.wanted.retain(|_, until| now < *until);
    }

    /// Whether a user or the operator has asked to remove this member permanently.
    pub(super) fn is_to_be_forgotten(&self, name: &MemberName, now: Millis) -> bool {
        self.forget.get(name).is_some_and(|until| now < *until)
    }
}
