//! Planned changes, as people and the operator make them: restarts, departures, cancelled drains, joins.

use std::ops::Range;

use mizuya_cluster::{
    effects::Effects,
    membership::member::{Intent, MemberState},
    protocol::message::TopologyChange,
};
use mizuya_settings::quorum::MemberQuorum;
use rand::RngExt;

use super::{ActiveFault, Cluster};
use crate::{
    nodes::{host_of, name_of},
    spec::FaultModel,
    world::HOSTS,
};

/// A rolling restart of one node.
#[derive(Debug)]
pub(super) struct Restart {
    pub(super) host: usize,
    /// At this time the node leaves even if it still has primaries.
    deadline: u64,
    /// When the node began to leave, after handing over its primaries.
    leaving_since: Option<u64>,
}

/// A node is drained and then removed for good.
#[derive(Debug)]
pub(super) struct Departure {
    pub(super) host: usize,
    since: u64,
    /// When the drain is cancelled, if it is to be.
    cancelled_at: Option<u64>,
    leaving_since: Option<u64>,
}

impl Cluster {
    pub(super) fn planned_restart(&mut self) -> bool {
        self.restart_within(20_000..20_001)
    }

    /// Kills a node that is still moving its data, as Kubernetes does when the grace period ends.
    pub(super) fn kill_while_leaving(&mut self) -> bool {
        self.restart_within(20..900)
    }

    fn restart_within(&mut self, limit: Range<u64>) -> bool {
        let is_busy = self.faults.has_planned_change() && self.fault_model != FaultModel::Unlimited;
        if self.running_with_data() < 2 || is_busy {
            return false;
        }
        let Some(host) = self.random_victim() else { return false };
        let deadline = self.world.now + self.world.rng.random_range(limit);
        self.begin_leave(host, Intent::Restart);
        self.faults.active.push(ActiveFault::Restart(Restart { host, deadline, leaving_since: None }));
        true
    }

    pub(super) fn departure(&mut self) -> bool {
        self.begin_departure(None)
    }

    pub(super) fn cancelled_drain(&mut self) -> bool {
        let after = self.world.rng.random_range(50..900);
        self.begin_departure(Some(after))
    }

    fn begin_departure(&mut self, cancelled_after: Option<u64>) -> bool {
        let spec = &self.spec;
        let running = self.running_with_data();
        // Where only tolerated faults are allowed, enough members must stay for all copies, even if a late request
        // drains another node too.
        let needed = if self.fault_model.is_tolerated() {
            spec.factor + 1 + self.late_drains()
        } else {
            spec.read_quorum.max(spec.write_quorum)
        };
        let is_harmless = cancelled_after.is_some() && running > 1 && !self.fault_model.is_tolerated();
        let is_possible = running > needed as usize || is_harmless;
        if !is_possible || self.faults.has_planned_change() || spec.member_quorum != MemberQuorum::Auto {
            return false;
        }
        let victim = self.random_node().filter(|host| self.nodes.state(*host) == Some(MemberState::Active));
        let Some(host) = victim else { return false };
        self.request_change(host, TopologyChange::SetState(name_of(host), MemberState::Leaving(Intent::Depart)));
        let since = self.world.now;
        let cancelled_at = cancelled_after.map(|after| since + after);
        let departure = Departure { host, since, cancelled_at, leaving_since: None };
        self.faults.active.push(ActiveFault::Departure(departure));
        true
    }

    fn running_with_data(&self) -> usize {
        self.nodes.running().into_iter().filter(|host| self.arbiter != Some(*host)).count()
    }

    /// Counts the nodes whose drain was committed after its cancellation, and so goes on.
    fn late_drains(&self) -> u32 {
        let departs = |host: &usize| self.nodes.state(*host) == Some(MemberState::Leaving(Intent::Depart));
        self.nodes.running().into_iter().filter(departs).count() as u32
    }

    /// With probability 1/2, starts moving partitions during another fault. Returns false if it tried and could not.
    pub(super) fn maybe_change_topology(&mut self) -> bool {
        !self.world.rng.random_bool(0.5) || self.cancelled_drain() || self.join() || self.departure()
    }

    pub(super) fn join(&mut self) -> bool {
        let host = self.faults.next_host;
        // A single member that restarts begins a new cluster: with M = 1 it has no peer to learn of the old cluster
        // from.
        let is_single = self.spec.members == 1;
        let is_fixed = self.spec.member_quorum != MemberQuorum::Auto;
        if host >= HOSTS || is_fixed || is_single || self.nodes.running().len() >= 5 {
            return false;
        }
        self.faults.next_host += 1;
        self.faults.expect(host);
        self.start(host);
        true
    }

    /// Sends a change to a random node, as the operator does, preferably not to the node that the change is about.
    pub(crate) fn request_change(&mut self, about: usize, change: TopologyChange) {
        let mut running = self.nodes.running();
        running.retain(|host| !self.nodes.is_paused(*host));
        let others: Vec<usize> = running.iter().copied().filter(|host| *host != about).collect();
        let choice = if others.is_empty() { running } else { others };
        if choice.is_empty() {
            return;
        }
        let host = choice[self.world.rng.random_range(0..choice.len())];
        self.world.log(|| format!("node-{host} gets the request {change:?}"));
        let clock = self.clock(host);
        if let Some(node) = self.nodes.node(host) {
            node.admin().request_change(change, clock);
        }
    }

    /// A node begins to hand over its primaries, as it does on SIGTERM.
    pub(crate) fn begin_leave(&mut self, host: usize, intent: Intent) {
        self.world.log(|| format!("node-{host} begins to leave: {intent:?}"));
        let clock = self.clock(host);
        if let Some(node) = self.nodes.node(host) {
            node.admin().begin_leave(intent, clock);
        }
    }

    /// A node asks to be taken out of the topology.
    pub(crate) fn finish_leave(&mut self, host: usize) {
        self.world.log(|| format!("node-{host} leaves the topology"));
        let clock = self.clock(host);
        if let Some(process) = self.nodes.process_mut(host) {
            let mut effects = Effects::default();
            process.is_exiting = true;
            process.node.admin().finish_leave(clock, &mut effects);
            self.apply_effects(host, effects);
        }
    }

    /// Closes a node's client port, and returns whether its own clients and those of other nodes have their replies.
    fn has_finished_replies(&mut self, host: usize) -> bool {
        self.drain_sockets(host) && !self.nodes.node(host).is_some_and(|node| node.admin().holds_long_replies())
    }

    /// Advances a restart. Returns `None` when it is done.
    pub(super) fn step_restart(&mut self, mut restart: Restart) -> Option<Restart> {
        let host = restart.host;
        let now = self.world.now;
        let progress = self.nodes.node(host)?.admin().leave_progress();
        match restart.leaving_since {
            None if progress.drained && self.has_finished_replies(host) || now >= restart.deadline => {
                self.finish_leave(host);
                restart.leaving_since = Some(now);
            }
            Some(since) if progress.gone || now > since + 1000 => {
                if self.world.disks.restore.is_some() {
                    self.shut_down(host);
                } else {
                    self.crash_and_restart(host, 50..1500);
                }
                return None;
            }
            _ => {}
        }
        Some(restart)
    }

    /// Advances a departure. Returns `None` when it is done. The operator repeats its requests once a second.
    pub(super) fn step_departure(&mut self, mut departure: Departure) -> Option<Departure> {
        let host = departure.host;
        let now = self.world.now;
        // A node that crashed during its departure comes back as an ordinary member.
        let progress = self.nodes.node(host)?.admin().leave_progress();
        let state = self.nodes.state(host);
        let repeats = (now - departure.since) % 1000 < 20;
        if let Some(at) = departure.cancelled_at.filter(|at| now >= *at) {
            if now > at + 100 && state == Some(MemberState::Active) || matches!(state, None | Some(MemberState::Down)) {
                return None;
            }
            if now < at + 20 || repeats {
                self.request_change(host, TopologyChange::SetState(name_of(host), MemberState::Active));
            }
        } else if let Some(since) = departure.leaving_since {
            if progress.gone || now > since + 5000 {
                self.faults.expected.remove(&host);
                self.shut_down(host);
                return None;
            }
        } else if self.nodes.process(host)?.is_port_closed {
            if self.has_finished_replies(host) && progress.drained {
                self.finish_leave(host);
                departure.leaving_since = Some(now);
            }
        } else if matches!(state, Some(MemberState::Leaving(_))) {
            let may_leave =
                self.nodes.is_empty(host) && departure.cancelled_at.is_none() && self.others_are_active(host);
            if may_leave {
                self.begin_leave(host, Intent::Restart);
                self.drain_sockets(host);
            }
        } else if repeats {
            self.request_change(host, TopologyChange::SetState(name_of(host), MemberState::Leaving(Intent::Depart)));
        }
        Some(departure)
    }

    /// The operator removes no node while another one is missing.
    fn others_are_active(&self, host: usize) -> bool {
        let Some(topology) = self.nodes.topology() else { return false };
        topology.members.iter().all(|member| member.name == name_of(host) || member.state == MemberState::Active)
    }

    /// Acts as the operator until the cluster is healthy: cancels unwanted drains, and removes members that will not
    /// return.
    pub(crate) fn reconcile(&mut self) {
        let Some(topology) = self.nodes.topology() else { return };
        for member in &topology.members {
            let host = host_of(&member.name);
            if matches!(member.state, MemberState::Leaving(_)) && self.nodes.process(host).is_some() {
                self.request_change(host, TopologyChange::SetState(member.name.clone(), MemberState::Active));
            }
            if !self.faults.expected.contains_key(&host) && self.nodes.process(host).is_none() {
                self.request_change(host, TopologyChange::Forget(member.name.clone()));
            }
        }
    }
}
