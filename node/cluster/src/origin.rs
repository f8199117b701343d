//! Who sent a request, so that its reply finds the way back.

use mizuya_store::entries::mix;

use crate::membership::member::{Generation, MemberName};

/// Names a client's request. The server chooses it; here it is only handed back with the reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RequestId {
    pub connection: u64,
    /// Number of the request on its connection.
    pub request: u64,
    /// For a request that was split over partitions.
    pub part: u32,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Origin {
    /// A client of this node.
    Client(RequestId),
    /// Another member, which forwarded a command.
    Peer {
        name: MemberName,
        /// Of the forward.
        id: u64,
        /// How often the command was forwarded.
        hops: u8,
        /// The member asks whether it may mirror the value.
        mirrors: bool,
        /// Bytes of the reply that the member has room for.
        room: u32,
        /// Names the command, also if it is sent again.
        request: u64,
        /// Names the client's connection.
        connection: u64,
        /// Its reads don't count as uses.
        no_touch: bool,
    },
}

/// Whose requests keep their order (rule F2, order of commands).
#[derive(Clone, PartialEq, Eq, Hash)]
pub(crate) enum Sender {
    Connection(u64),
    /// A connection of another member.
    Peer(u64),
}

impl Origin {
    /// Names the command in the whole cluster, also if it is sent again. `generation`: of this member.
    pub(crate) fn request(&self, generation: Generation) -> u64 {
        match self {
            Self::Client(id) => mix(generation.0 ^ mix(id.connection ^ mix(id.request))),
            Self::Peer { request, .. } => *request,
        }
    }

    /// Names the client's connection in the whole cluster. `generation`: of this member.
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
