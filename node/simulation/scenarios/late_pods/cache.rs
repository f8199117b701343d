//! A filled cache whose pods stop as the server does, and the keys that it must still have.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use bytes::Bytes;
use mizuya_cluster::{LeaveLimits, config::RepairPolicy, membership::member::Intent};
use mizuya_settings::{KeyRule, MapSettings, Restore, RuleEviction, quorum::MemberQuorum};
use mizuya_store::{
    partition::{Partition, partition_of},
    resp::Reply,
};
use rand::RngExt;

use crate::{
    cluster::Cluster,
    invariants::copies_are_equal,
    nodes::{host_of, name_of},
    scenarios::failures::hosts_of,
    spec::ClusterSpec,
    world::HOSTS,
};

const MAX_BYTES: u64 = 512 << 10;
const VALUE_BYTES: usize = 1000;
// In milliseconds. Shorter than the defaults, because waiting is most of a history's cost.
pub(super) const REPAIR_AFTER: u64 = 60_000;
pub(super) const RESTORE_TIMEOUT: u64 = 50_000;
const REJOIN_TIMEOUT: u64 = 10_000;
const LEAVE_TIMEOUT: u64 = 2000;
const GOODBYE_TIMEOUT: u64 = 1000;

pub(super) const SESSION: &str = "session:";
pub(super) const PAGE: &str = "page:";

#[derive(Clone, Copy, Debug)]
pub(super) struct Layout {
    pub(super) members: usize,
    pub(super) partitions: u16,
    pub(super) factor: u32,
    pub(super) write_quorum: u32,
    pub(super) member_quorum: MemberQuorum,
    pub(super) has_volumes: bool,
    pub(super) zones: &'static [&'static str],
    /// Percent of the memory that is written as protected entries, and then as ordinary ones.
    pub(super) sessions: u64,
    pub(super) pages: u64,
}

impl Layout {
    pub(super) const HALF_FULL: Self = Self {
        members: 3,
        partitions: 32,
        factor: 2,
        write_quorum: 1,
        member_quorum: MemberQuorum::Auto,
        has_volumes: false,
        zones: &[""],
        sessions: 0,
        pages: 50,
    };
    pub(super) const FULL: Self = Self { pages: 150, ..Self::HALF_FULL };
}

/// A pod that has got SIGTERM.
#[derive(Clone, Copy)]
enum Stopping {
    HandingOver(LeaveLimits),
    SayingGoodbye { until: u64 },
    Saving,
}

pub(super) struct Cache {
    pub(super) cluster: Cluster,
    pub(super) layout: Layout,
    pub(super) leave_timeout: Duration,
    /// The keys that were there after the last check, and that no client has tried to delete.
    expected: BTreeSet<Bytes>,
    deleted: BTreeSet<Bytes>,
    stopping: BTreeMap<usize, Stopping>,
    written: u64,
    starts: u64,
    allowed_restarts: u64,
}

impl Cache {
    pub(super) fn new(layout: Layout, seed: u64) -> Self {
        let Layout { members, factor, write_quorum, member_quorum, .. } = layout;
        let spec = ClusterSpec {
            members,
            factor,
            write_quorum,
            member_quorum,
            partitions: layout.partitions,
            max_bytes: MAX_BYTES,
            gossip: true,
            frame_bytes: 8000,
            ..ClusterSpec::THREE_NODES
        };
        let mut cluster = Cluster::seeded(spec, seed);
        cluster.world.log(|| format!("seed {seed}: {layout:?}"));
        cluster.encodes_messages = seed.is_multiple_of(7);
        cluster.faults.no_automatic_restarts = true;
        cluster.zones = layout.zones;
        cluster.repair = RepairPolicy {
            rejoin_timeout: Duration::from_millis(REJOIN_TIMEOUT),
            repair_after: Duration::from_millis(REPAIR_AFTER),
            restore_timeout: Duration::from_millis(RESTORE_TIMEOUT),
            allows_eviction: false,
            surge_node: None,
        };
        let rule = KeyRule { prefix: SESSION.to_owned(), eviction: RuleEviction::Last, ..KeyRule::default() };
        cluster.maps = vec![MapSettings { rules: vec![rule], ..MapSettings::default() }];
        if layout.has_volumes {
            cluster.add_volumes(Restore::Strict);
            cluster.world.disks.max_write_time = 3;
        }
        cluster.wait_until_healthy();
        cluster.run_for(500);
        let mut cache = Self {
            cluster,
            layout,
            leave_timeout: Duration::from_millis(LEAVE_TIMEOUT),
            expected: BTreeSet::new(),
            deleted: BTreeSet::new(),
            stopping: BTreeMap::new(),
            written: 0,
            starts: members as u64,
            allowed_restarts: 0,
        };
        cache.write(SESSION, layout.sessions);
        cache.write(PAGE, layout.pages);
        cache.expected = cache.keys();
        cache
    }

    /// Returns about how many keys fit on this many members.
    pub(super) fn capacity(members: usize, copies: u32) -> usize {
        MAX_BYTES as usize * members / (copies as usize).min(members).max(1) / (VALUE_BYTES + 100)
    }

    /// Writes new keys for this percentage of the memory. Returns how many writes were refused.
    pub(super) fn write(&mut self, prefix: &str, percent: u64) -> usize {
        let count = Self::capacity(self.layout.members, self.layout.factor) as u64 * percent / 100;
        let mut refused = 0;
        for _ in 0..count.div_ceil(4) {
            let keys = (self.written..self.written + 4).map(|number| Bytes::from(format!("{prefix}{number}")));
            let commands: Vec<_> = keys.map(|key| vec!["SET".into(), key, vec![b'x'; VALUE_BYTES].into()]).collect();
            self.written += 4;
            refused += self.send(&commands).iter().filter(|reply| reply.is_error()).count();
        }
        self.run_for(500);
        refused
    }

    /// Sends commands to one running node, and returns the replies that arrive, in any order.
    pub(super) fn send(&mut self, commands: &[Vec<Bytes>]) -> Vec<Reply> {
        self.cluster.random_node().map_or_else(Vec::new, |host| self.send_to(host, commands))
    }

    pub(super) fn send_to(&mut self, host: usize, commands: &[Vec<Bytes>]) -> Vec<Reply> {
        self.cluster.answers.clear();
        for command in commands {
            self.cluster.begin(host, command);
        }
        while self.cluster.answers.len() < commands.len() && self.cluster.nodes.node(host).is_some() {
            self.run_for(10);
        }
        std::mem::take(&mut self.cluster.answers)
    }

    /// Tries to delete a key, which takes at most 8 s. If that is acknowledged, the key must never return.
    pub(super) fn delete_one(&mut self) {
        // Any write may evict on a full node.
        if self.cluster.nodes.processes().any(|process| process.node.memory().bytes() > MAX_BYTES - 1000) {
            return;
        }
        let Some(key) = self.expected.pop_first() else { return };
        if matches!(self.send(&[vec!["DEL".into(), key.clone()]])[..], [Reply::Integer(_)]) {
            self.deleted.insert(key);
        }
    }

    pub(super) fn delete_all(&mut self) {
        let commands: Vec<_> = self.expected.iter().map(|key| vec!["DEL".into(), key.clone()]).collect();
        for pipeline in commands.chunks(50) {
            assert!(!self.send(pipeline).iter().any(Reply::is_error));
        }
        self.deleted.append(&mut self.expected);
    }

    /// Lets the transfer of a node's entries take several times `LEAVE_TIMEOUT`.
    pub(super) fn slow_down_transfers(&mut self) {
        self.cluster.spec.frame_bytes = 2000;
        self.cluster.world.network.bytes_per_ms = [[30; HOSTS]; HOSTS];
    }

    pub(super) fn start(&mut self, host: usize) {
        self.starts += 1;
        self.cluster.start(host);
    }

    /// Names a surge node in the settings of all nodes, and starts it.
    pub(super) fn add_surge_node(&mut self, host: usize) {
        self.cluster.repair.surge_node = Some(name_of(host));
        for process in self.cluster.nodes.processes() {
            process.node.admin().set_repair_policy(self.cluster.repair.clone());
        }
        self.cluster.faults.expect(host);
        self.start(host);
    }

    /// Accepts that this many nodes may restart by themselves before the next check.
    pub(super) fn allow_restarts(&mut self, count: usize) {
        self.allowed_restarts = count as u64;
    }

    /// Writes keys that share a few hash tags, so that some partitions are much larger than the others.
    pub(super) fn write_tags(&mut self, prefix: &str, tags: u64, percent_each: u64) {
        for _ in 0..tags {
            let tag: u16 = self.cluster.world.rng.random();
            self.write(&format!("{prefix}{{{tag}}}"), percent_each);
        }
        self.expected = self.keys();
    }

    /// Writes keys with one hash tag, to a partition whose nodes are nearly empty. Returns false if there is none.
    pub(super) fn write_tag_to_empty_nodes(&mut self, prefix: &str, percent: u64) -> bool {
        let is_empty = |host| self.cluster.nodes.node(host).is_some_and(|node| node.memory().bytes() < 100_000);
        let fits = |tag: &u16| {
            let partition = partition_of(tag.to_string().as_bytes(), self.layout.partitions);
            let (primary, replica) = hosts_of(&self.cluster, partition.index());
            is_empty(primary) && is_empty(replica)
        };
        let Some(tag) = (0..1000).find(fits) else { return false };
        self.write(&format!("{prefix}{{{tag}}}"), percent);
        self.expected = self.keys();
        true
    }

    /// Sends SIGTERM, and doesn't wait.
    pub(super) fn terminate(&mut self, host: usize) {
        let limits = LeaveLimits {
            began: self.cluster.clock(host).now,
            leave_timeout: self.leave_timeout,
            grace_period: Duration::from_mins(2),
            has_volume: self.layout.has_volumes,
        };
        self.cluster.begin_leave(host, Intent::Restart);
        self.stopping.insert(host, Stopping::HandingOver(limits));
    }

    /// Sends SIGTERM to these nodes, and waits until all nodes that got it have exited.
    pub(super) fn stop(&mut self, hosts: &[usize]) {
        for host in hosts {
            self.terminate(*host);
        }
        while !self.stopping.is_empty() {
            self.run_for(20);
        }
    }

    pub(super) fn run_for(&mut self, millis: u64) {
        let end = self.cluster.world.now + millis;
        while self.cluster.world.now < end {
            self.cluster.run_for((end - self.cluster.world.now).min(20));
            self.require(self.cluster.world.violation.is_none(), "no invariant is violated");
            for (host, step) in std::mem::take(&mut self.stopping) {
                let next = self.continue_stop(host, step);
                self.stopping.extend(next.map(|next| (host, next)));
            }
        }
    }

    fn continue_stop(&mut self, host: usize, step: Stopping) -> Option<Stopping> {
        let cluster = &mut self.cluster;
        let progress = cluster.nodes.node(host)?.admin().leave_progress();
        Some(match step {
            Stopping::HandingOver(limits)
                if progress.drained || cluster.clock(host).now >= limits.last_deadline(progress) =>
            {
                cluster.finish_leave(host);
                Stopping::SayingGoodbye { until: cluster.world.now + GOODBYE_TIMEOUT }
            }
            Stopping::SayingGoodbye { until } if progress.gone || cluster.world.now >= until => {
                cluster.shut_down(host);
                Stopping::Saving
            }
            _ => step,
        })
    }

    /// Returns the keys of all running primaries.
    pub(super) fn keys(&self) -> BTreeSet<Bytes> {
        let topology = self.cluster.nodes.topology().expect("a topology");
        let entries = (0..topology.partition_count()).map(Partition).filter_map(|partition| {
            let primary = topology.member(topology.assignment(partition).primary()?)?;
            Some(self.cluster.nodes.node(host_of(&primary.name))?.reports().dump_partition(partition).1)
        });
        entries.flatten().filter_map(|record| Some(record.op.entry()?.1.clone())).collect()
    }

    /// Returns the keys of which a node has an in-sync copy.
    pub(super) fn keys_of(&self, host: usize) -> BTreeSet<Bytes> {
        let topology = self.cluster.nodes.topology().expect("a topology");
        let id = topology.named(&name_of(host)).expect("a member").id;
        let mut keys = self.keys();
        keys.retain(|key| topology.assignment(partition_of(key, self.layout.partitions)).in_sync().any(|it| it == id));
        keys
    }

    /// Returns the message of a problem that a node reports.
    pub(super) fn problem(&self, host: usize, code: &str) -> Option<String> {
        let status = self.cluster.nodes.node(host)?.reports().status(self.cluster.clock(host));
        status.problems.into_iter().find(|problem| problem.code == code).map(|problem| problem.message)
    }

    /// Waits until the cluster has recovered, and returns the keys that it has lost since the last call.
    #[track_caller]
    pub(super) fn lost(&mut self) -> Vec<Bytes> {
        self.cluster.wait_until("no node is paused", |c| c.nodes.processes().all(|process| process.pause.is_none()));
        let mut ballot = None;
        while ballot != self.cluster.nodes.topology().map(|topology| topology.ballot) || !self.cluster.is_healthy() {
            self.cluster.wait_until_healthy();
            ballot = self.cluster.nodes.topology().map(|topology| topology.ballot);
            self.run_for(1000);
        }
        let keys = self.keys();
        self.require(keys.is_disjoint(&self.deleted), "deleted keys stay deleted");
        let starts = self.cluster.world.statistics.starts;
        let planned = std::mem::replace(&mut self.starts, starts);
        let allowed = planned..=planned + std::mem::take(&mut self.allowed_restarts);
        self.require(allowed.contains(&starts), "no process exits by itself");
        let unequal = copies_are_equal::check(&self.cluster.nodes);
        self.require(unequal.is_none(), "all copies are equal");
        std::mem::replace(&mut self.expected, keys).difference(&self.expected).cloned().collect()
    }

    #[track_caller]
    pub(super) fn assert_nothing_lost(&mut self) {
        let lost = self.lost().len();
        self.require(lost == 0, &format!("no key is lost, but {lost} are"));
    }

    #[track_caller]
    pub(super) fn require(&self, holds: bool, what: &str) {
        assert!(holds, "{}\nexpected that {what}: {:?}", self.cluster.trace(), self.cluster.world.violation);
    }
}
