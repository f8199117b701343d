//! Delivers late replies, which had to wait for another member or a replica, to their connections.

use std::sync::atomic::{AtomicU64, Ordering};

use futures::channel::mpsc::UnboundedSender;
use hashbrown::HashMap;
use mizuya_cluster::{effects::Effects, protocol::origin::RequestId};
use mizuya_session::{LateReplies, LateReply};
use parking_lot::RwLock;
use smallvec::smallvec;

/// The channel for one connection's late replies. It is unbounded, because `MAX_IN_FLIGHT` already limits a
/// connection's unanswered requests, and so that an idle connection preallocates no capacity.
pub type ReplySender = UnboundedSender<LateReplies>;

/// The open connections by number.
#[derive(Default)]
pub struct ReplyRouter {
    connections: RwLock<HashMap<u64, ReplySender>>,
    /// The most recently assigned connection number.
    last: AtomicU64,
}

impl ReplyRouter {
    /// Registers a connection and returns its number, which its [`RequestId`]s carry.
    pub fn open(&self, replies: ReplySender) -> u64 {
        let id = self.last.fetch_add(1, Ordering::Relaxed) + 1;
        self.connections.write().insert(id, replies);
        id
    }

    /// Forgets a connection. Replies for it are dropped from now on.
    pub fn close(&self, id: u64) {
        self.connections.write().remove(&id);
    }

    pub(super) fn signal(&self, id: u64, signal: LateReply) {
        if let Some(connection) = self.connections.read().get(&id) {
            // Fails only if the connection is already closing.
            let _ = connection.unbounded_send(smallvec![(RequestId { connection: id, request: 0, part: 0 }, signal)]);
        }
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
