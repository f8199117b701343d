//! Commands between `MULTI` and `EXEC`. If all keys are in one partition, they travel to it as one request, and run there with
//! nothing in between.
//!
//! That request is `EXEC`, followed by the number of its arguments and the arguments of each command. Keys that the client watches come
//! before them, each with the version that it had: if one has changed since, nothing is executed.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use smallvec::SmallVec;

use super::{
    Access, Args, RequestPolicy, Route, borrow_args,
    command_table::{self, Command},
    route,
};
use crate::{
    partition::{Partition, partition_of},
    resp::{Reply, integer},
};

/// After so many bytes of replies and rewritten values, the remaining commands are refused. One more value of the longest size still fits
/// a frame between nodes.
pub const MAX_PROCESSED_BYTES: usize = 7 << 20;

/// Most arguments of an atomic transaction: other clients wait for the partition meanwhile (rule M3, short work).
const MAX_ATOMIC_ARGS: usize = 20_000;

/// Commands that wait for `EXEC`, in one buffer, because many of them are short.
#[derive(Clone, Debug, Default)]
pub struct CommandQueue {
    /// For each command the number of its arguments, and before each of those its length.
    text: BytesMut,
    commands: usize,
}

impl CommandQueue {
    pub fn push(&mut self, args: &Args<'_>) {
        self.text.put_u32(args.len() as u32);
        for arg in args {
            self.text.put_u32(arg.len() as u32);
            self.text.put_slice(arg);
        }
        self.commands += 1;
    }

    /// The oldest command. Its arguments share the buffer.
    pub fn pop(&mut self) -> Option<(&'static Command, Vec<Bytes>)> {
        let count = self.text.try_get_u32().ok()?;
        let mut arg = || {
            let length = self.text.get_u32() as usize;
            self.text.split_to(length).freeze()
        };
        let args: Vec<Bytes> = (0..count).map(|_| arg()).collect();
        self.commands -= 1;
        let command = command_table::lookup(&borrow_args(&args)).ok()?;
        Some((command, args))
    }

    pub fn len(&self) -> usize {
        self.commands
    }

    pub fn is_empty(&self) -> bool {
        self.commands == 0
    }

    pub fn bytes(&self) -> usize {
        self.text.len()
    }

    pub fn iter(&self) -> impl Iterator<Item = (&'static Command, SmallVec<[&[u8]; 8]>)> {
        let mut rest = &self.text[..];
        std::iter::from_fn(move || {
            let count = rest.try_get_u32().ok()?;
            let mut arg = || {
                let length = rest.get_u32() as usize;
                let (arg, others) = rest.split_at(length);
                rest = others;
                arg
            };
            let args: SmallVec<_> = (0..count).map(|_| arg()).collect();
            Some((command_table::lookup(&args).ok()?, args))
        })
    }

    /// The partition that can execute all commands as one request. None if that would take long, or if they only read: then replies can
    /// go to the client in pieces.
    pub fn atomic_partition(&self, partitions: u16) -> Option<Partition> {
        self.common_partition(partitions, None)
    }

    /// As [`CommandQueue::atomic_partition`], for commands that may only run if these keys have not changed. That has to be found out in
    /// any case.
    pub fn partition_with(&self, watched: &[WatchedKey], partitions: u16) -> Option<Partition> {
        let mut of_keys = watched.iter().map(|watched| partition_of(&watched.key, partitions));
        let first = of_keys.next()?;
        if of_keys.all(|partition| partition == first) { self.common_partition(partitions, Some(first)) } else { None }
    }

    fn common_partition(&self, partitions: u16, mut common: Option<Partition>) -> Option<Partition> {
        let mut changes = common.is_some();
        let mut count = 0;
        for (command, args) in self.iter() {
            count += args.len();
            if count > MAX_ATOMIC_ARGS {
                return None;
            }
            let partition = match route(command, &args, partitions) {
                Ok(Route::Partition(partition)) => partition,
                // It has many keys.
                Ok(Route::Split(parts, _)) if parts.iter().all(|(partition, _)| *partition == parts[0].0) => parts[0].0,
                _ => return None,
            };
            if *common.get_or_insert(partition) != partition {
                return None;
            }
            changes |= command.access == Access::Write;
        }
        common.filter(|_| changes)
    }

    /// The request for all of these commands, if none of these keys has changed.
    pub fn into_request(mut self, watched: &[WatchedKey]) -> Vec<Bytes> {
        let mut request = vec![Bytes::from_static(b"EXEC")];
        if !watched.is_empty() {
            request.push(Bytes::from(format!("{WATCHED}{}", watched.len())));
            request.extend(watched.iter().flat_map(|watched| [watched.key.clone(), watched.version.clone()]));
        }
        while let Some((_, args)) = self.pop() {
            request.push(Bytes::from(args.len().to_string()));
            request.extend(args);
        }
        request
    }
}

/// Before the number of watched keys.
const WATCHED: char = 'w';

/// A key that must not change before `EXEC`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WatchedKey {
    pub key: Bytes,
    /// As [`version::watched`](crate::version::watched) writes it.
    pub version: Bytes,
}

/// The request for a few commands that the caller knows to be in one partition.
pub fn request_for(watched: &[WatchedKey], commands: &[&[&[u8]]]) -> Vec<Bytes> {
    let mut queue = CommandQueue::default();
    for args in commands {
        queue.push(args);
    }
    queue.into_request(watched)
}

/// What a request says of watched keys, each with its version, and what follows.
pub fn watched_in<'r, 'a>(request: &'r Args<'a>) -> Option<(&'r [[&'a [u8]; 2]], &'r Args<'a>)> {
    let rest = request.get(1..)?;
    let count = rest.first().and_then(|first| first.strip_prefix(&[WATCHED as u8]));
    let Some(count) = count else { return Some((&[], rest)) };
    let count = usize::try_from(integer::parse(count)?).ok()?;
    let (watched, commands) = rest[1..].split_at_checked(count.checked_mul(2)?)?;
    Some((watched.as_chunks().0, commands))
}

/// The commands of such a request. None: it is malformed, or has a command that no partition executes.
pub fn commands_in<'r, 'a>(request: &'r Args<'a>) -> Option<Vec<(&'static Command, &'r Args<'a>)>> {
    let (_, mut rest) = watched_in(request)?;
    let mut commands = Vec::new();
    while let Some((count, args)) = rest.split_first() {
        let (args, others) = args.split_at_checked(usize::try_from(integer::parse(count)?).ok()?)?;
        let command = command_table::lookup(args).ok()?;
        if !matches!(
            command.request_policy,
            RequestPolicy::SingleKey(_) | RequestPolicy::OnePartition(_) | RequestPolicy::EachKey(..)
        ) {
            return None;
        }
        commands.push((command, args));
        rest = others;
    }
    Some(commands)
}

/// The error for a request that is no such one.
pub fn malformed() -> Reply {
    Reply::error("ERR the transaction cannot be read")
}

/// The error for commands after [`MAX_PROCESSED_BYTES`].
pub fn too_long() -> Reply {
    Reply::error(format!(
        "ERR not executed: the commands before it in this transaction have read or rewritten more than {} MiB; send it without MULTI",
        MAX_PROCESSED_BYTES >> 20
    ))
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
    fn only_commands_of_one_partition_run_together() {
        let many = format!("DEL{}", " {a}1".repeat(3000));
        let too_many = format!("DEL{}", " {a}1".repeat(MAX_ATOMIC_ARGS));
        for (lines, runs_together) in [
            (&["INCR a", "EXPIRE a 60"][..], true),
            (&["SET {a}1 x", "DEL {a}2 {a}3"], true),
            (&["SET {a}1 x", &many], true),
            (&["SET b x", &many], false),
            (&["SET {a}1 x", &too_many], false),
            (&["GET a", "MGET a a"], false),
            (&["SET a 1", "SET b 2"], false),
            (&["SET a 1", "PING"], false),
            (&["SET a 1", "DBSIZE"], false),
            (&[], false),
        ] {
            assert_eq!(queue(lines).atomic_partition(271).is_some(), runs_together, "{:.30}", lines.concat());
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
        let request = queue.into_request(&[]);
        let args = borrow_args(&request);
        assert!(commands_in(&args).unwrap().iter().map(|(command, args)| (command.name, args.len())).eq(lines));
        for malformed in ["2 GET", "x GET", "-1", "1 GET", "1 PING", "3 EXEC 1 a"] {
            let request: Vec<&[u8]> = ["EXEC"].into_iter().chain(malformed.split(' ')).map(str::as_bytes).collect();
            assert!(commands_in(&request).is_none(), "{malformed}");
        }
    }
}
