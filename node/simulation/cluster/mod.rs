//! The simulated cluster and its event loop: take the next event, advance the time, and handle the event.
//!
//! Each file here handles one kind of event. No handler blocks: an action that takes time schedules another event.

mod calls;
mod checks;
mod delivery;
mod events;
mod failure_detector;
mod faults;
mod processes;
mod rough_clients;
mod sockets;
mod streams;
mod volumes;

use std::{collections::BTreeSet, time::Duration};

use mizuya_cluster::{config::RepairPolicy, membership::member::ProtocolRange};
use mizuya_settings::{Isolation, KeyRule, MapSettings};
use mizuya_store::{compression::Training, resp::Reply};
use rand::{RngExt, SeedableRng, rngs::StdRng};

pub(crate) use self::calls::Caller;
use self::{calls::Calls, faults::Faults, rough_clients::RoughClients, sockets::Sockets};
use crate::{
    invariants::Monitor,
    nodes::Nodes,
    spec::{ClusterSpec, FaultModel, Variation},
    workload::{Clients, pubsub::PubSub},
    world::{Event, HOSTS, MAPS, Trace, World},
};

/// Milliseconds between checks of a condition, and between steps of faults.
const STEP: u64 = 20;
/// Bytes per millisecond of a network where a large value takes half a second.
pub(crate) const SLOW_NETWORK: usize = 8 << 10;

pub(crate) struct Cluster {
    pub(crate) spec: ClusterSpec,
    pub(crate) fault_model: FaultModel,
    pub(crate) world: World,
    pub(crate) nodes: Nodes,
    pub(crate) clients: Clients,
    pub(crate) pubsub: Option<PubSub>,
    pub(crate) sockets: Sockets,
    calls: Calls,
    rough_clients: Option<RoughClients>,
    pub(crate) faults: Faults,
    /// Peer protocols of the processes that start now.
    pub(crate) protocols: ProtocolRange,
    /// The isolation setting of the processes that start now.
    pub(crate) isolation: Isolation,
    /// Further settings of the processes that start now. Hosts get the zones in turn.
    pub(crate) repair: RepairPolicy,
    pub(crate) maps: Vec<MapSettings>,
    pub(crate) zones: &'static [&'static str],
    pub(crate) former_size: usize,
    /// The host whose node only votes.
    pub(crate) arbiter: Option<usize>,
    /// Whether every message passes through the protobuf codec. Most random histories save that time.
    pub(crate) encodes_messages: bool,
    /// How long a node's thread is busy with each slice of slow commands.
    pub(crate) slow_work_millis: u64,
    /// If set, trainings wait here instead of running at once.
    pub(crate) delayed_trainings: Option<Vec<Training>>,
    /// The replies to the scenario's commands.
    pub(crate) answers: Vec<Reply>,
    monitor: Monitor,
    /// Until this time a former primary may not know that it was replaced, so former primaries are checked on every
    /// tick.
    topology_settles_at: u64,
    /// The partitions whose only copy a restarting member couldn't hand over, because no other had the memory.
    left_on_volumes: BTreeSet<usize>,
}

fn compressing_maps() -> Vec<MapSettings> {
    let rules = vec![KeyRule { compress: true, ..KeyRule::default() }];
    MAPS.map(|name| MapSettings { name: Some(name.to_owned()), rules: rules.clone(), ..MapSettings::default() }).into()
}

impl Cluster {
    /// Creates a cluster whose nodes start when the simulation first runs.
    pub(crate) fn new(fault_model: FaultModel, spec: ClusterSpec, rng: StdRng, trace: Trace) -> Self {
        mizuya_script::simulate_time();
        let mut cluster = Self {
            spec,
            fault_model,
            world: World::new(rng, trace),
            nodes: Nodes::new(),
            clients: Clients::new(spec, fault_model),
            pubsub: None,
            sockets: Sockets::default(),
            calls: Calls::default(),
            rough_clients: None,
            faults: Faults::new(spec.members),
            protocols: ProtocolRange { oldest: 1, ..ProtocolRange::SUPPORTED },
            isolation: Isolation::Auto,
            repair: RepairPolicy { rejoin_timeout: Duration::from_mins(1), ..RepairPolicy::default() },
            maps: if spec.compresses { compressing_maps() } else { Vec::new() },
            slow_work_millis: 0,
            delayed_trainings: None,
            zones: &[""],
            former_size: 0,
            arbiter: None,
            encodes_messages: true,
            answers: Vec::new(),
            monitor: Monitor::new(fault_model),
            topology_settles_at: 0,
            left_on_volumes: BTreeSet::new(),
        };
        let world = &mut cluster.world;
        if spec.variation == Variation::LargeValues {
            world.network.bytes_per_ms = [[SLOW_NETWORK; HOSTS]; HOSTS];
        }
        world.log(|| format!("{fault_model:?} {spec:?}"));
        for host in 0..spec.members {
            let at = world.now + world.rng.random_range(0..300);
            world.schedule(at, Event::Start(host));
        }
        world.schedule(world.now + STEP, Event::FaultStep);
        cluster
    }

    /// A cluster for a scenario: it has no random faults, and its trace is recorded.
    pub(crate) fn seeded(spec: ClusterSpec, seed: u64) -> Self {
        Self::new(FaultModel::Unlimited, spec, StdRng::seed_from_u64(seed), Trace::recorded())
    }

    /// Lets time pass until a condition holds, at most `limit` milliseconds. Returns whether it holds.
    pub(crate) fn run_until(&mut self, limit: u64, condition: impl Fn(&Self) -> bool) -> bool {
        let end = self.world.now + limit;
        let mut next_look = self.world.now;
        while self.world.violation.is_none() {
            if self.world.now >= next_look {
                if condition(self) {
                    return true;
                }
                next_look = self.world.now + STEP;
            }
            let Some((at, event)) = self.world.queue.pop_until(end) else {
                self.world.now = end;
                return condition(self);
            };
            self.world.now = self.world.now.max(at);
            self.handle(event);
        }
        false
    }

    pub(crate) fn run_for(&mut self, millis: u64) {
        self.run_until(millis, |_| false);
    }

    pub(crate) fn start_clients(&mut self) {
        self.clients.start(&mut self.world);
        self.step_rough_clients();
    }

    fn handle(&mut self, event: Event) {
        match event {
            Event::Deliver(host, generation, arrival) => self.deliver(host, generation, arrival),
            Event::Tick(host, generation) => self.tick(host, generation),
            Event::CheckStreams(host, generation) => self.check_streams(host, generation),
            Event::Connect(from, to, ends) => self.connect(from, to, ends),
            Event::Flush(from, to) => {
                self.world.network.flush_scheduled[from][to] = false;
                self.flush(from, to);
            }
            Event::StreamBroke(from, to, stream) => {
                if self.world.network.stream(from, to).is_some_and(|open| open.id == stream) {
                    self.break_stream(from, to);
                }
            }
            Event::ClientCommand(client) => self.clients.send_next(client, &mut self.world, &self.nodes),
            Event::RetryFinalRead(key) => self.clients.retry_final_read(key, &mut self.world, &self.nodes),
            Event::RoughClients => self.step_rough_clients(),
            Event::Send(send) => self.send_request(send),
            Event::Serve(socket) => self.serve_if_due(socket),
            Event::Start(host) => self.start(host),
            Event::Resume(host, generation) => self.resume(host, generation),
            Event::WriteDone(host, generation, write) => self.write_done(host, generation, write),
            Event::FaultStep => {
                self.world.schedule(self.world.now + STEP, Event::FaultStep);
                self.step_faults();
            }
        }
    }
}
