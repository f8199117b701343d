//! Reads a sample of a source for `--check`. `SCAN` returns keys in the order of their hashes, so its first pages are a
//! random sample.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use mizuya_settings::memory::{MAX_COLLECTION_BYTES, MAX_VALUE_BYTES};
use mizuya_store::{
    commands::{Database, MAX_KEY_BYTES},
    compression::{MAX_PLAIN_BYTES, MIN_PLAIN_BYTES},
};
use redis::cmd;
use tokio::time::{Instant, sleep_until, timeout};

use super::{
    entry::Content,
    fault::{Fault, Faults, Location},
    footprint::footprint,
    pair::{BATCH_BYTES, batch_length},
    read::{self, Shape},
    scope::{Role, Scope},
    server::Server,
    side::{Request, Side},
};
use crate::replies::FIRST_CURSOR;

const TIME_LIMIT: Duration = Duration::from_mins(1);
/// Leaves time for the last page.
const SCAN_TIME: Duration = Duration::from_secs(45);
/// Keys with further prefixes, or with longer ones, count as keys without a prefix.
const MAX_PREFIXES: usize = 1000;
const MAX_PREFIX_BYTES: usize = 64;
/// Limits the values that are kept for one prefix, and for all. A node also trains with 1 MiB.
const PREFIX_VALUES_BYTES: usize = 1 << 20;
const ALL_VALUES_BYTES: usize = 64 << 20;
/// The bytes that a node needs more than Redis for an item of a list. Other large collections are larger in Redis.
const LIST_ITEM_BYTES: u64 = 16;

/// The keys that are equal up to their first colon. The sums are extrapolated to the whole source.
#[derive(Default)]
pub(super) struct Prefix {
    pub(super) keys: f64,
    pub(super) bytes: f64,
    /// The length of the strings that a node would try to compress.
    pub(super) plain_bytes: f64,
    /// Some of those strings.
    pub(super) values: Vec<Vec<u8>>,
    values_bytes: usize,
}

#[derive(Default)]
pub(super) struct Sample {
    /// The keys of the scanned databases, including those outside the scope.
    pub(super) total_keys: u64,
    pub(super) seen_keys: u64,
    pub(super) prefixes: BTreeMap<String, Prefix>,
    /// The calls of each command since the source has started, with subcommands as `client|pause`.
    pub(super) calls: BTreeMap<String, u64>,
    pub(super) faults: Faults,
    /// The size of the largest value that can be copied.
    pub(super) largest: Option<(u64, Location)>,
    /// How long the source and the network took.
    pub(super) read_time: Duration,
    pub(super) has_tracking: bool,
    values_bytes: usize,
}

impl Sample {
    pub(super) async fn read(server: &Server, scope: &Scope, rate: u32) -> Result<Self> {
        let end = Instant::now() + SCAN_TIME;
        let read = async {
            let key = scope.probe_key();
            // Tracking a key that never changes shows whether it is permitted.
            let mut side = Side::open_any(server, Role::Source, scope, str::from_utf8(&key).ok()).await?;
            ensure!(side.abilities.memory_usage, "--check needs MEMORY USAGE: give the user `+memory|usage`");
            let mut sample = Self { has_tracking: side.abilities.tracking, ..Self::default() };
            sample.read_calls(&mut side).await.context("--check needs INFO: give the user `+info`")?;
            let mut databases = Vec::from_iter(side.sizes().await?);
            // A small database leaves its time to the larger ones.
            databases.sort_by_key(|(_, keys)| *keys);
            for (index, (database, keys)) in databases.iter().enumerate() {
                let time = end.saturating_duration_since(Instant::now()) / (databases.len() - index) as u32;
                let scan = DatabaseScan { scope, database: *database, keys: *keys, rate, end: Instant::now() + time };
                sample.read_database(&mut side, &scan).await?;
            }
            Ok(sample)
        };
        timeout(TIME_LIMIT, read).await.context("the source is too slow for a check: run it closer to the source")?
    }

    async fn read_calls(&mut self, side: &mut Side) -> Result<()> {
        for node in 0..side.node_count() {
            let info: String = side.ask(node, cmd("INFO").arg("commandstats").clone()).await?;
            for (name, rest) in info.lines().filter_map(|line| line.strip_prefix("cmdstat_")?.split_once(":calls=")) {
                let calls = rest.split(',').next().and_then(|calls| calls.parse::<u64>().ok());
                *self.calls.entry(name.to_owned()).or_default() += calls.unwrap_or(0);
            }
        }
        self.calls.retain(|_, calls| *calls > 0);
        Ok(())
    }

    /// Reads at least one page, and from the primaries of a Redis Cluster in turn.
    async fn read_database(&mut self, side: &mut Side, scan: &DatabaseScan<'_>) -> Result<()> {
        side.select(scan.database).await?;
        let sums = |prefix: &Prefix| [prefix.keys, prefix.bytes, prefix.plain_bytes];
        let before: BTreeMap<_, _> = self.prefixes.iter().map(|(name, prefix)| (name.clone(), sums(prefix))).collect();
        let mut cursors: VecDeque<_> = (0..side.node_count()).map(|node| (node, FIRST_CURSOR.to_owned())).collect();
        let mut seen = 0;
        while let Some((node, cursor)) = cursors.pop_front() {
            let began = Instant::now();
            // With `MATCH`, the share of the database that the pages cover would be unknown.
            let (next, mut keys) = side.scan(node, &cursor, "").await?;
            cursors.extend((next != FIRST_CURSOR).then_some((node, next)));
            seen += keys.len() as u64;
            let next_page = began + Duration::from_secs(1) * keys.len() as u32 / scan.rate;
            keys.retain(|key| scan.scope.contains(scan.database, key));
            self.read_page(side, scan, &keys).await?;
            self.read_time += began.elapsed();
            if cursors.is_empty() || next_page.max(Instant::now()) >= scan.end {
                break;
            }
            sleep_until(next_page).await;
        }
        let seen = if cursors.is_empty() { scan.keys } else { seen.clamp(1, scan.keys) };
        self.total_keys += scan.keys;
        self.seen_keys += seen;
        for (name, prefix) in &mut self.prefixes {
            let before = before.get(name).copied().unwrap_or_default();
            for (sum, before) in [&mut prefix.keys, &mut prefix.bytes, &mut prefix.plain_bytes].into_iter().zip(before)
            {
                *sum = before + (*sum - before) * scan.keys as f64 / seen as f64;
            }
        }
        Ok(())
    }

    async fn read_page(&mut self, side: &mut Side, scan: &DatabaseScan<'_>, keys: &[Vec<u8>]) -> Result<()> {
        let mut shapes = read::shapes(side, keys).await?;
        for (key, shape) in keys.iter().zip(&mut shapes) {
            let mut length = async |name| {
                let replies = side.call(vec![Request { key, commands: vec![cmd(name).arg(key).clone()] }]).await?;
                anyhow::Ok(redis::from_redis_value_ref::<u64>(&replies[0][0]).ok())
            };
            match shape {
                // `MEMORY USAGE` includes what the allocator adds, which must not make a string too large.
                Ok(Some((Content::String(_), bytes @ BATCH_BYTES..))) => {
                    *bytes = length("STRLEN").await?.unwrap_or(*bytes);
                }
                Ok(Some((Content::List(_), bytes @ BATCH_BYTES..))) => {
                    *bytes += length("LLEN").await?.unwrap_or(0) * LIST_ITEM_BYTES;
                }
                _ => {}
            }
            if scan.scope.only.map_or(scan.database, |only| only.target) >= Database::COUNT.into() {
                *shape = Err(Fault::NoDatabase);
            } else if key.len() > MAX_KEY_BYTES {
                *shape = Err(Fault::Rejected(format!("the key is longer than {MAX_KEY_BYTES} bytes")));
            }
            self.add(Location { database: scan.database, key: key.clone() }, shape);
            // One large collection could take all the time.
            if matches!(shape, Ok(Some((_, BATCH_BYTES..)))) {
                *shape = Ok(None);
            }
        }
        let nothing = vec![Ok(None); keys.len()];
        let mut first = 0;
        while first < keys.len() && (first == 0 || Instant::now() < scan.end) {
            let batch = first..first + batch_length(&shapes[first..], &nothing);
            first = batch.end;
            let entries = read::entries(side, &keys[batch.clone()], &shapes[batch.clone()]).await?;
            for (at, entry) in batch.zip(entries) {
                let (Ok(Some(entry)), Ok(Some((_, estimate)))) = (entry, &shapes[at]) else { continue };
                let key = &keys[at];
                let bytes = footprint(key, &entry);
                // Redis estimates a collection from five of its elements.
                let location = Location { database: scan.database, key: key.clone() };
                self.largest = self.largest.take().max(Some((bytes, location)));
                self.prefix_of(key).bytes += bytes as f64 - *estimate as f64;
                if let Content::String(value) = entry.content {
                    self.add_string(key, value);
                }
            }
        }
        Ok(())
    }

    fn add(&mut self, location: Location, shape: &Shape) {
        let is_string = matches!(shape, Ok(Some((Content::String(_), _))));
        let limit = if is_string { MAX_VALUE_BYTES } else { MAX_COLLECTION_BYTES } as u64;
        match shape {
            Ok(None) => {}
            Err(fault) => self.faults.set(location, Some(fault.clone())),
            Ok(Some((_, bytes))) if *bytes > limit => self.faults.set(location, Some(Fault::TooLarge { limit })),
            Ok(Some((_, bytes))) => {
                let prefix = self.prefix_of(&location.key);
                prefix.keys += 1.0;
                prefix.bytes += *bytes as f64;
                self.largest = self.largest.take().max(Some((*bytes, location)));
            }
        }
    }

    fn add_string(&mut self, key: &[u8], value: Vec<u8>) {
        let length = value.len();
        if !(MIN_PLAIN_BYTES..=MAX_PLAIN_BYTES).contains(&length) {
            return;
        }
        let has_room = self.values_bytes < ALL_VALUES_BYTES;
        let prefix = self.prefix_of(key);
        prefix.plain_bytes += length as f64;
        if has_room && prefix.values_bytes < PREFIX_VALUES_BYTES {
            prefix.values.push(value);
            prefix.values_bytes += length;
            self.values_bytes += length;
        }
    }

    fn prefix_of(&mut self, key: &[u8]) -> &mut Prefix {
        let length = key.iter().take(MAX_PREFIX_BYTES).position(|byte| *byte == b':').map_or(0, |colon| colon + 1);
        let fits = |name: &&str| self.prefixes.len() < MAX_PREFIXES || self.prefixes.contains_key(*name);
        // The prefix of a rule has no `*`.
        let name = str::from_utf8(&key[..length]).ok().filter(|it| fits(it) && !it.contains('*')).unwrap_or_default();
        self.prefixes.entry(name.to_owned()).or_default()
    }
}

struct DatabaseScan<'a> {
    scope: &'a Scope,
    database: u32,
    keys: u64,
    rate: u32,
    end: Instant,
}
