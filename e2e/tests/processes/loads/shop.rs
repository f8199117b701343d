//! A database with users, and caches that load them as `user:{id}`.

use super::relay::Relay;
use crate::program::Program;
use anyhow::{Context, Result, bail, ensure};
use mizuya_e2e::load::connection::{Connection, Reply};
use mizuya_e2e::testbed::program::built_node;
use mizuya_e2e::testbed::{Postgres, Wait};
use serde_json::{Value, json};
use std::fs;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicU8, Ordering};
use std::time::Duration;
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_postgres::Client;

pub(super) const LIMIT: Duration = Duration::from_mins(1);
/// The number of users. Their ids begin at 1.
pub(super) const USERS: usize = 5000;
const MAX_NODES: usize = 6;

pub(super) struct Shop {
    pub(super) database: Postgres,
    /// A session of the tables' owner.
    pub(super) owner: Client,
    /// Between the nodes and the database.
    pub(super) relay: Relay,
    /// Has the folders `stream` and `reader` with the two Secrets.
    folder: TempDir,
}

fn write_secret(folder: &Path, secret: &Value) -> Result<()> {
    fs::create_dir(folder)?;
    for (name, content) in secret.as_object().context("a Secret is an object")? {
        fs::write(folder.join(name), content.as_str().unwrap_or_default())?;
    }
    Ok(())
}

impl Shop {
    pub(super) async fn open() -> Result<Self> {
        let database = Postgres::start().await?;
        let stream = database.admit_pods(Ipv4Addr::LOCALHOST.into()).await?;
        let reader = database.admit_reader(&stream).await?;
        let relay = Relay::start(database.port).await?;
        let reader = reader.to_string().replace(&format!(":{}/", database.port), &format!(":{}/", relay.port));
        let folder = tempfile::tempdir()?;
        write_secret(&folder.path().join("stream"), &stream)?;
        write_secret(&folder.path().join("reader"), &serde_json::from_str(&reader)?)?;
        let owner = database.connect().await?;
        let create = format!(
            "CREATE TABLE users (id int PRIMARY KEY, version bigint NOT NULL DEFAULT 1, bio text, password text DEFAULT 'secret');
             INSERT INTO users (id) SELECT generate_series(1, {USERS});
             ANALYZE users;
             CREATE PUBLICATION mizuya_shop FOR ALL TABLES WITH (publish_via_partition_root = true)"
        );
        owner.batch_execute(&create).await?;
        Ok(Self { database, owner, relay, folder })
    }

    /// Replaces the nodes' Secret with that of another shop.
    pub(super) fn switch_reader_to(&self, other: &Self) -> Result<()> {
        for file in ["reader/ca.crt", "reader/uri"] {
            fs::copy(other.folder.path().join(file), self.folder.path().join(file))?;
        }
        Ok(())
    }

    pub(super) async fn sql(&self, statements: &str) -> Result<()> {
        Ok(self.owner.batch_execute(statements).await?)
    }

    /// Returns how many queries for rows the database has run since [`Shop::reset_queries`], and how many rows they
    /// have returned.
    pub(super) async fn queries(&self) -> Result<Queries> {
        let sums = "SELECT coalesce(sum(calls), 0)::bigint, coalesce(sum(rows), 0)::bigint FROM pg_stat_statements
                    WHERE query LIKE 'SELECT pg_is_in_recovery(), found%'";
        let row = self.owner.query_one(sums, &[]).await?;
        Ok(Queries { count: row.get(0), rows: row.get(1) })
    }

    pub(super) async fn wait_for_queries(&self, count: i64) -> Result<()> {
        let has_run = async || Ok((self.queries().await?.count >= count).then_some(()));
        Wait::new("a query for rows", LIMIT).by_polling(has_run).await
    }

    pub(super) async fn reset_queries(&self) -> Result<()> {
        self.sql("SELECT pg_stat_statements_reset()").await
    }

    /// Starts nodes that load users. `changes` are merged into their settings. Returns when each node has probed the
    /// database.
    pub(super) async fn cache(&self, nodes: usize, changes: Value) -> Result<Cache> {
        let mut cache = self.stopped_cache(changes)?;
        self.reset_queries().await?;
        cache.grow_to(nodes).await?;
        self.wait_for_queries((nodes * cache.rows().len()) as i64).await?;
        self.reset_queries().await?;
        Ok(cache)
    }

    pub(super) fn stopped_cache(&self, changes: Value) -> Result<Cache> {
        static NUMBER: AtomicU8 = AtomicU8::new(1);
        let number = NUMBER.fetch_add(1, Ordering::Relaxed);
        let process = (std::process::id() % 250) as u8;
        let address = |node: usize| IpAddr::from(Ipv4Addr::new(127, 100 + number, process, node as u8 + 1));
        let addresses: Vec<IpAddr> = (0..MAX_NODES).map(address).collect();
        let folder = tempfile::tempdir()?;
        let mut init = Command::new(built_node()?);
        init.arg("init-secrets").args(addresses.iter().map(|address| format!("--name={address}"))).arg(folder.path());
        ensure!(init.output()?.status.success(), "can't create certificates");
        // On a busy machine, the long timeouts of `wan` keep the nodes from declaring each other failed.
        let mut settings = json!({
            "environment": "wan",
            "replica_count": 2, "partitions": 32, "max_memory": "64Mi", "security": { "dir": folder.path() },
            "loads": { "database_dir": self.folder.path().join("reader"), "public": true, "rows": [users("user:{id}")] },
        });
        merge(&mut settings, changes);
        Ok(Cache { addresses, settings, folder, nodes: Vec::new() })
    }

    /// Starts the change stream reader, and returns when it has invalidated all keys, as it does with a new slot.
    pub(super) async fn follow_changes(&self, cache: &Cache) -> Result<Program> {
        let table = |rows: &Value| json!({ "table": rows["table"], "key": rows["key"], "columns": rows["columns"] });
        let settings = json!({
            "version": 3, "nodes": cache.addresses[0], "peer_port": 3322, "security_dir": cache.folder.path(),
            "database_dir": self.folder.path().join("stream"), "slot": "mizuya_shop", "tables": [],
            "loads": cache.rows().iter().map(table).collect::<Vec<_>>(), "marks": !cache.settings["loads"]["max_age"].is_null(),
        });
        let file = cache.folder.path().join("invalidation.yaml");
        fs::write(&file, settings.to_string())?;
        let http = SocketAddr::new(cache.addresses[0], 8081).to_string();
        let program = Program::start(&["invalidate", "--config", &file.to_string_lossy(), "--http-addr", &http])?;
        let streams =
            async || Ok(self.owner.query_opt("SELECT FROM pg_stat_replication WHERE state = 'streaming'", &[]).await?);
        Wait::new("a reader of the changes", LIMIT).by_polling(streams).await?;
        Ok(program)
    }
}

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Queries {
    pub(super) count: i64,
    /// Includes one placeholder row for each query without a match.
    pub(super) rows: i64,
}

/// An entry of `loads.rows`.
pub(super) fn users(key: &str) -> Value {
    json!({ "key": key, "table": "public.users", "columns": ["id", "version", "bio"], "ttl": "1h" })
}

/// The value of a user without a biography.
pub(super) fn user(id: usize, version: usize) -> Reply {
    Reply::BulkString(format!(r#"{{"id":{id},"version":{version},"bio":null}}"#).into())
}

fn merge(target: &mut Value, changes: Value) {
    match changes {
        Value::Object(fields) => fields.into_iter().for_each(|(name, value)| merge(&mut target[name], value)),
        other => *target = other,
    }
}

pub(super) struct Cache {
    addresses: Vec<IpAddr>,
    settings: Value,
    pub(super) folder: TempDir,
    pub(super) nodes: Vec<Program>,
}

impl Cache {
    fn rows(&self) -> &[Value] {
        self.settings["loads"]["rows"].as_array().map_or(&[], Vec::as_slice)
    }

    pub(super) fn address(&self, node: usize) -> SocketAddr {
        SocketAddr::new(self.addresses[node], 3320)
    }

    pub(super) async fn connect(&self, node: usize) -> Result<Connection> {
        Wait::new("a connection", LIMIT).by_polling(async || Ok(Connection::open(self.address(node)).await.ok())).await
    }

    /// Changes the settings files of the running nodes.
    pub(super) fn configure(&mut self, changes: Value) -> Result<()> {
        merge(&mut self.settings, changes);
        (0..self.nodes.len()).try_for_each(|node| self.write_settings(node, self.nodes.len()).map(drop))
    }

    fn write_settings(&self, node: usize, members: usize) -> Result<String> {
        let name = self.addresses[node];
        let peers: Vec<String> = self.addresses[..members].iter().map(|peer| format!("{peer}:3322")).collect();
        let mut settings = self.settings.clone();
        let own = json!({ "name": name, "bind_addr": self.address(node), "http_addr": format!("{name}:8080"), "peers": peers });
        merge(&mut settings, own);
        let file = self.folder.path().join(format!("{node}.yaml"));
        // Every JSON is YAML.
        fs::write(&file, settings.to_string())?;
        Ok(file.to_string_lossy().into_owned())
    }

    /// Returns when all nodes are ready and no partition moves.
    pub(super) async fn grow_to(&mut self, members: usize) -> Result<()> {
        for node in self.nodes.len()..members {
            self.nodes.push(Program::start(&["--config", &self.write_settings(node, members)?])?);
        }
        for node in 0..members {
            let is_settled = async || {
                let Ok(stats) = self.stats(node).await else { return Ok(None) };
                let has_all = stats["members"].as_array().is_some_and(|known| known.len() == members);
                Ok((has_all && stats["ready"] == true && stats["partitionsMoving"] == 0).then_some(()))
            };
            Wait::new("the nodes", LIMIT).by_polling(is_settled).await?;
        }
        Ok(())
    }

    async fn page(&self, node: usize, path: &str) -> Result<String> {
        let mut stream = TcpStream::connect((self.addresses[node], 8080)).await?;
        stream.write_all(format!("GET {path} HTTP/1.0\r\n\r\n").as_bytes()).await?;
        let mut response = String::new();
        stream.read_to_string(&mut response).await?;
        Ok(response.split_once("\r\n\r\n").context("the response has no body")?.1.to_owned())
    }

    async fn stats(&self, node: usize) -> Result<Value> {
        Ok(serde_json::from_str(&self.page(node, "/_stats").await?)?)
    }

    /// Returns the sum over all nodes.
    pub(super) async fn metric(&self, name: &str) -> Result<u64> {
        let mut sum = 0;
        for node in 0..self.nodes.len() {
            let text = self.page(node, "/metrics").await?;
            let value = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
            sum += value.with_context(|| format!("there is no metric {name}"))?.parse::<u64>()?;
        }
        Ok(sum)
    }

    pub(super) async fn wait_for_metric(&self, name: &str, is_reached: impl Fn(u64) -> bool) -> Result<()> {
        Wait::new(name, LIMIT).by_polling(async || Ok(is_reached(self.metric(name).await?).then_some(()))).await
    }

    /// Waits until the first node's problems, as JSON, pass this check.
    pub(super) async fn wait_for_problems(&self, check: impl Fn(&str) -> bool) -> Result<()> {
        let passes = async || Ok(check(&self.stats(0).await?["problems"].to_string()).then_some(()));
        let result = Wait::new("the problems", LIMIT).by_polling(passes).await;
        result.context(self.stats(0).await?["problems"].to_string())
    }
}

/// Sends a command whose arguments are separated by spaces, and returns its reply. An error reply is `Ok` too.
pub(super) async fn send(connection: &mut Connection, line: &str) -> Result<Reply> {
    let mut received = None;
    connection.exchange(&[line.split(' ').map(str::to_owned).collect()], |_, reply| received = Some(reply)).await?;
    received.context("there is no reply")
}

/// Fails unless the reply is an error that contains `code`.
pub(super) async fn refusal(connection: &mut Connection, line: &str, code: &str) -> Result<String> {
    match send(connection, line).await? {
        Reply::Error(text) if text.contains(code) => Ok(text.to_string()),
        other => bail!("'{line}' answered {other:?} instead of {code}"),
    }
}

pub(super) async fn wait_for_reply(connection: &mut Connection, line: &str, expected: &Reply) -> Result<()> {
    let matches = async || Ok((send(connection, line).await? == *expected).then_some(()));
    Wait::new(&format!("'{line}' to answer {expected:?}"), LIMIT).by_polling(matches).await
}

/// `MGET` or `PREFETCH` of these users.
pub(super) fn of_users(command: &str, ids: impl Iterator<Item = usize>) -> String {
    std::iter::once(command.to_owned()).chain(ids.map(|id| format!("user:{id}"))).collect::<Vec<_>>().join(" ")
}
