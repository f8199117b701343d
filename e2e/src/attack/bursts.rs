//! Crowds of well-behaved clients that need more memory or CPU than the pods have. They store nothing new, so the cache
//! must keep 99 % of its keys.

use super::client::{RawClient, bulk, command};
use super::evictions::{self, Evictions};
use super::keys::{delete, store};
use super::{Fullness, MIB, Target, repeat};
use anyhow::{Context, Result, ensure};
use futures::future::{join_all, try_join_all};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use std::net::SocketAddr;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};
use tokio::time::{sleep, timeout};

const OVERLOAD_TIME: Duration = Duration::from_mins(1);
const OVERLOAD_MILLICORES: u32 = 500;
const SAMPLE_TIME: Duration = Duration::from_secs(3);
/// How long a full node may go on evicting for the keys that were stored, because it waits for their pages.
const EVICTION_TIME: Duration = Duration::from_secs(5);
const CLIENT_TIMEOUT: Duration = Duration::from_secs(5);

/// The command that all clients of a crowd repeat.
#[derive(Clone, Copy, Debug)]
pub(super) enum Work {
    /// `MGET` of so many values of so many bytes.
    Read(usize, usize),
    /// `KEYS` with so many keys in its reply.
    List(usize),
    /// A script that returns a new string of so many bytes.
    Build(usize),
    /// `SET` of one key to a value of so many bytes.
    Overwrite(usize),
    /// The same in a script.
    Pass(usize),
    /// The same with `GET`.
    Swap(usize),
    /// The same with `HSET` of one field.
    Field(usize),
    /// `SINTERCARD` of two sets with so many members.
    Intersect(usize),
    /// The same with the sets in two slots.
    Combine(usize),
    /// A script without keys that adds so many numbers.
    Compute(usize),
}

struct Crowd {
    clients: usize,
    request: Vec<u8>,
    /// The first line of the reply, and the number of bytes after it.
    reply: (String, usize),
    work: Work,
    /// The keys that were stored for it.
    keys: Vec<String>,
    /// The CPU time of the command without other crowds, if that was measured.
    alone: Duration,
}

impl Crowd {
    async fn prepare(target: &Target, name: &str, clients: usize, work: Work) -> Result<Self> {
        let (request, reply, keys) = match work {
            Work::Read(count, bytes) => {
                let keys = store(target, name, count, bytes).await?;
                (with_keys(&[b"MGET"], &keys), (format!("*{count}"), count * bulk(bytes).len()), keys)
            }
            Work::List(count) => {
                let keys = store(target, &name.repeat(20), count, 1).await?;
                let bytes = keys.iter().map(|key| bulk(key.len()).len()).sum();
                (command(&[b"KEYS", format!("{name}*").as_bytes()]), (format!("*{count}"), bytes), keys)
            }
            Work::Build(bytes) => {
                let script = format!("return string.rep('x', {bytes})");
                (
                    command(&[b"EVAL", script.as_bytes(), b"1", name.as_bytes()]),
                    (format!("${bytes}"), bytes + 2),
                    vec![],
                )
            }
            Work::Overwrite(bytes) => {
                let keys = store(target, name, 1, bytes).await?;
                (command(&[b"SET", keys[0].as_bytes(), &vec![b'y'; bytes]]), ("+OK".to_owned(), 0), keys)
            }
            Work::Pass(bytes) => {
                let keys = store(target, name, 1, bytes).await?;
                let script = b"return redis.call('SET', KEYS[1], ARGV[1])";
                (command(&[b"EVAL", script, b"1", keys[0].as_bytes(), &vec![b'y'; bytes]]), ("+OK".to_owned(), 0), keys)
            }
            Work::Swap(bytes) => {
                let keys = store(target, name, 1, bytes).await?;
                let request = command(&[b"SET", keys[0].as_bytes(), &vec![b'y'; bytes], b"GET"]);
                (request, (format!("${bytes}"), bytes + 2), keys)
            }
            Work::Field(bytes) => {
                let request = command(&[b"HSET", name.as_bytes(), b"field", &vec![b'y'; bytes]]);
                RawClient::open(target.addresses[0]).await?.expect(&request, ":1\r\n").await?;
                (request, (":0".to_owned(), 0), vec![name.to_owned()])
            }
            Work::Compute(count) => {
                let script = format!("local sum = 0 for n = 1, {count} do sum = sum + n end return 1");
                (command(&[b"EVAL", script.as_bytes(), b"0"]), (":1".to_owned(), 0), vec![])
            }
            Work::Intersect(count) | Work::Combine(count) => {
                let tag = if matches!(work, Work::Intersect(_)) { format!("{{{name}}}") } else { name.to_owned() };
                let keys = vec![format!("{tag}a"), format!("{tag}b")];
                let members: Vec<String> = (0..count).map(|number| format!("member{number}")).collect();
                let mut client = RawClient::open(target.addresses[0]).await?;
                for (key, some) in keys.iter().flat_map(|key| members.chunks(1000).map(move |some| (key, some))) {
                    client
                        .expect(&with_keys(&[b"SADD", key.as_bytes()], some), &format!(":{}\r\n", some.len()))
                        .await?;
                }
                (with_keys(&[b"SINTERCARD", b"2"], &keys), (format!(":{count}"), 0), keys)
            }
        };
        Ok(Self { clients, request, reply, work, keys, alone: Duration::ZERO })
    }

    /// Whether the command gets `OVERLOADED` after it has waited for seconds.
    fn may_be_refused(&self) -> bool {
        !matches!(self.work, Work::Read(..) | Work::List(_) | Work::Overwrite(_))
    }

    async fn run(&self, target: &Target) -> Result<()> {
        let clients = RawClient::open_many(&target.addresses, self.clients).await?;
        let attacks = (clients.into_iter().zip(target.addresses.iter().cycle()))
            .map(async |(mut client, address)| repeat(async || self.call(&mut client, *address).await).await);
        try_join_all(attacks).await.map(drop)
    }

    async fn call(&self, client: &mut RawClient, address: SocketAddr) -> Result<()> {
        let (expected, rest) = &self.reply;
        client.send(&self.request).await?;
        let line = client.read_line().await?;
        if self.may_be_refused() && is_refusal(&line) {
            // A node closes the connection if it refuses a command that it has not read to the end.
            if line.contains("too long for the free memory") {
                *client = RawClient::open(address).await?;
            }
            return Ok(());
        }
        ensure!(line == *expected, "received {line:?} instead of {expected:?}");
        client.skip(*rest).await
    }

    /// Returns the CPU time that one call costs the pods, which use `cores` without it.
    async fn cost_alone(&self, target: &Target, cores: f64) -> Result<Duration> {
        let mut client = RawClient::open(target.addresses[0]).await?;
        let (began, before) = (Instant::now(), cpu_seconds(target).await?);
        let mut calls = 0;
        while began.elapsed() < SAMPLE_TIME {
            self.call(&mut client, target.addresses[0]).await?;
            calls += 1;
        }
        let seconds = cpu_seconds(target).await? - before - cores * began.elapsed().as_secs_f64();
        Ok(Duration::from_secs_f64(seconds.max(0.0)) / calls)
    }

    /// Runs clients that close their connection after [`CLIENT_TIMEOUT`], and try again. Counts their replies.
    async fn run_impatiently(&self, target: &Target) -> Result<u32> {
        let end = Instant::now() + OVERLOAD_TIME;
        let clients = target.addresses.iter().cycle().take(self.clients).map(async |address| {
            let mut replies = 0;
            while Instant::now() < end {
                let mut client = RawClient::open(*address).await?;
                client.send(&self.request).await?;
                let Ok(line) = timeout(CLIENT_TIMEOUT, client.read_line()).await else { continue };
                let (line, (expected, _)) = (line?, &self.reply);
                ensure!(line == *expected || is_refusal(&line), "received {line:?}");
                replies += u32::from(line == *expected);
            }
            Ok(replies)
        });
        Ok(try_join_all(clients).await?.into_iter().sum())
    }
}

async fn cpu_seconds(target: &Target) -> Result<f64> {
    Ok(target.info::<f64>("used_cpu_sys").await? + target.info::<f64>("used_cpu_user").await?)
}

/// A command that locks keys on a very busy node can also time out for their leases.
fn is_refusal(reply: &str) -> bool {
    reply.starts_with("-OVERLOADED ") || reply.starts_with("-UNAVAILABLE not executed: timed out after 2 s")
}

fn with_keys(start: &[&[u8]], keys: &[String]) -> Vec<u8> {
    command(&start.iter().copied().chain(keys.iter().map(String::as_bytes)).collect::<Vec<_>>())
}

/// Runs crowds at once, each given by its number of clients and their work.
pub(super) async fn run(target: &Target, mix: &[(usize, Work)]) -> Result<()> {
    run_with(target, prepare(target, mix).await?, None, async |crowd| crowd.run(target).await).await
}

/// Replaces a value near the maximum size in each of the ways that copy it.
pub(super) async fn copy_long_values(target: &Target) -> Result<()> {
    for work in [Work::Pass, Work::Swap, Work::Field] {
        run(target, &[(12, work(target.large_value_bytes / 2 * 3))]).await?;
    }
    Ok(())
}

/// Runs a mix of up to three crowds, which the target's seed chooses together with a CPU limit.
pub(super) async fn run_random(target: &Target) -> Result<()> {
    let mut random = StdRng::seed_from_u64(target.seed);
    let mix: Vec<_> = (0..random.random_range(1..=3)).map(|_| random_crowd(&mut random)).collect();
    let millicores = [None, Some(250), Some(500), Some(1000)].choose(&mut random).copied().flatten();
    println!("    seed {}: {mix:?}, {millicores:?} millicores", target.seed);
    let crowds = prepare(target, &mix).await?;
    let result = run_with(target, crowds, millicores, async |crowd| crowd.run(target).await).await;
    result.with_context(|| format!("seed {}", target.seed))
}

/// Asks for more than ten times the work that the pods can do, first with a mix of commands and then with `KEYS`.
/// Prints the share of their CPU time that went into replies that came in time, each counted at its cost alone.
pub(super) async fn overload(target: &Target) -> Result<()> {
    let list = Work::List(1000);
    let mix = [Work::Intersect(100_000), Work::Combine(20_000), Work::Compute(1_000_000), list].map(|work| (150, work));
    let has_millions = target.count_keys().await? > 2_000_000;
    for mix in [&mix[..], &[(600, list)]] {
        let mut crowds = prepare(target, mix).await?;
        sleep(EVICTION_TIME).await;
        let before = cpu_seconds(target).await?;
        sleep(SAMPLE_TIME).await;
        let cores = (cpu_seconds(target).await? - before) / SAMPLE_TIME.as_secs_f64();
        let limit = f64::from(OVERLOAD_MILLICORES) / 1000.0 * target.addresses.len() as f64;
        println!("    the checked load alone takes {:.0} % of the CPU time", 100.0 * cores / limit);
        for crowd in &mut crowds {
            crowd.alone = crowd.cost_alone(target, cores).await?;
        }
        let run = async |crowd: &Crowd| {
            let (replies, Crowd { work, alone, .. }) = (crowd.run_impatiently(target).await?, crowd);
            let percent = 100.0 * (*alone * replies).div_duration_f64(OVERLOAD_TIME) / limit;
            println!("    {work:?}: {replies} replies of {alone:.0?}, {percent:.0} % of the CPU time");
            // With millions of keys, the round trips of a `KEYS` wait for the other commands beyond its timeout.
            let may_be_late = has_millions && mix.len() > 1 && matches!(crowd.work, Work::List(_));
            ensure!(replies > 0 || may_be_late, "no client has received {}", crowd.reply.0);
            Ok(())
        };
        run_with(target, crowds, Some(OVERLOAD_MILLICORES), run).await?;
    }
    Ok(())
}

async fn prepare(target: &Target, mix: &[(usize, Work)]) -> Result<Vec<Crowd>> {
    let mut crowds = Vec::new();
    for (number, (clients, work)) in mix.iter().enumerate() {
        crowds.push(Crowd::prepare(target, &format!("crowd{number}"), *clients, *work).await?);
    }
    Ok(crowds)
}

async fn run_with(
    target: &Target,
    crowds: Vec<Crowd>,
    millicores: Option<u32>,
    run: impl AsyncFn(&Crowd) -> Result<()>,
) -> Result<()> {
    if target.fullness == Fullness::Full {
        sleep(EVICTION_TIME).await;
    }
    let evictions = Evictions::begin(target).await?;
    target.cpu_quotas.set(millicores)?;
    let result = try_join_all(crowds.iter().map(|crowd| run(crowd))).await;
    target.cpu_quotas.set(None)?;
    let evicted = evictions.percent(target).await?;
    let keys: Vec<String> = crowds.into_iter().flat_map(|crowd| crowd.keys).collect();
    if !keys.is_empty() {
        delete(target, &keys).await?;
    }
    result.and(evictions::check(target, evicted, 0.0))
}

fn random_crowd(random: &mut StdRng) -> (usize, Work) {
    let reply_bytes = random.random_range(100_000..4 * MIB);
    let value_bytes = *[300, 1000, 4000, 20_000].choose(random).unwrap_or(&1000);
    let (most_clients, work) = match random.random_range(0..7) {
        0 => (300, Work::Read(reply_bytes / value_bytes, value_bytes)),
        1 => (10, Work::List(random.random_range(1000..20_000))),
        2 => (100, Work::Build(reply_bytes)),
        3 => (100, Work::Overwrite(reply_bytes / 2)),
        4 => (100, Work::Combine(random.random_range(1000..20_000))),
        5 => (300, Work::Compute(random.random_range(10_000..1_000_000))),
        _ => (300, Work::Intersect(random.random_range(1000..50_000))),
    };
    (random.random_range(3..=most_clients), work)
}

/// Together the clients have more bytes in flight than the pods have free, and no value has the size of the ballast.
pub(super) async fn write_in_pipelines(target: &Target) -> Result<()> {
    const CLIENTS: usize = 3000;
    const DEPTH: usize = 16;
    const BYTES: usize = 3000;
    let keys: Vec<String> = (0..CLIENTS * DEPTH / 2).map(|number| format!("crowd:{number}")).collect();
    let clients = RawClient::open_many(&target.addresses, CLIENTS).await?;
    let attacks = clients.into_iter().zip(keys.chunks(DEPTH).cycle()).map(async |(mut client, keys)| {
        let writes: Vec<u8> = keys.iter().flat_map(|key| command(&[b"SET", key.as_bytes(), &[b'x'; BYTES]])).collect();
        repeat(async || client.expect(&writes, &"+OK\r\n".repeat(DEPTH)).await).await
    });
    target.require_served_or_shed(join_all(attacks).await)?;
    // The keys of clients that were shed may be missing.
    RawClient::open(target.addresses[0]).await?.expect(&with_keys(&[b"DEL"], &keys), ":").await?;
    target.stored_bytes.fetch_max(keys.len() * BYTES, Ordering::Relaxed);
    Ok(())
}
