//! The requests of [rough clients](crate::cluster): commands on one or several keys, transactions, scripts and
//! messages. Each key is a register, so order, replies and "not executed" are all checked as linearizability.

use std::collections::BTreeMap;

use bytes::BytesMut;
use mizuya_settings::Isolation;
use mizuya_store::{
    commands::MAX_KEYS_AT_ONCE,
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

/// Each message says which key has got which value.
pub(crate) const CHANNEL: &str = "changes";
/// Each key has a partition of its own.
const KEYS: u32 = 4;
/// Two more keys, which only isolated requests use, and only together.
const PAIR: [u32; 2] = [KEYS, KEYS + 1];
const EXCHANGE_ALL: &str =
    "local r = {} for i, key in ipairs(KEYS) do r[i] = redis.call('GETSET', key, ARGV[1]) end return r";

/// Enough keys to be gathered, and to be read in steps.
const WIDE_LIST: Form = Form::Padded(3);
const LONG_LIST: Form = Form::Padded(MAX_KEYS_AT_ONCE);

/// How operations are sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Form {
    Single,
    /// `SET` and `PUBLISH`.
    Announced,
    /// `MGET` or `MSET`.
    List,
    /// An `MGET` with this many missing keys after the first.
    Padded(usize),
    Transaction,
    /// `WATCH`, `MGET`, and a transaction that sets the keys: an exchange, unless `EXEC` fails.
    Watched,
    Script,
}

/// A request without its reply.
#[derive(Clone, Debug)]
pub(crate) struct Request {
    form: Form,
    connection: u64,
    /// No other request writes this value.
    value: i64,
    operations: Vec<(OperationId, Command)>,
    /// How many commands the request has, each with a reply.
    pub(crate) commands: usize,
    pub(crate) sent: u64,
    is_follow_up: bool,
}

impl Request {
    /// Whether the first of several commands takes effect by itself.
    pub(crate) fn writes_first(&self) -> bool {
        self.form == Form::Announced
    }
}

pub(crate) struct SessionLoad {
    registers: Registers,
    isolation: Isolation,
    names: Vec<String>,
    /// Oldest first.
    requests: Vec<Request>,
    /// When the message about each value was first received.
    heard: BTreeMap<i64, u64>,
    is_stopped: bool,
}

impl SessionLoad {
    pub(crate) fn new(isolation: Isolation) -> Self {
        let name = |partition| {
            let mut names = (0..u32::MAX).map(|number| format!("session:{number}"));
            names.find(|name| partition_of(name.as_bytes(), PARTITIONS) == Partition(partition)).expect("a name")
        };
        let names = (0..PARTITIONS).map(name).collect();
        let registers = Registers::default();
        Self { registers, isolation, names, requests: Vec::new(), heard: BTreeMap::new(), is_stopped: false }
    }

    /// Returns a random request of a connection, and appends its bytes to `out`.
    pub(crate) fn invoke(&mut self, connection: u64, now: u64, rng: &mut StdRng, out: &mut BytesMut) -> Request {
        use Form::{Announced, List, Padded, Script, Single, Transaction, Watched};
        let value = self.next_value();
        let is_pair = rng.random_ratio(1, 5);
        let forms: &[Form] = match self.isolation {
            _ if !is_pair && rng.random_ratio(1, 30) => &[LONG_LIST],
            _ if !is_pair => &[Single, Single, Single, Announced, List, List, WIDE_LIST, Transaction, Watched, Script],
            Isolation::Auto => &[Script, Watched],
            Isolation::Transactions => &[Script, Watched, Transaction],
            Isolation::Strict => &[Script, Watched, Transaction, List, List, WIDE_LIST],
        };
        let form = *forms.choose(rng).unwrap();
        let count = if matches!(form, Single | Announced) { 1 } else { rng.random_range(1..=3) };
        let keys = if is_pair { PAIR.to_vec() } else { (0..KEYS).sample(rng, count) };
        let for_all = if rng.random_bool(0.6) { Command::Get } else { Command::Set(value) };
        let any = [Command::Get, Command::Get, Command::Set(value), Command::Exchange(value), Command::Increment];
        let mut command = || match form {
            Script | Watched => Command::Exchange(value),
            Announced => Command::Set(value),
            Padded(_) => Command::Get,
            _ if is_pair || form == List => for_all,
            _ => *any.choose(rng).unwrap(),
        };
        let operations: Vec<_> = keys.into_iter().map(|key| (key, command())).collect();
        self.send(form, &operations, connection, now, out)
    }

    /// Returns an `MSET` of all keys but the pair, and appends its bytes to `out`.
    pub(crate) fn write_all(&mut self, connection: u64, now: u64, out: &mut BytesMut) -> Request {
        let operations: Vec<_> = (0..KEYS).map(|key| (key, Command::Set(self.next_value()))).collect();
        self.send(Form::List, &operations, connection, now, out)
    }

    /// Returns a `SET` or a `GET` for each key but the pair, and appends their bytes to `out`.
    pub(crate) fn use_each_key(&mut self, writes: bool, connection: u64, now: u64, out: &mut BytesMut) -> Vec<Request> {
        let send = |key| {
            let command = if writes { Command::Set(self.next_value()) } else { Command::Get };
            self.send(Form::Single, &[(key, command)], connection, now, out)
        };
        (0..KEYS).map(send).collect()
    }

    /// Records a push. A subscriber answers a message with a read of its key, whose bytes are appended to `out`.
    pub(crate) fn hear(&mut self, push: &[Reply], connection: u64, now: u64, out: &mut BytesMut) -> Option<Request> {
        let [_, _, Reply::Bulk(message)] = push else { return None };
        let (key, value) = std::str::from_utf8(message).ok()?.split_once(' ')?;
        self.heard.entry(value.parse().ok()?).or_insert(now);
        let read = [(key.parse().ok()?, Command::Get)];
        (!self.is_stopped).then(|| self.send(Form::Single, &read, connection, now, out))
    }

    /// With `isolation: strict`, returns a read that follows the answered `request`: if that has seen a write, the read
    /// is for the key of an earlier write of the same connection that has no reply yet.
    pub(crate) fn look_for_overtaken(&mut self, request: &Request, now: u64, out: &mut BytesMut) -> Option<Request> {
        let completed = |(key, index): OperationId| self.registers.keys[&key][index].completed;
        let seen = request.operations.iter().filter_map(|(id, _)| completed(*id)?.1).max()?;
        let (writer, earlier) = self.requests.get(..usize::try_from(seen / VALUE_STEP).ok()?)?.split_last()?;
        let earlier = earlier.iter().rev().take(20).filter(|it| it.connection == writer.connection);
        let is_open = |(id, command): &&(OperationId, Command)| *command != Command::Get && completed(*id).is_none();
        let ((key, _), _) = *earlier.flat_map(|it| &it.operations).find(is_open)?;
        let applies = self.isolation == Isolation::Strict && !self.is_stopped && !request.is_follow_up;
        let read = applies.then(|| self.send(Form::Single, &[(key, Command::Get)], request.connection, now, out))?;
        Some(Request { is_follow_up: true, ..read })
    }

    pub(crate) fn stop(&mut self) {
        self.is_stopped = true;
    }

    fn next_value(&self) -> i64 {
        (self.requests.len() as i64 + 1) * VALUE_STEP
    }

    fn send(
        &mut self,
        form: Form,
        operations: &[(u32, Command)],
        connection: u64,
        now: u64,
        out: &mut BytesMut,
    ) -> Request {
        let value = self.next_value();
        let commands = self.commands(form, operations, value);
        for command in &commands {
            encode(command, out);
        }
        let commands = commands.len();
        let invoke = |(key, command): &(u32, Command)| {
            // The request follows all replies that clients have read in this millisecond.
            let id = self.registers.invoke(*key, *command, now + 1);
            self.registers.operation(id).connection = Some(connection);
            (id, *command)
        };
        let operations = operations.iter().map(invoke).collect();
        let request = Request { form, connection, value, operations, commands, sent: now, is_follow_up: false };
        self.requests.push(request.clone());
        request
    }

    fn commands(&self, form: Form, operations: &[(u32, Command)], value: i64) -> Vec<Vec<String>> {
        let value = &value.to_string()[..];
        let keys: Vec<&str> = operations.iter().map(|(key, _)| &self.names[*key as usize][..]).collect();
        let single = |(key, (_, command)): (&&str, &(u32, Command))| match command {
            Command::Set(_) => words(&[&["SET", key, value]]),
            Command::Exchange(_) => words(&[&["GETSET", key, value]]),
            Command::Increment => words(&[&["INCR", key]]),
            _ => words(&[&["GET", key]]),
        };
        let singles: Vec<_> = keys.iter().zip(operations).map(single).collect();
        let mget = words(&[&["MGET"], &keys]);
        let mset = words(&[&["MSET"], &keys.iter().flat_map(|key| [key, value]).collect::<Vec<_>>()]);
        let [multi, exec] = ["MULTI", "EXEC"].map(|word| words(&[&[word]]));
        match form {
            Form::Single => singles,
            Form::Announced => {
                [singles, vec![words(&[&["PUBLISH", CHANNEL, &format!("{} {value}", operations[0].0)]])]].concat()
            }
            Form::List => vec![if operations[0].1 == Command::Get { mget } else { mset }],
            Form::Padded(missing) => vec![words(&[&["MGET"], &keys[..1], &vec!["-"; missing], &keys[1..]])],
            Form::Transaction => [vec![multi], singles, vec![exec]].concat(),
            Form::Watched => vec![words(&[&["WATCH"], &keys]), mget, multi, mset, exec],
            Form::Script => vec![words(&[&["EVAL", EXCHANGE_ALL, &keys.len().to_string()], &keys, &[value]])],
        }
    }

    /// Records the replies to a request's commands. Returns false if they show one key of the pair without the other's
    /// value.
    pub(crate) fn complete(&mut self, request: &Request, replies: &[Reply], now: u64) -> bool {
        let reply = if request.form == Form::Announced { &replies[0] } else { &replies[replies.len() - 1] };
        let mut items = match (request.form, reply) {
            (Form::Watched, Reply::Nil) => {
                self.refuse(request);
                return true;
            }
            (Form::Watched, Reply::Array(stored)) if *stored == [Reply::OK] => items_of(request, &replies[1]),
            (Form::Watched, Reply::Array(stored)) => items_of(request, &stored[0]),
            _ => items_of(request, reply),
        };
        if request.form == Form::Watched && *reply == Reply::Array(vec![Reply::OK]) && items.iter().any(Reply::is_error)
        {
            // The transaction has written, but the values before it are unknown.
            request
                .operations
                .iter()
                .for_each(|(id, _)| self.registers.operation(*id).command = Command::Set(request.value));
            items.fill(Reply::OK);
        }
        // Client libraries raise an item's error as the error of the whole request.
        if items.iter().any(Reply::promises_no_effect) {
            self.refuse(request);
            return true;
        }
        for ((id, _), item) in request.operations.iter().zip(&items).filter(|(_, item)| !item.is_outcome_unknown()) {
            self.registers.complete(&[*id], now, item);
        }
        request.operations[0].0.0 != PAIR[0]
            || items.iter().all(|item| *item == items[0])
            || items.iter().any(Reply::is_error)
    }

    /// Records that a request must never take effect.
    pub(crate) fn refuse(&mut self, request: &Request) {
        self.registers.refuse(&request.operations.iter().map(|(id, _)| *id).collect::<Vec<_>>());
    }

    /// Returns the history of each key.
    pub(crate) fn into_registers(mut self) -> Registers {
        let mut seen: BTreeMap<i64, u64> = BTreeMap::new();
        for (at, answer) in self.registers.keys.values().flatten().filter_map(|operation| operation.completed) {
            let first = seen.entry(answer.unwrap_or(0) / VALUE_STEP * VALUE_STEP).or_insert(at);
            *first = at.min(*first);
        }
        self.complete_earlier(&seen);
        // A write without a reply whose value no reply shows might as well never have taken effect, and each would
        // double the orders that the checker has to try.
        for operations in self.registers.keys.values_mut() {
            operations.retain(|operation| match operation.command {
                Command::Set(value) | Command::Exchange(value) => {
                    operation.completed.is_some() || seen.contains_key(&value)
                }
                _ => true,
            });
        }
        self.registers
    }

    /// Turns the order across keys into times, which the checker of a single key understands. A write has taken effect
    /// when its message is heard (rule P2, order after writes). With `isolation: strict`, a request has taken effect
    /// when a later write of its connection is `seen` (rule X11, levels).
    fn complete_earlier(&mut self, seen: &BTreeMap<i64, u64>) {
        let mut later_seen: BTreeMap<u64, u64> = BTreeMap::new();
        for request in self.requests.iter().rev() {
            let later = later_seen.entry(request.connection).or_insert(u64::MAX);
            let by = self.heard.get(&request.value).map_or(*later, |heard| *heard.min(later));
            for (id, _) in &request.operations {
                if let Some((at, _)) = &mut self.registers.operation(*id).completed {
                    *at = by.min(*at);
                }
            }
            if let Some(seen) = seen.get(&request.value).filter(|_| self.isolation == Isolation::Strict) {
                *later = *seen.min(later);
            }
        }
    }
}

fn words(parts: &[&[&str]]) -> Vec<String> {
    parts.concat().into_iter().map(str::to_owned).collect()
}

/// Returns the reply to each operation of a request.
fn items_of(request: &Request, reply: &Reply) -> Vec<Reply> {
    let mut items = match reply {
        Reply::Array(items) => items.clone(),
        _ => return vec![reply.clone(); request.operations.len()],
    };
    if let Form::Padded(missing) = request.form {
        assert!(items.drain(1..=missing).all(|item| item == Reply::Nil || item.is_error()), "{reply:?}");
    }
    assert_eq!(items.len(), request.operations.len(), "{reply:?} is no reply to {request:?}");
    items
}
