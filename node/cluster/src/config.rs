//! A node's startup configuration.

use std::time::Duration;

use mizuya_settings::{Eviction, Isolation, Restore, Settings, Timing};
use mizuya_store::compression::Sampling;

use crate::{
    membership::{
        failure_detector::Setup,
        member::{Generation, Member, MemberName, ProtocolRange},
    },
    topology::{LiveSettings, Topology, electorate::MaxVoters},
};

/// How long a silent voter or last holder is waited for (rule V2, silent voters; rule U3, last holders).
pub(crate) const SILENCE_LIMIT: Duration = Duration::from_secs(30);

#[derive(Clone, Debug)]
pub struct Config {
    pub identity: Identity,
    /// Seeds the hash order of entries. Equal on all members of a cluster, even before it has a topology (rule T8,
    /// fixed settings; rule C2, cursors). Must be secret, or clients could flood one hash bucket.
    pub hash_seed: u64,
    /// Partition count of a new cluster. An existing cluster keeps its count.
    pub partitions: u16,
    /// Initial settings of a new cluster. Later settings arrive with the topology.
    pub live: LiveSettings,
    pub max_voters: MaxVoters,
    pub timing: Timing,
    /// Host and peer port of the other nodes.
    pub peers: Vec<(String, u16)>,
    /// The first three configured names, which may include this node's. A scale-up appends to the list, so these were
    /// members before it (rule V3, a start without all).
    pub elders: Vec<MemberName>,
    /// The members before the scale-up that is in progress. Empty if there is none, or if the settings don't say.
    pub former_members: Vec<MemberName>,
    /// Budget of all entries at the start. [`MemoryApi::max_bytes`](crate::api::MemoryApi::max_bytes) returns the
    /// current value.
    pub max_bytes: u64,
    /// The eviction policy, applied when the budget is used up.
    pub eviction: Eviction,
    /// How long the first peer waits for others before it starts a cluster alone.
    pub bootstrap_timeout: Duration,
    /// The value at the start. [`AdminApi::set_repair_policy`](crate::api::AdminApi::set_repair_policy) changes it.
    pub repair: RepairPolicy,
    /// Which snapshots may be restored, or `None` if the node has no volume.
    pub restore: Option<Restore>,
    /// Near cache settings (rule C4, near cache).
    pub near_cache: NearCacheConfig,
    /// Bytes always reserved for replies from other members (rule M1, long replies).
    pub total_reply_credit: u64,
    /// The number of gathers that are skipped after one has failed (rule F6, gathered reads).
    pub gather_backoff: u32,
    /// Bytes per second that transfers get even while clients keep the node busy (rule U7, transfers).
    pub min_transfer_rate: u64,
    /// The samples from which dictionaries are trained (rule D3, training).
    pub sampling: Sampling,
    /// The level at the start (rule X11, levels).
    pub isolation: Isolation,
    /// Mode `disabled`: every command works as on an empty cache.
    pub is_disabled: bool,
}

impl Config {
    /// Names of the configured peers, without this node.
    pub(crate) fn other_peers(&self) -> Vec<MemberName> {
        let names = self.peers.iter().map(|(host, _)| MemberName::from(host.as_str()));
        names.filter(|name| *name != self.identity.name).collect()
    }

    /// Builds the failure detector's setup for this generation. `wall` is Unix time in milliseconds.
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

/// How long the cluster waits for a missing member, where it builds stand-ins, and what it may evict for them.
#[derive(Clone, Debug)]
pub struct RepairPolicy {
    /// Until then, the copies of a member that is away are not rebuilt (rule L1, leaving).
    pub rejoin_timeout: Duration,
    /// Until then, copies are rebuilt only into free memory (rule U1, spare copies).
    pub repair_after: Duration,
    /// Until then, a partition waits for the volume of its last holder (rule U3, last holders).
    pub restore_timeout: Duration,
    /// The copies of a removed member are rebuilt even if that evicts protected entries.
    pub allows_eviction: bool,
    /// This member holds only stand-ins (rule U9, surge nodes).
    pub surge_node: Option<MemberName>,
}

impl RepairPolicy {
    pub fn of(settings: &Settings) -> Self {
        let Settings { rejoin_timeout, repair_after, restore_timeout, allow_eviction, .. } = *settings;
        let surge_node = settings.surge_node.as_deref().map(MemberName::from);
        Self { rejoin_timeout, repair_after, restore_timeout, allows_eviction: allow_eviction, surge_node }
    }
}

impl Default for RepairPolicy {
    fn default() -> Self {
        Self::of(&Settings::default())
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
    /// The map for commands that don't name a map, such as `GET`.
    pub default_map: String,
    /// Empty when unknown.
    pub zone: String,
    /// The Kubernetes node or host. Empty when unknown.
    pub machine: String,
    /// This node only votes (rule T16, arbiters).
    pub is_arbiter: bool,
    pub protocols: ProtocolRange,
}

impl Identity {
    /// Returns this generation's entry in a topology, or `None` if it is not a member.
    pub(crate) fn in_topology<'a>(&self, topology: &'a Topology) -> Option<&'a Member> {
        topology.with_generation(&self.name, self.generation)
    }

    /// Whether a topology has this generation as a running member.
    pub(crate) fn runs_in(&self, topology: &Topology) -> bool {
        self.in_topology(topology).is_some_and(|own| own.state.is_live())
    }
}

#[derive(Clone, Copy, Debug, Default)]
pub struct NearCacheConfig {
    /// TTL of a near cache entry. Zero disables the near cache.
    pub ttl: Duration,
    /// A key is hot once it has this many reads in the current and the previous window.
    pub hot_reads: u32,
}

impl NearCacheConfig {
    /// Fewer than 50 reads per second don't burden a primary, and refreshing the near cache would still cost 10 per
    /// second.
    pub const HOT_READS: u32 = 10;
}
