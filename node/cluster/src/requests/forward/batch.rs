//! Forwards a connection's pipelined commands in one message per primary (rule F4, batches).
//!
//! Commands are collected first. [`Requests::send_forwards`](crate::requests::Requests::send_forwards) sends the
//! batches after the last command that was read, and before any other request is forwarded or queued for their
//! partitions. So nothing overtakes a collected command. No timer delays a batch.

use std::sync::Arc;

use super::{
    FORWARD_TIMEOUT, Forwarder, MAX_FORWARDS,
    table::{CommandEntry, Commands, OpenBatch},
};
use crate::{
    call::Shared,
    effects::Effects,
    membership::member::{MemberId, MemberName},
    protocol::{
        forward_batch::{CommandWriter, FULL_BATCH_BYTES, ForwardBatch, fits_in_batch},
        message::Message,
        origin::{Origin, RequestId, RequestOptions},
    },
    requests::{BatchContext, RoutedCommand},
    topology::Routing,
};

/// Maximum number of commands in a batch. The forward table stays locked while they are registered.
const MAX_COMMANDS: usize = 256;

/// The commands that are collected and not sent yet.
#[derive(Default)]
pub(crate) struct UnsentBatches {
    /// Oldest first. Only the last one for a primary takes more commands.
    pub(crate) batches: Vec<UnsentBatch>,
    /// How many commands or parts the connection is submitting, for all members together.
    pub(crate) expected: usize,
}

impl UnsentBatches {
    /// Adds a client's command to the batch for its primary. Returns `None` if the command must be forwarded
    /// individually.
    pub(crate) fn add(
        &mut self,
        routing: &Routing,
        request_id: RequestId,
        routed: RoutedCommand<'_>,
        shared: &Shared,
    ) -> Option<()> {
        let RoutedCommand { command, partition, options, args, .. } = routed;
        let primary = *routing.primaries.get(partition.index())?;
        let member = primary.filter(|_| primary != routing.me && fits_in_batch(args))?;
        let session = Session { connection: request_id.connection, options };
        let last = self.batches.iter().rposition(|unsent| unsent.member == member);
        let usable = last.filter(|index| self.batches[*index].session == session && !self.batches[*index].is_full());
        if usable.is_none() {
            let topology = routing.topology.as_ref()?;
            let primary = topology.member(member).filter(|member| member.state.is_live())?.name.clone();
            // Twice a member's share, because growing would copy the batch.
            let commands = (2 * self.expected / topology.members.len()).clamp(1, MAX_COMMANDS);
            let encoded = CommandWriter::expecting(commands, args);
            let entries = Vec::with_capacity(commands);
            self.batches.push(UnsentBatch { member, primary, session, encoded, entries });
        }
        let index = usable.unwrap_or(self.batches.len() - 1);
        let UnsentBatch { encoded, entries, .. } = &mut self.batches[index];
        let offset = encoded.len() as u32;
        entries.push(CommandEntry { request_id, command, partition, offset, has_left_batch: false });
        encoded.push(partition, Origin::Client(request_id).request(shared.config.identity.generation), args);
        Some(())
    }
}

/// Commands that are collected for one primary.
pub(crate) struct UnsentBatch {
    /// The id of the member that `primary` names, by which a command finds its batch.
    member: MemberId,
    primary: MemberName,
    session: Session,
    encoded: CommandWriter,
    entries: Vec<CommandEntry>,
}

/// The state of a connection that all commands of a batch share.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Session {
    connection: u64,
    options: RequestOptions,
}

impl UnsentBatch {
    fn is_full(&self) -> bool {
        self.entries.len() >= MAX_COMMANDS || self.encoded.len() >= FULL_BATCH_BYTES
    }

    pub(crate) fn len(&self) -> usize {
        self.entries.len()
    }

    /// Queues the batch in the primary's outbox, and records its commands as in flight. Returns them as `Err` if any of
    /// them can't go directly to the primary now. `first_order` is the `Envelope::order` of the first command, by which
    /// it regains its position if it has to be queued.
    pub(crate) fn send(
        self,
        first_order: u64,
        forwarder: &Forwarder<'_>,
        batch: &BatchContext,
        shared: &Shared,
        effects: &mut Effects,
    ) -> Result<(), Commands> {
        let Self { primary, session, encoded, entries, .. } = self;
        let commands = Commands { primary, options: session.options, encoded: encoded.finish(), entries, first_order };
        let Commands { primary, entries, encoded, .. } = &commands;
        debug_assert!((1..=MAX_COMMANDS).contains(&entries.len()), "rule F4: a batch has {} commands", entries.len());
        let outbox = shared.outboxes.outbox(primary);
        let mut forwards = forwarder.forwards.lock();
        let is_clear = |entry: &CommandEntry| {
            forwarder.queues.is_clear_for(entry.partition, &outbox) || mutant!("batch_overtakes_waiting_commands")
        };
        if forwards.unanswered() + entries.len() > MAX_FORWARDS
            || shared.view.routing().epoch != batch.epoch()
            || !entries.iter().all(is_clear)
        {
            return Err(commands);
        }
        let first_id = forwards.next_id();
        let with_credit = entries.iter().filter(|entry| entry.command.has_plain_reply()).count();
        let reply_credit = forwards.credits.reserve(with_credit);
        let message = Message::ForwardBatch(ForwardBatch {
            first_id,
            epoch: batch.epoch(),
            options: session.options,
            reply_credit,
            connection: Origin::Client(entries[0].request_id).connection(shared.config.identity.generation),
            token: forwarder.fences.own_token(),
            commands: encoded.clone(),
        });
        let open = OpenBatch {
            unanswered: entries.len(),
            commands,
            near_cache: forwarder.near_cache.is_on().then(|| (forwards.sent() + 1, Arc::clone(&batch.routing))),
            sent: batch.clock.now,
            deadline: batch.clock + FORWARD_TIMEOUT,
            reply_credit,
        };
        // Before the batch is sent, so that no client sees the effect of a write and then an older value in the near
        // cache.
        open.invalidate_keys_in(forwarder.near_cache);
        // Under the lock, so that commands leave in the order of their ids.
        if !outbox.push_request(message) {
            (0..with_credit).for_each(|_| forwards.credits.release(reply_credit));
            return Err(open.commands);
        }
        effects.wake_peer(&open.commands.primary);
        forwarder.register_in_flight(&open.commands, first_id, &outbox, &mut forwards);
        forwards.add_batch(first_id, open);
        Ok(())
    }
}
