//! Drives commands with several steps, as a client's connection does in the server.
//!
//! A transaction is written as one command: `MULTI SET a 1 ; INCR b`. It uses the keys of the last `WATCH` on its host.

use bytes::Bytes;
use mizuya_cluster::{
    LocalScript, RoutedCommand,
    effects::{Effects, LongReply},
    multi::{Output, Task, TaskProgress},
    protocol::origin::{RequestId, RequestOptions},
};
use mizuya_store::{
    commands::{
        Args, Route, borrow_args,
        command_table::{self, CommandId},
        route,
        transaction::{CommandQueue, only_partition},
    },
    resp::Reply,
};
use rand::RngExt;

use super::Cluster;
use crate::world::{Arrival, Event};

/// Marks the request ids of tasks. The highest bit is reserved for the requests of scenarios.
const OF_TASK: u64 = 1 << 62;

fn is_of_task(id: RequestId) -> bool {
    id.request >> 62 == 1
}

impl Cluster {
    /// Starts a task for a client's request, or runs a local script. Returns false if the command needs neither.
    pub(crate) fn start_task(&mut self, host: usize, client: RequestId, args: &[Bytes]) -> bool {
        let args = &borrow_args(args)[..];
        if self.try_local_script(host, client, args) {
            return true;
        }
        let Some(process) = self.nodes.process_mut(host) else { return false };
        let number = OF_TASK | (process.tasks.started + 1);
        let mut context = || {
            process.node.requests().task_context(
                RequestId { request: number, ..client },
                RequestOptions::default(),
                None,
                self.world.rng.random(),
            )
        };
        let task = if args[0] == b"MULTI" {
            let mut queue = CommandQueue::default();
            args[1..].split(|word| word == b";").for_each(|command| queue.push(command));
            Task::transaction(context(), queue, std::mem::take(&mut process.tasks.watched))
        } else {
            let Ok(command) = command_table::lookup(args) else { return false };
            match route(command, args, self.spec.partitions) {
                Ok(route) if command.id == CommandId::Watch || matches!(route, Route::Script | Route::CrossSlot(_)) => {
                    Task::command(context(), command, args, route)
                }
                _ => return false,
            }
        };
        process.tasks.started += 1;
        process.tasks.running.insert(number, (task, client.request));
        self.advance_task(host, number);
        true
    }

    /// Runs a script without a task, as the server does where it can.
    fn try_local_script(&mut self, host: usize, client: RequestId, args: &Args<'_>) -> bool {
        let Some(command) = command_table::lookup(args).ok().filter(|command| command.is_script()) else {
            return false;
        };
        let Some(partition) = only_partition(command, args, self.spec.partitions) else { return false };
        let Some(process) = self.nodes.process(host) else { return false };
        let options = RequestOptions::default();
        let routed = RoutedCommand::new(command, partition, options, args);
        let mut batch =
            process.node.requests().begin_batch(process.clock.read(self.world.now), self.world.rng.random());
        let mut effects = Effects::default();
        let result = process.node.requests().try_local_script(&mut batch, client, routed, None, &mut effects);
        self.apply_effects(host, effects);
        if let LocalScript::Answered(reply) = &result {
            self.answer_client(host, client.request, reply, true);
        }
        result != LocalScript::NeedsTask
    }

    /// Gives a reply to its task, or returns it if it is for a client.
    pub(super) fn reply_to_task(&mut self, host: usize, id: RequestId, reply: Reply) -> Option<Reply> {
        if !is_of_task(id) {
            return Some(reply);
        }
        self.nodes.process_mut(host)?.tasks.running.get_mut(&id.request)?.0.receive(id.part, reply);
        self.advance_task(host, id.request);
        None
    }

    pub(super) fn long_reply_to_task(&mut self, host: usize, id: RequestId, reply: LongReply) -> Option<LongReply> {
        if !is_of_task(id) {
            return Some(reply);
        }
        self.nodes.process_mut(host)?.tasks.running.get_mut(&id.request)?.0.receive_long(id.part, reply);
        self.advance_task(host, id.request);
        None
    }

    pub(super) fn advance_task(&mut self, host: usize, number: u64) {
        let Some(process) = self.nodes.process_mut(host) else { return };
        let Some((mut task, client)) = process.tasks.running.remove(&number) else { return };
        let clock = process.clock.read(self.world.now);
        let mut effects = Effects::default();
        let reply = loop {
            match process.node.requests().advance(&mut task, clock, &mut effects) {
                TaskProgress::Done(reply) => break Some(reply),
                // No simulated time passes, because how often a task yields depends on the real clock.
                TaskProgress::Yield => effects.work = 0,
                TaskProgress::Emit(Output::Watched(keys)) => process.tasks.watched = keys,
                TaskProgress::Emit(output) => panic!("no simulated client takes {output:?}"),
                TaskProgress::Compute(id, job) => {
                    job();
                    task.receive(id.part, Reply::OK);
                }
                TaskProgress::Wait(until) => {
                    if let Some(until) = until {
                        let wake = Event::Deliver(host, process.generation, Arrival::TaskTimer(number));
                        self.world.schedule(self.world.now + until.since(clock.now).max(1), wake);
                    }
                    process.tasks.running.insert(number, (task, client));
                    break None;
                }
            }
        };
        self.apply_effects(host, effects);
        if let Some(reply) = reply {
            self.answer_client(host, client, &reply, true);
        }
    }

    /// Abandons all tasks on a host, as if their clients had disconnected.
    pub(crate) fn abandon_tasks(&mut self, host: usize) {
        let Some(process) = self.nodes.process_mut(host) else { return };
        let mut effects = Effects::default();
        for (task, _) in std::mem::take(&mut process.tasks.running).into_values() {
            process.node.requests().abandon(task, process.clock.read(self.world.now), &mut effects);
        }
        self.apply_effects(host, effects);
    }
}
