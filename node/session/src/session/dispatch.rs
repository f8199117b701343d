//! Admits a command, and carries out its [plan](super::plan).

use std::sync::atomic::Ordering;

use bytes::Bytes;
use mizuya_cluster::{
    ListPart, LocalScript, MIN_PREFETCH_BATCH, ReadSource, RoutedCommand,
    multi::{Output, Task},
    protocol::origin::{RequestId, RequestOptions},
};
use mizuya_settings::Isolation;
use mizuya_store::{
    commands::{
        Args, MAX_KEYS_AT_ONCE, ResponsePolicy, Route, Split,
        command_table::{Command, CommandId, Cost, FEW_ARGS},
        copy_args, http_keys, only_partition,
        request::footprint,
    },
    entries::{LookupHint, MIN_SHARED_VALUE, fills_buffer},
    mutant,
    partition::Partition,
    resp::{ProtocolError, Reply},
};
use smallvec::SmallVec;

use super::{
    Dispatch, Session,
    confirmation::{Confirmation, InterestReply},
    loads,
    outbox::CloseState,
    parsing::{CommandGroup, ParsedCommand, ParsedKind, limits},
    plan::{Plan, Planner, is_long_list},
    subscriptions::{publish_weight, reply_for_subscriber},
    tasks::script_request,
    tracking::{self, is_tracked, is_tracking_command},
    transactions::{TransactionAction, TransactionState},
    waits::Wait,
};
use crate::{
    backend::Batch,
    commands::{self as connection_commands, Answer, CommandContext, may_ask_all_nodes},
    jobs::{Job, Query},
    long_reads::{LongReader, MODEST_VALUES},
    long_reply::PartReply,
    memory::ClientMemory,
    reply_queue::{Parts, SLOW_COMMAND_WEIGHT, SingleRequest},
};

impl Session {
    /// Executes a command of a group, or defers it if it must wait.
    pub(super) fn execute_parsed(&mut self, batch: &mut Batch, group: &CommandGroup<'_>, parsed: &ParsedCommand) {
        if self.is_special(batch)
            && let Some((command, args)) = group.resolve(parsed)
            && self.reject_or_queue(batch, command, args)
        {
            return;
        }
        match &parsed.kind {
            ParsedKind::Valid { command, args, partition, hint } => {
                let args = &group.args[args.clone()];
                let dispatch = match partition {
                    Some(_) if self.awaits_memory(command, args.len()) => Dispatch::MustWait,
                    Some(partition) => self.execute_on_partition(batch, command, *partition, *hint, args),
                    None => self.execute(batch, command, args),
                };
                if dispatch == Dispatch::MustWait {
                    self.waits.defer(Output::Command(copy_args(args)));
                }
            }
            ParsedKind::Invalid(error, _) => {
                self.refuse_transaction();
                self.answer(connection_commands::rejection((**error).clone(), &self.port.access));
            }
            ParsedKind::Empty => {}
            ParsedKind::ProtocolError(error) => {
                if matches!(error, ProtocolError::LongArg { .. }) && self.login.is_authenticated() {
                    self.port.command_stats.count_oversized_value();
                }
                self.answer(Reply::error(format!("ERR Protocol error: {error}")));
                self.outbox.close(CloseState::Refused);
            }
        }
    }

    /// Whether each command has to pass [`Session::reject_or_queue`].
    #[inline]
    pub(super) fn is_special(&self, batch: &Batch) -> bool {
        !self.login.is_unrestricted()
            || self.transaction.is_open()
            || batch.has_loads
            || batch.has_origins
            || batch.lateness.is_some()
            || self.gets_pushes()
    }

    /// Returns whether the request was answered without being executed: the ACL denies it, it writes a loaded key or
    /// a key of the HTTP cache, it is late, or it was queued in a transaction.
    #[cold]
    fn reject_or_queue(&mut self, batch: &Batch, command: &'static Command, args: &Args<'_>) -> bool {
        if let Err(reply) = self.admit(batch, command, args) {
            self.answer(reply);
            self.refuse_transaction();
            return true;
        }
        if let Some(reply) = self.transaction.queue(command, args, limits(&self.login, &self.port).request) {
            if reply.is_error() {
                self.refuse_transaction();
            }
            self.answer(reply);
            return true;
        }
        // `EXEC` has to end its transaction first.
        if let Some(lateness) = batch.lateness.filter(|it| it.refuses(command) && command.id != CommandId::Exec) {
            self.answer(lateness.error());
            return true;
        }
        if let Some(tracking) = self.pushes.tracking_mut()
            && is_tracked(command, &self.transaction)
        {
            tracking.track(&self.port, command, args, &mut self.outbox);
        }
        false
    }

    /// Checks that the connection's user and mode allow a command. `Err` has the reply that the command gets instead.
    fn admit(&mut self, batch: &Batch, command: &'static Command, args: &Args<'_>) -> Result<(), Reply> {
        let database = self.next_database();
        self.authorize(batch, database, command, args)?;
        http_keys::check_client_command(command, args, &self.port.backend.node().protection().rules())?;
        loads::check_command(&self.port.backend, database, command, args, &mut self.jobs)?;
        let is_subscribed = self.pushes.is_subscribed();
        if let Some(reply) =
            reply_for_subscriber(is_subscribed, self.outbox.queue.protocol, &self.transaction, command, args)
        {
            return Err(reply);
        }
        tracking::check_command(self.pushes.tracking(), &self.transaction, command, args)
    }

    /// Makes the open transaction fail at `EXEC`, and ends the effect of `CLIENT CACHING`. Call this when a command is
    /// rejected.
    fn refuse_transaction(&mut self) {
        self.pushes.end_caching_exception();
        self.transaction.refuse();
    }

    /// Executes a command whose arguments were validated.
    pub(super) fn execute(&mut self, batch: &mut Batch, command: &'static Command, args: &Args<'_>) -> Dispatch {
        // Each step of a long list waits for itself.
        let is_at_once = !is_long_list(command, args);
        if is_at_once && self.awaits_memory(command, args.len()) {
            return Dispatch::MustWait;
        }
        if is_at_once && command.id == CommandId::Mget && self.try_local_mget(batch, args, ListPart::Whole) {
            return Dispatch::Accepted;
        }
        if command.id == CommandId::Watch
            && let Err(error) = self.transaction.check_watch(args, &self.port.memory)
        {
            self.answer(error);
            return Dispatch::Accepted;
        }
        match self.planner().plan(command, args) {
            Err(error) => self.answer(error),
            Ok(plan) if self.awaits_earlier_commands(command, args, &plan) => return Dispatch::MustWait,
            Ok(Plan::Connection) => self.execute_in_session(batch, command, args),
            Ok(Plan::Whole(partition)) => return self.execute_on_partition(batch, command, partition, None, args),
            Ok(Plan::Parts(split)) => return self.execute_in_parts(batch, command, split),
            Ok(Plan::Steps(list)) => self.waits.push(Wait::List(list)),
            Ok(Plan::Isolated) => self.start(batch, Task::isolated(self.task_context(), command, args)),
            Ok(Plan::Task(Route::Script)) if self.try_local_script(batch, command, args) => {}
            Ok(Plan::Task(route)) => self.start(batch, Task::command(self.task_context(), command, args, route)),
        }
        Dispatch::Accepted
    }

    /// Whether a command with so many arguments has to wait, because its reply may copy megabytes (rule M1, long
    /// replies).
    #[inline]
    pub(super) fn awaits_memory(&mut self, command: &Command, args: usize) -> bool {
        // The reply of a costly command has one part, so its primary can make it wait.
        let is_list = command.may_copy_much(args) && command.cost != Cost::Large;
        is_list && !self.admit_list(args - 1) && !mutant!("long_read_starts_without_room")
    }

    fn admit_list(&mut self, values: usize) -> bool {
        let Self { port, client, outbox, .. } = self;
        let ClientMemory { room, modest_reads, long_reads, .. } = &*port.memory;
        let is_modest = values <= MODEST_VALUES;
        let reads = if is_modest { modest_reads } else { long_reads };
        let reader = outbox.long_reader.get_or_insert_with(|| Box::new(LongReader::new(reads)));
        reader.follow(&outbox.queue);
        if !is_modest || reader.held() == 0 {
            reader.move_to(reads);
        }
        let least = port.memory.least_for_long_reads();
        let may_start = reader.held() < port.memory.max_unread()
            && reader.take_turn(room, least, port.backend.clock().now, || port.backend.waker(client.id));
        if may_start {
            reader.reserve(values.min(MAX_KEYS_AT_ONCE) * MIN_SHARED_VALUE);
        }
        may_start
    }

    pub(super) fn planner(&self) -> Planner<'_> {
        Planner { backend: &self.port.backend, database: self.database, is_restricted: !self.login.is_unrestricted() }
    }

    /// Whether a command must wait until earlier commands of the connection are answered.
    fn awaits_earlier_commands(&self, command: &Command, args: &Args<'_>, plan: &Plan<'_>) -> bool {
        let queue = &self.outbox.queue;
        match plan {
            // `WAIT` covers earlier writes, and earlier commands must still see the old subscriptions. Statistics of
            // all nodes must reflect every earlier command.
            Plan::Connection => {
                (command.id == CommandId::Wait || command.changes_subscriptions()) && !queue.awaited().is_empty()
                    || may_ask_all_nodes(command, args) && !queue.is_empty()
            }
            // Subscribers must see the connection's earlier writes (rule P2, order after writes).
            Plan::Whole(partition) => {
                command.is_publish() && !queue.awaited().has_only(*partition) && !mutant!("message_overtakes_a_write")
            }
            Plan::Task(Route::Script) => self.would_script_overtake(command, args),
            Plan::Parts(_) | Plan::Steps(_) | Plan::Isolated | Plan::Task(_) => false,
        }
    }

    /// Executes a command that needs no partition.
    fn execute_in_session(&mut self, batch: &mut Batch, command: &'static Command, args: &Args<'_>) {
        let Self { port, client, pushes, .. } = self;
        let reply = match command.id {
            CommandId::Multi | CommandId::Exec | CommandId::Discard => {
                return self.control_transaction(batch, command, args);
            }
            CommandId::Client if is_tracking_command(command, args) => {
                pushes.execute_tracking_command(port, client, self.outbox.queue.protocol, batch, args)
            }
            CommandId::Monitor => pushes.begin_monitor(port, client, batch),
            CommandId::Config if args[1].eq_ignore_ascii_case(b"set") => self.set_config(batch, &args[2..]),
            _ if command.changes_subscriptions() => pushes.change_subscriptions(port, client, batch, command, args),
            _ => match self.execute_on_connection(command, &copy_args(args)) {
                Answer::Ready(reply) => Ok((reply, None)),
                Answer::OfNodes(query) => return self.ask_all_nodes(batch, query),
            },
        };
        match reply {
            Ok((reply, None)) | Err(reply) => self.answer(reply),
            Ok((reply, Some(ticket))) => {
                self.waits.defer(Output::Reply(reply));
                self.waits.push(Wait::Interests(Confirmation::new(self.port.clone(), self.client.id, ticket)));
            }
        }
    }

    #[inline]
    pub(super) fn request_options(&self) -> RequestOptions {
        RequestOptions { database: self.database, no_touch: self.client.no_touch.load(Ordering::Relaxed) }
    }

    /// Whether a script of one partition has to wait for the connection's earlier commands in other partitions (rule
    /// F2, order of commands). Other scripts run as tasks, which wait anyway.
    fn would_script_overtake(&self, command: &Command, args: &Args<'_>) -> bool {
        let queue = &self.outbox.queue;
        !queue.awaited().is_empty()
            && only_partition(command, args, self.port.backend.partitions()).is_some_and(|partition| {
                !queue.awaited().has_only(partition)
                    && (queue.awaits_commands_outside(partition)
                        || self.port.backend.node().task_resources().may_publish(command, args))
            })
    }

    /// Executes `MULTI`, `EXEC` and `DISCARD`.
    fn control_transaction(&mut self, batch: &mut Batch, command: &Command, args: &Args<'_>) {
        match self.transaction.control(command, args) {
            TransactionAction::Answer(reply) => self.answer(reply),
            TransactionAction::Execute { queue, watched } => self.start_transaction(batch, queue, watched),
        }
        if !self.transaction.is_open() {
            self.pushes.end_caching_exception();
        }
    }

    /// `CONFIG SET`. Answers when all members have the value (rule Y2, keyspace flags).
    fn set_config(&self, batch: &mut Batch, pairs: &Args<'_>) -> InterestReply {
        let node = self.port.backend.node();
        let flags = connection_commands::parse_config_set(pairs, node.events())?;
        let ticket = node.subscriptions().set_keyspace_flags(flags.0, batch.context.clock(), &mut batch.effects);
        Ok((Reply::OK, Some(ticket)))
    }

    /// Answers the newest command when the nodes have replied or timed out.
    fn ask_all_nodes(&mut self, batch: &Batch, query: Box<Query>) {
        let request_id = self.request_id(0);
        let parts = Parts {
            partitions: Vec::new(),
            replies: vec![None],
            merge: ResponsePolicy::Whole.into(),
            request_bytes: 0,
        };
        self.outbox.queue.push_parts(parts, batch.context.epoch(), &self.port.command_stats);
        self.jobs.push_back(Job::AskNodes(request_id, query));
        self.waits.push(Wait::Nodes);
    }

    /// Executes a command about the connection or the whole server.
    fn execute_on_connection(&mut self, command: &Command, args: &[Bytes]) -> Answer {
        let mut context = CommandContext {
            backend: &self.port.backend,
            client: &self.client,
            access: &self.port.access,
            login: &mut self.login,
            protocol: self.outbox.queue.protocol,
            database: self.database,
            is_closing: false,
        };
        let reply = connection_commands::answer(command, args, &mut context);
        self.outbox.queue.protocol = context.protocol;
        self.database = context.database;
        if matches!(command.id, CommandId::Reset | CommandId::Unwatch) {
            self.transaction = TransactionState::default();
        }
        if context.is_closing {
            self.end_after_reply();
        }
        if command.id == CommandId::Reset {
            self.pushes.end(&self.port, &self.client);
        }
        if matches!(command.id, CommandId::Client | CommandId::Hello | CommandId::Reset) {
            let labels = self.client.labels.lock();
            self.label_bytes = (labels.name.len() + labels.library.0.len() + labels.library.1.len()) as u16;
        }
        if command.is_for_login() {
            // The user may have been removed meanwhile, when `CLIENT LIST` didn't show it for this connection yet.
            self.refresh_login();
            self.parser.set_limits(limits(&self.login, &self.port));
        }
        reply
    }

    /// Writes the values of an `MGET` directly from the store to the output. Returns false, without any effect, if this
    /// fast way doesn't apply.
    pub(super) fn try_local_mget(&mut self, batch: &Batch, args: &Args<'_>, part: ListPart) -> bool {
        let requests = self.port.backend.node().requests();
        let is_plain = self.request_options() == RequestOptions::default();
        let queue = &mut self.outbox.queue;
        is_plain && queue.write_directly(|writer| requests.try_local_mget(&batch.context, &args[1..], part, writer))
    }

    /// Executes `EVAL` or one of its variants on this node, if it is the primary of the keys (rule C6, scripts).
    /// Returns false, without any effect, if the script needs a task.
    fn try_local_script(&mut self, batch: &mut Batch, command: &'static Command, args: &Args<'_>) -> bool {
        let partition = only_partition(command, args, self.port.backend.partitions());
        let Some(partition) = partition.filter(|partition| self.may_send(&[*partition])) else { return false };
        let routed = RoutedCommand::new(command, partition, self.request_options(), args);
        let permissions = self.login.permissions();
        let requests = self.port.backend.node().requests();
        let id = self.request_id(0);
        match requests.try_local_script(&mut batch.context, id, routed, permissions.as_deref(), &mut batch.effects) {
            LocalScript::Answered(reply) => self.answer(reply),
            LocalScript::AwaitsReplicas => {
                self.outbox.queue.push_single(script_request(partition, footprint(args)), batch.context.epoch())
            }
            LocalScript::NeedsTask => return false,
        }
        true
    }

    /// Whether a command for these partitions may be sent now (rule F2, order of commands; rule X11, levels).
    #[inline]
    pub(super) fn may_send(&self, partitions: &[Partition]) -> bool {
        let awaited = self.outbox.queue.awaited();
        if awaited.is_empty() {
            return true;
        }
        let node = self.port.backend.node();
        if node.task_resources().isolation() == Isolation::Strict
            && !matches!(partitions, [partition] if awaited.has_only(*partition))
            && !mutant!("strict_reorders_partitions")
        {
            return false;
        }
        partitions.iter().all(|partition| awaited.may_send(*partition, || node.epoch()))
    }

    /// Submits a command for one partition to the backend, which executes, forwards or queues it. Answers the command
    /// if its reply is ready, and otherwise reserves its slot in the reply queue.
    #[inline]
    fn execute_on_partition(
        &mut self,
        batch: &mut Batch,
        command: &'static Command,
        partition: Partition,
        hint: Option<LookupHint>,
        args: &Args<'_>,
    ) -> Dispatch {
        if !self.may_send(&[partition]) {
            return Dispatch::MustWait;
        }
        let request_id = self.request_id(0);
        let may_use_near_cache = self.database.is_default() && !self.gets_pushes();
        let source = if may_use_near_cache { ReadSource::NearCache } else { ReadSource::Replica };
        let request = RoutedCommand {
            hint: hint.filter(|_| self.database.is_default()),
            source: self.outbox.queue.awaited().read_source(partition, source),
            ..RoutedCommand::new(command, partition, self.request_options(), args)
        };
        let requests = self.port.backend.node().requests();
        if self.outbox.queue.write_directly(|writer| requests.try_local_read(&batch.context, &request, writer)) {
            return Dispatch::Accepted;
        }
        let long_argument = batch.long_input.as_ref().and_then(|input| argument_that_fills(input, args));
        let request = RoutedCommand { long_argument: long_argument.as_ref(), ..request };
        let mut reply = if self.outbox.queue.is_empty() {
            self.port.backend.submit_in_batch(batch, request_id, request)
        } else {
            self.read_or_submit(batch, request_id, request)
        };
        if let Some(reply) = reply.take_if(|reply| !reply.needs_load()) {
            self.answer(reply);
        } else {
            if batch.has_loads {
                self.loads.expect_miss(&self.port.backend, request_id, self.database, command, args);
            }
            self.reserve_reply_slot(command, partition, args, batch.context.epoch());
            if let Some(miss) = reply {
                self.receive_reply(request_id, miss);
            }
        }
        Dispatch::Accepted
    }

    /// Submits a command whose reply can't go straight to the output. Returns `None` if the reply comes later.
    fn read_or_submit(&self, batch: &mut Batch, request_id: RequestId, request: RoutedCommand<'_>) -> Option<Reply> {
        let mut reply = Reply::Nil;
        if self.port.backend.node().requests().try_local_read(&batch.context, &request, &mut reply) {
            return Some(reply);
        }
        self.port.backend.submit_in_batch(batch, request_id, request)
    }

    /// Reserves the newest command's slot in the reply queue.
    fn reserve_reply_slot(&mut self, command: &Command, partition: Partition, args: &Args<'_>, epoch: u64) {
        let weight = if command.is_publish() {
            publish_weight(&self.port.backend, command, args)
        } else if command.may_take_long() {
            SLOW_COMMAND_WEIGHT
        } else {
            // Its primary may have to hold so many values. A longer read has a reservation instead.
            command.read_args(args).clamp(1, FEW_ARGS) as u32
        };
        let request = SingleRequest { partition, weight, bytes: footprint(args) as u32, is_script: false };
        self.outbox.queue.push_single(request, epoch);
    }

    /// Sends each part of a command to its partition.
    pub(super) fn execute_in_parts(
        &mut self,
        batch: &mut Batch,
        command: &'static Command,
        split: Split<'_>,
    ) -> Dispatch {
        let partitions: Vec<_> = split.parts().map(|(partition, _)| partition).collect();
        if !self.may_send(&partitions) {
            return Dispatch::MustWait;
        }
        let requests = self.port.backend.node().requests();
        let options = self.request_options();
        let hint = |(partition, args)| {
            let is_local = options.database.is_default() && batch.context.executes_here(command, partition);
            (partition, command.key_of_default_map(args).filter(|_| is_local).map(|key| requests.lookup_hint(key)))
        };
        let mut hints: SmallVec<_, 64> = split.parts().map(hint).collect();
        if hints.len() >= MIN_PREFETCH_BATCH {
            requests.prefetch(&mut hints, |(partition, hint)| Some((*partition, hint.as_mut()?)));
        }
        batch.context.expect(hints.len());
        let mut replies = Vec::with_capacity(hints.len());
        let mut misses = Vec::new();
        let mut request_bytes = 0_u32;
        for (((partition, args), &(_, hint)), part) in split.parts().zip(&hints).zip(0..) {
            let request_id = self.request_id(part);
            let source = self.outbox.queue.awaited().read_source(partition, ReadSource::Replica);
            let request = RoutedCommand { hint, source, ..RoutedCommand::new(command, partition, options, args) };
            let mut reply = self.read_or_submit(batch, request_id, request);
            misses.extend(reply.take_if(|reply| reply.needs_load()).map(|miss| (request_id, miss)));
            if reply.is_none() && batch.has_loads {
                self.loads.expect_miss(&self.port.backend, request_id, self.database, command, args);
            }
            replies.push(reply.map(PartReply::Here));
            request_bytes = request_bytes.saturating_add(footprint(args) as u32);
        }
        let parts = Parts { partitions, replies, merge: split.merge, request_bytes };
        self.outbox.queue.push_parts(parts, batch.context.epoch(), &self.port.command_stats);
        for (request_id, miss) in misses {
            self.receive_reply(request_id, miss);
        }
        Dispatch::Accepted
    }
}

/// Returns the argument that takes nearly all of a buffer, if there is one.
#[cold]
fn argument_that_fills(buffer: &Bytes, args: &Args<'_>) -> Option<Bytes> {
    let fills = |arg: &&&[u8]| fills_buffer(arg.len(), buffer.len()) && buffer.as_ptr_range().contains(&arg.as_ptr());
    args.iter().find(fills).map(|arg| buffer.slice_ref(arg))
}
