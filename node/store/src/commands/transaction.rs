//! The commands between `MULTI` and `EXEC`, and the limits of a transaction.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use smallvec::SmallVec;

use super::{
    Access, Args, Database, borrow_args,
    command_table::{self, Command, CommandId},
    only_partition, parse_database,
};
use crate::partition::Partition;

/// After this many bytes of replies and rewritten values, the remaining commands are refused. One more value of the
/// longest size still fits a frame between nodes.
pub const MAX_PROCESSED_BYTES: usize = 7 << 20;

/// As [`MAX_PROCESSED_BYTES`], for a read-only transaction. Longer replies are streamed to the client.
pub const MAX_READ_BYTES: usize = 256 << 10;

/// Most arguments of an atomic transaction: other clients wait for the partition meanwhile (rule M3, short work).
pub const MAX_ATOMIC_ARGS: usize = 20_000;

/// Commands that wait for `EXEC`, in one buffer, because many of them are short.
#[derive(Clone, Debug, Default)]
pub struct CommandQueue {
    /// For each command: the number of arguments, then each argument prefixed by its length.
    text: BytesMut,
    commands: usize,
    /// Total arguments of all commands, including their names.
    args: usize,
}

impl CommandQueue {
    pub fn push(&mut self, args: &Args<'_>) {
        self.text.put_u32(args.len() as u32);
        for arg in args {
            self.text.put_u32(arg.len() as u32);
            self.text.put_slice(arg);
        }
        self.commands += 1;
        self.args += args.len();
    }

    /// Removes and returns the oldest command. Its arguments share the buffer.
    pub fn pop(&mut self) -> Option<(&'static Command, Vec<Bytes>)> {
        let count = self.text.try_get_u32().ok()?;
        let mut arg = || {
            let length = self.text.get_u32() as usize;
            self.text.split_to(length).freeze()
        };
        let args: Vec<Bytes> = (0..count).map(|_| arg()).collect();
        self.commands -= 1;
        self.args -= args.len();
        let command = command_table::lookup(&borrow_args(&args)).ok()?;
        Some((command, args))
    }

    pub fn len(&self) -> usize {
        self.commands
    }

    pub fn is_empty(&self) -> bool {
        self.commands == 0
    }

    /// Whether the queue has too many arguments to run atomically.
    pub fn is_too_long(&self) -> bool {
        self.args > MAX_ATOMIC_ARGS
    }

    pub fn bytes(&self) -> usize {
        self.text.len()
    }

    pub fn iter(&self) -> impl Iterator<Item = (&'static Command, SmallVec<&[u8], 8>)> {
        let mut rest = &self.text[..];
        std::iter::from_fn(move || {
            let count = rest.try_get_u32().ok()?;
            let mut arg = || {
                let length = rest.get_u32() as usize;
                let (arg, others) = rest.split_at(length);
                rest = others;
                arg
            };
            let args: SmallVec<_, _> = (0..count).map(|_| arg()).collect();
            Some((command_table::lookup(&args).ok()?, args))
        })
    }

    /// Returns the partition of all commands, if they share one, at least one writes, few read, and all are fast.
    /// Such a transaction doesn't delay later commands of a pipeline.
    pub fn partition_of_short_writes(&self, partitions: u16) -> Option<Partition> {
        let (mut common, mut writes, mut reads) = (None, false, 0);
        for (command, args) in self.iter() {
            let partition = only_partition(command, &args, partitions)?;
            if self.is_too_long() || command.may_take_long() || *common.get_or_insert(partition) != partition {
                return None;
            }
            writes |= command.access == Access::Write;
            reads += command.read_args(&args);
        }
        common.filter(|_| writes && reads <= command_table::FEW_ARGS)
    }
}

/// The database of later commands, if this is a valid `SELECT`.
pub fn selected_by(command: &Command, args: &Args<'_>) -> Option<Database> {
    if command.id == CommandId::Select { parse_database(args[1]).ok() } else { None }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn queue(lines: &[&str]) -> CommandQueue {
        let mut queue = CommandQueue::default();
        for line in lines {
            queue.push(&line.split(' ').map(str::as_bytes).collect::<Vec<_>>());
        }
        queue
    }

    #[test]
    fn only_fast_writes_of_one_partition_need_no_task() {
        let many = format!("DEL{}", " {a}1".repeat(3000));
        let too_many = format!("DEL{}", " {a}1".repeat(MAX_ATOMIC_ARGS));
        for (lines, runs_together) in [
            (&["INCR a", "EXPIRE a 60"][..], true),
            (&["SET {a}1 x", "DEL {a}2 {a}3"], true),
            (&["SET {a}1 x", &many], true),
            (&["SET b x", &many], false),
            (&["SET {a}1 x", &too_many], false),
            (&["GET a", "MGET a a"], false),
            (&["INCR a", "EVAL text 1 a"], false),
            (&["INCR a", "EVAL text 2 a b"], false),
            (&["SET a 1", "SET b 2"], false),
            (&["SET a 1", "PING"], false),
            (&["SET a 1", "DBSIZE"], false),
            (&[], false),
        ] {
            assert_eq!(queue(lines).partition_of_short_writes(271).is_some(), runs_together, "{:.30}", lines.concat());
        }
    }

    #[test]
    fn commands_arrive_as_they_were_sent() {
        let queue = queue(&["set a 1", "MGET a a a"]);
        let lines = [("set", 3), ("mget", 4)];
        assert_eq!((queue.len(), queue.bytes()), (2, 2 * 4 + 7 * 4 + 5 + 7));
        assert!(queue.iter().map(|(command, args)| (command.name, args.len())).eq(lines));
        let mut popped = queue.clone();
        assert_eq!(popped.pop().unwrap().1, ["set", "a", "1"]);
        assert_eq!(popped.pop().unwrap().0.name, "mget");
        assert!(popped.pop().is_none() && popped.is_empty());
    }
}
