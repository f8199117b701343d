//! Applies a committed topology on this member: new roles for its partitions, and new routing for its clients (rule T2,
//! commits; rule W1, versions).

use std::{collections::BTreeMap, sync::Arc};

use mizuya_store::{partition::Partition, version::Version};

use super::{Control, volume::Restored};
use crate::{
    call::CallContext,
    effects::{Effects, Level},
    membership::member::{Intent, MemberId, MemberState},
    replica::{HANDOVER_TIMEOUT, RoleChange, ServeFrom},
    topology::{Assignment, Topology, proposer::HandedOver},
};

impl Control {
    /// Applies a topology that a quorum has accepted. Older topologies, and those of other clusters, are ignored.
    pub(super) fn commit(&mut self, topology: &Arc<Topology>, handed_over: HandedOver, cx: &mut CallContext<'_>) {
        let before = self.voter.committed().cloned();
        let own = cx.shared.config.identity.in_topology(topology);
        // A node that began to leave before it joined has nothing to hand over, and must not be assigned anything.
        if before.is_none() && (own.is_none() || self.departure.has_begun()) {
            return;
        }
        if self.volume.is_retired() || !self.voter.commit(topology) {
            return;
        }
        let epoch = topology.epoch.counter;
        let members = topology.members.len();
        tracing::debug!(epoch, members, quorum = topology.quorum, "committed a topology");
        self.learn_cluster_age(topology, cx.now());
        self.volume.write(topology, cx.now(), cx.effects);
        self.drop_foreign_entries(topology, cx);
        if self.reachability.notice_voters(before.as_deref(), topology, cx.now()) {
            // Send a heartbeat now, because the new voters have not confirmed a lease yet.
            self.next_heartbeat = cx.now();
        }
        self.handed_over = handed_over;
        self.reachability.heartbeats.retain(topology);
        self.handshakes.admitted(before.as_deref(), topology, cx.now());
        cx.effects.topology_changed = true;
        cx.effects.has_events |= cx.shared.partitions.events.has_prefixes();
        let Some(me) = own.filter(|member| member.state.is_live()).map(|member| member.id) else {
            return self.removed_from_topology(topology, cx);
        };
        log_changes(before.as_deref(), topology, cx.effects);
        self.assign_roles(before.as_deref(), topology, me, cx);
        cx.shared.view.publish(topology, Some(me));
        let sharing = mutant!("each_member_allows_all_fills", topology.members.len(), 1);
        cx.shared.partitions.protection.fills.share_among(sharing);
        self.renew_lease(cx.shared);
    }

    fn removed_from_topology(&mut self, topology: &Arc<Topology>, cx: &mut CallContext<'_>) {
        cx.shared.view.set_lease(None);
        cx.shared.view.publish(topology, None);
        if self.departure.has_begun() {
            self.departure.removed = true;
        } else {
            cx.effects.must_restart = Some(format!(
                "the cluster continued without {} (the node was unreachable for longer than the suspicion timeout, or \
                 was removed); restarting to rejoin",
                cx.own_name()
            ));
        }
    }

    /// Tells every partition its role.
    fn assign_roles(&self, before: Option<&Topology>, topology: &Topology, me: MemberId, cx: &mut CallContext<'_>) {
        let _interrupt = cx.shared.executor.interrupt.request();
        let versions: BTreeMap<Partition, Version> = self.handed_over.iter().copied().collect();
        let names = |id: MemberId| topology.member(id).map(|member| member.name.clone());
        let mut due = Vec::new();
        let mut lost = 0;
        let mut restored = Restored::default();
        cx.effects.erase |= topology.member(me).is_some_and(|m| m.state == MemberState::Leaving(Intent::Depart));
        // A commit may arrive after this member has accepted a higher topology and reported its last versions for it.
        let next = self.voter.accepted().filter(|accepted| accepted.epoch > topology.epoch);
        for (number, assignment) in topology.partitions.iter().enumerate() {
            let partition = Partition(number as u16);
            let former = before.map(|before| &before.partitions[number]);
            lost += u64::from(former.is_some_and(|former| was_lost(former, assignment)));
            let caught_up =
                |version: &Version| ServeFrom::Version { version: *version, deadline: cx.now() + HANDOVER_TIMEOUT };
            let change = RoleChange {
                me,
                counter: topology.epoch.counter,
                assignment,
                names: &names,
                serve_from: versions.get(&partition).map_or(ServeFrom::Now, caught_up),
                write_quorum: topology.live.write_quorum,
                read_quorum: topology.live.read_quorum,
                complete: topology.running(assignment).count() >= topology.live.factor as usize,
                hands_over: topology.closed
                    || next.is_some_and(|next| next.closed || next.partitions[number].primary() != Some(me)),
            };
            let mut replica = cx.shared.partitions.lock(partition);
            let recovered = replica.recovered();
            cx.shared.partitions.accounted(&mut replica, |replica| replica.change_role(&change, cx.now(), &mut due));
            let goes_on = replica.is_primary() && assignment.empty_since < assignment.epoch.0;
            restored.count(recovered.filter(|_| goes_on), former);
            replica.release_replies(&mut due);
            cx.schedule_replication(&mut replica);
            if let Some(successor) = replica.usage_recipient() {
                cx.shared.outboxes.schedule_send(successor, partition, cx.effects);
            }
        }
        if lost > 0 {
            add(&cx.shared.counters.lost_partitions, lost);
            cx.log(Level::Error, format!("{lost} partitions had no in-sync copy left and start empty"));
        }
        add(&cx.shared.counters.restored_partitions, restored.partitions);
        add(&cx.shared.counters.restored_lossy, restored.lossy);
        restored.log(cx.effects);
        cx.reply_all(due);
    }

    /// Requests a restart if this member can no longer rejoin its cluster.
    pub(super) fn restart_if_abandoned(&self, cx: &mut CallContext<'_>) {
        let Some(topology) = self.voter.committed() else { return };
        if self.has_lost_all_voters(topology, cx) {
            cx.effects.must_restart =
                Some("all voters of the cluster stopped while this node was joining; restarting".to_owned());
        }
        // A member without a quorum may learn from the volumes of restarted nodes that the cluster continued without
        // it. Its copies are then stale, so it restarts with the others (rule S1, restored snapshots).
        if self.reachability.without_lease.is_none() || self.departure.has_begun() {
            return;
        }
        let Some(accepted) = self.voter.accepted() else { return };
        let Some(higher) = self.handshakes.remembered(accepted, cx.now()) else { return };
        if !cx.shared.config.identity.runs_in(&higher) {
            cx.effects.must_restart = Some(format!(
                "restarted members have saved topology {}, which excludes this process; restarting",
                higher.epoch.counter
            ));
        }
    }

    /// Whether this member is still joining and all voters have exited, so that nobody can admit it.
    fn has_lost_all_voters(&self, topology: &Topology, cx: &CallContext<'_>) -> bool {
        let own = cx.shared.config.identity.in_topology(topology);
        if own.is_none_or(|own| own.state != MemberState::Joining) || !topology.all_vote() {
            return false;
        }
        let replaced = self.replaced(topology, cx);
        let is_gone = |member| self.handshakes.is_in_other_cluster(topology, member, cx.now());
        topology.voters().all(|member| replaced.contains(&member.id) || is_gone(member))
    }
}

fn add(counter: &std::sync::atomic::AtomicU64, more: u64) {
    counter.fetch_add(more, std::sync::atomic::Ordering::Relaxed);
}

fn was_lost(former: &Assignment, now: &Assignment) -> bool {
    !former.copies.is_empty() && (former.empty_since < now.empty_since || now.copies.is_empty())
}

fn log_changes(before: Option<&Topology>, topology: &Topology, effects: &mut Effects) {
    let former = |id| before.and_then(|before: &Topology| before.member(id)).map(|member| member.state);
    for member in topology.members.iter().filter(|member| former(member.id) != Some(member.state)) {
        let level = if member.state == MemberState::Down { Level::Warn } else { Level::Info };
        effects.log(level, format!("{} ({}) is {}", member.name, member.id, word(member.state)));
    }
    let members = before.iter().flat_map(|before| &before.members);
    for gone in members.filter(|member| topology.member(member.id).is_none()) {
        effects.log(Level::Info, format!("{} ({}) is no longer a member", gone.name, gone.id));
    }
}

fn word(state: MemberState) -> &'static str {
    match state {
        MemberState::Joining => "joining",
        MemberState::Active => "active",
        MemberState::Cordoned => "cordoned",
        MemberState::Leaving(_) => "leaving",
        MemberState::Away => "away for a restart",
        MemberState::Down => "down",
    }
}
