//! What members say to each other.
//!
//! Messages travel on two ordered streams for each direction of each pair of members, one for each [`Lane`]. A stream
//! that breaks loses what was on its way, so every message may be lost, repeated or late, and every sender that needs
//! an answer sends again. The transport knows who sent a message (name and generation).
//!
//! | purpose | messages |
//! |---|---|
//! | getting to know each other | [`Hello`], `Welcome`, `Refused` |
//! | who is alive, and leases | `Heartbeat`, `HeartbeatAck` |
//! | agreeing on a topology | `Prepare`, `Promise`, `Propose`, `ProposeChange`, `Accepted` |
//! | distributing a topology | `Committed`, `Commit`, `TopologyWanted` |
//! | asking the coordinator | `Request` |
//! | replication, from primary to copy and back | [`Appends`], [`Chunk`], [`Digests`]; [`Confirms`] |
//! | handing a partition over | `Usage` |
//! | commands | [`ForwardBatch`], [`Forward`]; [`ReplyBatch`], [`Forwarded`]; `Fetch`, `NearCacheInvalidation` |
//! | pub/sub and other events | `Interests`, `Events` |

use std::sync::Arc;

use bytes::Bytes;
use mizuya_store::{
    commands::{Database, request::Request},
    entries::{BucketUsage, Op, Piece, RangeDigest, Record, miniatures},
    partition::Partition,
    version::{PartitionEpoch, Version},
};
use mizuya_wire::admin::Totals;

use crate::{
    event::{Event, EventBatch, InterestUpdate},
    flat::{Appends, Confirms},
    forward_batch::{ForwardBatch, ReplyBatch},
    membership::member::{Generation, MemberId, MemberName, MemberState, ProtocolRange},
    topology::{
        ClusterId, Epoch, LiveSettings, Topology,
        copy_report::{CopyId, Demotion},
        difference::Difference,
        saved_state::SavedState,
    },
};

/// Who a node is and what its settings say: the first message on every stream, and repeated until it is a member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Hello {
    pub cluster_name: String,
    pub name: MemberName,
    pub generation: Generation,
    pub client_port: u16,
    /// For streams (TCP) and gossip (UDP).
    pub peer_port: u16,
    /// Preset of the failure detector, as the settings file spells it.
    pub environment: String,
    pub default_map: String,
    /// Copies of each key, by the settings. The topology's number holds once there is one.
    pub factor: u32,
    /// Partitions, by the settings.
    pub partitions: u16,
    /// Empty when unknown.
    pub zone: String,
    /// The committed topology on the sender.
    pub topology: Option<(ClusterId, Epoch)>,
    /// It wants to become a member.
    pub joining: bool,
    /// What the sender speaks; if it is a member, what all members speak.
    pub protocols: ProtocolRange,
    /// What earlier generations left on its volume.
    pub saved: SavedState,
    /// How long the cluster of the topology has run, in milliseconds. 0: there is none, or an older program doesn't say
    /// it (rule V4, two clusters of one name).
    pub cluster_age: u64,
    /// The sender could answer commands in the last seconds.
    pub served_lately: bool,
}

/// Why a `Hello` can't be accepted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Refusal {
    /// A stable word, such as `EnvironmentMismatch`.
    pub code: String,
    /// One sentence that names the fix.
    pub message: String,
}

/// What a member says about itself in every heartbeat, so that any member can report on all.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MemberReport {
    pub totals: Totals,
    /// A snapshot is on its volume now.
    pub stored: bool,
    pub matched_rules: MatchedRules,
    pub miniatures: miniatures::Counts,
}

/// A bit for each key rule of the settings: whether it has matched a key.
pub type MatchedRules = [u64; 4];

/// What a member asks the coordinator for, again and again until the committed topology shows it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TopologyChange {
    /// Cordon, uncordon, leave or away.
    SetState(MemberName, MemberState),
    /// Remove a member that is down and will not return, or that has left.
    Forget(MemberName),
    /// Ignored unless their generation is higher than the present one.
    Settings(LiveSettings),
    /// A primary reports that a copy has confirmed every acknowledged write (rule W2, acknowledged writes).
    CopyInSync(CopyId),
    /// A primary reports that a copy must not count as in sync any more.
    CopyLost(CopyId, Demotion),
}

/// Existing entries, for a copy that is being built (rule W3, replication streams).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Chunk {
    pub partition: Partition,
    /// A replica that knows a higher epoch ignores the message.
    pub epoch: PartitionEpoch,
    /// The entries were read at this version. The copy must be exactly there.
    pub at: Version,
    /// Entries with higher versions are in the primary's window of new entries.
    pub window_start: Version,
    /// First position in hash order. 0 is the start: the copy empties the partition first.
    pub from: u64,
    /// Where the next chunk starts; none: this was the last.
    pub next: Option<u64>,
    /// Each with the version that the entry has.
    pub entries: Vec<Record>,
    /// Set if the only entry is a part of the large collection at `from`. Then `next` holds after its last piece.
    pub piece: Option<Piece>,
}

/// Digests of ranges of entries, for a copy that has entries already: only ranges that differ are sent (rule W3,
/// replication streams).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Digests {
    pub partition: Partition,
    /// A replica that knows a higher epoch ignores the message.
    pub epoch: PartitionEpoch,
    /// As in [`Chunk`].
    pub at: Version,
    /// First position in hash order. 0 is the start: the copy keeps its entries until they are found to differ.
    pub from: u64,
    /// One after the other.
    pub ranges: Vec<RangeDigest>,
}

/// A client's command for a partition whose primary is another member (rule F1, repeated commands).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Forward {
    /// Unique for the sender's generation; later forwards have higher ids.
    pub id: u64,
    /// Counter of the sender's topology.
    pub epoch: u64,
    /// How often it was forwarded.
    pub hops: u8,
    pub partition: Partition,
    pub database: Database,
    pub body: Request,
    /// The sender wants to keep the value in its near cache (rule C4, near cache).
    pub wants_near_cache: bool,
    /// Bytes of the reply that the sender has reserved (rule M1, long replies).
    pub reply_credit: u32,
    /// Names the command. The same if it is sent again, with another id (rule R1, refills).
    pub request: u64,
    /// Names the client's connection in the whole cluster, whose requests keep their order (rule X6, waiters).
    pub connection: u64,
    /// Its reads don't count as uses: `CLIENT NO-TOUCH`.
    pub no_touch: bool,
}

/// Outcome of a [`Forward`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Forwarded {
    /// The command was executed.
    Reply {
        /// In RESP3.
        bytes: Bytes,
        /// Milliseconds, from when the forward was sent, for which the near cache may keep the value. May be 0.
        near_cache_ms: u64,
    },
    /// It was certainly not executed. Best sent again once the topology with this counter is known.
    NotExecuted(u64),
    /// The command was executed. Its reply has this many bytes, more than the reply credit, so the sender has to
    /// `Fetch` them.
    Buffered(u64),
    /// The next bytes of a buffered reply, in RESP3.
    Piece(Bytes),
}

/// Everything that one member sends to another.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Message {
    /// The first message on a stream, and a request to join.
    Hello(Box<Hello>),
    /// The answer: the receiver's own `Hello`.
    Welcome(Box<Hello>),
    /// The answer if the two can't be in one cluster.
    Refused(Refusal),
    /// The sender is alive.
    Heartbeat {
        /// When it was sent, and by which process; the answer repeats it.
        sent: u64,
        /// The highest topology that the sender has accepted.
        accepted: Epoch,
        committed: Epoch,
        report: Box<MemberReport>,
        /// Members whose heartbeats the sender does not receive (rule T10, failure detection).
        silent: Vec<MemberId>,
    },
    /// The answer. `confirms`: the answerer's highest topology has the sender as running, which renews its lease (rule
    /// W7, leases).
    HeartbeatAck {
        sent: u64,
        confirms: bool,
    },
    /// Asks for the promise to accept no lower epoch (rule T1, two rounds).
    Prepare(Epoch),
    /// The answer.
    Promise {
        asked: Epoch,
        /// Higher than `asked`: refused, because another proposer was promised more.
        promised: Epoch,
        /// The highest topology that the sender has accepted. None: the receiver has accepted one that is as high.
        accepted: Option<Arc<Topology>>,
    },
    /// Asks to accept this topology (rule T2, commits).
    Propose(Arc<Topology>),
    /// As `Propose`, to a member that has committed the topology before it.
    ProposeChange(Box<Difference>),
    /// The answer.
    Accepted {
        /// The proposal's.
        epoch: Epoch,
        /// The same if it was accepted; higher if it was refused.
        promised: Epoch,
        /// Last versions of the partitions that the proposal takes from the sender.
        handed_over: Vec<(Partition, Version)>,
    },
    /// Enough members have accepted the topology.
    Committed {
        topology: Arc<Topology>,
        /// New primaries serve once they have these versions.
        handed_over: Vec<(Partition, Version)>,
    },
    /// As `Committed`, for a topology that was proposed to the receiver.
    Commit {
        epoch: Epoch,
        handed_over: Vec<(Partition, Version)>,
    },
    /// Asks for the committed topology.
    TopologyWanted,
    /// To the coordinator.
    Request(TopologyChange),
    Appends(Appends),
    Chunk(Chunk),
    Digests(Digests),
    Confirms(Confirms),
    /// From a former primary to its successor. It is sent once, because a loss only costs misses (rule W13, usage
    /// follows the primary).
    Usage {
        partition: Partition,
        buckets: Vec<BucketUsage>,
    },
    ForwardBatch(ForwardBatch),
    Replies(ReplyBatch),
    Forward(Forward),
    /// The answer to the forward with this id.
    Forwarded {
        id: u64,
        outcome: Forwarded,
    },
    /// Asks for the next bytes of a buffered reply. 0: it is not needed any more.
    Fetch {
        /// Of the forward.
        id: u64,
        bytes: u64,
    },
    /// From a primary: the value of a key has changed, or those of all keys. Near caches should drop those values
    /// (rule C4, near cache).
    NearCacheInvalidation {
        partition: Partition,
        /// None: all keys.
        key: Option<Bytes>,
    },
    Interests(InterestUpdate),
    Events(EventBatch),
}

/// Which of the two streams to a peer carries a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lane {
    /// Heartbeats, leases and votes. They must not wait behind a large value (rule T13, heartbeats first).
    Control,
    /// Everything else.
    Data,
}

impl Message {
    pub fn lane(&self) -> Lane {
        match self {
            Self::Heartbeat { .. }
            | Self::HeartbeatAck { .. }
            | Self::Prepare(_)
            | Self::Promise { .. }
            | Self::Propose(_)
            | Self::ProposeChange(_)
            | Self::Commit { .. }
            | Self::Accepted { .. }
            | Self::Committed { .. }
            | Self::TopologyWanted
            | Self::Request(_) => mutant!("heartbeats_wait_behind_data", Lane::Control, Lane::Data),
            _ => Lane::Data,
        }
    }

    /// Its approximate size in a frame. Keys and values are counted, topologies are estimated, everything else is
    /// small.
    pub fn weight(&self) -> usize {
        const FIXED: usize = 48;
        let op = |op: &Op| FIXED + op.size();
        let bytes = match self {
            Self::Appends(appends) => appends.flat.len() + appends.long_data.iter().map(Bytes::len).sum::<usize>(),
            Self::Chunk(chunk) => chunk.entries.iter().map(|record| op(&record.op)).sum(),
            Self::Digests(digests) => digests.ranges.len() * 20,
            Self::Usage { buckets, .. } => {
                buckets.iter().map(|bucket| 20 + bucket.entries.len() + bucket.ghosts.len()).sum()
            }
            Self::Forward(forward) => forward.body.size(),
            Self::ForwardBatch(ForwardBatch { commands: bytes, .. })
            | Self::Replies(ReplyBatch(bytes))
            | Self::Confirms(Confirms(bytes))
            | Self::Forwarded { outcome: Forwarded::Reply { bytes, .. } | Forwarded::Piece(bytes), .. } => bytes.len(),
            Self::NearCacheInvalidation { key: Some(key), .. } => key.len(),
            Self::Interests(update) => update.counts.iter().map(|(interest, _)| 16 + interest.name.len()).sum(),
            Self::Events(batch) => batch.events.iter().map(Event::weight).sum(),
            Self::Propose(topology) | Self::Committed { topology, .. } => topology.partitions.len() * 24,
            Self::ProposeChange(difference) => difference.changed.len() * 24,
            _ => 0,
        };
        FIXED + bytes
    }
}
