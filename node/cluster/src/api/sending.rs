//! Fills a frame for a peer: messages from its outbox, and the changes and confirmations of the partitions in its send
//! queue.

use mizuya_store::clock::Clock;

use super::PeersApi;
use crate::{
    call::Shared,
    membership::member::MemberName,
    peers::pacing::Frame,
    protocol::message::{Message, Path, Relayed},
    replica::{FrameLimit, Outgoing},
};

impl PeersApi<'_> {
    /// Takes the heartbeats, leases and votes for a peer and for the peers to which it relays. They have their own
    /// stream (rule T13, heartbeats first).
    pub fn take_control_messages(self, peer: &MemberName) -> Vec<Message> {
        let shared = &self.node.shared;
        let mut messages = shared.outboxes.outbox(peer).take_control(Path::Direct);
        for to in shared.outboxes.behind(peer) {
            messages.extend(wrap(shared, &to, shared.outboxes.outbox(&to).take_control(Path::Relayed)));
        }
        messages
    }

    /// Takes about `max_bytes` of messages for a peer and for the peers to which it relays, in equal shares.
    /// The result is empty if there is nothing to send.
    pub fn take_messages(self, peer: &MemberName, max_bytes: usize, clock: Clock) -> Vec<Message> {
        let shared = &self.node.shared;
        let behind = shared.outboxes.behind(peer);
        let share = max_bytes.div_ceil(1 + behind.len());
        let mut messages = take_for(shared, peer, Path::Direct, share, clock);
        for to in behind {
            messages.extend(wrap(shared, &to, take_for(shared, &to, Path::Relayed, share, clock)));
        }
        messages
    }
}

fn wrap(shared: &Shared, to: &MemberName, messages: Vec<Message>) -> impl Iterator<Item = Message> {
    let own = &shared.config.identity;
    let relayed = |message| Relayed { from: own.name.clone(), generation: own.generation, to: to.clone(), message };
    messages.into_iter().map(relayed).map(Box::new).map(Message::Relayed)
}

/// Takes about `max_bytes` of messages for a peer, or none if nothing is ready. Live changes, commands and all other
/// messages take priority over full syncs, which get at most one chunk per call: cold entries may be slow to read, and
/// the sender can yield the core between two chunks.
fn take_for(shared: &Shared, peer: &MemberName, path: Path, max_bytes: usize, clock: Clock) -> Vec<Message> {
    let partitions = &shared.partitions;
    let outbox = shared.outboxes.outbox(peer);
    let changes_first = outbox.changes_first();
    // Events get half of a frame at most, so that a flood of them delays no other messages (rule E5, queues of events).
    let events = partitions.events.take_messages(peer, max_bytes / 2, &shared.view);
    let mut bytes: usize = events.iter().map(Message::weight).sum();
    let max_bytes = max_bytes.max(bytes + max_bytes / 2);
    let (mut messages, taken) = if changes_first { (Vec::new(), 0) } else { outbox.take(path, max_bytes - bytes) };
    bytes += taken;
    messages.extend(events);
    let mut live = Outgoing::for_partitions(outbox.send_queue().len(), max_bytes);
    while bytes + live.weight() < max_bytes {
        let Some(partition) = outbox.send_queue().take() else { break };
        let limit = FrameLimit { bytes: max_bytes - bytes - live.weight(), chunk: None };
        let unsent = partitions.lock(partition).messages_for(peer, limit, clock.now, &mut live);
        if unsent.entries {
            outbox.build(partition);
        }
        if unsent.changes {
            outbox.send_queue().add(partition);
        }
    }
    bytes += live.weight();
    outbox.introduce(live.dictionaries(), &mut messages);
    messages.extend(live.into_messages(clock.now));
    if changes_first && bytes < max_bytes {
        let (others, others_bytes) = outbox.take(path, max_bytes - bytes);
        messages.extend(others);
        bytes += others_bytes;
    }
    let frame = if bytes >= max_bytes { Frame::Full } else { Frame::HasSpace };
    outbox.frame_taken(frame);
    let floor = &shared.outboxes.floor;
    if let Some((partition, chunk_bytes)) = outbox.next_building(frame, floor, clock.now) {
        let limit = FrameLimit { bytes: max_bytes, chunk: Some(chunk_bytes.min(max_bytes)) };
        let mut chunk = Outgoing::default();
        let unsent = partitions.lock(partition).messages_for(peer, limit, clock.now, &mut chunk);
        if unsent.changes {
            outbox.send_queue().add(partition);
        }
        let sent = chunk.weight();
        outbox.introduce(chunk.dictionaries(), &mut messages);
        messages.extend(chunk.into_messages(clock.now));
        if let Some(Message::Chunk(chunk)) = messages.last() {
            outbox.pace(|pace| pace.weigh(chunk.entries.len(), sent));
        }
        if unsent.entries {
            outbox.pace(|pace| pace.sent(partition, sent, &mut floor.lock(), clock.now));
        }
    }
    messages
}
