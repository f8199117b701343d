//! Identifies the sender of a request, for routing its reply.

use mizuya_store::entries::mix;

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

/// The reply credit of a request whose reply must be sent whole, never in pieces. No memory is reserved for it.
pub(crate) const WHOLE_REPLY: u32 = u32::MAX;

/// Where a request came from, and so where its reply goes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Origin {
    /// A client of this node.
    Client(RequestId),
    /// Another member, which forwarded a command.
    Peer {
        name: MemberName,
        /// The id of the forwarded request.
        id: u64,
        /// The number of hops that the command has taken.
        hops: u8,
        /// The member asks whether it may keep the value in its near cache.
        wants_near_cache: bool,
        /// The member's reply credit: the bytes of the reply that it accepts without a `Fetch`, or `WHOLE_REPLY`.
        reply_credit: u32,
        /// Identifies the command. Unchanged when the command is resent.
        request: u64,
        /// The cluster-wide id of the client's connection.
        connection: u64,
        /// The connection's reads don't affect the eviction order (`CLIENT NO-TOUCH`).
        no_touch: bool,
    },
}

/// A sender whose requests keep their order (rule F2, order of commands).
#[derive(Clone, PartialEq, Eq, Hash)]
pub(crate) enum Sender {
    Connection(u64),
    /// A connection of another member.
    Peer(u64),
}

impl Origin {
    /// Returns a cluster-wide id of the command that is stable across resends. `generation` is this member's.
    pub(crate) fn request(&self, generation: Generation) -> u64 {
        match self {
            Self::Client(id) => mix(generation.0 ^ mix(id.connection ^ mix(id.request))),
            Self::Peer { request, .. } => *request,
        }
    }

    /// Returns a cluster-wide id of the client's connection. `generation` is this member's.
    pub(crate) fn connection(&self, generation: Generation) -> u64 {
        match self {
            Self::Client(id) => mix(generation.0 ^ mix(id.connection)),
            Self::Peer { connection, .. } => *connection,
        }
    }

    pub(crate) fn sender(&self) -> Sender {
        match self {
            Self::Client(id) => Sender::Connection(id.connection),
            Self::Peer { connection, .. } => Sender::Peer(*connection),
        }
    }
}
