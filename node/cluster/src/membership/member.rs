//! A member: one generation of a node, as the topology records it.

use std::{fmt, sync::Arc};

/// A node's stable DNS name, without a port. A pod keeps it when it restarts.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct MemberName(pub Arc<str>);

impl MemberName {
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl From<&str> for MemberName {
    fn from(name: &str) -> Self {
        Self(name.into())
    }
}

impl fmt::Display for MemberName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// Identifies one incarnation of a node's process. It is random, so it does not depend on clocks (rule T6,
/// generations).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Generation(pub u64);

/// Number that a generation gets when it joins or rejoins. Later joiners have higher ones (rules T5 and T6, the
/// topology).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct MemberId(pub u32);

impl fmt::Display for MemberId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "#{}", self.0)
    }
}

/// Versions of the peer protocol that a node speaks (rule T12, protocol versions).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ProtocolRange {
    pub oldest: u32,
    pub newest: u32,
}

impl ProtocolRange {
    /// The versions that this program supports. A release that changes a message raises `newest`, and sends the new
    /// form only once [`Topology::protocols`](crate::topology::Topology::protocols) includes the new version.
    pub const SUPPORTED: Self = Self { oldest: 3, newest: 4 };
    /// An arbiter must not meet a node that would give it partitions.
    pub const OF_ARBITERS: Self = Self { oldest: mizuya_wire::ARBITERS_SINCE_PROTOCOL, ..Self::SUPPORTED };

    /// Returns the versions that are in both ranges. The result may be empty.
    #[must_use]
    pub fn intersection(self, other: Self) -> Self {
        let newest = |one: u32, other| mutant!("newest_protocol_of_any_member_is_used", one.min(other), one.max(other));
        Self { oldest: self.oldest.max(other.oldest), newest: newest(self.newest, other.newest) }
    }

    pub fn is_empty(self) -> bool {
        self.oldest > self.newest
    }
}

impl fmt::Display for ProtocolRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} to {}", self.oldest, self.newest)
    }
}

/// Why a member leaves (rule L1, leaving).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Intent {
    /// The member returns soon: its primaries move to replicas, and nothing is rebuilt.
    Restart,
    /// The member doesn't return: all its copies are rebuilt elsewhere first.
    Depart,
}

/// State of a member in the topology (rule T7, member states).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MemberState {
    /// Known, but not a voter until it has a committed topology.
    Joining,
    /// Takes partitions.
    Active,
    /// Keeps its partitions and takes no new ones.
    Cordoned,
    /// Hands over what its intent requires.
    Leaving(Intent),
    /// Left for a restart, and is expected back under the same name.
    Away,
    /// Declared down. It still counts toward the cluster's size for the quorum.
    Down,
}

impl MemberState {
    /// Whether the process is believed to run.
    pub fn is_live(self) -> bool {
        matches!(self, Self::Joining | Self::Active | Self::Cordoned | Self::Leaving(_))
    }

    pub fn name(self) -> &'static str {
        match self {
            Self::Joining => "joining",
            Self::Active => "active",
            Self::Cordoned => "cordoned",
            Self::Leaving(_) => "leaving",
            Self::Away => "away",
            Self::Down => "down",
        }
    }
}

/// One entry in the topology's list of members.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Member {
    pub id: MemberId,
    pub name: MemberName,
    pub generation: Generation,
    pub state: MemberState,
    /// Whether the member counts for the quorum, running or not. A joining member doesn't (rules T6 and T11, the
    /// topology).
    pub has_vote: bool,
    pub client_port: u16,
    /// For streams (TCP) and gossip (UDP).
    pub peer_port: u16,
    /// The failure domain across which copies are spread. Empty if unknown.
    pub zone: String,
    pub protocols: ProtocolRange,
    /// The Kubernetes node or host, across which voters and copies are spread. Empty if unknown.
    pub machine: String,
    /// The member only votes: it holds no partition, and has no clients (rule T16, arbiters).
    pub is_arbiter: bool,
    pub has_volume: bool,
    pub past: Past,
}

/// The topology's record of a member's earlier memberships (rules U2 and U3, late members).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Past {
    /// Earlier IDs of this name that some partition still lists as a last holder.
    pub ids: Vec<MemberId>,
    /// How often this generation has rejoined after it was declared down.
    pub rejoins: u32,
    /// The member was leaving when it stopped, so its volume may have a final snapshot.
    pub has_left: bool,
}

impl Member {
    /// Orders the candidates for coordinator (rule T5, the coordinator).
    pub(crate) fn rank(&self) -> (bool, MemberId) {
        (self.is_arbiter, self.id)
    }

    /// Whether the member fell silent without leaving, so that its process may only be paused.
    pub(crate) fn may_be_paused(&self) -> bool {
        self.state == MemberState::Down && !self.past.has_left
    }

    /// Whether the member is stopping or has stopped in order, which includes a final snapshot if it has a volume.
    pub(crate) fn may_have_saved(&self) -> bool {
        self.past.has_left || matches!(self.state, MemberState::Leaving(_))
    }

    /// Returns the past of the next generation of this name.
    pub(crate) fn legacy(&self) -> Past {
        Past { ids: self.past.ids.iter().copied().chain([self.id]).collect(), ..Past::default() }
    }
}
