//! The replication protocol: how nodes become one cluster that keeps its keys.
//!
//! Nothing here does IO. Time, random numbers and messages are arguments; what the server has to do is returned as
//! [`Effects`](effects::Effects). So the [simulation](../simulation/main.rs) can run whole clusters of this code, and finds
//! what breaks them.
//!
//! Log lines for everybody are among the effects. What only somebody who debugs a cluster wants to know goes to `tracing` at the
//! level `debug`: promises, topologies, and the roles and states of copies, each with its epoch. No command logs anything.
//!
//! A [`Node`] has two halves. [`control`] decides with the other members who belongs to the cluster and who owns what.
//! [`requests`] serves clients with what was decided, and [`multi`] builds commands with several steps on that. Both halves work with the same parts:
//!
//! | module | owns |
//! |---|---|
//! | [`membership`] | what a member is, and the failure detector |
//! | [`topology`] | who owns what: the plan for the next topology, and how members agree on it |
//! | [`partitions`], [`replica`] | this member's copies: entries, log, what copies have confirmed |
//! | [`flat`] | how changes and confirmations are encoded, in the log and on the wire |
//! | [`peers`] | what waits to be sent to other members |
//! | [`events`] | the interests of all members, and the events on their way to them |
//! | [`tracking`] | the keys that this member's clients keep in their own memory |
//! | [`budget`] | how much memory entries may take |
//! | [`protection`] | the rules that protect the database behind the cache |
//! | [`executor`] | what commands with several steps share: scripts, memory, counters |
//! | [`snapshot`] | the format of what outlives the process |
//!
//! The rules that comments cite (`rule W2`) are explained in `docs/internals/protocol.md`.
//!
//! Locks are always taken in this order: control, the queue of a partition, that partition, forwards, where a partition's
//! forwards went, a set of mirrors, the interests, a feed of events, an outbox, discarded entries. Hold one partition lock at a
//! time. Only `Requests::read_all` takes several, in ascending order.

#[macro_use(mutant)]
extern crate mizuya_store;

pub mod budget;
mod call;
pub mod config;
mod control;
pub mod effects;
pub mod event;
pub mod events;
pub mod executor;
pub mod flat;
pub mod forward_batch;
pub mod membership;
pub mod message;
pub mod multi;
pub mod origin;
mod partitions;
pub mod peers;
mod problems;
pub mod protection;
mod receiving;
mod recent_reads;
pub mod replica;
pub mod requests;
mod send_queue;
mod sending;
mod sizing;
pub mod snapshot;
pub mod status;
#[cfg(test)]
mod tests;
pub mod topology;
pub mod tracking;

use std::sync::{
    Arc,
    atomic::{self, AtomicU64, Ordering},
};

use bytes::Bytes;
use mizuya_store::{
    clock::{Clock, Millis},
    commands::request::Request,
    entries::{DefragCursor, LookupHint, PageUsage, Record},
    partition::Partition,
    resp::{Reply, ReplyWriter},
    version::Version,
};
use mizuya_wire::{admin, settings::Sizing};
use parking_lot::Mutex;
use smallvec::SmallVec;

pub use crate::{
    budget::headroom::Headroom,
    config::Mirroring,
    control::{departure::LeaveProgress, recovery::Recovery},
    effects::Persist,
    peers::pacing::POLL_INTERVAL,
    replica::PartitionSnapshot,
    requests::{BatchContext, ListPart, MIN_PREFETCH_BATCH, RoutedCommand, scripts::LocalScript},
    status::{ClientConnections, ProcessUsage},
};
use crate::{
    call::{CallContext, Counters, Shared},
    config::Config,
    control::{Control, Sender, change_requests::is_shown, reachability::Verdict},
    effects::Effects,
    event::{Delivery, Event, Interest, InterestTicket},
    events::{Events, PACED_BACKLOG},
    executor::Executor,
    membership::member::{Generation, Intent, MemberId, MemberName, State},
    message::{Change, Forward, Lane, Message},
    multi::{Progress, Task, TaskContext},
    origin::RequestId,
    partitions::{Partitions, PrimaryLoad, TICK_LOOKS_AT, room::RoomContext},
    peers::{Outboxes, pacing::Pace},
    protection::Protection,
    replica::ServingState,
    requests::Requests,
    snapshot::Header,
    status::Backlog,
    topology::{Copy, Routing, SyncState, view::View},
};

/// One member of a cluster.
pub struct Node {
    control: Mutex<Control>,
    requests: Requests,
    /// Locked before `control`, never after it.
    sizing: Mutex<sizing::Windows>,
    shared: Shared,
}

impl Node {
    /// A node that knows nobody yet.
    pub fn new(config: Config, clock: Clock) -> Self {
        Self {
            control: Mutex::new(Control::new(&config, clock.now)),
            requests: Requests::new(&config),
            sizing: Mutex::default(),
            shared: Shared {
                view: View::default(),
                partitions: Partitions::new(&config),
                outboxes: Outboxes::new(config.partitions),
                counters: Counters::default(),
                executor: Arc::new(Executor::new(&config)),
                config,
            },
        }
    }

    fn call<'a>(&'a self, clock: Clock, random: u64, effects: &'a mut Effects) -> CallContext<'a> {
        CallContext { shared: &self.shared, clock, random, effects }
    }

    /// What it was started with.
    pub fn config(&self) -> &Config {
        &self.shared.config
    }

    /// The committed topology and this node's place in it.
    pub fn routing(&self) -> Arc<Routing> {
        Arc::clone(&self.shared.view.routing())
    }

    /// Counter of the committed topology; 0 without one.
    pub fn epoch(&self) -> u64 {
        self.shared.view.routing().epoch
    }

    /// The longest value (rule M2, longest value).
    pub fn max_value(&self) -> usize {
        self.shared.partitions.max_value()
    }

    /// Shared state of all tasks: scripts, memory pool and counters.
    pub fn executor(&self) -> &Executor {
        &self.shared.executor
    }

    /// Runs [`Node::tick_control`] and [`Node::tick_data`], for callers with a single thread.
    pub fn tick(&self, clock: Clock, random: u64, effects: &mut Effects) {
        self.tick_control(clock, random, effects);
        self.tick_data(clock, random, effects);
    }

    /// Sends heartbeats, renews the lease and drives votes. Call it about every 20 ms. Unless the topology changes, it waits for
    /// no partition's lock (rule T13, heartbeats first).
    pub fn tick_control(&self, clock: Clock, random: u64, effects: &mut Effects) {
        self.control.lock().tick(&mut self.call(clock, random, effects));
    }

    /// Runs expiry, eviction, timeouts and queued commands. Call it about every 20 ms. It waits for running commands.
    pub fn tick_data(&self, clock: Clock, random: u64, effects: &mut Effects) {
        self.shared.partitions.take_discarded(effects);
        self.tick_partitions(clock, random, effects);
        self.tick_sizing(clock.now);
        self.shared.record_recent_reads(clock.now);
        self.shared.refresh_heartbeat_report(clock.now);
        self.protection().tick(self.members(), clock, effects);
        self.shared.outboxes.tick(self.shared.config.move_rate, clock, effects);
        self.requests.tick(&mut self.call(clock, random, effects));
        self.events().tick(&self.shared.view, self.shared.config.timing.suspicion, clock.now, effects);
        self.answer_publishers(clock.now, effects);
    }

    /// Sends again what copies have not confirmed, gives up late replies, removes expired entries, evicts what is over the
    /// budget, and reports copies to the coordinator.
    fn tick_partitions(&self, clock: Clock, random: u64, effects: &mut Effects) {
        let Shared { config, partitions, outboxes, .. } = &self.shared;
        let mut due = Vec::new();
        let mut reports = Vec::new();
        let quorum_reachable_since = self.control.lock().reachability.quorum_reachable_since;
        let mut log_bytes = 0;
        let mut held = 0;
        let mut counted = 0;
        let mut lag = 0;
        let mut primaries = PrimaryLoad::default();
        let quotas = partitions.protection.quotas();
        for replica in partitions.iter() {
            let mut replica = replica.lock();
            log_bytes += replica.log_bytes();
            replica.shrink_log();
            held += usize::from(!replica.store.is_empty());
            if counted < TICK_LOOKS_AT {
                counted += quotas.enter(&mut replica.store);
            }
            if !replica.is_primary() {
                continue;
            }
            primaries.entries += replica.store.len();
            primaries.bytes += replica.store.bytes();
            let partition = replica.partition();
            if let Some(locks) = replica.locks_mut().filter(|locks| !locks.is_empty()) {
                self.shared.executor.report.count_expired_leases(locks.remove_expired(clock.now));
            }
            let report = replica.tick(clock.now, config.timing.replica_timeout, quorum_reachable_since);
            if replica.is_waiting() {
                replica.release_replies(&mut due);
                replica.overdue(clock.now, &mut due);
                lag = lag.max(replica.replication_lag(clock.now));
            }
            replica.release_events(effects);
            drop(replica);
            for name in &report.wake {
                outboxes.schedule_send(name, partition, effects);
            }
            if !report.in_sync.is_empty() || !report.lost.is_empty() {
                reports.push(report);
            }
        }
        partitions.set_log_bytes(log_bytes);
        self.shared.counters.replication_lag_ms.store(lag, Ordering::Relaxed);
        if let Some(topology) = &self.shared.view.routing().topology {
            let max_nodes = self.sizing.lock().max_nodes();
            partitions.process_samples(topology, primaries, max_nodes, clock.now);
        }
        partitions.remove_expired(clock, outboxes, effects);
        let mut room = RoomContext { clock, random, outboxes, effects };
        partitions.evict_excess(&mut room);
        partitions.keep_quotas(held, &mut room);
        outboxes.reply_all(due, effects);
        self.control.lock().report_copies(reports);
    }

    fn tick_sizing(&self, now: Millis) {
        let mut sizing = self.sizing.lock();
        if sizing.is_due(self.epoch(), now) {
            let own = self.shared.report();
            let reports = status::reports_of_all(&own, &self.shared, &self.control.lock());
            sizing.observe(reports.as_deref(), now);
        }
    }

    /// Configures the miss-ratio curve (rule Z2, windows).
    pub fn set_sizing(&self, settings: Sizing) {
        self.sizing.lock().configure(settings);
    }

    // ---- clients

    /// What the rules of maps do: set them here, and see what happens because of them.
    pub fn protection(&self) -> &Protection {
        &self.shared.partitions.protection
    }

    /// Begins a batch of commands that were read together.
    pub fn batch(&self, clock: Clock, random: u64) -> BatchContext {
        BatchContext::new(&self.shared, clock, random)
    }

    /// A client's command for one partition. None: the reply comes later, in [`Effects::replies`].
    pub fn submit(
        &self,
        request_id: RequestId,
        partition: Partition,
        args: &[Bytes],
        clock: Clock,
        random: u64,
        effects: &mut Effects,
    ) -> Option<Reply> {
        let batch = self.batch(clock, random);
        self.requests.submit_args(request_id, partition, args, batch, &self.shared, effects)
    }

    /// As [`Node::submit`], for one command of a batch. Values may go directly to the client's `writer`: then the reply is
    /// [`Reply::Written`]. A command for another primary waits in `batch` for [`Node::send_forwards`].
    #[inline]
    pub fn submit_in(
        &self,
        batch: &mut BatchContext,
        request_id: RequestId,
        routed: RoutedCommand<'_>,
        writer: Option<ReplyWriter<'_>>,
        effects: &mut Effects,
    ) -> Option<Reply> {
        self.requests.submit(batch, request_id, routed, writer, &self.shared, effects)
    }

    /// Runs `EVAL` or a relative without a [`Task`], if that is possible. All its `KEYS` must be in the partition of `routed`.
    /// `permissions` are the user's ACL rules, unless the user may do everything.
    pub fn try_local_script(
        &self,
        batch: &mut BatchContext,
        request_id: RequestId,
        routed: RoutedCommand<'_>,
        permissions: Option<&[u8]>,
        effects: &mut Effects,
    ) -> LocalScript {
        self.requests.try_local_script(batch, request_id, routed, permissions, &self.shared, effects)
    }

    /// Sends the commands that wait in `batch`. Call it after the last [`Node::submit_in`], and before a [`Task`] of the same
    /// connection advances (rule F4, batches).
    #[inline]
    pub fn send_forwards(&self, batch: &mut BatchContext, effects: &mut Effects) {
        self.requests.send_forwards(batch, &self.shared, effects);
    }

    /// What a new [`Task`] needs. Its requests are named like `id`, with other numbers of parts.
    pub fn task_context(&self, id: RequestId, random: u64) -> TaskContext {
        TaskContext {
            executor: self.shared.executor.clone(),
            rules: self.protection().shared_rules(),
            id,
            random,
            permissions: None,
            has_keyspace_events: self.events().keyspace_flags() != 0,
        }
    }

    /// Runs a task until it has to wait, has something for its connection, or has taken long.
    pub fn advance(&self, task: &mut Task, clock: Clock, effects: &mut Effects) -> Progress {
        task.advance(&self.requests, &mut self.call(clock, 0, effects))
    }

    /// Stops a task whose client has gone, and releases its locks.
    pub fn abandon(&self, task: Task, clock: Clock, effects: &mut Effects) {
        task.abandon(&self.requests, &mut self.call(clock, 0, effects));
    }

    /// A client can take so many bytes more of a reply that another member holds: see [`LongReply`](effects::LongReply). With 0
    /// it doesn't need the rest.
    pub fn fetch_reply(&self, id: u64, bytes: u64, effects: &mut Effects) {
        self.requests.fetch_reply(id, bytes, &self.shared, effects);
    }

    /// Memory is short: drops replies that this member holds for others, if they are many.
    pub fn drop_held_replies(&self, effects: &mut Effects) {
        self.requests.drop_held_replies(&self.shared, effects);
    }

    /// This member is about to close its clients' connections: those that wait for a value (`FETCH … WAIT`) get an answer now.
    pub fn unblock_fetches(&self) {
        self.requests.unblock_fetches();
    }

    /// The same for a connection whose client sends no more, and may be gone. Nobody would renew the value for it.
    pub fn unblock_fetches_of(&self, connection: u64, clock: Clock, effects: &mut Effects) {
        self.requests.unblock_fetches_of(connection, &mut self.call(clock, 0, effects));
    }

    /// `CLIENT NO-TOUCH`: whether a connection's reads leave the order of eviction as it is.
    pub fn set_no_touch(&self, connection: u64, is_on: bool) {
        self.requests.no_touch.set(connection, is_on);
    }

    /// A client is gone: replies that other members hold for it are not needed any more.
    pub fn connection_closed(&self, connection: u64, effects: &mut Effects) {
        self.requests.connection_closed(connection, &self.shared, effects);
    }

    /// Reads these keys of the default map at one moment, as a list that goes directly to the client, if that needs no other
    /// member; false: nothing was done.
    pub fn read_all(
        &self,
        batch: &mut BatchContext,
        keys: &[(Partition, &[u8])],
        part: ListPart,
        writer: ReplyWriter<'_>,
    ) -> bool {
        self.requests.read_all(batch, keys, part, writer, &self.shared)
    }

    /// Where the entry of a key of the default map is, or would be.
    #[inline]
    pub fn hint(&self, key: &[u8]) -> LookupHint {
        self.shared.partitions.hint(key)
    }

    /// Loads what the lookups of these keys of the default map will read, many at a time. `key_of` finds an item's partition
    /// and hint; the hint is updated with the entry's place.
    pub fn prefetch<T>(&self, items: &mut [T], key_of: impl Fn(&mut T) -> Option<(Partition, &mut LookupHint)>) {
        self.shared.partitions.prefetch(items, key_of);
    }

    /// As [`Node::prefetch`], for messages of another member that will be received next.
    pub fn prefetch_for(&self, messages: &[Message]) {
        if messages.len() < MIN_PREFETCH_BATCH {
            return;
        }
        let partitions = &self.shared.partitions;
        // Most commands name one key of the default map, in their first argument; a wrong guess costs little.
        let asked = messages.iter().filter_map(|message| match message {
            Message::Forward(Forward { partition, body: Request::Command(args), .. }) => {
                Some((*partition, partitions.hint(args.get(1)?)))
            }
            _ => None,
        });
        let mut places: SmallVec<[_; 32]> = asked.collect();
        partitions.prefetch(&mut places, |(partition, hint)| Some((*partition, hint)));
    }

    /// Whether a command for the partition would be executed here at `now`. At no time two members may do that (rule
    /// T2, commits; rule W7, leases).
    pub fn serves(&self, partition: Partition, now: Millis) -> bool {
        let serving_state = self.shared.partitions.lock(partition).serving_state(now);
        self.shared.view.has_lease(now) && serving_state == ServingState::Serving
    }

    // ---- events

    /// The interests of all members.
    #[inline]
    pub fn events(&self) -> &Events {
        &self.shared.partitions.events
    }

    /// Counts one more connection for each interest. Events for them arrive once [`Events::confirmed`] has reached the ticket.
    ///
    /// # Errors
    /// The reply for the client, if a limit is reached. Then nothing was added.
    pub fn add_interests(
        &self,
        interests: &[Interest],
        clock: Clock,
        effects: &mut Effects,
    ) -> Result<InterestTicket, Reply> {
        let ticket = self.events().add(interests, self.max_bytes() / self.members().max(1) as u64, effects)?;
        self.confirm_interests(clock, effects);
        Ok(ticket)
    }

    /// The reverse of [`Node::add_interests`].
    pub fn remove_interests(&self, interests: &[Interest], clock: Clock, effects: &mut Effects) -> InterestTicket {
        let ticket = self.events().remove(interests, effects);
        self.confirm_interests(clock, effects);
        ticket
    }

    /// Sets `notify-keyspace-events` for the whole cluster.
    pub fn set_keyspace_flags(&self, flags: u32, clock: Clock, effects: &mut Effects) -> InterestTicket {
        let ticket = self.events().set_keyspace_flags(flags, clock.wall, effects);
        self.confirm_interests(clock, effects);
        ticket
    }

    fn confirm_interests(&self, clock: Clock, effects: &mut Effects) {
        if self.shared.config.keeps_nothing {
            self.events().confirm_alone();
        }
        self.events().confirm(&self.shared.view, clock.now, effects);
    }

    /// Sends an event that belongs to no partition. Returns false if it was dropped, because a recipient is behind. That is no gap.
    pub fn emit(&self, event: Event, effects: &mut Effects) -> bool {
        let Some(event) = self.events().address(event).event else { return true };
        let has_room = event.recipients.backlog() <= PACED_BACKLOG;
        if has_room {
            event.send(None, effects);
        }
        has_room
    }

    /// To be called after [`Effects::has_events`], by one caller at a time. Publishers are slowed down until the next call.
    pub fn take_events(&self, clock: Clock, effects: &mut Effects) -> Delivery {
        let delivery = self.events().take_delivery(effects);
        self.answer_publishers(clock.now, effects);
        delivery
    }

    /// Whether a change in this partition would reach this member as an event now. Only for a member that tracks keys.
    pub fn receives_events_of(&self, partition: Partition, now: Millis) -> bool {
        let patience = self.shared.config.timing.suspicion;
        self.has_lease(now) && self.events().receives_from(partition, &self.shared.view.routing(), patience, now)
    }

    fn answer_publishers(&self, now: Millis, effects: &mut Effects) {
        self.shared.outboxes.reply_all(self.events().due_replies(now), effects);
    }

    // ---- other members

    /// A stream to a peer is open: from now on messages for it are kept until they are taken.
    pub fn stream_up(&self, peer: &MemberName, clock: Clock, effects: &mut Effects) {
        self.shared.outboxes.outbox(peer).open();
        self.events().stream_up(peer, effects);
        self.control.lock().greet(peer, &mut self.call(clock, 0, effects));
    }

    /// The stream to a peer broke. What it was sent may or may not have arrived.
    pub fn stream_down(&self, peer: &MemberName, clock: Clock, effects: &mut Effects) {
        self.shared.outboxes.outbox(peer).close();
        self.events().stream_down(peer);
        self.control.lock().reachability.heartbeats.stream_closed(peer, clock.now);
        for replica in self.shared.partitions.iter() {
            replica.lock().stream_broke(peer);
        }
        self.requests.stream_broke(peer, &mut self.call(clock, 0, effects));
    }

    /// A peer's data stream to this member began, or the newest one ended: replies that were on a former one will not arrive.
    pub fn replies_lost(&self, peer: &MemberName, clock: Clock, effects: &mut Effects) {
        self.shared.outboxes.outbox(peer).return_stream_down();
        self.events().incoming_stream_ended(peer, effects);
        if !mutant!("lost_replies_are_not_noticed") {
            self.requests.stream_broke(peer, &mut self.call(clock, 0, effects));
        }
    }

    /// To be called after [`Node::replies_lost`] if the peer has another data stream: later replies will arrive.
    pub fn replies_go_on(&self, peer: &MemberName) {
        self.shared.outboxes.outbox(peer).heard();
    }

    /// Messages for a peer, of about `max_bytes`; empty: nothing now.
    pub fn take_messages(&self, peer: &MemberName, max_bytes: usize, clock: Clock) -> Vec<Message> {
        sending::take_messages(&self.shared, peer, max_bytes, clock)
    }

    /// Heartbeats, leases and votes for a peer, which go on a stream of their own (rule T13, heartbeats first).
    pub fn take_control_messages(&self, peer: &MemberName) -> Vec<Message> {
        self.shared.outboxes.outbox(peer).take_control()
    }

    /// Whether existing entries for a peer wait until their pace allows them. Then [`Node::take_messages`] is to be asked
    /// every [`POLL_INTERVAL`], until it gives nothing: a pace gives what it has for a moment and forgets what was not taken.
    pub fn is_building_copies_for(&self, peer: &MemberName) -> bool {
        self.shared.outboxes.outbox(peer).builds()
    }

    /// Whether copies are being built on this member.
    pub fn is_being_filled(&self) -> bool {
        let routing = self.shared.view.routing();
        let Some((topology, me)) = routing.topology.as_ref().zip(routing.me) else { return false };
        let builds = |copy: &Copy| copy.member == me && copy.sync_state == SyncState::Building;
        topology.partitions.iter().any(|assignment| assignment.copies.iter().any(builds))
    }

    /// The task that sends to this peer had to wait for a core: so do the commands of clients.
    pub fn report_late_send(&self, peer: &MemberName) {
        self.shared.outboxes.outbox(peer).pace(Pace::on_congestion);
    }

    /// Whom to keep a stream to: members, configured peers, everybody who ever said hello. With their peer ports.
    pub fn peers_to_connect(&self, clock: Clock) -> Vec<(MemberName, u16)> {
        let config = &self.shared.config;
        let mut dial: std::collections::BTreeMap<MemberName, u16> =
            config.peers.iter().map(|(host, port)| (MemberName::from(host.as_str()), *port)).collect();
        let control = self.control.lock();
        dial.extend(control.introductions.addresses());
        dial.retain(|name, _| !control.introductions.is_forgotten(name, clock.now));
        drop(control);
        if let Some(topology) = &self.shared.view.routing().topology {
            dial.extend(topology.members.iter().map(|member| (member.name.clone(), member.peer_port)));
        }
        dial.remove(&config.identity.name);
        dial.into_iter().collect()
    }

    /// Whether this was a member or a configured peer and isn't any more, so that nobody should miss it.
    pub fn is_removed(&self, name: &MemberName) -> bool {
        self.control.lock().introductions.is_removed(name)
    }

    /// These peers are no longer configured. Those that are members stay.
    pub fn remove_peers(&self, names: impl IntoIterator<Item = MemberName>, clock: Clock) {
        let routing = self.shared.view.routing();
        let Some(topology) = &routing.topology else { return };
        let mut control = self.control.lock();
        for name in names.into_iter().filter(|name| topology.named(name).is_none()) {
            control.introductions.remove_peer(name, clock.now);
        }
    }

    /// Handles a message of a peer. Returns the rest of the message if it has taken long: the caller lets other tasks run, and
    /// then passes the rest in before the peer's next message.
    pub fn receive(
        &self,
        from: &MemberName,
        generation: Generation,
        message: Message,
        clock: Clock,
        random: u64,
        effects: &mut Effects,
    ) -> Option<Message> {
        let partitions = &self.shared.partitions;
        let mut cx = self.call(clock, random, effects);
        match message {
            Message::Appends(appends) => receiving::receive_appends(from, &appends, &mut cx),
            Message::Chunk(chunk) if partitions.get(chunk.partition).is_some() => {
                if partitions.change(chunk.partition, |replica| replica.apply_chunk(&chunk)) {
                    cx.schedule_send(from, chunk.partition);
                }
            }
            Message::Digests(digests) if partitions.get(digests.partition).is_some() => {
                if partitions.lock(digests.partition).compare_digests(&digests) {
                    cx.schedule_send(from, digests.partition);
                }
            }
            Message::Confirms(confirms) => {
                let member = self.member_id(from, generation)?;
                let log_has_room = |partition, cx: &mut CallContext<'_>| self.requests.log_has_room(partition, cx);
                return receiving::receive_confirms(from, member, &confirms, log_has_room, &mut cx)
                    .map(Message::Confirms);
            }
            Message::Usage { partition, buckets } => {
                if let Some(mut replica) = partitions.get(partition).map(Mutex::lock) {
                    for usage in &buckets {
                        replica.store.apply_usage(usage);
                    }
                }
            }
            Message::ForwardBatch(batch) => {
                return self.requests.receive_batch(from, &batch, &mut cx).map(Message::ForwardBatch);
            }
            Message::Replies(replies) => self.requests.receive_replies(&replies, &mut cx),
            Message::Forward(forward) => self.requests.receive_forward(from, forward, &mut cx),
            Message::Forwarded { id, outcome } => self.requests.receive_outcome(id, outcome, &mut cx),
            Message::Fetch { id, bytes } => self.shared.outboxes.fetch(from, id, bytes, cx.effects),
            Message::MirrorsEnd { partition, key } => self.requests.mirrors_ended(partition, key.as_ref(), &cx),
            Message::Interests(update) => {
                self.events().receive_interests(
                    (from.clone(), generation),
                    &update,
                    &self.shared.view,
                    clock.now,
                    effects,
                );
            }
            Message::Events(batch) if batch.to == self.shared.config.identity.generation => {
                self.events().receive_batch((from.clone(), generation), batch, clock.now, effects);
                self.confirm_interests(clock, effects);
                self.answer_publishers(clock.now, effects);
            }
            Message::Chunk(_) | Message::Digests(_) | Message::Events(_) => {}
            control => {
                // Only the data stream brings answers to forwarded commands.
                if control.lane() == Lane::Data {
                    self.shared.outboxes.outbox(from).heard();
                }
                self.control.lock().receive(Sender { name: from, generation }, control, &mut cx);
                // A request that waited for a topology need not wait for the next tick too.
                if cx.effects.topology_changed {
                    let _interrupt = self.shared.executor.interrupt.request();
                    self.requests.serve_all_queues(&mut cx);
                }
            }
        }
        None
    }

    /// The number of this generation of a member in the committed topology.
    fn member_id(&self, name: &MemberName, generation: Generation) -> Option<MemberId> {
        let routing = self.shared.view.routing();
        routing.topology.as_ref()?.with_generation(name, generation).map(|member| member.id)
    }

    /// The failure detector hears of a member.
    pub fn member_up(&self, name: &MemberName, generation: Generation, clock: Clock, effects: &mut Effects) {
        self.control.lock().detected(Sender { name, generation }, Verdict::Up, &mut self.call(clock, 0, effects));
    }

    /// The failure detector declares a member down.
    pub fn member_down(&self, name: &MemberName, generation: Generation, clock: Clock, effects: &mut Effects) {
        self.control.lock().detected(Sender { name, generation }, Verdict::Down, &mut self.call(clock, 0, effects));
    }

    // ---- people and the operator

    /// Asks the coordinator for a change, again and again until the topology shows it: see [`Node::shows`].
    pub fn change(&self, change: Change, clock: Clock) {
        self.control.lock().request(change, clock.now);
    }

    /// Whether the committed topology shows a change.
    pub fn shows(&self, change: &Change) -> bool {
        self.shared.view.routing().topology.as_ref().is_some_and(|topology| is_shown(topology, change))
    }

    /// One run of a member's process has certainly ended, so this member need not wait for it. A later run is not affected.
    pub fn process_ended(&self, name: &MemberName, generation: Generation, clock: Clock) {
        self.control.lock().absences.report_ended(name, generation, clock.now);
    }

    /// Starts to leave: hands over what `intent` says. A drain that already runs continues.
    pub fn begin_leave(&self, intent: Intent, clock: Clock) {
        self.control.lock().begin_leave(intent, &self.shared, clock.now);
    }

    /// The last call of a member that leaves: from here on it answers nothing.
    pub fn finish_leave(&self, clock: Clock, effects: &mut Effects) {
        self.control.lock().finish_leave(&self.shared, clock.now);
        self.events().finish(effects);
    }

    /// How far this member has come with leaving.
    pub fn leave_progress(&self) -> LeaveProgress {
        self.control.lock().leave_progress(&self.shared.view.routing())
    }

    /// Keys that are lost with this member, because no member that stays has a copy in sync (rule L2, shutdown).
    pub fn left_behind(&self) -> u64 {
        let routing = self.shared.view.routing();
        let Some((topology, me)) = routing.topology.as_ref().zip(routing.me) else { return 0 };
        let stays = |id| topology.member(id).is_some_and(|m| matches!(m.state, State::Active | State::Cordoned));
        let held = self.shared.partitions.iter().zip(&topology.partitions).filter(|(_, assignment)| {
            assignment.primary() == Some(me) && !assignment.in_sync().any(|copy| copy != me && stays(copy))
        });
        held.map(|(replica, _)| replica.lock().store.len() as u64).sum()
    }

    // ---- the volume

    /// What is on the volume. To be called before anything else.
    pub fn recover(&self) -> Recovery<'_> {
        Recovery::new(&self.control, &self.shared)
    }

    /// A topology is on disk. Returns false if the volume counts as failed meanwhile: then the file is out of date, and the server
    /// has to find out when the volume can be used again.
    pub fn topology_written(&self, number: u64, clock: Clock, effects: &mut Effects) -> bool {
        self.control.lock().topology_written(number, &mut self.call(clock, 0, effects))
    }

    /// Topologies can't be written: this member continues as one without a volume, until [`Node::volume_returned`].
    pub fn volume_failed(&self, why: &str, clock: Clock, effects: &mut Effects) {
        self.control.lock().volume_failed(why, &mut self.call(clock, 0, effects));
    }

    /// The volume can be written again.
    pub fn volume_returned(&self, clock: Clock, effects: &mut Effects) {
        self.control.lock().volume_returned(&mut self.call(clock, 0, effects));
    }

    /// Whether the newest topology that this member has accepted is on the volume.
    pub fn topology_is_stored(&self) -> bool {
        let control = self.control.lock();
        control.volume.works() && !control.volume.is_behind()
    }

    /// What an earlier generation left on the volume, and can't be used.
    pub fn report_unreadable(&self, what: String) {
        self.control.lock().volume.unreadable = Some(what);
    }

    /// A new snapshot is on the volume.
    pub fn snapshot_written(&self) {
        self.shared.counters.snapshot_stored.store(true, Ordering::Relaxed);
        let mut control = self.control.lock();
        control.volume.snapshot_failed = None;
        control.volume.unreadable = None;
    }

    /// A snapshot could not be written or erased. Returns whether this is news.
    pub fn snapshot_failed(&self, why: String) -> bool {
        self.control.lock().volume.snapshot_failed.replace(why).is_none()
    }

    /// No snapshot is on the volume, or none that anybody would use.
    pub fn snapshot_erased(&self) {
        self.shared.counters.snapshot_stored.store(false, Ordering::Relaxed);
        self.control.lock().volume.snapshot_failed = None;
    }

    /// Ends this member's role in every partition, so that the snapshot which it leaves is final (rule S1, restored
    /// snapshots).
    pub fn retire(&self, effects: &mut Effects) {
        let due = self.control.lock().retire(&self.shared);
        self.shared.outboxes.reply_all(due, effects);
    }

    /// Begins a snapshot; none: nothing is to be written now.
    pub fn snapshot_header(&self, clock: Clock) -> Option<Header> {
        let recovering = self.shared.partitions.iter().filter(|replica| replica.lock().recovered().is_some()).count();
        self.control.lock().snapshot_header(recovering, &self.shared, clock)
    }

    /// Reads about `max_bytes` of a partition for a snapshot, after the pages that were read before. None: this member has no
    /// complete copy.
    pub fn snapshot_page(
        &self,
        partition: Partition,
        before: Option<PartitionSnapshot>,
        max_bytes: usize,
    ) -> Option<PartitionSnapshot> {
        self.shared.partitions.lock(partition).snapshot_page(before, max_bytes)
    }

    /// Whether this member has left for good, so that what is on its volume is of no use to anybody.
    pub fn has_departed(&self) -> bool {
        self.control.lock().has_departed(&self.shared)
    }

    /// Partitions that came back from the volume, and those of them whose snapshot was not final.
    pub fn restored(&self) -> (u64, u64) {
        let load = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        let counters = &self.shared.counters;
        (load(&counters.restored_partitions), load(&counters.restored_lossy))
    }

    // ---- memory

    /// Accounted bytes of all entries.
    pub fn bytes(&self) -> u64 {
        self.shared.partitions.bytes()
    }

    /// Bytes of the changes that copies have not confirmed yet.
    pub fn log_bytes(&self) -> usize {
        self.shared.partitions.log_bytes()
    }

    /// What entries may take now, in bytes.
    pub fn budget(&self) -> u64 {
        self.shared.partitions.budget()
    }

    /// Entries may take this many bytes from now on, at most what is configured. The excess is evicted little by little.
    pub fn set_budget(&self, bytes: u64) {
        self.shared.partitions.set_budget(bytes);
    }

    /// The current `max_memory`, in bytes.
    pub fn max_bytes(&self) -> u64 {
        self.shared.partitions.max_bytes()
    }

    /// Replaces [`Config::max_bytes`], [`Config::reply_room`] and every limit that is derived from them. A lower value
    /// cuts the budget at once; after a higher one, the caller raises it with [`Node::set_budget`].
    pub fn resize(&self, max_bytes: u64, reply_room: u64) {
        self.shared.partitions.set_max_bytes(max_bytes);
        self.shared.executor.set_max_value(self.max_value());
        self.requests.set_reply_room(reply_room);
    }

    /// Runs one short step of defragmentation in a partition. Returns none after the partition's last entry.
    pub fn defragment(
        &self,
        partition: Partition,
        cursor: DefragCursor,
        usage: &mut PageUsage,
    ) -> Option<DefragCursor> {
        self.shared.partitions.lock(partition).store.defragment(cursor, usage)
    }

    // ---- status

    /// Records the counters of the process, which heartbeats then carry.
    pub fn set_usage(&self, usage: ProcessUsage) {
        let counters = &self.shared.counters;
        counters.connections.store(usage.connections, Ordering::Relaxed);
        counters.rejected_callers.store(usage.rejected_callers, Ordering::Relaxed);
        counters.cpu_ms.store(usage.cpu_time.as_millis() as u64, Ordering::Relaxed);
        counters.oversized_values.store(usage.oversized_values, Ordering::Relaxed);
    }

    /// The counters of this member, as its heartbeats carry them.
    pub fn totals(&self) -> admin::Totals {
        self.shared.totals()
    }

    /// The hot keys, big keys and prefixes of this member's primaries. Takes some milliseconds.
    pub fn key_activity(&self, clock: Clock) -> admin::KeyActivity {
        self.shared.partitions.key_activity(clock.now)
    }

    /// The keys of this member's primaries, by database.
    pub fn database_sizes(&self, clock: Clock) -> Vec<admin::DatabaseSize> {
        self.shared.partitions.database_sizes(clock.now)
    }

    /// The keys of this member's primaries, by the name of their map.
    pub fn map_sizes(&self) -> impl Iterator<Item = (String, u64)> {
        let sizes = self.shared.partitions.map_sizes().into_iter();
        sizes.map(|(name, keys)| (String::from_utf8_lossy(&name).into_owned(), keys))
    }

    /// The seconds from the last write of an entry to its eviction, estimated from a sample.
    pub fn evicted_ages(&self) -> admin::Histogram {
        self.shared.partitions.evicted_ages()
    }

    /// Whether clients should be sent here, or why not (rule O10, readiness).
    pub fn ready(&self, clock: Clock) -> Result<(), String> {
        status::ready(&self.shared, &self.control.lock(), clock)
    }

    /// Whether this member has heard from a quorum recently enough to execute commands. Takes no lock.
    pub fn has_lease(&self, now: Millis) -> bool {
        self.shared.view.has_lease(now)
    }

    /// Whether clients should leave: this member can't answer, and the others probably can.
    pub fn is_cut_off(&self, now: Millis) -> bool {
        let routing = self.shared.view.routing();
        let control = self.control.lock();
        routing.topology.as_ref().is_some_and(|topology| control.reachability.is_cut_off(topology, now))
    }

    /// Where clients are connected.
    pub fn client_connections(&self, now: Millis) -> ClientConnections {
        status::client_connections(&self.shared, &self.control.lock(), now)
    }

    /// The admin service's status.
    pub fn status(&self, clock: Clock) -> admin::StatusReply {
        let sizing_windows = self.sizing.lock().closed(clock.now);
        let cpu_millicores = self.sizing.lock().cpu_millicores();
        // The report locks every partition, so heartbeats would wait if `control` were locked first.
        let own = self.shared.report();
        admin::StatusReply {
            sizing_windows,
            cpu_millicores,
            ..status::status(&own, &self.shared, &self.control.lock(), clock)
        }
    }

    /// The admin service's topology: who owns which partition.
    pub fn topology(&self) -> admin::TopologyReply {
        let routing = self.shared.view.routing();
        routing.topology.as_ref().map(|topology| status::owners(topology)).unwrap_or_default()
    }

    /// Members of the cluster, also those that are down.
    pub fn members(&self) -> usize {
        self.shared.view.routing().topology.as_ref().map_or(0, |topology| topology.members.len())
    }

    /// Configured peers with a wrong port, each with how to fix it.
    pub fn misdirected_peers(&self) -> Vec<admin::Problem> {
        problems::misdirected_peers(&self.shared, &self.control.lock())
    }

    /// Members whose copies of this member's partitions don't come into sync.
    pub fn stalled_copies(&self, clock: Clock) -> Vec<admin::Problem> {
        problems::stalled_copies(&self.shared, clock)
    }

    /// Work that waits here now.
    pub fn backlog(&self) -> Backlog {
        let mut backlog = Backlog { bytes: self.bytes(), requests: self.requests.count(), changes: 0 };
        for replica in self.shared.partitions.iter() {
            let (requests, changes) = replica.lock().backlog();
            backlog.requests += requests;
            backlog.changes += changes;
        }
        backlog
    }

    /// Reads of clients that mirrors answered.
    pub fn mirror_hits(&self) -> u64 {
        self.shared.counters.mirror_hits.load(Ordering::Relaxed)
    }

    /// This member's copy of a partition, and the last change that it has. For comparing copies in tests.
    pub fn holding(&self, partition: Partition) -> (Version, Vec<Record>) {
        let replica = self.shared.partitions.lock(partition);
        (replica.last(), replica.store.read_from(0, usize::MAX).0)
    }
}
