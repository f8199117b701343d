//! Replies of other members that are longer than their reply credit (rule M1, long replies).
//!
//! A member that forwards a command reserves memory for the reply and sends the amount as *reply credit*. If the reply
//! is longer, the primary buffers it and sends only its length. The server then fetches it piece by piece, as fast as
//! its client reads. So a client that requests large values and reads slowly costs its own member no memory, and blocks
//! no other client.
//!
//! A primary under memory pressure drops its buffered replies and sends an error instead. A client that has received
//! a part of a value is disconnected.
//!
//! ```text
//! client ── GET ──▶ member ── Forward, credit 16 KiB ▶ primary   executes, and buffers 1 MiB
//!                          ◀── Buffered, 1 MiB ──────
//!                          ── Fetch 256 KiB ────────▶
//! client ◀─ 128 KiB ─      ◀── Piece, Piece ─────────           … until all is fetched
//! ```

use std::collections::BTreeMap;

use bytes::Bytes;
use mizuya_store::{
    clock::Millis,
    commands::Access,
    resp::{Obstacle, Reply},
};

use super::FORWARD_TIMEOUT;
use crate::{
    call::Shared,
    effects::{Effects, LongReply},
    membership::member::MemberName,
    protocol::{
        message::Message,
        origin::{RequestId, WHOLE_REPLY},
    },
};

/// Bounds of the credit for one reply.
pub(crate) const LEAST_CREDIT: u32 = 1 << 10;
const MOST_CREDIT: i64 = 64 << 10;
/// A reply gets the remaining credit divided by this, so that later replies get some too.
const SHARE: i64 = 1024;

/// Memory that is reserved for replies which other members send without a fetch.
#[derive(Default)]
pub(crate) struct ReplyCredits {
    capacity: i64,
    /// Exceeds the capacity under load, because each reply gets a minimum credit.
    reserved: i64,
}

impl ReplyCredits {
    pub(crate) fn new(bytes: u64) -> Self {
        Self { capacity: i64::try_from(bytes).unwrap_or(i64::MAX), reserved: 0 }
    }

    pub(crate) fn capacity(&self) -> u64 {
        self.capacity.unsigned_abs()
    }

    pub(super) fn reserved(&self) -> i64 {
        self.reserved
    }

    /// Changes the capacity, and keeps the reservations.
    pub(crate) fn set_capacity(&mut self, bytes: u64) {
        *self = Self { reserved: self.reserved, ..Self::new(bytes) };
    }

    /// Reserves the same number of bytes for each of `replies`, and returns that number.
    pub(crate) fn reserve(&mut self, replies: usize) -> u32 {
        let least = self.capacity.min(LEAST_CREDIT.into());
        let credit = ((self.capacity - self.reserved) / SHARE).clamp(least, MOST_CREDIT);
        self.reserved += credit * replies as i64;
        credit as u32
    }

    pub(super) fn release(&mut self, credit: u32) {
        if credit != WHOLE_REPLY {
            self.reserved -= i64::from(credit);
        }
    }
}

/// A long reply that another member buffers for a client of this member.
pub(crate) struct RemoteReply {
    pub(crate) request_id: RequestId,
    pub(crate) access: Access,
    pub(super) via: MemberName,
    /// Bytes that have not arrived.
    pub(crate) rest: u64,
    /// The client may have received a part of the reply.
    is_begun: bool,
    /// Bytes that were requested and have not arrived.
    under_way: u64,
    /// The first tick since a request or the last piece, while bytes are under way.
    silent_since: Option<Millis>,
}

impl RemoteReply {
    pub(super) fn new(request_id: RequestId, access: Access, via: MemberName, bytes: u64) -> Self {
        Self { request_id, access, via, rest: bytes, is_begun: false, under_way: 0, silent_since: None }
    }

    /// Ends the request with `error`, which promises that it had no effect. A write gets `OUTCOMEUNKNOWN` instead.
    pub(super) fn fail(self, id: u64, error: Reply, effects: &mut Effects) {
        let error = match self.access {
            Access::Read => error,
            Access::Write => Reply::outcome_unknown("the node that held the reply has dropped it, or is unreachable"),
        };
        if self.is_begun && !mutant!("error_follows_the_first_piece_of_a_reply") {
            effects.long_replies.push((self.request_id, LongReply::Lost { id, error }));
        } else {
            effects.replies.push((self.request_id, error));
        }
    }
}

/// All remote replies, by the id of their forward.
#[derive(Default)]
pub(crate) struct RemoteReplies {
    pub(super) replies: BTreeMap<u64, RemoteReply>,
}

impl RemoteReplies {
    /// Fails the replies of a member that has failed. Their reads are not retried, because their connections have gone
    /// on (rule F2, order of commands).
    pub(super) fn lose(&mut self, peer: &MemberName, shared: &Shared, effects: &mut Effects) {
        for (id, reply) in self.replies.extract_if(.., |_, reply| reply.via == *peer) {
            shared.outboxes.send(peer, Message::ReadReply { id, bytes: 0 }, effects);
            let reason = "the node that held the reply is unreachable; try again";
            reply.fail(id, Reply::not_executed(Obstacle::Unavailable, reason), effects);
        }
    }

    /// Fails the replies of a member that has left a fetch unanswered for as long as a forward may take. Without a
    /// quorum, a paused member is never declared down.
    pub(super) fn give_up_late(&mut self, now: Millis, shared: &Shared, effects: &mut Effects) {
        let late = self.replies.values_mut().filter(|reply| reply.under_way > 0).find_map(|reply| {
            (now >= *reply.silent_since.get_or_insert(now) + FORWARD_TIMEOUT).then(|| reply.via.clone())
        });
        if let Some(peer) = late.filter(|_| !mutant!("fetch_waits_for_a_paused_member")) {
            self.lose(&peer, shared, effects);
        }
    }

    pub(crate) fn receive_piece(&mut self, id: u64, bytes: Bytes, effects: &mut Effects) {
        let Some(reply) = self.replies.get_mut(&id) else { return };
        reply.is_begun = true;
        reply.silent_since = None;
        reply.under_way = reply.under_way.saturating_sub(bytes.len() as u64);
        reply.rest = reply.rest.saturating_sub(bytes.len() as u64);
        let request_id = reply.request_id;
        let is_last = reply.rest == 0;
        if is_last {
            self.replies.remove(&id);
        }
        effects.long_replies.push((request_id, LongReply::Piece { id, bytes }));
    }

    /// Requests the next `bytes` of a reply. With 0, the rest of the reply is discarded.
    pub(crate) fn fetch(&mut self, id: u64, bytes: u64, shared: &Shared, effects: &mut Effects) {
        if let Some(reply) = self.replies.get_mut(&id) {
            reply.under_way = reply.under_way.saturating_add(bytes);
            shared.outboxes.send(&reply.via, Message::ReadReply { id, bytes }, effects);
        }
        if bytes == 0 {
            self.replies.remove(&id);
        }
    }

    /// Discards the replies for a closed connection, here and on the members that buffer them.
    pub(crate) fn discard_for(&mut self, connection: u64, shared: &Shared, effects: &mut Effects) {
        let is_closed = |_: &u64, reply: &mut RemoteReply| reply.request_id.connection == connection;
        for (id, reply) in self.replies.extract_if(.., is_closed) {
            shared.outboxes.send(&reply.via, Message::ReadReply { id, bytes: 0 }, effects);
        }
    }
}
