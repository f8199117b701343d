//! Times the sampled commands of a connection, from the start of their execution until their reply is in the output.

use std::time::Instant;

use mizuya_store::{commands::command_table::Command, partition::partition_of};

use super::{
    Session,
    parsing::{Kind, Parsed},
};
use crate::client::command_stats::Route;

/// A sampled command without a reply. A connection has at most [`super::MAX_IN_FLIGHT`] commands without one.
pub(super) struct Timed {
    /// Its number in the reply queue.
    request: u64,
    started: Instant,
    command: &'static Command,
    route: Route,
}

impl Session {
    /// To be called before the command is executed.
    #[cold]
    pub(super) fn start_timing(&mut self, parsed: &Parsed, args: &[&[u8]]) {
        let engine = &self.port.engine;
        let routing = engine.node().routing();
        let is_remote = |partition| routing.primary(partition).is_some_and(|name| *name != engine.identity().name);
        let (command, is_forwarded) = match &parsed.kind {
            Kind::OneKey(key_command, _) => (key_command.command, is_remote(key_command.partition)),
            Kind::Other(command, range) => {
                let mut keys = command.keys_in(&args[range.clone()]);
                (*command, keys.any(|key| is_remote(partition_of(key, engine.partitions()))))
            }
            _ => return,
        };
        let route = if is_forwarded { Route::Forwarded } else { Route::Local };
        let timed = Timed { request: self.replies.next_request(), started: Instant::now(), command, route };
        self.backlog.timed.get_or_insert_default().push_back(timed);
    }

    /// Records the commands whose replies have reached the output.
    #[inline]
    pub(super) fn finish_timing(&mut self) {
        let Some(timed) = &mut self.backlog.timed else { return };
        let written = self.replies.written_requests();
        let answered = timed.partition_point(|timed| timed.request < written);
        for Timed { started, command, route, .. } in timed.drain(..answered) {
            self.port.command_stats.record_duration(command, route, started.elapsed());
        }
        if timed.is_empty() {
            self.backlog.timed = None;
        }
    }
}
