//! Routes client commands: executes them here, forwards them to the primary, or queues them until either is possible.
//!
//! ```text
//! submit ── primary here? ── yes ─ execute ──────────── reply now, or when enough copies have confirmed
//!                          └ no ── a clean hit on this member's replica, or in the near cache? ── reply now
//!                                └ forward, in a batch ─ reply when the primary has answered
//! neither is possible ──── queue ─ tried again at every tick and with every new topology
//! a key is locked ──────── queue ─ tried again when a lock ends
//! the node is busy ─────── queue ─ a command that may be slow runs after the thread's other tasks
//! another client fills the key ── delayed, with FETCH … WAIT
//! ```
//!
//! Requests of one connection for one partition keep their order on each of these paths (rule F2, order of
//! commands), unless they are delayed.
//!
//! [`Requests`] owns the state and chooses the path. Its methods are in this file for clients, in `from_peers` for
//! other members' messages, in `serve` for requests that may have to wait, in [`gather`] for reads of many keys, and in
//! `attempt_commits` for the node's own requests. The other modules do the work, borrow only the state that they need,
//! and never call back:
//!
//! | work | modules |
//! |---|---|
//! | executing commands, transactions and scripts on this member | [`execute`](mod@execute) |
//! | sending them to another member, and handling the outcome | `forward`; [`near_cache`] answers hot keys instead |
//! | waiting | `queue`, `delayed`, `withdraw` |

mod attempt_commits;
pub mod awaited;
mod delayed;
pub mod execute;
mod forward;
mod from_peers;
pub mod gather;
pub mod near_cache;
mod queue;
mod serve;
mod withdraw;

use std::{
    sync::{
        Arc,
        atomic::{AtomicU32, AtomicU64, Ordering},
    },
    time::Duration,
};

use arc_swap::Guard;
use bytes::Bytes;
use mizuya_store::{
    clock::{Clock, Millis},
    commands::{
        self, Access, Args,
        command_table::{Command, Cost},
        request::{Call, CallAction, KeySet, Request},
    },
    entries::{Key, LookupHint},
    partition::Partition,
    resp::{Declined, Obstacle, Reply},
};
use parking_lot::Mutex;

use self::{
    delayed::{Delayed, FetchDeadline},
    execute::{execute, known_command, read_from_replica},
    forward::{
        Forwarder,
        batch::{UnsentBatch, UnsentBatches},
        fences::Fences,
        table::Forwards,
    },
    near_cache::{NearCache, NearCacheLookup},
    queue::Queues,
    withdraw::DroppedForwards,
};
use crate::{
    budget::headroom::Shedding,
    call::{CallContext, Shared},
    config::Config,
    effects::Effects,
    protocol::origin::{FencingToken, Origin, RequestId, RequestOptions},
    replica::{MAX_QUEUE_WAIT, errors::not_a_member},
    reports::problems,
    topology::Routing,
};

/// One in this many near-cache hits counts for the key statistics. A prime, so that it matches no client's access
/// cycle.
const NEAR_CACHE_SAMPLE: u64 = 61;
/// With fewer commands or messages than this, prefetching costs more than it saves.
pub const MIN_PREFETCH_BATCH: usize = 4;

/// A client may have given up a write that has waited this long, and repeated it elsewhere (rule C10, late writes).
pub const LATE_AFTER: Duration = Duration::from_millis(250);

/// All requests that this member works on.
pub(crate) struct Requests {
    pub(crate) queues: Queues,
    pub(crate) delayed: Delayed,
    forwards: Mutex<Forwards>,
    dropped: Mutex<DroppedForwards>,
    fences: Fences,
    pub(crate) near_cache: NearCache,
    /// Number of the next request that is queued or forwarded.
    next: AtomicU64,
    gathers_to_skip: AtomicU32,
}

/// A request for one partition that has to wait or travel, and so owns its arguments.
struct Envelope {
    origin: Origin,
    partition: Partition,
    options: RequestOptions,
    /// `None` if the body is not a command, or this version doesn't know it. The primary may know it.
    command: Option<&'static Command>,
    body: Request,
    /// The client's node can fetch a long reply in pieces (rule M1, long replies).
    accepts_long_reply: bool,
    /// The request's sequence number, in the order of arrival at this member.
    order: u64,
    arrived: Millis,
    /// The time at which the request fails if it is still queued.
    deadline: Millis,
    /// The minimum topology epoch that the request needs.
    epoch: u64,
    /// The request was sent to a relay (rule F3, relayed commands).
    relayed: bool,
    /// The token with which another member has forwarded the request.
    token: Option<FencingToken>,
    /// A client's read of a hot key: the reply may enter the near cache (rule C4, near cache).
    hot: bool,
    fetch_deadline: FetchDeadline,
}

impl Envelope {
    fn new(
        origin: Origin,
        partition: Partition,
        command: Option<&'static Command>,
        body: Request,
        order: u64,
        now: Millis,
    ) -> Self {
        Self {
            origin,
            partition,
            options: RequestOptions::default(),
            command,
            body,
            accepts_long_reply: false,
            order,
            arrived: now,
            deadline: now + MAX_QUEUE_WAIT,
            epoch: 0,
            relayed: false,
            token: None,
            hot: false,
            fetch_deadline: FetchDeadline::default(),
        }
    }

    /// Returns the request with a new deadline, for another attempt under any topology.
    fn renewed(self, clock: Clock) -> Self {
        Self { deadline: clock + MAX_QUEUE_WAIT, epoch: 0, ..self }
    }

    fn access(&self) -> Access {
        self.command.map_or_else(|| self.body.access(), |command| command.access)
    }

    /// Empty unless the body is a command.
    fn args(&self) -> &[Bytes] {
        if let Request::Command(args) = &self.body { args } else { &[] }
    }

    /// Returns the step of a command that is isolated across partitions, or `None` for any other request, such as a
    /// plain `SET`. Calls wait in no queue, and keep no order with other requests (rule X5, no waiting with locks).
    fn call(&self) -> Option<&Call> {
        if let Request::Call(call) = &self.body { Some(call) } else { None }
    }

    fn ends_attempt(&self) -> bool {
        self.call().is_some_and(|call| matches!(call.action, CallAction::Commit { .. } | CallAction::Release))
    }

    /// Whether the request is ordered with the other requests of its partition.
    fn keeps_order(&self) -> bool {
        !self.is_list() && (self.call().is_none() || mutant!("calls_wait_in_queues"))
    }

    fn is_list(&self) -> bool {
        matches!(self.body, Request::Keys(_))
    }

    /// Whether the request is a write that takes effect by itself, unlike a step of an isolated command.
    fn is_plain_write(&self) -> bool {
        self.keeps_order() && self.access() == Access::Write
    }

    /// The name under which a client knows the request.
    fn name(&self) -> String {
        match self.body {
            Request::Script(_) => "EVAL".to_owned(),
            Request::Transaction(_) => "EXEC".to_owned(),
            _ => self.command.map_or("a command".to_owned(), |command| command.name.to_uppercase()),
        }
    }

    fn connection(&self, cx: &CallContext<'_>) -> u64 {
        self.origin.connection(cx.shared.config.identity.generation)
    }

    /// Whether the request is from this connection of this member.
    fn is_of_client(&self, connection: u64) -> bool {
        matches!(self.origin, Origin::Client(id) if id.connection == connection)
    }

    fn is_costly(&self) -> bool {
        self.command.map_or_else(|| self.body.cost(), |command| command.cost) == Cost::Large
    }
}

/// A valid command and the partition that it is for. The arguments stay in the buffer that they were read into.
#[derive(Clone, Copy)]
pub struct RoutedCommand<'a> {
    /// The table's entry, found once when the command was read.
    pub command: &'static Command,
    /// The partition of the command's key.
    pub partition: Partition,
    pub options: RequestOptions,
    /// The command's name and arguments.
    pub args: &'a Args<'a>,
    /// The key's position in the hash table, if known: see
    /// [`RequestsApi::lookup_hint`](crate::api::RequestsApi::lookup_hint).
    pub hint: Option<LookupHint>,
    pub source: ReadSource,
    /// The owner of an argument that is long enough for the store to adopt it.
    pub long_argument: Option<&'a Bytes>,
}

impl<'a> RoutedCommand<'a> {
    /// Returns a command without a hint, which only the primary answers.
    #[inline]
    pub fn new(command: &'static Command, partition: Partition, options: RequestOptions, args: &'a Args<'a>) -> Self {
        Self { command, partition, options, args, hint: None, source: ReadSource::Primary, long_argument: None }
    }

    /// Copies the arguments, except for the long one.
    fn owned_args(self) -> Vec<Bytes> {
        let Some(long) = self.long_argument else { return commands::copy_request(self.command, self.args) };
        let own = |arg: &&[u8]| {
            if arg.as_ptr_range() == long.as_ptr_range() { long.clone() } else { Bytes::copy_from_slice(arg) }
        };
        self.args.iter().map(own).collect()
    }

    /// The command's keys, the first with its hint.
    #[inline]
    fn keys(self) -> impl Iterator<Item = Key<'a>> {
        let mut hint = self.hint;
        self.command.keys_in(self.args).map(move |key| Key::at(key, hint.take()))
    }
}

/// The source that may answer a read besides the primary, if the settings allow it. See
/// [`AwaitedPartitions::read_source`](awaited::AwaitedPartitions::read_source).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReadSource {
    Primary,
    /// This member's replica.
    Replica,
    /// This member's replica, or its near cache. Only for database 0.
    NearCache,
}

/// The result of trying to execute a command on this member.
enum Execution {
    /// The requesting member may keep the value in its near cache for `near_cache_ms`.
    Answered { reply: Reply, near_cache_ms: u64 },
    /// The command was executed, and its reply waits for the replicas' confirmations.
    AwaitsCopies,
    /// The command was not executed, and may be retried until this time.
    RetryUntil(Millis),
    /// The command was not executed, and waits for locks on these keys (rule X6, waiters). If there are none, it waits
    /// for memory, for a copy or in the slow lane. Other connections overtake it.
    Locked(KeySet),
}

impl Execution {
    /// Converts a reply, where `None` means that it waits for replicas.
    fn of(reply: Option<Reply>) -> Self {
        reply.map_or(Self::AwaitsCopies, |reply| Self::Answered { reply, near_cache_ms: 0 })
    }
}

/// State of the commands that were read together: one topology, one reading of the clock, and the forwards that are not
/// sent yet. Must be given to [`RequestsApi::send_forwards`](crate::api::RequestsApi::send_forwards) after the last
/// command.
pub struct BatchContext {
    routing: Guard<Arc<Routing>>,
    clock: Clock,
    random: u64,
    unsent: UnsentBatches,
}

impl BatchContext {
    pub(crate) fn new(shared: &Shared, clock: Clock, random: u64) -> Self {
        Self { routing: shared.view.routing(), clock, random, unsent: UnsentBatches::default() }
    }

    /// Counter of the topology that this batch uses; 0 without one.
    pub fn epoch(&self) -> u64 {
        self.routing.epoch
    }

    /// When the batch was read.
    pub fn clock(&self) -> Clock {
        self.clock
    }

    /// Announces the number of commands or parts that follow, so that their batches get the right capacity.
    pub fn expect(&mut self, commands: usize) {
        self.unsent.expected = commands;
    }

    /// Whether this member will probably execute the command on its own copy, so that prefetching its key pays.
    #[inline]
    pub fn executes_here(&self, command: &Command, partition: Partition) -> bool {
        self.routing.is_primary_of(partition) || self.reads_replica(command, partition)
    }

    #[inline]
    fn reads_replica(&self, command: &Command, partition: Partition) -> bool {
        self.routing.has_readable_replica(partition) && command.is_plain_read()
    }

    /// The context for the next command.
    fn call<'a>(&mut self, shared: &'a Shared, effects: &'a mut Effects) -> CallContext<'a> {
        CallContext::new(shared, self.clock, self.next_random(), effects)
    }

    /// Returns a random number for the next command. A Weyl sequence is uniform enough for sampling.
    fn next_random(&mut self) -> u64 {
        self.random = self.random.wrapping_add(0x9e37_79b9_7f4a_7c15);
        self.random
    }
}

impl Requests {
    pub(crate) fn new(config: &Config) -> Self {
        Self {
            queues: Queues::new(config.partitions),
            delayed: Delayed::default(),
            forwards: Mutex::new(Forwards::new(config.identity.generation.0, config.total_reply_credit)),
            dropped: Mutex::default(),
            fences: Fences::new(config.identity.generation),
            near_cache: NearCache::new(config.near_cache, config.partitions),
            next: AtomicU64::new(0),
            gathers_to_skip: AtomicU32::new(0),
        }
    }

    /// Returns the number of forwarded, queued and dropped requests.
    pub(crate) fn count(&self) -> usize {
        let dropped = self.dropped.lock().count();
        self.forwards.lock().count() + self.queues.count() + dropped
    }

    /// Submits a client's command. Returns `None` if the reply comes later, as an effect.
    pub(crate) fn submit(
        &self,
        batch: &mut BatchContext,
        request_id: RequestId,
        routed: RoutedCommand<'_>,
        shared: &Shared,
        effects: &mut Effects,
    ) -> Option<Reply> {
        let random = batch.next_random();
        let clock = batch.clock;
        let fetch_deadline = FetchDeadline::of(routed, clock.now);
        let RoutedCommand { command, partition, options, .. } = routed;
        let to_envelope = |hot| {
            let body = Request::Command(routed.owned_args());
            let origin = Origin::Client(request_id);
            let request = Envelope::new(origin, partition, Some(command), body, self.next_order(), clock.now);
            Envelope { options, hot, fetch_deadline, accepts_long_reply: command.has_plain_reply(), ..request }
        };
        if self.queues.can_execute_locally(&batch.routing, partition) {
            let mut cx = CallContext::new(shared, clock, random, effects);
            let deadline = clock + MAX_QUEUE_WAIT;
            match execute(&Origin::Client(request_id), routed, &self.near_cache, deadline, &mut cx) {
                Execution::Answered { reply, .. }
                    if self.delayed.should_retry_fetch(fetch_deadline, &reply, clock.now) =>
                {
                    self.delayed.try_later(to_envelope(false), clock.now);
                }
                Execution::Answered { reply, .. } => return Some(reply),
                Execution::AwaitsCopies => {}
                Execution::RetryUntil(deadline) => {
                    self.queues.enqueue(Envelope { deadline, ..to_envelope(false) }, &mut cx);
                }
                Execution::Locked(_) => self.serve_behind_queue(to_envelope(false), &mut cx),
            }
            return None;
        }
        if routed.source != ReadSource::Primary && batch.reads_replica(command, partition) {
            let cx = &mut CallContext::new(shared, clock, random, effects);
            if let Some(reply) = read_from_replica(&Origin::Client(request_id), routed, cx) {
                return Some(reply);
            }
        }
        let hot = match self.near_cache.look_up(&batch.routing, routed, &self.queues, clock.now) {
            NearCacheLookup::Hit(value) => {
                let hits = shared.counters.near_cache_hits.fetch_add(1, Ordering::Relaxed);
                if hits.is_multiple_of(NEAR_CACHE_SAMPLE) {
                    shared.partitions.record_near_cache_hits(routed.args[1], value.len(), NEAR_CACHE_SAMPLE);
                }
                return Some(Reply::Bulk(value));
            }
            NearCacheLookup::Hot => true,
            NearCacheLookup::Cold => false,
        };
        if hot || fetch_deadline.waits() || batch.unsent.add(&batch.routing, request_id, routed, shared).is_none() {
            self.send_forwards(batch, shared, effects);
            let cx = &mut CallContext::new(shared, clock, random, effects);
            return self.serve_and_take_reply(request_id, to_envelope(hot), cx);
        }
        None
    }

    /// Returns a reply that is ready at once, so that it counts for its connection's limits before the next command.
    fn serve_and_take_reply(&self, id: RequestId, request: Envelope, cx: &mut CallContext<'_>) -> Option<Reply> {
        let earlier = cx.effects.replies.len();
        self.serve_in_order(request, cx);
        let own = cx.effects.replies[earlier..].iter().position(|(answered, _)| *answered == id)?;
        Some(cx.effects.replies.remove(earlier + own).1)
    }

    /// Submits a task's request. Returns `None` if the reply comes later, as an effect.
    pub(crate) fn submit_request(
        &self,
        request_id: RequestId,
        partition: Partition,
        options: RequestOptions,
        body: Request,
        cx: &mut CallContext<'_>,
    ) -> Option<Reply> {
        let request = self.envelope(Origin::Client(request_id), partition, body, cx.clock);
        self.serve_and_take_reply(request_id, Envelope { options, accepts_long_reply: true, ..request }, cx)
    }

    /// Sends all collected commands.
    #[inline]
    pub(crate) fn send_forwards(&self, batch: &mut BatchContext, shared: &Shared, effects: &mut Effects) {
        for unsent in std::mem::take(&mut batch.unsent.batches) {
            self.send_batch(unsent, batch, shared, effects);
        }
    }

    /// Sends a batch. If any of its commands can't go directly to the primary now, all are submitted individually, in
    /// order.
    fn send_batch(&self, unsent: UnsentBatch, batch: &mut BatchContext, shared: &Shared, effects: &mut Effects) {
        let first_order = self.next.fetch_add(unsent.len() as u64, Ordering::Relaxed);
        let Err(commands) = unsent.send(first_order, &self.forwarder(), batch, shared, effects) else { return };
        for index in 0..commands.entries.len() {
            self.serve_in_order(commands.envelope(index, batch.clock.now), &mut batch.call(shared, effects));
        }
    }

    pub(crate) fn fetch_reply(&self, id: u64, bytes: u64, shared: &Shared, effects: &mut Effects) {
        self.forwards.lock().remote.fetch(id, bytes, shared, effects);
    }

    /// Drops the replies that are buffered for peers, if together they exceed half of the total reply credit.
    pub(crate) fn drop_buffered_replies(&self, shedding: Shedding, shared: &Shared, effects: &mut Effects) {
        let total_reply_credit = self.forwards.lock().credits.capacity();
        shared.outboxes.drop_buffered_replies(shedding, total_reply_credit / 2, effects);
    }

    pub(crate) fn set_total_reply_credit(&self, bytes: u64) {
        self.forwards.lock().credits.set_capacity(bytes);
    }

    pub(crate) fn connection_closed(&self, connection: u64, shared: &Shared, effects: &mut Effects) {
        drop(self.delayed.take(connection));
        self.forwards.lock().remote.discard_for(connection, shared, effects);
    }

    pub(crate) fn tick(&self, cx: &mut CallContext<'_>) {
        self.forwarder().give_up_forwards_to_down_members(cx);
        for commit in cx.shared.task_resources.attempts.commits() {
            self.send_commit(&commit, cx);
        }
        self.serve_all_queues(cx);
        self.return_dropped(cx);
        for request in self.delayed.take_due(cx.now()) {
            self.serve_in_order(request.renewed(cx.clock), cx);
        }
        self.forwarder().give_up_late_forwards(cx);
        self.near_cache.tick(cx.now());
    }

    fn envelope(&self, origin: Origin, partition: Partition, body: Request, clock: Clock) -> Envelope {
        let command = if let Request::Command(args) = &body { known_command(args) } else { None };
        Envelope::new(origin, partition, command, body, self.next_order(), clock.now)
    }

    fn next_order(&self) -> u64 {
        self.next.fetch_add(1, Ordering::Relaxed)
    }

    fn forwarder(&self) -> Forwarder<'_> {
        let Self { forwards, fences, queues, near_cache, delayed, .. } = self;
        Forwarder { forwards, fences, queues, near_cache, delayed }
    }
}

/// The reply to a call or a list that can be neither executed nor forwarded now.
const NOT_NOW: Reply = Declined::NotNow.reply();

/// Returns the error for a command that has timed out, if this member can't serve any partition now.
pub(crate) fn quorum_error(cx: &CallContext<'_>) -> Option<Reply> {
    let routing = cx.shared.view.routing();
    let Some(topology) = &routing.topology else {
        return Some(not_a_member());
    };
    (!cx.shared.view.has_lease(cx.now())).then(|| {
        let needed = problems::needed(topology);
        Reply::not_executed(
            Obstacle::ClusterQuorum,
            format!("{needed} must be reachable for a quorum; see the status page"),
        )
    })
}
