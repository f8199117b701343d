//! Executes a command where it belongs: on the connection, on one partition, on several at once, or as a task.

use std::sync::atomic::Ordering;

use bytes::Bytes;
use mizuya_cluster::{ListPart, RoutedCommand, multi::Task};
use mizuya_store::{
    commands::{
        self, Access, Args, MAX_KEYS_AT_ONCE, ReplyMerge, Route, command_table::Command, copy_args,
        loaded::is_not_loaded, partition, request::size_of_args,
    },
    partition::Partition,
    resp::{Reply, ReplyWriter},
};
use smallvec::{SmallVec, smallvec};

use super::{
    Dispatch, Session,
    long_list::is_long_list,
    parsing::{KeyCommand, limits},
    tracking::is_tracking_command,
    transactions::{TransactionState, is_control},
};
use crate::{
    client::{
        commands::{self as connection_commands, Answer, CommandContext, Query, may_ask_all_nodes},
        long_reply::PartReply,
        reply_queue::{Parts, SLOW_COMMAND_WEIGHT, SingleRequest},
    },
    engine::{Batch, reply_router::LateReply},
};

impl Session {
    /// Executes a command whose arguments were validated.
    pub(super) fn execute(&mut self, batch: &mut Batch, command: &'static Command, args: &Args<'_>) -> Dispatch {
        if is_long_list(command, args.len()) {
            self.start(batch, Task::long_list(self.task_context().0, args));
            return Dispatch::Accepted;
        }
        if command.is_watch() && self.reject_watch(args) {
            return Dispatch::Accepted;
        }
        if command.is_mget() && self.try_local_mget(batch, args, ListPart::Whole) {
            return Dispatch::Accepted;
        }
        if command.is_mget() && batch.has_loads {
            return self.execute_list(batch, args, ReplyMerge::InOrder).unwrap_or_else(|error| {
                self.answer(error);
                Dispatch::Accepted
            });
        }
        match commands::route(command, args, self.port.engine.partitions()) {
            Err(error) => self.answer(error),
            Ok(Route::Connection) if is_control(command) => {
                self.control_transaction(batch, command, args);
                if !self.is_in_transaction() {
                    self.end_caching_exception();
                }
            }
            Ok(Route::Connection) if is_tracking_command(command, args) => self.answer_tracking_command(batch, args),
            Ok(Route::Connection) if command.name == "monitor" => self.begin_monitor(batch),
            Ok(Route::Connection) if command.name == "config" && args[1].eq_ignore_ascii_case(b"set") => {
                self.set_config(batch, &args[2..]);
            }
            Ok(Route::Connection) if command.name == "wait" && !self.replies.awaited().is_empty() => {
                return Dispatch::MustWait;
            }
            // The connection's earlier commands must still see the old subscriptions.
            Ok(Route::Connection) if command.changes_subscriptions() && !self.replies.awaited().is_empty() => {
                return Dispatch::MustWait;
            }
            Ok(Route::Connection) if command.changes_subscriptions() => self.change_subscriptions(batch, command, args),
            // Subscribers must see the connection's earlier writes (rule P2, order after writes).
            Ok(Route::Partition(partition)) if command.is_publish() && !self.replies.awaited().has_only(partition) => {
                return Dispatch::MustWait;
            }
            // The reply must reflect all earlier commands.
            Ok(Route::Connection) if may_ask_all_nodes(command, args) && !self.replies.is_empty() => {
                return Dispatch::MustWait;
            }
            Ok(Route::Connection) if command.name != "script" => {
                match self.execute_on_connection(command, &copy_args(args)) {
                    Answer::Ready(reply) => self.answer(reply),
                    Answer::OfNodes(query) => self.ask_all_nodes(batch, *query),
                }
            }
            Ok(Route::Partition(partition)) if !command.is_watch() && !command.is_olric_lock() => {
                return self.execute_on_partition(batch, KeyCommand { command, partition, hint: None }, args);
            }
            Ok(Route::Split(parts, merge))
                if command.is_mget() || args.len() <= MAX_KEYS_AT_ONCE && !command.is_watch() =>
            {
                let (partitions, requests): (Vec<_>, Vec<_>) = parts.into_iter().unzip();
                return self.execute_in_parts(batch, command, &partitions, merge, |part| &requests[part]);
            }
            // Excludes `FLUSHDB`, which visits each entry of a partition with several databases, and a restricted user's
            // `RANDOMKEY`, whose task hides keys that the user may not read.
            Ok(Route::AllPartitions(merge))
                if command.access == Access::Read && (!command.is_random_key() || self.login.is_unrestricted()) =>
            {
                let all: Vec<_> = (0..self.port.engine.partitions()).map(Partition).collect();
                return self.execute_in_parts(batch, command, &all, merge, |_| args);
            }
            Ok(Route::Script) if self.try_local_script(batch, command, args) => {}
            Ok(route) => {
                let (context, caller) = self.task_context();
                self.start(batch, Task::command(context, caller, command, args, route));
            }
        }
        Dispatch::Accepted
    }

    /// `CONFIG SET`. Answers when all members have the value (rule Y2, keyspace flags).
    fn set_config(&mut self, batch: &mut Batch, pairs: &Args<'_>) {
        let node = self.port.engine.node();
        match connection_commands::parse_config_set(pairs, node.events()) {
            Ok(flags) => {
                let ticket =
                    node.subscriptions().set_keyspace_flags(flags.0, batch.context.clock(), &mut batch.effects);
                self.answer_when_confirmed(Reply::OK, ticket);
            }
            Err(error) => self.answer(error),
        }
    }

    /// Answers the newest command when the nodes have replied or timed out.
    fn ask_all_nodes(&mut self, batch: &Batch, query: Query) {
        let request_id = self.request_id(0);
        let parts =
            Parts { partitions: smallvec![], replies: smallvec![None], merge: None, values: 1, request_bytes: 0 };
        self.replies.push_pending(parts, self.protocol, batch.context.epoch());
        let port = self.port.clone();
        let task = tokio::spawn(async move {
            let activity = port.clone().cache_activity(query.request).await;
            port.engine.answer(request_id, (query.reply)(activity));
        });
        self.wait_for_nodes(task);
    }

    /// A command about the connection or the whole server.
    fn execute_on_connection(&mut self, command: &Command, args: &[Bytes]) -> Answer {
        let mut context = CommandContext {
            engine: &self.port.engine,
            client: &self.client,
            access: &self.port.access,
            login: &mut self.login,
            protocol: self.protocol,
            database: self.database,
            is_closing: false,
        };
        let reply = connection_commands::answer(command, args, &mut context);
        self.protocol = context.protocol;
        self.database = context.database;
        if matches!(command.name, "reset" | "unwatch") {
            self.transaction = TransactionState::default();
        }
        if context.is_closing {
            self.end_after_reply();
        }
        if command.name == "reset" {
            self.end_pushes();
        }
        if command.is_for_login() {
            self.parser.set_limits(limits(&self.login, &self.port));
        }
        reply
    }

    /// Writes the values of an `MGET` directly from the store to the output. False: nothing was done.
    pub(super) fn try_local_mget<'a>(&mut self, batch: &mut Batch, args: &Args<'a>, part: ListPart) -> bool {
        if !self.replies.is_empty() || !self.database.is_default() || self.client.no_touch.load(Ordering::Relaxed) {
            return false;
        }
        let partition = |key: &&'a [u8]| Some((partition(key, self.port.engine.partitions()).ok()?, *key));
        let Some(keys) = args[1..].iter().map(partition).collect::<Option<SmallVec<[_; 64]>>>() else { return false };
        let writer = ReplyWriter { sink: &mut self.output, protocol: self.protocol };
        let is_written = self.port.engine.try_local_mget(batch, &keys, part, writer);
        if is_written {
            self.answer(Reply::Written);
        }
        is_written
    }

    /// Whether a command for these partitions may be sent now (rule F2, order of commands).
    #[inline]
    pub(super) fn may_send(&self, partitions: &[Partition]) -> bool {
        let awaited = self.replies.awaited();
        if awaited.is_empty() {
            return true;
        }
        let epoch = self.port.engine.node().epoch();
        partitions.iter().all(|partition| awaited.may_send(*partition, epoch))
    }

    #[inline]
    pub(super) fn execute_on_partition(&mut self, batch: &mut Batch, command: KeyCommand, args: &Args<'_>) -> Dispatch {
        let KeyCommand { command, partition, hint } = command;
        if !self.may_send(&[partition]) {
            return Dispatch::MustWait;
        }
        let request_id = self.request_id(0);
        let request = RoutedCommand {
            command,
            partition,
            database: self.database,
            args,
            hint: hint.filter(|_| self.database.is_default()),
            may_use_near_cache: self.database.is_default()
                && !self.gets_pushes()
                && !self.replies.awaited().contains(partition),
        };
        // Only the reply to the oldest command can be written directly.
        let writer = self.replies.is_empty().then_some(ReplyWriter { sink: &mut self.output, protocol: self.protocol });
        let mut reply = self.port.engine.submit_in_batch(batch, request_id, request, writer);
        if let Some(reply) = reply.take_if(|reply| !is_not_loaded(reply)) {
            self.answer(reply);
        } else {
            if batch.has_loads {
                self.expect_miss(command, 0, args);
            }
            self.reserve_reply_slot(command, partition, args, batch.context.epoch());
            if let Some(miss) = reply {
                self.receive_reply(request_id, LateReply::Whole(miss));
            }
        }
        Dispatch::Accepted
    }

    /// Reserves the place of the newest command in the reply queue.
    fn reserve_reply_slot(&mut self, command: &Command, partition: Partition, args: &Args<'_>, epoch: u64) {
        let values = command.values_in_reply(args.len());
        let weight = if command.is_publish() {
            self.publish_weight(command, args)
        } else if command.may_take_long() {
            SLOW_COMMAND_WEIGHT
        } else {
            values.unwrap_or(1) as u32
        };
        let bytes = size_of_args(args) as u32;
        let Some(values) = values else {
            return self.replies.push_single(SingleRequest { partition, weight, bytes }, self.protocol, epoch);
        };
        // Another member may buffer the reply, so the queue must know that it is a list.
        let parts = Parts {
            partitions: smallvec![partition],
            replies: smallvec![None],
            merge: Some(ReplyMerge::InOrder(vec![(0..values).collect()])),
            values: weight,
            request_bytes: bytes,
        };
        self.replies.push_pending(parts, self.protocol, epoch);
    }

    /// Sends one part of a command to each of the partitions. `args`: those of a part, by its number.
    pub(super) fn execute_in_parts<'a>(
        &mut self,
        batch: &mut Batch,
        command: &'static Command,
        partitions: &[Partition],
        merge: ReplyMerge,
        args: impl Fn(usize) -> &'a Args<'a>,
    ) -> Dispatch {
        if !self.may_send(partitions) {
            return Dispatch::MustWait;
        }
        let submit = |(part, partition): (usize, &Partition)| {
            let request = RoutedCommand {
                command,
                partition: *partition,
                database: self.database,
                args: args(part),
                hint: None,
                may_use_near_cache: false,
            };
            self.port.engine.submit_in_batch(batch, self.request_id(part as u32), request, None)
        };
        let mut replies: SmallVec<[Option<Reply>; 1]> = partitions.iter().enumerate().map(submit).collect();
        let mut misses = Vec::new();
        for (part, reply) in replies.iter_mut().enumerate() {
            misses.extend(reply.take_if(|reply| is_not_loaded(reply)).map(|miss| (self.request_id(part as u32), miss)));
            if reply.is_none() && batch.has_loads {
                self.expect_miss(command, part as u32, args(part));
            }
        }
        let is_answered = replies.iter().all(Option::is_some);
        let replies = replies.into_iter().map(|reply| reply.map(PartReply::Here)).collect();
        let values = merge.positions().map_or(1, |positions| positions.iter().map(|part| part.len() as u32).sum());
        let request_bytes =
            (0..partitions.len()).map(|part| size_of_args(args(part)) as u32).fold(0, u32::saturating_add);
        let parts = Parts { partitions: partitions.into(), replies, merge: Some(merge), values, request_bytes };
        if is_answered {
            self.replies.push_answered(parts, self.protocol, &mut self.output, &self.port.command_stats);
        } else {
            self.replies.push_pending(parts, self.protocol, batch.context.epoch());
        }
        for (request_id, miss) in misses {
            self.receive_reply(request_id, LateReply::Whole(miss));
        }
        Dispatch::Accepted
    }
}
