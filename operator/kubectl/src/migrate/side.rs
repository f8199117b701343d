//! The connections to the source or the target. Nothing here retries or reconnects.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    convert::Infallible,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::{Instant, SystemTime, UNIX_EPOCH},
};

use anyhow::{Context, Result, anyhow, bail, ensure};
use futures::future::try_join_all;
use mizuya_operator::logic::preview::max_value_bytes;
use redis::{
    Arg, Cmd, FromRedisValue, ProtocolVersion, PushInfo, Value, aio::MultiplexedConnection, cmd, from_redis_value,
};

use super::{
    changes::Changes,
    entry::{ClockOffset, UnixMillis},
    layout::Layout,
    scope::{Role, Scope},
    server::{NoTracking, Server},
};
use crate::{cache::connection_config, replies};

/// Limits of one pipeline, so that a slow network transfers it within the response timeout.
const PIPELINE_BYTES: usize = 4 << 20;
const PIPELINE_COMMANDS: usize = 2000;
/// Each database is polled for keys, so their number is limited.
const MAX_DATABASES: u32 = 1024;
/// The default of Redis' `proto-max-bulk-len`, assumed if `CONFIG` is forbidden.
const DEFAULT_MAX_ARGUMENT_BYTES: u64 = 512 << 20;
const CLOCK_SAMPLES: usize = 3;
/// Clocks that differ by less count as synchronized, so that deadlines are copied unchanged.
const CLOCK_NOISE_MILLIS: i64 = 100;

/// An error reply that passes by itself. The connection stays usable, and has missed no invalidation.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(super) struct Unavailable(String);

/// Commands on one key, which run in their order.
pub(super) struct Request<'a> {
    pub(super) key: &'a [u8],
    pub(super) commands: Vec<Cmd>,
}

/// The optional commands that a server has and permits.
#[derive(Clone, Copy, Default)]
#[expect(clippy::struct_excessive_bools, reason = "they are independent of each other")]
pub(super) struct Abilities {
    /// `PEXPIRETIME`, since Redis 7.0.
    pub(super) absolute_deadlines: bool,
    /// `HPEXPIRETIME`, since Redis 7.4.
    pub(super) field_deadlines: bool,
    pub(super) memory_usage: bool,
    /// The option `PLAIN` of `MEMORY USAGE`, without which a cache gives the compressed size.
    pub(super) plain_usage: bool,
    info: bool,
    /// Whether the server reports its changed keys.
    pub(super) tracking: bool,
}

/// The fields of `INFO` that tell a server's data loss from deletions by a client.
pub(super) struct Continuity {
    /// One for each primary that shows it. A cache's `run_id` only changes when all of its nodes have stopped.
    pub(super) run_ids: BTreeSet<String>,
    /// The `master_replid` of each promoted replica. Other primaries also get a new one when a replica first connects.
    pub(super) promotions: BTreeSet<String>,
    pub(super) lost_partitions: u64,
}

pub(super) struct Side {
    pub(super) role: Role,
    nodes: Vec<MultiplexedConnection>,
    layout: Layout,
    /// `None` if the connections may have different databases.
    selected: Option<u32>,
    /// All databases of the server, or the only one that is migrated.
    pub(super) databases: Vec<u32>,
    pub(super) abilities: Abilities,
    pub(super) clock: ClockOffset,
    pub(super) is_mizuya: bool,
    changes: Arc<Mutex<Changes>>,
    /// The server's counts of `SWAPDB` and of all commands, at the last call of [`Self::notice_swaps`].
    calls: Option<(u64, u64)>,
}

impl Side {
    /// Connects to each primary, and collects the changes of the keys with the `tracked` prefix.
    ///
    /// Values are read on the connection that tracks: it bypasses a node's near cache, and a read fails if
    /// invalidations were lost with the connection.
    pub(super) async fn open(server: &Server, role: Role, scope: &Scope, tracked: Option<&str>) -> Result<Self> {
        let changes = Arc::new(Mutex::new(Changes::default()));
        let mut config = connection_config();
        let mut protocol = ProtocolVersion::RESP2;
        if tracked.is_some() {
            let changes = changes.clone();
            protocol = ProtocolVersion::RESP3;
            config = config.set_push_sender(move |push: PushInfo| {
                changes.lock().unwrap_or_else(PoisonError::into_inner).receive(&push, Instant::now());
                Ok::<(), Infallible>(())
            });
        }
        let connect = async |primary| server.connect(role, primary, protocol, config.clone()).await.context(role);
        let mut side = Self {
            role,
            nodes: vec![connect(None).await?],
            layout: Layout::default(),
            selected: Some(0),
            databases: Vec::new(),
            abilities: Abilities::default(),
            clock: ClockOffset::default(),
            is_mizuya: server.cache().is_some(),
            changes,
            calls: None,
        };
        // Each node of Mizuya serves all keys, even if it describes itself as a cluster.
        let identity = [cmd("INFO").arg("server").clone(), cmd("COMMAND").arg("INFO").arg("INVALIDATEPREFIX").clone()];
        let identity = side.call_node(0, identity.into()).await?;
        let statistics = ["commandstats", "stats"].map(|section| cmd("INFO").arg(section).clone());
        side.abilities.info = replies::errors(&side.call_node(0, statistics.into()).await?).next().is_none();
        side.is_mizuya |= info_field(&identity[0], "mizuya_version").is_some()
            || matches!(identity[1].as_sequence(), Some([Value::Array(_)]));
        let layout = side.current_layout().await?;
        if !layout.primaries.is_empty() {
            side.nodes = try_join_all(layout.primaries.iter().map(|primary| connect(Some(primary)))).await?;
        }
        side.layout = layout;
        // Fails early if the command is forbidden.
        side.moving_slot().await?;
        side.databases = match scope.only {
            Some(only) => vec![scope.number_in(role, only.source)],
            None => (0..side.count_databases().await?).collect(),
        };
        side.select(side.databases[0]).await?;
        side.check_access(scope).await?;
        side.probe_commands(&scope.probe_key()).await?;
        side.clock = side.measure_clock().await?;
        side.notice_swaps().await?;
        if let Some(prefix) = tracked {
            side.track(prefix).await.context(NoTracking)?;
        }
        Ok(side)
    }

    /// Like [`Self::open`], but also accepts a server that can't report its changes.
    pub(super) async fn open_any(server: &Server, role: Role, scope: &Scope, tracked: Option<&str>) -> Result<Self> {
        match Self::open(server, role, scope, tracked).await {
            Err(error) if error.is::<NoTracking>() => Self::open(server, role, scope, None).await,
            opened => opened,
        }
    }

    pub(super) fn changes(&self) -> MutexGuard<'_, Changes> {
        self.changes.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Says why keys can change unnoticed, so that only a comparison after the last write counts.
    pub(super) fn blind_spot(&self) -> Option<String> {
        if !self.abilities.tracking {
            return Some(format!("{} lacks or forbids CLIENT TRACKING", self.role));
        }
        let hides_swaps = !self.is_mizuya && !self.abilities.info;
        hides_swaps.then(|| format!("{} forbids INFO, without which a SWAPDB goes unnoticed", self.role))
    }

    async fn current_layout(&mut self) -> Result<Layout> {
        if self.is_mizuya {
            return Ok(Layout::default());
        }
        let role = self.role;
        let field = match self.call_node(0, vec![cmd("HELLO")]).await?.remove(0) {
            // Before Redis 6.2, only `INFO` has these fields.
            Value::ServerError(_) => {
                let info: Value = self.ask(0, cmd("INFO")).await?;
                ["redis_mode", "role"].map(|name| info_field(&info, name))
            }
            hello => {
                let hello: HashMap<String, Value> = from_redis_value(hello)?;
                ["mode", "role"].map(|name| from_redis_value(hello.get(name)?.clone()).ok())
            }
        };
        match field.each_ref().map(Option::as_deref) {
            [Some("cluster"), _] => {
                let slots = self.ask(0, cmd("CLUSTER").arg("SLOTS").clone()).await?;
                Layout::parse(&slots).with_context(|| format!("{role} is an incomplete Redis Cluster"))
            }
            [Some("sentinel"), _] => bail!("{role} is a sentinel: use the address of the primary"),
            [_, Some("replica" | "slave")] => bail!("{role} is a replica: use the address of the primary"),
            _ => Ok(Layout::default()),
        }
    }

    /// Fails if a primary was demoted, if slots have moved, or if the user may not read all keys of the scope. A cache
    /// would leave those keys out of its scans and invalidations.
    pub(super) async fn check_access(&mut self, scope: &Scope) -> Result<()> {
        let role = self.role;
        ensure!(self.current_layout().await? == self.layout, "the slots of {role} have moved");
        let key = scope.probe_key();
        // A pattern that ends with `*` and matches the bare prefix matches every key with it, unlike `[^C]*`. Redis
        // hides no keys, and its `%R~*` doesn't match the empty one.
        let probe = cmd("EXISTS").arg(&key).arg(self.is_mizuya.then_some(&scope.prefix)).clone();
        let readable = self.call_node(self.layout.node_of(&key), vec![probe]).await?;
        if let Some(error) = replies::errors(&readable).next().map(replies::error_text) {
            bail!("the user of {role} must be allowed to read all keys, or those of --prefix: {error}");
        }
        Ok(())
    }

    /// Returns a slot that is being moved. Some of its keys are then on a primary that `CLUSTER SLOTS` doesn't name for
    /// it, or not at all. Only the two primaries concerned know of the move.
    pub(super) async fn moving_slot(&mut self) -> Result<Option<u16>> {
        for node in 0..self.layout.primaries.len() {
            let nodes: String = self.ask(node, cmd("CLUSTER").arg("NODES").clone()).await?;
            // Such as `[3300->-ID]`.
            let mut moves = nodes.split_whitespace().filter_map(|word| word.strip_prefix('[')?.split_once('-'));
            if let Some(slot) = moves.find_map(|(slot, _)| slot.parse().ok()) {
                return Ok(Some(slot));
            }
        }
        Ok(None)
    }

    /// Searches with `SELECT`, which unlike `CONFIG` needs no admin permissions.
    async fn count_databases(&mut self) -> Result<u32> {
        let advice = format!("cannot migrate all databases of {}; choose one with --database", self.role);
        let mut existing = 0;
        let mut missing = MAX_DATABASES + 1;
        while existing + 1 < missing {
            let middle = existing.midpoint(missing);
            match self.call_node(0, vec![cmd("SELECT").arg(middle).clone()]).await?.remove(0) {
                Value::ServerError(error) if error.code() == "ERR" => missing = middle,
                Value::ServerError(error) => bail!("{advice}: {}", replies::error_text(&error)),
                _ => {
                    existing = middle;
                    self.selected = None;
                }
            }
        }
        ensure!(missing <= MAX_DATABASES, "{advice}: it has more than {MAX_DATABASES}");
        Ok(missing)
    }

    async fn probe_commands(&mut self, key: &[u8]) -> Result<()> {
        let commands = vec![
            cmd("PEXPIRETIME").arg(key).clone(),
            cmd("MEMORY").arg("USAGE").arg(key).clone(),
            cmd("HPEXPIRETIME").arg(key).arg("FIELDS").arg(1).arg("field").clone(),
            cmd("MEMORY").arg("USAGE").arg(key).arg("PLAIN").clone(),
        ];
        let replies = self.call_node(self.layout.node_of(key), commands).await?;
        let error = |index: usize| replies::errors(&replies[index..=index]).next();
        self.abilities.absolute_deadlines = error(0).is_none();
        self.abilities.memory_usage = error(1).is_none();
        self.abilities.plain_usage = error(3).is_none();
        // If the command is only forbidden, hashes are reported instead of being copied without their fields' TTLs.
        self.abilities.field_deadlines = error(2).is_none_or(|error| error.code() == "NOPERM");
        Ok(())
    }

    /// Uses the sample with the shortest round trip.
    async fn measure_clock(&mut self) -> Result<ClockOffset> {
        let mut offsets = BTreeMap::new();
        for _ in 0..CLOCK_SAMPLES {
            let sent = now().0;
            let (seconds, micros): (i64, i64) = self.ask(0, cmd("TIME")).await?;
            let round_trip = now().0 - sent;
            offsets.insert(round_trip, seconds.saturating_mul(1000) + micros / 1000 - (sent + round_trip / 2));
        }
        let best =
            offsets.pop_first().filter(|(round_trip, offset)| offset.abs() > round_trip / 2 + CLOCK_NOISE_MILLIS);
        Ok(ClockOffset(best.map_or(0, |(_, offset)| offset)))
    }

    /// Returns the length above which an argument makes the server close the connection.
    pub(super) async fn max_argument_bytes(&mut self, server: &Server) -> Result<u64> {
        if let Some(cache) = server.cache() {
            return Ok(max_value_bytes(cache.stats(&cache.ready_pod().await?).await?.totals.max_bytes));
        }
        let setting = vec![cmd("CONFIG").arg("GET").arg("proto-max-bulk-len").clone()];
        let setting = from_redis_value::<HashMap<String, u64>>(self.call_node(0, setting).await?.remove(0));
        Ok(setting.ok().and_then(|setting| setting.into_values().next()).unwrap_or(DEFAULT_MAX_ARGUMENT_BYTES))
    }

    /// Makes each primary push the names of the keys that others change. A cache would report a batch of this
    /// connection's own writes as a change of all keys.
    async fn track(&mut self, prefix: &str) -> Result<()> {
        let mut command = cmd("CLIENT");
        command.arg(&["TRACKING", "ON", "BCAST", "NOLOOP"]).arg((!prefix.is_empty()).then_some(("PREFIX", prefix)));
        for node in 0..self.nodes.len() {
            self.ask::<()>(node, command.clone()).await?;
        }
        self.abilities.tracking = true;
        Ok(())
    }

    pub(super) fn node_count(&self) -> usize {
        self.nodes.len()
    }

    /// Waits for the reply, because after a failed `SELECT` pipelined commands would run in another database.
    pub(super) async fn select(&mut self, database: u32) -> Result<()> {
        if self.selected != Some(database) {
            self.selected = None;
            for node in 0..self.nodes.len() {
                self.ask::<()>(node, cmd("SELECT").arg(database).clone()).await?;
            }
            self.selected = Some(database);
        }
        Ok(())
    }

    /// Counts the keys of each database that has any.
    pub(super) async fn sizes(&mut self) -> Result<BTreeMap<u32, u64>> {
        let databases = self.databases.clone();
        let mut commands = Vec::new();
        if let [only] = databases[..] {
            self.select(only).await?;
            commands.push(cmd("DBSIZE"));
        } else {
            self.selected = None;
            commands.extend(databases.iter().flat_map(|number| [cmd("SELECT").arg(number).clone(), cmd("DBSIZE")]));
        }
        let mut sizes = BTreeMap::new();
        for node in 0..self.nodes.len() {
            let replies = self.call_node(node, commands.clone()).await?;
            if let Some(error) = replies::errors(&replies).next() {
                bail!("{} refuses to count its keys: {}", self.role, replies::error_text(error));
            }
            let counts =
                replies.iter().filter_map(|reply| if let Value::Int(keys) = reply { Some(*keys) } else { None });
            for (database, keys) in databases.iter().zip(counts).filter(|(_, keys)| *keys > 0) {
                *sizes.entry(*database).or_default() += keys as u64;
            }
        }
        Ok(sizes)
    }

    pub(super) async fn continuity(&mut self) -> Result<Continuity> {
        ensure!(!self.is_mizuya || self.abilities.info, "give the source's user `+info`, which shows lost partitions");
        let lost_partitions = if self.is_mizuya { self.counter("stats", "mizuya_lost_partitions").await? } else { 0 };
        let mut promoted = self.info("replication").await?;
        promoted.retain(|info| info_field(info, "master_replid2").is_some_and(|id| id.contains(|digit| digit != '0')));
        let promotions = promoted.iter().filter_map(|info| info_field(info, "master_replid")).collect();
        let run_ids = self.info("server").await?.iter().filter_map(|info| info_field(info, "run_id")).collect();
        Ok(Continuity { run_ids, promotions, lost_partitions })
    }

    /// Returns the next cursor and one page of keys. A target's page includes stale values, which `GET` would return.
    pub(super) async fn scan(&mut self, node: usize, cursor: &str, prefix: &str) -> Result<(String, Vec<Vec<u8>>)> {
        let mut command = replies::scan(cursor, prefix);
        if self.is_mizuya && self.role == Role::Target {
            command.arg("WITHSTALE");
        }
        self.ask(node, command).await
    }

    /// Marks the changes as incomplete after a `SWAPDB`, for which Redis sends no invalidation.
    pub(super) async fn notice_swaps(&mut self) -> Result<()> {
        if !self.is_mizuya {
            let swaps = self.counter("commandstats", "cmdstat_swapdb").await?;
            let all = self.counter("stats", "total_commands_processed").await?;
            // After `CONFIG RESETSTAT`, the former count says nothing.
            let is_missed = self.calls.replace((swaps, all)).is_some_and(|before| swaps != before.0 || all < before.1);
            self.changes().is_incomplete |= is_missed;
        }
        Ok(())
    }

    pub(super) async fn evictions(&mut self) -> Result<u64> {
        self.counter("stats", "evicted_keys").await
    }

    /// Sums the first number of a field of `INFO` over the nodes. Returns 0 if `INFO` is forbidden.
    async fn counter(&mut self, section: &str, name: &str) -> Result<u64> {
        let fields = self.info(section).await?.into_iter().filter_map(|info| info_field(&info, name));
        Ok(fields.filter_map(|field| field.split([',', '=']).find_map(|part| part.parse::<u64>().ok())).sum())
    }

    /// Returns a section of `INFO` from each node, or nothing if `INFO` is forbidden.
    async fn info(&mut self, section: &str) -> Result<Vec<Value>> {
        let mut replies = Vec::new();
        for node in (0..self.nodes.len()).take(if self.abilities.info { usize::MAX } else { 0 }) {
            replies.extend(self.call_node(node, vec![cmd("INFO").arg(section).clone()]).await?);
        }
        Ok(replies)
    }

    /// Returns the replies to each request, including errors that concern only its key.
    pub(super) async fn call(&mut self, requests: Vec<Request<'_>>) -> Result<Vec<Vec<Value>>> {
        let mut commands = vec![Vec::new(); self.nodes.len()];
        let mut places = Vec::new();
        for request in requests {
            let node = self.layout.node_of(request.key);
            places.push((node, request.commands.len()));
            commands[node].extend(request.commands);
        }
        let calls = self.nodes.iter_mut().zip(commands).map(|(node, commands)| send(node, commands));
        let mut replies: Vec<_> =
            try_join_all(calls).await.context(self.role)?.into_iter().map(Vec::into_iter).collect();
        Ok(places.into_iter().map(|(node, count)| replies[node].by_ref().take(count).collect()).collect())
    }

    /// Sends one command. An error reply is returned as `Err`.
    pub(super) async fn ask<T: FromRedisValue>(&mut self, node: usize, command: Cmd) -> Result<T> {
        let name = arguments(&command).next().unwrap_or_default().escape_ascii().to_string();
        match self.call_node(node, vec![command]).await?.remove(0) {
            Value::ServerError(error) => bail!("{} refuses {name}: {}", self.role, replies::error_text(&error)),
            reply => from_redis_value(reply).with_context(|| format!("{} gives a strange reply to {name}", self.role)),
        }
    }

    async fn call_node(&mut self, node: usize, commands: Vec<Cmd>) -> Result<Vec<Value>> {
        send(&mut self.nodes[node], commands).await.context(self.role)
    }
}

/// Returns one reply for each command. Fails on the errors that don't concern a single key.
async fn send(connection: &mut MultiplexedConnection, commands: Vec<Cmd>) -> Result<Vec<Value>> {
    let mut all = Vec::with_capacity(commands.len());
    let mut commands = commands.into_iter().peekable();
    while commands.peek().is_some() {
        let mut pipeline = redis::pipe();
        pipeline.ignore_errors();
        let mut bytes = 0;
        while let Some(command) = commands.next_if(|_| bytes < PIPELINE_BYTES && pipeline.len() < PIPELINE_COMMANDS) {
            bytes += arguments(&command).map(<[u8]>::len).sum::<usize>();
            pipeline.add_command(command);
        }
        let received = connection.send_packed_commands(&pipeline, 0, pipeline.len()).await?;
        ensure!(received.len() == pipeline.len(), "replies are missing");
        for error in replies::errors(&received) {
            if replies::is_transient(error) {
                return Err(Unavailable(replies::error_text(error)).into());
            }
            if ["MOVED", "ASK", "CLUSTERDOWN", "READONLY", "NOAUTH"].contains(&error.code()) {
                return Err(anyhow!(replies::error_text(error)));
            }
        }
        all.extend(received);
    }
    Ok(all)
}

pub(super) fn arguments(command: &Cmd) -> impl Iterator<Item = &[u8]> {
    command.args_iter().filter_map(|argument| if let Arg::Simple(bytes) = argument { Some(bytes) } else { None })
}

fn info_field(info: &Value, name: &str) -> Option<String> {
    let info: String = redis::from_redis_value_ref(info).ok()?;
    info.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':')).map(str::to_owned)
}

pub(super) fn now() -> UnixMillis {
    UnixMillis(SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as i64)
}
