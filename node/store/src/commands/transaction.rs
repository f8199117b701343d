//! Commands between `MULTI` and `EXEC`. If all keys are in one partition, they travel to it as one request, and run there with
//! nothing in between.
//!
//! That request is `EXEC`, followed by the number of its arguments and the arguments of each command. Keys that the client watches come
//! before them, each with the version that it had: if one has changed since, nothing is executed.

use std::collections::BTreeSet;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use smallvec::SmallVec;

use super::{
    Access, Args, borrow_args,
    command_table::{self, Command},
    partition,
};
use crate::{
    partition::{Partition, partition_of},
    resp::{Reply, integer},
};

/// After this many bytes of replies and rewritten values, the remaining commands are refused. One more value of the longest size still fits
/// a frame between nodes.
pub const MAX_PROCESSED_BYTES: usize = 7 << 20;

/// The same for a transaction that only reads. Longer replies go to the client in pieces.
pub const MAX_READ_BYTES: usize = 256 << 10;
/// The same for the [`work`](super::Outcome::work) of its commands: about 50 ms.
pub const MAX_WORK: usize = 50_000_000;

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

    /// How the commands run if the client watches no key.
    pub fn plan(&self, partitions: u16) -> Plan {
        let mut common = None;
        let mut count = 0;
        let mut writes = false;
        let mut may_take_long = false;
        for (command, args) in self.iter() {
            count += args.len();
            let Some(partition) = only_partition(command, &args, partitions) else { return Plan::OneByOne };
            if count > MAX_ATOMIC_ARGS || *common.get_or_insert(partition) != partition {
                return Plan::OneByOne;
            }
            writes |= command.access == Access::Write;
            may_take_long |= command.may_take_long();
        }
        match common {
            Some(partition) if writes && !may_take_long => Plan::Together(partition),
            Some(partition) if self.len() > 1 => Plan::FirstTogether { partition, places: (0..self.len()).collect() },
            _ => Plan::OneByOne,
        }
    }

    /// How they run if these keys must not have changed. None: nothing could keep others from changing one of them meanwhile.
    pub fn plan_with(&self, watched: &[WatchedKey], partitions: u16) -> Option<Plan> {
        let keys: BTreeSet<&[u8]> = watched.iter().map(|watched| &watched.key[..]).collect();
        let partition = partition_of(keys.first()?, partitions);
        let is_here = |key: &&[u8]| partition_of(key, partitions) == partition;
        let mut places = Vec::new();
        let mut count = 0;
        // A command may overtake those that have nothing to do with its partition.
        let mut may_overtake = true;
        for (place, (command, args)) in self.iter().enumerate() {
            if may_overtake
                && count + args.len() <= MAX_ATOMIC_ARGS
                && only_partition(command, &args, partitions) == Some(partition)
            {
                count += args.len();
                places.push(place);
            } else if command.keys_in(&args).any(|key| keys.contains(key)) {
                return None;
            } else if !matches!(command.name, "ping" | "echo" | "time" | "publish" | "unwatch") {
                may_overtake &= command.concerns_keys() && !command.keys_in(&args).any(is_here);
            }
        }
        keys.iter().all(is_here).then_some(Plan::FirstTogether { partition, places })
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

/// How the commands of a transaction run (rule C3, several keys).
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Plan {
    /// As one request to this partition.
    Together(Partition),
    /// Those at these places as one request. The others follow one by one, and so do those for which the partition had no time.
    FirstTogether { partition: Partition, places: Vec<usize> },
    /// As if they had been sent without `MULTI`.
    OneByOne,
}

/// The partition of a command's keys, if all are in one and the command needs no others.
pub fn only_partition(command: &Command, args: &Args<'_>, partitions: u16) -> Option<Partition> {
    let mut of_keys = command.keys_in(args).map(|key| partition(key, partitions).ok());
    let first = of_keys.next()?;
    let is_complete = (args.len() - command.keys.first).is_multiple_of(command.keys.step);
    if is_complete && of_keys.all(|other| other == first) { first } else { None }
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
        if !command.concerns_keys() && !command.is_script() {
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

const NOT_EXECUTED: &str =
    "ERR not executed: the commands before it in this transaction have read or rewritten too much; send it on its own";

/// The error for commands after [`MAX_PROCESSED_BYTES`] or [`MAX_WORK`].
pub fn too_long() -> Reply {
    Reply::error(NOT_EXECUTED)
}

pub fn is_too_long(reply: &Reply) -> bool {
    matches!(reply, Reply::Error(text) if text == NOT_EXECUTED)
}

/// The error for a transaction that can't protect its watched keys. Nothing of it was done.
pub fn not_atomic() -> Reply {
    Reply::error(
        "EXECABORT Transaction discarded because it is too long for WATCH, or uses a watched key together with keys of other slots; give those a common {hash tag}",
    )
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
            (&["GET a", "MGET a a"], true),
            (&["INCR a", "EVAL text 1 a"], true),
            (&["INCR a", "EVAL text 2 a b"], false),
            (&["SET a 1", "SET b 2"], false),
            (&["SET a 1", "PING"], false),
            (&["SET a 1", "DBSIZE"], false),
            (&[], false),
        ] {
            assert_eq!(queue(lines).plan(271) != Plan::OneByOne, runs_together, "{:.30}", lines.concat());
        }
    }

    #[test]
    fn commands_for_the_partition_of_watched_keys_go_first() {
        let watched = [WatchedKey { key: "a".into(), version: Bytes::new() }];
        for (lines, first) in [
            (&["SET b 1", "PING", "SET a 1", "DEL b c", "DEL {a}1"][..], Some(vec![2, 4])),
            (&["SET a 1", "DEL {a}1 b", "SET {a}1 1"], Some(vec![0])),
            (&["SET b 1"], Some(vec![])),
            (&["MSET a 1 b 1"], None),
            (&["SELECT 1", "SET a 1"], None),
        ] {
            let expected = first.map(|places| Plan::FirstTogether { partition: partition_of(b"a", 271), places });
            assert_eq!(queue(lines).plan_with(&watched, 271), expected, "{lines:?}");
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
