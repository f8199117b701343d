//! The simulated clients. Each sends one command at a time to a random node and waits for the reply; in some histories
//! they pipeline. Requests and replies are recorded here for the invariants.

mod ledger;
pub(crate) mod logs;
pub(crate) mod pubsub;
mod registers;
pub(crate) mod resp;
pub(crate) mod sessions;

use std::collections::BTreeMap;

use bytes::Bytes;
use mizuya_store::resp::{Obstacle, Reply};
use rand::RngExt;

pub(crate) use self::{
    ledger::{Entry, Found, Ledger, Outcome, Read, Rules, Via, Write},
    registers::{Command, Operation, Registers, Value},
};
use self::{logs::Logs, registers::OperationId};
use crate::{
    nodes::Nodes,
    spec::{ClusterSpec, FaultModel, Variation},
    world::{EntryKey, Event, MAPS, Send, World},
};

const CLIENTS: usize = 6;
const KEYS: u32 = 14;
/// A pipelining client sends this many commands at a time, and none while more than this are unanswered.
const MAX_BURST: usize = 3;
const MAX_IN_FLIGHT: usize = 4;
const LARGE_VALUE: usize = 1 << 20;
/// Longest pause of a client between two commands, in milliseconds.
const MAX_PAUSE: u64 = 250;
/// The longest pause in histories that need many commands within the lifetime of a near cache entry or a lock.
const MAX_SHORT_PAUSE: u64 = 60;
/// How long a refused final read is tried again, in milliseconds.
const FINAL_READ_TIMEOUT: u64 = 12_000;

/// A command without an answer yet.
#[derive(Debug)]
struct Request {
    /// The client that sent the command, or `None` for a final read.
    client: Option<usize>,
    via: Via,
    key: EntryKey,
    kind: Kind,
    sent: u64,
}

#[derive(Clone, Debug)]
enum Kind {
    Read,
    /// The write at this index of the entry.
    Write(usize),
    Registers(Vec<OperationId>),
    /// The operation on [`Logs`] with this number.
    Logs(usize),
}

/// The connection of a pipelining client.
#[derive(Clone, Copy)]
struct Connection {
    id: u64,
    via: Via,
    /// When its last command arrives; later ones don't arrive earlier.
    last_arrival: u64,
}

/// A reply that an invariant must check.
pub(crate) enum Completion {
    Read(EntryKey, Read),
    Refused { request: String, error: String, is_final: bool },
}

pub(crate) struct Clients {
    spec: ClusterSpec,
    /// Whether the clients use [`Registers`] instead of the [`Ledger`].
    use_registers: bool,
    pub(crate) ledger: Ledger,
    pub(crate) registers: Registers,
    /// If set, the clients use the logs instead of the ledger and the registers.
    pub(crate) logs: Option<Logs>,
    requests: BTreeMap<u64, Request>,
    is_active: bool,
    next_request: u64,
    next_connection: u64,
    next_value: u64,
    /// By client.
    connections: [Option<Connection>; CLIENTS],
    last_success: u64,
    /// All errors so far.
    pub(crate) errors: Vec<String>,
    /// Until when refused final reads are tried again.
    retry_until: Option<u64>,
    retries_scheduled: u32,
}

impl Clients {
    pub(crate) fn new(spec: ClusterSpec, fault_model: FaultModel) -> Self {
        Self {
            spec,
            use_registers: fault_model == FaultModel::Linearizable || spec.variation == Variation::Pipelines,
            ledger: Ledger::default(),
            registers: Registers::new(spec.has_hashes()),
            logs: None,
            requests: BTreeMap::new(),
            is_active: false,
            next_request: 0,
            next_connection: 0,
            next_value: 0,
            connections: [None; CLIENTS],
            last_success: 0,
            errors: Vec::new(),
            retry_until: None,
            retries_scheduled: 0,
        }
    }

    pub(crate) fn use_logs(&mut self) {
        self.logs = Some(Logs::default());
        self.spec.variation = Variation::None;
    }

    pub(crate) fn start(&mut self, world: &mut World) {
        if std::mem::replace(&mut self.is_active, true) {
            return;
        }
        self.last_success = world.now;
        for client in 0..CLIENTS {
            let at = world.now + world.rng.random_range(0..MAX_PAUSE);
            world.schedule(at, Event::ClientCommand(client));
        }
    }

    pub(crate) fn stop(&mut self) {
        self.is_active = false;
    }

    /// Whether no command waits for an answer.
    pub(crate) fn are_idle(&self) -> bool {
        self.requests.is_empty() && self.retries_scheduled == 0
    }

    pub(crate) fn unanswered(&self) -> String {
        format!("{:?}", self.requests)
    }

    // ---- sending

    /// A client sends its next command: a read, a write or a removal.
    pub(crate) fn send_next(&mut self, client: usize, world: &mut World, nodes: &Nodes) {
        if !self.is_active {
            return;
        }
        let running = nodes.running();
        if running.is_empty() {
            return world.schedule(world.now + 100, Event::ClientCommand(client));
        }
        if self.spec.variation == Variation::Pipelines {
            return self.send_burst(client, &running, world, nodes);
        }
        let host = running[world.rng.random_range(0..running.len())];
        if let Some(logs) = &mut self.logs {
            let invocation = logs.invoke_random(world.now, &mut world.rng);
            return self.send_to_logs(host, invocation, Some(client), world, nodes);
        }
        if self.use_registers {
            let (id, command) = self.registers.invoke_random(world.now, &mut world.rng);
            return self.send_to_register(host, id, command, Some(client), world, nodes);
        }
        let map = u8::from(world.rng.random_ratio(1, 5));
        let key = EntryKey { map, key: self.random_key(world) };
        self.ledger.operations += 1;
        let (value, ttl) = match world.rng.random_range(0..20) {
            0..9 => return self.send_read(host, key, Some(client), world, nodes),
            9..12 => (None, None),
            12..14 => (Some(self.next_value), Some(world.rng.random_range(100..1500))),
            _ => (Some(self.next_value), None),
        };
        self.next_value += 1;
        let via = via(nodes, host);
        let write = Write { value, via, invoked: world.now, outcome: Outcome::Pending, ttl };
        let kind = Kind::Write(self.ledger.write_invoked(key, write));
        let request = Request { client: Some(client), via, key, kind, sent: world.now };
        let bytes = if self.spec.variation == Variation::LargeValues && self.next_value.is_multiple_of(4) {
            LARGE_VALUE
        } else {
            0
        };
        // Each partition keeps the invalidation of a prefix or tag, and a few of those would fill a tiny budget.
        let number =
            if self.spec.evicts() && !self.next_value.is_multiple_of(4) { None } else { Some(self.next_value) };
        let is_text = self.spec.compresses && bytes == 0;
        let value = value.map(|value| if is_text { key.text_value(value) } else { key.value(value, bytes) });
        self.send(request, write_args(key, value, ttl, number), world);
    }

    /// Two keys are used more than others, so that commands for one key overlap.
    fn random_key(&self, world: &mut World) -> u32 {
        let hot = world.rng.random_ratio(if self.spec.uses_near_cache() { 2 } else { 1 }, 3);
        world.rng.random_range(0..if hot { 2 } else { KEYS })
    }

    fn send_to_register(
        &mut self,
        host: usize,
        id: OperationId,
        command: Command,
        client: Option<usize>,
        world: &mut World,
        nodes: &Nodes,
    ) {
        self.ledger.operations += 1;
        let key = EntryKey { map: 0, key: id.0 };
        let request = Request { client, via: via(nodes, host), key, kind: Kind::Registers(vec![id]), sent: world.now };
        self.send(request, self.registers.request(id, command), world);
    }

    fn send_to_logs(
        &mut self,
        host: usize,
        invocation: logs::Invocation,
        client: Option<usize>,
        world: &mut World,
        nodes: &Nodes,
    ) {
        let (number, args) = invocation;
        self.logs.iter_mut().for_each(|logs| logs.operations[number].host = host);
        self.ledger.operations += 1;
        let request = Request {
            client,
            via: via(nodes, host),
            key: EntryKey { map: 0, key: 0 },
            kind: Kind::Logs(number),
            sent: world.now,
        };
        self.send(request, args, world);
    }

    /// Sends several commands, whether earlier ones are answered or not.
    fn send_burst(&mut self, client: usize, running: &[usize], world: &mut World, nodes: &Nodes) {
        let at = world.now + world.rng.random_range(1..2 * MAX_PAUSE);
        world.schedule(at, Event::ClientCommand(client));
        if self.requests.values().filter(|request| request.client == Some(client)).count() >= MAX_IN_FLIGHT {
            return;
        }
        let open = self.connections[client].filter(|open| via(nodes, open.via.0) == open.via);
        let open = open.filter(|_| !world.rng.random_ratio(1, 10));
        let mut connection = open.unwrap_or_else(|| {
            self.next_connection += 1;
            let host = running[world.rng.random_range(0..running.len())];
            Connection { id: self.next_connection, via: via(nodes, host), last_arrival: 0 }
        });
        for _ in 0..world.rng.random_range(1..=MAX_BURST) {
            let (ids, args) = self.registers.invoke_in_pipeline(connection.id, world.now, &mut world.rng);
            let key = ids[0].0;
            self.ledger.operations += 1;
            let request = Request {
                client: Some(client),
                via: connection.via,
                key: EntryKey { map: 0, key },
                kind: Kind::Registers(ids),
                sent: world.now,
            };
            let at = connection.last_arrival.max(world.now + world.rng.random_range(0..2));
            connection.last_arrival = at;
            self.send_on(Some(connection.id), at, request, args, world);
        }
        self.connections[client] = Some(connection);
    }

    fn send_read(&mut self, host: usize, key: EntryKey, client: Option<usize>, world: &mut World, nodes: &Nodes) {
        let args = match key.map {
            0 => vec![Bytes::from_static(b"GET"), key.text()],
            map => vec![Bytes::from_static(b"DM.GET"), Bytes::from(MAPS[usize::from(map)]), key.text()],
        };
        let request = Request { client, via: via(nodes, host), key, kind: Kind::Read, sent: world.now };
        self.send(request, args, world);
    }

    fn send(&mut self, request: Request, args: Vec<Bytes>, world: &mut World) {
        let at = world.now + world.rng.random_range(0..2);
        self.send_on(None, at, request, args, world);
    }

    /// Sends a command that arrives at a given time.
    fn send_on(&mut self, pipeline: Option<u64>, at: u64, request: Request, args: Vec<Bytes>, world: &mut World) {
        let via = request.via;
        self.next_request += 1;
        world
            .trace
            .log_command(world.now, request.key, || format!("client sends node-{}: {}", via.0, shortened(&args)));
        world.schedule(at, Event::Send(Send { request: self.next_request, via, pipeline, args }));
        self.requests.insert(self.next_request, request);
    }

    /// Records that the node has closed the connection of a pipeline.
    pub(crate) fn end_pipeline(&mut self, pipeline: u64) {
        self.connections.iter_mut().for_each(|open| *open = open.filter(|open| open.id != pipeline));
    }

    /// Reads every key once more. Reads that are refused are tried again for a while.
    pub(crate) fn send_final_reads(&mut self, world: &mut World, nodes: &Nodes) {
        self.retry_until = Some(world.now + FINAL_READ_TIMEOUT);
        let keys: Vec<EntryKey> = self.ledger.entries.keys().copied().collect();
        for key in keys {
            self.send_final_read(key, world, nodes);
        }
        let keys: Vec<u32> = self.registers.keys.keys().copied().collect();
        let running = nodes.running();
        for key in 0..logs::KEYS {
            if let Some((logs, host)) = self.logs.as_mut().zip(running.first()) {
                let invocation = logs.invoke_get(key, world.now);
                self.send_to_logs(*host, invocation, None, world, nodes);
            }
        }
        for key in keys.into_iter().filter(|_| !running.is_empty()) {
            let id = self.registers.invoke(key, Command::Get, world.now);
            self.send_to_register(running[key as usize % running.len()], id, Command::Get, None, world, nodes);
        }
    }

    pub(crate) fn end_final_reads(&mut self) {
        self.retry_until = None;
    }

    pub(crate) fn retry_final_read(&mut self, key: EntryKey, world: &mut World, nodes: &Nodes) {
        self.retries_scheduled -= 1;
        self.send_final_read(key, world, nodes);
    }

    fn send_final_read(&mut self, key: EntryKey, world: &mut World, nodes: &Nodes) {
        let running = nodes.running();
        if running.is_empty() {
            return self.schedule_retry(key, world);
        }
        let host = running[world.rng.random_range(0..running.len())];
        self.send_read(host, key, None, world, nodes);
    }

    fn schedule_retry(&mut self, key: EntryKey, world: &mut World) {
        self.retries_scheduled += 1;
        world.schedule(world.now + 100, Event::RetryFinalRead(key));
    }

    // ---- answers

    /// The partition of a request, if it is a write that has no answer yet.
    pub(crate) fn partition_written(&self, request: u64) -> Option<usize> {
        let request = self.requests.get(&request)?;
        matches!(request.kind, Kind::Write(_)).then(|| request.key.partition().index())
    }

    /// Records a reply, and schedules the client's next command.
    pub(crate) fn receive(&mut self, request: u64, reply: &Reply, world: &mut World) -> Option<Completion> {
        let request = self.requests.remove(&request)?;
        let host = request.via.0;
        let now = world.now;
        world.trace.log_command(now, request.key, || {
            format!("client receives from node-{host}, to its command of {}: {reply:?}", request.sent)
        });
        world.trace.add_to_digest(now);
        let completion = if let Some(error) = error_in(reply) {
            world.statistics.expired_leases += u64::from(error.starts_with("CLUSTERQUORUM"));
            self.refused(&request, &error, world)
        } else {
            let silence = now - self.last_success;
            world.statistics.longest_unavailable = world.statistics.longest_unavailable.max(silence);
            self.last_success = now;
            self.succeeded(&request, reply, now)
        };
        if let Some(client) = request.client.filter(|_| self.spec.variation != Variation::Pipelines) {
            let pause = if self.spec.uses_near_cache() || self.logs.is_some() { MAX_SHORT_PAUSE } else { MAX_PAUSE };
            let at = now + world.rng.random_range(1..pause);
            world.schedule(at, Event::ClientCommand(client));
        }
        completion
    }

    fn succeeded(&mut self, request: &Request, reply: &Reply, now: u64) -> Option<Completion> {
        match &request.kind {
            Kind::Registers(ids) => {
                self.ledger.acknowledged += 1;
                self.registers.complete(ids, now, reply);
                None
            }
            Kind::Logs(number) => {
                self.logs.as_mut()?.complete(*number, now, reply);
                None
            }
            Kind::Write(index) => {
                self.ledger.write_completed(request.key, *index, Outcome::Acknowledged(now));
                None
            }
            Kind::Read => {
                let found = match reply {
                    Reply::Bulk(value) => request.key.number_in(value).map_or(Found::Foreign, Found::Value),
                    _ => Found::Nothing,
                };
                let is_final = request.client.is_none();
                let read = Read { via: request.via, found, invoked: request.sent, completed: now, is_final };
                self.ledger.entries.entry(request.key).or_default().reads.push(read);
                Some(Completion::Read(request.key, read))
            }
        }
    }

    fn refused(&mut self, request: &Request, error: &str, world: &mut World) -> Option<Completion> {
        let is_final = request.client.is_none() && matches!(request.kind, Kind::Read) && self.retry_until.is_some();
        if is_final && self.retry_until.is_some_and(|limit| world.now < limit) {
            self.schedule_retry(request.key, world);
            return None;
        }
        let is_turned_away = Some(error) == turned_away().error_text().as_deref();
        let text = format!("{:?}, sent to node-{} at {}", request.key, request.via.0, request.sent);
        world.log(|| format!("refused: {text}: {error}"));
        self.errors.extend((!is_turned_away).then(|| error.to_owned()));
        let is_unknown = error.starts_with("OUTCOMEUNKNOWN");
        match &request.kind {
            Kind::Read => {}
            Kind::Write(index) => {
                let outcome = if is_unknown { Outcome::Unknown } else { Outcome::Refused };
                self.ledger.write_completed(request.key, *index, outcome);
            }
            Kind::Registers(_) | Kind::Logs(_) if is_unknown => self.ledger.unknown += 1,
            Kind::Logs(number) => self.logs.as_mut()?.operations[*number].result = logs::Result::NotExecuted,
            Kind::Registers(ids) => self.registers.refuse(ids),
        }
        (is_final || !is_turned_away).then(|| Completion::Refused { request: text, error: error.to_owned(), is_final })
    }
}

/// Stands for the reply to a request that found its node closing or gone. A client library tries another node, and its
/// user sees no error.
pub(crate) fn turned_away() -> Reply {
    Reply::not_executed(Obstacle::Unavailable, "the node has closed the connection")
}

fn via(nodes: &Nodes, host: usize) -> Via {
    (host, nodes.generation_of(host).map_or(0, |generation| generation.0))
}

/// `number` selects one of the commands that remove a key, instead of `DEL`.
fn write_args(key: EntryKey, value: Option<Bytes>, ttl: Option<u64>, number: Option<u64>) -> Vec<Bytes> {
    let word = |text: &'static str| Bytes::from_static(text.as_bytes());
    let map = Bytes::from(MAPS[usize::from(key.map)]);
    let is_put = value.is_some();
    let has_tag = key.map == 0 && key.key.is_multiple_of(2);
    let mut args = match (key.map, value, number.map(|number| number % 4)) {
        (0, None, Some(0)) => vec![word("INVALIDATE"), key.text()],
        (0, None, Some(1 | 3)) if has_tag => vec![word("INVALIDATETAG"), key.text()],
        // Key 1 is excluded, because its text is a prefix of other keys.
        (0, None, Some(2)) if key.key != 1 => vec![word("INVALIDATEPREFIX"), key.text()],
        (0, None, _) => vec![word("DEL"), key.text()],
        (0, Some(value), _) => vec![word("SET"), key.text(), value],
        (_, None, _) => vec![word("DM.DEL"), map, key.text()],
        (_, Some(value), _) => vec![word("DM.PUT"), map, key.text(), value],
    };
    if let Some(ttl) = ttl {
        args.extend([word("PX"), Bytes::from(ttl.to_string())]);
    }
    if has_tag && is_put {
        args.extend([word("TAGS"), key.text()]);
    }
    args
}

fn shortened(args: &[Bytes]) -> String {
    format!("{:?}", args.iter().map(|arg| arg.slice(..arg.len().min(40))).collect::<Vec<_>>())
}

/// An error, unless it only says that there is no such key.
fn error_in(reply: &Reply) -> Option<String> {
    match reply {
        Reply::Error(error) if !reply.starts_with("KEYNOTFOUND") => Some(error.to_string()),
        _ => None,
    }
}
