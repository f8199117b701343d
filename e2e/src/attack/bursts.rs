//! Crowds of well-behaved clients that need more memory or CPU than the pods have. They store nothing new, so the cache
//! must keep 99 % of its keys.

use super::client::{RawClient, bulk, command};
use super::keys::{delete, store};
use super::{MIB, Target, repeat};
use anyhow::{Context, Result, ensure};
use futures::future::try_join_all;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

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
    /// `SINTERCARD` of two sets with so many members.
    Intersect(usize),
}

struct Crowd {
    clients: usize,
    request: Vec<u8>,
    /// The first line of the reply, and the number of bytes after it.
    reply: (String, usize),
    /// Such a command gets `OVERLOADED` after it has waited for seconds.
    may_be_refused: bool,
    /// The keys that were stored for it.
    keys: Vec<String>,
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
            Work::Intersect(count) => {
                let keys = vec![format!("{{{name}}}a"), format!("{{{name}}}b")];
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
        let may_be_refused = matches!(work, Work::Build(_) | Work::Intersect(_));
        Ok(Self { clients, request, reply, may_be_refused, keys })
    }

    async fn run(&self, target: &Target) -> Result<()> {
        let clients = RawClient::open_many(&target.addresses, self.clients).await?;
        let attacks = clients.into_iter().map(async |mut client| repeat(async || self.call(&mut client).await).await);
        try_join_all(attacks).await.map(drop)
    }

    async fn call(&self, client: &mut RawClient) -> Result<()> {
        let (expected, rest) = &self.reply;
        client.send(&self.request).await?;
        let line = client.read_line().await?;
        if self.may_be_refused && line.starts_with("-OVERLOADED ") {
            return Ok(());
        }
        ensure!(line == *expected, "received {line:?} instead of {expected:?}");
        client.skip(*rest).await
    }
}

fn with_keys(start: &[&[u8]], keys: &[String]) -> Vec<u8> {
    command(&start.iter().copied().chain(keys.iter().map(String::as_bytes)).collect::<Vec<_>>())
}

/// Runs crowds at once, each given by its number of clients and their work.
pub(super) async fn run(target: &Target, mix: &[(usize, Work)]) -> Result<()> {
    let mut crowds = Vec::new();
    for (number, (clients, work)) in mix.iter().enumerate() {
        crowds.push(Crowd::prepare(target, &format!("crowd{number}"), *clients, *work).await?);
    }
    let (result, kept) = target.measure_kept(try_join_all(crowds.iter().map(|crowd| crowd.run(target)))).await?;
    result?;
    ensure!(kept >= 99, "{kept} % of the keys are left");
    for crowd in crowds.iter().filter(|crowd| !crowd.keys.is_empty()) {
        delete(target, &crowd.keys).await?;
    }
    Ok(())
}

/// Runs a mix of up to three crowds for each of the target's seeds.
pub(super) async fn run_random(target: &Target) -> Result<()> {
    for seed in target.seeds.clone() {
        let mut random = StdRng::seed_from_u64(seed);
        let mix: Vec<_> = (0..random.random_range(1..=3)).map(|_| random_crowd(&mut random)).collect();
        println!("    seed {seed}: {mix:?}");
        target.refill(&format!("seed{seed}")).await?;
        run(target, &mix).await.with_context(|| format!("seed {seed}"))?;
    }
    Ok(())
}

fn random_crowd(random: &mut StdRng) -> (usize, Work) {
    let reply_bytes = random.random_range(100_000..4 * MIB);
    let value_bytes = *[300, 1000, 4000, 20_000].choose(random).unwrap_or(&1000);
    let (most_clients, work) = match random.random_range(0..5) {
        0 => (300, Work::Read(reply_bytes / value_bytes, value_bytes)),
        1 => (10, Work::List(random.random_range(1000..20_000))),
        2 => (100, Work::Build(reply_bytes)),
        3 => (100, Work::Overwrite(reply_bytes / 2)),
        _ => (300, Work::Intersect(random.random_range(1000..50_000))),
    };
    (random.random_range(3..=most_clients), work)
}
