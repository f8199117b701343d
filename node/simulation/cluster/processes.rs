//! Processes start, tick, pause and end.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use mizuya_cluster::{
    NearCacheConfig, Node,
    config::{Config, Identity},
    effects::Effects,
    membership::member::Generation,
    topology::LiveSettings,
    tracking,
};
use mizuya_session::{
    Backend, Port,
    balance::{self, Balancer},
    pulse::Pulse,
};
use mizuya_settings::{Eviction, Settings};
use mizuya_store::{clock::Clock, compression::Sampling, rules::Rules};
use rand::RngExt;

use super::Cluster;
use crate::{
    invariants::memory_and_queues_are_bounded,
    nodes::{HostedNode, Process, name_of},
    spec::{NEAR_CACHE_TTL, Variation},
    world::{ClockSkew, Event, HOSTS, MAPS, SimulatedHost},
};

/// Milliseconds between two ticks of a node.
const TICK: u64 = 20;
/// Approximate interval, in milliseconds, at which a node reopens missing streams.
const STREAM_CHECK: u64 = 60;
/// So few values and so little time that dictionaries come and go within a history.
const SAMPLING: Sampling = Sampling { bytes: 400, interval: Duration::from_millis(500) };
const PEER_PORT: u16 = 3322;

impl Cluster {
    /// Starts a node, unless it is already running or its host is absent.
    pub(crate) fn start(&mut self, host: usize) {
        if self.nodes.process(host).is_some() || self.faults.absent.contains(&host) {
            return;
        }
        let generation = Generation(self.world.rng.random());
        let skew = ClockSkew::random(&mut self.world.rng);
        let clock = skew.read(self.world.now);
        let config = self.config(host, generation);
        self.world.log(|| format!("start node-{host} {:x} {skew:?}", generation.0));
        let failure_detector = self.spec.gossip.then(|| self.new_failure_detector(&config, clock));
        let node = Node::new(config, clock);
        if !self.maps.is_empty() {
            node.protection().set_rules(Rules::new(&self.maps, MAPS[0]));
        }
        self.restore(host, &node, clock);
        let simulated = Arc::new(SimulatedHost::default());
        simulated.set(clock, generation.0);
        let backend = Arc::new(Backend::new(node, Settings::default(), simulated.clone()));
        let pulse = Arc::new(Pulse::new(clock.now));
        let process = Process {
            port: Arc::new(Port::new(backend.clone(), Arc::default(), pulse.clone())),
            node: HostedNode(backend),
            host: simulated,
            pulse,
            generation,
            clock: skew,
            failure_detector,
            pause: None,
            is_port_closed: false,
            is_exiting: false,
            restarts: false,
            inbox: Vec::new(),
            ticks: 0,
            slow_lane_at: None,
            balancer: Balancer::default(),
        };
        self.nodes.insert(host, process);
        self.world.statistics.starts += 1;
        let tick = self.world.rng.random_range(0..TICK);
        let check = self.world.rng.random_range(0..STREAM_CHECK);
        self.world.schedule(self.world.now + tick, Event::Tick(host, generation));
        self.world.schedule(self.world.now + check, Event::CheckStreams(host, generation));
        self.detector_notifies_all(host, generation, true, 20..200);
        // Streams to the host's previous process are reset as soon as the new process answers.
        for other in 0..HOSTS {
            if let Some(stream) = self.world.network.stream(other, host).map(|stream| stream.id) {
                let at = self.world.now + self.world.rng.random_range(1..50);
                self.world.schedule(at, Event::StreamBroke(other, host, stream));
            }
        }
    }

    fn config(&self, host: usize, generation: Generation) -> Config {
        let spec = &self.spec;
        let near_cache_ttl = if spec.variation == Variation::NearCache { NEAR_CACHE_TTL } else { 0 };
        Config {
            identity: Identity {
                cluster_name: "sim".to_owned(),
                name: name_of(host),
                generation,
                client_port: 3320,
                peer_port: PEER_PORT,
                environment: spec.environments(host).to_string(),
                default_map: MAPS[0].to_owned(),
                zone: self.zones[host % self.zones.len()].to_owned(),
                machine: String::new(),
                is_arbiter: self.arbiter == Some(host),
                protocols: self.protocols,
            },
            hash_seed: spec.hash_seed(),
            partitions: spec.partitions,
            live: LiveSettings {
                generation: 1,
                factor: spec.factor,
                read_quorum: spec.read_quorum,
                read_from: spec.read_from,
                write_quorum: spec.write_quorum,
                member_quorum: spec.member_quorum,
            },
            max_voters: spec.max_voters(),
            timing: spec.environments(host).timing(),
            peers: self.faults.peers_of(host).map(|peer| (name_of(peer).to_string(), PEER_PORT)).collect(),
            elders: self.faults.peers_of(host).collect::<BTreeSet<_>>().into_iter().take(3).map(name_of).collect(),
            former_members: (0..self.former_size).map(name_of).collect(),
            max_bytes: spec.max_bytes,
            eviction: Eviction::Auto,
            bootstrap_timeout: Duration::from_millis(if spec.members == 1 { 500 } else { 10_000 }),
            repair: self.repair.clone(),
            restore: self.world.disks.restore_on(host),
            near_cache: NearCacheConfig { ttl: Duration::from_millis(near_cache_ttl), hot_reads: 1 },
            total_reply_credit: spec.total_reply_credit,
            gather_backoff: 1,
            sampling: SAMPLING,
            min_transfer_rate: 2 << 20,
            isolation: self.isolation,
            is_disabled: false,
        }
    }

    pub(super) fn tick(&mut self, host: usize, generation: Generation) {
        let now = self.world.now;
        let Some(process) = self.nodes.generation(host, generation) else { return };
        if process.pause.is_some() {
            return self.world.schedule(now + TICK, Event::Tick(host, generation));
        }
        let mut effects = Effects::default();
        process.pulse.beat(process.clock.read(now).now);
        process.node.tick(process.clock.read(now), self.world.rng.random(), &mut effects);
        if self.spec.max_bytes < 1 << 20 || now.is_multiple_of(16) {
            self.world.report(memory_and_queues_are_bounded::check(process, self.spec.max_bytes));
        }
        self.apply_effects(host, effects);
        if now < self.topology_settles_at {
            self.check_former_primaries();
        }
        self.tick_membership(host);
        self.tick_port(host);
        self.step_pubsub(host);
        let late = if self.world.rng.random_ratio(1, 30) { self.world.rng.random_range(0..25) } else { 0 };
        self.world.schedule(now + TICK + late, Event::Tick(host, generation));
    }

    /// Runs the timers of the client port.
    fn tick_port(&mut self, host: usize) {
        let Some(process) = self.nodes.process_mut(host) else { return };
        process.ticks += 1;
        let ticks = process.ticks;
        let is_due = |interval: Duration| ticks.is_multiple_of(interval.as_millis() as u64 / TICK);
        // A node that is cut off sends its clients away. Other histories keep theirs, to test what it would answer.
        if self.rough_clients.is_some() && is_due(balance::CHECK_EVERY) {
            let mut balancer = std::mem::take(&mut process.balancer);
            self.with_sessions(host, |process| balancer.check(&process.port));
            self.nodes.process_mut(host).expect("the node runs").balancer = balancer;
        }
        if is_due(tracking::CHECK_INTERVAL) {
            self.with_sessions(host, |process| process.port.check_tracking());
        }
    }

    /// Kills a process, which loses its memory.
    pub(crate) fn crash(&mut self, host: usize) {
        let Some(process) = self.nodes.remove(host) else { return };
        self.world.log(|| format!("end node-{host} {:x}", process.generation.0));
        self.detector_notifies_all(host, process.generation, false, 400..1100);
        let world = &mut self.world;
        for other in 0..HOSTS {
            if let Some(stream) = world.network.stream(other, host).map(|stream| stream.id) {
                let notices = world.network.connects(other, host);
                let after = world.rng.random_range(if notices { 0..250 } else { 500..3000 });
                world.schedule(world.now + after, Event::StreamBroke(other, host, stream));
            }
            world.network.close(host, other, world.now, &mut world.rng);
        }
        self.serve_sockets_of(host);
        self.monitor.process_ended(&self.nodes);
        if process.restarts {
            let at = self.world.now + self.world.rng.random_range(20..500);
            self.world.schedule(at, Event::Start(host));
        }
    }

    /// Pauses a process, as a slow machine or a frozen container does. Incoming messages are queued meanwhile.
    pub(crate) fn pause(&mut self, host: usize, millis: u64) {
        let Some(process) = self.nodes.process_mut(host).filter(|process| process.pause.is_none()) else {
            return;
        };
        process.pause = Some(self.world.now..self.world.now + millis);
        let generation = process.generation;
        self.world.log(|| format!("pause node-{host} for {millis} ms"));
        self.monitor.paused_for(generation, millis);
        self.world.schedule(self.world.now + millis, Event::Resume(host, generation));
    }

    pub(super) fn resume(&mut self, host: usize, generation: Generation) {
        let Some(process) = self.nodes.generation_mut(host, generation) else { return };
        process.pause = None;
        let inbox = std::mem::take(&mut process.inbox);
        self.world.log(|| format!("resume node-{host}"));
        // Clients and peers have threads of their own, and either may wake up first.
        if self.world.rng.random_bool(0.5) {
            self.serve_sockets_of(host);
        }
        for arrival in inbox {
            self.deliver(host, generation, arrival);
        }
        self.serve_sockets_of(host);
        self.flush_now(host);
    }

    /// Sends all of a process's outgoing messages.
    pub(crate) fn flush_now(&mut self, host: usize) {
        for other in 0..HOSTS {
            self.flush(host, other);
        }
    }

    pub(super) fn schedule_stream_check(&mut self, host: usize, generation: Generation) {
        let after = self.world.rng.random_range(STREAM_CHECK / 2..STREAM_CHECK * 2);
        self.world.schedule(self.world.now + after, Event::CheckStreams(host, generation));
    }

    pub(crate) fn clock(&self, host: usize) -> Clock {
        self.nodes.clock(host, self.world.now)
    }
}
