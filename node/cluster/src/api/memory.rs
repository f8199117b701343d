//! Memory usage and limits.

use std::sync::Arc;

use mizuya_limits::Room;
use mizuya_store::{
    clock::Clock,
    entries::{DefragCursor, PageUsage},
    partition::Partition,
};

use crate::{Node, budget::headroom::Shedding, effects::Effects};

/// A view of a [`Node`], returned by [`Node::memory`].
#[derive(Clone, Copy)]
pub struct MemoryApi<'a> {
    pub(crate) node: &'a Node,
}

impl<'a> MemoryApi<'a> {
    /// Returns the accounted bytes of all entries.
    pub fn bytes(self) -> u64 {
        self.node.shared.partitions.bytes()
    }

    /// Returns the bytes that entries may currently take.
    pub fn budget(self) -> u64 {
        self.node.shared.partitions.budget()
    }

    /// Sets the bytes that entries may take, up to [`Self::max_bytes`]. The excess is evicted gradually.
    pub fn set_budget(self, bytes: u64) {
        self.node.shared.partitions.set_budget(bytes);
    }

    /// Returns the account for short-lived memory (rule M7, room).
    pub fn room(self) -> &'a Arc<Room> {
        &self.node.shared.partitions.room
    }

    /// Returns the bytes of the replies that other members have yet to fetch (rule M1, long replies).
    pub fn buffered_reply_bytes(self) -> usize {
        self.node.shared.outboxes.buffered_bytes()
    }

    /// Returns the current `max_memory`, in bytes.
    pub fn max_bytes(self) -> u64 {
        self.node.shared.partitions.max_bytes()
    }

    /// Replaces `max_bytes` and `total_reply_credit` of the [`Config`](crate::config::Config), and every derived limit.
    /// A lower value cuts the budget immediately. After a higher one, the caller raises it with [`Self::set_budget`].
    pub fn resize(self, max_bytes: u64, total_reply_credit: u64) {
        self.node.shared.partitions.set_max_bytes(max_bytes);
        self.node.shared.task_resources.set_max_bytes(max_bytes);
        self.node.requests.set_total_reply_credit(total_reply_credit);
    }

    /// Returns the bytes that multi-step commands have reserved, without an overdraft (rule M5, memory of tasks).
    pub fn task_bytes(self) -> usize {
        self.node.shared.task_resources.memory.pool.reserved()
    }

    /// Drops the replies that are buffered for other members, if they are large. Call this when memory is short.
    pub fn drop_buffered_replies(self, shedding: Shedding, effects: &mut Effects) {
        self.node.requests.drop_buffered_replies(shedding, &self.node.shared, effects);
    }

    /// Frees the requests that hold much. Call this at the limit of the process, or for a frame that doesn't fit.
    pub fn shed_requests(self, clock: Clock, effects: &mut Effects) {
        self.node.requests.shed_requests(&mut self.node.call(clock, 0, effects));
    }

    /// Runs one short step of defragmentation in a partition. Returns `None` after the partition's last entry.
    pub fn defragment(self, partition: Partition, cursor: DefragCursor, usage: &mut PageUsage) -> Option<DefragCursor> {
        self.node.shared.partitions.lock_to_read(partition).store.defragment(cursor, usage)
    }
}
