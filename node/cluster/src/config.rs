//! What a node is started with.

use std::time::Duration;

use mizuya_wire::settings::{Eviction, Isolation, Restore, Timing};

use crate::{
    membership::{
        failure_detector::Setup,
        member::{Generation, Member, MemberName, ProtocolRange},
    },
    topology::{LiveSettings, Topology, electorate::MaxVoters},
};

#[derive(Clone, Debug)]
pub struct Config {
    pub identity: Identity,
    /// Decides the hash order of entries: the same for every member of a cluster, also before it has a topology (rule
    /// T8, fixed settings; rule C2, cursors). Clients must not know it, or they could send keys that all fall into one
    /// list.
    pub hash_seed: u64,
    /// For a new cluster; an existing one keeps its number.
    pub partitions: u16,
    /// For a new cluster; later ones come with the topology.
    pub live: LiveSettings,
    pub max_voters: MaxVoters,
    pub timing: Timing,
    /// Host and peer port of the other nodes.
    pub peers: Vec<(String, u16)>,
    /// Budget of all entries at the start. [`Node::max_bytes`](crate::Node::max_bytes) returns the current value.
    pub max_bytes: u64,
    /// Which entries are evicted when it is used up.
    pub eviction: Eviction,
    /// How long the first peer waits for others before it starts a cluster alone.
    pub bootstrap_timeout: Duration,
    /// How long a member that left for a restart is waited for before its copies are built elsewhere.
    pub rejoin_timeout: Duration,
    /// Which snapshots may be used; none: there is no volume.
    pub restore: Option<Restore>,
    /// See rule C4, mirrors.
    pub mirroring: Mirroring,
    /// Bytes of other members' replies for which there is room at any time: see rule M1, long replies.
    pub reply_room: u64,
    /// Highest rate, in bytes a second, at which entries are sent to one peer while a partition only moves.
    pub move_rate: u64,
    /// See rule X10, limits of isolation.
    pub isolation: Isolation,
    /// Mode `disabled`: every command works as on an empty cache.
    pub keeps_nothing: bool,
}

impl Config {
    /// Names of the configured peers, without this node.
    pub(crate) fn other_peers(&self) -> Vec<MemberName> {
        let names = self.peers.iter().map(|(host, _)| MemberName::from(host.as_str()));
        names.filter(|name| *name != self.identity.name).collect()
    }

    /// For the failure detector of this generation; `wall` in milliseconds.
    pub fn detector(&self, wall: u64, seed: u64) -> Setup {
        Setup {
            name: self.identity.name.clone(),
            generation: self.identity.generation,
            port: self.identity.peer_port,
            peers: self.peers.clone(),
            timing: self.timing,
            wall,
            seed,
        }
    }
}

#[derive(Clone, Debug)]
pub struct Identity {
    pub cluster_name: String,
    pub name: MemberName,
    pub generation: Generation,
    pub client_port: u16,
    /// For streams (TCP) and gossip (UDP).
    pub peer_port: u16,
    /// Preset of the failure detector, as the settings file spells it.
    pub environment: String,
    /// Map of the commands that name none.
    pub default_map: String,
    /// Empty when unknown.
    pub zone: String,
    pub protocols: ProtocolRange,
}

impl Identity {
    /// This generation's entry in a topology.
    pub(crate) fn in_topology<'a>(&self, topology: &'a Topology) -> Option<&'a Member> {
        topology.with_generation(&self.name, self.generation)
    }

    /// Whether a topology has this generation as a running member.
    pub(crate) fn runs_in(&self, topology: &Topology) -> bool {
        self.in_topology(topology).is_some_and(|own| own.state.is_live())
    }
}

/// Whether and which keys are mirrored.
#[derive(Clone, Copy, Debug, Default)]
pub struct Mirroring {
    /// How long a mirror lives; zero: there are none.
    pub lasts: Duration,
    /// A key is hot from this many reads on in this window and the one before.
    pub hot_reads: u32,
}

impl Mirroring {
    /// Fewer than 50 reads a second are no burden for a primary, and a mirror would take 10 of them a second all the same.
    pub const HOT_READS: u32 = 10;
}
