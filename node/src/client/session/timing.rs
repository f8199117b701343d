//! Times commands of a connection, from the start of their execution until their reply is in the output.

use std::{collections::VecDeque, time::Instant};

use mizuya_store::{
    commands::{Args, command_table::Command},
    partition::partition_of,
};

use super::{
    Session,
    parsing::{ParsedCommand, ParsedKind},
};
use crate::client::{
    activity::slow_log::{SLOWER_THAN, ShortArgs},
    command_stats::Route,
    commands::may_ask_all_nodes,
};

/// The timed commands of a connection that have no reply yet.
#[derive(Default)]
pub(super) struct Timings {
    /// Oldest first. A connection has at most [`super::MAX_IN_FLIGHT`] commands without a reply.
    commands: VecDeque<Timed>,
    /// When the last timed command was answered. The slow log doesn't blame a command for waiting behind a slow one.
    last_reply: Option<Instant>,
}

struct Timed {
    /// Its number in the reply queue.
    request: u64,
    started: Instant,
    command: &'static Command,
    /// None for a command that asks all nodes: a monitor would fill the slow log with its own commands.
    args: Option<ShortArgs>,
    route: Route,
    /// The number of calls that this sample represents.
    weight: u64,
}

impl Session {
    /// To be called before the command is executed.
    #[cold]
    pub(super) fn start_timing_parsed(&mut self, parsed: &ParsedCommand, args: &Args<'_>) {
        if let (Some(command), ParsedKind::OneKey(_, range) | ParsedKind::Other(_, range)) =
            (parsed.command(), &parsed.kind)
        {
            self.start_timing(command, &args[range.clone()]);
        }
    }

    pub(super) fn start_timing(&mut self, command: &'static Command, args: &Args<'_>) {
        // A command in a transaction is only queued now. `EXEC` is timed.
        if self.is_in_transaction() && command.name != "exec" {
            return;
        }
        let engine = &self.port.engine;
        let routing = engine.node().routing();
        let is_remote = |key: &&[u8]| {
            routing.primary(partition_of(key, engine.partitions())).is_some_and(|name| *name != engine.identity().name)
        };
        let route = if command.keys_in(args).any(is_remote) { Route::Forwarded } else { Route::Local };
        let args = (!may_ask_all_nodes(command, args)).then(|| ShortArgs::new(command, args));
        let started = Instant::now();
        let weight = self.port.command_stats.begin_sample(command, started);
        let timed = Timed { request: self.replies.next_request(), started, command, args, route, weight };
        self.deferred.timings.get_or_insert_default().commands.push_back(timed);
    }

    /// Records the commands whose replies have reached the output.
    #[inline]
    pub(super) fn finish_timing(&mut self) {
        if self.deferred.timings.is_some() {
            self.record_answered();
        }
    }

    fn record_answered(&mut self) {
        let Some(Timings { commands, last_reply }) = self.deferred.timings.as_deref_mut() else { return };
        let written = self.replies.written_requests();
        let answered = commands.partition_point(|timed| timed.request < written);
        for Timed { started, command, args, route, weight, .. } in commands.drain(..answered) {
            let now = Instant::now();
            self.port.command_stats.record_duration(command, route, now - started, weight);
            let own_time = now - last_reply.replace(now).map_or(started, |earlier| earlier.max(started));
            if let Some(args) = args.filter(|_| own_time >= SLOWER_THAN) {
                self.port.slow_log.add(&args, own_time, &self.client, self.port.engine.clock().wall);
            }
        }
        if commands.is_empty() {
            self.deferred.timings = None;
        }
    }
}
