//! Identifies the sender of a request, for routing its reply, and carries the options of its connection.

use std::sync::Arc;

use mizuya_store::{commands::Database, entries::mix, resp::Reply};
use parking_lot::Mutex;

use crate::membership::member::{Generation, MemberName};

/// Identifies a client's request. Chosen by the server, and returned unchanged with the reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RequestId {
    pub connection: u64,
    /// Number of the request on its connection.
    pub request: u64,
    /// Distinguishes the parts of a request that was split over partitions.
    pub part: u32,
}

/// The settings of a client's connection that travel with each of its requests.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RequestOptions {
    pub database: Database,
    /// `CLIENT NO-TOUCH`: reads don't count as uses, so that a tool which reads all keys doesn't distort the eviction
    /// order.
    pub no_touch: bool,
}

impl RequestOptions {
    /// The options for a step of a transaction, script or task that works on another database.
    pub(crate) fn in_database(self, database: Database) -> Self {
        Self { database, ..self }
    }
}

/// Marks the forwards that a client's node has sent between two writes with an unknown outcome (rule F5, fencing
/// tokens).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FencingToken {
    /// The process to which the client is connected.
    pub owner: Generation,
    pub number: u64,
}

/// The reply credit of a request whose reply must be sent whole, never in pieces. No memory is reserved for it.
pub(crate) const WHOLE_REPLY: u32 = u32::MAX;

/// Keeps the reply to a request that must end even if no client waits for it any more.
#[derive(Debug, Default)]
pub struct ReplySlot {
    reply: Mutex<Option<Reply>>,
    task: Option<RequestId>,
}

impl ReplySlot {
    /// `task` gets a dummy reply when the slot is filled.
    pub(crate) fn waking(task: RequestId) -> Self {
        Self { reply: Mutex::default(), task: Some(task) }
    }

    /// Returns the task to wake.
    pub(crate) fn fill(&self, reply: Reply) -> Option<RequestId> {
        *self.reply.lock() = Some(reply);
        self.task
    }

    pub(crate) fn take(&self) -> Option<Reply> {
        self.reply.lock().take()
    }
}

/// Where a request came from, and so where its reply goes.
#[derive(Clone, Debug)]
pub enum Origin {
    /// A client of this node.
    Client(RequestId),
    /// This node, which ends an attempt (rule X4, commits).
    Node(Arc<ReplySlot>),
    /// Another member, which forwarded a command.
    Peer {
        name: MemberName,
        /// The id of the forwarded request.
        id: u64,
        /// The number of hops that the command has taken.
        hops: u8,
        /// The member asks whether it may keep the value in its near cache.
        wants_near_cache: bool,
        /// The member's reply credit: the bytes of the reply that it accepts without a `ReadReply`, or `WHOLE_REPLY`.
        reply_credit: u32,
        /// Identifies the command. Unchanged when the command is resent.
        request: u64,
        /// The cluster-wide id of the client's connection.
        connection: u64,
    },
}

/// A sender whose requests keep their order (rule F2, order of commands).
#[derive(Clone, PartialEq, Eq, Hash)]
pub(crate) enum Sender {
    Connection(u64),
    Node,
    /// A connection of another member.
    Peer(u64),
}

impl Origin {
    /// Returns a cluster-wide id of the command that is stable across resends. `generation` is this member's.
    pub(crate) fn request(&self, generation: Generation) -> u64 {
        match self {
            Self::Client(id) => mix(generation.0 ^ mix(id.connection ^ mix(id.request))),
            Self::Node(_) => generation.0,
            Self::Peer { request, .. } => *request,
        }
    }

    /// Returns a cluster-wide id of the client's connection. `generation` is this member's.
    pub(crate) fn connection(&self, generation: Generation) -> u64 {
        match self {
            Self::Client(id) => mix(generation.0 ^ mix(id.connection)),
            Self::Node(_) => generation.0,
            Self::Peer { connection, .. } => *connection,
        }
    }

    pub(crate) fn sender(&self) -> Sender {
        match self {
            Self::Client(id) => Sender::Connection(id.connection),
            Self::Node(_) => Sender::Node,
            Self::Peer { connection, .. } => Sender::Peer(*connection),
        }
    }
}
