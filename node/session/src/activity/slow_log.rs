//! The latest slow commands of this node's clients.

use std::{collections::VecDeque, time::Duration};

use mizuya_store::commands::{Args, command_table::Command};
use mizuya_wire::{
    activity::{SLOW_LOG_LENGTH, printable},
    admin::SlowCommand,
};
use parking_lot::Mutex;
use smallvec::SmallVec;

use crate::clients::Client;

/// Redis' default for `slowlog-log-slower-than`.
pub(crate) const SLOWER_THAN: Duration = Duration::from_millis(10);
/// Redis keeps 32 arguments of 128 bytes each. Here they are copied before a command runs, so there are fewer.
const MAX_ARGS: usize = 8;
const MAX_ARG_BYTES: usize = 64;

/// A truncated copy of a command's arguments.
pub(crate) struct ShortArgs {
    /// The truncated arguments, concatenated.
    bytes: SmallVec<u8, 128>,
    /// The original length of each kept argument.
    lengths: SmallVec<u32, MAX_ARGS>,
    /// The number of arguments that were dropped.
    left_out: usize,
}

impl ShortArgs {
    pub(crate) fn new(command: &Command, args: &Args<'_>) -> Self {
        let kept = &args[..args.len().min(if command.may_carry_password() { 1 } else { MAX_ARGS })];
        let mut bytes = SmallVec::new();
        for arg in kept {
            bytes.extend(&arg[..arg.len().min(MAX_ARG_BYTES)]);
        }
        Self { bytes, lengths: kept.iter().map(|arg| arg.len() as u32).collect(), left_out: args.len() - kept.len() }
    }

    /// Formats the arguments, with Redis' notes on truncation.
    fn to_text(&self) -> Vec<String> {
        let mut rest = &self.bytes[..];
        let mut args = Vec::new();
        for length in self.lengths.iter().map(|length| *length as usize) {
            let (kept, others) = rest.split_at(length.min(MAX_ARG_BYTES));
            rest = others;
            let text = printable(kept, MAX_ARG_BYTES);
            args.push(if length > kept.len() {
                format!("{text}... ({} more bytes)", length - kept.len())
            } else {
                text
            });
        }
        args.extend((self.left_out > 0).then(|| format!("... ({} more arguments)", self.left_out)));
        args
    }
}

pub(crate) struct SlowLog {
    member: String,
    state: Mutex<SlowLogState>,
}

struct SlowLogState {
    next_id: u64,
    /// The newest first.
    commands: VecDeque<SlowCommand>,
}

impl SlowLog {
    pub(crate) fn new(member: String, first_id: u64) -> Self {
        Self { member, state: Mutex::new(SlowLogState { next_id: first_id, commands: VecDeque::new() }) }
    }

    pub(crate) fn add(&self, args: &ShortArgs, duration: Duration, client: &Client, unix_time_ms: u64) {
        let command = SlowCommand {
            member: self.member.clone(),
            id: 0,
            unix_time_ms,
            duration_us: duration.as_micros() as u64,
            args: args.to_text(),
            client_address: client.peer().to_string(),
            client_name: printable(client.labels.lock().name.as_bytes(), MAX_ARG_BYTES),
        };
        let SlowLogState { next_id, commands } = &mut *self.state.lock();
        commands.truncate(SLOW_LOG_LENGTH - 1);
        commands.push_front(SlowCommand { id: *next_id, ..command });
        *next_id += 1;
    }

    pub(crate) fn commands(&self) -> Vec<SlowCommand> {
        self.state.lock().commands.iter().cloned().collect()
    }

    pub(crate) fn reset(&self) {
        self.state.lock().commands.clear();
    }
}

#[cfg(test)]
mod tests {
    use mizuya_store::commands::command_table;

    use super::*;

    #[test]
    fn long_commands_are_shortened_and_passwords_are_left_out() {
        let text = |args: &Args<'_>| ShortArgs::new(command_table::find(args[0]).unwrap(), args).to_text();
        assert_eq!(text(&[b"SET", b"k\n", &[b'v'; 100]]), ["SET", r"k\x0a", &("v".repeat(64) + "... (36 more bytes)")]);
        assert_eq!(text(&[&b"DEL"[..]; 10])[8], "... (2 more arguments)");
        assert_eq!(text(&[b"HELLO", b"3", b"AUTH", b"user", b"secret"]), ["HELLO", "... (4 more arguments)"]);
        assert_eq!(text(&[b"ACL", b"SETUSER", b"user", b">secret"]), ["ACL", "... (3 more arguments)"]);
        assert_eq!(text(&[b"CONFIG", b"SET", b"requirepass", b"secret"]), ["CONFIG", "... (3 more arguments)"]);
    }
}
