//! Checks the invariants: on each reply to a client, on each new topology, and after all faults have ended.

use mizuya_cluster::membership::member::{Intent, MemberState};
use mizuya_settings::Restore;
use mizuya_store::{partition::Partition, resp::Reply};

use super::{Caller, Cluster};
use crate::{
    invariants::{
        check_read, copies_are_equal, copies_are_restored, former_primary_is_silent, linearizable,
        memory_and_queues_are_bounded, one_topology, planned_changes_refuse_nothing, strictly_serializable,
    },
    spec::FaultModel,
    workload::{Completion, Rules},
    world::Violation,
};

/// How long after a change of the topology former primaries are checked at each tick, in milliseconds.
const SETTLING: u64 = 400;
/// How long clients may wait for their last answers, in milliseconds.
const ANSWER_TIMEOUT: u64 = 20_000;

impl Cluster {
    /// Whether all nodes agree on one topology, and every partition has all its copies.
    pub(crate) fn is_healthy(&self) -> bool {
        one_topology::holds(&self.nodes) && copies_are_restored::holds(&self.nodes, self.spec.factor)
    }

    /// Checks that the cluster has recovered. Call this after `limit` milliseconds without faults.
    pub(crate) fn check_recovered(&mut self, limit: u64) {
        let violation = one_topology::check(&self.nodes, limit)
            .or_else(|| copies_are_restored::check(&self.nodes, self.spec.factor, limit));
        self.world.report(violation);
    }

    /// Checks the invariants that hold once clients have been idle for a while.
    pub(crate) fn check_at_rest(&self) -> Option<Violation> {
        copies_are_equal::check(&self.nodes)
            .or_else(|| memory_and_queues_are_bounded::check_at_rest(&self.nodes, self.spec.max_bytes))
    }

    /// Records that all members are in one cluster and all faults have ended, so the losing side of a split knows that
    /// it lost.
    pub(crate) fn reunited(&mut self) {
        self.monitor.cluster_reunited(self.world.now);
    }

    /// Checks a command that a node has answered from its own copy, without waiting.
    pub(super) fn check_answer_at_once(&mut self, host: usize, caller: Caller, partition: Partition) {
        let (Caller::Workload(_), Some(process)) = (caller, self.nodes.process(host)) else { return };
        self.world.report(self.monitor.answered_at_once(process, partition.index()));
        let is_primary = process.node.routing().primary(partition) == Some(self.nodes.name(host));
        self.world.statistics.replica_reads += u64::from(!is_primary);
        self.check_acknowledgement(host, caller);
    }

    /// Checks a write that its client's own node has executed and acknowledged.
    pub(super) fn check_acknowledgement(&mut self, host: usize, caller: Caller) {
        if let Caller::Workload(request) = caller
            && let Some(partition) = self.clients.partition_written(request)
            && let Some(process) = self.nodes.process(host)
        {
            self.world.report(self.monitor.write_acknowledged(process, partition));
        }
    }

    pub(super) fn answer_client(&mut self, request: u64, reply: &Reply) {
        match self.clients.receive(request, reply, &mut self.world) {
            Some(Completion::Read(key, read)) => {
                let entry = &self.clients.ledger.entries[&key];
                let reunited = self.monitor.reads_count_since();
                let rules = Rules::of(&self.spec);
                let violation = check_read(key, entry, &read, self.fault_model, reunited, &rules);
                if violation.is_some() {
                    self.world.trace.watched.get_or_insert(key);
                }
                self.world.report(violation);
            }
            Some(Completion::Refused { request, error, is_final }) => {
                if is_final {
                    let text = format!("{request} is refused although the cluster is healthy: {error}");
                    self.world.report(Some(Violation::new(one_topology::NAME, text)));
                }
                // While a member of such a cluster leaves, its partitions may have no primary that reaches the quorum.
                let holders = self.spec.members - usize::from(self.arbiter.is_some());
                let needs_all = self.spec.read_quorum.max(self.spec.write_quorum) as usize >= holders;
                let may_miss_quorum = needs_all && self.faults.has_changed_lately(self.world.now);
                // A broken stream loses the long replies under way (rule M1, long replies), which no planned change
                // may.
                let has_broken = self.faults.last_broken_stream.is_some_and(|at| self.world.now < at + 500);
                // A partition that fits on no other member stays on the restarting one's volume (rule U5, handover).
                let waits = |partition| error.contains(&format!("partition {partition} waits for the node"));
                let is_excused = may_miss_quorum && error.starts_with("UNAVAILABLE")
                    || self.left_on_volumes.iter().any(waits)
                    || has_broken && error.contains("held the reply");
                if self.fault_model == FaultModel::PlannedOnly && !is_excused {
                    self.world.report(planned_changes_refuse_nothing::check(&request, &error));
                }
            }
            None => {}
        }
    }

    pub(super) fn topology_changed(&mut self, host: usize) {
        let Some(topology) = self.nodes.node(host).and_then(|node| node.routing().topology.clone()) else { return };
        let world = &mut self.world;
        world.trace.log_topology(world.now, host, &topology);
        let (emptied, violation) = self.monitor.topology_changed(&topology, &self.nodes, &mut world.statistics);
        world.report(violation);
        let lossy = self.nodes.node(host).map_or(0, |node| node.reports().totals().restored_lossy);
        if lossy > 0 && world.disks.restore != Some(Restore::Lossy) {
            let text = format!("{} reports {lossy} lossy restores, which are not allowed", self.nodes.name(host));
            world.report(Some(Violation::new(copies_are_restored::NAME, text)));
        }
        self.clients.ledger.partitions_emptied(&emptied, world.now);
        self.clients.logs.iter_mut().for_each(|logs| logs.topologies.push((world.now, topology.clone())));
        for (index, each) in topology.partitions.iter().enumerate().filter(|_| world.disks.restore.is_some()) {
            let state = each.primary().and_then(|id| topology.member(id)).map(|member| member.state);
            if each.lacks_memory && each.copies.len() == 1 && state == Some(MemberState::Leaving(Intent::Restart)) {
                self.left_on_volumes.insert(index);
            }
        }
        self.topology_settles_at = world.now + SETTLING;
        self.check_former_primaries();
    }

    pub(super) fn check_former_primaries(&mut self) {
        if !self.monitor.has_amnesia {
            self.world.report(former_primary_is_silent::check(&self.nodes, self.world.now));
        }
    }

    /// Stops the clients, reads every key once more, and rechecks all reads against the complete history.
    pub(crate) fn check_clients(&mut self) {
        self.check_rough_clients();
        self.clients.stop();
        if !self.run_until(ANSWER_TIMEOUT, |cluster| cluster.clients.are_idle()) {
            let text = format!("no answer after {ANSWER_TIMEOUT} ms: {}", self.clients.unanswered());
            return self.world.report(Some(Violation::new(one_topology::NAME, text)));
        }
        self.clients.send_final_reads(&mut self.world, &self.nodes);
        if !self.run_until(ANSWER_TIMEOUT, |cluster| cluster.clients.are_idle()) {
            let text = format!("a final read has no answer after {ANSWER_TIMEOUT} ms");
            self.world.report(Some(Violation::new(one_topology::NAME, text)));
        }
        self.clients.end_final_reads();
        self.check_all_reads();
        self.world.report(self.clients.logs.as_ref().and_then(strictly_serializable::check));
        if !self.monitor.has_amnesia {
            let violation = linearizable::check(&self.clients.registers, &mut self.world.statistics);
            self.world.report(violation);
        }
    }

    fn check_all_reads(&mut self) {
        let reunited = self.monitor.reads_count_since();
        let rules = Rules::of(&self.spec);
        let violation = self.clients.ledger.entries.iter().find_map(|(key, entry)| {
            let check = |read| check_read(*key, entry, read, self.fault_model, reunited, &rules);
            entry.reads.iter().find_map(check).map(|violation| (*key, violation))
        });
        if let Some((key, violation)) = violation {
            self.world.trace.watched.get_or_insert(key);
            self.world.report(Some(violation));
        }
    }
}
