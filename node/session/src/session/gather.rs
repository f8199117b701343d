//! Answers an `MGET` or a pipeline of reads with one request for each member (rule F6, gathered reads).
//!
//! The connection has nothing else in flight, and later commands wait. So if the gather fails, its commands can be
//! repeated one by one, and nothing has overtaken them.

use std::time::Duration;

use bytes::Bytes;
use mizuya_cluster::{
    MIN_PREFETCH_BATCH,
    multi::Output,
    protocol::origin::{RequestId, RequestOptions},
};
use mizuya_settings::Isolation;
use mizuya_store::{
    clock::Millis,
    commands::{MAX_KEYS_AT_ONCE, command_table::CommandId},
    mutant,
    resp::ValueWriter,
};
use smallvec::SmallVec;

use super::{
    Session,
    parsing::CommandGroup,
    waits::{OF_TASK, Reads, Wait},
};
use crate::backend::Batch;

/// Marks the requests of a gather. The other bits are its number, so that a late reply reaches no task or other gather.
pub(super) const OF_GATHER: u64 = OF_TASK | 1 << 62;
/// The longest time for which a paused member delays the keys of other members, and later commands. It is shorter than
/// [`LATE_AFTER`](mizuya_cluster::LATE_AFTER).
const GATHER_TIMEOUT: Duration = Duration::from_millis(200);

impl Session {
    /// Starts a group of reads as a gather. Returns false, and starts no command, if they take the general way.
    pub(super) fn try_gather(&mut self, batch: &mut Batch, group: &CommandGroup<'_>) -> bool {
        let requests = self.port.backend.node().requests();
        let is_idle = self.outbox.queue.is_empty() || mutant!("gather_overtakes_earlier_commands");
        if !(MIN_PREFETCH_BATCH..=MAX_KEYS_AT_ONCE).contains(&(group.args.len() - group.commands.len()))
            || !is_idle
            || self.is_special(batch)
            || self.request_options() != RequestOptions::default()
            || self.port.backend.node().task_resources().isolation() == Isolation::Strict
                && !mutant!("strict_reads_are_gathered")
        {
            return false;
        }
        let commands = || group.commands.iter().filter_map(|parsed| group.resolve(parsed));
        let mut keys = SmallVec::<&[u8], 64>::new();
        commands().for_each(|(_, args)| keys.extend(&args[1..]));
        self.gathers = self.gathers.wrapping_add(1);
        let id = RequestId { connection: self.client.id, request: OF_GATHER | u64::from(self.gathers), part: 0 };
        let room = self.port.memory.max_unread().saturating_sub(self.outbox.queue.unread_bytes());
        let room = if mutant!("own_list_ignores_unread_replies") { usize::MAX } else { room };
        let gather = requests.gather(&mut batch.context, id, &keys, room, &mut batch.effects);
        let Some(gather) = gather else { return false };
        let mut lengths = SmallVec::new();
        for ((command, args), request) in commands().zip(self.outbox.queue.next_request()..) {
            if self.port.command_stats.count_call(command) {
                self.timings.start(&self.port, request, command, args);
            }
            lengths.push((command.id == CommandId::Mget).then_some(args.len() as u16 - 1));
        }
        let until = batch.context.clock().now + GATHER_TIMEOUT;
        self.waits.push(Wait::Reads(Box::new(Reads { gather, number: id.request, until, lengths })));
        true
    }

    /// Writes the replies, or defers the commands if the gather has failed. Returns false if it still waits.
    pub(super) fn finish_gather(&mut self, reads: &Reads, now: Millis) -> bool {
        if let Some(mut values) = reads.gather.values() {
            let writer = &mut self.outbox.queue.writer();
            for length in &reads.lengths {
                length.inspect(|length| writer.array(usize::from(*length)));
                for value in values.by_ref().take(length.map_or(1, usize::from)) {
                    if let Some(value) = value { writer.bulk(value) } else { writer.nil() }
                }
            }
            self.outbox.queue.count_written(reads.lengths.len());
            return true;
        }
        if !reads.gather.has_failed() && (now < reads.until || mutant!("gather_waits_for_a_paused_member")) {
            return false;
        }
        self.port.backend.node().requests().give_up_gather();
        let mut keys = reads.gather.keys().map(Bytes::copy_from_slice);
        let command = |length: &Option<u16>| {
            let name = Bytes::from_static(if length.is_some() { b"MGET" } else { b"GET" });
            Output::Command([name].into_iter().chain(keys.by_ref().take(length.map_or(1, usize::from))).collect())
        };
        let commands: Vec<_> = reads.lengths.iter().map(command).collect();
        // The last deferred command runs first.
        commands.into_iter().rev().for_each(|command| self.waits.defer(command));
        true
    }
}
