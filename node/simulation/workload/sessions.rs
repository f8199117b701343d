//! The requests of clients that speak RESP to real sessions: commands on one or several keys, transactions and scripts.
//! Each key is a register, so order, replies and "not executed" are all checked as linearizability.

use std::collections::BTreeSet;

use mizuya_settings::Isolation;
use mizuya_store::{
    partition::{Partition, partition_of},
    resp::Reply,
};
use rand::{
    RngExt,
    rngs::StdRng,
    seq::{IndexedRandom, IteratorRandom},
};

use super::{
    Command, Registers,
    registers::{OperationId, VALUE_STEP},
    resp::encode,
};
use crate::world::PARTITIONS;

/// Each key has a partition of its own.
const KEYS: u32 = 4;
/// Two more keys, which only isolated requests use, and only together.
const PAIR: [u32; 2] = [KEYS, KEYS + 1];
const EXCHANGE_ALL: &str =
    "local r = {} for i, key in ipairs(KEYS) do r[i] = redis.call('GETSET', key, ARGV[1]) end return r";
/// The errors after which clients repeat a request (rule C8, not executed).
const NOT_EXECUTED: [&str; 6] = ["LOADING", "CLUSTERQUORUM", "UNAVAILABLE", "WRITEQUORUM", "READQUORUM", "OVERLOADED"];

/// How operations are sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Form {
    Single,
    /// `MGET` or `MSET`.
    List,
    Transaction,
    Script,
}

/// A request without its reply.
#[derive(Debug)]
pub(crate) struct Request {
    form: Form,
    operations: Vec<(OperationId, Command)>,
    /// The replies to `MULTI` and to the queued commands that have yet to come.
    pub(crate) replies_before: usize,
    pub(crate) sent: u64,
}

pub(crate) struct SessionLoad {
    pub(crate) registers: Registers,
    isolation: Isolation,
    names: Vec<String>,
    last_value: i64,
}

impl SessionLoad {
    pub(crate) fn new(isolation: Isolation) -> Self {
        let name = |partition| {
            let mut names = (0..u32::MAX).map(|number| format!("session:{number}"));
            names.find(|name| partition_of(name.as_bytes(), PARTITIONS) == Partition(partition)).expect("a name")
        };
        Self { registers: Registers::default(), isolation, names: (0..PARTITIONS).map(name).collect(), last_value: 0 }
    }

    /// Returns a random request of a connection, and its bytes.
    pub(crate) fn invoke(&mut self, connection: u64, now: u64, rng: &mut StdRng) -> (Request, String) {
        use Form::{List, Script, Single, Transaction};
        self.last_value += VALUE_STEP;
        let value = self.last_value;
        let is_pair = rng.random_ratio(1, 5);
        let forms: &[Form] = match self.isolation {
            _ if !is_pair => &[Single, Single, Single, List, List, Transaction, Script],
            Isolation::Auto => &[Script],
            Isolation::Transactions => &[Script, Transaction],
            Isolation::Strict => &[Script, Transaction, List, List],
        };
        let form = *forms.choose(rng).unwrap();
        let count = if form == Single { 1 } else { rng.random_range(1..=3) };
        let keys = if is_pair { PAIR.to_vec() } else { (0..KEYS).sample(rng, count) };
        let for_all = if rng.random_bool(0.6) { Command::Get } else { Command::Set(value) };
        let any = [Command::Get, Command::Get, Command::Set(value), Command::Exchange(value), Command::Increment];
        let invoke = |key| {
            let command = match form {
                Script => Command::Exchange(value),
                _ if is_pair || form == List => for_all,
                _ => *any.choose(rng).unwrap(),
            };
            let id = self.registers.invoke(key, command, now);
            self.registers.operation(id).connection = Some(connection);
            (id, command)
        };
        let operations: Vec<_> = keys.into_iter().map(invoke).collect();
        let bytes = self.encode(form, &operations, &value.to_string());
        let replies_before = if form == Transaction { 1 + operations.len() } else { 0 };
        (Request { form, operations, replies_before, sent: now }, bytes)
    }

    fn encode(&self, form: Form, operations: &[(OperationId, Command)], value: &str) -> String {
        let name = |(key, _): &OperationId| self.names[*key as usize].as_str();
        let keys: Vec<&str> = operations.iter().map(|(id, _)| name(id)).collect();
        let single = |(id, command): &(OperationId, Command)| match command {
            Command::Set(_) => encode(&["SET", name(id), value]),
            Command::Exchange(_) => encode(&["GETSET", name(id), value]),
            Command::Increment => encode(&["INCR", name(id)]),
            _ => encode(&["GET", name(id)]),
        };
        let singles = || operations.iter().map(single).collect::<String>();
        match form {
            Form::Single => singles(),
            Form::List if operations[0].1 == Command::Get => encode(&[&["MGET"], &keys[..]].concat()),
            Form::List => {
                encode(&["MSET"].into_iter().chain(keys.iter().flat_map(|key| [key, value])).collect::<Vec<_>>())
            }
            Form::Transaction => encode(&["MULTI"]) + &singles() + &encode(&["EXEC"]),
            Form::Script => encode(&[&["EVAL", EXCHANGE_ALL, &keys.len().to_string()], &keys[..], &[value]].concat()),
        }
    }

    /// Records a reply. Returns false if it shows one key of the pair without the other's value.
    pub(crate) fn complete(&mut self, request: &Request, reply: &Reply, now: u64) -> bool {
        let items = match reply {
            Reply::Array(items) if request.form != Form::Single => items.clone(),
            _ => vec![reply.clone(); request.operations.len()],
        };
        assert_eq!(items.len(), request.operations.len(), "{reply:?} is no reply to {request:?}");
        // Client libraries raise an item's error as the error of the whole request.
        if items.iter().any(|item| NOT_EXECUTED.iter().any(|prefix| item.starts_with(prefix))) {
            self.refuse(request);
            return true;
        }
        for ((id, _), item) in request.operations.iter().zip(&items) {
            if !item.starts_with("OUTCOMEUNKNOWN") {
                self.registers.complete(&[*id], now, item);
            }
        }
        request.operations[0].0.0 != PAIR[0] || items[0] == items[1]
    }

    /// Drops the writes without a reply whose value no reply shows. They might as well never have taken effect, and
    /// each would double the orders that the checker has to try.
    pub(crate) fn drop_unseen_writes(&mut self) {
        for operations in self.registers.keys.values_mut() {
            let answers = operations.iter().filter_map(|operation| operation.completed?.1);
            let seen: BTreeSet<i64> = answers.map(|value| value / VALUE_STEP).collect();
            operations.retain(|operation| match operation.command {
                Command::Set(value) | Command::Exchange(value) => {
                    operation.completed.is_some() || seen.contains(&(value / VALUE_STEP))
                }
                _ => true,
            });
        }
    }

    /// Records that a request must never take effect.
    pub(crate) fn refuse(&mut self, request: &Request) {
        self.registers.refuse(&request.operations.iter().map(|(id, _)| *id).collect::<Vec<_>>());
    }
}
