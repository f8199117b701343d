//! Times commands of a connection, from the start of their execution until their reply is in the output.

use std::{collections::VecDeque, time::Duration};

use mizuya_store::{
    commands::{Args, command_table::Command},
    partition::partition_of,
};

use crate::{
    activity::slow_log::{SLOWER_THAN, ShortArgs},
    clients::Client,
    command_stats::Route,
    commands::may_ask_all_nodes,
    port::Port,
    reply_queue::ReplyQueue,
};

/// The timed commands of a connection that have no reply yet. Boxed, because an idle connection has none.
#[derive(Default)]
pub(super) struct Timings(Option<Box<Unanswered>>);

#[derive(Default)]
struct Unanswered {
    /// Oldest first. A connection has at most [`crate::MAX_IN_FLIGHT`] commands without a reply.
    commands: VecDeque<Timed>,
    /// When the last timed command was answered. The slow log doesn't blame a command for waiting behind a slow one.
    last_reply: Option<Duration>,
}

struct Timed {
    /// Its number in the reply queue.
    request: u64,
    started: Duration,
    command: &'static Command,
    /// `None` for a command that queries all nodes, or a monitoring tool would fill the slow log with its own commands.
    args: Option<ShortArgs>,
    route: Route,
    /// The number of calls that this sample represents.
    weight: u64,
}

impl Timings {
    /// Starts to time the command that will be number `request` in the reply queue. Call it before the execution.
    pub(super) fn start(&mut self, port: &Port, request: u64, command: &'static Command, args: &Args<'_>) {
        let backend = &port.backend;
        let routing = backend.node().routing();
        let primary = |key: &[u8]| routing.primary(partition_of(key, backend.partitions()));
        let is_remote = |key: &&[u8]| primary(key).is_some_and(|name| *name != backend.identity().name);
        let route = if command.keys_in(args).any(is_remote) { Route::Forwarded } else { Route::Local };
        let args = (!may_ask_all_nodes(command, args)).then(|| ShortArgs::new(command, args));
        let started = backend.host().stopwatch();
        let weight = port.command_stats.begin_sample(command, started);
        let timed = Timed { request, started, command, args, route, weight };
        self.0.get_or_insert_default().commands.push_back(timed);
    }

    /// Records the commands whose replies have reached the output.
    #[inline]
    pub(super) fn finish(&mut self, port: &Port, client: &Client, queue: &ReplyQueue) {
        if self.0.is_some() {
            self.record_answered(port, client, queue);
        }
    }

    fn record_answered(&mut self, port: &Port, client: &Client, queue: &ReplyQueue) {
        let Some(Unanswered { commands, last_reply }) = self.0.as_deref_mut() else { return };
        let written = queue.written_requests();
        let answered = commands.partition_point(|timed| timed.request < written);
        for Timed { started, command, args, route, weight, .. } in commands.drain(..answered) {
            let now = port.backend.host().stopwatch();
            port.command_stats.record_duration(command, route, now.saturating_sub(started), weight);
            let own_time = now.saturating_sub(last_reply.replace(now).map_or(started, |earlier| earlier.max(started)));
            if let Some(args) = args.filter(|_| own_time >= SLOWER_THAN) {
                port.slow_log.add(&args, own_time, client, port.backend.clock().wall);
            }
        }
        if commands.is_empty() {
            self.0 = None;
        }
    }
}
