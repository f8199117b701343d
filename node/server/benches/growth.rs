//! How the costs of an idle cluster grow with its number of members. All nodes run in one process and in simulated
//! time, without clients. Counts messages and datagrams, measures the size of a topology and the time to compute and to
//! apply one, and what follows from the loss of one member. Bytes are those of messages and of unencrypted datagrams;
//! HTTP/2, TLS, TCP and UDP add to them.
//!
//!     cargo bench --bench growth -- --nodes 3 --nodes 10 --nodes 30 --nodes 100

#![allow(missing_docs, clippy::unwrap_used)]

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use clap::Parser;
use mizuya_cluster::{
    NearCacheConfig, Node,
    config::{Config, Identity, RepairPolicy},
    effects::Effects,
    membership::{
        failure_detector::{Destination, FailureDetector, LivenessChange, Output},
        member::{Generation, MemberName, MemberState, ProtocolRange},
    },
    protocol::{codec::to_wire, message::Message},
    topology::{
        LiveSettings, Topology,
        difference::Difference,
        electorate::MaxVoters,
        next_topology::{BaseState, CoordinatorInput, Joiner, next_topology},
    },
};
use mizuya_node::peer::FRAME_BYTES;
use mizuya_settings::{Environment, Eviction, Isolation};
use mizuya_store::{
    clock::{Clock, Millis},
    compression::Sampling,
};
use mizuya_wire::peer::Frame;
use nix::time::{ClockId, clock_gettime};
use prost::Message as _;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const FACTOR: u32 = 2;
/// Milliseconds between two ticks of a node, as in the server.
const TICK: u64 = 20;
/// Simulated milliseconds for which an idle cluster is measured: long enough to include the messages that members
/// exchange every 10 s.
const IDLE_TIME: u64 = 10_000;
/// Simulated milliseconds that a cluster may take to form or to recover.
const TIMEOUT: u64 = 300_000;

#[derive(Parser)]
struct Arguments {
    /// Number of members; may be given several times
    #[arg(long, default_values_t = [3, 10, 30, 100])]
    nodes: Vec<usize>,
    /// Number of partitions
    #[arg(long, default_value_t = 1024)]
    partitions: u16,
    /// Cargo passes this flag
    #[arg(long, hide = true)]
    bench: bool,
}

fn main() {
    let arguments = Arguments::parse();
    println!(
        "{} partitions, {FACTOR} copies, `lan` timing. Rates of an idle cluster are per second.\n",
        arguments.partitions
    );
    let mut rows = Vec::new();
    for members in &arguments.nodes {
        let row = measure(*members, arguments.partitions);
        println!("{members} members");
        for (what, value) in &row {
            println!("  {what:54} {value:12.1}");
        }
        rows.push((*members as f64, row));
    }
    if rows.len() < 2 {
        return;
    }
    println!("\ngrowth with the number of members n (least squares over all sizes)");
    for (at, (what, _)) in rows.first().into_iter().flat_map(|(_, row)| row.iter().enumerate()) {
        let points: Vec<(f64, f64)> = rows.iter().map(|(size, row)| (size.ln(), row[at].1.ln())).collect();
        println!("  {what:54} n^{:.2}", slope(&points));
    }
}

fn slope(points: &[(f64, f64)]) -> f64 {
    let mean = |of: fn(&(f64, f64)) -> f64| points.iter().map(of).sum::<f64>() / points.len() as f64;
    let x = mean(|point| point.0);
    let y = mean(|point| point.1);
    let over: f64 = points.iter().map(|point| (point.0 - x) * (point.1 - y)).sum();
    over / points.iter().map(|point| (point.0 - x).powi(2)).sum::<f64>()
}

type Row = Vec<(&'static str, f64)>;

fn measure(members: usize, partitions: u16) -> Row {
    let mut cluster = Cluster::new(members, partitions);
    cluster.until("formed", Cluster::is_healthy);
    cluster.run(IDLE_TIME);
    let mut idle = Traffic::default();
    let took = on_cpu(|| idle = cluster.measure_traffic(|cluster| cluster.run(IDLE_TIME)));
    let seconds = IDLE_TIME as f64 / 1000.0;
    let topology = cluster.topology();
    let each = members as f64 * seconds;
    let all = seconds;
    let mut row = vec![
        ("messages per second, whole cluster", idle.messages as f64 / all),
        ("frames per second, whole cluster", idle.frames as f64 / all),
        ("frame bytes per second, whole cluster", idle.frame_bytes as f64 / all),
        ("frame bytes per second, each member", idle.frame_bytes as f64 / each),
        ("gossip datagrams per second, whole cluster", idle.datagrams as f64 / all),
        ("gossip datagrams per second, each member", idle.datagrams as f64 / each),
        ("gossip bytes per second, each member", idle.datagram_bytes as f64 / each),
        ("CPU us per second, each member", took.as_micros() as f64 / each),
        (
            "size of a topology, bytes",
            to_wire(Message::Propose(Arc::new(topology.clone())), Millis(0)).encoded_len() as f64,
        ),
    ];
    row.extend(planning(&topology));
    let epoch = topology.ballot.counter;
    let at = cluster.now;
    let load = cluster.measure_traffic(|cluster| {
        cluster.crash(members - 1);
        cluster.until("loaded", |cluster| cluster.topology().ballot.counter > epoch && cluster.is_healthy());
    });
    let times = &mut cluster.topology_times;
    times.sort();
    row.extend([
        ("time to apply a topology, median, us", times[times.len() / 2].as_nanos() as f64 / 1e3),
        ("time to apply a topology, maximum, us", times[times.len() - 1].as_nanos() as f64 / 1e3),
        ("topology changes after the loss of a member", (cluster.topology().ballot.counter - epoch) as f64),
        ("time until all (empty) copies are restored, ms", (cluster.now - at) as f64),
        ("frames sent until then, whole cluster, KiB", load.frame_bytes as f64 / 1024.0),
    ]);
    row
}

/// Time to compute the topology after the loss of a member, and the one in which a new member becomes active.
fn planning(topology: &Topology) -> Row {
    let counter = topology.ballot.counter + 1;
    let last = topology.members.last().unwrap();
    let lost = CoordinatorInput {
        down: BTreeSet::from([(last.name.clone(), last.generation)]),
        ..CoordinatorInput::default()
    };
    let joiner = Joiner {
        machine: String::new(),
        is_arbiter: false,
        has_volume: false,
        generation: Generation(9_999),
        client_port: 3320,
        peer_port: 3322,
        zone: String::new(),
        protocols: ProtocolRange::SUPPORTED,
    };
    let asks = CoordinatorInput {
        joiners: BTreeMap::from([(MemberName::from("joiner"), joiner)]),
        ..CoordinatorInput::default()
    };
    let joining = next_topology(topology, &asks, counter, BaseState::Committed).unwrap();
    let caught_up = joining.in_state(MemberState::Joining).map(|member| member.id).collect();
    let joins = CoordinatorInput { caught_up, votes_may_move: true, ..asks };
    let plan = |base: &Topology, input: &CoordinatorInput| {
        let one = || {
            let plan = || drop(next_topology(base, input, counter + 1, BaseState::Committed).unwrap());
            on_cpu(plan).as_nanos() as f64 / 1e6
        };
        let mut all: Vec<f64> = (0..5).map(|_| one()).collect();
        all.sort_by(f64::total_cmp);
        all[2]
    };
    let next = next_topology(topology, &lost, counter, BaseState::Committed).unwrap();
    let difference = Difference::between(topology, &next).unwrap();
    let difference = to_wire(Message::ProposeChange(Box::new(difference)), Millis(0));
    vec![
        ("what travels of the topology after a loss, bytes", difference.encoded_len() as f64),
        ("time to compute the topology after a loss, ms", plan(topology, &lost)),
        ("time to compute the topology for a new member, ms", plan(&joining, &joins)),
    ]
}

/// Returns the thread's CPU time for `work`, which other processes affect less than wall time.
fn on_cpu(work: impl FnOnce()) -> Duration {
    let now = || Duration::from(clock_gettime(ClockId::CLOCK_THREAD_CPUTIME_ID).unwrap());
    let start = now();
    work();
    now().saturating_sub(start)
}

#[derive(Clone, Copy, Default)]
struct Traffic {
    messages: u64,
    frames: u64,
    frame_bytes: u64,
    datagrams: u64,
    datagram_bytes: u64,
}

/// Members with streams between all of them. What is sent arrives in the next millisecond.
struct Cluster {
    now: u64,
    names: Vec<MemberName>,
    nodes: Vec<Node>,
    detectors: Vec<FailureDetector>,
    running: Vec<bool>,
    frames: Vec<(usize, usize, Vec<Message>)>,
    datagrams: Vec<(usize, Bytes)>,
    traffic: Option<Traffic>,
    /// How long members took to apply each topology that was proposed or committed.
    topology_times: Vec<Duration>,
    random: u64,
}

impl Cluster {
    fn new(members: usize, partitions: u16) -> Self {
        let names: Vec<MemberName> = (0..members)
            .map(|n| MemberName::from(format!("sessions-{n}.sessions-peers.default.svc").as_str()))
            .collect();
        let clock = Clock { now: Millis(1_000), wall: 1_800_000_000_000 };
        let configs: Vec<Config> = (0..members).map(|member| config(&names, member, partitions)).collect();
        let detector = |(seed, config): (usize, &Config)| {
            FailureDetector::new(config.detector(clock.wall, seed as u64), clock.now)
        };
        let mut cluster = Self {
            now: clock.now.0,
            detectors: configs.iter().enumerate().map(detector).collect(),
            nodes: configs.into_iter().map(|config| Node::new(config, clock)).collect(),
            running: vec![true; members],
            names,
            frames: Vec::new(),
            datagrams: Vec::new(),
            traffic: None,
            topology_times: Vec::new(),
            random: 1,
        };
        for from in 0..members {
            for to in (0..members).filter(|to| *to != from) {
                let name = cluster.names[to].clone();
                cluster.with(from, |node, clock, effects| node.peers().stream_up(&name, clock, effects));
                cluster.detectors[from].stream_works(&name);
            }
        }
        cluster
    }

    fn clock(&self) -> Clock {
        Clock { now: Millis(self.now), wall: 1_800_000_000_000 + self.now }
    }

    fn with(&mut self, member: usize, act: impl FnOnce(&Node, Clock, &mut Effects)) {
        let clock = self.clock();
        let mut effects = Effects::default();
        act(&self.nodes[member], clock, &mut effects);
        assert!(effects.must_restart.is_none(), "{}: {:?}", self.names[member], effects.must_restart);
        for peer in effects.wake.iter().chain(&effects.wake_control).collect::<std::collections::BTreeSet<_>>() {
            self.flush(member, peer);
        }
    }

    fn index_of(&self, name: &str) -> usize {
        self.names.iter().position(|known| known.as_str() == name).unwrap()
    }

    fn flush(&mut self, from: usize, peer: &MemberName) {
        let to = self.index_of(peer.as_str());
        loop {
            let mut messages = self.nodes[from].peers().take_control_messages(peer);
            if messages.is_empty() {
                messages = self.nodes[from].peers().take_messages(peer, FRAME_BYTES, self.clock());
            }
            if messages.is_empty() {
                return;
            }
            if let Some(traffic) = &mut self.traffic {
                traffic.messages += messages.len() as u64;
                traffic.frames += 1;
                let messages = messages.iter().map(|message| to_wire(message.clone(), Millis(self.now))).collect();
                traffic.frame_bytes += Frame { messages, ..Frame::default() }.encoded_len() as u64;
            }
            self.frames.push((from, to, messages));
        }
    }

    fn apply_output(&mut self, member: usize, output: Output) {
        for (to, datagram) in output.datagrams {
            let to = match &to {
                Destination::Member { name, .. } => self.index_of(name.as_str()),
                Destination::Peer { host, .. } => self.index_of(host),
            };
            if let Some(traffic) = &mut self.traffic {
                traffic.datagrams += 1;
                traffic.datagram_bytes += datagram.len() as u64;
            }
            self.datagrams.push((to, datagram));
        }
        for change in output.changes {
            self.with(member, |node, clock, effects| match &change {
                LivenessChange::Up(name, start) => node.peers().member_up(name, *start, clock, effects),
                LivenessChange::Down(name, start) => node.peers().member_down(name, *start, clock, effects),
            });
        }
    }

    /// Simulates one millisecond.
    fn step(&mut self) {
        self.now += 1;
        let frames = std::mem::take(&mut self.frames);
        let datagrams = std::mem::take(&mut self.datagrams);
        for (from, to, messages) in frames.into_iter().filter(|(_, to, _)| self.running[*to]).collect::<Vec<_>>() {
            let name = self.names[from].clone();
            let start = Generation(from as u64 + 1);
            for message in messages {
                self.random = self.random.wrapping_mul(0x5851_f42d_4c95_7f2d).wrapping_add(1);
                let random = self.random;
                let is_topology = matches!(
                    message,
                    Message::Propose(_)
                        | Message::ProposeChange(_)
                        | Message::Committed { .. }
                        | Message::Commit { .. }
                );
                let took = on_cpu(|| {
                    // No client sends commands here, so no message is processed only in part.
                    self.with(to, |node, clock, effects| {
                        drop(node.peers().receive(&name, start, message, clock, random, effects))
                    });
                });
                if is_topology {
                    self.topology_times.push(took);
                }
            }
        }
        for (to, datagram) in datagrams {
            if self.running[to] {
                let mut output = Output::default();
                self.detectors[to].receive(&datagram, Millis(self.now), &mut output);
                self.apply_output(to, output);
            }
        }
        for member in (0..self.nodes.len()).filter(|member| self.running[*member]).collect::<Vec<_>>() {
            if self.detectors[member].next_deadline() <= Millis(self.now) {
                let mut output = Output::default();
                self.detectors[member].tick(Millis(self.now), &mut output);
                self.apply_output(member, output);
            }
            if (self.now + member as u64).is_multiple_of(TICK) {
                let random = self.now * 31 + member as u64;
                self.with(member, |node, clock, effects| node.tick(clock, random, effects));
            }
        }
    }

    fn run(&mut self, millis: u64) {
        for _ in 0..millis {
            self.step();
        }
    }

    fn until(&mut self, what: &str, done: impl Fn(&Self) -> bool) {
        let end = self.now + TIMEOUT;
        while !done(self) {
            assert!(self.now < end, "the cluster has not {what} after {TIMEOUT} ms");
            self.run(TICK);
        }
    }

    fn measure_traffic(&mut self, act: impl FnOnce(&mut Self)) -> Traffic {
        self.traffic = Some(Traffic::default());
        self.topology_times.clear();
        act(self);
        self.traffic.take().unwrap()
    }

    /// A member crashes, and the streams to it break.
    fn crash(&mut self, member: usize) {
        self.running[member] = false;
        let name = self.names[member].clone();
        for other in (0..self.nodes.len()).filter(|other| *other != member) {
            self.with(other, |node, clock, effects| node.peers().stream_down(&name, clock, effects));
            let mut output = Output::default();
            self.detectors[other].stream_broke(&name, Millis(self.now), &mut output);
            self.apply_output(other, output);
        }
    }

    /// The committed topology at the first member.
    fn topology(&self) -> Topology {
        self.nodes[0].routing().topology.as_deref().unwrap().clone()
    }

    /// Whether all members have the same topology, and all copies are in sync on members that run.
    fn is_healthy(&self) -> bool {
        let routing = self.nodes[0].routing();
        let Some(topology) = &routing.topology else { return false };
        let running = self.running.iter().filter(|running| **running).count();
        let factor = (FACTOR as usize).min(running);
        let followed =
            self.nodes.iter().zip(&self.running).all(|(node, running)| !running || node.epoch() == routing.epoch);
        followed
            && topology.live().count() == running
            && topology.partitions.iter().all(|partition| {
                partition.copies.len() == factor
                    && topology.running(partition).count() == factor
                    && partition.former_primary.is_none()
            })
    }
}

fn config(names: &[MemberName], member: usize, partitions: u16) -> Config {
    Config {
        identity: Identity {
            cluster_name: "sessions".to_owned(),
            name: names[member].clone(),
            generation: Generation(member as u64 + 1),
            client_port: 3320,
            peer_port: 3322,
            environment: "lan".to_owned(),
            default_map: "default".to_owned(),
            zone: String::new(),
            machine: String::new(),
            is_arbiter: false,
            protocols: ProtocolRange::SUPPORTED,
        },
        hash_seed: 7,
        partitions,
        max_voters: MaxVoters::default(),
        live: LiveSettings { factor: FACTOR, ..LiveSettings::default() },
        timing: Environment::Lan.timing(),
        peers: names.iter().map(|name| (name.to_string(), 3322)).collect(),
        max_bytes: 1 << 30,
        eviction: Eviction::Auto,
        elders: Vec::new(),
        former_members: Vec::new(),
        bootstrap_timeout: Duration::from_secs(5),
        repair: RepairPolicy::default(),
        restore: None,
        near_cache: NearCacheConfig::default(),
        total_reply_credit: 1 << 20,
        isolation: Isolation::Auto,
        is_disabled: false,
        gather_backoff: 1,
        sampling: Sampling::default(),
        min_transfer_rate: 2 << 20,
    }
}
