//! The random parameters of a history: the cluster's size and quorums, and the fault model. The cluster's guarantees
//! depend on both.

use mizuya_cluster::topology::electorate::MaxVoters;
use mizuya_settings::{Environment, Environments, ReadFrom, quorum::MemberQuorum};
use rand::{RngExt, rngs::StdRng};

use crate::world::PARTITIONS;

/// TTL of a near cache entry, in milliseconds.
pub(crate) const NEAR_CACHE_TTL: u64 = 100;

/// Memory budgets that no history reaches.
const UNLIMITED_BYTES: u64 = 1 << 30;
const ENOUGH_FOR_LARGE_VALUES: u64 = 128 << 20;

#[derive(Clone, Copy, Debug)]
pub(crate) struct ClusterSpec {
    pub(crate) members: usize,
    /// The partition count. Clients' keys are in the first partitions.
    pub(crate) partitions: u16,
    /// Copies of each partition, the primary included.
    pub(crate) factor: u32,
    pub(crate) read_quorum: u32,
    pub(crate) read_from: ReadFrom,
    pub(crate) write_quorum: u32,
    pub(crate) member_quorum: MemberQuorum,
    /// Nodes run the real failure detector, over datagrams that get lost. Otherwise a simulated one reports who is up,
    /// late and sometimes wrongly.
    pub(crate) gossip: bool,
    /// Memory budget of each member.
    pub(crate) max_bytes: u64,
    /// About how many bytes of messages fit into one frame. If few, a copy is built in many chunks.
    pub(crate) frame_bytes: usize,
    /// Reply credit for other nodes' replies, in bytes. If it is small, values are fetched separately.
    pub(crate) total_reply_credit: u64,
    /// All keys have a rule with `compress`, and the clients' values are long enough for it.
    pub(crate) compresses: bool,
    pub(crate) variation: Variation,
}

/// An optional feature of a history, besides the cluster's parameters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Variation {
    None,
    /// Nodes put remote keys into their near cache after the first read.
    NearCache,
    /// Clients send commands without waiting for answers.
    Pipelines,
    /// Blocked links may carry streams but no datagrams, or the other way round, and may stay blocked for longer.
    PartialCuts,
    HashSeed(u64),
    /// Some values have a megabyte, so that a few of them reach the limit on replication lag.
    LargeValues,
    /// Only three of at least four members are voters.
    FewVoters,
    /// The first member has the first presets, and all others have the second.
    Environments(Environments, Environments),
}

impl ClusterSpec {
    /// Three members with the default settings.
    pub(crate) const THREE_NODES: Self = Self {
        members: 3,
        partitions: PARTITIONS,
        factor: 2,
        read_quorum: 1,
        read_from: ReadFrom::Primary,
        write_quorum: 1,
        member_quorum: MemberQuorum::Auto,
        gossip: false,
        max_bytes: UNLIMITED_BYTES,
        frame_bytes: 64 << 10,
        total_reply_credit: 1 << 20,
        compresses: false,
        variation: Variation::None,
    };

    /// Two members of which either goes on alone.
    pub(crate) const QUORUM_OF_ONE: Self =
        Self { members: 2, member_quorum: MemberQuorum::Fixed(1), ..Self::THREE_NODES };

    fn random(rng: &mut StdRng, fault_model: FaultModel) -> Self {
        let members = match (fault_model, rng.random_range(0..20)) {
            (FaultModel::SplitBrain, _) => rng.random_range(1..=2),
            (FaultModel::Unlimited, 0) => 1,
            (FaultModel::PlannedOnly, 0..4) | (FaultModel::Unlimited, 1..3) => 2,
            (_, 0..14) => 3,
            (_, 14..17) => 4,
            _ => 5,
        };
        let copies = match fault_model {
            FaultModel::Linearizable => 3,
            FaultModel::Tolerated => rng.random_range(2..=3),
            _ => rng.random_range(1..=3),
        };
        let factor = copies.min(members as u32);
        let write_quorum = match fault_model {
            FaultModel::Linearizable => 2,
            FaultModel::Tolerated => rng.random_range(2..=factor),
            _ => rng.random_range(1..=factor),
        };
        let two_of_two = members == 2 && fault_model == FaultModel::Unlimited && rng.random_bool(0.5);
        Self {
            members,
            factor,
            read_quorum: if fault_model == FaultModel::Linearizable { 2 } else { rng.random_range(1..=factor) },
            write_quorum,
            member_quorum: match fault_model {
                FaultModel::SplitBrain => MemberQuorum::Fixed(1),
                _ if two_of_two => MemberQuorum::Fixed(2),
                _ => MemberQuorum::Auto,
            },
            gossip: rng.random_ratio(1, 4),
            max_bytes: if fault_model != FaultModel::Linearizable && rng.random_ratio(1, 10) {
                2_000
            } else {
                UNLIMITED_BYTES
            },
            frame_bytes: if rng.random_bool(0.5) { 300 } else { 64 << 10 },
            // Enough for OK and numbers.
            total_reply_credit: if rng.random_ratio(1, 4) { 8 } else { 1 << 20 },
            ..Self::THREE_NODES
        }
    }

    /// Picks the variation from the seed alone, without the random generator. So adding a variation leaves the other
    /// histories unchanged, and they catch the same mutants.
    pub(crate) fn vary(&mut self, seed: u64, fault_model: FaultModel) {
        let keeps_all = matches!(fault_model, FaultModel::PlannedOnly | FaultModel::Linearizable);
        self.variation = match seed % 5 {
            0 => Variation::NearCache,
            1 if keeps_all && !self.evicts() => Variation::Pipelines,
            2 => Variation::PartialCuts,
            3 => Variation::HashSeed(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15)),
            // Copying large values is slow, so these histories are rare.
            4 if seed % 40 == 4 && !self.evicts() => Variation::LargeValues,
            4 if self.members > 2 => Variation::FewVoters,
            _ => Variation::None,
        };
        if self.variation == Variation::LargeValues {
            self.max_bytes = ENOUGH_FOR_LARGE_VALUES;
        }
        if self.variation == Variation::FewVoters {
            self.members = self.members.max(4);
        }
        self.compresses = seed % 13 < 3;
        if seed % 3 == 1 && fault_model != FaultModel::Linearizable {
            self.read_from = ReadFrom::Nearest;
            self.read_quorum = 1;
        }
    }

    pub(crate) fn max_voters(&self) -> MaxVoters {
        if self.variation == Variation::FewVoters { MaxVoters(3) } else { MaxVoters::default() }
    }

    /// Whether clients use hashes, scripts and transactions.
    pub(crate) fn has_hashes(&self) -> bool {
        self.members.is_multiple_of(2)
    }

    pub(crate) fn environments(&self, host: usize) -> Environments {
        match self.variation {
            Variation::Environments(first, _) if host == 0 => first,
            Variation::Environments(_, others) => others,
            _ => Environments::new(Environment::Local, None),
        }
    }

    pub(crate) fn hash_seed(&self) -> u64 {
        if let Variation::HashSeed(seed) = self.variation { seed } else { 0x8248_9e19_5cec_bf94 }
    }

    /// Whether entries may be evicted for lack of memory.
    pub(crate) fn evicts(&self) -> bool {
        self.max_bytes < ENOUGH_FOR_LARGE_VALUES
    }

    /// Whether the near cache may answer reads, with slightly stale values.
    pub(crate) fn uses_near_cache(&self) -> bool {
        self.variation == Variation::NearCache && self.read_quorum == 1
    }
}

/// The faults that a history may have, which determine the cluster's guarantees. M is the member quorum; R and W are
/// the read and write quorums.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FaultModel {
    /// Planned restarts, joins and departures, and a network that is slow at times. Nothing is lost and no key is
    /// missed, whatever the quorums.
    PlannedOnly,
    /// At most W − 1 members fail at once, and M is a majority. No acknowledged write is lost.
    Tolerated,
    /// As `Tolerated`, with factor 3 and R = W = 2. Every key is linearizable.
    Linearizable,
    /// Any number of members fail. Partitions may start empty, but only if the topology says so.
    Unlimited,
    /// M is at most half, and the network splits. Both sides continue, and one of them wins when they meet.
    SplitBrain,
}

impl FaultModel {
    pub(crate) const ALL: [Self; 5] =
        [Self::PlannedOnly, Self::Tolerated, Self::Linearizable, Self::Unlimited, Self::SplitBrain];

    pub(crate) fn draw(rng: &mut StdRng) -> (Self, ClusterSpec) {
        let fault_model = match rng.random_range(0..20) {
            0..5 => Self::PlannedOnly,
            5..10 => Self::Tolerated,
            10..13 => Self::Linearizable,
            13..19 => Self::Unlimited,
            _ => Self::SplitBrain,
        };
        (fault_model, ClusterSpec::random(rng, fault_model))
    }

    /// Whether no more members may fail at once than the cluster tolerates without loss.
    pub(crate) fn is_tolerated(self) -> bool {
        matches!(self, Self::Tolerated | Self::Linearizable)
    }

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::PlannedOnly => "planned changes only",
            Self::Tolerated => "at most W - 1 fail at once",
            Self::Linearizable => "same, factor 3, R = W = 2",
            Self::Unlimited => "any number fail",
            Self::SplitBrain => "split, M at most half",
        }
    }
}
