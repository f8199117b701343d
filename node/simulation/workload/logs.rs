//! The workload of histories that must be strictly serializable: scripts, transactions and plain commands that read and
//! append to a few strings.
//!
//! Each append adds its operation's number. So the final value of a key is the order of its writes, and the length that
//! a read has found says which of them it has seen. This is the list-append workload of Kingsbury and Alvaro, "Elle"
//! (2020).

use std::sync::Arc;

use bytes::Bytes;
use mizuya_cluster::topology::Topology;
use mizuya_store::{
    partition::{Partition, partition_of},
    resp::Reply,
};
use rand::{RngExt, rngs::StdRng};

use crate::world::PARTITIONS;

pub(crate) const KEYS: usize = 5;
/// Digits of an operation's number.
pub(crate) const WIDTH: usize = 6;
const SCRIPT: &str = "local lengths = {} \
    for i = 2, #ARGV, 2 do \
      lengths[i / 2] = ARGV[i] == 'APPEND' and redis.call('APPEND', ARGV[i + 1], ARGV[1]) or redis.call('STRLEN', ARGV[i + 1]) \
    end \
    return lengths";

#[derive(Clone, Copy, Debug)]
pub(crate) struct Access {
    pub(crate) key: usize,
    pub(crate) appends: bool,
}

#[derive(Debug)]
pub(crate) enum Result {
    /// The operation may take effect at any later time.
    Unknown,
    NotExecuted,
    /// The completion time, and the key's number of appends after each access.
    Completed(u64, Vec<usize>),
}

#[derive(Debug)]
pub(crate) struct Operation {
    pub(crate) accesses: Vec<Access>,
    /// The host of the client's node, once the request is sent.
    pub(crate) host: usize,
    pub(crate) invoked: u64,
    pub(crate) result: Result,
}

#[derive(Default)]
pub(crate) struct Logs {
    pub(crate) operations: Vec<Operation>,
    /// The value of each key at its last `GET`.
    pub(crate) values: [Bytes; KEYS],
    /// Each topology that a node has committed, and when.
    pub(crate) topologies: Vec<(u64, Arc<Topology>)>,
}

/// An operation's number, and its request.
pub(super) type Invocation = (usize, Vec<Bytes>);

impl Logs {
    pub(super) fn invoke_random(&mut self, now: u64, rng: &mut StdRng) -> Invocation {
        let mut accesses: Vec<Access> = Vec::new();
        for _ in 0..rng.random_range(1..=4) {
            let access = Access { key: rng.random_range(0..KEYS), appends: rng.random_bool(0.5) };
            // A key may be read first and written then, which needs a stronger lock.
            if !accesses.iter().any(|other| other.key == access.key && other.appends) {
                accesses.push(access);
            }
        }
        let number = format!("{:0WIDTH$}", self.operations.len());
        let verb = |access: &Access| if access.appends { "APPEND" } else { "STRLEN" }.to_owned();
        let command = |access: &Access| {
            [verb(access), name(access.key)].into_iter().chain(access.appends.then(|| number.clone()))
        };
        let words: Vec<String> = match (rng.random_range(0..4), &accesses[..]) {
            (0 | 1, [Access { key, appends: false }]) => return self.invoke_get(*key, now),
            (0 | 1, [access]) => command(access).collect(),
            (0, _) => {
                let commands = accesses.iter().flat_map(|access| command(access).chain([";".to_owned()]));
                let mut words: Vec<_> = ["MULTI".to_owned()].into_iter().chain(commands).collect();
                words.pop();
                words
            }
            (variant, _) => {
                // A script that declares a key is first tried in that key's partition.
                let keys =
                    if variant == 1 { vec!["0".to_owned()] } else { vec!["1".to_owned(), name(accesses[0].key)] };
                let steps = accesses.iter().flat_map(|access| [verb(access), name(access.key)]);
                ["EVAL".to_owned(), SCRIPT.to_owned()]
                    .into_iter()
                    .chain(keys)
                    .chain([number.clone()])
                    .chain(steps)
                    .collect()
            }
        };
        self.invoke(accesses, words, now)
    }

    pub(super) fn invoke_get(&mut self, key: usize, now: u64) -> Invocation {
        self.invoke(vec![Access { key, appends: false }], vec!["GET".to_owned(), name(key)], now)
    }

    fn invoke(&mut self, accesses: Vec<Access>, words: Vec<String>, now: u64) -> Invocation {
        self.operations.push(Operation { accesses, host: 0, invoked: now, result: Result::Unknown });
        (self.operations.len() - 1, words.into_iter().map(Bytes::from).collect())
    }

    pub(super) fn complete(&mut self, number: usize, now: u64, reply: &Reply) {
        let operation = &mut self.operations[number];
        let appends = |reply: &Reply| match reply {
            Reply::Integer(length) => *length as usize / WIDTH,
            Reply::Bulk(value) => value.len() / WIDTH,
            Reply::Nil => 0,
            _ => panic!("operation {number} is answered with {reply:?}"),
        };
        if let Reply::Bulk(value) = reply {
            self.values[operation.accesses[0].key] = value.clone();
        }
        let replies = if let Reply::Array(replies) = reply { replies } else { std::slice::from_ref(reply) };
        operation.result = Result::Completed(now, replies.iter().map(appends).collect());
    }
}

fn name(key: usize) -> String {
    format!("log:{key}")
}

pub(crate) fn partition(key: usize) -> Partition {
    partition_of(name(key).as_bytes(), PARTITIONS)
}
