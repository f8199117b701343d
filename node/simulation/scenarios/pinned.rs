//! Entries with `eviction: never` (rule W15, pinned entries).

use std::time::Duration;

use bytes::Bytes;
use mizuya_cluster::{LeaveLimits, membership::member::Intent};
use mizuya_settings::{KeyRule, MapSettings, RuleEviction, memory::PINNED_PERCENT};
use mizuya_store::{partition::partition_of, resp::Reply, rules::Rules};
use mizuya_wire::admin::Totals;

use super::failures::hosts_of;
use crate::{
    cluster::Cluster,
    nodes::host_of,
    spec::{ClusterSpec, Variation},
    world::{HOSTS, MAPS},
};

const MAX_BYTES: u64 = 2 << 20;
const PARTITIONS: u16 = 32;
const ITEM_BYTES: usize = 4000;
const THREE_NODES: ClusterSpec =
    ClusterSpec { max_bytes: MAX_BYTES, partitions: PARTITIONS, ..ClusterSpec::THREE_NODES };

/// A cluster with two copies of each key, and the lengths of the queues that they have acknowledged.
struct Queues {
    cluster: Cluster,
    lengths: Vec<(String, i64)>,
}

/// How the copies of a missing node are rebuilt.
#[derive(Clone, Copy)]
enum Rebuild {
    MayEvict,
    IntoFreeMemory,
}

impl Queues {
    /// Creates 64 empty queues whose hosts of primary and replica `is_wanted` accepts.
    fn new(seed: u64, is_wanted: impl Fn(usize, usize) -> bool) -> Self {
        Self::with(THREE_NODES, Rebuild::MayEvict, seed, is_wanted)
    }

    /// Creates the queues in a cache that is full of other keys, and has more partitions than a node builds at a time.
    fn in_many_partitions(seed: u64) -> Self {
        let spec = ClusterSpec { partitions: 8 * PARTITIONS, ..THREE_NODES };
        let mut queues = Self::with(spec, Rebuild::IntoFreeMemory, seed, |_, _| true);
        queues.write_pages();
        queues
    }

    /// As [`Queues::in_many_partitions`], but the queues alone fill the cache.
    fn overfull(seed: u64) -> Self {
        let spec = ClusterSpec { partitions: 8 * PARTITIONS, ..THREE_NODES };
        let mut queues = Self::with(spec, Rebuild::IntoFreeMemory, seed, |_, _| true);
        queues.overfill();
        queues.write_pages();
        queues
    }

    fn with(spec: ClusterSpec, rebuild: Rebuild, seed: u64, is_wanted: impl Fn(usize, usize) -> bool) -> Self {
        let mut cluster = Cluster::seeded(spec, seed);
        let rule = KeyRule { prefix: "queue:".to_owned(), eviction: RuleEviction::Never, ..KeyRule::default() };
        let map = MapSettings { rules: vec![rule], ..MapSettings::default() };
        cluster.maps = vec![map];
        cluster.repair.allows_eviction = matches!(rebuild, Rebuild::MayEvict);
        cluster.encodes_messages = true;
        cluster.wait_until_healthy();
        let has_wanted_hosts = |name: &String| {
            let (primary, replica) = hosts_of(&cluster, partition_of(name.as_bytes(), spec.partitions).index());
            is_wanted(primary, replica)
        };
        let names = (0..).map(|number| format!("queue:{number}")).filter(has_wanted_hosts);
        let lengths = names.take(64).map(|name| (name, 0)).collect();
        Self { cluster, lengths }
    }

    fn write_pages(&mut self) {
        let page = "x".repeat(ITEM_BYTES);
        for number in 0..1000 {
            self.cluster.ask(0, &format!("SET page:{number} {page}"));
        }
    }

    /// Pushes to all queues in turn, until each refuses.
    fn fill(&mut self) {
        self.push(usize::MAX);
    }

    /// Pushes this many items to each queue, or fewer if all refuse.
    fn push(&mut self, items: usize) {
        let item = "x".repeat(ITEM_BYTES);
        let mut has_grown = true;
        for _ in 0..items {
            if !std::mem::take(&mut has_grown) {
                return;
            }
            for (name, length) in &mut self.lengths {
                let reply = self.cluster.ask(0, &format!("RPUSH {name} {item}"));
                if !reply.starts_with("OOM ") {
                    *length += 1;
                    has_grown = true;
                    assert_eq!(reply, Reply::Integer(*length));
                }
            }
            assert!(self.most_bytes() < MAX_BYTES * 102 / 100, "{}", self.most_bytes());
        }
    }

    /// Fills three nodes to 97 %, by taking memory away after the queues have reached their limit.
    fn overfill(&mut self) {
        (0..3).for_each(|host| self.resize(host, MAX_BYTES * 97 / PINNED_PERCENT));
        self.cluster.run_for(500);
        self.fill();
        (0..3).for_each(|host| self.resize(host, MAX_BYTES));
    }

    /// Returns how much of a node's memory the queues take.
    fn percent(&self, host: usize) -> u64 {
        self.totals(host).pinned_bytes * 100 / MAX_BYTES
    }

    /// Sends items of `bytes` to the queues in turn, without waiting for replies. Returns how many were accepted.
    #[track_caller]
    fn burst(&mut self, items: usize, bytes: usize) -> usize {
        let item = "x".repeat(bytes);
        for (name, _) in self.lengths.iter().cycle().take(items) {
            let (primary, _) = hosts_of(&self.cluster, partition_of(name.as_bytes(), PARTITIONS).index());
            self.cluster.begin(primary, &["RPUSH", name, &item].map(|word| Bytes::from(word.to_owned())));
        }
        self.cluster.run_for(1500);
        assert!(self.cluster.world.violation.is_none(), "{:?}", self.cluster.world.violation);
        let answers = std::mem::take(&mut self.cluster.answers);
        let accepted = answers.iter().filter(|reply| !reply.is_error()).count();
        assert_eq!(accepted + answers.iter().filter(|reply| reply.starts_with("OOM ")).count(), items, "{answers:?}");
        accepted
    }

    fn restart_with(&mut self, host: usize, max_bytes: u64) {
        self.cluster.run_for(1000);
        self.cluster.faults.no_automatic_restarts = true;
        self.cluster.crash(host);
        self.cluster.run_for(5000);
        self.cluster.spec.max_bytes = max_bytes;
        self.cluster.start(host);
        self.cluster.spec.max_bytes = MAX_BYTES;
    }

    fn resize(&self, host: usize, max_bytes: u64) {
        let memory = self.cluster.nodes.node(host).unwrap().memory();
        memory.resize(max_bytes, self.cluster.spec.total_reply_credit);
        memory.set_budget(max_bytes);
    }

    fn totals(&self, host: usize) -> Totals {
        self.cluster.nodes.node(host).unwrap().reports().status(self.cluster.clock(host)).totals.unwrap()
    }

    /// Gives the running nodes these rules.
    fn set_rules(&mut self, maps: &[MapSettings]) {
        for process in self.cluster.nodes.processes() {
            process.node.protection().set_rules(Rules::new(maps, MAPS[0]));
        }
        self.cluster.run_for(1000);
    }

    fn builds(&self) -> usize {
        let topology = self.cluster.nodes.topology().unwrap();
        topology.partitions.iter().flat_map(|each| &each.copies).filter(|copy| !copy.in_sync()).count()
    }

    fn under_replicated(&self) -> usize {
        let topology = self.cluster.nodes.topology().unwrap();
        topology.partitions.iter().filter(|each| topology.is_under_replicated(each)).count()
    }

    /// Lets the cluster settle, and checks that a copy is only missing if every other node is nearly full of queues.
    #[track_caller]
    fn assert_all_that_fits_is_built(&mut self) {
        self.cluster.run_for(20_000);
        assert_eq!(self.builds(), 0);
        let topology = self.cluster.nodes.topology().unwrap();
        let partition = |name: &str| partition_of(name.as_bytes(), self.cluster.spec.partitions).index();
        for (number, assignment) in topology.partitions.iter().enumerate() {
            let items: i64 = self.lengths.iter().filter(|(name, _)| partition(name) == number).map(|it| it.1).sum();
            for member in topology.members.iter().filter(|member| !assignment.holds(member.id)) {
                let host = host_of(&member.name);
                let Totals { pinned_bytes, max_bytes, .. } = self.totals(host);
                let has_room = items == 0 || pinned_bytes + items as u64 * ITEM_BYTES as u64 <= max_bytes * 8 / 10;
                assert!(!has_room || assignment.copies.len() == 2, "partition {number} fits on node {host}");
                assert!(pinned_bytes <= max_bytes * 115 / 100, "node {host} has {pinned_bytes} pinned bytes");
            }
        }
        // Builds may fill a node a little further than writes do.
        self.assert_complete_within(103);
    }

    fn most_bytes(&self) -> u64 {
        self.cluster.nodes.processes().map(|process| process.node.memory().bytes()).max().unwrap()
    }

    #[track_caller]
    fn assert_complete(&mut self) {
        self.assert_complete_within(102);
    }

    /// Checks that no queue has lost an item, and that every node uses less than `percent` of its memory.
    #[track_caller]
    fn assert_complete_within(&mut self, percent: u64) {
        for (name, length) in &self.lengths {
            assert_eq!(self.cluster.ask(0, &format!("LLEN {name}")), Reply::Integer(*length), "{name}");
        }
        assert!(self.most_bytes() < self.cluster.spec.max_bytes * percent / 100, "{}", self.most_bytes());
    }
}

/// The primaries are on two nodes, and each of those has only half of the bytes.
#[test]
fn a_full_replica_stops_the_writes_of_its_primaries() {
    let mut queues = Queues::new(900, |_, replica| replica == 2);
    queues.fill();
    assert!((44..=47).contains(&queues.percent(2)), "{}", queues.percent(2));
    queues.assert_complete();
    // Only one of the primaries executes these deletions.
    let cluster = &mut queues.cluster;
    let (of_first, others): (Vec<_>, Vec<_>) = queues
        .lengths
        .iter()
        .partition(|(name, _)| hosts_of(cluster, partition_of(name.as_bytes(), PARTITIONS).index()).0 == 0);
    for (name, _) in of_first {
        assert_eq!(cluster.ask(0, &format!("DEL {name}")), Reply::Integer(1));
    }
    cluster.run_for(500);
    let (name, length) = others[0];
    assert_eq!(cluster.ask(0, &format!("RPUSH {name} item")), Reply::Integer(length + 1));
}

/// Each primary has room for its own writes, and the replica can't report that it has none.
#[test]
fn a_paused_replica_is_not_sent_more_than_fits() {
    let mut queues = Queues::new(904, |_, replica| replica == 2);
    queues.cluster.pause(2, 150);
    queues.burst(192, 3 * ITEM_BYTES);
    assert!((44..=55).contains(&queues.percent(2)), "{}", queues.percent(2));
    queues.restart_with(2, MAX_BYTES);
    queues.cluster.wait_until_healthy();
}

#[test]
fn writes_that_fit_wait_for_a_paused_replica() {
    let mut queues = Queues::new(908, |_, replica| replica == 2);
    queues.cluster.pause(2, 150);
    assert_eq!(queues.burst(180, ITEM_BYTES), 180);
}

/// The last two nodes have no vote, so they rarely send each other heartbeats. Sizes take three ticks to arrive here,
/// in which the primaries use one and a half times the room.
#[test]
fn members_without_a_vote_learn_of_each_others_writes() {
    let spec = ClusterSpec { members: 5, variation: Variation::FewVoters, ..THREE_NODES };
    let mut queues = Queues::with(spec, Rebuild::MayEvict, 905, |_, replica| replica == 4);
    queues.burst(192, 5 * ITEM_BYTES);
    assert!((44..=70).contains(&queues.percent(4)), "{}", queues.percent(4));
}

/// Each item would fit by itself.
#[test]
fn large_writes_that_would_together_overfill_a_replica_are_refused() {
    let spec = ClusterSpec { members: 5, ..THREE_NODES };
    let mut queues = Queues::with(spec, Rebuild::MayEvict, 906, |_, replica| replica == 4);
    assert_eq!(queues.burst(16, MAX_BYTES as usize / 6), 0);
    assert!(queues.burst(16, MAX_BYTES as usize / 8) > 0);
    assert!(queues.percent(4) < 100, "{}", queues.percent(4));
}

#[test]
fn two_nodes_hold_all_copies_of_full_queues_and_take_writes_for_what_is_consumed() {
    let mut queues = Queues::new(909, |_, _| true);
    queues.fill();
    queues.cluster.faults.no_automatic_restarts = true;
    queues.cluster.crash(2);
    queues.cluster.run_for(20_000);
    assert_eq!(queues.under_replicated(), 0);
    for (name, length) in &mut queues.lengths {
        assert!(!queues.cluster.ask(0, &format!("LPOP {name}")).is_error());
        *length -= 1;
    }
    queues.cluster.run_for(100);
    let items = |queues: &Queues| queues.lengths.iter().map(|(_, length)| length).sum::<i64>();
    let before = items(&queues);
    queues.fill();
    assert!((48..=80).contains(&(items(&queues) - before)), "{before}, {}", items(&queues));
    queues.assert_complete();
}

#[test]
fn full_nodes_get_all_their_copies_back_after_a_restart() {
    let mut queues = Queues::new(901, |_, _| true);
    queues.fill();
    for host in [2, 1] {
        queues.cluster.faults.no_automatic_restarts = true;
        queues.cluster.crash(host);
        queues.cluster.run_for(5000);
        queues.cluster.start(host);
        queues.cluster.wait_until_healthy();
        queues.assert_complete();
    }
}

/// The cache is full of other keys, so the missing copies are not rebuilt meanwhile.
#[test]
fn a_node_that_returns_has_room_for_its_copies() {
    let mut queues =
        Queues::with(THREE_NODES, Rebuild::IntoFreeMemory, 903, |primary, replica| primary == 2 || replica == 2);
    queues.write_pages();
    queues.cluster.faults.no_automatic_restarts = true;
    queues.cluster.crash(2);
    queues.cluster.run_for(5000);
    queues.fill();
    queues.cluster.start(2);
    queues.cluster.wait_until_healthy();
    assert!((42..=47).contains(&queues.percent(2)), "{}", queues.percent(2));
    queues.assert_complete();
}

/// The node reports that it is empty, and the primaries have room.
#[test]
fn a_full_node_takes_no_writes_while_its_copies_are_rebuilt() {
    let mut queues = Queues::with(THREE_NODES, Rebuild::IntoFreeMemory, 907, |_, replica| replica == 2);
    queues.write_pages();
    queues.fill();
    queues.cluster.world.network.bytes_per_ms = [[500; HOSTS]; HOSTS];
    queues.restart_with(2, MAX_BYTES);
    queues.cluster.wait_until("all copies are being built", |c| {
        c.nodes.topology().unwrap().partitions.iter().all(|assignment| assignment.reserved.is_empty())
    });
    queues.cluster.run_for(400);
    assert!(queues.builds() > 0);
    assert_eq!(queues.burst(64, ITEM_BYTES), 0);
    queues.cluster.wait_until_healthy();
    queues.assert_complete();
}

/// Evictions are allowed, and two nodes can't hold the copies of three.
#[test]
fn no_copy_is_built_where_its_pinned_entries_dont_fit() {
    let mut queues = Queues::new(902, |_, _| true);
    queues.overfill();
    queues.cluster.run_for(1000);
    queues.cluster.drain(2);
    queues.cluster.run_for(20_000);
    assert!(!queues.cluster.nodes.is_empty(2));
    assert_eq!(queues.builds(), 0, "the fullest node has {} bytes", queues.most_bytes());
    queues.assert_complete();
    for (name, length) in &mut queues.lengths {
        queues.cluster.ask(0, &format!("LTRIM {name} 0 0"));
        *length = 1;
    }
    queues.cluster.wait_until_empty(2);
    queues.assert_complete();
}

/// The coordinator plans the first builds with the node's former budget.
#[test]
fn copies_that_dont_fit_on_a_smaller_node_keep_no_others_waiting() {
    let mut queues = Queues::overfull(910);
    queues.restart_with(2, MAX_BYTES / 4);
    queues.assert_all_that_fits_is_built();
    assert!(queues.under_replicated() > 0);
    for host in 0..3 {
        queues.resize(host, 2 * MAX_BYTES);
    }
    queues.cluster.spec.max_bytes = 2 * MAX_BYTES;
    queues.cluster.wait_until_healthy();
    queues.assert_complete();
}

#[test]
fn the_copies_of_a_node_that_returns_with_less_memory_go_to_the_others() {
    let mut queues = Queues::in_many_partitions(915);
    queues.fill();
    queues.restart_with(2, MAX_BYTES / 4);
    queues.cluster.wait_until_healthy();
    queues.assert_all_that_fits_is_built();
}

#[test]
fn a_new_node_takes_the_copies_that_fit_on_no_other() {
    let mut queues = Queues::overfull(920);
    queues.restart_with(2, MAX_BYTES / 2);
    queues.assert_all_that_fits_is_built();
    assert!(queues.under_replicated() > 0);
    queues.cluster.faults.expect(3);
    queues.cluster.start(3);
    queues.assert_all_that_fits_is_built();
    assert_eq!(queues.under_replicated(), 0);
}

/// No build completes, so only new sizes can cause the next topology.
#[test]
fn builds_are_cancelled_when_their_node_loses_its_memory() {
    let mut queues = Queues::new(921, |_, _| true);
    queues.push(5);
    queues.cluster.world.network.bytes_per_ms = [[100; HOSTS]; HOSTS];
    queues.restart_with(2, MAX_BYTES);
    let is_pinned =
        |partition| queues.lengths.iter().any(|it| partition_of(it.0.as_bytes(), PARTITIONS).index() == partition);
    let pinned: Vec<bool> = (0..PARTITIONS.into()).map(is_pinned).collect();
    queues.cluster.wait_until("only pinned entries are being copied", |c| {
        let topology = c.nodes.topology().unwrap();
        let building =
            topology.partitions.iter().zip(&pinned).filter(|(each, _)| each.in_sync().count() < each.copies.len());
        building.map(|(_, is_pinned)| *is_pinned).min() == Some(true) && c.nodes.primaries(2) > 0
    });
    queues.resize(2, 1000);
    queues.cluster.wait_until_healthy();
    queues.assert_complete();
}

#[test]
fn a_node_that_pinned_entries_overfill_builds_copies_without_any() {
    let mut queues = Queues::new(922, |primary, replica| primary != 2 && replica != 2);
    queues.fill();
    queues.resize(1, MAX_BYTES / 4);
    queues.cluster.drain(2);
    queues.cluster.wait_until_empty(2);
    queues.assert_complete();
}

/// The other nodes have no memory for the node's last copies.
#[test]
fn a_handover_ends_when_nothing_more_fits() {
    let mut queues = Queues::overfull(923);
    queues.restart_with(2, MAX_BYTES / 4);
    queues.cluster.run_for(10_000);
    let limits = LeaveLimits {
        began: queues.cluster.clock(0).now,
        leave_timeout: Duration::from_secs(5),
        grace_period: Duration::from_mins(5),
        has_volume: false,
    };
    queues.cluster.begin_leave(0, Intent::Restart);
    queues.cluster.wait_until("the node stops waiting", |c| {
        let progress = c.nodes.node(0).unwrap().admin().leave_progress();
        progress.drained || c.clock(0).now >= limits.deadline(progress)
    });
    assert!(queues.cluster.nodes.primaries(0) <= queues.under_replicated());
    assert_eq!(queues.builds(), 0);
}

/// Builds may fill a node to 103 %.
#[test]
fn workers_move_items_on_nodes_that_builds_have_filled() {
    let mut queues = Queues::new(926, |_, _| true);
    queues.push(8);
    (0..3).for_each(|host| queues.resize(host, queues.totals(host).pinned_bytes * 100 / 103));
    queues.cluster.run_for(500);
    for (name, _) in &queues.lengths {
        assert!(queues.cluster.ask(0, &format!("RPUSH {name} item")).starts_with("OOM "));
        assert!(!queues.cluster.ask(0, &format!("LMOVE {name} queue:{{{name}}}:working LEFT RIGHT")).is_error());
    }
}

#[test]
fn a_rule_that_comes_while_a_node_is_away_leaves_room_for_its_copies() {
    let mut queues =
        Queues::with(THREE_NODES, Rebuild::IntoFreeMemory, 925, |primary, replica| primary == 2 || replica == 2);
    queues.push(2);
    queues.write_pages();
    let maps = queues.cluster.maps.clone();
    queues.set_rules(&[]);
    queues.cluster.faults.no_automatic_restarts = true;
    queues.cluster.crash(2);
    queues.cluster.run_for(5000);
    queues.set_rules(&maps);
    queues.fill();
    let items: i64 = queues.lengths.iter().map(|(_, length)| length).sum();
    assert!(items as u64 * (ITEM_BYTES as u64) < MAX_BYTES / 2, "{items}");
    queues.cluster.start(2);
    queues.cluster.wait_until_healthy();
    queues.assert_complete();
}
