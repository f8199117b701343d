//! The network blocks, delays and loses messages, and failure detectors draw wrong conclusions from it.

use std::collections::BTreeSet;

use rand::RngExt;

use super::{ActiveFault, Cluster};
use crate::{
    spec::{FaultModel, Variation},
    world::{Cut, Event, HOSTS},
};

impl Cluster {
    /// Makes the simulated failure detector report the `silent` members as down to all others, and vice versa.
    pub(super) fn detector_suspects(&mut self, silent: &[usize]) {
        for host in silent {
            let Some(generation) = self.nodes.generation_of(*host) else { continue };
            self.detector_notifies_all(*host, generation, false, 400..1100);
            for other in (0..HOSTS).filter(|other| other != host) {
                let Some(generation) = self.nodes.generation_of(other) else { continue };
                self.detector_notifies(*host, other, generation, false, 400..1100);
            }
        }
    }

    /// Blocks links for a while. Some of their streams break before it ends, others only stall.
    fn block(&mut self, links: Vec<(usize, usize)>) -> Cut {
        let world = &mut self.world;
        let (cut, long) = if self.spec.variation == Variation::PartialCuts {
            ([Cut::Everything, Cut::Streams, Cut::Datagrams][world.rng.random_range(0..3)], 12_000)
        } else {
            (Cut::Everything, 4000)
        };
        for (from, to) in &links {
            world.network.block(*from, *to, cut);
            world.log(|| format!("blocked: node-{from} to node-{to}, {cut:?}"));
            for (a, b) in [(*from, *to), (*to, *from)].into_iter().filter(|_| cut != Cut::Datagrams) {
                let stream = world.network.stream(a, b).map(|stream| stream.id);
                if let Some(stream) = stream.filter(|_| world.rng.random_bool(0.6)) {
                    let at = world.now + world.rng.random_range(200..2500);
                    world.schedule(at, Event::StreamBroke(a, b, stream));
                }
            }
        }
        let longest = if world.rng.random_bool(0.3) { 400 } else { long };
        let until = world.now + world.rng.random_range(100..longest);
        self.faults.active.push(ActiveFault::Blocked(until, links, cut));
        self.faults.active.push(ActiveFault::Aftermath(until.max(world.now + 1100) + 200));
        cut
    }

    pub(super) fn heal(&mut self, links: &[(usize, usize)], cut: Cut) {
        let mut hosts = BTreeSet::new();
        for (from, to) in links {
            self.unblock(*from, *to, cut);
            hosts.extend([*from, *to]);
        }
        self.world.log(|| format!("healed: {links:?}"));
        for host in hosts {
            if let Some(generation) = self.nodes.generation_of(host) {
                self.detector_notifies_all(host, generation, true, 50..400);
            }
        }
    }

    pub(super) fn isolated_member(&mut self) -> bool {
        let Some(victim) = self.random_victim() else { return false };
        let links = (0..HOSTS).filter(|other| *other != victim).flat_map(|other| [(victim, other), (other, victim)]);
        if self.block(links.collect()) == Cut::Everything {
            self.detector_suspects(&[victim]);
        }
        true
    }

    /// A member can send but not receive, or the other way round.
    pub(super) fn one_way_isolation(&mut self) -> bool {
        let Some(victim) = self.random_victim() else { return false };
        let cannot_send = self.world.rng.random_bool(0.5);
        let others = (0..HOSTS).filter(|other| *other != victim);
        let links = others.map(|other| if cannot_send { (victim, other) } else { (other, victim) }).collect();
        if self.block(links) == Cut::Everything {
            self.detector_suspects(&[victim]);
        }
        true
    }

    pub(super) fn cut_pair(&mut self) -> bool {
        let first = self.random_node();
        let second = self.random_node();
        let Some((a, b)) = first.zip(second) else { return false };
        if a == b || !self.may_fail(&[a, b]) {
            return false;
        }
        let links = if self.world.rng.random_bool(0.5) { vec![(a, b), (b, a)] } else { vec![(a, b)] };
        if self.block(links) == Cut::Everything && self.world.rng.random_bool(0.5) {
            // Each suspects the other, although all other members can reach both.
            for (observer, about) in [(a, b), (b, a)] {
                let Some(generation) = self.nodes.generation_of(about) else { continue };
                self.detector_notifies(observer, about, generation, false, 400..1100);
            }
        }
        true
    }

    pub(super) fn network_split(&mut self) -> bool {
        let running = self.nodes.running();
        let side: Vec<usize> = running.iter().copied().filter(|_| self.world.rng.random_bool(0.4)).collect();
        if side.is_empty() || side.len() == running.len() || !self.may_fail(&side) {
            return false;
        }
        let other: Vec<usize> = (0..HOSTS).filter(|host| !side.contains(host)).collect();
        let links: Vec<_> = side.iter().flat_map(|a| other.iter().flat_map(move |b| [(*a, *b), (*b, *a)])).collect();
        if self.block(links) == Cut::Everything {
            self.detector_suspects(&side);
        }
        true
    }

    /// Breaks one stream, or all streams at the same time.
    pub(super) fn broken_streams(&mut self) -> bool {
        self.faults.last_broken_stream = Some(self.world.now);
        let streams = self.world.network.open_streams();
        if streams.is_empty() {
            return false;
        }
        let all = self.world.rng.random_ratio(1, 6);
        let one = streams[self.world.rng.random_range(0..streams.len())];
        for (from, to) in streams {
            if (all || (from, to) == one) && !self.nodes.is_paused(from) {
                self.break_stream(from, to);
            }
        }
        true
    }

    pub(super) fn slow_link(&mut self) -> bool {
        let is_harmless = self.fault_model == FaultModel::PlannedOnly;
        let victim = if is_harmless { self.random_node() } else { self.random_victim() };
        let Some(victim) = victim else { return false };
        let rng = &mut self.world.rng;
        let delay = rng.random_range(if is_harmless { 5..40 } else { 20..300 });
        let mut links = Vec::new();
        for other in (0..HOSTS).filter(|other| *other != victim) {
            links.extend([(victim, other), (other, victim)].into_iter().filter(|_| rng.random_bool(0.5)));
        }
        let time = rng.random_range(200..2500);
        self.slow_down(links, delay, time);
        self.excuse_unfinished_pipelines();
        true
    }

    pub(super) fn slow_down(&mut self, links: Vec<(usize, usize)>, delay: u64, time: u64) {
        for (from, to) in &links {
            self.world.network.extra_delay[*from][*to] += delay;
        }
        self.world.log(|| format!("{delay} ms slower: {links:?}"));
        self.faults.active.push(ActiveFault::Slow(self.world.now + time, links, delay));
    }

    /// Every message takes a different time, so that several changes of the topology overlap.
    pub(super) fn random_delays(&mut self) -> bool {
        let max = self.world.rng.random_range(20..250);
        self.world.network.random_delay += max;
        let until = self.world.now + self.world.rng.random_range(500..4000);
        self.faults.active.push(ActiveFault::RandomDelays(until, max));
        self.maybe_change_topology()
    }

    pub(super) fn lost_datagrams(&mut self) -> bool {
        if !self.spec.gossip {
            return false;
        }
        self.world.network.datagram_loss = self.world.rng.random_range(10..70);
        let until = self.world.now + self.world.rng.random_range(500..3000);
        self.faults.active.push(ActiveFault::LostDatagrams(until));
        true
    }

    /// A member is reported as down although it runs, and as up again later.
    pub(super) fn false_detection(&mut self) -> bool {
        // The victim counts as failed: the copies of a node that was declared down are out of sync.
        let Some(victim) = (!self.spec.gossip).then(|| self.random_victim()).flatten() else { return false };
        let Some(generation) = self.nodes.generation_of(victim) else { return false };
        self.detector_notifies_all(victim, generation, false, 0..500);
        self.detector_notifies_all(victim, generation, true, 600..1500);
        true
    }
}
