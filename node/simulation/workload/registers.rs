//! The workload of histories that must be linearizable: keys that hold numbers, and commands whose replies tightly
//! constrain their order.

use std::{collections::BTreeMap, ops::Range};

use bytes::Bytes;
use mizuya_store::{
    commands::{borrow_args, copy_args},
    resp::Reply,
};
use rand::{RngExt, rngs::StdRng};

/// There are few keys, so that commands for one key overlap.
const KEYS: u32 = 4;
/// Keys of pipelining clients. Each pair shares a partition.
const PAIRS: Range<u32> = KEYS..KEYS + 4;
/// Fields of two hashes.
const FIELDS: Range<u32> = PAIRS.end..PAIRS.end + 4;
/// Distance between the values that are set, so that increments never reach the next one.
pub(super) const VALUE_STEP: i64 = 1_000_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Command {
    Get,
    Set(i64),
    Delete,
    Increment,
    /// Sets the value if there is none, as a client does that takes a lock.
    SetIfAbsent(i64),
    /// Sets the value and returns the one before it.
    Exchange(i64),
    /// Adds the digit 7.
    Append,
    /// Sets a time to live that no history reaches.
    Expire,
    /// Says whether there is a value.
    Find,
    /// Removes the value, with all others.
    Flush,
}

/// A number, or nothing.
pub(crate) type Value = Option<i64>;

impl Command {
    /// Returns the key's new value and the reply.
    pub(crate) fn execute(self, before: Value) -> (Value, Value) {
        match self {
            Self::Get => (before, before),
            Self::Set(value) => (Some(value), None),
            Self::Delete => (None, Some(i64::from(before.is_some()))),
            Self::Increment => (Some(before.unwrap_or(0) + 1), Some(before.unwrap_or(0) + 1)),
            Self::SetIfAbsent(value) => (before.or(Some(value)), Some(i64::from(before.is_none()))),
            Self::Exchange(value) => (Some(value), before),
            Self::Append => {
                let after = before.unwrap_or(0) * 10 + 7;
                (Some(after), Some(i64::from(after.ilog10()) + 1))
            }
            Self::Expire | Self::Find => (before, Some(i64::from(before.is_some()))),
            Self::Flush => (None, None),
        }
    }
}

/// A command with the time when it was invoked, and the time and the answer with which it completed. Without an answer
/// it may take effect at any time after it was invoked, or never.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Operation {
    pub(crate) command: Command,
    pub(crate) invoked: u64,
    pub(crate) completed: Option<(u64, Value)>,
    /// The connection of a pipelining client. Operations of one connection take effect in order.
    pub(crate) connection: Option<u64>,
}

#[derive(Default)]
pub(crate) struct Registers {
    pub(crate) keys: BTreeMap<u32, Vec<Operation>>,
    next_value: i64,
    /// Whether some registers are fields of hashes.
    has_hashes: bool,
}

/// A key, and the index of an operation in its history.
pub(super) type OperationId = (u32, usize);

impl Registers {
    pub(super) fn new(has_hashes: bool) -> Self {
        Self { has_hashes, ..Self::default() }
    }

    pub(super) fn invoke_random(&mut self, now: u64, rng: &mut StdRng) -> (OperationId, Command) {
        self.next_value += VALUE_STEP;
        let value = self.next_value;
        let command = match rng.random_range(0..20) {
            0..8 => Command::Get,
            8..11 => Command::Set(value),
            11..13 => Command::Delete,
            13..16 => Command::Increment,
            16..18 => Command::SetIfAbsent(value),
            _ => Command::Exchange(value),
        };
        let is_field = self.has_hashes && rng.random_ratio(1, 4);
        let key = if is_field { rng.random_range(FIELDS) } else { rng.random_range(0..KEYS) };
        // There is no such command for a field.
        let command = if FIELDS.contains(&key) && command == Command::Exchange(value) { Command::Get } else { command };
        (self.invoke(key, command, now), command)
    }

    /// Invokes a command of a pipelining client. Some commands have several keys.
    pub(super) fn invoke_in_pipeline(
        &mut self,
        connection: u64,
        now: u64,
        rng: &mut StdRng,
    ) -> (Vec<OperationId>, Vec<Bytes>) {
        self.next_value += VALUE_STEP;
        let value = self.next_value;
        let key = rng.random_range(PAIRS);
        let several = PAIRS.filter(|other| *other == key || rng.random_bool(0.5)).collect();
        let (keys, first_word): (Vec<u32>, _) = match rng.random_range(0..40) {
            0..2 => (several, "MGET"),
            2 => (PAIRS.collect(), "MGET"),
            3..6 => (several, "MSET"),
            6 => (PAIRS.collect(), "KEYS"),
            7 => (PAIRS.collect(), "FLUSHDB"),
            _ => (vec![key], ""),
        };
        let mut args = vec![Bytes::from_static(first_word.as_bytes())];
        let command = match first_word {
            "MGET" => {
                args.extend(keys.iter().copied().map(name));
                Command::Get
            }
            "MSET" => {
                args.extend(keys.iter().flat_map(|key| [name(*key), Bytes::from(value.to_string())]));
                Command::Set(value)
            }
            "KEYS" => {
                args.push(Bytes::from_static(b"*"));
                Command::Find
            }
            "FLUSHDB" => Command::Flush,
            _ => {
                let command = match rng.random_range(0..16) {
                    0..5 => Command::Get,
                    5..8 => Command::Set(value),
                    8 => Command::Delete,
                    9..12 => Command::Increment,
                    12 => Command::SetIfAbsent(value),
                    13 => Command::Exchange(value),
                    14 => Command::Append,
                    _ => Command::Expire,
                };
                args = self::args(key, command);
                command
            }
        };
        let invoke = |key: u32| {
            let id = self.invoke(key, command, now);
            self.operation(id).connection = Some(connection);
            id
        };
        (keys.into_iter().map(invoke).collect(), args)
    }

    pub(super) fn invoke(&mut self, key: u32, command: Command, now: u64) -> OperationId {
        let operations = self.keys.entry(key).or_default();
        operations.push(Operation { command, invoked: now, completed: None, connection: None });
        (key, operations.len() - 1)
    }

    pub(super) fn operation(&mut self, (key, index): OperationId) -> &mut Operation {
        &mut self.keys.get_mut(&key).expect("the key of an operation")[index]
    }

    /// The arguments of an operation. Some writes are sent as a script or as a transaction.
    pub(super) fn request(&self, (key, index): OperationId, command: Command) -> Vec<Bytes> {
        const SCRIPT: &[u8] = b"return redis.call(ARGV[1], KEYS[1], unpack(ARGV, 2))";
        let args = args(key, command);
        let args = borrow_args(&args);
        match index % 4 {
            _ if !self.has_hashes || command == Command::Get => copy_args(&args),
            0 => copy_args(&[&[b"EVAL", SCRIPT, b"1", args[1], args[0]], &args[2..]].concat()),
            1 => copy_args(&[&[&b"MULTI"[..]], &args[..]].concat()),
            _ => copy_args(&args),
        }
    }

    /// Records the reply to a command that contains these operations.
    pub(super) fn complete(&mut self, ids: &[OperationId], now: u64, reply: &Reply) {
        for (at, id) in ids.iter().enumerate() {
            let operation = self.operation(*id);
            let answer = match (operation.command, reply) {
                // A value that was lost after the first ones were sent (rule M1, long replies), with either error
                // of rule F1.
                (Command::Get, Reply::Array(values))
                    if values.get(at).is_some_and(|it| it.promises_no_effect() || it.is_outcome_unknown()) =>
                {
                    continue;
                }
                (Command::Get, Reply::Array(values)) => {
                    values.get(at).map_or(WRONG, |value| answer(Command::Get, value))
                }
                (Command::Find, Reply::Array(keys)) => Some(i64::from(keys.contains(&Reply::Bulk(name(id.0))))),
                // The reply of a transaction.
                (_, Reply::Array(replies)) if replies.len() == 1 => return self.complete(ids, now, &replies[0]),
                // The number of new fields.
                (Command::Set(_), Reply::Integer(0 | 1)) if FIELDS.contains(&id.0) => None,
                (command, reply) => answer(command, reply),
            };
            operation.completed = Some((now, answer));
        }
    }

    /// The command was not executed. It becomes a read without an answer, which the checker ignores.
    pub(super) fn refuse(&mut self, ids: &[OperationId]) {
        for id in ids {
            self.operation(*id).command = Command::Get;
        }
    }
}

fn name(key: u32) -> Bytes {
    if FIELDS.contains(&key) {
        return Bytes::from(format!("hash:{}", key / 2));
    }
    Bytes::from(if PAIRS.contains(&key) { format!("{{{}}}number:{key}", key / 2) } else { format!("number:{key}") })
}

fn args(key: u32, command: Command) -> Vec<Bytes> {
    let word = |text: &'static str| Bytes::from_static(text.as_bytes());
    let number = |value: i64| Bytes::from(value.to_string());
    if FIELDS.contains(&key) {
        let field = Bytes::from(format!("field {key}"));
        let (name, rest) = match command {
            Command::Set(value) => ("HSET", vec![number(value)]),
            Command::Delete => ("HDEL", vec![]),
            Command::Increment => ("HINCRBY", vec![word("1")]),
            Command::SetIfAbsent(value) => ("HSETNX", vec![number(value)]),
            _ => ("HGET", vec![]),
        };
        return [word(name), self::name(key), field].into_iter().chain(rest).collect();
    }
    let key = name(key);
    match command {
        Command::Get => vec![word("GET"), key],
        Command::Set(value) => vec![word("SET"), key, number(value)],
        Command::Delete => vec![word("DEL"), key],
        Command::Increment => vec![word("INCR"), key],
        Command::SetIfAbsent(value) => vec![word("SETNX"), key, number(value)],
        Command::Exchange(value) => vec![word("GETSET"), key, number(value)],
        Command::Append => vec![word("APPEND"), key, word("7")],
        Command::Expire => vec![word("EXPIRE"), key, word("100000")],
        Command::Find => vec![word("EXISTS"), key],
        Command::Flush => vec![word("FLUSHDB")],
    }
}

/// No command answers with this number, so the checker refutes the history.
const WRONG: Value = Some(i64::MIN);

fn answer(command: Command, reply: &Reply) -> Value {
    match (command, reply) {
        (Command::Set(_) | Command::Flush, Reply::Simple("OK")) => None,
        (Command::Set(_) | Command::Flush, _) => WRONG,
        (_, Reply::Integer(number)) => Some(*number),
        (_, Reply::Bulk(bytes)) => std::str::from_utf8(bytes).ok().and_then(|text| text.parse().ok()).or(WRONG),
        (_, Reply::Nil) => None,
        _ => WRONG,
    }
}
