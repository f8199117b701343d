//! `MONITOR`: while any node has a monitor, every node sends a line for each client command as an event.

use std::{collections::HashMap, fmt::Write, net::SocketAddr, sync::Arc};

use bytes::Bytes;
use mizuya_store::{
    clock::{Clock, Millis},
    commands::{Args, Database, command_table::Command},
    resp::Reply,
};
use mizuya_wire::activity::printable;
use parking_lot::Mutex;

use super::mailbox::{Mailbox, PushKind, Wakeups};
use crate::backend::Backend;

/// Lines that one node sends in a second. Further commands are skipped.
const MAX_LINES_PER_SECOND: u32 = 1000;
/// A node closes all monitors after skipping commands for this many consecutive seconds.
const MAX_BUSY_SECONDS: u32 = 5;
const MAX_ARGS: usize = 16;
const MAX_KEY_BYTES: usize = 128;
/// The first word of the line that ends a monitor. Other lines begin with a time.
const OVERLOADED: &str = "OVERLOADED";

#[derive(Default)]
pub(crate) struct Monitors {
    /// The monitors among this node's connections.
    mailboxes: Mutex<HashMap<u64, Arc<Mailbox>>>,
    rate: Mutex<LineRate>,
}

/// A client's command.
pub(crate) struct MonitoredCommand<'a> {
    pub(crate) command: &'a Command,
    pub(crate) args: &'a Args<'a>,
    pub(crate) database: Database,
    pub(crate) peer: SocketAddr,
}

impl Monitors {
    pub(crate) fn add(&self, mailbox: Arc<Mailbox>) {
        self.mailboxes.lock().insert(mailbox.connection, mailbox);
    }

    pub(crate) fn remove(&self, connection: u64) {
        self.mailboxes.lock().remove(&connection);
    }

    /// Returns the line to send for a command, if the rate limit allows one.
    pub(crate) fn line(&self, monitored: &MonitoredCommand<'_>, backend: &Backend, clock: Clock) -> Option<Bytes> {
        let verdict = self.rate.lock().count(clock.now);
        let text = match verdict {
            LineAction::Skip => return None,
            LineAction::Show => redacted(monitored.command, monitored.args),
            LineAction::BeginSkipping => {
                format!(" \"(over {MAX_LINES_PER_SECOND} commands a second on this node; skipping the rest)\"")
            }
            LineAction::Stop => {
                let advice = "use HOTKEYS GET or `kubectl mizuya top`";
                let reason = format!("a node executes more than {MAX_LINES_PER_SECOND} commands a second");
                return Some(format!("{OVERLOADED} MONITOR has ended, because {reason}; {advice}").into());
            }
        };
        let micros = backend.node().task_resources().time_in_micros(clock);
        let time = format!("{}.{:06}", micros / 1_000_000, micros % 1_000_000);
        Some(format!("{time} [{} {}]{text}", monitored.database.number(), monitored.peer).into())
    }

    /// Delivers a line from any node to this node's monitors.
    pub(crate) fn deliver(&self, line: &Bytes, wakeups: &mut Wakeups) {
        let line = String::from_utf8_lossy(line).into_owned();
        let reply = if line.starts_with(OVERLOADED) { Reply::error(line) } else { Reply::Status(line) };
        self.mailboxes.lock().values().for_each(|mailbox| mailbox.push(reply.clone(), PushKind::MonitorLine, wakeups));
    }
}

/// Shows the names of the command and of its keys, and only the length of every other argument.
fn redacted(command: &Command, args: &Args<'_>) -> String {
    let names = if command.subcommands.is_empty() { 1 } else { 2 };
    let args_to_show = if command.may_carry_password() { names } else { args.len() }.min(args.len());
    let keys: Vec<_> = command.keys_in(args).take(MAX_ARGS).collect();
    let mut text = String::new();
    for (index, arg) in args.iter().enumerate().take(args_to_show.min(MAX_ARGS)) {
        let shown = if index < names {
            printable(&arg.to_ascii_lowercase(), MAX_KEY_BYTES)
        } else if keys.iter().any(|key| std::ptr::eq(*key, arg)) {
            printable(arg, MAX_KEY_BYTES).replace('"', "\\\"")
        } else {
            format!("({} bytes)", arg.len())
        };
        let _ = write!(text, " \"{shown}\"");
    }
    if args_to_show > MAX_ARGS {
        let _ = write!(text, " \"({} more arguments)\"", args_to_show - MAX_ARGS);
    }
    text
}

#[derive(Default)]
struct LineRate {
    second: u64,
    /// Commands in the current second.
    commands: u32,
    /// Seconds in a row with too many commands.
    busy_seconds: u32,
}

#[derive(Debug, PartialEq, Eq)]
enum LineAction {
    Show,
    BeginSkipping,
    Skip,
    Stop,
}

impl LineRate {
    fn count(&mut self, now: Millis) -> LineAction {
        let second = now.0 / 1000;
        if second > self.second {
            let stays_busy = second == self.second + 1 && self.commands > MAX_LINES_PER_SECOND;
            *self = Self { second, commands: 0, busy_seconds: if stays_busy { self.busy_seconds } else { 0 } };
        }
        self.commands = self.commands.saturating_add(1);
        match self.commands.checked_sub(MAX_LINES_PER_SECOND + 1) {
            None => LineAction::Show,
            Some(1..) => LineAction::Skip,
            Some(0) => {
                self.busy_seconds += 1;
                if self.busy_seconds < MAX_BUSY_SECONDS { LineAction::BeginSkipping } else { LineAction::Stop }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_lasting_load_ends_the_monitors() {
        let mut rate = LineRate::default();
        let mut busy_second = |second: u64| {
            let verdicts: Vec<_> = (0..3000).map(|_| rate.count(Millis(second * 1000))).collect();
            assert_eq!(verdicts.iter().filter(|verdict| **verdict == LineAction::Show).count(), 1000);
            verdicts.contains(&LineAction::Stop)
        };
        let stops: Vec<_> = [1, 2, 3, 4, 6, 7, 8, 9, 10].into_iter().filter(|second| busy_second(*second)).collect();
        assert_eq!(stops, [10]);
    }
}
