//! The messages of the peer protocol.
//!
//! Messages travel on two ordered streams for each direction of each pair of members, one for each [`Lane`]. A broken
//! stream loses the messages in flight, so every message may be lost, duplicated or delayed, and a sender that needs a
//! response retries. The transport identifies the sender (name and generation).
//!
//! | purpose | messages |
//! |---|---|
//! | handshake | [`Hello`], `Welcome`, `Refused` |
//! | liveness and leases | `Heartbeat`, `HeartbeatAck`, `Backlog` |
//! | agreeing on a topology | `Prepare`, `Promise`, `Propose`, `ProposeChange`, `Accepted` |
//! | distributing a topology | `Committed`, `Commit`, `TopologyWanted` |
//! | requests to the coordinator | `Request` |
//! | replication, from primary to replica and back | [`Appends`], [`Chunk`], [`Digests`]; [`Confirms`] |
//! | dictionaries of compressed values | `Dictionary`, `DictionaryUnknown` |
//! | access statistics for a primary | `Usage`, `Hits` |
//! | commands | [`ForwardBatch`], [`Forward`]; [`ReplyBatch`], [`Forwarded`]; `ReadReply`, `GivenUp` |
//! | ending an isolated command | `Inquiry` |
//! | pub/sub and other events | `Interests`, `Events` |
//! | passing a broken link | `RelayWanted`, `RelayOffered`, [`Relayed`] |

use std::sync::Arc;

use bytes::Bytes;
use mizuya_store::{
    commands::request::{AttemptId, Request},
    compression::{Dictionaries, Dictionary, DictionaryId, RuleId},
    entries::{BucketUsage, Op, Piece, RangeDigest, Record, statistics::miniatures},
    partition::Partition,
    version::{PartitionEpoch, Version},
};
use mizuya_wire::admin::Totals;

use super::{
    event::{Event, EventBatch, InterestUpdate},
    forward_batch::{ForwardBatch, ReplyBatch},
    origin::{FencingToken, RequestOptions},
    replication::{Appends, Confirms},
};
use crate::{
    membership::member::{Generation, MemberId, MemberName, MemberState, ProtocolRange},
    topology::{
        Ballot, ClusterId, LiveSettings, Topology,
        copy_report::{CopyId, Demotion},
        difference::Difference,
        memory_map::Size,
        saved_state::SavedState,
    },
};

/// A node's identity and settings. It is the first message on every stream, and is repeated until the node is a member.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(clippy::struct_excessive_bools, reason = "independent fields of a message")]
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
    /// The replication factor in the sender's settings. Once a topology exists, its factor applies instead.
    pub factor: u32,
    /// The partition count in the sender's settings.
    pub partitions: u16,
    /// Empty when unknown.
    pub zone: String,
    /// The committed topology on the sender.
    pub topology: Option<(ClusterId, Ballot)>,
    /// The sender wants to become a member or, if it has a topology, to rejoin.
    pub joining: bool,
    /// The protocol versions that the sender supports or, if it is a member, that all members support.
    pub protocols: ProtocolRange,
    /// The state that earlier generations saved on the sender's volume.
    pub saved: SavedState,
    /// The age of the sender's cluster, in milliseconds. 0 if the sender has no topology (rule V4, two clusters of
    /// one name).
    pub cluster_age: u64,
    /// The sender could answer commands in the last seconds.
    pub served_lately: bool,
    /// Empty when unknown.
    pub machine: String,
    pub is_arbiter: bool,
    pub has_volume: bool,
    /// How often this generation has been declared down. Each time, `saved` changes (rule U2, rejoining).
    pub rejoins: u32,
    /// The sender is loading its snapshot, and will join afterwards.
    pub loading: bool,
}

/// Why a `Hello` can't be accepted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Refusal {
    /// A reason code, such as `EnvironmentMismatch`.
    pub code: String,
    /// One sentence that names the fix.
    pub message: String,
}

/// A member's statistics. Every heartbeat carries them, so that any member can report on the whole cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MemberReport {
    pub totals: Totals,
    /// Whether the member's volume currently has a snapshot.
    pub stored: bool,
    /// The member knows that all members are leaving, and its clients' scripts and transactions have finished (rule V6,
    /// closed clusters).
    pub is_ready_to_close: bool,
    pub matched_rules: MatchedRules,
    pub miniatures: miniatures::Counts,
}

/// A bit for each key rule of the settings: whether it has matched a key.
pub type MatchedRules = [u64; 4];

/// A change that a member requests from the coordinator. The member retries until the committed topology contains it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TopologyChange {
    /// Cordon, uncordon, leave or away.
    SetState(MemberName, MemberState),
    /// Remove a member that is down and will not return, or that has left.
    Forget(MemberName),
    /// Let all members leave for a restart, in one topology (rule V6, closed clusters).
    Close,
    /// Change the live settings. Ignored unless their generation is higher than the current one.
    Settings(LiveSettings),
    /// A primary reports that a copy has confirmed every acknowledged write (rule W2, acknowledged writes).
    CopyInSync(CopyId),
    /// A primary reports that a copy must not count as in sync any more, or a member drops its own copy.
    CopyLost(CopyId, Demotion),
    /// A primary has refused a write, because the partition has too few copies.
    CopyWanted(Partition),
}

/// Existing entries, for a copy that is being built (rule W3, replication streams).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Chunk {
    pub partition: Partition,
    /// A replica that knows a higher epoch ignores the message.
    pub epoch: PartitionEpoch,
    /// The version at which the entries were read. The replica must be at exactly this version, unless the chunk starts
    /// a full sync.
    pub at: Version,
    /// Entries with higher versions are in the primary's window of new entries.
    pub window_start: Version,
    /// First position in hash order. 0 starts a full sync, for which the replica empties the partition first.
    pub from: u64,
    /// Where the next chunk starts, or `None` if this is the last chunk.
    pub next: Option<u64>,
    /// The entries, each with its own version.
    pub entries: Vec<Record>,
    /// On the way to the replica, the entries have no dictionaries, and this has the id of each entry's, or 0. Empty if
    /// all values are plain.
    pub dictionaries: Vec<DictionaryId>,
    /// Set if the only entry is a piece of the large collection at `from`. Then `next` applies only after the last
    /// piece.
    pub piece: Option<Piece>,
}

impl Chunk {
    /// Replaces the entries' dictionaries by their ids, and returns them.
    pub(crate) fn detach_dictionaries(&mut self) -> Vec<Arc<Dictionary>> {
        if self.entries.iter().any(|record| record.op.dictionary().is_some()) {
            let id = |record: &Record| record.op.dictionary().map_or(DictionaryId(0), |dictionary| dictionary.id());
            self.dictionaries = self.entries.iter().map(id).collect();
        }
        self.entries.iter_mut().filter_map(|record| record.op.dictionary_mut()?.take()).collect()
    }

    /// The reverse of [`Self::detach_dictionaries`]. Returns `None` if a dictionary is unknown.
    pub(crate) fn with_dictionaries(mut self, known: &Dictionaries) -> Option<Self> {
        let ids = std::mem::take(&mut self.dictionaries);
        for (record, id) in self.entries.iter_mut().zip(ids).filter(|(_, id)| id.0 != 0) {
            *record.op.dictionary_mut()? = mutant!("chunk_needs_no_dictionary", Some(known.get(id)?), known.get(id));
        }
        Some(self)
    }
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
    /// First position in hash order. 0 starts a resync, in which the replica keeps its entries until they are found to
    /// differ.
    pub from: u64,
    /// Consecutive ranges, starting at `from`.
    pub ranges: Vec<RangeDigest>,
}

/// A client's command for a partition whose primary is another member (rule F1, repeated commands).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Forward {
    /// Unique for the sender's generation; later forwards have higher ids.
    pub id: u64,
    /// Counter of the sender's topology.
    pub epoch: u64,
    /// The number of hops so far, including this one.
    pub hops: u8,
    pub partition: Partition,
    pub options: RequestOptions,
    pub body: Request,
    /// The sender wants to keep the value in its near cache (rule C4, near cache).
    pub wants_near_cache: bool,
    /// Bytes of the reply that the sender has reserved (rule M1, long replies).
    pub reply_credit: u32,
    /// Identifies the command. Unchanged when the command is resent with a new `id` (rule R1, refills).
    pub request: u64,
    /// The cluster-wide id of the client's connection, whose requests keep their order (rule X6, waiters).
    pub connection: u64,
    pub token: FencingToken,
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
    /// The command was certainly not executed. The sender should retry once it has the topology with this counter.
    NotExecuted(u64),
    /// The command was executed. Its reply has this many bytes, more than the reply credit, so the sender has to
    /// request them with `ReadReply`.
    Buffered(u64),
    /// The next bytes of a buffered reply, in RESP3.
    Piece(Bytes),
}

/// A message from one member to another.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Message {
    /// The first message on a stream, and a request to join.
    Hello(Box<Hello>),
    /// The response to `Hello`: the responder's own `Hello`.
    Welcome(Box<Hello>),
    /// The response to `Hello` if the two nodes can't be in one cluster.
    Refused(Refusal),
    /// The sender is alive.
    Heartbeat {
        /// The send time, tagged with the sender's generation. `HeartbeatAck` echoes it.
        sent: u64,
        /// The highest topology that the sender has accepted.
        accepted: Ballot,
        committed: Ballot,
        report: Box<MemberReport>,
        /// Members whose heartbeats the sender does not receive (rule T10, failure detection).
        silent: Vec<MemberId>,
        /// The sizes of the sender's primaries.
        sizes: Arc<[(Partition, Size)]>,
    },
    /// The response to `Heartbeat`. `confirms` is true if the responder's highest topology lists the heartbeat's sender
    /// as running, which renews that member's lease (rule W7, leases).
    HeartbeatAck {
        sent: u64,
        confirms: bool,
        /// The counter of the topology for which the read lease is renewed too (rule H1, read leases).
        read_lease: Option<u64>,
    },
    /// Asks for the promise to accept no lower ballot (rule T1, two rounds).
    Prepare(Ballot),
    /// The response to `Prepare`.
    Promise {
        asked: Ballot,
        /// If this is higher than `asked`, the `Prepare` was rejected, because another proposer was promised a higher
        /// ballot.
        promised: Ballot,
        /// The highest topology that the sender has accepted, or `None` if the receiver has accepted one that is at
        /// least as high.
        accepted: Option<Arc<Topology>>,
    },
    /// Asks to accept this topology (rule T2, commits).
    Propose(Arc<Topology>),
    /// A `Propose` as a delta, for a member that has committed the preceding topology.
    ProposeChange(Box<Difference>),
    /// The response to `Propose` or `ProposeChange`.
    Accepted {
        /// The ballot of the proposal.
        ballot: Ballot,
        /// Equal to `ballot` if the proposal was accepted, and higher if it was rejected.
        promised: Ballot,
        /// The last version of each partition whose primary role the proposal takes from the sender.
        handed_over: Vec<(Partition, Version)>,
    },
    /// Enough members have accepted the topology.
    Committed {
        topology: Arc<Topology>,
        /// New primaries serve once they have these versions.
        handed_over: Vec<(Partition, Version)>,
    },
    /// A `Committed` without the topology, for a receiver that already has it from the proposal.
    Commit {
        ballot: Ballot,
        handed_over: Vec<(Partition, Version)>,
    },
    /// Asks for the committed topology.
    TopologyWanted,
    /// Asks the coordinator for a topology change.
    Request(TopologyChange),
    Appends(Appends),
    Chunk(Chunk),
    Digests(Digests),
    Confirms(Confirms),
    /// The sender's confirmations wait behind a long queue of work (rule W2, acknowledged writes).
    Backlog,
    /// Precedes the first [`Appends`] or [`Chunk`] that names the dictionary (rule D2, dictionaries).
    Dictionary {
        rule: RuleId,
        content: UserData,
    },
    /// The sender has dropped a message because it lacks a dictionary, so the receiver sends both again.
    DictionaryUnknown,
    /// Access statistics, from a former primary to its successor. They are never resent, because a loss only costs
    /// misses (rule W13, usage follows the primary).
    Usage {
        partition: Partition,
        buckets: Vec<BucketUsage>,
    },
    /// The reads that a replica has answered, for its primary. They are never resent either (rule H10, reported hits).
    Hits {
        partition: Partition,
        /// The keys' positions in hash order.
        positions: Vec<u64>,
    },
    ForwardBatch(ForwardBatch),
    Replies(ReplyBatch),
    Forward(Forward),
    /// The outcome of the forward with this id.
    Forwarded {
        id: u64,
        outcome: Forwarded,
    },
    /// Requests the next `bytes` of a buffered reply. With 0, the rest of the reply is discarded.
    ReadReply {
        /// The id of the forward.
        id: u64,
        bytes: u64,
    },
    /// The forwards of a client that has closed its connection (rule C10, late writes).
    GivenUp {
        /// The client has waited for these in vain. Those that have not begun are failed.
        ids: Vec<u64>,
        /// The client has left at once, and could not repeat a write that is refused.
        unawaited: Vec<u64>,
    },
    /// From a primary to the owner of an attempt whose lease has run out. The owner sends `Release`, unless it is
    /// committing (rule X8, leases).
    Inquiry {
        partition: Partition,
        attempt: AttemptId,
    },
    Interests(InterestUpdate),
    Events(EventBatch),
    /// Asks whether the receiver is connected to this member (rule T15, relays).
    RelayWanted(MemberName),
    /// The response to `RelayWanted`, if the sender is connected to this member.
    RelayOffered(MemberName),
    Relayed(Box<Relayed>),
}

/// Bytes that a log of a message leaves out.
#[derive(Clone, PartialEq, Eq)]
pub struct UserData(pub Bytes);

impl std::fmt::Debug for UserData {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} bytes", self.0.len())
    }
}

/// A message that travels through a third member, because its sender has no stream to its receiver (rule T15, relays).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Relayed {
    pub from: MemberName,
    /// The sender's generation.
    pub generation: Generation,
    pub to: MemberName,
    pub message: Message,
}

/// How messages travel to a peer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Path {
    #[default]
    Direct,
    /// Through a third member (rule T15, relays).
    Relayed,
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
            | Self::Backlog
            | Self::Prepare(_)
            | Self::Promise { .. }
            | Self::Propose(_)
            | Self::ProposeChange(_)
            | Self::Commit { .. }
            | Self::Accepted { .. }
            | Self::Committed { .. }
            | Self::TopologyWanted
            | Self::RelayWanted(_)
            | Self::RelayOffered(_)
            | Self::Request(_) => mutant!("heartbeats_wait_behind_data", Lane::Control, Lane::Data),
            Self::Relayed(relayed) => relayed.message.lane(),
            _ => Lane::Data,
        }
    }

    /// Whether the message may be wrapped in [`Relayed`], which can be lost or reordered unnoticed. Commands and their
    /// replies can't tolerate that, so the relay forwards them like its own (rule F3, relayed commands).
    pub(crate) fn may_be_relayed(&self) -> bool {
        !matches!(
            self,
            Self::ForwardBatch(_)
                | Self::Replies(_)
                | Self::Forward(_)
                | Self::Forwarded { .. }
                | Self::ReadReply { .. }
                | Self::GivenUp { .. }
                | Self::RelayWanted(_)
                | Self::RelayOffered(_)
                | Self::Relayed(_)
        )
    }

    /// Returns the bytes that a replica copies when it applies the message. Decodes it, so ask only for a long one.
    pub fn copied_bytes(&self) -> usize {
        match self {
            Self::Appends(appends) => {
                let changes = appends.decode(appends.sent).into_iter().flatten().flat_map(|(_, changes)| changes);
                changes.map(|versioned| versioned.change.copied_len()).sum()
            }
            Self::Chunk(_) => self.weight(),
            _ => 0,
        }
    }

    /// Returns the id and the footprint of a [long](Request::is_long) forward, which its receiver may skip unread.
    pub fn long_forward(&self) -> Option<(u64, usize)> {
        let Self::Forward(Forward { id, body, .. }) = self else { return None };
        mutant!("long_source_makes_a_request_long", body.is_long(), body.footprint() >= 4 << 20)
            .then(|| (*id, body.footprint()))
    }

    /// Returns the message's approximate size in a frame, in bytes. Keys and values are counted, topologies are
    /// estimated, and everything else is small.
    pub fn weight(&self) -> usize {
        const FIXED: usize = 48;
        let op = |op: &Op| FIXED + op.size();
        let bytes = match self {
            Self::Appends(appends) => appends.size(),
            Self::Chunk(chunk) => chunk.entries.iter().map(|record| op(&record.op)).sum(),
            Self::Digests(digests) => digests.ranges.len() * 20,
            Self::Usage { buckets, .. } => {
                buckets.iter().map(|bucket| 20 + bucket.entries.len() + bucket.ghosts.len()).sum()
            }
            Self::Hits { positions: numbers, .. } => size_of_val(&numbers[..]),
            Self::GivenUp { ids, unawaited } => size_of_val(&ids[..]) + size_of_val(&unawaited[..]),
            Self::Forward(forward) => forward.body.size(),
            Self::ForwardBatch(ForwardBatch { commands: bytes, .. })
            | Self::Replies(ReplyBatch(bytes))
            | Self::Confirms(Confirms(bytes))
            | Self::Dictionary { content: UserData(bytes), .. }
            | Self::Forwarded { outcome: Forwarded::Reply { bytes, .. } | Forwarded::Piece(bytes), .. } => bytes.len(),
            Self::Interests(update) => update.counts.iter().map(|(interest, _)| 16 + interest.name.len()).sum(),
            Self::Events(batch) => batch.events.iter().map(Event::weight).sum(),
            Self::Relayed(relayed) => relayed.message.weight(),
            Self::Propose(topology) | Self::Committed { topology, .. } => topology.partitions.len() * 24,
            Self::ProposeChange(difference) => difference.changed.len() * 24,
            _ => 0,
        };
        FIXED + bytes
    }
}
