//! The workloads, and their requests in the protocols of Redis and memcached.

use super::{
    collections::{CollectionRequest, HASH_BYTES},
    goal::Goal,
    hosts::Hosts,
    resp::{array_bytes, bulk_bytes, command},
    server_kind::ServerKind,
};
use mizuya_settings::ReadFrom;
use std::sync::Arc;

const KEY_BYTES: u64 = 16;
const VALUE_BYTES: usize = 100;
const LONG_VALUE_BYTES: usize = 1 << 20;
/// Number of keys in most workloads.
pub(super) const KEYS: u64 = 100_000;
const KEYS_PER_MISS: u64 = 10;
const FIRST_COUNT: &str = "1000000000";
const MANY_KEYS: usize = 20;
/// No workload writes a key with this number or a higher one.
const FIRST_MISSING_KEY: u64 = 100_000_000_000;
/// Number of nodes of a usual cluster.
pub(super) const CLUSTER: usize = 3;
/// Copies of each key in a cluster.
pub(super) const COPIES: usize = 2;
/// Connections to a cluster, in total.
pub(super) const CLUSTER_CONNECTIONS: usize = 48;
/// Memory for all keys.
const AMPLE_MEMORY: u64 = 4 << 30;
/// Memory for at most a fifth of the keys, so that most writes evict.
pub(super) const SCARCE_MEMORY: u64 = 64 << 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Request {
    Get,
    /// One in [`KEYS_PER_MISS`] asks for a key that doesn't exist. Only for servers that speak RESP.
    GetWithMisses,
    Set,
    SetWithTtl,
    /// The counters begin at [`FIRST_COUNT`], so that all replies have the same length.
    Incr,
    /// Reads this many keys with one command.
    GetMany(usize),
    /// Writes [`MANY_KEYS`] keys with one command. With `deletes`, a second command deletes them.
    SetMany {
        deletes: bool,
    },
    Collection(CollectionRequest),
    /// Reads the first of two keys and writes both. With `is_hot`, all clients use the same first key.
    TwoKeys {
        form: Form,
        is_hot: bool,
    },
}

/// How a client groups commands.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Form {
    Script,
    /// Without `WATCH`.
    Multi,
}

/// The keys that requests use, by their numbers.
#[derive(Clone, Debug)]
pub(super) enum Keys {
    /// The keys from 0 up to this count.
    First(u64),
    Chosen(Arc<[u64]>),
}

impl Keys {
    pub(super) fn count(&self) -> u64 {
        match self {
            Self::First(count) => *count,
            Self::Chosen(keys) => keys.len() as u64,
        }
    }

    /// The number of the key at this index.
    pub(super) fn at(&self, index: u64) -> u64 {
        match self {
            Self::First(_) => index,
            Self::Chosen(keys) => keys[index as usize],
        }
    }
}

/// The requests that clients send, and the number of nodes that serve them.
#[derive(Clone, Debug)]
pub(super) struct Workload {
    /// The name of its row.
    pub(super) name: String,
    pub(super) request: Request,
    /// Requests that a client sends before it waits for replies.
    pub(super) pipeline: usize,
    pub(super) keys: Keys,
    /// Bytes of a value.
    pub(super) value: usize,
    /// Memory limit of the server in bytes.
    pub(super) limit: u64,
    /// Connections to all nodes together.
    pub(super) connections: usize,
    /// Mizuya's nodes, or the primaries of a Redis Cluster or behind twemproxy. All run on the servers' core.
    pub(super) nodes: usize,
    /// Copies of each key if there are several nodes, or behind `ServerKind::HaProxy`.
    pub(super) copies: usize,
    pub(super) read_from: ReadFrom,
    /// Whether all keys have a rule with `compress`.
    pub(super) compresses: bool,
    pub(super) hosts: Hosts,
    /// Whether clients know the cluster's hash slots, and send each command to its key's primary.
    pub(super) knows_slots: bool,
    /// Whether clients and servers share both cores.
    pub(super) two_cores: bool,
    pub(super) goal: Option<Goal>,
}

impl Workload {
    /// Returns the workloads whose CPU cost is measured, except for those that other modules define.
    pub(super) fn all() -> Vec<Self> {
        let short = |name: &str, request, pipeline, goal| Self {
            name: format!("{name}, pipeline {pipeline}"),
            goal: Some(Goal::Ratio(goal)),
            ..Self::short(request, pipeline)
        };
        let mut all = Vec::new();
        for (pipeline, goal) in [(1, 1.2), (16, 2.5), (64, 4.0)] {
            all.push(short("GET", Request::Get, pipeline, goal));
            all.push(short("SET", Request::Set, pipeline, goal));
        }
        let evicting = short("SET that evicts", Request::Set, 16, 2.0);
        all.push(Self { keys: Keys::First(20 * KEYS), limit: SCARCE_MEMORY, ..evicting });
        all.push(short("MGET of 50", Request::GetMany(50), 1, 2.0));
        let long = short("GET of 1 MiB", Request::Get, 1, 1.0 / 1.1);
        all.push(Self { keys: Keys::First(100), value: LONG_VALUE_BYTES, connections: 4, ..long });
        for request in CollectionRequest::ALL {
            all.push(Self {
                name: format!("collections: {}, pipeline 16", request.name()),
                goal: Some(Goal::Ratio(1.0)),
                ..Self::short(Request::Collection(request), 16 / request.commands())
            });
        }
        for (form_name, form) in [("script", Form::Script), ("MULTI", Form::Multi)] {
            for (keys, is_hot) in [("", false), (", one of them hot", true)] {
                let name = format!("two keys: {form_name} by 3 nodes{keys}");
                let alone = Self::short(Request::TwoKeys { form, is_hot }, 1);
                all.push(Self { name, nodes: CLUSTER, connections: CLUSTER_CONNECTIONS, ..alone });
            }
        }
        // With a second thread an operation may cost 1.11 times as much as with one.
        for (name, request) in [("GET", Request::Get), ("SET", Request::Set)] {
            let alone = short(name, request, 16, 1.0 / 1.11);
            all.push(Self { name: format!("{name} by 2 threads, pipeline 16"), two_cores: true, ..alone });
        }
        all
    }

    /// Requests for one short value each, to one node.
    pub(super) fn short(request: Request, pipeline: usize) -> Self {
        Self {
            name: String::new(),
            request,
            pipeline,
            keys: Keys::First(KEYS),
            value: VALUE_BYTES,
            limit: AMPLE_MEMORY,
            connections: 50,
            nodes: 1,
            copies: COPIES,
            read_from: ReadFrom::Primary,
            compresses: false,
            hosts: Hosts::Loopback,
            knows_slots: false,
            two_cores: false,
            goal: None,
        }
    }

    /// For measurements with two nodes.
    pub(super) fn two_nodes(request: Request, pipeline: usize, copies: usize) -> Self {
        Self { nodes: 2, copies, ..Self::short(request, pipeline) }
    }

    /// For measurements of memory: every key is written once.
    pub(super) fn memory(keys: u64) -> Self {
        Self { name: format!("memory, {keys} entries"), keys: Keys::First(keys), ..Self::short(Request::Set, 64) }
    }

    /// For measurements of memory with small hashes.
    pub(super) fn memory_of_hashes() -> Self {
        Self {
            name: "collections: memory of small hashes".to_owned(),
            keys: Keys::First(10 * KEYS),
            value: HASH_BYTES,
            goal: Some(Goal::Ratio(1.0)),
            ..Self::short(Request::Collection(CollectionRequest::Hset), 64)
        }
    }

    /// Bytes of a key and its value.
    pub(super) fn entry_bytes(&self) -> u64 {
        KEY_BYTES + self.value as u64
    }

    /// Whether to measure this kind of server.
    pub(super) fn suits(&self, kind: ServerKind) -> bool {
        if kind.is_proxy() {
            return false;
        }
        if self.two_cores || kind == ServerKind::MizuyaOneThread {
            return self.two_cores && matches!(kind, ServerKind::Mizuya | ServerKind::MizuyaOneThread);
        }
        if matches!(self.request, Request::Collection(_) | Request::TwoKeys { .. }) {
            return !matches!(kind, ServerKind::Memcached | ServerKind::Baseline);
        }
        if kind == ServerKind::Baseline {
            return self.nodes == 1 && self.goal.is_some() && !self.evicts();
        }
        // memcached leaves missing keys out of the reply to a multiget, so its length is unknown. And it refuses some
        // writes while it evicts.
        kind.is_resp() || !(matches!(self.request, Request::GetMany(_)) || self.evicts())
    }

    /// Whether the server can't keep all keys.
    pub(super) fn evicts(&self) -> bool {
        self.limit == SCARCE_MEMORY
    }

    /// Operations in one request: the keys of an `MGET`, the commands of a collection request, and otherwise 1.
    pub(super) fn keys_of_request(&self) -> u64 {
        match self.request {
            Request::GetMany(keys) => keys as u64,
            Request::Collection(request) => request.commands() as u64,
            _ => 1,
        }
    }

    /// Bytes of a batch's requests, and of their replies.
    pub(super) fn batch_bytes(&self, kind: ServerKind) -> (usize, usize) {
        let mut requests = Vec::new();
        let mut replies = 0;
        for _ in 0..self.pipeline {
            replies += self.write(kind, self.request, &mut || 0, &mut requests);
        }
        (requests.len(), replies)
    }

    /// Appends the request that creates the key with this number, and returns the length of its reply.
    pub(super) fn write_fill(&self, kind: ServerKind, number: u64, out: &mut Vec<u8>) -> usize {
        match self.request {
            Request::Collection(request) => request.write_fill(&key(number), out),
            Request::Incr => {
                command(out, &[b"SET", &key(number), FIRST_COUNT.as_bytes()]);
                b"+OK\r\n".len()
            }
            _ => self.write(kind, Request::Set, &mut || number, out),
        }
    }

    /// Appends a request to `out` and returns the length of its reply. `any` chooses the keys.
    pub(super) fn write(
        &self,
        kind: ServerKind,
        request: Request,
        any: &mut impl FnMut() -> u64,
        out: &mut Vec<u8>,
    ) -> usize {
        let value = value(self.value);
        match (kind.is_resp(), request) {
            (true, Request::Get) => {
                command(out, &[b"GET", &key(any())]);
                bulk_bytes(self.value)
            }
            (true, Request::GetWithMisses) => {
                let number = any();
                let is_miss = number.is_multiple_of(KEYS_PER_MISS);
                command(out, &[b"GET", &key(if is_miss { FIRST_MISSING_KEY + number } else { number })]);
                if is_miss { b"$-1\r\n".len() } else { bulk_bytes(self.value) }
            }
            (true, Request::Set) => {
                command(out, &[b"SET", &key(any()), &value]);
                b"+OK\r\n".len()
            }
            (true, Request::SetWithTtl) => {
                command(out, &[b"SET", &key(any()), &value, b"EX", b"3600"]);
                b"+OK\r\n".len()
            }
            (true, Request::Incr) => {
                command(out, &[b"INCR", &key(any())]);
                b":\r\n".len() + FIRST_COUNT.len()
            }
            (true, Request::SetMany { deletes }) => write_many(deletes, any, &value, out),
            (true, Request::GetMany(count)) => {
                let keys: Vec<Vec<u8>> = (0..count).map(|_| key(any())).collect();
                let args: Vec<&[u8]> = [&b"MGET"[..]].into_iter().chain(keys.iter().map(Vec::as_slice)).collect();
                command(out, &args);
                array_bytes(count, self.value)
            }
            (true, Request::Collection(request)) => request.write(&key(any()), out),
            (true, Request::TwoKeys { form, is_hot }) => {
                write_two_keys(form, [&key(if is_hot { 0 } else { any() }), &key(any())], &value, out)
            }
            (false, Request::Set) => {
                out.extend_from_slice(b"set ");
                out.extend_from_slice(&key(any()));
                out.extend_from_slice(format!(" 0 0 {}\r\n", self.value).as_bytes());
                out.extend_from_slice(&value);
                out.extend_from_slice(b"\r\n");
                b"STORED\r\n".len()
            }
            (false, _) => {
                let key = key(any());
                out.extend_from_slice(b"get ");
                out.extend_from_slice(&key);
                out.extend_from_slice(b"\r\n");
                format!("VALUE  0 {}\r\n\r\nEND\r\n", self.value).len() + key.len() + self.value
            }
        }
    }
}

/// Appends an `MSET`, with `deletes` also a `DEL` of its keys, and returns the length of their replies.
fn write_many(deletes: bool, any: &mut impl FnMut() -> u64, value: &[u8], out: &mut Vec<u8>) -> usize {
    let keys: Vec<Vec<u8>> = (0..MANY_KEYS).map(|_| key(any())).collect();
    let pairs = keys.iter().flat_map(|key| [key, value]);
    command(out, &[&b"MSET"[..]].into_iter().chain(pairs).collect::<Vec<_>>());
    if !deletes {
        return "+OK\r\n".len();
    }
    command(out, &[&b"DEL"[..]].into_iter().chain(keys.iter().map(Vec::as_slice)).collect::<Vec<_>>());
    // Another client rarely deletes one of the keys first, and never ten of them.
    "+OK\r\n:20\r\n".len()
}

/// Appends a request that reads the first key and writes both, and returns the length of its replies.
fn write_two_keys(form: Form, [first, second]: [&[u8]; 2], value: &[u8], out: &mut Vec<u8>) -> usize {
    const SCRIPT: &[u8] =
        b"redis.call('GET', KEYS[1]) redis.call('SET', KEYS[1], ARGV[1]) return redis.call('SET', KEYS[2], ARGV[1])";
    if form == Form::Script {
        command(out, &[b"EVAL", SCRIPT, b"2", first, second, value]);
        return "+OK\r\n".len();
    }
    let commands: [&[&[u8]]; 5] =
        [&[b"MULTI"], &[b"GET", first], &[b"SET", first, value], &[b"SET", second, value], &[b"EXEC"]];
    for args in commands {
        command(out, args);
    }
    "+OK\r\n".len() + 3 * "+QUEUED\r\n".len() + "*3\r\n+OK\r\n+OK\r\n".len() + bulk_bytes(value.len())
}

/// The name of the key with this number. It always has 16 bytes.
pub(super) fn key(number: u64) -> Vec<u8> {
    format!("key:{number:012}").into_bytes()
}

fn value(bytes: usize) -> Vec<u8> {
    vec![b'v'; bytes]
}
