//! A database with users, and caches that load them as `user:{id}`.

use super::relay::Relay;
use anyhow::{Context, Result, bail};
use mizuya_e2e::{
    load::connection::{Connection, Reply},
    testbed::Postgres,
};
use mizuya_settings::Settings;
use mizuya_testkit::{Cluster, Process, try_wait_until, wait_until_async};
use serde_json::{Value, json};
use std::{
    fs,
    net::{Ipv4Addr, SocketAddr},
    path::Path,
};
use tempfile::TempDir;
use tokio_postgres::Client;

/// The number of users. Their ids begin at 1.
pub(super) const USERS: usize = 5000;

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

    /// Changes the port in the nodes' Secret.
    pub(super) fn point_reader_at(&self, port: u16) -> Result<()> {
        let file = self.folder.path().join("reader/uri");
        let mut uri = url::Url::parse(&fs::read_to_string(&file)?)?;
        uri.set_port(Some(port)).ok().context("the URI has a host")?;
        Ok(fs::write(file, uri.as_str())?)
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
        try_wait_until(&format!("{count} queries have run"), || self.queries(), |queries| queries.count >= count)
            .await
            .map(drop)
    }

    pub(super) async fn reset_queries(&self) -> Result<()> {
        self.sql("SELECT pg_stat_statements_reset()").await
    }

    /// Starts nodes that load users. `changes` are merged into their settings. Returns when each node has probed the
    /// database.
    pub(super) async fn cache(&self, nodes: usize, changes: Value) -> Result<Cache> {
        let mut cache = self.stopped_cache(nodes, changes);
        self.reset_queries().await?;
        cache.grow_to(nodes);
        self.wait_for_queries((nodes * cache.rows().len()) as i64).await?;
        self.reset_queries().await?;
        Ok(cache)
    }

    pub(super) fn stopped_cache(&self, nodes: usize, changes: Value) -> Cache {
        let mut cache = Cache { cluster: Cluster::new(nodes as u8) };
        let loads =
            json!({ "database_dir": self.folder.path().join("reader"), "public": true, "rows": [users("user:{id}")] });
        cache.configure(json!({ "loads": loads }));
        cache.configure(changes);
        cache
    }

    /// Starts the change stream reader, and returns when it has invalidated all keys, as it does with a new slot.
    pub(super) async fn follow_changes(&self, cache: &Cache) -> Result<Process> {
        let table = |rows: &Value| json!({ "table": rows["table"], "key": rows["key"], "columns": rows["columns"] });
        let settings = json!({
            "version": 4, "nodes": cache.cluster.ip(1), "peer_port": 3322, "security_dir": cache.cluster.folder(),
            "database_dir": self.folder.path().join("stream"), "tables": [],
            "publication": "mizuya_shop", "slot": "mizuya_shop",
            "loads": cache.rows().iter().map(table).collect::<Vec<_>>(), "marks": !cache.loads()["max_age"].is_null(),
        });
        let program = cache.cluster.start_invalidation(&settings.to_string());
        let streams = || self.owner.query_opt("SELECT FROM pg_stat_replication WHERE state = 'streaming'", &[]);
        try_wait_until("the changes are read", streams, Option::is_some).await?;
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

/// Nodes are indexed from 0.
pub(super) struct Cache {
    pub(super) cluster: Cluster,
}

impl Cache {
    fn loads(&self) -> Value {
        json!(self.cluster.settings_of(1).loads)
    }

    fn rows(&self) -> Vec<Value> {
        self.loads()["rows"].as_array().cloned().unwrap_or_default()
    }

    pub(super) fn address(&self, node: usize) -> SocketAddr {
        self.cluster.client_address(node as u8 + 1)
    }

    pub(super) async fn connect(&self, node: usize) -> Result<Connection> {
        Connection::open(self.address(node)).await
    }

    /// Merges `changes` into the settings of all nodes.
    pub(super) fn configure(&mut self, changes: Value) {
        self.cluster.configure(move |settings| {
            let mut merged = json!(settings);
            merge(&mut merged, changes.clone());
            // Every JSON is YAML.
            Settings::load(&merged.to_string()).unwrap_or_else(|error| panic!("{error}")).settings
        });
    }

    /// Starts the missing nodes, and waits until all have settled.
    pub(super) fn grow_to(&mut self, members: usize) {
        (self.cluster.running().count()..members).for_each(|node| self.cluster.start(node as u8 + 1));
        self.cluster.settled();
    }

    /// Waits until the sum over all nodes satisfies `is_reached`.
    pub(super) async fn wait_for_metric(&self, name: &str, is_reached: impl Fn(u64) -> bool) {
        wait_until_async(&format!("{name} is as expected"), async || self.cluster.total(name), |sum| is_reached(*sum))
            .await;
    }

    /// Waits until the first node's problems, as JSON, pass this check.
    pub(super) fn wait_for_problems(&self, check: impl Fn(&str) -> bool) {
        self.cluster.until(1, "the expected problems", |status| check(&json!(status.problems).to_string()));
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
    let what = format!("'{line}' answers {expected:?}");
    try_wait_until(&what, async || send(connection, line).await, |reply| reply == expected).await.map(drop)
}

/// `MGET` or `PREFETCH` of these users.
pub(super) fn of_users(command: &str, ids: impl Iterator<Item = usize>) -> String {
    std::iter::once(command.to_owned()).chain(ids.map(|id| format!("user:{id}"))).collect::<Vec<_>>().join(" ")
}
