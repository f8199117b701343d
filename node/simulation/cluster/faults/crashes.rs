//! Process faults: crashes, restarts and pauses.

use std::ops::Range;

use mizuya_cluster::{effects::Effects, protocol::message::Message};
use rand::RngExt;

use super::{ActiveFault, Cluster};
use crate::world::{Cut, HOSTS};

type IsMessage = fn(&Message) -> bool;

/// The messages after which a process may crash. Each is a protocol step that may have reached only some peers.
const CRASH_MESSAGES: [(&str, IsMessage); 9] = [
    ("prepare", |message| matches!(message, Message::Prepare(_))),
    ("promise", |message| matches!(message, Message::Promise { .. })),
    ("propose", |message| matches!(message, Message::Propose(_) | Message::ProposeChange(_))),
    ("taken", |message| matches!(message, Message::Accepted { .. })),
    ("committed", |message| matches!(message, Message::Committed { .. } | Message::Commit { .. })),
    ("chunk", |message| matches!(message, Message::Chunk(_))),
    ("append", has_changes),
    ("confirm", |message| matches!(message, Message::Confirms(_))),
    ("forwarded", |message| matches!(message, Message::Forwarded { .. } | Message::Replies(_))),
];

fn has_changes(message: &Message) -> bool {
    let Message::Appends(appends) = message else { return false };
    appends.decode(appends.sent).expect("a node's own message").iter().any(|(append, _)| append.records > 0)
}

/// A process crashes when it has sent some kind of message for the n-th time.
pub(super) struct CrashPoint {
    host: usize,
    is_message: IsMessage,
    remaining: u32,
}

impl CrashPoint {
    pub(super) fn is_reached(&mut self, host: usize, messages: &[Message]) -> bool {
        if self.host != host || !messages.iter().any(self.is_message) {
            return false;
        }
        self.remaining -= 1;
        self.remaining == 0
    }
}

impl Cluster {
    /// Lets a process crash as soon as it has sent changes to a copy.
    pub(crate) fn crash_after_next_changes(&mut self, host: usize) {
        self.faults.crash_point = Some(CrashPoint { host, is_message: has_changes, remaining: 1 });
    }

    /// Crashes a process. It starts again after a time in the range `after`.
    pub(super) fn crash_and_restart(&mut self, host: usize, after: Range<u64>) {
        let at = self.world.now + self.world.rng.random_range(after);
        self.crash(host);
        if let Some(restart) = self.faults.expected.get_mut(&host) {
            *restart = Some(at);
        }
    }

    pub(super) fn slow_restart(&mut self) -> bool {
        let Some(victim) = self.random_victim() else { return false };
        self.crash_and_restart(victim, 300..3000);
        true
    }

    pub(super) fn fast_restart(&mut self) -> bool {
        let Some(victim) = self.random_victim() else { return false };
        self.crash_and_restart(victim, 5..120);
        true
    }

    /// Crashes a process, and keeps it down for longer than the other members wait for it.
    pub(super) fn long_absence(&mut self) -> bool {
        let Some(victim) = self.random_victim() else { return false };
        self.crash_and_restart(victim, 10_000..45_000);
        true
    }

    pub(super) fn restart_all(&mut self) -> bool {
        if !self.world.rng.random_ratio(1, 3) {
            return false;
        }
        for host in self.nodes.running() {
            self.crash_and_restart(host, 5..800);
        }
        true
    }

    /// Copies lag behind their primary by different amounts when it crashes.
    pub(super) fn crash_behind_slow_links(&mut self) -> bool {
        let Some(victim) = self.random_victim() else { return false };
        let rng = &mut self.world.rng;
        // The delay may exceed the replica timeout, so the primary may drop all its replicas before it crashes.
        let delay = rng.random_range(50..1500);
        let life = if rng.random_bool(0.5) { delay + 100 } else { 3000 };
        let life = rng.random_range(20..life);
        let others = (0..HOSTS).filter(|other| *other != victim);
        let links = others.map(|other| (victim, other)).filter(|_| rng.random_bool(0.5)).collect();
        self.slow_down(links, delay, life + 300);
        self.faults.active.push(ActiveFault::Crash(self.world.now + life, victim));
        // Copies that are being built meanwhile are behind those links too.
        self.maybe_change_topology()
    }

    /// Some members cannot reach a primary for longer than it waits for its copies, and then it crashes. Their copies
    /// are out of date, and may be all that is left of a partition. No failure detector reports anything until then.
    pub(super) fn crash_after_partial_isolation(&mut self) -> bool {
        let Some(victim) = (!self.spec.gossip).then(|| self.random_victim()).flatten() else { return false };
        let mut others = self.nodes.running();
        others.retain(|other| *other != victim);
        // A majority can still reach the primary, so it keeps its lease.
        let most = others.len() / 2;
        let first = self.world.rng.random_range(0..others.len().max(1));
        let isolated = others.iter().cycle().skip(first).take(self.world.rng.random_range(1..=most.max(1)));
        let links: Vec<_> = isolated.flat_map(|other| [(victim, *other), (*other, victim)]).collect();
        for (from, to) in &links {
            self.world.network.block(*from, *to, Cut::Everything);
        }
        self.world.log(|| format!("blocked, and no failure detector notices: {links:?}"));
        // After five times the suspicion time a silent member counts as down even if no detector says so.
        let cut = self.world.rng.random_range(900..1800);
        self.faults.active.push(ActiveFault::Blocked(self.world.now + cut, links, Cut::Everything));
        let life = if self.world.rng.random_bool(0.5) { 900..cut + 1 } else { cut..cut + 600 };
        let life = self.world.rng.random_range(life);
        self.faults.active.push(ActiveFault::Crash(self.world.now + life, victim));
        true
    }

    /// Crashes a process right after it sends a certain message: usually the coordinator, often during a topology
    /// change.
    pub(super) fn crash_at_message(&mut self) -> bool {
        let coordinator = self.nodes.coordinator();
        let victim = if self.world.rng.random_bool(0.7) { coordinator } else { self.random_node() };
        let victim = victim.filter(|host| self.faults.expected.contains_key(host) && !self.faults.is_changing(*host));
        let Some(host) = victim else { return false };
        if self.faults.crash_point.is_some() || !self.may_fail(&[host]) {
            return false;
        }
        let (name, is_message) = CRASH_MESSAGES[self.world.rng.random_range(0..CRASH_MESSAGES.len())];
        let remaining = self.world.rng.random_range(1..5);
        self.faults.crash_point = Some(CrashPoint { host, is_message, remaining });
        self.faults.active.push(ActiveFault::CrashPoint(self.world.now + 4000));
        self.world.log(|| format!("node-{host} will crash at `{name}` number {remaining}"));
        // Some messages are only sent when the topology changes.
        if self.world.rng.random_bool(0.5) { self.cancelled_drain() || self.join() } else { true }
    }

    pub(super) fn short_pause(&mut self) -> bool {
        let Some(victim) = self.random_node() else { return false };
        let millis = self.world.rng.random_range(20..150);
        self.pause(victim, millis);
        true
    }

    /// A member is out of memory for a while.
    pub(super) fn shortage(&mut self) -> bool {
        let Some(host) = self.random_node() else { return false };
        let until = self.world.now + self.world.rng.random_range(100..1000);
        self.faults.active.push(ActiveFault::Shortage(until, host));
        true
    }

    pub(super) fn drop_buffered_replies(&mut self, host: usize) {
        let mut effects = Effects::default();
        if let Some(node) = self.nodes.node(host) {
            node.memory().drop_buffered_replies(mizuya_cluster::Shedding::Any, &mut effects);
        }
        self.apply_effects(host, effects);
    }

    /// Any set of members pauses, each for up to 6 s, or rarely for up to 40 s.
    pub(super) fn pause_several(&mut self) -> bool {
        let longest = if self.world.rng.random_ratio(1, 10) { 40_000 } else { 6000 };
        let count = self.world.rng.random_range(2..=4);
        (0..count).filter(|_| self.pause_one(1000..longest)).count() > 0
    }

    pub(super) fn long_pause(&mut self) -> bool {
        self.pause_one(200..3500)
    }

    fn pause_one(&mut self, millis: Range<u64>) -> bool {
        let Some(victim) = self.random_victim() else { return false };
        let millis = self.world.rng.random_range(millis);
        self.pause(victim, millis);
        self.faults.active.push(ActiveFault::Aftermath(self.world.now + millis.max(1100) + 200));
        self.detector_suspects(&[victim]);
        true
    }
}
