//! Per-connection state: parsing, dispatch and reply order.
//!
//! Commands are processed in groups of up to 16. A group is first parsed and looked up, then its entries are
//! prefetched, and then its commands are executed in order. The effects of all groups are applied at the end.
//!
//! A command must wait if an earlier one for the same partition is unanswered and the topology has changed since,
//! because the two could go to different primaries and be reordered (rule F2, order of commands). No more input is
//! processed until it is sent.
//!
//! [`Session`] has its methods in six files: this one processes the input, [`claims`] finds the memory for a command,
//! [`permissions`] checks it, [`dispatch`] executes it, [`gather`] executes many reads together, and [`tasks`] resumes
//! blocked commands. Each of the other files has one part of a session's state and its logic. Those don't depend on
//! `Session`: they take their dependencies as arguments, such as the `Outbox` for replies.

mod claims;
mod confirmation;
mod dispatch;
mod gather;
mod loads;
mod monitor;
mod outbox;
mod parsing;
mod permissions;
mod plan;
mod pushes;
mod subscriptions;
mod tasks;
mod timing;
mod tracking;
mod tracking_options;
mod transactions;
mod waits;

use std::{cell::OnceCell, collections::VecDeque, sync::Arc, time::Duration};

use bytes::{Buf, Bytes};
use mizuya_cluster::{effects::LongReply, protocol::origin::RequestId};
use mizuya_store::{
    clock::Millis,
    commands::{
        Args, Database,
        command_table::{Command, CommandId},
    },
    mutant,
    resp::{Reply, RequestParser},
};

pub(crate) use self::outbox::CloseState;
use self::{
    gather::OF_GATHER,
    loads::PendingLoads,
    outbox::Outbox,
    parsing::{CommandGroup, ParsedCommand, ParsedKind, limits},
    pushes::PushState,
    timing::Timings,
    tracking::ClientTracking,
    transactions::TransactionState,
    waits::{OF_TASK, Waits},
};
use crate::{
    MAX_IN_FLIGHT,
    access::Login,
    backend::{Batch, LateReplies, LateReply, Lateness},
    clients::Client,
    jobs::Job,
    long_reply::PartReply,
    memory::SMALL_COMMAND,
    port::Port,
    pushes::{Mailbox, monitors::MonitoredCommand, trackers::invalidate},
};

/// Unread bytes beyond which pushes stay in the mailbox, where connections share them.
const PUSH_WINDOW: usize = 16 << 10;

/// Whether a command was executed or sent to the partition's primary.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Dispatch {
    Accepted,
    /// It must wait for earlier commands; nothing was done.
    MustWait,
}

/// The treatment of the writes that have not begun (rule C10, late writes).
#[derive(Clone, Copy)]
pub(crate) enum Writes {
    Start,
    /// No command is executed for now.
    Hold,
    Refuse(Lateness),
}

pub(crate) struct Session {
    pub(crate) port: Arc<Port>,
    pub(crate) client: Arc<Client>,
    pub(crate) login: Login,
    database: Database,
    pub(crate) parser: RequestParser,
    pub(crate) outbox: Outbox,
    pub(crate) transaction: TransactionState,
    pub(crate) waits: Waits,
    timings: Timings,
    loads: PendingLoads,
    pushes: PushState,
    /// Oldest first.
    jobs: VecDeque<Job>,
    /// The number of the last gather.
    gathers: u32,
    /// Bytes of the client's names, which are behind a lock in `client`.
    label_bytes: u16,
    /// A limit stopped processing before the end of the input.
    pub(crate) has_unprocessed_input: bool,
    /// The last commands took long, so other clients of this thread go first.
    yields: bool,
    /// The next command waits, because a copy of it doesn't fit into the process.
    lacks_room: bool,
    /// Since when it has done so.
    without_room: Option<Millis>,
}

impl Session {
    pub(crate) fn new(port: Arc<Port>, client: Arc<Client>) -> Self {
        let login = Login::new(&port.access);
        let limits = limits(&login, &port);
        Self {
            port,
            client,
            login,
            database: Database::default(),
            parser: RequestParser::new(limits),
            outbox: Outbox::default(),
            transaction: TransactionState::default(),
            waits: Waits::default(),
            timings: Timings::default(),
            loads: PendingLoads::default(),
            pushes: PushState::default(),
            jobs: VecDeque::new(),
            gathers: 0,
            label_bytes: 0,
            has_unprocessed_input: false,
            yields: false,
            lacks_room: false,
            without_room: None,
        }
    }

    pub(crate) fn now(&self) -> Millis {
        self.port.backend.clock().now
    }

    #[inline]
    pub(crate) fn next_job(&mut self) -> Option<Job> {
        let job = self.jobs.pop_front()?;
        if self.jobs.is_empty() {
            self.jobs = VecDeque::new();
        }
        Some(job)
    }

    /// Drops the replies so far, because the socket is closed. Call it again after each [`Session::process`].
    pub(crate) fn discard_replies(&mut self) {
        self.outbox.discard();
        self.report_unread_bytes();
    }

    /// Whether a command continues only when the client has read more.
    pub(crate) fn is_held_up_by_client(&self) -> bool {
        self.outbox.has_output()
            && (self.outbox.waits_for_reader || !self.outbox.is_within_limits(&self.port.memory, &self.login))
    }

    /// Whether every command has its reply; replies may still wait to be written.
    pub(crate) fn is_answered(&self) -> bool {
        self.outbox.queue.is_empty() && !self.waits.is_blocked()
    }

    /// Whether [`Session::process`] can do more now: the client has read its replies, or there is memory again.
    pub(crate) fn can_resume(&self) -> bool {
        self.has_unprocessed_input && self.may_start_command()
            || self.outbox.waits_for_reader && !self.outbox.has_output()
            || self.gets_pushes() && self.has_pushes_to_take()
    }

    /// Bytes of commands that were taken from the input and are not answered.
    pub(crate) fn pending_request_bytes(&self) -> usize {
        self.transaction.queued_bytes() + self.waits.blocking_bytes() + self.outbox.queue.request_bytes()
    }

    /// Returns how many bytes of commands may be buffered until the client reads its replies. Commands of
    /// unauthenticated clients are never buffered.
    pub(crate) fn max_queued_bytes(&self) -> usize {
        if self.login.is_authenticated() { limits(&self.login, &self.port).request } else { 0 }
    }

    /// Whether the only unwritten reply answers a `PING`, as when a pool tests the connection.
    pub(crate) fn has_only_pong(&self) -> bool {
        const PONG: &[u8] = b"+PONG\r\n";
        let output = &self.outbox.queue.output;
        self.client.has_just_pinged() && output.remaining() == PONG.len() && PONG.starts_with(output.chunk())
    }

    /// Whether the connection closes with the pending reply, for rebalancing.
    pub(crate) fn ends_with_this_reply(&self) -> bool {
        self.outbox.has_output() && self.client.should_move() && self.transaction.is_empty() && !self.gets_pushes()
    }

    /// Returns when [`Session::process`] has work even without a reply.
    #[inline]
    pub(crate) fn deadline(&self) -> Option<Millis> {
        self.waits.deadline().into_iter().chain(self.pushes.tracking().and_then(ClientTracking::deadline)).min()
    }

    /// Returns how many late replies must arrive before there is anything to do, short of a deadline. Each member
    /// answers separately, and waking for each would cost more than the commands.
    #[inline]
    pub(crate) fn replies_to_continue(&self) -> usize {
        match self.waits.gather() {
            Some(gather) => gather.unanswered(),
            None if self.waits.is_empty() && self.loads.is_empty() && self.outbox.is_delayed_for_all_replies() => {
                self.outbox.queue.awaited().len()
            }
            None => 1,
        }
    }

    #[inline]
    fn gets_pushes(&self) -> bool {
        self.pushes.mailbox().is_some()
    }

    /// Subscribers and monitors have none (rule P6, subscribers in a roll).
    #[inline]
    pub(crate) fn idle_timeout(&self) -> Option<Duration> {
        let timeout = self.port.access.connections.idle_timeout();
        timeout.filter(|_| !self.pushes.is_subscribed() && !self.pushes.is_monitor())
    }

    /// Invalidates everything after the last reply, when the node closes the connection. Jedis doesn't notice a closed
    /// connection while it serves hits, but it reads pushes (rule I5, missed changes).
    pub(crate) fn invalidate_before_close(&mut self) {
        if self.pushes.tracking().is_some() {
            self.outbox.queue.write_push(&invalidate(Reply::Nil));
        }
    }

    pub(crate) fn count_bytes(&self, read: usize, written: usize) {
        self.port.command_stats.count_bytes(read, written);
        self.client.record_progress(|| self.port.backend.clock().now);
    }

    /// Publishes all memory that the connection keeps alive while it waits, by which the node selects the clients to
    /// shed. Watched keys and subscriptions have node-wide limits instead, and so have commands beyond
    /// [`SMALL_COMMAND`], until their client stalls.
    pub(crate) fn report_held_bytes(&self, input_bytes: usize) {
        let mut commands = input_bytes + self.pending_request_bytes();
        let awaits_client = || self.is_answered() && !self.has_unprocessed_input || self.outbox.has_output();
        if commands > SMALL_COMMAND && !(awaits_client() && self.client.is_stalled(self.now())) {
            commands = SMALL_COMMAND;
        }
        commands += self.parser.allocated_bytes();
        let reserved = self.outbox.long_reader.as_ref().map_or(0, |reader| reader.held());
        let elsewhere = self.outbox.queue.remote_bytes().min(reserved);
        let replies = self.outbox.queue.held_bytes() + self.waits.reply_bytes() + elsewhere;
        let bytes = commands + replies + self.pushes.held_bytes() + usize::from(self.label_bytes);
        let awaits_node = || !self.is_answered() && self.outbox.queue.unread_bytes() == 0;
        // A connection that was shed would be selected again until its requests end, instead of one that can be closed.
        let bytes = if self.outbox.is_broken() { 0 } else { bytes };
        self.client.set_held(bytes, awaits_node, || self.port.backend.clock().now);
    }

    /// Publishes the number of unwritten reply bytes, and updates this connection's share of the memory of all clients.
    pub(crate) fn report_unread_bytes(&mut self) {
        self.client.set_unread(self.outbox.queue.output.remaining());
        self.outbox.charge_memory(&self.port.memory);
    }

    /// Whether the client's next command can be executed now.
    #[inline]
    pub(crate) fn accepts_commands(&self) -> bool {
        self.outbox.is_open()
            && !self.waits.is_blocked()
            && !self.lacks_room
            && self.outbox.is_within_limits(&self.port.memory, &self.login)
    }

    /// Whether the user's rate allows the next command too. Pushes don't depend on that.
    #[inline]
    fn may_start_command(&self) -> bool {
        self.accepts_commands() && self.login.rate().is_none_or(|rate| rate.pause(self.now()).is_zero())
    }

    /// Charges commands to the user's rate. Call it before they run, because they may change the user.
    #[inline]
    fn charge_rate(&self, commands: usize) {
        if self.login.rate().is_some_and(|rate| rate.count(commands as u64, self.now())) {
            self.port.access.count_limited_read();
        }
    }

    /// Whether a command has to yield to other clients of this thread.
    pub(crate) fn should_yield(&self) -> bool {
        self.yields || !self.waits.is_empty() && self.waits.has_ready_task()
    }

    /// Executes the commands in `input` as far as limits allow. Returns the number of bytes consumed. `judge` is called
    /// with the time if there is anything to execute. `owner` has the input if it is long.
    pub(crate) fn process(
        &mut self,
        input: &[u8],
        owner: Option<&Bytes>,
        judge: impl FnOnce(Millis, &Port) -> Writes,
    ) -> usize {
        self.catch_up();
        if input.is_empty() && self.waits.is_empty() {
            self.client.set_buffered(0, self.outbox.queue.output.remaining());
            self.has_unprocessed_input = false;
            return 0;
        }
        let mut batch = self.port.backend.batch();
        match judge(batch.context.clock().now, &self.port) {
            Writes::Start => {}
            Writes::Hold => return 0,
            Writes::Refuse(lateness) => batch.lateness = Some(lateness),
        }
        batch.long_input = owner.cloned();
        let was_answered = self.outbox.queue.is_empty() && !self.outbox.has_output();
        let mut executed = 0;
        let mut last = None;
        let mut taken = 0;
        let node = self.port.backend.node();
        let is_observed = node.protection().delays_reads() || node.events().has_monitors();
        loop {
            if !self.waits.is_empty() {
                self.continue_waits(&mut batch);
            }
            if self.gets_pushes() && taken < input.len() {
                // Waiting pushes go before the replies to later commands.
                self.take_pushes_up_to(usize::MAX);
            }
            self.has_unprocessed_input = !self.may_start_command() || batch.effects.exceeds_time_slice();
            if self.has_unprocessed_input || taken == input.len() {
                break;
            }
            let max_commands = self.max_commands_to_parse();
            let inline = OnceCell::new();
            let mut group = CommandGroup::default();
            group.parse(&mut self.parser, &input[taken..], &inline, max_commands, &self.port.backend, &batch.context);
            if group.commands.is_empty() {
                break;
            }
            if group.read_bytes == input.len() - taken && !is_observed && self.try_gather(&mut batch, &group) {
                taken = input.len();
                executed += group.commands.len() as u64;
                self.charge_rate(group.commands.len());
                last = group.commands.last().and_then(ParsedCommand::command);
                self.has_unprocessed_input = true;
                break;
            }
            group.prefetch(&self.port.backend);
            batch.context.expect(group.commands.len());
            for parsed in &group.commands {
                let _copy = match self.admit_next(&batch, parsed) {
                    Ok(claim) => claim,
                    Err(Dispatch::Accepted) => {
                        taken += parsed.length;
                        continue;
                    }
                    Err(Dispatch::MustWait) => break,
                };
                if is_observed && let Some((command, args)) = group.resolve(parsed) {
                    self.observe(&mut batch, command, args);
                }
                let is_timed = parsed.command().is_some_and(|command| self.port.command_stats.count_call(command));
                if is_timed && let Some((command, args)) = group.resolve(parsed) {
                    self.start_timing(command, args);
                }
                let is_command = !matches!(parsed.kind, ParsedKind::Empty | ParsedKind::ProtocolError(_));
                self.charge_rate(usize::from(is_command));
                self.execute_parsed(&mut batch, &group, parsed);
                if is_timed {
                    self.finish_timing();
                }
                taken += parsed.length;
                executed += u64::from(is_command);
                last = parsed.command().or(last);
            }
        }
        if !self.outbox.queue.is_empty() && was_answered && executed > 1 && !self.has_unprocessed_input {
            self.outbox.write_replies_together(batch.context.clock().now);
        }
        if let Some(command) = last {
            self.client.set_last_command(command, batch.context.clock().now);
            self.client.count_commands(executed);
        }
        self.client.set_buffered(input.len() - taken, self.outbox.queue.output.remaining());
        if self.gets_pushes() {
            self.receive_pushes();
        }
        self.outbox.charge_memory(&self.port.memory);
        self.finish_timing();
        self.yields = batch.effects.exceeds_time_slice();
        self.port.backend.finish(batch);
        taken
    }

    /// Handles what has happened since the last commands: replies, pushes and changes of users.
    #[allow(clippy::inline_always)] // a part of `process`, which runs for each read
    #[inline(always)]
    fn catch_up(&mut self) {
        self.outbox.continue_long_reply(&self.port);
        self.finish_timing();
        self.yields = false;
        self.lacks_room = false;
        if let Some(reader) = &mut self.outbox.long_reader {
            reader.begin_round();
        }
        self.loads.release_if_answered(&self.outbox.queue);
        self.outbox.charge_memory(&self.port.memory);
        self.refresh_login();
        if self.gets_pushes() {
            self.receive_pushes();
        }
    }

    /// Picks up changed users, and ends the connection if its user was removed.
    #[inline]
    fn refresh_login(&mut self) {
        if !self.login.refresh(&self.port.access) {
            self.outbox.close(CloseState::Broken);
        }
    }

    /// Returns how many commands to parse: no more than can be accepted, or the rest would have to be parsed again.
    fn max_commands_to_parse(&self) -> usize {
        let max = MAX_IN_FLIGHT - self.outbox.queue.in_flight();
        // Before login, parse one command at a time: a login changes the parser's limits for the next command.
        if self.login.is_authenticated() { max } else { max.min(1) }
    }

    /// Applies a drill's read delay to a command, and reports the command to monitors.
    #[cold]
    fn observe(&mut self, batch: &mut Batch, command: &'static Command, args: &Args<'_>) {
        let node = self.port.backend.node();
        if node.protection().delays_reads() {
            self.outbox.delay_for_drill(node.protection().read_delay(command, args), batch.context.clock().now);
        }
        // Unauthenticated clients must not be able to trip a monitor's rate limit.
        if node.events().has_monitors() && self.login.is_authenticated() {
            let monitored =
                MonitoredCommand { command, args, database: self.next_database(), peer: self.client.peer() };
            monitor::report(&self.port, batch, &monitored);
        }
    }

    /// Call this before the command is executed.
    #[cold]
    fn start_timing(&mut self, command: &'static Command, args: &Args<'_>) {
        // A command in a transaction is only queued now. `EXEC` is timed.
        if self.transaction.is_open() && command.id != CommandId::Exec {
            return;
        }
        self.timings.start(&self.port, self.outbox.queue.next_request(), command, args);
    }

    /// Records the latency of each timed command whose reply has reached the output. Unanswered commands stay timed.
    #[inline]
    fn finish_timing(&mut self) {
        self.timings.finish(&self.port, &self.client, &self.outbox.queue);
    }

    /// Handles replies that were not ready immediately, and signals.
    pub(crate) fn receive_replies(&mut self, replies: LateReplies) {
        for (id, reply) in replies {
            match reply {
                LateReply::Whole(reply) if id.request & OF_GATHER == OF_GATHER => self.waits.receive_list(id, reply),
                reply if id.request & OF_TASK != 0 => match (self.waits.resume(id), reply) {
                    (Some(task), LateReply::Whole(reply)) => task.receive(id.part, reply),
                    (Some(task), LateReply::Long(event)) => task.receive_long(id.part, event),
                    (None, LateReply::Long(LongReply::Remote { id, .. })) => self.port.backend.fetch_reply(id, 0),
                    _ => {}
                },
                LateReply::Whole(reply) => self.receive_reply(id, reply),
                LateReply::Long(event) => {
                    self.loads.receive(id, false, &mut self.jobs);
                    let unwanted = self.outbox.queue.receive_long(id, event, &self.port.command_stats);
                    self.port.backend.discard_replies(unwanted);
                }
                // A client that was chosen for shedding may have caught up meanwhile, and then stays connected.
                LateReply::Close if self.client.held_bytes() > 0 => self.outbox.close(CloseState::Broken),
                LateReply::Close | LateReply::Wake => {}
            }
        }
    }

    /// Puts a reply into its reserved slot, unless the loader has to answer instead.
    fn receive_reply(&mut self, id: RequestId, reply: Reply) {
        if !self.loads.receive(id, reply.needs_load(), &mut self.jobs) {
            let unwanted = self.outbox.queue.receive(id, PartReply::Here(reply), &self.port.command_stats);
            self.port.backend.discard_replies(unwanted);
        }
    }

    /// Whether pushes may be added to the output now. They may not while a multi-step command could be in the middle of
    /// its reply (rule E7, order of pushes), or while `max_unread` bytes are unread.
    fn can_buffer_pushes(&self, max_unread: usize) -> bool {
        (self.accepts_commands() || mutant!("push_interrupts_a_reply"))
            && self.outbox.queue.unread_bytes() < max_unread
            && !self.outbox.discards
    }

    /// Whether [`Session::receive_pushes`] would move a push to the output.
    fn has_pushes_to_take(&self) -> bool {
        self.pushes.mailbox().is_some_and(|mailbox| mailbox.queued_bytes() > 0) && self.can_buffer_pushes(PUSH_WINDOW)
    }

    /// Takes as many pushes as the client is likely to read soon, or ends the connection if its mailbox was closed.
    #[cold]
    fn receive_pushes(&mut self) {
        if self.pushes.mailbox().is_some_and(Mailbox::is_closed) {
            self.outbox.close(CloseState::Broken);
        }
        self.take_pushes_up_to(PUSH_WINDOW);
        let waits_in_mailbox = self.pushes.tracking().is_some()
            && !self.is_answered()
            && self.pushes.mailbox().is_some_and(Mailbox::has_invalidation);
        if let Some(tracking) = self.pushes.tracking_mut() {
            tracking.overtake_slow_commands(waits_in_mailbox, &mut self.outbox, self.port.backend.clock().now);
        }
    }

    #[cold]
    fn take_pushes_up_to(&mut self, max_unread: usize) {
        while self.can_buffer_pushes(max_unread)
            && let Some(push) = self.pushes.mailbox().and_then(Mailbox::pop)
        {
            self.pushes.write(&push, &self.login, self.database, &mut self.outbox);
        }
    }

    /// Answers the newest command.
    fn answer(&mut self, reply: Reply) {
        self.port.command_stats.count_reply(&reply);
        self.outbox.queue.push_ready(reply);
    }

    /// Returns the id for the command that is being dispatched, so it must be called before that command enters the
    /// reply queue. `part` numbers the parts of a command that is split over partitions, and is 0 otherwise.
    fn request_id(&self, part: u32) -> RequestId {
        RequestId { connection: self.client.id, request: self.outbox.queue.next_request(), part }
    }

    /// The database of the client's next command, also within a transaction.
    fn next_database(&self) -> Database {
        self.transaction.selected_database().unwrap_or(self.database)
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        self.waits.abandon_all(&self.port.backend);
        self.pushes.end(&self.port, &self.client);
        self.outbox.release_memory(&self.port.memory);
        self.port.clients.remove(self.client.id);
    }
}
