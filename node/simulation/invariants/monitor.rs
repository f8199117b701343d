//! Observes the messages between nodes and the committed topologies while a history runs. Finds violations that clients
//! may never notice, and counts the events that a run must cover.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Arc,
};

use mizuya_cluster::{
    membership::member::{Generation, MemberState},
    protocol::{
        forward_batch::BatchedCommand,
        message::{Forwarded, Message},
    },
    topology::{Ballot, SyncState, Topology},
};
use mizuya_store::{
    commands::{Access, command_table, request::Request},
    version::PartitionEpoch,
};

use super::{
    former_primary_is_silent::AnsweredEpochs,
    memory_and_queues_are_bounded,
    no_acknowledged_write_lost::{self, CompleteCopies},
    no_needless_loss::{Holders, TOO_LATE},
    one_primary_per_epoch::Primaries,
    planned_changes_lose_nothing,
};
use crate::{
    nodes::host_of,
    nodes::{Nodes, Process},
    spec::FaultModel,
    world::{Statistics, Violation},
};

/// Topologies that may be committed while one acknowledgement is under way.
const RECENT: usize = 3;

pub(crate) struct Monitor {
    fault_model: FaultModel,
    /// Members have volumes, which remember topologies.
    has_volumes: bool,
    newest: Option<Arc<Topology>>,
    /// The number of in-sync copies of each partition, for the `RECENT` topologies before `newest`.
    copies_before: VecDeque<Vec<usize>>,
    /// The members that proposed a successor of each topology.
    proposers: BTreeMap<Ballot, BTreeSet<u64>>,
    /// Unanswered forwarded commands, by forwarding host and request number. The value is the partition, whether the
    /// command writes, and the reply credit.
    forwards: BTreeMap<(usize, u64), (usize, bool, u32)>,
    primaries: Primaries,
    complete_copies: CompleteCopies,
    holders: Holders,
    answered_epochs: AnsweredEpochs,
    /// So few members remember the newest topology that an older topology, or a new cluster, may replace it. Two sides
    /// may then each have a valid history.
    pub(crate) has_amnesia: bool,
    /// When all members were in one cluster again, after the end of all faults.
    reunited: Option<u64>,
}

impl Monitor {
    pub(crate) fn new(fault_model: FaultModel) -> Self {
        Self {
            fault_model,
            has_volumes: false,
            newest: None,
            copies_before: VecDeque::new(),
            proposers: BTreeMap::new(),
            forwards: BTreeMap::new(),
            primaries: Primaries::default(),
            complete_copies: CompleteCopies::default(),
            holders: Holders::default(),
            answered_epochs: AnsweredEpochs::default(),
            has_amnesia: false,
            reunited: None,
        }
    }

    pub(crate) fn members_have_volumes(&mut self) {
        self.has_volumes = true;
    }

    pub(crate) fn paused_for(&mut self, process: Generation, millis: u64) {
        self.holders.too_late.extend((millis >= TOO_LATE).then_some(process));
    }

    pub(crate) fn cluster_reunited(&mut self, now: u64) {
        self.reunited = Some(now);
    }

    /// Returns the time from which reads are checked for order, or `None` if all reads are.
    pub(crate) fn reads_count_since(&self) -> Option<u64> {
        self.has_amnesia.then(|| self.reunited.unwrap_or(u64::MAX))
    }

    /// Checks a message that a node sends.
    pub(crate) fn message_sent(
        &mut self,
        process: &Process,
        from: usize,
        to: usize,
        message: &Message,
        statistics: &mut Statistics,
    ) -> Option<Violation> {
        match message {
            Message::Relayed(relayed) if relayed.generation == process.generation => {
                return self.message_sent(process, from, host_of(&relayed.to), &relayed.message, statistics);
            }
            Message::Appends(appends) => {
                let routing = process.node.routing();
                let topology = routing.topology.as_ref()?;
                let appends = appends.decode(appends.sent).expect("a node's own message");
                return appends.iter().filter(|(append, _)| append.records > 0).find_map(|(append, _)| {
                    self.acts_as_primary(process, topology, append.partition.index(), append.epoch)
                });
            }
            Message::Chunk(chunk) => statistics.resyncs += u64::from(chunk.from == 0),
            Message::Dictionary { content, .. } => statistics.sent_dictionaries += u64::from(!content.0.is_empty()),
            Message::DictionaryUnknown => statistics.unknown_dictionaries += 1,
            Message::Confirms(confirms) => {
                let replays = confirms.decode().flatten().filter(|confirm| confirm.gap && confirm.needs_from.is_none());
                statistics.replays += replays.count() as u64;
            }
            Message::Promise { asked: ballot, promised, .. } | Message::Accepted { ballot, promised, .. } => {
                statistics.refused_old_ballots += u64::from(promised > ballot);
            }
            Message::Prepare(epoch) => self.topology_proposed(*epoch, statistics),
            Message::Forward(forward) => {
                statistics.key_lists += u64::from(matches!(forward.body, Request::Keys(_)));
                let writes = forward.body.access() == Access::Write;
                self.forwards.insert((from, forward.id), (forward.partition.index(), writes, forward.reply_credit));
            }
            Message::ForwardBatch(batch) => {
                let mut input = &batch.commands[..];
                let commands = std::iter::from_fn(|| BatchedCommand::read(&mut input));
                for (BatchedCommand { partition, args, .. }, id) in commands.zip(batch.first_id..) {
                    let command = command_table::lookup(&args).expect("a known command");
                    let reply_credit = if command.has_plain_reply() { batch.reply_credit } else { u32::MAX };
                    self.forwards
                        .insert((from, id), (partition.index(), command.access == Access::Write, reply_credit));
                    statistics.batched_commands += u64::from(id != batch.first_id);
                }
            }
            Message::Forwarded { id, outcome: Forwarded::Reply { bytes, .. } } => {
                return self.reply_sent(process, to, *id, bytes);
            }
            Message::Replies(batch) => {
                return batch.replies().find_map(|(id, bytes)| self.reply_sent(process, to, id, bytes));
            }
            _ => {}
        }
        None
    }

    fn reply_sent(&mut self, process: &Process, to: usize, id: u64, reply: &[u8]) -> Option<Violation> {
        if matches!(reply.first(), Some(b'-' | b'!')) {
            return None;
        }
        let (partition, writes, reply_credit) = self.forwards.remove(&(to, id))?;
        if reply.len() > reply_credit as usize {
            return Some(memory_and_queues_are_bounded::reply_exceeds_credit(reply.len(), reply_credit));
        }
        writes.then(|| self.write_acknowledged(process, partition)).flatten()
    }

    fn topology_proposed(&mut self, ballot: Ballot, statistics: &mut Statistics) {
        let Some(base) = &self.newest else { return };
        let proposers = self.proposers.entry(base.ballot).or_default();
        statistics.competing_proposals += u64::from(proposers.insert(ballot.proposer) && proposers.len() == 2);
    }

    /// Checks a command that a node answers immediately, without waiting for its replicas.
    pub(crate) fn answered_at_once(&mut self, process: &Process, partition: usize) -> Option<Violation> {
        let routing = process.node.routing();
        let topology = routing.topology.as_ref()?;
        let assignment = &topology.partitions[partition];
        let is_checked = assignment.primary() == routing.me && !self.has_amnesia;
        is_checked.then(|| self.answered_epochs.check(topology.cluster, partition, assignment.epoch)).flatten()
    }

    /// A node acknowledges a write that it has executed.
    pub(crate) fn write_acknowledged(&mut self, process: &Process, partition: usize) -> Option<Violation> {
        self.complete_copies.write_acknowledged(partition);
        let routing = process.node.routing();
        let topology = routing.topology.as_ref()?;
        let assignment = &topology.partitions[partition];
        if assignment.primary() != routing.me {
            return None;
        }
        let before = self.copies_before.iter().map(|copies| copies[partition]).max().unwrap_or(0);
        let copies = assignment.in_sync().count().max(before);
        no_acknowledged_write_lost::check_acknowledgement(copies, topology.live.write_quorum, partition)
            .or_else(|| self.acts_as_primary(process, topology, partition, assignment.epoch))
    }

    /// With M at most half of the voters, two sides may have a primary in the same epoch until they meet (rule Q3, half
    /// the voters).
    fn acts_as_primary(
        &mut self,
        process: &Process,
        topology: &Topology,
        partition: usize,
        epoch: PartitionEpoch,
    ) -> Option<Violation> {
        (topology.needs_majority() && self.fault_model != FaultModel::SplitBrain)
            .then(|| self.primaries.check(topology.cluster, partition, epoch, process.generation))
            .flatten()
    }

    /// A node has a new topology. Returns the partitions that start empty in it.
    pub(crate) fn topology_changed(
        &mut self,
        topology: &Arc<Topology>,
        nodes: &Nodes,
        statistics: &mut Statistics,
    ) -> (Vec<usize>, Option<Violation>) {
        let Some(before) = self.newest.replace(topology.clone()) else { return (Vec::new(), None) };
        if before.cluster != topology.cluster {
            self.has_amnesia = true;
            return (Vec::new(), None);
        }
        if before.ballot >= topology.ballot {
            self.newest = Some(before);
            return (Vec::new(), None);
        }
        statistics.topologies += 1;
        count_changes(&before, topology, statistics);
        self.copies_before.push_front(before.partitions.iter().map(|partition| partition.in_sync().count()).collect());
        self.copies_before.truncate(RECENT);
        let pairs = before.partitions.iter().zip(&topology.partitions).enumerate();
        let emptied: Vec<usize> = pairs
            .filter(|(_, (before, now))| no_acknowledged_write_lost::is_emptied(before, now))
            .map(|(partition, _)| partition)
            .collect();
        statistics.emptied_partitions += emptied.len() as u64;
        let needless = self.holders.check(&before, &emptied, nodes);
        let lost = self.complete_copies.check_topology(topology, &emptied).or(needless).filter(|_| !self.has_amnesia);
        let forbidden = emptied.first().filter(|_| !self.has_amnesia).and_then(|partition| match self.fault_model {
            FaultModel::PlannedOnly => {
                Some(planned_changes_lose_nothing::partition_emptied(topology.ballot.counter, *partition))
            }
            FaultModel::Tolerated | FaultModel::Linearizable => {
                Some(no_acknowledged_write_lost::partition_emptied(topology, *partition))
            }
            FaultModel::Unlimited | FaultModel::SplitBrain => None,
        });
        self.process_ended(nodes);
        (emptied, forbidden.or(lost))
    }

    /// Checks whether enough members are left that remember the newest topology.
    pub(crate) fn process_ended(&mut self, nodes: &Nodes) {
        let Some(topology) = &self.newest else { return };
        let running: Vec<Generation> = nodes.generations();
        let remember = topology.voters().filter(|member| running.contains(&member.generation)).count();
        let is_forgotten = !self.has_volumes && remember < topology.quorum as usize;
        if is_forgotten || (!topology.needs_majority() && self.fault_model != FaultModel::PlannedOnly) {
            self.has_amnesia = true;
        }
    }
}

fn count_changes(before: &Topology, topology: &Topology, statistics: &mut Statistics) {
    for (former, now) in before.partitions.iter().zip(&topology.partitions) {
        let is_dead = former.primary().is_some_and(|id| !topology.is_live(id));
        let is_promoted = now.primary().is_some_and(|id| former.in_sync().skip(1).any(|copy| copy == id));
        statistics.promotions += u64::from(is_dead && is_promoted);
        let mut eligible =
            former.copies.iter().filter(|copy| copy.sync_state == SyncState::Eligible).map(|copy| copy.member);
        statistics.eligible_promotions += u64::from(eligible.any(|id| now.primary() == Some(id)));
    }
    for member in &topology.members {
        let former = before.member(member.id);
        let was = former.map(|member| member.state);
        statistics.moved_votes += u64::from(former.is_some_and(|former| former.has_vote && !member.has_vote));
        let is_cancelled = matches!(was, Some(MemberState::Leaving(_))) && member.state == MemberState::Active;
        statistics.cancelled_drains += u64::from(is_cancelled);
        statistics.rejoins += u64::from(former.is_none() && member.past.rejoins > 0);
    }
}
