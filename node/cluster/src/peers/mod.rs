//! Outgoing messages for other members.
//!
//! The server pulls: it asks for a frame's worth of messages whenever a stream is ready. Control messages and commands
//! wait in the peer's [`Outbox`]. Changes don't: the send queue only marks the partitions that have changes, and the
//! message is built on demand. So the partition's log is the only buffer, and batching costs nothing.

pub(crate) mod limit_notices;
pub(crate) mod outbox;
pub mod pacing;
pub(crate) mod relays;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use bytes::Buf;
use mizuya_store::{
    clock::Clock,
    commands::{MAX_VALUE_BYTES, transaction::MAX_PROCESSED_BYTES},
    partition::Partition,
    resp::{OutputBuffer, Reply},
};
use parking_lot::{Mutex, RwLock};
use smallvec::SmallVec;

use self::{limit_notices::LimitNotices, outbox::Outbox, pacing::Floor, relays::Relays};
use crate::{
    budget::headroom::Shedding,
    effects::Effects,
    membership::member::MemberName,
    protocol::{
        forward_batch::{FULL_BATCH_BYTES, ReplyBatchWriter},
        message::{Forwarded, Message, Path, Relayed},
        origin::{Origin, WHOLE_REPLY},
        replication::Confirms,
    },
    replica::{PartitionCopy, ReadyReply, errors::overloaded},
};

/// Maximum size of a reply that is not sent in pieces. It must fit into a frame.
const MAX_WHOLE_REPLY: usize = MAX_VALUE_BYTES + MAX_PROCESSED_BYTES + (64 << 10);

/// The outboxes of all other members.
pub(crate) struct Outboxes {
    partitions: u16,
    by_peer: RwLock<BTreeMap<MemberName, Arc<Outbox>>>,
    /// Locked after an outbox.
    pub(crate) floor: Mutex<Floor>,
    /// No other lock is taken while this one is held.
    pub(crate) relays: Mutex<Relays>,
    pub(crate) limit_notices: LimitNotices,
    /// Whether any outbox may have a relayed path. Without one, senders need no lock to find that out.
    uses_relays: AtomicBool,
}

impl Outboxes {
    pub(crate) fn new(partitions: u16, min_transfer_rate: u64) -> Self {
        Self {
            partitions,
            by_peer: RwLock::default(),
            floor: Mutex::new(Floor::new(min_transfer_rate)),
            relays: Mutex::default(),
            limit_notices: LimitNotices::default(),
            uses_relays: AtomicBool::new(false),
        }
    }

    /// Returns a peer's outbox, and creates a closed one on first use.
    pub(crate) fn outbox(&self, peer: &MemberName) -> Arc<Outbox> {
        if let Some(outbox) = self.by_peer.read().get(peer) {
            return outbox.clone();
        }
        let mut by_peer = self.by_peer.write();
        // Outboxes are never removed.
        let number = by_peer.len() as u32 + 1;
        by_peer.entry(peer.clone()).or_insert_with(|| Arc::new(Outbox::new(number, self.partitions))).clone()
    }

    /// Returns all peers that have an outbox, whether or not their stream is open.
    pub(crate) fn names(&self) -> Vec<MemberName> {
        self.by_peer.read().keys().cloned().collect()
    }

    /// Returns the peers that have streams in both directions.
    pub(crate) fn connected(&self) -> BTreeSet<MemberName> {
        self.by_peer.read().iter().filter(|(_, outbox)| outbox.is_connected()).map(|(name, _)| name.clone()).collect()
    }

    /// Like [`Outbox::is_connected`], but creates no outbox.
    pub(crate) fn is_connected(&self, peer: &MemberName) -> bool {
        self.by_peer.read().get(peer).is_some_and(|outbox| outbox.is_connected())
    }

    /// Lets relays replace the missing streams to the `due` peers, and closes the other relayed outboxes.
    pub(crate) fn use_relays(&self, due: &BTreeSet<MemberName>) {
        if self.uses_relays.swap(!due.is_empty(), Ordering::Relaxed) || !due.is_empty() {
            for name in self.names().iter().chain(due) {
                self.outbox(name).set_relayed(due.contains(name));
            }
        }
    }

    /// Returns the peers whose messages travel through `relay`.
    #[inline]
    pub(crate) fn behind(&self, relay: &MemberName) -> Vec<MemberName> {
        if !self.uses_relays.load(Ordering::Relaxed) {
            return Vec::new();
        }
        let mut behind: Vec<_> = self.relays.lock().behind(relay).cloned().collect();
        behind.retain(|name| self.outbox(name).path() == Some(Path::Relayed));
        behind
    }

    /// Adds the relays of the woken peers, whose streams carry the messages.
    #[inline]
    pub(crate) fn wake_relays(&self, effects: &mut Effects) {
        if self.uses_relays.load(Ordering::Relaxed) {
            let relays = self.relays.lock();
            for woken in [&mut effects.wake, &mut effects.wake_control] {
                let also: Vec<_> = woken.iter().filter_map(|peer| relays.relay_to(peer)).cloned().collect();
                woken.extend(also);
            }
        }
    }

    /// Passes on another member's message, or drops it if no stream to its receiver is open.
    pub(crate) fn pass_on(&self, relayed: Box<Relayed>, effects: &mut Effects) {
        let to = relayed.to.clone();
        let lane = relayed.message.lane();
        if self.by_peer.read().get(&to).is_some_and(|outbox| outbox.push_relayed(relayed)) {
            effects.wake_lane(&to, lane);
        }
    }

    /// Whether any message other than a control message waits to be sent, or a reply to be fetched.
    pub(crate) fn have_unsent_messages(&self) -> bool {
        self.by_peer.read().values().any(|outbox| outbox.has_unsent_messages())
    }

    pub(crate) fn have_buffered_replies(&self) -> bool {
        self.by_peer.read().values().any(|outbox| outbox.has_buffered_replies())
    }

    /// Queues a message, or drops it if there is no path to the peer. Senders that need a reply retry.
    pub(crate) fn send(&self, to: &MemberName, message: Message, effects: &mut Effects) {
        let lane = message.lane();
        if self.outbox(to).push(message) {
            effects.wake_lane(to, lane);
        }
    }

    /// Marks the partition as having something to send to a peer.
    pub(crate) fn schedule_send(&self, to: &MemberName, partition: Partition, effects: &mut Effects) {
        if self.outbox(to).send_queue().add(partition) {
            effects.wake_peer(to);
        }
    }

    /// Schedules a primary's changes for all its replicas, and sends due events.
    pub(crate) fn schedule_replication(&self, copy: &mut PartitionCopy, effects: &mut Effects) {
        copy.schedule_appends(|name| self.outbox(name).send_queue().clone(), effects);
        copy.release_events(effects);
    }

    /// Sends each reply to its own origin. Short replies for the same peer are batched into one message.
    pub(crate) fn reply_all(&self, due: Vec<ReadyReply>, effects: &mut Effects) {
        // Each outbox is locked once.
        let mut batches: SmallVec<(MemberName, ReplyBatchWriter), 4> = SmallVec::new();
        let earlier = effects.replies.len();
        for (origin, reply) in due {
            if let Origin::Peer { name, id, reply_credit, .. } = &origin {
                let index = batches.iter().position(|(peer, _)| peer == name).unwrap_or_else(|| {
                    batches.push((name.clone(), ReplyBatchWriter::default()));
                    batches.len() - 1
                });
                let replies = &mut batches[index].1;
                if replies.len() >= FULL_BATCH_BYTES {
                    self.send_replies(name, std::mem::take(replies), effects);
                }
                if replies.push(*id, &reply, *reply_credit) {
                    continue;
                }
            }
            self.reply(origin, reply, 0, effects);
        }
        for (peer, replies) in batches {
            self.send_replies(&peer, replies, effects);
        }
        // Replicas confirm by partition, and a connection takes its replies faster together.
        effects.replies[earlier..].sort_by_key(|(id, _)| id.connection);
    }

    /// Drops the replies if no stream to the peer is open.
    pub(crate) fn send_replies(&self, to: &MemberName, replies: ReplyBatchWriter, effects: &mut Effects) {
        if !replies.is_empty() && self.outbox(to).push_replies(replies) {
            effects.wake_peer(to);
        }
    }

    /// Sends a reply to a client or peer. The peer may keep the value in its near cache for `near_cache_ms`
    /// milliseconds (rule C4, near cache).
    pub(crate) fn reply(&self, origin: Origin, reply: Reply, near_cache_ms: u64, effects: &mut Effects) {
        match origin {
            Origin::Client(request_id) => effects.replies.push((request_id, reply)),
            Origin::Node(slot) => effects.replies.extend(slot.fill(reply).map(|task| (task, Reply::OK))),
            Origin::Peer { reply_credit: WHOLE_REPLY, .. } if reply.size_hint() > MAX_WHOLE_REPLY => {
                let error = Reply::error(
                    "ERR executed, but the reply is too long; read large collections with HSCAN, SSCAN or ranges",
                );
                self.reply(origin, error, 0, effects);
            }
            // The client's node must see an error's outcome, and passes a long reply on without decoding it.
            Origin::Peer { name, id, reply_credit, .. }
                if reply.size_hint() <= reply_credit as usize
                    || reply.is_error() && reply.command_error().is_none() =>
            {
                let outcome = Forwarded::Reply { bytes: reply.to_resp3(), near_cache_ms };
                self.send(&name, Message::Forwarded { id, outcome }, effects);
            }
            Origin::Peer { .. } => {
                let mut encoded = OutputBuffer::for_peer(0);
                reply.encode_for_peer(&mut encoded);
                self.reply_encoded(origin, encoded, near_cache_ms, effects);
            }
        }
    }

    /// Sends a peer a reply that is already encoded for [`Reply::from_resp3`]. A reply that exceeds the reply credit is
    /// buffered until the peer fetches it (rule M1, long replies).
    pub(crate) fn reply_encoded(&self, origin: Origin, reply: OutputBuffer, near_cache_ms: u64, effects: &mut Effects) {
        let Origin::Peer { name, id, reply_credit, connection, .. } = origin else { return };
        if reply.remaining() <= reply_credit as usize || mutant!("long_replies_are_pushed") {
            let outcome = Forwarded::Reply { bytes: reply.into_bytes(), near_cache_ms };
            return self.send(&name, Message::Forwarded { id, outcome }, effects);
        }
        effects.work += reply.copied_bytes();
        if self.outbox(&name).buffer_reply(id, connection, reply) {
            effects.wake_peer(&name);
        }
    }

    /// Whether a peer has yet to fetch an earlier reply for the same client.
    #[cold]
    pub(crate) fn awaits_fetch(&self, origin: &Origin) -> bool {
        let Origin::Peer { name, id, connection, .. } = origin else { return false };
        self.outbox(name).has_earlier_reply(*id, *connection) && !mutant!("unread_replies_exceed_the_room")
    }

    /// Handles a peer's request for the next `bytes` of a buffered reply.
    pub(crate) fn fetch(&self, by: &MemberName, id: u64, bytes: u64, effects: &mut Effects) {
        if self.outbox(by).fetch(id, bytes) {
            effects.wake_peer(by);
        }
    }

    pub(crate) fn buffered_bytes(&self) -> usize {
        self.by_peer.read().values().map(|outbox| outbox.buffered_bytes()).sum()
    }

    /// Frees memory under pressure, down to `most` bytes for all peers together: see [`Outbox::drop_buffered_replies`].
    pub(crate) fn drop_buffered_replies(&self, shedding: Shedding, most: u64, effects: &mut Effects) {
        let instead = overloaded().to_resp3();
        let outboxes = self.by_peer.read();
        let peers = outboxes.values().filter(|outbox| outbox.has_buffered_replies()).count() as u64;
        let most = most / peers.max(1);
        for (name, outbox) in outboxes.iter() {
            if outbox.drop_buffered_replies(shedding, most, &instead) {
                effects.wake_peer(name);
            }
        }
    }

    /// Call this in each tick while this member is at its memory limit.
    pub(crate) fn announce_limit(&self, clock: Clock, effects: &mut Effects) {
        if self.limit_notices.take_due(clock.now) {
            self.names().iter().for_each(|name| self.send(name, Message::Confirms(Confirms::AT_LIMIT), effects));
        }
    }

    /// Times out lost chunks, and wakes the streams that may send chunks.
    pub(crate) fn tick(&self, clock: Clock, effects: &mut Effects) {
        let outboxes = self.by_peer.read();
        outboxes.values().for_each(|outbox| outbox.mark_stalled_readers(clock.now));
        let waits = outboxes.iter().filter(|(_, outbox)| {
            outbox.pace(|pace| pace.tick(clock.now));
            outbox.is_building_copies()
        });
        waits.for_each(|(name, _)| effects.wake_peer(name));
    }
}
