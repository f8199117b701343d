//! The SWIM failure detector, built on the crate foca, without its own clock or network (rule T10, failure detection).
//!
//! Datagrams and the time go in; datagrams to send and liveness changes come out. Members are identified by name and
//! generation, not by address: a pod keeps its name when its address changes, so the server resolves the name for each
//! datagram.
//!
//! SWIM needs an order among the generations of one name. That order starts from the wall clock, which may be wrong, so
//! a generation that finds itself outranked raises its number until peers accept it. The topology has the true order
//! (rule T6, generations).

mod codec;
#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, btree_map::Entry},
    num::{NonZeroU8, NonZeroUsize},
    time::Duration,
};

use bytes::Bytes;
use foca::{AccumulatingRuntime, Foca, NoCustomBroadcast, OwnedNotification, PeriodicParams, Timer};
use mizuya_settings::Timing;
use mizuya_store::clock::Millis;
use rand::{SeedableRng, rngs::StdRng};

use self::codec::{Gossip, Speaker};
use super::member::{Generation, MemberName};

/// Maximum size of an outgoing datagram. Even encrypted, it stays under the smallest common MTU.
pub const MAX_DATAGRAM: usize = 1_300;
/// Number of recipients of each gossip round and each indirect probe.
const FAN_OUT: NonZeroUsize = NonZeroUsize::new(3).unwrap();
/// Number of times that each member retransmits an update.
const TRANSMISSIONS: NonZeroU8 = NonZeroU8::new(10).unwrap();
/// How long a member that is down is remembered.
const REMEMBER_DOWN: Duration = Duration::from_hours(1);
/// Interval between announcements to the configured peers while no other member is known.
const SEARCH_EVERY: Duration = Duration::from_millis(500);
/// Interval between announcements once other members are known. These heal a network split.
const SEARCH_SLOWLY: Duration = Duration::from_secs(10);
/// Number of probes within the suspicion time for a member whose stream broke.
const PROBES: u32 = 5;
/// The first increment by which a generation outbids others of its name. It doubles with each attempt.
const OUTBID: u64 = 1_000;
/// Maximum delay between two attempts to outbid.
const OUTBID_EVERY: Duration = Duration::from_secs(1);
/// The increment is reset after this time without an attempt.
const OUTBID_RESET: Duration = Duration::from_mins(1);

#[derive(Clone, Debug)]
pub struct Setup {
    pub name: MemberName,
    pub generation: Generation,
    pub port: u16,
    /// Configured peers: host and gossip port.
    pub peers: Vec<(String, u16)>,
    pub timing: Timing,
    /// Wall clock in milliseconds: the initial order of this generation (see the module documentation).
    pub wall: u64,
    pub seed: u64,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Destination {
    /// Name and gossip port.
    Member { name: MemberName, port: u16 },
    /// Host and port of a configured peer that is not known by name yet.
    Peer { host: String, port: u16 },
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LivenessChange {
    Up(MemberName, Generation),
    Down(MemberName, Generation),
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Output {
    pub datagrams: Vec<(Destination, Bytes)>,
    pub changes: Vec<LivenessChange>,
}

/// A member whose stream broke. It is probed until it answers or is declared down.
#[derive(Clone, Debug)]
struct Doubt {
    speaker: Speaker,
    next: Millis,
    until: Millis,
    number: u64,
}

pub struct FailureDetector {
    foca: Foca<Speaker, Gossip, StdRng, NoCustomBroadcast>,
    events: AccumulatingRuntime<Speaker>,
    timers: BTreeMap<(Millis, u64), Timer<Speaker>>,
    timers_made: u64,
    timing: Timing,
    peers: Vec<(String, u16)>,
    search_at: Millis,
    reported: BTreeMap<MemberName, Generation>,
    doubts: BTreeMap<MemberName, Doubt>,
    doubts_made: u64,
    outbid_at: Option<Millis>,
    outbid_tries: u32,
    last_outbid: Millis,
    left: bool,
}

impl FailureDetector {
    /// Creates a detector that knows no members. The first [`FailureDetector::tick`] announces it to the configured
    /// peers.
    pub fn new(setup: Setup, now: Millis) -> Self {
        let speaker = Speaker { name: setup.name, generation: setup.generation, order: setup.wall, port: setup.port };
        let foca = Foca::new(speaker, config(&setup.timing), StdRng::seed_from_u64(setup.seed), Gossip);
        Self {
            foca,
            events: AccumulatingRuntime::new(),
            timers: BTreeMap::new(),
            timers_made: 0,
            timing: setup.timing,
            peers: setup.peers,
            search_at: now,
            reported: BTreeMap::new(),
            doubts: BTreeMap::new(),
            doubts_made: 0,
            outbid_at: None,
            outbid_tries: 0,
            last_outbid: now,
            left: false,
        }
    }

    /// Processes a datagram. Returns its sender, or `None` if it can't be parsed.
    pub fn receive(&mut self, datagram: &[u8], now: Millis, output: &mut Output) -> Option<MemberName> {
        let (kind, body) = datagram.split_first()?;
        match *kind {
            codec::SWIM => {
                let sender = codec::sender(body)?;
                // An error means a corrupt, foreign or looped-back datagram, and leaves foca unchanged.
                let _ = self.foca.handle_data(body, &mut self.events);
                self.settle(now, output);
                Some(sender)
            }
            codec::PROBE => {
                let (sender, number) = codec::read_probe(body)?;
                let own = self.foca.identity();
                output.datagrams.push((
                    Destination::Member { name: sender.name.clone(), port: sender.port },
                    codec::write_probe(codec::ANSWER, own, number),
                ));
                Some(sender.name)
            }
            codec::ANSWER => {
                let (sender, number) = codec::read_probe(body)?;
                if let Entry::Occupied(doubt) = self.doubts.entry(sender.name.clone())
                    && doubt.get().number == number
                    && doubt.get().speaker.generation == sender.generation
                {
                    doubt.remove();
                }
                Some(sender.name)
            }
            _ => None,
        }
    }

    /// Runs the due timers. Call it at or after [`FailureDetector::next_deadline`].
    pub fn tick(&mut self, now: Millis, output: &mut Output) {
        while let Some(entry) = self.timers.first_entry()
            && entry.key().0 <= now
        {
            let timer = entry.remove();
            // An error means a stale timer, from which foca recovers by itself.
            let _ = self.foca.handle_timer(timer, &mut self.events);
            self.settle(now, output);
        }
        if self.outbid_at.is_some_and(|at| at <= now) {
            self.outbid(now, output);
        }
        if self.search_at <= now && !self.left {
            self.search(now, output);
        }
        self.doubt(now, output);
    }

    /// Returns when `tick` is next due.
    pub fn next_deadline(&self) -> Millis {
        let timer = self.timers.keys().next().map(|(at, _)| *at);
        let doubt = self.doubts.values().map(|doubt| doubt.next.min(doubt.until)).min();
        [timer, doubt, self.outbid_at].into_iter().flatten().fold(self.search_at, Millis::min)
    }

    /// Starts probing a member whose stream broke. Without an answer within the suspicion time, it is declared down.
    pub fn stream_broke(&mut self, name: &MemberName, now: Millis, output: &mut Output) {
        let known = self.foca.iter_members().find(|member| member.id().name == *name).map(|member| member.id().clone());
        if let Some(speaker) = known
            && !self.doubts.contains_key(name)
        {
            self.doubts_made += 1;
            let until = now + self.timing.suspicion;
            self.doubts.insert(name.clone(), Doubt { speaker, next: now, until, number: self.doubts_made });
            self.doubt(now, output);
        }
    }

    /// Ends the suspicion of a member whose stream has reconnected.
    pub fn stream_works(&mut self, name: &MemberName) {
        self.doubts.remove(name);
    }

    /// Tells the others that this member leaves.
    pub fn leave(&mut self, now: Millis, output: &mut Output) {
        self.left = true;
        self.outbid_at = None;
        self.search_at = Millis(u64::MAX);
        let _ = self.foca.leave_cluster(&mut self.events);
        self.settle(now, output);
    }

    fn search(&mut self, now: Millis, output: &mut Output) {
        let alone = self.foca.num_members() == 0;
        self.search_at = now + if alone { SEARCH_EVERY } else { SEARCH_SLOWLY };
        for (host, port) in self.peers.clone() {
            let _ = self.foca.announce(Speaker::anyone(port), &mut self.events);
            while let Some((_, data)) = self.events.to_send() {
                output.datagrams.push((Destination::Peer { host: host.clone(), port }, codec::swim(&data)));
            }
        }
        self.settle(now, output);
    }

    fn doubt(&mut self, now: Millis, output: &mut Output) {
        let every = self.timing.suspicion / PROBES;
        let own = self.foca.identity().clone();
        for doubt in self.doubts.values_mut().filter(|doubt| doubt.next <= now && now < doubt.until) {
            doubt.next = now + every;
            let to = Destination::Member { name: doubt.speaker.name.clone(), port: doubt.speaker.port };
            output.datagrams.push((to, codec::write_probe(codec::PROBE, &own, doubt.number)));
        }
        let over: Vec<Doubt> = self.doubts.values().filter(|doubt| doubt.until <= now).cloned().collect();
        for doubt in over {
            self.doubts.remove(&doubt.speaker.name);
            let down = foca::Member::down(doubt.speaker);
            let _ = self.foca.apply_many(std::iter::once(down), true, &mut self.events);
            self.settle(now, output);
        }
    }

    /// Raises this generation's order, because peers believe that it is down or that an older generation is newer.
    fn outbid(&mut self, now: Millis, output: &mut Output) {
        self.outbid_at = None;
        self.last_outbid = now;
        let mut speaker = self.foca.identity().clone();
        speaker.order = speaker.order.saturating_add(OUTBID << self.outbid_tries.min(40));
        self.outbid_tries += 1;
        let _ = self.foca.change_identity(speaker, &mut self.events);
        // foca stops probing until its next update, which never comes if the only peer has just failed.
        if !mutant!("detector_idles_after_a_false_suspicion") {
            let _ = self.foca.apply_many(std::iter::empty(), false, &mut self.events);
        }
        self.search_at = now;
        self.settle(now, output);
    }

    fn plan_outbid(&mut self, now: Millis) {
        if self.left || self.outbid_at.is_some() {
            return;
        }
        if now.since(self.last_outbid) > OUTBID_RESET.as_millis() as u64 {
            self.outbid_tries = 0;
        }
        let wait = match self.outbid_tries {
            0 => Duration::ZERO,
            tries => OUTBID_EVERY.min(Duration::from_millis(10 << tries.min(10))),
        };
        self.outbid_at = Some(now + wait);
    }

    /// Drains foca's pending datagrams, timers and notifications.
    fn settle(&mut self, now: Millis, output: &mut Output) {
        while let Some((to, data)) = self.events.to_send() {
            output.datagrams.push((Destination::Member { name: to.name, port: to.port }, codec::swim(&data)));
        }
        while let Some((after, timer)) = self.events.to_schedule() {
            self.timers_made += 1;
            self.timers.insert((now + after, self.timers_made), timer);
        }
        let mut changed = false;
        while let Some(notification) = self.events.to_notify() {
            match notification {
                OwnedNotification::Defunct => self.plan_outbid(now),
                OwnedNotification::Idle => self.search_at = self.search_at.min(now + SEARCH_EVERY),
                _ => {}
            }
            changed = true;
        }
        if changed {
            self.report_changes(output);
        }
    }

    /// Reports members that came or went since the last report.
    fn report_changes(&mut self, output: &mut Output) {
        let living: BTreeMap<MemberName, Generation> =
            self.foca.iter_members().map(|member| (member.id().name.clone(), member.id().generation)).collect();
        for (name, generation) in &self.reported {
            if living.get(name) != Some(generation) {
                output.changes.push(LivenessChange::Down(name.clone(), *generation));
                self.doubts.remove(name);
            }
        }
        for (name, generation) in &living {
            if self.reported.get(name) != Some(generation) {
                output.changes.push(LivenessChange::Up(name.clone(), *generation));
            }
        }
        self.reported = living;
    }
}

fn config(timing: &Timing) -> foca::Config {
    let periodic = |frequency, num_members| Some(PeriodicParams { frequency, num_members });
    foca::Config {
        probe_period: timing.probe_interval,
        // The rest of the period is for the indirect probe.
        probe_rtt: timing.probe_timeout.min(timing.probe_interval * 2 / 3),
        num_indirect_probes: FAN_OUT,
        max_transmissions: TRANSMISSIONS,
        suspect_to_down_after: timing.suspicion,
        remove_down_after: Some(REMEMBER_DOWN),
        max_packet_size: NonZeroUsize::new(MAX_DATAGRAM - 1).unwrap_or(FAN_OUT),
        notify_down_members: true,
        periodic_announce: periodic(Duration::from_secs(30), NonZeroUsize::MIN),
        periodic_announce_to_down_members: periodic(timing.probe_interval * 5, FAN_OUT),
        periodic_gossip: periodic(timing.gossip_interval, FAN_OUT),
    }
}
