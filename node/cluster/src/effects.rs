//! The side effects that a call into the node asks the server to perform.

use std::sync::Arc;

use bytes::Bytes;
use mizuya_store::{compression::Training, entries::Discarded, resp::Reply};
use smallvec::SmallVec;

use crate::{
    membership::member::MemberName,
    protocol::{message::Lane, origin::RequestId},
    topology::Topology,
};

/// Work, in nanoseconds, after which the thread yields to its other clients.
pub(crate) const MAX_WORK_AT_ONCE: usize = 1_000_000;

type Peers = SmallVec<MemberName, 2>;

#[derive(Debug, Default)]
#[expect(clippy::struct_excessive_bools, reason = "independent requests to the server")]
pub struct Effects {
    /// Replies to write to clients.
    pub replies: Vec<(RequestId, Reply)>,
    /// Progress of long replies, which are fetched in pieces.
    pub long_replies: Vec<(RequestId, LongReply)>,
    /// Peers that have messages waiting: see [`PeersApi::take_messages`](crate::api::PeersApi::take_messages). Call
    /// [`PeersApi::wake_relays`](crate::api::PeersApi::wake_relays) before reading this field or the next.
    pub wake: Peers,
    /// Peers that have messages of the control lane waiting: see
    /// [`PeersApi::take_control_messages`](crate::api::PeersApi::take_control_messages).
    pub wake_control: Peers,
    /// Peers whose streams deliver nothing. The server must close them, as if they had timed out (rule T15, relays).
    pub close_streams: Vec<MemberName>,
    /// Events, a gap or a confirmed interest are ready for this member's clients: see
    /// [`SubscriptionsApi::take_events`](crate::api::SubscriptionsApi::take_events).
    pub has_events: bool,
    /// The server must call [`RequestsApi::serve_slow_lane`](crate::api::RequestsApi::serve_slow_lane), after the other
    /// ready tasks of a connection thread.
    pub has_slow_work: bool,
    /// Log lines.
    pub notices: Vec<Notice>,
    /// A new topology is committed: other peers may have to be dialled.
    pub topology_changed: bool,
    /// This generation can't rejoin its cluster, so the process must exit and restart.
    pub must_restart: Option<Restart>,
    pub persist: Option<Persist>,
    /// The server must delete the snapshot on the volume (rule S2, writes to the volume).
    pub erase: bool,
    /// The server must call [`VolumeApi::take_unserved`](crate::api::VolumeApi::take_unserved).
    pub has_unserved: bool,
    /// Entries that were dropped in bulk. The server frees them in small steps, so that no core is blocked for long.
    pub discarded: Vec<Discarded>,
    /// The server must run this on a thread that serves no client (rule D3, training).
    pub training: Option<Box<Training>>,
    /// Estimated CPU time in nanoseconds, including the commands'
    /// [`work`](mizuya_store::commands::CommandOutcome::work).
    pub work: usize,
}

impl Effects {
    /// Whether the caller should let other tasks of its thread run before it continues (rule M3, short work).
    #[inline]
    pub fn exceeds_time_slice(&self) -> bool {
        self.work > MAX_WORK_AT_ONCE
    }

    pub(crate) fn wake_peer(&mut self, peer: &MemberName) {
        add_once(&mut self.wake, peer);
    }

    pub(crate) fn wake_lane(&mut self, peer: &MemberName, lane: Lane) {
        match lane {
            Lane::Control => add_once(&mut self.wake_control, peer),
            Lane::Data => self.wake_peer(peer),
        }
    }

    pub(crate) fn log(&mut self, level: Level, text: impl Into<String>) {
        self.notices.push(Notice { level, text: text.into() });
    }
}

fn add_once(peers: &mut Peers, peer: &MemberName) {
    if !peers.contains(peer) {
        peers.push(peer.clone());
    }
}

/// Progress of a reply that another member buffers because it exceeds this member's reply credit (rule M1, long
/// replies).
#[derive(Clone, Debug, PartialEq)]
pub enum LongReply {
    /// The peer buffers this many bytes; request them with
    /// [`RequestsApi::fetch_reply`](crate::api::RequestsApi::fetch_reply) and this id. If the reply is lost before its
    /// first piece, the request gets an error.
    Remote { id: u64, bytes: u64 },
    /// The next bytes, in RESP3.
    Piece { id: u64, bytes: Bytes },
    /// The rest of the reply is lost: the stream to the peer broke, or the peer was short of memory. `error` says
    /// which, and takes the place of what is missing.
    Lost { id: u64, error: Reply },
}

/// One log line.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Notice {
    pub level: Level,
    pub text: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Level {
    Info,
    Warn,
    /// Something was lost or refused.
    Error,
}

/// Why a process must restart, and what becomes of its entries.
#[derive(Clone, Debug)]
pub struct Restart {
    /// A line for the log.
    pub reason: String,
    /// The member may be a last holder, and must write a final snapshot first if it has a volume (rule U2, rejoining).
    pub saves_entries: bool,
}

impl Restart {
    /// A restart without a final snapshot, for entries that must never be served again.
    pub fn discarding(reason: impl Into<String>) -> Self {
        Self { reason: reason.into(), saves_entries: false }
    }
}

/// A topology for the server to write and fsync before it calls
/// [`VolumeApi::topology_written`](crate::api::VolumeApi::topology_written). The server may skip a request once it has
/// written one with a higher number.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Persist {
    /// Rises with each request.
    pub number: u64,
    pub topology: Arc<Topology>,
}
