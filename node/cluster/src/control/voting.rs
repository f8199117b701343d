//! This member's part in each round of Paxos: it promises, accepts a proposal, stores and acknowledges it, and applies
//! the committed topology (rules T1 and T2, the topology; rule W7, leases).
//!
//! These steps change most parts of [`Control`] in a fixed order, so they are its methods.

use std::{sync::Arc, time::Duration};

use mizuya_store::clock::Millis;

use super::{
    Control,
    coordinator::PROPOSAL_TIMEOUT,
    pending_accept::{PendingAccept, prepare_partitions},
    transition::Transition,
};
use crate::{
    call::CallContext,
    effects::{Level, Restart},
    membership::member::MemberName,
    protocol::message::Message,
    topology::{Ballot, Topology, proposer::HandedOver, voter::Acceptance},
};

impl Control {
    pub(super) fn promise(&mut self, to: &MemberName, asked: Ballot, cx: &mut CallContext<'_>) {
        let Some(promised) = self.voter.promise(asked) else { return };
        let is_refused = promised > asked;
        tracing::debug!(
            epoch = asked.counter,
            promised = promised.counter,
            coordinator = %to,
            is_refused,
            "received a request for a promise"
        );
        // Omit a topology that the coordinator has accepted itself: it is in the coordinator's own promise.
        let knows = |topology: &&Arc<Topology>| {
            self.reachability.heartbeats.get(to).is_some_and(|contact| contact.accepted >= topology.ballot)
        };
        let accepted = self.voter.accepted().filter(|topology| !knows(topology)).cloned();
        self.loopback.deliver(to, Message::Promise { asked, promised, accepted }, cx);
    }

    pub(super) fn accept(&mut self, from: &MemberName, topology: &Arc<Topology>, cx: &mut CallContext<'_>) {
        let identity = &cx.shared.config.identity;
        let proposal_timeout = PROPOSAL_TIMEOUT + cx.shared.config.timing.longest_lease + Duration::from_secs(1);
        if identity.in_topology(topology).is_none() {
            return;
        }
        // A cluster must not start with a founder that is about to exit.
        let is_exiting = self.departure.has_said_goodbye() && !mutant!("exiting_node_accepts_its_first_topology");
        if is_exiting && self.voter.committed().is_none() {
            return;
        }
        match self.voter.accept(topology, cx.now(), proposal_timeout) {
            Acceptance::NotForMe => {}
            Acceptance::Refused(promised) => {
                let epoch = topology.ballot.counter;
                tracing::debug!(epoch, promised = promised.counter, coordinator = %from, "refused a topology");
                let message = Message::Accepted { ballot: topology.ballot, promised, handed_over: HandedOver::new() };
                self.loopback.deliver(from, message, cx);
            }
            Acceptance::Accepted => {
                self.proposed_lately = Some(cx.now());
                let handing_over = prepare_partitions(self.voter.committed().map(AsRef::as_ref), topology, cx);
                let epoch = topology.ballot.counter;
                tracing::debug!(epoch, coordinator = %from, ?handing_over, "accepted a topology");
                self.pending_accept = Some(PendingAccept {
                    coordinator: from.clone(),
                    ballot: topology.ballot,
                    handing_over,
                    leases_until: self.leases_until(topology, cx),
                });
                self.volume.write(topology, cx.now(), cx.effects);
                if !identity.runs_in(topology) {
                    self.resign(cx.shared);
                }
                if self.voter.committed().is_some_and(|committed| committed.reads_from_replicas()) {
                    // The voters wait for this member's read lease (rule H2, topologies wait for read leases).
                    self.renew_lease(cx.shared);
                    self.send_heartbeat_now(cx);
                }
                self.confirm_accepted(cx);
            }
        }
    }

    fn send_heartbeat_now(&mut self, cx: &mut CallContext<'_>) {
        self.heartbeat_sender.hurry(cx.now());
        self.heartbeat_sender.send_if_due(&self.voter, &self.reachability, cx);
    }

    /// Returns when the last lease expires that this member, or its previous generation, may have confirmed to a member
    /// that the topology excludes.
    fn leases_until(&self, topology: &Topology, cx: &CallContext<'_>) -> Millis {
        let lease = cx.shared.config.timing.longest_lease;
        let before = self.voter.committed();
        let granted = self.reachability.heartbeats.granted_until(topology, before.map(AsRef::as_ref), lease);
        let first_of_cluster = topology.partitions.iter().all(|each| each.epoch.0 == topology.ballot.counter);
        let forgotten = (!first_of_cluster).then_some(self.started + lease);
        granted.max(forgotten).filter(|_| !mutant!("new_primary_does_not_wait_for_the_old_lease")).unwrap_or_default()
    }

    /// Acknowledges the accepted topology once it is on disk, the partitions to hand over are quiescent, the leases of
    /// excluded members have expired, and all read leases of earlier topologies have ended.
    pub(crate) fn confirm_accepted(&mut self, cx: &mut CallContext<'_>) {
        if self.volume.is_behind() {
            return;
        }
        let Some(pending) = self.pending_accept.as_ref().filter(|pending| pending.leases_until <= cx.now()) else {
            return;
        };
        if self.read_leases.are_held_before(pending.ballot, cx.now()) && !mutant!("topology_ignores_read_leases") {
            return;
        }
        let _interrupt = cx.shared.task_resources.interrupt.request();
        let Some(handed_over) = pending.freeze_partitions(cx) else { return };
        if let Some(PendingAccept { coordinator, ballot, .. }) = self.pending_accept.take() {
            self.check_confirmation(ballot, cx);
            if let Some(topology) = self.voter.accepted().filter(|topology| topology.ballot == ballot) {
                // The coordinator may exit before it commits.
                self.volume.write_last_versions(topology, &handed_over, cx);
            }
            tracing::debug!(epoch = ballot.counter, %coordinator, ?handed_over, "confirmed a topology");
            self.loopback.deliver(&coordinator, Message::Accepted { ballot, promised: ballot, handed_over }, cx);
        }
    }

    /// Asserts that no lease which this voter has granted contradicts the topology that it confirms.
    fn check_confirmation(&self, ballot: Ballot, cx: &CallContext<'_>) {
        debug_assert!(
            !self.read_leases.are_held_before(ballot, cx.now()),
            "rule H2: {ballot:?} overtakes a read lease"
        );
        if cfg!(debug_assertions)
            && let Some(topology) = self.voter.accepted().filter(|it| it.ballot == ballot)
        {
            let before = self.voter.committed().map(AsRef::as_ref);
            let until =
                self.reachability.heartbeats.granted_until(topology, before, cx.shared.config.timing.longest_lease);
            debug_assert!(
                until <= Some(cx.now()),
                "rule W7: {ballot:?} excludes a member with a lease until {until:?}"
            );
        }
    }

    /// Applies a topology that a quorum has accepted. Older topologies, and those of other clusters, are ignored.
    pub(super) fn commit(&mut self, topology: &Arc<Topology>, handed_over: HandedOver, cx: &mut CallContext<'_>) {
        let before = self.voter.committed().cloned();
        let own = cx.shared.config.identity.in_topology(topology);
        if before.is_none() && !self.departure.may_join(topology, cx.shared) {
            return;
        }
        if let Some((before, own)) = before.as_ref().zip(own)
            && before.cluster == topology.cluster
            && before.ballot < topology.ballot
            && own.state.is_live()
            && topology.reverts_copy(before, own.id)
            && !mutant!("diverged_copy_counts_as_in_sync")
        {
            let reason =
                "the other side of a split brain has won, and this node's entries differ from it; restarting empty";
            cx.effects.must_restart = Some(Restart::discarding(reason));
            return;
        }
        if self.volume.retired || !self.voter.commit(topology) {
            return;
        }
        cx.shared.view.set_read_lease(None);
        self.read_leases.retain(topology, cx.now());
        let epoch = topology.ballot.counter;
        let members = topology.members.len();
        tracing::debug!(epoch, members, quorum = topology.quorum, "committed a topology");
        self.cluster_merge.learn_cluster_age(topology, &self.handshakes, cx.now());
        self.volume.write_last_versions(topology, &handed_over, cx);
        self.volume.write(topology, cx.now(), cx.effects);
        self.volume.drop_foreign_entries(topology, cx);
        if self.reachability.notice_voters(before.as_deref(), topology, cx.now()) {
            // Send a heartbeat now, because the new voters have not confirmed a lease yet.
            self.heartbeat_sender.hurry(cx.now());
        }
        self.handed_over = handed_over;
        self.reachability.heartbeats.retain(topology);
        self.handshakes.admitted(before.as_deref(), topology, cx.now());
        cx.effects.topology_changed = true;
        cx.effects.has_events |= cx.shared.partitions.events.has_prefixes();
        let others = self.handshakes.hellos().values().map(|received| &received.hello.saved);
        let snapshots: Vec<_> = others.chain([&self.volume.saved]).map(|saved| &*saved.snapshot).collect();
        if let Some(before) = &before {
            self.inventory.record(&cx.shared.primary_sizes());
            self.inventory.observe(before, topology, &snapshots, cx.now());
            if self.departure.has_begun() && !mutant!("lost_keys_are_reported_twice") {
                self.departure.notice_exits(before, topology);
            }
        } else if !mutant!("restored_partitions_have_no_size") {
            self.inventory.estimate(&snapshots);
        }
        let Some(own) = own.filter(|member| member.state.is_live()) else {
            if let Some(me) = self.departure.removed_from_topology(topology, cx) {
                self.volume.keep_in_memory(me, before.as_deref(), topology, cx);
                self.handshakes.hurry(cx.now());
            }
            return;
        };
        let me = own.id;
        let has_joined = self.departure.runs_as(own) || before.is_none();
        if has_joined {
            self.heartbeat_sender.hurry(cx.now());
            self.reachability.restart_listening(cx.now());
            // The member may have missed a `FLUSHALL` (rule D3, training).
            if !mutant!("dictionary_outlives_a_missed_flush") {
                cx.shared.partitions.protection.compression.forget();
            }
        }
        self.volume.keep_if_unserved(topology, cx);
        let transition = Transition {
            before: before.as_deref(),
            topology,
            accepted: self.voter.accepted().map(AsRef::as_ref),
            handed_over: &self.handed_over,
            me,
        };
        transition.log_changes(cx.effects);
        transition.assign_roles(cx);
        cx.shared.view.publish(topology, Some(me), cx.now());
        if let Some(change) = self.departure.request(cx.shared).filter(|_| has_joined) {
            self.request(change, cx.now());
        }
        // A cancellation of the drain has crossed the exit (rule L2, shutdown).
        if self.departure.has_said_goodbye()
            && topology.stays(me)
            && !mutant!("exiting_member_takes_partitions_again")
            && let Some(change) = self.departure.say_goodbye(cx.shared)
        {
            self.request(change, cx.now());
        }
        let sharing = mutant!("each_member_allows_all_fills", topology.data_members().count(), 1);
        cx.shared.partitions.protection.fills.share_among(sharing);
        self.renew_lease(cx.shared);
        let is_closing = self.missing.has_volumes && topology.is_closing();
        cx.shared.task_resources.stepwise.set_closing(is_closing);
        if topology.reads_from_replicas() || is_closing {
            self.send_heartbeat_now(cx);
        }
    }

    // ---- topology writes, for which an acknowledgement waits (rule S2, writes to the volume)

    /// Handles a completed topology write. Returns false if the volume has been marked as failed in the meantime.
    pub(crate) fn topology_written(&mut self, number: u64, cx: &mut CallContext<'_>) -> bool {
        if self.volume.written(number) {
            cx.log(Level::Info, "the volume is writable again and has the latest topology");
        }
        self.confirm_accepted(cx);
        self.handle_own_messages(cx);
        self.volume.works
    }

    /// Resumes persistence after the volume has become writable again.
    pub(crate) fn volume_returned(&mut self, cx: &mut CallContext<'_>) {
        self.volume.resume(self.voter.accepted(), cx.now(), cx.effects);
    }

    /// Continues without a volume, because topologies can't be written.
    pub(crate) fn volume_failed(&mut self, why: &str, cx: &mut CallContext<'_>) {
        if self.volume.fail(why) {
            cx.log(Level::Error, format!("the volume can't be written, so this node runs without persistence: {why}"));
        }
        self.confirm_accepted(cx);
        self.handle_own_messages(cx);
    }
}
