//! The forwards of this member that have no reply yet.
//!
//! A batch has one entry for all of its commands. When anything unusual happens to one of them, the command is
//! *unbatched*: it becomes an [`OpenForward`] like any other. So only ordinary replies need code that knows
//! about batches.

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;
use mizuya_store::{
    clock::Millis,
    commands::{
        command_table::{Command, CommandId},
        copy_request,
        request::Request,
    },
    partition::Partition,
};

use super::{
    later_commands::LaterCommands,
    long_replies::{RemoteReplies, ReplyCredits},
};
use crate::{
    membership::member::MemberName,
    protocol::{
        forward_batch::BatchedCommand,
        origin::{Origin, RequestId, RequestOptions, WHOLE_REPLY},
    },
    requests::{
        Envelope,
        near_cache::{ForwardedRead, NearCache},
    },
    topology::Routing,
};

#[derive(Default)]
pub(crate) struct Forwards {
    /// Ids count up from this number, the generation, so that replies to an earlier process match no forward.
    id_base: u64,
    pub(super) last_id: u64,
    pub(crate) open: BTreeMap<u64, OpenForward>,
    /// By the id of their first command.
    batches: BTreeMap<u64, OpenBatch>,
    /// Unanswered commands in `batches`.
    batched: usize,
    /// Long replies that other members buffer for this member.
    pub(crate) remote: RemoteReplies,
    pub(super) later_commands: LaterCommands,
    pub(crate) credits: ReplyCredits,
}

/// A single forward that is in flight.
pub(crate) struct OpenForward {
    pub(crate) request: Envelope,
    /// The member that the request was sent to: the primary, or a relay.
    pub(super) via: MemberName,
    pub(crate) deadline: Millis,
    /// Set for a read whose reply may enter the near cache.
    pub(crate) read: Option<ForwardedRead>,
    /// Bytes that are reserved for the reply.
    pub(crate) reply_credit: u32,
    /// The request has lost its arguments to free memory, and can't be repeated.
    pub(super) is_forgotten: bool,
}

/// Commands of one connection for one primary.
pub(crate) struct Commands {
    pub(crate) primary: MemberName,
    pub(crate) options: RequestOptions,
    /// As in [`ForwardBatch::commands`](crate::protocol::forward_batch::ForwardBatch::commands).
    pub(crate) encoded: Bytes,
    pub(crate) entries: Vec<CommandEntry>,
    /// [`Envelope::order`] of the first command.
    pub(crate) first_order: u64,
}

/// The sender's metadata for a batched command, so that routing its reply needs no decoding.
#[derive(Clone, Copy)]
pub(crate) struct CommandEntry {
    pub(crate) request_id: RequestId,
    pub(crate) command: &'static Command,
    pub(crate) partition: Partition,
    /// Where the command begins in [`Commands::encoded`].
    pub(super) offset: u32,
    /// The command was answered, or became a single forward.
    pub(super) has_left_batch: bool,
}

/// A batch that was sent to its primary, and still has unanswered commands.
pub(crate) struct OpenBatch {
    pub(crate) commands: Commands,
    /// The number of its first command among all forwards of this member, and the topology that chose the primary.
    /// `None` if the near cache is off.
    pub(super) near_cache: Option<(u64, Arc<Routing>)>,
    pub(crate) sent: Millis,
    pub(crate) deadline: Millis,
    /// Bytes that are reserved for each reply that can be fetched in pieces.
    pub(crate) reply_credit: u32,
    /// Commands that are still in the batch.
    pub(super) unanswered: usize,
}

/// Returns the reply credit of a command, if its batch has reserved `reply_credit` for each.
pub(crate) fn credit_for(command: &Command, reply_credit: u32) -> u32 {
    if command.has_plain_reply() { reply_credit } else { WHOLE_REPLY }
}

impl Commands {
    #[expect(clippy::expect_used, reason = "the batch was encoded here, with a command at this offset")]
    pub(super) fn decode(&self, index: usize) -> BatchedCommand<'_> {
        BatchedCommand::read(&mut &self.encoded[self.entries[index].offset as usize..]).expect("a whole command")
    }

    /// Copies a command out of the batch.
    pub(crate) fn envelope(&self, index: usize, now: Millis) -> Envelope {
        let CommandEntry { request_id, command, partition, .. } = &self.entries[index];
        let body = Request::Command(copy_request(command, &self.decode(index).args));
        let order = self.first_order + index as u64;
        let envelope = Envelope::new(Origin::Client(*request_id), *partition, Some(command), body, order, now);
        Envelope { options: self.options, accepts_long_reply: command.has_plain_reply(), ..envelope }
    }
}

impl OpenBatch {
    /// Returns a command's metadata for the near cache, or `None` if the near cache is off.
    pub(super) fn for_near_cache(&self, index: usize) -> Option<ForwardedRead> {
        let (first, routing) = self.near_cache.as_ref()?;
        let epoch = routing.topology.as_ref()?.assignment(self.commands.entries[index].partition).epoch;
        Some(ForwardedRead { number: first + index as u64, at: self.sent, epoch })
    }

    /// Invalidates the cached values that the commands may change.
    pub(super) fn invalidate_keys_in(&self, near_cache: &NearCache) {
        for (index, entry) in self.commands.entries.iter().enumerate() {
            let Some(sent) = self.for_near_cache(index) else { return };
            near_cache.command_forwarded(entry.command, entry.partition, &self.commands.decode(index).args, sent);
        }
    }

    /// Marks a command as no longer batched. Returns false if it was already removed, or if the batch has no such
    /// command.
    fn remove_from_batch(&mut self, index: usize) -> bool {
        let Some(entry) = self.commands.entries.get_mut(index).filter(|entry| !entry.has_left_batch) else {
            return false;
        };
        entry.has_left_batch = true;
        self.unanswered -= 1;
        true
    }

    fn unbatch(&mut self, index: usize) -> Option<OpenForward> {
        let entry = self.remove_from_batch(index).then(|| &self.commands.entries[index])?;
        Some(OpenForward {
            read: self.for_near_cache(index).filter(|_| entry.command.id == CommandId::Get),
            reply_credit: credit_for(entry.command, self.reply_credit),
            request: self.commands.envelope(index, self.sent),
            via: self.commands.primary.clone(),
            deadline: self.deadline,
            is_forgotten: false,
        })
    }
}

impl Forwards {
    /// Starts the ids at `generation`, because replies to an earlier generation may still be in flight and must match
    /// no id.
    pub(crate) fn new(generation: u64, total_credit: u64) -> Self {
        Self { id_base: generation, last_id: generation, credits: ReplyCredits::new(total_credit), ..Self::default() }
    }

    /// Returns the id for the next forward without reserving it. The caller updates `last_id` once the forward is sent.
    pub(super) fn next_id(&self) -> u64 {
        let id = self.last_id.wrapping_add(1);
        mutant!("numbers_of_forwards_are_reused", id, id % 4)
    }

    /// The number of commands that were sent since the start.
    pub(crate) fn sent(&self) -> u64 {
        self.last_id.wrapping_sub(self.id_base)
    }

    /// Returns the number of commands for which no outcome has arrived.
    pub(super) fn unanswered(&self) -> usize {
        self.open.len() + self.batched
    }

    /// Returns the number of unanswered commands, plus those whose replies other members buffer.
    pub(crate) fn count(&self) -> usize {
        self.unanswered() + self.remote.replies.len()
    }

    pub(super) fn check_invariants(&self) {
        if !cfg!(debug_assertions) {
            return;
        }
        let Self { batched, last_id, .. } = *self;
        let batches = self.batches.len();
        debug_assert!(batched >= batches, "rule F4: {batches} batches have {batched} unanswered commands");
        debug_assert!(batches > 0 || batched == 0, "rule F4: {batched} commands are in no batch");
        for id in self.open.keys().next_back().into_iter().chain(self.batches.keys().next_back()) {
            let is_used = id.wrapping_sub(self.id_base) <= self.sent();
            debug_assert!(is_used, "rule F1: forward {id} is in flight, and the ids continue after {last_id}");
        }
        let reserved = self.credits.reserved();
        debug_assert!(reserved >= 0, "rule M1: {reserved} bytes of reply credit are reserved");
        debug_assert!(reserved == 0 || self.unanswered() > 0, "rule M1: {reserved} bytes of reply credit have leaked");
    }

    /// Records a batch that was sent, and advances `last_id` to the id of its last command.
    pub(super) fn add_batch(&mut self, first_id: u64, batch: OpenBatch) {
        self.last_id = first_id.wrapping_add(batch.unanswered as u64 - 1);
        self.batched += batch.unanswered;
        let former = self.batches.insert(first_id, batch);
        debug_assert!(former.is_none(), "rule F1: two batches begin with the id {first_id}");
        self.check_invariants();
    }

    /// Removes a forward, whether it is in a batch or not, and releases its reply credit.
    pub(crate) fn remove(&mut self, id: u64) -> Option<OpenForward> {
        let open = self.open.remove(&id).or_else(|| self.unbatch(id))?;
        self.credits.release(open.reply_credit);
        self.check_invariants();
        Some(open)
    }

    fn unbatch(&mut self, id: u64) -> Option<OpenForward> {
        let (&first_id, batch) = self.batches.range_mut(..=id).next_back()?;
        let open = batch.unbatch(usize::try_from(id - first_id).ok()?)?;
        self.batched -= 1;
        if batch.unanswered == 0 {
            self.batches.remove(&first_id);
        }
        Some(open)
    }

    /// Removes the batched commands with these ids. Calls `each` for every id in order, with the batch and the
    /// command's index, or with `None` if the id belongs to no unanswered batched command. `may_hold` tells whether a
    /// partition's primary may be holding the reply to another read.
    pub(crate) fn remove_batched(
        &mut self,
        ids: impl Iterator<Item = u64>,
        may_hold: impl Fn(Partition) -> bool,
        mut each: impl FnMut(Option<(&OpenBatch, usize)>),
    ) {
        let mut ids = ids.peekable();
        while let Some(&id) = ids.peek() {
            let found = self.batches.range_mut(..=id).next_back();
            let found = found.filter(|(first_id, batch)| id - **first_id < batch.commands.entries.len() as u64);
            let Some((&first_id, batch)) = found else {
                ids.next();
                each(None);
                continue;
            };
            // Replies to one batch mostly follow each other, and then need one lookup.
            let length = batch.commands.entries.len() as u64;
            while let Some(id) = ids.next_if(|id| id.wrapping_sub(first_id) < length) {
                let index = id.wrapping_sub(first_id) as usize;
                let is_new = batch.remove_from_batch(index);
                if is_new {
                    self.batched -= 1;
                    let entry = &batch.commands.entries[index];
                    self.credits.release(credit_for(entry.command, batch.reply_credit));
                    if may_hold(entry.partition) {
                        self.later_commands.add(id, Origin::Client(entry.request_id).sender(), entry.partition);
                    }
                }
                each(is_new.then_some((batch, index)));
            }
            if batch.unanswered == 0 {
                self.batches.remove(&first_id);
            }
        }
        self.check_invariants();
    }

    /// Returns the unanswered forwards of a connection: the id of each, its receiver, and the arrival of its request.
    pub(crate) fn of_connection(&self, connection: u64) -> impl Iterator<Item = (u64, &MemberName, Millis)> {
        let single = self.open.iter().filter(move |(_, open)| open.request.is_of_client(connection));
        let batched = self.batches.iter().flat_map(move |(first_id, OpenBatch { commands, sent, .. })| {
            let entries = commands.entries.iter().take_while(move |entry| entry.request_id.connection == connection);
            let unanswered = entries.zip(0..).filter(|(entry, _)| !entry.has_left_batch);
            unanswered.map(|(_, index)| (first_id.wrapping_add(index), &commands.primary, *sent))
        });
        single.map(|(id, open)| (*id, &open.via, open.request.arrived)).chain(batched)
    }

    /// Frees the arguments of the [long](Request::is_long) writes. A replica may need that memory to receive their
    /// changes, without which they are never answered.
    pub(crate) fn forget_long_writes(&mut self) {
        for OpenForward { request, is_forgotten, .. } in self.open.values_mut() {
            if request.command.is_some() && request.is_plain_write() && request.body.is_long() {
                (request.body, *is_forgotten) = (Request::Command(Vec::new()), true);
            }
        }
    }

    /// Unbatches the unanswered commands that were sent to `peer`.
    pub(super) fn unbatch_sent_to(&mut self, peer: &MemberName) {
        let batches: Vec<_> = self.batches.extract_if(.., |_, batch| batch.commands.primary == *peer).collect();
        for (first_id, batch) in batches {
            self.unbatch_all(first_id, batch);
        }
    }

    /// Removes the forwards whose deadline has passed.
    pub(super) fn remove_late(&mut self, now: Millis) -> Vec<OpenForward> {
        while let Some(oldest) = self.batches.first_entry().filter(|oldest| now >= oldest.get().deadline) {
            let (first_id, batch) = oldest.remove_entry();
            self.unbatch_all(first_id, batch);
        }
        let mut late = Vec::new();
        while let Some((&id, _)) = self.open.first_key_value().filter(|(_, open)| now >= open.deadline) {
            late.extend(self.remove(id));
        }
        let oldest = [self.open.keys().next().copied(), self.batches.keys().next().copied()];
        self.later_commands.forget_before(oldest.into_iter().flatten().min().unwrap_or(u64::MAX));
        late
    }

    fn unbatch_all(&mut self, first_id: u64, mut batch: OpenBatch) {
        self.batched -= batch.unanswered;
        for index in 0..batch.commands.entries.len() {
            if let Some(open) = batch.unbatch(index) {
                self.open.insert(first_id.wrapping_add(index as u64), open);
            }
        }
        debug_assert!(batch.unanswered == 0, "rule F4: batch {first_id} loses {} commands", batch.unanswered);
    }
}
