//! This member as a voter: it promises, accepts proposals, and hands over the primaries that they move (rules T1 and
//! T2, the topology; rule W7, leases).

use std::{sync::Arc, time::Duration};

use mizuya_store::{clock::Millis, partition::Partition};

use super::{Control, coordinator::PROPOSAL_TIMEOUT};
use crate::{
    call::CallContext,
    membership::member::MemberName,
    message::Message,
    topology::{Assignment, Epoch, Topology, proposer::HandedOver, voter::Acceptance},
};

/// An accepted topology that can't be acknowledged yet: local primaries still wait for their replicas' last
/// confirmations, or an excluded member may still hold a lease.
pub(super) struct PendingAccept {
    coordinator: MemberName,
    epoch: Epoch,
    /// Partitions whose primary role this member loses.
    handing_over: Vec<Partition>,
    leases_until: Millis,
}

impl Control {
    pub(super) fn promise(&mut self, to: &MemberName, asked: Epoch, cx: &mut CallContext<'_>) {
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
            self.reachability.heartbeats.get(to).is_some_and(|contact| contact.accepted >= topology.epoch)
        };
        let accepted = self.voter.accepted().filter(|topology| !knows(topology)).cloned();
        self.deliver(to, Message::Promise { asked, promised, accepted }, cx);
    }

    pub(super) fn accept(&mut self, from: &MemberName, topology: &Arc<Topology>, cx: &mut CallContext<'_>) {
        let identity = &cx.shared.config.identity;
        let proposal_timeout = PROPOSAL_TIMEOUT + cx.shared.config.timing.longest_lease + Duration::from_secs(1);
        if identity.in_topology(topology).is_none() {
            return;
        }
        match self.voter.accept(topology, cx.now(), proposal_timeout) {
            Acceptance::NotForMe => {}
            Acceptance::Refused(promised) => {
                let epoch = topology.epoch.counter;
                tracing::debug!(epoch, promised = promised.counter, coordinator = %from, "refused a topology");
                let message = Message::Accepted { epoch: topology.epoch, promised, handed_over: HandedOver::new() };
                self.deliver(from, message, cx);
            }
            Acceptance::Accepted => {
                let handing_over = self.prepare_partitions(topology, cx);
                let epoch = topology.epoch.counter;
                tracing::debug!(epoch, coordinator = %from, ?handing_over, "accepted a topology");
                self.pending_accept = Some(PendingAccept {
                    coordinator: from.clone(),
                    epoch: topology.epoch,
                    handing_over,
                    leases_until: self.leases_until(topology, cx),
                });
                self.volume.write(topology, cx.now(), cx.effects);
                if !identity.runs_in(topology) {
                    self.resign(cx.shared);
                }
                self.confirm_accepted(cx);
            }
        }
    }

    /// Fences the dead primaries that the topology replaces, by rejecting their changes. Returns the partitions whose
    /// primary role this member must hand over.
    fn prepare_partitions(&self, topology: &Topology, cx: &CallContext<'_>) -> Vec<Partition> {
        let me = cx.shared.config.identity.in_topology(topology).map(|member| member.id);
        let before = self.voter.committed();
        let _interrupt = cx.shared.executor.interrupt.request();
        let mut handing_over = Vec::new();
        for (number, assignment) in topology.partitions.iter().enumerate() {
            let partition = Partition(number as u16);
            let hands_over = assignment.former_primary.is_some() && assignment.former_primary == me;
            let stops = topology.closed && assignment.primary() == me;
            if hands_over || stops {
                handing_over.push(partition);
            }
            let former = before.map(|before| &before.partitions[number]);
            let dead = former.and_then(Assignment::primary).is_some_and(|primary| !topology.is_live(primary));
            if dead && former.is_some_and(|former| former.epoch < assignment.epoch) {
                cx.shared.partitions.lock(partition).refuse_below(assignment.epoch);
            }
        }
        handing_over
    }

    /// Returns when the last lease expires that this member, or its previous generation, may have confirmed to a member
    /// that the topology excludes.
    fn leases_until(&self, topology: &Topology, cx: &CallContext<'_>) -> Millis {
        let lease = cx.shared.config.timing.longest_lease;
        let before = self.voter.committed();
        let granted = self.reachability.heartbeats.granted_until(topology, before.map(AsRef::as_ref), lease);
        let first_of_cluster = topology.partitions.iter().all(|each| each.epoch.0 == topology.epoch.counter);
        let forgotten = (!first_of_cluster).then_some(self.started + lease);
        granted.max(forgotten).filter(|_| !mutant!("new_primary_does_not_wait_for_the_old_lease")).unwrap_or_default()
    }

    /// Acknowledges the accepted topology once it is on disk, the partitions to hand over are quiescent, and the leases
    /// of excluded members have expired.
    pub(crate) fn confirm_accepted(&mut self, cx: &mut CallContext<'_>) {
        if self.volume.is_behind() {
            return;
        }
        let Some(pending) = self.pending_accept.as_ref().filter(|pending| pending.leases_until <= cx.now()) else {
            return;
        };
        let _interrupt = cx.shared.executor.interrupt.request();
        // Freeze no partition while another still has locks, because the lock owner's remaining commands must be able
        // to finish (rule X9, handovers).
        let is_locked = |partition: &&Partition| !cx.shared.partitions.lock(**partition).close_for_locks(cx.now());
        if pending.handing_over.iter().filter(is_locked).count() > 0 {
            return;
        }
        // Freeze all partitions now, even if the first is not quiescent yet.
        let frozen = |partition: &Partition| (*partition, cx.shared.partitions.lock(*partition).freeze(cx.now()));
        let versions: Vec<_> = pending.handing_over.iter().map(frozen).collect();
        let at_rest: Option<HandedOver> =
            versions.into_iter().map(|(partition, version)| Some((partition, version?))).collect();
        let Some(handed_over) = at_rest else { return };
        if let Some(PendingAccept { coordinator, epoch, .. }) = self.pending_accept.take() {
            tracing::debug!(epoch = epoch.counter, %coordinator, ?handed_over, "confirmed a topology");
            self.deliver(&coordinator, Message::Accepted { epoch, promised: epoch, handed_over }, cx);
        }
    }
}
