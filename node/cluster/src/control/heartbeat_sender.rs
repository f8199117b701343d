//! When this member sends heartbeats, and to whom (rule W7, leases; rule T11, five voters).

use std::time::Duration;

use mizuya_settings::Timing;
use mizuya_store::clock::Millis;

use super::{heartbeats::stamp, missing::restore_policy, reachability::Reachability};
use crate::{
    call::CallContext,
    membership::member::Member,
    protocol::message::Message,
    topology::{Ballot, voter::Voter},
};

/// Maximum age of the reports that non-voters have of each other.
const REPORT_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Default)]
pub(crate) struct HeartbeatSender {
    next_heartbeat: Millis,
    /// When the next heartbeat goes to all members, even in a large cluster, to deliver this member's report.
    next_report: Millis,
}

impl HeartbeatSender {
    /// Makes the next heartbeat due now.
    pub(super) fn hurry(&mut self, now: Millis) {
        self.next_heartbeat = now;
    }

    /// Makes a heartbeat to all members due now.
    pub(crate) fn hurry_report(&mut self, now: Millis) {
        *self = Self { next_heartbeat: now, next_report: now };
    }

    pub(super) fn send_if_due(&mut self, voter: &Voter, reachability: &Reachability, cx: &mut CallContext<'_>) {
        if cx.now() < self.next_heartbeat {
            return;
        }
        let Some(topology) = voter.committed() else { return };
        let Timing { heartbeat, lease, .. } = cx.shared.config.timing;
        // Send less often in a large cluster, whose voters answer many members.
        self.next_heartbeat = cx.now() + if topology.all_vote() { heartbeat } else { lease / 4 };
        let accepted = voter.accepted_ballot();
        let report = Box::new(cx.shared.heartbeat_report());
        let sizes = cx.shared.primary_sizes();
        let sent = stamp(cx.now(), cx.shared.config.identity.generation);
        let own_name = cx.own_name();
        // A member that hears only the voters can't tell whether the others are silent.
        let hears_all = topology.hears_all(own_name);
        let silent = if hears_all { reachability.silent(topology, cx.now()) } else { Vec::new() };
        // If no voter is reachable, the non-voters must find each other (rule T11, five voters).
        let is_alone = reachability.coordinator(topology, cx.now()).is_none();
        let to_all = topology.all_vote()
            || topology.size() <= cx.shared.config.max_voters.0
            || is_alone
            || topology.is_closing() && restore_policy(&cx.shared.config, topology).is_some()
            || cx.now() >= self.next_report;
        if to_all {
            self.next_report = cx.now() + REPORT_INTERVAL;
        }
        // A member without a topology sends no heartbeats, so it must be contacted to learn that it lacks one.
        let lacks_topology = |member: &Member| reachability.heartbeats.committed(member) == Ballot::default();
        let is_recipient = |member: &&Member| to_all || member.has_vote || (hears_all && lacks_topology(member));
        for member in topology.members.iter().filter(|member| member.name != *own_name).filter(is_recipient) {
            let committed = topology.ballot;
            let report = report.clone();
            let silent = silent.clone();
            cx.send(
                &member.name,
                Message::Heartbeat { sent, accepted, committed, report, silent, sizes: sizes.clone() },
            );
        }
    }
}
