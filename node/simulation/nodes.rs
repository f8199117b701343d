//! The running node processes, and their externally visible state.

use std::{
    ops::{Deref, Range},
    sync::Arc,
};

use mizuya_cluster::{
    Node,
    membership::{
        failure_detector::FailureDetector,
        member::{Generation, MemberName, MemberState},
    },
    topology::Topology,
};
use mizuya_session::{Backend, Port, balance::Balancer, pulse::Pulse};
use mizuya_store::clock::Clock;

use crate::world::{Arrival, ClockSkew, HOSTS, SimulatedHost};

/// One run of a node on its host.
pub(crate) struct Process {
    pub(crate) node: HostedNode,
    pub(crate) host: Arc<SimulatedHost>,
    pub(crate) port: Arc<Port>,
    pub(crate) pulse: Arc<Pulse>,
    pub(crate) generation: Generation,
    pub(crate) clock: ClockSkew,
    /// The real failure detector, or `None` if the simulated detector reports who is up.
    pub(crate) failure_detector: Option<Box<FailureDetector>>,
    /// The times of the present pause.
    pub(crate) pause: Option<Range<u64>>,
    /// The process is shutting down, and admits no client.
    pub(crate) is_port_closed: bool,
    /// The process has announced its exit.
    pub(crate) is_exiting: bool,
    /// The process ends by itself, and is started again.
    pub(crate) restarts: bool,
    /// Input that arrived while the process was paused.
    pub(crate) inbox: Vec<Arrival>,
    pub(crate) ticks: u64,
    /// When the slow lane is served next, if the node has asked for it.
    pub(crate) slow_lane_at: Option<u64>,
    pub(crate) balancer: Balancer,
}

/// A node that the simulation shares with its sessions.
pub(crate) struct HostedNode(pub(crate) Arc<Backend>);

impl HostedNode {
    pub(crate) fn backend(&self) -> &Backend {
        &self.0
    }
}

impl Deref for HostedNode {
    type Target = Node;

    fn deref(&self) -> &Node {
        self.0.node()
    }
}

/// The processes, by host.
pub(crate) struct Nodes {
    processes: [Option<Box<Process>>; HOSTS],
    names: Vec<MemberName>,
}

/// The name of the node on a host.
pub(crate) fn name_of(host: usize) -> MemberName {
    MemberName::from(format!("node-{host}").as_str())
}

pub(crate) fn host_of(name: &MemberName) -> usize {
    usize::from(name.as_str().as_bytes()[5] - b'0')
}

impl Nodes {
    pub(crate) fn new() -> Self {
        Self { processes: std::array::from_fn(|_| None), names: (0..HOSTS).map(name_of).collect() }
    }

    pub(crate) fn insert(&mut self, host: usize, process: Process) {
        self.processes[host] = Some(Box::new(process));
    }

    pub(crate) fn remove(&mut self, host: usize) -> Option<Box<Process>> {
        self.processes[host].take()
    }

    pub(crate) fn name(&self, host: usize) -> &MemberName {
        &self.names[host]
    }

    pub(crate) fn process(&self, host: usize) -> Option<&Process> {
        self.processes[host].as_deref()
    }

    pub(crate) fn process_mut(&mut self, host: usize) -> Option<&mut Process> {
        self.processes[host].as_deref_mut()
    }

    /// The process on a host, if it is still this generation.
    pub(crate) fn generation(&self, host: usize, generation: Generation) -> Option<&Process> {
        self.process(host).filter(|process| process.generation == generation)
    }

    pub(crate) fn generation_mut(&mut self, host: usize, generation: Generation) -> Option<&mut Process> {
        self.process_mut(host).filter(|process| process.generation == generation)
    }

    pub(crate) fn generation_of(&self, host: usize) -> Option<Generation> {
        self.process(host).map(|process| process.generation)
    }

    pub(crate) fn processes(&self) -> impl Iterator<Item = &Process> {
        self.processes.iter().filter_map(|process| process.as_deref())
    }

    pub(crate) fn node(&self, host: usize) -> Option<&Node> {
        self.process(host).map(|process| &*process.node)
    }

    pub(crate) fn is_paused(&self, host: usize) -> bool {
        self.process(host).is_some_and(|process| process.pause.is_some())
    }

    /// Returns the clock readings of a host's process at simulated time `now`.
    pub(crate) fn clock(&self, host: usize, now: u64) -> Clock {
        self.process(host).map_or_else(Clock::default, |process| process.clock.read(now))
    }

    /// Hosts on which a process runs, paused or not.
    pub(crate) fn running(&self) -> Vec<usize> {
        (0..HOSTS).filter(|host| self.processes[*host].is_some()).collect()
    }

    pub(crate) fn generations(&self) -> Vec<Generation> {
        self.processes().map(|process| process.generation).collect()
    }

    /// The newest topology that any node has.
    pub(crate) fn topology(&self) -> Option<Arc<Topology>> {
        self.processes()
            .filter_map(|process| process.node.routing().topology.clone())
            .max_by_key(|topology| topology.ballot)
    }

    pub(crate) fn coordinator(&self) -> Option<usize> {
        self.topology()?.coordinator().map(|member| host_of(&member.name))
    }

    /// The state of a node as a member of the newest topology.
    pub(crate) fn state(&self, host: usize) -> Option<MemberState> {
        self.topology()?.named(&self.names[host]).map(|member| member.state)
    }

    /// How many partitions have their primary on this host.
    pub(crate) fn primaries(&self, host: usize) -> usize {
        let Some(topology) = self.topology() else { return 0 };
        let Some(id) = topology.named(&self.names[host]).map(|member| member.id) else { return 0 };
        topology.partitions.iter().filter(|assignment| assignment.primary() == Some(id)).count()
    }

    /// Whether a node that departs holds no partition any more.
    pub(crate) fn is_empty(&self, host: usize) -> bool {
        self.node(host)
            .map(|node| node.admin().leave_progress())
            .is_some_and(|p| p.drained && p.primaries + p.replicas == 0)
    }
}
