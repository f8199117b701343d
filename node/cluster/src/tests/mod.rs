mod batches;
mod budget;
mod coordinator;
mod digests;
mod fairness;
mod forwards;
mod locks;
mod moves;
mod near_cache;
mod quorums;
mod read_leases;
mod refills;

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use bytes::Bytes;
use mizuya_settings::{Environment, Eviction, Isolation, ReadFrom, quorum::MemberQuorum};
use mizuya_store::{
    clock::{Clock, Millis},
    commands::{borrow_args, command_table},
    compression::Sampling,
    partition::Partition,
    resp::Reply,
};

use crate::{
    NearCacheConfig, Node, ReadSource, RoutedCommand,
    config::{Config, Identity, RepairPolicy},
    effects::Effects,
    membership::member::{Generation, MemberId, MemberName, ProtocolRange},
    protocol::origin::RequestOptions,
    protocol::{message::Message, origin::RequestId},
    topology::{LiveSettings, Topology, electorate::MaxVoters},
};

const PARTITIONS: u16 = 16;

/// Nodes connected by streams that deliver every message immediately.
struct Net {
    nodes: Vec<(Node, MemberName, Generation)>,
    cut: BTreeSet<(usize, usize)>,
    /// Without relays, a cut link leaves no path.
    has_relays: bool,
    clock: Clock,
}

/// Takes the next messages of both streams to a peer.
fn take_all(sender: &Node, to: &MemberName, max_bytes: usize, clock: Clock) -> Vec<Message> {
    let mut messages = sender.peers().take_control_messages(to);
    messages.extend(sender.peers().take_messages(to, max_bytes, clock));
    messages
}

impl Net {
    fn new(count: usize, quorum: MemberQuorum) -> Self {
        let live = LiveSettings { member_quorum: quorum, ..LiveSettings::default() };
        Self::with(count, live)
    }

    fn with(count: usize, live: LiveSettings) -> Self {
        let clock = Clock { now: Millis(1_000), wall: 1_000_000 };
        let names: Vec<MemberName> = ["a", "b", "c"][..count].iter().copied().map(MemberName::from).collect();
        let start = |(number, name): (usize, &MemberName)| {
            let generation = Generation(7 + number as u64);
            (Node::new(config(name, &names, live, generation), clock), name.clone(), generation)
        };
        let mut net = Self {
            nodes: names.iter().enumerate().map(start).collect(),
            cut: BTreeSet::new(),
            has_relays: true,
            clock,
        };
        for (from, to) in net.pairs() {
            let (_, peer, generation) = &net.nodes[to];
            let node = &net.nodes[from].0;
            node.peers().member_up(peer, *generation, clock, &mut Effects::default());
            node.peers().stream_up(peer, clock, &mut Effects::default());
        }
        net.until("ready", |net| net.nodes.iter().all(|(node, ..)| node.reports().ready(net.clock).is_ok()));
        net
    }

    fn pairs(&self) -> Vec<(usize, usize)> {
        let all = 0..self.nodes.len();
        let pairs = all.clone().flat_map(|from| all.clone().map(move |to| (from, to)));
        pairs.filter(|(from, to)| from != to && !self.cut.contains(&(*from, *to))).collect()
    }

    fn until(&mut self, what: &str, reached: impl Fn(&Self) -> bool) {
        let limit = self.clock.now + Duration::from_mins(1);
        while !reached(self) {
            assert!(self.clock.now < limit, "not {what}: {:?}", self.nodes[0].0.reports().ready(self.clock));
            self.step();
        }
    }

    fn step(&mut self) -> Effects {
        let mut effects = Effects::default();
        self.clock.now = self.clock.now + Duration::from_millis(20);
        for (node, ..) in &self.nodes {
            node.tick(self.clock, 1, &mut effects);
        }
        while self.carry(&mut effects) > 0 {}
        effects
    }

    fn carry(&self, effects: &mut Effects) -> usize {
        self.pairs().into_iter().map(|(from, to)| self.carry_from(from, to, effects)).sum()
    }

    fn carry_from(&self, from: usize, to: usize, effects: &mut Effects) -> usize {
        let (sender, name, generation) = &self.nodes[from];
        let (receiver, to, _) = &self.nodes[to];
        let messages = take_all(sender, to, 1 << 20, self.clock);
        let carried = messages.len();
        for message in messages.into_iter().filter(|it| self.has_relays || !matches!(it, Message::RelayOffered(_))) {
            let mut next = Some(message);
            while let Some(message) = next {
                next = receiver.peers().receive(name, *generation, message, self.clock, 1, effects);
            }
        }
        carried
    }

    /// Delivers a message that the test has made up.
    fn inject(&self, from: usize, to: usize, message: Message) -> Effects {
        let mut effects = Effects::default();
        let (_, name, generation) = &self.nodes[from];
        self.nodes[to].0.peers().receive(name, *generation, message, self.clock, 1, &mut effects);
        effects
    }

    /// Returns the topology that a node has committed.
    fn topology(&self, number: usize) -> Arc<Topology> {
        self.nodes[number].0.routing().topology.clone().expect("a topology")
    }

    /// Restarts a node with a new generation.
    fn restart(&mut self, number: usize) {
        let (old, name, generation) = &self.nodes[number];
        let name = name.clone();
        let generation = Generation(generation.0 + 100);
        let config =
            Config { identity: Identity { generation, ..old.config().identity.clone() }, ..old.config().clone() };
        self.nodes[number] = (Node::new(config, self.clock), name.clone(), generation);
        for (from, to) in self.pairs() {
            let node = &self.nodes[from].0;
            let peer = &self.nodes[to];
            if from == number || to == number {
                node.peers().stream_down(&peer.1, self.clock, &mut Effects::default());
                node.peers().member_up(&peer.1, peer.2, self.clock, &mut Effects::default());
                node.peers().stream_up(&peer.1, self.clock, &mut Effects::default());
            }
        }
    }

    fn cut(&mut self, one: usize, other: usize) {
        for (from, to) in [(one, other), (other, one)] {
            self.cut.insert((from, to));
            self.nodes[from].0.peers().stream_down(&self.nodes[to].1, self.clock, &mut Effects::default());
        }
    }

    /// Finds a partition with this primary and this replica.
    fn held_by(&self, primary: usize, copy: usize) -> Partition {
        let routing = self.nodes[primary].0.routing();
        let topology = routing.topology.as_ref().expect("a topology");
        let id = |number: usize| topology.named(&self.nodes[number].1).map(|member| member.id);
        let held = |partition: &Partition| {
            let holders: Vec<MemberId> = topology.assignment(*partition).in_sync().collect();
            holders.first().copied() == id(primary) && holders.get(1).copied() == id(copy)
        };
        (0..PARTITIONS).map(Partition).find(held).expect("such a partition")
    }

    /// Writes to a partition through a node, and waits for the answer.
    fn set(&mut self, through: usize, partition: Partition) -> Reply {
        self.call(through, partition, &["SET", "key", "value"])
    }

    /// Submits a command for a partition through a node, and waits for the reply.
    fn call(&mut self, through: usize, partition: Partition, args: &[&str]) -> Reply {
        let args: Vec<Bytes> = args.iter().map(|word| Bytes::copy_from_slice(word.as_bytes())).collect();
        let request_id = RequestId { connection: 1, request: 0, part: 0 };
        let mut effects = Effects::default();
        if let Some(reply) =
            self.nodes[through].0.requests().submit(request_id, partition, &args, self.clock, 1, &mut effects)
        {
            return reply;
        }
        let limit = self.clock.now + Duration::from_mins(1);
        loop {
            assert!(self.clock.now < limit, "an answer in time");
            if let Some((_, reply)) = self.step().replies.pop() {
                return reply;
            }
        }
    }

    /// Returns the nodes that serve a partition now.
    fn serving(&self, partition: Partition) -> Vec<&MemberName> {
        self.nodes
            .iter()
            .filter(|(node, ..)| node.requests().serves(partition, self.clock.now))
            .map(|(_, name, _)| name)
            .collect()
    }
}

pub(crate) fn config(name: &MemberName, all: &[MemberName], live: LiveSettings, generation: Generation) -> Config {
    Config {
        identity: Identity {
            cluster_name: "test".to_owned(),
            name: name.clone(),
            generation,
            client_port: 3320,
            peer_port: 3322,
            environment: "local".to_owned(),
            default_map: "map".to_owned(),
            zone: String::new(),
            machine: String::new(),
            is_arbiter: false,
            protocols: ProtocolRange::SUPPORTED,
        },
        hash_seed: 7,
        partitions: PARTITIONS,
        live,
        max_voters: MaxVoters::default(),
        timing: Environment::Local.timing(),
        peers: all.iter().map(|peer| (peer.to_string(), 3322)).collect(),
        max_bytes: 1 << 20,
        eviction: Eviction::Auto,
        elders: Vec::new(),
        former_members: Vec::new(),
        bootstrap_timeout: Duration::from_secs(10),
        repair: RepairPolicy::default(),
        restore: None,
        near_cache: match live.read_from {
            ReadFrom::Primary => NearCacheConfig { ttl: Duration::from_millis(100), hot_reads: 2 },
            ReadFrom::Nearest => NearCacheConfig::default(),
        },
        total_reply_credit: 1 << 20,
        isolation: Isolation::Auto,
        is_disabled: false,
        gather_backoff: 1,
        sampling: Sampling::default(),
        min_transfer_rate: 2 << 20,
    }
}

#[test]
fn a_request_never_overtakes_an_earlier_one_of_its_connection_that_waits_for_the_stream() {
    let mut net = Net::new(2, MemberQuorum::Fixed(1));
    let a = &net.nodes[0].0;
    let b = &net.nodes[1].1;
    let topology = a.routing().topology.clone().expect("a topology");
    let of_b = |partition: &Partition| {
        topology
            .assignment(*partition)
            .primary()
            .and_then(|id| topology.member(id))
            .is_some_and(|member| member.name == *b)
    };
    let partition = (0..PARTITIONS).map(Partition).find(of_b).expect("b is primary of a partition");
    let count = 10;
    let mut effects = Effects::default();
    a.peers().stream_down(b, net.clock, &mut effects);
    for request in 0..count {
        if request == count / 2 {
            a.peers().stream_up(b, net.clock, &mut effects);
        }
        let request_id = RequestId { connection: 1, request, part: 0 };
        let args = [Bytes::from_static(b"INCR"), Bytes::from_static(b"key")];
        assert_eq!(a.requests().submit(request_id, partition, &args, net.clock, 1, &mut effects), None);
    }
    let mut replies = Vec::new();
    while replies.len() < count as usize {
        assert!(net.clock.now < Millis(60_000), "{replies:?}");
        replies.extend(net.step().replies);
    }
    replies.sort_by_key(|(request_id, _)| request_id.request);
    let expected: Vec<Reply> = (1..=count as i64).map(Reply::Integer).collect();
    assert_eq!(replies.into_iter().map(|(_, reply)| reply).collect::<Vec<_>>(), expected);
}

#[test]
fn a_member_that_all_lost_answers_no_more_before_its_successors_do() {
    let mut net = Net::new(3, MemberQuorum::Auto);
    let all = || (0..PARTITIONS).map(Partition);
    net.until("whole", |net| all().all(|partition| net.serving(partition).len() == 1));
    // The coordinator loses contact with the last member first. That member keeps serving while the second member
    // confirms its heartbeats.
    net.cut(0, 2);
    let lost = net.nodes[2].1.clone();
    let generation = net.nodes[2].2;
    let suspicion = Environment::Local.timing().suspicion;
    let down_at = net.clock.now + suspicion;
    let lost_at = down_at + suspicion * 3;
    let limit = lost_at + suspicion * 10;
    let mut answered_after = false;
    while all().any(|partition| net.serving(partition).is_empty() || net.serving(partition)[0] == &lost) {
        assert!(net.clock.now < limit, "the others take over");
        net.step();
        if net.clock.now == down_at {
            net.nodes[0].0.peers().member_down(&lost, generation, net.clock, &mut Effects::default());
        }
        if net.clock.now == lost_at {
            assert!(all().any(|partition| net.serving(partition) == [&lost]), "the second one hears it");
            net.cut(1, 2);
        }
        for partition in all() {
            let serving = net.serving(partition);
            assert!(serving.len() <= 1, "{serving:?} answer for {partition:?} at {:?}", net.clock.now);
            answered_after |= net.clock.now > lost_at && serving.first() == Some(&&lost);
        }
    }
    // The test is only meaningful if the member still had a lease after it was cut off from all others.
    assert!(answered_after);
}

#[test]
fn copies_that_cannot_be_reached_in_one_direction_are_named() {
    let mut net = Net::new(3, MemberQuorum::Auto);
    let a = net.nodes[0].1.clone();
    let c = net.nodes[2].1.clone();
    let short = |net: &Net| net.nodes[1].0.reports().status(net.clock).partitions_under_replicated;
    net.until("whole", |net| short(net) == 0);
    // The last member still reaches the first, so it is not down, but its replicas of the first member's partitions
    // receive nothing.
    net.has_relays = false;
    net.cut.insert((0, 2));
    net.nodes[0].0.peers().stream_down(&c, net.clock, &mut Effects::default());
    assert_eq!(net.set(0, net.held_by(0, 2)), Reply::OK);
    assert!(short(&net) > 0);
    net.until("told", |net| !net.nodes[0].0.reports().stalled_copies(net.clock).is_empty());
    let problems = net.nodes[0].0.reports().stalled_copies(net.clock);
    let expected = format!("{a} has no connection to that node");
    assert!(problems.len() == 1 && problems[0].subject == c.as_str(), "{problems:?}");
    assert!(problems[0].message.contains(&expected), "{problems:?}");
    // The link is restored.
    net.cut.clear();
    net.nodes[0].0.peers().stream_up(&c, net.clock, &mut Effects::default());
    net.until("whole", |net| short(net) == 0 && net.nodes[0].0.reports().stalled_copies(net.clock).is_empty());
}

#[test]
fn a_primary_that_cannot_reach_the_coordinator_tells_it_of_a_lost_copy_through_another_member() {
    let mut net = Net::new(3, MemberQuorum::Auto);
    let a = net.nodes[0].1.clone();
    let partition = net.held_by(1, 0);
    net.has_relays = false;
    net.cut.insert((1, 0));
    net.nodes[1].0.peers().stream_down(&a, net.clock, &mut Effects::default());
    assert_eq!(net.set(1, partition), Reply::OK);
}

impl crate::api::RequestsApi<'_> {
    /// Submits one command in a batch of its own.
    fn submit(
        self,
        id: RequestId,
        partition: Partition,
        args: &[Bytes],
        clock: Clock,
        random: u64,
        effects: &mut Effects,
    ) -> Option<Reply> {
        let args = &borrow_args(args);
        let routed = match command_table::lookup(args) {
            Ok(command) => RoutedCommand::new(command, partition, RequestOptions::default(), args),
            Err(error) => return Some(error),
        };
        let mut batch = self.begin_batch(clock, random);
        let reply =
            self.submit_in_batch(&mut batch, id, RoutedCommand { source: ReadSource::NearCache, ..routed }, effects);
        self.send_forwards(&mut batch, effects);
        reply
    }
}
