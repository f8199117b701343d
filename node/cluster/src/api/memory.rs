//! Memory usage and limits.

use std::sync::atomic::Ordering;

use mizuya_store::{
    entries::{DefragCursor, PageUsage},
    partition::Partition,
};

use crate::{Node, budget::headroom::Shedding, effects::Effects};

/// A view of a [`Node`], returned by [`Node::memory`].
#[derive(Clone, Copy)]
pub struct MemoryApi<'a> {
    pub(crate) node: &'a Node,
}

impl MemoryApi<'_> {
    /// Returns the accounted bytes of all entries.
    pub fn bytes(self) -> u64 {
        self.node.shared.partitions.bytes()
    }

    /// Returns the bytes of the changes that replicas have not confirmed yet.
    pub fn log_bytes(self) -> usize {
        self.node.shared.partitions.log_bytes()
    }

    /// Returns the bytes that entries may currently take.
    pub fn budget(self) -> u64 {
        self.node.shared.partitions.budget()
    }

    /// Sets the bytes that entries may take, up to [`Self::max_bytes`]. The excess is evicted gradually.
    pub fn set_budget(self, bytes: u64) {
        self.node.shared.partitions.set_budget(bytes);
    }

    /// Sets the bytes by which the process may grow until it is near its limit (rule M4, growth).
    pub fn set_process_room(self, bytes: u64) {
        self.node.shared.partitions.set_process_room(bytes);
        self.node.shared.task_resources.set_short_of_memory(bytes == 0);
    }

    /// Lets the replies for other members copy this many bytes more than they hold now (rule M1, long replies).
    pub fn allow_replies(self, bytes: usize) {
        let outboxes = &self.node.shared.outboxes;
        outboxes.max_copied.store(outboxes.copied.reserved() + bytes, Ordering::Relaxed);
    }

    /// Returns the bytes that the replies for other members have copied from the store.
    pub fn reply_bytes(self) -> usize {
        self.node.shared.outboxes.copied.reserved()
    }

    /// Whether the messages of other members must wait for the next [`Self::allow_replies`].
    pub fn has_too_many_replies(self) -> bool {
        self.node.shared.outboxes.has_copied_too_much()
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

    /// Drops the replies that are buffered for other members, if they are large. Call this when memory is short.
    pub fn drop_buffered_replies(self, shedding: Shedding, effects: &mut Effects) {
        self.node.requests.drop_buffered_replies(shedding, &self.node.shared, effects);
    }

    /// Runs one short step of defragmentation in a partition. Returns `None` after the partition's last entry.
    pub fn defragment(self, partition: Partition, cursor: DefragCursor, usage: &mut PageUsage) -> Option<DefragCursor> {
        self.node.shared.partitions.lock_to_read(partition).store.defragment(cursor, usage)
    }
}
