//! Per-connection state: parsing, dispatch and reply order.
//!
//! Commands are processed in groups of up to 16. A group is first parsed and looked up, then its entries are
//! prefetched, and then its commands are executed in order. The effects of all groups are applied at the end.
//!
//! A command must wait if an earlier one for the same partition is unanswered and the topology has changed since,
//! because the two could go to different primaries and be reordered (rule F2, order of commands). No more input is
//! processed until it is sent.

mod dispatch;
mod loads;
mod long_list;
mod monitor;
mod parsing;
mod permissions;
mod pushes;
mod scripts;
mod subscriptions;
mod tasks;
mod timing;
mod tracking;
mod tracking_options;
mod transactions;

use std::{io, sync::Arc, time::Duration};

use bytes::{Buf, Bytes};
use mizuya_cluster::{multi::Output, origin::RequestId};
use mizuya_store::{
    commands::{
        Database, borrow_args,
        command_table::{self, Command},
        copy_args,
    },
    resp::{OutputBuffer, Protocol, ProtocolError, Reply, RequestParser},
};
use smallvec::SmallVec;
use tokio::time::Instant;

use self::{
    loads::PendingLoads,
    parsing::{CommandGroup, KeyCommand, ParsedCommand, ParsedKind, limits},
    pushes::PushState,
    tasks::Waits,
    timing::Timings,
    transactions::TransactionState,
};
use super::{
    access::{CommandRate, Login},
    clients::Client,
    long_reply::WriteProgress,
    port::PortContext,
    reply_queue::{Received, ReplyQueue},
};
use crate::{
    engine::{
        Batch,
        reply_router::{LateReplies, LateReply},
    },
    memory::client_memory::MAX_UNREAD_WHEN_FULL,
};

/// Unanswered requests of one connection, or parts of requests, beyond which no more are accepted.
pub const MAX_IN_FLIGHT: usize = 1024;
/// First words of the lines of an HTTP request. A web page could make a browser send commands in a request's body.
const HTTP: [&[u8]; 2] = [b"post", b"host:"];

/// Maximum time that replies wait for the other replies to the same read. Only a stalled command makes them wait that
/// long.
const MAX_PIPELINE_DELAY: Duration = Duration::from_millis(10);

/// Bytes of replies that a client may leave unread before it has authenticated.
const MAX_UNREAD_BEFORE_LOGIN: usize = 16 << 10;

/// Whether and how the connection ends.
#[derive(Clone, Copy, PartialEq, Eq)]
enum CloseState {
    Open,
    /// After the replies to what was accepted, because of `QUIT`.
    AfterReplies,
    /// After those replies too, but because the client's input was refused. The client may keep sending for a while.
    Refused,
    /// At once: the rest of a reply is lost, or the client doesn't read while memory is short.
    Broken,
}

/// Whether a command was executed or sent to the partition's primary.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Dispatch {
    Accepted,
    /// It must wait for earlier commands; nothing was done.
    MustWait,
}

/// Bytes of this connection that are charged to the accounts of all connections.
#[derive(Default)]
struct Charged {
    replies: u32,
    requests: u32,
}

pub(super) struct Session {
    port: Arc<PortContext>,
    client: Arc<Client>,
    protocol: Protocol,
    database: Database,
    parser: RequestParser,
    replies: ReplyQueue,
    output: OutputBuffer,
    deferred: DeferredWork,
    transaction: TransactionState,
    login: Login,
    close_state: CloseState,
    charged: Charged,
}

/// Work that has to wait. Boxed, because an idle connection should take little memory.
#[derive(Default)]
struct DeferredWork {
    waits: Option<Box<Waits>>,
    /// A long reply continues when the client has read what is written of it.
    waits_for_reader: bool,
    /// The limits did not allow to execute all of the input.
    has_unprocessed_input: bool,
    /// The last commands took long, so other clients of this thread go first.
    yields: bool,
    write_delay: Option<Box<WriteDelay>>,
    timings: Option<Box<Timings>>,
    loads: Option<Box<PendingLoads>>,
    pushes: Option<Box<PushState>>,
}

/// Keeps finished replies in the output for a while.
struct WriteDelay {
    until: Instant,
    /// The delay ends early once this many requests are answered. `None` for a drill's delay.
    awaited_requests: Option<u64>,
}

impl Session {
    pub(super) fn new(port: Arc<PortContext>, client: Arc<Client>) -> Self {
        let login = Login::new(&port.access);
        let limits = limits(&login, &port);
        Self {
            port,
            client,
            protocol: Protocol::default(),
            database: Database::default(),
            parser: RequestParser::new(limits),
            login,
            replies: ReplyQueue::default(),
            output: OutputBuffer::default(),
            deferred: DeferredWork::default(),
            transaction: TransactionState::default(),
            close_state: CloseState::Open,
            charged: Charged::default(),
        }
    }

    pub(super) fn client(&self) -> &Client {
        &self.client
    }

    pub(super) fn is_closing(&self) -> bool {
        self.close_state != CloseState::Open
    }

    /// Whether the connection must be closed at once, because the client can't be told otherwise that a reply is
    /// incomplete.
    pub(super) fn is_broken(&self) -> bool {
        self.close_state == CloseState::Broken
    }

    /// Whether the connection is closing because of a protocol error, such as an oversized request.
    pub(super) fn is_refused(&self) -> bool {
        self.close_state == CloseState::Refused
    }

    /// Whether every command has its reply; replies may still wait to be written.
    pub(super) fn is_answered(&self) -> bool {
        self.replies.is_empty() && !self.is_blocked()
    }

    /// Whether the last call of [`Session::process`] has left commands in the input.
    pub(super) fn has_unprocessed_input(&self) -> bool {
        self.deferred.has_unprocessed_input
    }

    /// Whether [`Session::process`] can do more now: the client has read its replies, or there is memory again.
    pub(super) fn can_resume(&self) -> bool {
        self.deferred.has_unprocessed_input && self.accepts_commands()
            || self.deferred.waits_for_reader && !self.has_output()
            || self.gets_pushes() && self.has_pushes_to_take()
    }

    /// Bytes of commands that were taken from the input and are not answered.
    pub(super) fn pending_request_bytes(&self) -> usize {
        self.queued_bytes() + self.blocking_bytes() + self.replies.request_bytes()
    }

    /// Returns how many bytes of commands may be buffered until the client reads its replies. Commands of
    /// unauthenticated clients are never buffered.
    pub(super) fn max_queued_bytes(&self) -> usize {
        if self.login.is_authenticated() { limits(&self.login, &self.port).request } else { 0 }
    }

    /// How many bytes the command that is being read needs at least.
    pub(super) fn missing_bytes(&self, buffered: usize) -> usize {
        self.parser.missing_bytes(buffered)
    }

    pub(super) fn output(&mut self) -> &mut OutputBuffer {
        &mut self.output
    }

    pub(super) fn has_output(&self) -> bool {
        self.output.has_remaining()
    }

    /// Whether the only unwritten reply answers a `PING`, as when a pool tests the connection.
    pub(super) fn has_only_pong(&self) -> bool {
        const PONG: &[u8] = b"+PONG\r\n";
        self.client.has_just_pinged() && self.output.remaining() == PONG.len() && PONG.starts_with(self.output.chunk())
    }

    /// Whether the connection closes with the pending reply, for rebalancing.
    pub(super) fn ends_with_this_reply(&self) -> bool {
        self.has_output() && self.client.should_move() && !self.has_transaction_state() && !self.gets_pushes()
    }

    /// Whether a long reply continues only when the client has read more.
    pub(super) fn waits_for_reader(&self) -> bool {
        self.deferred.waits_for_reader
    }

    /// Whether replies are held back, by a drill or for the rest of their pipeline.
    #[inline]
    pub(super) fn is_delayed(&mut self) -> bool {
        let written = self.replies.written_requests();
        self.deferred.write_delay.take_if(|delay| {
            delay.awaited_requests.is_some_and(|awaited| written >= awaited) || delay.until <= Instant::now()
        });
        self.deferred.write_delay.is_some()
    }

    pub(super) fn delayed_until(&self) -> Option<Instant> {
        self.deferred.write_delay.as_ref().map(|delay| delay.until)
    }

    /// Sends the replies to all commands so far in one write, as Redis answers one read with one write. They come from
    /// several nodes, and a write per node would cost more than the commands.
    fn write_replies_together(&mut self) {
        let awaited_requests = Some(self.replies.next_request());
        let delay = || Box::new(WriteDelay { until: Instant::now() + MAX_PIPELINE_DELAY, awaited_requests });
        self.deferred.write_delay.get_or_insert_with(delay);
    }

    /// Shows a command to drills and monitors.
    #[cold]
    fn observe(&mut self, batch: &mut Batch, group: &CommandGroup<'_>, parsed: &ParsedCommand) {
        if self.port.engine.node().protection().delays_reads() {
            self.delay(group, parsed);
        }
        if self.port.engine.node().events().has_monitors() {
            self.report_to_monitors(batch, group, parsed);
        }
    }

    /// Delays the replies if a drill slows down this read.
    fn delay(&mut self, group: &CommandGroup<'_>, parsed: &ParsedCommand) {
        let (ParsedKind::OneKey(KeyCommand { command, .. }, args) | ParsedKind::Other(command, args)) = &parsed.kind
        else {
            return;
        };
        let delay = self.port.engine.node().protection().read_delay(command, &group.args[args.clone()]);
        // Later commands don't extend the delay, or they could hold back the first reply forever.
        let is_drilled = self.deferred.write_delay.as_ref().is_some_and(|delay| delay.awaited_requests.is_none());
        if !delay.is_zero() && !is_drilled {
            let until = Instant::now() + delay;
            self.deferred.write_delay = Some(Box::new(WriteDelay { until, awaited_requests: None }));
        }
    }

    /// Returns the user's rate limit, if any.
    #[inline]
    pub(super) fn rate(&self) -> Option<&Arc<CommandRate>> {
        self.login.rate()
    }

    pub(super) fn count_read(&self, count: usize) {
        self.port.clients.count_bytes(count, 0);
    }

    /// For [`Clients::slowest_reader`](super::clients::Clients::slowest_reader).
    pub(super) fn report_unread_bytes(&mut self) {
        self.client.set_unread(self.output.remaining());
        self.charge_memory();
    }

    /// Counts written bytes. Fails if the socket accepted none.
    pub(super) fn count_written(&self, count: usize) -> io::Result<()> {
        self.port.clients.count_bytes(0, count);
        if count == 0 { Err(io::ErrorKind::WriteZero.into()) } else { Ok(()) }
    }

    /// Bytes of replies that are here and that the client has not read.
    fn unread_bytes(&self) -> usize {
        self.replies.waiting_bytes() + self.output.remaining()
    }

    fn charge_memory(&mut self) {
        let unread = self.unread_bytes();
        self.port.memory.replies.charge(&mut self.charged.replies, unread);
        self.port.memory.requests.charge(&mut self.charged.requests, self.replies.request_bytes());
    }

    /// Whether the client's next command can be executed now.
    #[inline]
    pub(super) fn accepts_commands(&self) -> bool {
        self.close_state == CloseState::Open && !self.is_blocked() && self.is_within_limits()
    }

    /// Whether the limits allow one more command.
    fn is_within_limits(&self) -> bool {
        let unread = self.unread_bytes();
        self.replies.in_flight() < MAX_IN_FLIGHT
            && unread + self.replies.remote_bytes() < self.port.memory.replies.limit()
            && (unread < MAX_UNREAD_BEFORE_LOGIN || self.login.is_authenticated())
            && self.replies.request_bytes() < self.port.memory.requests.limit()
    }

    /// Executes the commands in `input` as far as limits allow. Returns how many bytes they took.
    pub(super) fn process(&mut self, input: &[u8]) -> usize {
        self.continue_long_reply();
        self.finish_timing();
        self.deferred.yields = false;
        self.deferred.loads.take_if(|_| self.replies.is_empty());
        self.charge_memory();
        if !self.login.refresh(&self.port.access) {
            self.close_state = CloseState::AfterReplies;
        }
        if self.gets_pushes() {
            self.receive_pushes();
        }
        if input.is_empty() && self.deferred.waits.is_none() {
            self.client.set_buffered(0, self.output.remaining());
            self.deferred.has_unprocessed_input = false;
            return 0;
        }
        let mut batch = self.port.engine.batch();
        let was_answered = self.replies.is_empty() && !self.has_output();
        let mut executed = 0;
        let mut last = None;
        let mut taken = 0;
        let node = self.port.engine.node();
        let is_observed = node.protection().delays_reads() || node.events().has_monitors();
        let mut group = CommandGroup { commands: SmallVec::new(), args: SmallVec::new(), inline: Vec::new() };
        loop {
            if self.deferred.waits.is_some() {
                self.continue_waits(&mut batch);
            }
            if self.gets_pushes() && taken < input.len() {
                self.take_pushes();
            }
            self.deferred.has_unprocessed_input = !self.accepts_commands() || batch.effects.exceeds_time_slice();
            if self.deferred.has_unprocessed_input {
                break;
            }
            self.parse_group(&input[taken..], &batch.context, &mut group);
            if group.commands.is_empty() {
                break;
            }
            self.prefetch(&mut group.commands);
            for parsed in &group.commands {
                if !self.accepts_commands() || batch.effects.exceeds_time_slice() {
                    // The rest of the group is parsed again later.
                    self.parser.reset();
                    break;
                }
                if is_observed {
                    self.observe(&mut batch, &group, parsed);
                }
                let is_timed = parsed.command().is_some_and(|command| self.port.command_stats.count_call(command));
                if is_timed {
                    self.start_timing_parsed(parsed, &group.args);
                }
                let command = self.execute_parsed(&mut batch, &group, parsed);
                if is_timed {
                    self.finish_timing();
                }
                taken += parsed.length;
                let is_command = !matches!(parsed.kind, ParsedKind::Empty | ParsedKind::ProtocolError(_));
                executed += u64::from(is_command);
                last = command.or(last);
            }
        }
        if !self.replies.is_empty() && was_answered && executed > 1 && !self.deferred.has_unprocessed_input {
            self.write_replies_together();
        }
        if let Some(command) = last {
            self.client.set_last_command(command, batch.context.clock().now);
            self.client.count_commands(executed);
            if self.login.rate().is_some_and(|rate| rate.count(executed, batch.context.clock().now)) {
                self.port.access.limited_reads.add();
            }
        }
        self.client.set_buffered(input.len() - taken, self.output.remaining());
        self.charge_memory();
        self.finish_timing();
        self.deferred.yields = batch.effects.exceeds_time_slice();
        self.port.engine.finish(batch);
        taken
    }

    /// Executes a command of a group, or defers it if it must wait. Returns its entry in the command table, if any.
    fn execute_parsed(
        &mut self,
        batch: &mut Batch,
        group: &CommandGroup<'_>,
        parsed: &ParsedCommand,
    ) -> Option<&'static Command> {
        let is_special =
            !self.login.is_unrestricted() || self.is_in_transaction() || batch.has_loads || self.gets_pushes();
        if is_special
            && let ParsedKind::OneKey(KeyCommand { command, .. }, args) | ParsedKind::Other(command, args) =
                &parsed.kind
            && self.reject_or_queue(batch, command, &group.args[args.clone()])
        {
            return Some(command);
        }
        match &parsed.kind {
            ParsedKind::OneKey(key_command, args) => {
                let args = &group.args[args.clone()];
                if self.execute_on_partition(batch, *key_command, args) == Dispatch::MustWait {
                    self.defer(Output::Command(copy_args(args)));
                }
                Some(key_command.command)
            }
            ParsedKind::Other(command, args) => {
                let args = &group.args[args.clone()];
                if self.execute(batch, command, args) == Dispatch::MustWait {
                    self.defer(Output::Command(copy_args(args)));
                }
                Some(command)
            }
            ParsedKind::Inline => self.execute_inline(batch, &group.inline),
            ParsedKind::Invalid(error, command) => {
                self.refuse_transaction();
                self.answer((**error).clone());
                *command
            }
            ParsedKind::Empty => None,
            ParsedKind::ProtocolError(error) => {
                if matches!(error, ProtocolError::LongArg { .. }) && self.login.is_authenticated() {
                    self.port.command_stats.count_oversized_value();
                }
                self.answer(Reply::error(format!("ERR Protocol error: {error}")));
                self.close_state = CloseState::Refused;
                None
            }
        }
    }

    fn execute_inline(&mut self, batch: &mut Batch, line: &[Bytes]) -> Option<&'static Command> {
        if line.first().is_some_and(|word| HTTP.iter().any(|http| word.eq_ignore_ascii_case(http))) {
            self.answer(Reply::error("ERR Protocol error: this port speaks the Redis protocol, not HTTP"));
            self.close_state = CloseState::Refused;
            return None;
        }
        let args = borrow_args(line);
        match command_table::lookup(&args) {
            Ok(command) => {
                if self.port.command_stats.count_call(command) {
                    self.start_timing(command, &args);
                }
                if !self.reject_or_queue(batch, command, &args)
                    && self.execute(batch, command, &args) == Dispatch::MustWait
                {
                    self.defer(Output::Command(line.to_vec()));
                }
                Some(command)
            }
            Err(error) => {
                self.refuse_transaction();
                self.answer(error);
                args.first().and_then(|name| command_table::find(name))
            }
        }
    }

    pub(super) fn receive_replies(&mut self, replies: LateReplies) {
        for (request_id, reply) in replies {
            self.receive_reply(request_id, reply);
        }
    }

    /// Handles a reply that was not ready immediately.
    fn receive_reply(&mut self, request_id: RequestId, reply: LateReply) {
        if matches!(reply, LateReply::Wake) {
            return;
        }
        let Some(reply) = self.receive_for_task(request_id, reply) else { return };
        let Some(reply) = self.receive_miss(request_id, reply) else { return };
        match self.replies.receive(request_id, reply, &mut self.output, &self.port.command_stats) {
            Received::Forget(remote) => remote.into_iter().for_each(|id| self.port.engine.fetch_reply(id, 0)),
            Received::Close if self.output.remaining() > MAX_UNREAD_WHEN_FULL => self.close_state = CloseState::Broken,
            // A client that was to lose its connection may have read its replies meanwhile.
            Received::Close | Received::Nothing => {}
        }
    }

    /// Whether a command has to yield to other clients of this thread.
    pub(super) fn should_yield(&self) -> bool {
        self.deferred.yields || self.deferred.waits.is_some() && self.has_ready_task()
    }

    /// Writes more of a long reply if the client has read what was written, and asks for more of it.
    fn continue_long_reply(&mut self) {
        self.deferred.waits_for_reader = false;
        while let Some(progress) = self.replies.write_long(&mut self.output, self.port.memory.window()) {
            match progress {
                WriteProgress::Done => {}
                WriteProgress::Wait => return,
                WriteProgress::Full => {
                    self.deferred.waits_for_reader = true;
                    return;
                }
                WriteProgress::Fetch { id, bytes } => return self.port.engine.fetch_reply(id, bytes),
                WriteProgress::Broken => {
                    self.close_state = CloseState::Broken;
                    return;
                }
            }
        }
    }

    /// Answers the newest command.
    fn answer(&mut self, reply: Reply) {
        self.port.command_stats.count_reply(&reply);
        self.replies.push_ready(reply, self.protocol, &mut self.output);
    }

    fn request_id(&self, part: u32) -> RequestId {
        RequestId { connection: self.client.id, request: self.replies.next_request(), part }
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        self.abandon_tasks();
        self.end_pushes();
        self.port.memory.replies.charge(&mut self.charged.replies, 0);
        self.port.memory.requests.charge(&mut self.charged.requests, 0);
    }
}
