//! Delivers late replies, which had to wait for another member or a replica, to their connections.

use std::sync::atomic::{AtomicU64, Ordering};

use bytes::BytesMut;
use futures::channel::mpsc::UnboundedSender;
use hashbrown::HashMap;
use mizuya_cluster::{
    effects::{Effects, LongReply},
    protocol::origin::RequestId,
};
use mizuya_session::{LateReplies, LateReply};
use mizuya_store::resp::{Obstacle, Reply};
use parking_lot::RwLock;
use smallvec::smallvec;

use super::Engine;

/// Reassembles replies that another member buffers, for callers that need the complete reply.
#[derive(Default)]
pub struct ReplyAssembler {
    /// For each request, the bytes received so far and the total length.
    parts: HashMap<RequestId, (BytesMut, u64)>,
}

impl ReplyAssembler {
    /// Returns the complete reply once its last piece has arrived. Fetches a buffered reply when it is announced.
    pub fn receive(&mut self, engine: &Engine, request_id: RequestId, reply: LateReply) -> Option<Reply> {
        match reply {
            LateReply::Whole(reply) => {
                self.parts.remove(&request_id);
                Some(reply)
            }
            LateReply::Long(LongReply::Remote { id, bytes }) => {
                self.parts.insert(request_id, (BytesMut::with_capacity(bytes as usize), bytes));
                engine.fetch_reply(id, bytes);
                None
            }
            LateReply::Long(LongReply::Piece { bytes, .. }) => {
                let (received, length) = self.parts.get_mut(&request_id)?;
                received.extend_from_slice(&bytes);
                if (received.len() as u64) < *length {
                    return None;
                }
                let (received, _) = self.parts.remove(&request_id)?;
                Some(Reply::from_resp3(&received.freeze()).unwrap_or_else(|error| Reply::error(format!("ERR {error}"))))
            }
            LateReply::Close | LateReply::Wake => None,
            LateReply::Long(LongReply::Lost { .. }) => {
                self.parts.remove(&request_id);
                Some(Reply::not_executed(
                    Obstacle::Unavailable,
                    "the node that held the value is no longer reachable; try again",
                ))
            }
        }
    }
}

/// The channel for one connection's late replies. It is unbounded, because `MAX_IN_FLIGHT` already limits a
/// connection's unanswered requests, and so that an idle connection preallocates no capacity.
pub type ReplySender = UnboundedSender<LateReplies>;

/// Marks the numbers of in-process connections (`LocalClient`).
const INTERNAL: u64 = 1 << 63;

/// The open connections by number.
#[derive(Default)]
pub struct ReplyRouter {
    connections: RwLock<HashMap<u64, ReplySender>>,
    /// The most recently assigned connection number.
    last: AtomicU64,
    /// The number of open in-process connections.
    internal: AtomicU64,
}

impl ReplyRouter {
    /// Registers a connection and returns its number, which its [`RequestId`]s carry.
    pub fn open(&self, replies: ReplySender) -> u64 {
        let id = self.last.fetch_add(1, Ordering::Relaxed) + 1;
        self.connections.write().insert(id, replies);
        id
    }

    /// Registers an in-process connection like [`ReplyRouter::open`]. It doesn't count as a client connection.
    pub(super) fn open_internal(&self, replies: ReplySender) -> u64 {
        let id = (self.last.fetch_add(1, Ordering::Relaxed) + 1) | INTERNAL;
        self.internal.fetch_add(1, Ordering::Relaxed);
        self.connections.write().insert(id, replies);
        id
    }

    /// Forgets a connection. Replies for it are dropped from now on.
    pub fn close(&self, id: u64) {
        let closed = self.connections.write().remove(&id);
        if closed.is_some() && id & INTERNAL != 0 {
            self.internal.fetch_sub(1, Ordering::Relaxed);
        }
    }

    pub(super) fn signal(&self, id: u64, signal: LateReply) {
        if let Some(connection) = self.connections.read().get(&id) {
            // Fails only if the connection is already closing.
            let _ = connection.unbounded_send(smallvec![(RequestId { connection: id, request: 0, part: 0 }, signal)]);
        }
    }

    /// How many connections clients have open.
    pub fn connection_count(&self) -> u64 {
        (self.connections.read().len() as u64).saturating_sub(self.internal.load(Ordering::Relaxed))
    }

    /// Takes the replies out of `effects` and sends them to their connections. Returns the closed connections for which
    /// another member still buffers a reply.
    pub(super) fn deliver(&self, effects: &mut Effects) -> Vec<u64> {
        if effects.replies.is_empty() && effects.long_replies.is_empty() {
            return Vec::new();
        }
        let connections = self.connections.read();
        // Fails if the connection is closing, and so no longer needs the replies.
        let send = |connection: u64, replies: LateReplies| connections.get(&connection)?.unbounded_send(replies).ok();
        let mut replies = effects.replies.drain(..);
        while let Some(connection) = replies.as_slice().first().map(|(request_id, _)| request_id.connection) {
            let count = replies.as_slice().iter().take_while(|(id, _)| id.connection == connection).count();
            send(connection, replies.by_ref().take(count).map(|(id, reply)| (id, LateReply::Whole(reply))).collect());
        }
        let mut closed = Vec::new();
        for (request_id, reply) in effects.long_replies.drain(..) {
            if send(request_id.connection, smallvec![(request_id, LateReply::Long(reply))]).is_none() {
                closed.push(request_id.connection);
            }
        }
        closed
    }
}
