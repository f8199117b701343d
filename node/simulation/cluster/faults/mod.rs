//! The nemesis: injects randomly chosen faults. [`FAULTS`] lists them all.
//!
//! A fault with a duration is an [`ActiveFault`], which ends at a later step. Before a fault hits a member,
//! [`Cluster::may_fail`] checks that the history allows that many concurrent failures: the invariants depend on that
//! limit.

mod crashes;
mod network;
mod planned;

use std::collections::{BTreeMap, BTreeSet};

use mizuya_cluster::protocol::message::Message;
use rand::RngExt;

use self::crashes::CrashPoint;
use self::planned::{Departure, Restart};
use super::Cluster;
use crate::{
    spec::FaultModel,
    world::{Cut, HOSTS},
};

/// Injects a fault. Returns false if the fault is impossible now or exceeds the history's fault model.
type Inject = fn(&mut Cluster) -> bool;

/// Planned changes and ordinary network trouble, which every history has.
const FAULTS: [(&str, Inject); 7] = [
    ("planned restart", Cluster::planned_restart),
    ("departure", Cluster::departure),
    ("cancelled drain", Cluster::cancelled_drain),
    ("join", Cluster::join),
    ("broken stream", Cluster::broken_streams),
    ("short pause", Cluster::short_pause),
    ("slow link", Cluster::slow_link),
];
/// Failures, which histories with only planned changes exclude.
const FAILURES: [(&str, Inject); 15] = [
    ("crash", Cluster::slow_restart),
    ("crash and fast restart", Cluster::fast_restart),
    ("crash at a message", Cluster::crash_at_message),
    // Listed twice, because this fault finds the most bugs.
    ("crash at a message", Cluster::crash_at_message),
    ("crash behind slow links", Cluster::crash_behind_slow_links),
    ("crash after partial isolation", Cluster::crash_after_partial_isolation),
    ("long pause", Cluster::long_pause),
    ("isolated member", Cluster::isolated_member),
    ("one-way isolation", Cluster::one_way_isolation),
    ("two members cannot connect", Cluster::cut_pair),
    ("network split", Cluster::network_split),
    ("lost datagrams", Cluster::lost_datagrams),
    ("random delays", Cluster::random_delays),
    ("false failure detection", Cluster::false_detection),
    ("out of memory", Cluster::shortage),
];
/// Faults that need a fault model in which any number of members may fail.
const DISASTERS: [(&str, Inject); 4] = [
    ("several members paused", Cluster::pause_several),
    ("all members restarted", Cluster::restart_all),
    ("killed while leaving", Cluster::kill_while_leaving),
    ("long absence", Cluster::long_absence),
];

/// A fault that takes time. Times are simulated milliseconds.
#[derive(Debug)]
enum ActiveFault {
    /// Links are blocked until then.
    Blocked(u64, Vec<(usize, usize)>, Cut),
    /// Links take this many milliseconds longer until then.
    Slow(u64, Vec<(usize, usize)>, u64),
    LostDatagrams(u64),
    /// Until then, every frame gets a random extra delay of less than this many milliseconds.
    RandomDelays(u64, u64),
    Restart(Restart),
    Departure(Departure),
    /// A process crashes at its crash point, if it sends that message before this time.
    CrashPoint(u64),
    Crash(u64, usize),
    /// A member drops the replies that it buffers, until then.
    Shortage(u64, usize),
    /// Until then an ended fault may still cause late messages and late failure detector reports.
    Aftermath(u64),
}

pub(crate) struct Faults {
    active: Vec<ActiveFault>,
    crash_point: Option<CrashPoint>,
    /// The hosts whose node should run, each with its restart time if the node has crashed.
    expected: BTreeMap<usize, Option<u64>>,
    /// Members that failed since the cluster was last healthy, so that their copies may be lost.
    failed: BTreeSet<usize>,
    /// When a planned change was last under way.
    last_change: u64,
    /// The next node that joins runs here.
    next_host: usize,
    /// Hosts on which nothing can start.
    pub(crate) absent: BTreeSet<usize>,
    /// When the fault `broken stream` was last injected.
    pub(crate) last_broken_stream: Option<u64>,
    /// Set by scenarios that restart crashed nodes themselves.
    pub(crate) no_automatic_restarts: bool,
    /// Set by scenarios in which a slow or broken link must stay the only path. Offers to relay are lost then.
    pub(crate) no_relays: bool,
}

impl Faults {
    pub(super) fn new(members: usize) -> Self {
        Self {
            active: Vec::new(),
            crash_point: None,
            expected: (0..members).map(|host| (host, None)).collect(),
            failed: BTreeSet::new(),
            last_change: 0,
            next_host: members,
            absent: BTreeSet::new(),
            last_broken_stream: None,
            no_automatic_restarts: false,
            no_relays: false,
        }
    }

    /// A node is to run on this host from now on.
    pub(crate) fn expect(&mut self, host: usize) {
        self.expected.insert(host, None);
    }

    /// Returns the peers that a starting node is configured with, including the node itself.
    pub(super) fn peers_of(&self, host: usize) -> impl Iterator<Item = usize> {
        let others = self.expected.keys().copied().filter(move |other| *other != host);
        others.chain([host])
    }

    /// Whether the sender of these messages crashes now.
    pub(super) fn crashes_now(&mut self, host: usize, messages: &[Message]) -> bool {
        let crashes = self.crash_point.as_mut().is_some_and(|point| point.is_reached(host, messages));
        if crashes {
            self.crash_point = None;
        }
        crashes
    }

    /// Whether all faults are over and all expected nodes are running.
    pub(crate) fn are_over(&self) -> bool {
        self.active.is_empty() && self.expected.values().all(Option::is_none)
    }

    /// Whether a planned change of this node is under way.
    fn is_changing(&self, host: usize) -> bool {
        self.active.iter().any(|fault| match fault {
            ActiveFault::Restart(restart) => restart.host == host,
            ActiveFault::Departure(departure) => departure.host == host,
            _ => false,
        })
    }

    /// Whether a planned change ended so recently that a command delayed by it may be answered now.
    pub(crate) fn has_changed_lately(&self, now: u64) -> bool {
        const MAX_ANSWER_DELAY: u64 = 2500;
        now < self.last_change + MAX_ANSWER_DELAY
    }

    fn has_planned_change(&self) -> bool {
        self.active.iter().any(|fault| matches!(fault, ActiveFault::Restart(_) | ActiveFault::Departure(_)))
    }
}

impl Cluster {
    /// Tries to inject a random fault. Returns whether it did.
    pub(crate) fn inject_fault(&mut self) -> bool {
        let mut choice = FAULTS.to_vec();
        if self.fault_model != FaultModel::PlannedOnly {
            choice.extend(FAILURES);
        }
        if self.fault_model == FaultModel::Unlimited {
            choice.extend(DISASTERS);
        }
        let (name, inject) = choice[self.world.rng.random_range(0..choice.len())];
        let is_injected = inject(self);
        if is_injected {
            *self.world.statistics.faults.entry(name).or_default() += 1;
            self.world.log(|| format!("FAULT {name}"));
        }
        is_injected
    }

    /// Returns how many members may fail concurrently.
    fn max_failed(&self) -> usize {
        let voters = self.spec.members.min(self.spec.max_voters().0) as u32;
        match self.fault_model {
            FaultModel::PlannedOnly => 1,
            FaultModel::Tolerated | FaultModel::Linearizable => {
                let quorum = self.spec.member_quorum.resolve(voters);
                (self.spec.write_quorum - 1).min(voters - quorum) as usize
            }
            FaultModel::Unlimited | FaultModel::SplitBrain => HOSTS,
        }
    }

    /// Counts these members as failed, if the history allows this many concurrent failures. Returns whether it does.
    fn may_fail(&mut self, hosts: &[usize]) -> bool {
        let mut failed = self.faults.failed.clone();
        failed.extend(hosts);
        let is_allowed = failed.len() <= self.max_failed();
        if is_allowed {
            self.faults.failed = failed;
        }
        is_allowed
    }

    /// A random node that runs and has no planned change under way.
    pub(crate) fn random_node(&mut self) -> Option<usize> {
        let mut running = self.nodes.running();
        running.retain(|host| !self.nodes.is_paused(*host) && !self.faults.is_changing(*host));
        (!running.is_empty()).then(|| running[self.world.rng.random_range(0..running.len())])
    }

    /// A random node that may fail now.
    fn random_victim(&mut self) -> Option<usize> {
        let victim = self.random_node()?;
        self.may_fail(&[victim]).then_some(victim)
    }

    /// Ends faults whose time has come, takes the next step of planned changes, and restarts crashed nodes.
    pub(super) fn step_faults(&mut self) {
        if self.faults.has_planned_change() {
            self.faults.last_change = self.world.now;
        }
        for fault in std::mem::take(&mut self.faults.active) {
            let next = self.step_fault(fault);
            self.faults.active.extend(next);
        }
        for host in self.nodes.running() {
            if let Some(restart) = self.faults.expected.get_mut(&host) {
                *restart = None;
            }
        }
        let mut missing: Vec<usize> = self.faults.expected.keys().copied().collect();
        missing.retain(|host| self.nodes.process(*host).is_none());
        for host in missing {
            let now = self.world.now;
            let after = self.world.rng.random_range(50..2500);
            let at = *self.faults.expected.entry(host).or_default().get_or_insert(now + after);
            if now >= at && !self.faults.no_automatic_restarts && !self.faults.is_changing(host) {
                self.faults.expect(host);
                self.start(host);
            }
        }
        if !self.faults.failed.is_empty() && self.faults.are_over() && self.is_healthy() {
            self.faults.failed.clear();
        }
    }

    /// Returns the fault if it continues.
    fn step_fault(&mut self, fault: ActiveFault) -> Option<ActiveFault> {
        let now = self.world.now;
        match fault {
            ActiveFault::Blocked(until, links, cut) if now >= until => self.heal(&links, cut),
            ActiveFault::Slow(until, links, delay) if now >= until => {
                for (from, to) in &links {
                    self.world.network.extra_delay[*from][*to] -= delay;
                }
            }
            ActiveFault::LostDatagrams(until) if now >= until => self.world.network.datagram_loss = 1,
            ActiveFault::RandomDelays(until, max) if now >= until => self.world.network.random_delay -= max,
            ActiveFault::CrashPoint(until) if now >= until || self.faults.crash_point.is_none() => {
                self.faults.crash_point = None;
            }
            ActiveFault::Crash(at, host) if now >= at => {
                if self.nodes.process(host).is_some() {
                    self.crash_and_restart(host, 300..3000);
                }
            }
            ActiveFault::Aftermath(until) | ActiveFault::Shortage(until, _) if now >= until => {}
            ActiveFault::Shortage(_, host) => {
                self.drop_buffered_replies(host);
                return Some(fault);
            }
            ActiveFault::Restart(restart) => return self.step_restart(restart).map(ActiveFault::Restart),
            ActiveFault::Departure(departure) => return self.step_departure(departure).map(ActiveFault::Departure),
            other => return Some(other),
        }
        None
    }
}
