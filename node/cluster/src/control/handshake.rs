//! The handshake state: nodes that have sent a `Hello`, and nodes that are incompatible with this one (rule T4, who may
//! vote).

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use mizuya_settings::Environments;
use mizuya_store::clock::Millis;

use super::{
    bootstrap::{ReceivedHello, joiner},
    heartbeats::Contact,
};
use crate::{
    membership::member::{Generation, Member, MemberId, MemberName},
    protocol::message::{Hello, Refusal},
    topology::{Topology, next_topology::Joiner, saved_state::SnapshotIndex},
};

/// Interval between the hellos of a node that has not joined yet, in milliseconds.
pub(super) const HELLO_INTERVAL: u64 = 300;
/// Interval between a member's hellos to nodes that it doesn't reach as members, in milliseconds.
pub(super) const MEMBER_HELLO_INTERVAL: u64 = 1000;
/// How long a hello counts as a request to join, in milliseconds. A node that is still waiting repeats it.
const JOINER_FRESH: u64 = 3 * HELLO_INTERVAL + 100;
/// How long a refusal is remembered after it was last repeated.
const REFUSAL_LIFE: Duration = Duration::from_mins(1);
/// Maximum delay of a message after its sender has exited. Streams that are silent for longer count as broken.
const LATEST_MESSAGE: Duration = Duration::from_secs(10);
/// Maximum number of nodes in each of the maps below.
const MAX_NODES: usize = 4096;

#[derive(Default)]
pub(crate) struct Handshakes {
    hellos: BTreeMap<MemberName, ReceivedHello>,
    refusals: BTreeMap<MemberName, Refused>,
    /// Replaced generations, with the time of their replacement. Their messages are delayed ones from before they
    /// exited.
    replaced: BTreeMap<MemberName, Vec<(Generation, Millis)>>,
    /// Former members and former configured peers.
    removed: BTreeMap<MemberName, Removed>,
    /// When this node sends its next hello.
    next_hello: Millis,
}

/// A removed node. It is not contacted again until a new process of its name sends a hello.
struct Removed {
    /// `None` if the node was never a member.
    generation: Option<Generation>,
    /// When the node was removed, or last sent a hello after its removal.
    at: Millis,
}

/// The reason why another node is incompatible with this one.
pub(crate) struct Refused {
    pub(crate) refusal: Refusal,
    pub(crate) at: Millis,
    /// Known only if the other node sent the hello.
    peer_port: Option<u16>,
}

impl Handshakes {
    /// Returns the newest hello of each node.
    pub(crate) fn hellos(&self) -> &BTreeMap<MemberName, ReceivedHello> {
        &self.hellos
    }

    /// The hello of exactly this generation of a member.
    pub(crate) fn of(&self, member: &Member) -> Option<&ReceivedHello> {
        self.hellos.get(&member.name).filter(|received| received.hello.generation == member.generation)
    }

    /// Returns what a member has kept of its earlier memberships, or `None` if its last hello is older than that.
    pub(super) fn kept_by(&self, member: &Member) -> Option<&Arc<SnapshotIndex>> {
        let hello = &self.of(member)?.hello;
        (hello.rejoins == member.past.rejoins && !hello.loading).then_some(&hello.saved.snapshot)
    }

    /// Whether a member has learned that it is down, and has stopped serving its entries (rule U2, rejoining).
    pub(super) fn asks_to_rejoin(&self, member: &Member, now: Millis) -> bool {
        self.of(member).is_some_and(|ReceivedHello { hello, at, .. }| {
            hello.joining && hello.rejoins == member.past.rejoins + 1 && now.since(*at) <= JOINER_FRESH
        })
    }

    pub(super) fn is_loading(&self, name: &MemberName, now: Millis) -> bool {
        self.hellos.get(name).is_some_and(|received| received.hello.loading && received.is_fresh(now))
    }

    /// Returns since when the longest-waiting node without a topology has asked to join.
    pub(super) fn joiner_waits_since(&self, now: Millis) -> Option<Millis> {
        self.joiners(now).keys().filter_map(|name| Some(self.hellos.get(name)?.since)).min()
    }

    pub(crate) fn refusals(&self) -> impl Iterator<Item = (&MemberName, &Refusal)> {
        self.refusals.iter().map(|(name, refused)| (name, &refused.refusal))
    }

    pub(crate) fn latest_refusal(&self) -> Option<&Refusal> {
        self.refusals.values().max_by_key(|refused| refused.at).map(|refused| &refused.refusal)
    }

    /// Returns the names and peer ports of all nodes known from handshakes.
    pub(crate) fn addresses(&self) -> impl Iterator<Item = (MemberName, u16)> + '_ {
        let refused = self.refusals.iter().filter_map(|(name, refused)| Some((name.clone(), refused.peer_port?)));
        refused.chain(self.hellos.iter().map(|(name, received)| (name.clone(), received.hello.peer_port)))
    }

    /// Whether the next hello is due. Returns true once per `interval` milliseconds.
    pub(super) fn is_due(&mut self, now: Millis, interval: u64) -> bool {
        let due = now >= self.next_hello;
        if due {
            self.next_hello = Millis(now.0 + interval);
        }
        due
    }

    /// Makes the next hello due now, because a new peer has become reachable.
    pub(super) fn hurry(&mut self, now: Millis) {
        self.next_hello = self.next_hello.min(now);
    }

    /// Records a hello, unless it is a delayed one from a replaced generation.
    pub(super) fn accept(&mut self, from: &MemberName, hello: Hello, now: Millis) {
        if self.is_replaced(from, hello.generation, now) {
            return;
        }
        self.refusals.remove(from);
        match self.removed.get_mut(from) {
            Some(removed) if removed.generation == Some(hello.generation) => removed.at = now,
            _ => drop(self.removed.remove(from)),
        }
        let known = self.hellos.get(from).map(|received| (received.hello.generation, received.since));
        if known.is_some() || self.hellos.len() < MAX_NODES {
            let since = known.filter(|(generation, _)| *generation == hello.generation).map_or(now, |(_, since)| since);
            self.hellos.insert(from.clone(), ReceivedHello { hello, at: now, since });
        }
    }

    /// Records that a peer was removed from the settings.
    pub(crate) fn remove_peer(&mut self, name: MemberName, now: Millis) {
        self.removed.entry(name).or_insert(Removed { generation: None, at: now });
    }

    /// Whether the node was removed, so that its absence is not a problem.
    pub(crate) fn is_removed(&self, name: &MemberName) -> bool {
        self.removed.contains_key(name)
    }

    /// Whether a removed node no longer needs a stream. It keeps one for a while, to learn of its removal.
    pub(crate) fn is_forgotten(&self, name: &MemberName, now: Millis) -> bool {
        self.removed.get(name).is_some_and(|removed| removed.at + LATEST_MESSAGE <= now)
    }

    /// Records an incompatibility, and returns whether it is new.
    pub(super) fn refuse(&mut self, by: &MemberName, refusal: &Refusal, peer_port: Option<u16>, now: Millis) -> bool {
        if self.refusals.len() >= MAX_NODES {
            return false;
        }
        let peer_port = peer_port.or_else(|| self.refusals.get(by).and_then(|known| known.peer_port));
        let refused = Refused { refusal: refusal.clone(), at: now, peer_port };
        let before = self.refusals.insert(by.clone(), refused);
        before.is_none_or(|known| known.refusal != *refusal)
    }

    pub(super) fn forget_old_refusals(&mut self, now: Millis) {
        self.refusals.retain(|_, refused| now < refused.at + REFUSAL_LIFE);
    }

    /// Whether the member was admitted by a delayed hello of a process that had already exited. That is certain once
    /// only another generation of its name has been heard for `LATEST_MESSAGE`.
    pub(super) fn never_ran_since(&self, member: &Member, contact: &Contact) -> bool {
        let hello_at = self.of(member).map(|received| received.since);
        contact.generation != member.generation
            && hello_at.is_some_and(|hello_at| contact.heard >= hello_at.max(contact.since) + LATEST_MESSAGE)
            && !mutant!("member_that_never_ran_is_waited_for")
    }

    /// Whether this generation was recently replaced by another.
    pub(super) fn is_replaced(&self, name: &MemberName, generation: Generation, now: Millis) -> bool {
        let mut replaced = self.replaced.get(name).into_iter().flatten();
        replaced.any(|(known, at)| *known == generation && now < *at + LATEST_MESSAGE)
            && !mutant!("late_hello_replaces_a_member")
    }

    /// Updates the state for a committed topology, so that an old hello can't readmit a member that has left.
    pub(super) fn admitted(&mut self, before: Option<&Topology>, topology: &Topology, now: Millis) {
        self.replaced.retain(|_, generations| {
            generations.retain(|(_, at)| now < *at + LATEST_MESSAGE);
            !generations.is_empty()
        });
        self.removed.retain(|name, _| topology.named(name).is_none());
        for member in before.into_iter().flat_map(|before| &before.members) {
            match topology.named(&member.name) {
                Some(successor) if successor.generation == member.generation => {}
                Some(_) => self.replaced.entry(member.name.clone()).or_default().push((member.generation, now)),
                None if self.removed.len() < MAX_NODES => {
                    let removed = Removed { generation: Some(member.generation), at: now };
                    self.removed.insert(member.name.clone(), removed);
                }
                None => {}
            }
        }
        for (name, received) in &mut self.hellos {
            let hello = &mut received.hello;
            hello.joining &= topology
                .with_generation(name, hello.generation)
                .is_none_or(|member| member.past.rejoins < hello.rejoins);
        }
    }

    pub(super) fn joiners(&self, now: Millis) -> BTreeMap<MemberName, Joiner> {
        let wants = |received: &&ReceivedHello| {
            received.hello.joining && received.hello.topology.is_none() && now.since(received.at) <= JOINER_FRESH
        };
        let wanting = self.hellos.iter().filter(|(_, received)| wants(received));
        wanting.map(|(name, received)| (name.clone(), joiner(&received.hello))).collect()
    }

    /// Returns the live members that started less than a lease ago, whose previous generation may have confirmed a
    /// lease (rule W7, leases). A member with two presets waits for the longer lease, which may exceed this member's
    /// (rule T14, changing the environment).
    pub(super) fn recently_started(&self, topology: &Topology, lease: Duration, now: Millis) -> BTreeSet<MemberId> {
        let waits_until = |received: &ReceivedHello| {
            let slower = Environments::farthest_of_two(&received.hello.environment)
                .filter(|_| !mutant!("longer_wait_of_a_new_member_is_ignored"));
            received.since + slower.map_or(lease, |preset| lease.max(preset.timing().lease))
        };
        let has_just_started = |member: &&Member| self.of(member).is_some_and(|received| now < waits_until(received));
        topology.live().filter(has_just_started).map(|member| member.id).collect()
    }

    /// Whether a node of this member's name is now in another cluster, which proves that the topology's generation has
    /// exited.
    pub(super) fn is_in_other_cluster(&self, topology: &Topology, member: &Member, now: Millis) -> bool {
        let fresh = self.hellos.get(&member.name).filter(|received| received.is_fresh(now));
        let hello = fresh.map(|received| &received.hello).filter(|hello| hello.generation != member.generation);
        hello.and_then(|hello| hello.topology).is_some_and(|(cluster, _)| cluster != topology.cluster)
    }

    /// Returns the highest topology above `known` that a restarted node has on its volume.
    pub(super) fn remembered(&self, known: &Topology, now: Millis) -> Option<Arc<Topology>> {
        let fresh = self.hellos.values().filter(|received| received.is_fresh(now) && received.hello.topology.is_none());
        let topologies = fresh.filter_map(|received| received.hello.saved.topology.as_ref());
        let higher = topologies.filter(|topology| topology.cluster == known.cluster && topology.ballot > known.ballot);
        higher.max_by_key(|topology| topology.ballot).cloned()
    }
}
