//! Commands of clients.

use bytes::Bytes;
use mizuya_store::{
    clock::{Clock, Millis},
    commands::Args,
    entries::LookupHint,
    partition::Partition,
    resp::{Reply, ValueWriter},
};

use crate::{
    Node,
    effects::Effects,
    multi::{Task, TaskContext, TaskProgress},
    protocol::origin::{RequestId, RequestOptions},
    replica::ServingState,
    requests::{
        BatchContext, RoutedCommand,
        execute::{
            local_reads::{ListPart, try_local_mget, try_local_read},
            scripts::{LocalScript, try_local_script},
        },
        gather::Gather,
    },
};

/// A view of a [`Node`], returned by [`Node::requests`].
#[derive(Clone, Copy)]
pub struct RequestsApi<'a> {
    pub(crate) node: &'a Node,
}

impl RequestsApi<'_> {
    /// Begins a batch of commands that were read together.
    pub fn begin_batch(self, clock: Clock, random: u64) -> BatchContext {
        BatchContext::new(&self.node.shared, clock, random)
    }

    /// Executes or forwards one command of a batch. `None` means that the reply comes later, in [`Effects::replies`].
    /// A command for another primary waits in `batch` for [`Self::send_forwards`].
    #[inline]
    pub fn submit_in_batch(
        self,
        batch: &mut BatchContext,
        request_id: RequestId,
        routed: RoutedCommand<'_>,
        effects: &mut Effects,
    ) -> Option<Reply> {
        self.node.requests.submit(batch, request_id, routed, &self.node.shared, effects)
    }

    /// Runs `EVAL` or a variant without a [`Task`], if possible. All `KEYS` must be in the partition of `routed`.
    /// `permissions` are the user's ACL rules, or `None` for an unrestricted user.
    pub fn try_local_script(
        self,
        batch: &mut BatchContext,
        request_id: RequestId,
        routed: RoutedCommand<'_>,
        permissions: Option<&[u8]>,
        effects: &mut Effects,
    ) -> LocalScript {
        try_local_script(&self.node.requests.queues, batch, request_id, routed, permissions, &self.node.shared, effects)
    }

    /// Writes the values of a `GET` or `MGET` of one partition to `writer`. Returns false, and writes nothing, if the
    /// command has to be submitted.
    #[inline]
    pub fn try_local_read(
        self,
        batch: &BatchContext,
        routed: &RoutedCommand<'_>,
        writer: &mut impl ValueWriter,
    ) -> bool {
        try_local_read(&self.node.requests.queues, batch, routed, writer, &self.node.shared)
    }

    /// As [`Self::try_local_read`], for keys of the default map in any partitions, which are read atomically.
    pub fn try_local_mget(
        self,
        batch: &BatchContext,
        keys: &Args<'_>,
        part: ListPart,
        writer: &mut impl ValueWriter,
    ) -> bool {
        try_local_mget(&self.node.requests.queues, batch, keys, part, writer, &self.node.shared)
    }

    /// Starts to read keys of the default map with one request for each member. The replies differ from `id` only in
    /// their part number. Returns `None` if the commands have to be submitted, as when all keys are on this member,
    /// or their values here exceed `max_local_bytes`.
    pub fn gather(
        self,
        batch: &mut BatchContext,
        id: RequestId,
        keys: &Args<'_>,
        max_local_bytes: usize,
        effects: &mut Effects,
    ) -> Option<Gather> {
        self.node.requests.gather(batch, id, keys, max_local_bytes, &self.node.shared, effects)
    }

    /// Reports that a [`Gather`] has failed or timed out, so that the next ones are skipped.
    pub fn give_up_gather(self) {
        self.node.requests.give_up_gather(&self.node.shared);
    }

    /// Sends the commands that wait in `batch`. Call it after the last [`Self::submit_in_batch`], and before a [`Task`]
    /// of the same connection advances (rule F4, batches).
    #[inline]
    pub fn send_forwards(self, batch: &mut BatchContext, effects: &mut Effects) {
        self.node.requests.send_forwards(batch, &self.node.shared, effects);
    }

    /// Returns the position of a key of the default map in its hash table, for prefetching.
    #[inline]
    pub fn lookup_hint(self, key: &[u8]) -> LookupHint {
        self.node.shared.partitions.hint(key)
    }

    /// Prefetches the entries of keys of the default map into the CPU cache. `key_of` returns an item's partition and
    /// hint, and the hint is updated with the entry's position.
    pub fn prefetch<T>(self, items: &mut [T], key_of: impl Fn(&mut T) -> Option<(Partition, &mut LookupHint)>) {
        self.node.shared.partitions.prefetch(items, key_of);
    }

    /// Returns the context for a new [`Task`]. The task's requests differ from `id` only in their part number.
    /// `permissions` are the user's ACL rules, or `None` if everything is allowed.
    pub fn task_context(
        self,
        id: RequestId,
        options: RequestOptions,
        permissions: Option<Bytes>,
        random: u64,
    ) -> TaskContext {
        TaskContext {
            options,
            task_resources: self.node.shared.task_resources.clone(),
            rules: self.node.protection().shared_rules(),
            id,
            random,
            permissions,
            isolation: self.node.shared.task_resources.isolation(),
            has_keyspace_events: self.node.events().keyspace_flags() != 0,
        }
    }

    /// Runs a task until it has to wait, has output for its connection, or exceeds its time slice.
    pub fn advance(self, task: &mut Task, clock: Clock, effects: &mut Effects) -> TaskProgress {
        task.advance(&self.node.requests, &mut self.node.call(clock, 0, effects))
    }

    /// Stops a task whose client has gone, and releases its locks.
    pub fn abandon(self, task: Task, clock: Clock, effects: &mut Effects) {
        task.abandon(&self.node.requests, &mut self.node.call(clock, 0, effects));
    }

    /// Requests the next `bytes` of a [`LongReply`](crate::effects::LongReply) that another member buffers. With 0, the
    /// rest of the reply is discarded.
    pub fn fetch_reply(self, id: u64, bytes: u64, effects: &mut Effects) {
        self.node.requests.fetch_reply(id, bytes, &self.node.shared, effects);
    }

    /// Makes the next tick answer every `FETCH … WAIT`, and disables waiting permanently. Call this before closing the
    /// clients' connections.
    pub fn unblock_fetches(self) {
        self.node.requests.delayed.unblock_fetches();
    }

    /// Answers the `FETCH … WAIT` of a client that has closed its input, and so could not fill the key.
    pub fn unblock_fetches_of(self, connection: u64, clock: Clock, effects: &mut Effects) {
        self.node.requests.delayed.unblock_fetches_of(connection, &mut self.node.call(clock, 0, effects));
    }

    /// Fails the writes and slow reads of a connection that had been queued for [`LATE_AFTER`](crate::LATE_AFTER) when
    /// its client closed it.
    pub fn cancel_requests_of(self, connection: u64, closed: Millis, clock: Clock, effects: &mut Effects) {
        self.node.requests.cancel_requests_of(connection, closed, &mut self.node.call(clock, 0, effects));
    }

    /// Runs slow commands that wait, for a few milliseconds. Call after [`Effects::has_slow_work`], with new effects.
    pub fn serve_slow_lane(self, clock: Clock, random: u64, effects: &mut Effects) {
        self.node.requests.serve_slow_lane(&mut self.node.call(clock, random, effects));
    }

    /// Discards the replies that other members buffer for a closed connection.
    pub fn connection_closed(self, connection: u64, effects: &mut Effects) {
        self.node.requests.connection_closed(connection, &self.node.shared, effects);
    }

    /// Whether a command for the partition would be executed here at `now`. This is never true on two members at once
    /// (rule T2, commits; rule W7, leases).
    pub fn serves(self, partition: Partition, now: Millis) -> bool {
        let serving_state = self.node.shared.partitions.lock(partition).serving_state(now);
        self.node.shared.view.has_lease(now) && serving_state == ServingState::Serving
    }
}
