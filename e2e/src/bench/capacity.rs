//! What memory buys: the data that full caches hold, and what compression saves and costs.

use super::{
    goal::Goal,
    report::{CPU, Cell, Row},
    run::Run,
    server::Server,
    server_kind::ServerKind,
    workload::{Request, Workload},
};
use crate::corpus::Corpus;
use anyhow::{Result, ensure};
use mizuya_settings::memory::entries_budget;
use std::{
    io::{BufRead, BufReader, Read, Write},
    net::TcpStream,
    ops::Range,
    time::{Duration, Instant},
};

const POD: u64 = 2 << 30;
/// The shares of a pod that the charts of memcached and Valkey give to entries, in percent.
const MEMCACHED_PERCENT: u64 = 83;
const VALKEY_PERCENT: u64 = 75;
/// A primary and its replica. One process is measured, because both hold the same.
const VALKEY_PODS: u64 = 2;
/// The memory for entries where only the ratio of two caches matters.
const SMALL_CACHE: u64 = 256 << 20;
const PIPELINE_BYTES: usize = 256 << 10;
const MAX_PIPELINE: usize = 256;

/// How Mizuya stores the values. Other servers ignore it.
#[derive(Clone, Copy)]
pub(super) struct Layout {
    copies: usize,
    compresses: bool,
}

impl Layout {
    pub(super) const DEFAULT: Self = Self { copies: 2, compresses: false };
    pub(super) const COMPRESSED: Self = Self { compresses: true, ..Self::DEFAULT };
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Command {
    Set,
    Get,
    Expire,
    Length,
}

/// Sends pipelines for keys of 40 bytes. It blocks, because nothing else runs meanwhile.
struct Client {
    kind: ServerKind,
    socket: BufReader<TcpStream>,
}

impl Client {
    fn connect(server: &Server, kind: ServerKind) -> Result<Self> {
        let socket = TcpStream::connect(server.addresses[0])?;
        socket.set_nodelay(true)?;
        Ok(Self { kind, socket: BufReader::new(socket) })
    }

    fn encode(&self, command: Command, number: u64, value: &[u8], out: &mut Vec<u8>) -> Result<()> {
        let key = format!("cache:{number:034}");
        let words: &[&[u8]] = match (command, self.kind) {
            (Command::Set, ServerKind::Memcached) => {
                write!(out, "ms {key} {} T86400\r\n", value.len())?;
                return Ok(out.write_all(&[value, b"\r\n"].concat())?);
            }
            (_, ServerKind::Memcached) => return Ok(write!(out, "mg {key} s\r\n")?),
            (Command::Set, _) => &[b"SET", key.as_bytes(), value, b"EX", b"86400"],
            (Command::Get, _) => &[b"GET", key.as_bytes()],
            (Command::Expire, _) => &[b"EXPIRE", key.as_bytes(), b"86400"],
            (Command::Length, _) => &[b"STRLEN", key.as_bytes()],
        };
        write!(out, "*{}\r\n", words.len())?;
        for word in words {
            write!(out, "${}\r\n", word.len())?;
            out.extend_from_slice(word);
            out.extend_from_slice(b"\r\n");
        }
        Ok(())
    }

    /// Sends the command for each key. Returns how many keys have a length in their reply, and the sum of the lengths.
    fn send(&mut self, command: Command, corpus: &Corpus, mut keys: Range<u64>) -> Result<(u64, u64)> {
        let mut found = (0, 0);
        let mut out = Vec::new();
        let mut line = String::new();
        while !keys.is_empty() {
            let mut sent = 0;
            while let Some(key) = (out.len() < PIPELINE_BYTES && sent < MAX_PIPELINE).then(|| keys.next()).flatten() {
                self.encode(command, key, corpus.value(key), &mut out)?;
                sent += 1;
            }
            self.socket.get_mut().write_all(&out)?;
            out.clear();
            for _ in 0..sent {
                line.clear();
                ensure!(self.socket.read_line(&mut line)? > 0, "{} has closed the connection", self.kind);
                // A full memcached refuses a value if it can't evict one of the same size class at once.
                let is_refused = line.starts_with("SERVER_ERROR out of memory");
                ensure!(is_refused || !line.starts_with('-') && !line.contains("ERROR"), "{}: {line}", self.kind);
                let length = line.trim().trim_start_matches([':', '$', 'H', 'D', ' ', 's']).parse().unwrap_or(0);
                if command == Command::Get && length > 0 {
                    std::io::copy(&mut self.socket.by_ref().take(length + 2), &mut std::io::sink())?;
                }
                found = (found.0 + u64::from(length > 0), found.1 + length);
            }
        }
        Ok(found)
    }

    /// Writes values with this many bytes. Returns the keys and the bytes that can still be read.
    fn fill(&mut self, corpus: &Corpus, bytes: u64) -> Result<(u64, u64)> {
        let keys = 0..(bytes as f64 / corpus.mean_bytes()) as u64;
        self.send(Command::Set, corpus, keys.clone())?;
        let held = self.send(Command::Length, corpus, keys.clone())?;
        ensure!(held.0 < keys.end / 10 * 9, "{} is not full", self.kind);
        Ok(held)
    }
}

fn cache(nodes: usize, copies: usize, limit: u64, compresses: bool) -> Workload {
    Workload { limit, nodes, copies, compresses, ..Workload::short(Request::Set, 1) }
}

fn row(name: String, unit: &'static str, goal: Option<Goal>, cells: Vec<Cell>) -> Row {
    Row { name, unit, goal, curve: None, cells }
}

pub(super) async fn measure(run: &Run<'_>) -> Result<Vec<Row>> {
    let mut rows = pod_memory_rows(run).await?;
    rows.extend(keys_with_compression(run).await?);
    if run.wants("compression: CPU") {
        rows.extend(cpu_of_compression(run).await?);
    }
    Ok(rows)
}

async fn pod_memory_rows(run: &Run<'_>) -> Result<Vec<Row>> {
    let mut rows = Vec::new();
    for (name, layout) in [
        ("pod memory: JSON, two copies, compressed", Layout::COMPRESSED),
        ("pod memory: JSON, two copies", Layout::DEFAULT),
        ("pod memory: random, one copy", Layout { copies: 1, compresses: false }),
    ] {
        if !run.wants(name) {
            continue;
        }
        let corpus = if layout.copies == 2 { Corpus::json_rows()? } else { Corpus::random(2000, 200, 1_000_000) };
        let mut cells = Vec::new();
        for &kind in &run.servers {
            if matches!(kind, ServerKind::Mizuya | ServerKind::Memcached | ServerKind::Valkey) {
                cells.push(Cell::new(kind, vec![pod_memory(run, kind, layout, &corpus).await?]));
            }
        }
        rows.push(row(name.to_owned(), "GiB for 1 GiB of data", None, cells));
    }
    Ok(rows)
}

/// GiB of the pods' memory limits for each GiB of values that a full cache holds.
pub(super) async fn pod_memory(run: &Run<'_>, kind: ServerKind, layout: Layout, corpus: &Corpus) -> Result<f64> {
    let (workload, pods) = match kind {
        ServerKind::Mizuya => (cache(3, layout.copies, entries_budget(POD, None), layout.compresses), 3),
        ServerKind::Memcached => (cache(1, 1, POD / 100 * MEMCACHED_PERCENT, false), 1),
        _ => (cache(1, 1, POD / 100 * VALKEY_PERCENT, false), VALKEY_PODS),
    };
    let server = run.start_on(kind, &workload, &run.cores).await?;
    let capacity = workload.limit * workload.nodes as u64 / workload.copies as u64;
    let written = if workload.compresses { capacity * 3 } else { capacity * 3 / 2 };
    let (_, bytes) = Client::connect(&server, kind)?.fill(corpus, written)?;
    let resident = server.memory()? / workload.nodes as u64;
    ensure!(resident < POD, "a process of {kind} takes {} MiB", resident >> 20);
    let cost = (pods * POD) as f64 / bytes as f64;
    eprintln!("{kind}: {} MiB of values, {} MiB in each process, {cost:.2} GiB for 1 GiB", bytes >> 20, resident >> 20);
    Ok(cost)
}

/// How many times more keys a full node holds with `compress` than without.
async fn keys_with_compression(run: &Run<'_>) -> Result<Vec<Row>> {
    type Source = fn() -> Result<Corpus>;
    let sessions: Source = || Ok(Corpus::sessions(200_000));
    let mixed = || Ok(Corpus::mixed(&[&Corpus::json_rows()?, &Corpus::html_fragments()?, &Corpus::sessions(200_000)]));
    let cases: [(_, Option<Source>, Source, _); 6] = [
        ("JSON rows", None, Corpus::json_rows, 2.5),
        ("HTML fragments", None, Corpus::html_fragments, 2.5),
        ("sessions", None, sessions, 2.0),
        ("all three", None, mixed, 2.0),
        ("JSON rows after sessions", Some(sessions), Corpus::json_rows, 2.5),
        ("random bytes", None, || Ok(Corpus::random(10_000, 1000, 1000)), 1.0),
    ];
    let kind = ServerKind::Mizuya;
    let mut rows = Vec::new();
    for (name, before, corpus, goal) in cases {
        let name = format!("compression: memory, {name}");
        if !run.wants(&name) {
            continue;
        }
        let corpus = &corpus()?;
        let mut keys = Vec::new();
        for compresses in [false, true] {
            let server = run.start(kind, &cache(1, 1, SMALL_CACHE, compresses)).await?;
            let mut client = Client::connect(&server, kind)?;
            if let Some(before) = before.filter(|_| compresses) {
                // The later values replace these, which the eviction policy would otherwise keep.
                client.fill(&before()?, 3 * SMALL_CACHE)?;
                // The round that is under way has samples of both kinds.
                for first in (0..2500).map(|step| step * 20) {
                    client.send(Command::Set, corpus, first..first + 20)?;
                    std::thread::sleep(Duration::from_millis(50));
                }
            }
            keys.push(client.fill(corpus, if compresses { 8 } else { 2 } * SMALL_CACHE)?.0 as f64);
        }
        let name = format!("{name} of {:.0} B", corpus.mean_bytes());
        rows.push(row(name, "times the keys", Some(Goal::Ratio(goal)), vec![Cell::new(kind, vec![keys[1] / keys[0]])]));
    }
    Ok(rows)
}

/// CPU time of three nodes for a value of 1 KB without and with `compress`, beside the time of Zstandard alone.
async fn cpu_of_compression(run: &Run<'_>) -> Result<Vec<Row>> {
    const KEYS: u64 = 20_000;
    let kind = ServerKind::Mizuya;
    let json = Corpus::json_rows()?.of_about(1000);
    let mut rows = Vec::new();
    for (name, corpus) in [("JSON", &json), ("random", &Corpus::random(10_000, 1000, 1000))] {
        let mut servers = Vec::new();
        for compresses in [false, true] {
            let server = run.start(kind, &cache(3, 2, 1 << 30, compresses)).await?;
            let mut client = Client::connect(&server, kind)?;
            (0..5).try_for_each(|_| client.send(Command::Set, corpus, 0..KEYS).map(drop))?;
            servers.push((server, client));
        }
        for (title, command) in [("SET", Command::Set), ("GET", Command::Get), ("EXPIRE", Command::Expire)] {
            let mut costs = [Vec::new(), Vec::new()];
            for round in 0..run.schedule.rounds {
                for at in [round % 2, 1 - round % 2] {
                    let (server, client) = &mut servers[at];
                    let before = server.cpu()?;
                    client.send(command, corpus, 0..KEYS)?;
                    costs[at].push(server.cpu()?.saturating_sub(before).as_secs_f64() * 1e6 / KEYS as f64);
                }
            }
            let more = costs[1].iter().zip(&costs[0]).map(|(with, without)| with - without).collect();
            for (suffix, costs) in [("without the rule", costs[0].clone()), ("more with it", more)] {
                let name = format!("compression: CPU, {title} {name}, {suffix}");
                rows.push(row(name, CPU, None, vec![Cell::new(kind, costs)]));
            }
        }
    }
    for (name, cost) in ["compress", "expand"].into_iter().zip(cost_of_zstd(&json, KEYS)?) {
        rows.push(row(format!("compression: CPU, zstd alone, {name}"), CPU, None, vec![Cell::new(kind, vec![cost])]));
    }
    Ok(rows)
}

/// Microseconds to compress and to expand a value in a loop, with a dictionary like a node's.
fn cost_of_zstd(corpus: &Corpus, count: u64) -> Result<[f64; 2]> {
    let samples: Vec<_> = (0..800).map(|number| corpus.value(number)).collect();
    let dictionary = zstd::dict::from_samples(&samples, 64 << 10)?;
    let mut compressor = zstd::bulk::Compressor::with_dictionary(3, &dictionary)?;
    let mut decompressor = zstd::bulk::Decompressor::with_dictionary(&dictionary)?;
    let began = Instant::now();
    let frames = (0..count).map(|number| compressor.compress(corpus.value(number))).collect::<Result<Vec<_>, _>>()?;
    let compressing = began.elapsed();
    let mut plain = Vec::with_capacity(4096);
    frames.iter().try_for_each(|frame| decompressor.decompress_to_buffer(frame, &mut plain).map(drop))?;
    Ok([compressing, began.elapsed().saturating_sub(compressing)].map(|time| time.as_secs_f64() * 1e6 / count as f64))
}
