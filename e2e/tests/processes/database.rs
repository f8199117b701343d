//! A node, the change stream of a real PostgreSQL, and clients that refill a key as soon as it is invalidated: the old
//! row must never stay cached (rule R6, visible commits). Uses the programs in the target folder.

mod freshness;
mod harm;
mod logins;
mod random;
mod setup;

use anyhow::{Context, Result, bail, ensure};
use futures::future::try_join;
use mizuya_e2e::{
    load::connection::{Connection, Reply},
    testbed::{Postgres, Standby},
};
use mizuya_settings::{Loads, Settings};
use mizuya_testkit::{Cluster, Process, TIMEOUT, try_wait_until, wait_until, wait_until_async};
use mizuya_wire::Reason;
use serde_json::{Value, json};
use std::{fs, time::Duration};
use tokio::time::timeout;
use tokio_postgres::Client;

/// Name of the publication.
const NAME: &str = "mizuya_shop";
/// Name of the stream, and prefix of its slot.
const SLOT: &str = "mizuya_shop_0123abcd";
const ROWS: i64 = 3000;
/// The row that is changed last.
const MARKER: i64 = ROWS;

/// The change stream's lag, compared with `maxAge`.
#[derive(Clone, Copy, Debug)]
enum StreamAge {
    Current,
    TooOld,
}

/// A shop whose products are cached, each as its version.
struct Shop {
    database: Postgres,
    /// The application's database session.
    client: Client,
    cache: Connection,
    /// The change stream reader.
    stream: Option<Process>,
    cluster: Cluster,
    /// The node's `loads` setting, or null.
    loads: Value,
    /// The reader's `tables` setting.
    tables: Vec<Value>,
    /// The role as which the node loads rows.
    loader_role: &'static str,
}

impl Shop {
    /// Opens a shop with a running change stream.
    async fn open() -> Result<Self> {
        let mut shop = Self::without_reader().await?;
        shop.read_changes().await?;
        Ok(shop)
    }

    async fn without_reader() -> Result<Self> {
        Self::with_loads(Value::Null).await
    }

    /// Opens a shop whose change stream is not running yet.
    async fn with_loads(mut loads: Value) -> Result<Self> {
        let cluster = Cluster::new(1);
        if !loads.is_null() {
            loads["database_dir"] = json!(cluster.folder());
        }
        let parsed: Option<Loads> = serde_json::from_value(loads.clone())?;
        let cluster = cluster.with(move |settings| Settings { loads: parsed.clone(), ..settings }).started();
        let cache = Connection::open(cluster.client_address(1)).await?;
        let database = Postgres::start().await?;
        let client = database.connect().await?;
        for setting in ["wal_level = logical", "max_slot_wal_keep_size = '1GB'", "max_prepared_transactions = 5"] {
            client.batch_execute(&format!("ALTER SYSTEM SET {setting}")).await?;
        }
        database.restart().await?;
        let client = database.connect().await?;
        // The user has the rights that the documentation names, and no others.
        let create = format!(
            "CREATE TABLE products (id bigint PRIMARY KEY, version bigint NOT NULL);
             INSERT INTO products SELECT id, 1 FROM generate_series(0, {MARKER}) AS id;
             CREATE ROLE mizuya LOGIN REPLICATION;
             CREATE PUBLICATION {NAME} FOR TABLE products WITH (publish_via_partition_root = true)"
        );
        client.batch_execute(&create).await?;
        let tables = vec![json!({ "name": "public.products", "keys": ["product:{id}"] })];
        Ok(Self { database, client, cache, stream: None, cluster, loads, tables, loader_role: "mizuya" })
    }

    async fn sql(&self, statements: &str) -> Result<()> {
        Ok(self.client.batch_execute(statements).await?)
    }

    async fn wait_until_gone(&mut self, key: &str) -> Result<()> {
        try_wait_until(&format!("{key} is invalidated"), async || self.cache.get(key).await, Option::is_none)
            .await
            .map(drop)
    }

    fn wait_for_problem(&self, table: &str, words: &str) {
        self.wait_for_reason(Reason::InvalidationStopped, table, words);
    }

    /// Waits until a problem is in the node's status, in the metric of the alert, and in the data of the page and of
    /// `doctor`.
    fn wait_for_reason(&self, reason: Reason, subject: &str, words: &str) {
        let code = reason.as_str();
        self.cluster.until(1, &format!("{subject} has {reason} with '{words}'"), |status| {
            status.problems.iter().any(|it| it.code == code && it.subject == subject && it.message.contains(words))
        });
        let series = format!("mizuya_problems{{code=\"{code}\",subject={}}} 1", json!(subject));
        wait_until(
            &format!("the metrics have {series}"),
            || self.cluster.http(1, "/metrics").1,
            |it| it.contains(&series),
        );
        let on_page = || serde_json::from_str(&self.cluster.http(1, "/_stats").1).unwrap_or_default();
        wait_until(&format!("the page has {reason} of {subject}"), on_page, |stats: &Value| {
            stats["problems"].as_array().into_iter().flatten().any(|it| it["code"] == code && it["subject"] == subject)
        });
    }

    fn start_reader(&mut self) -> Result<()> {
        self.start_reader_with_scheme("postgresql")
    }

    fn start_reader_with_scheme(&mut self, scheme: &str) -> Result<()> {
        self.stream = None;
        let folder = self.cluster.folder();
        let uri = format!("{scheme}://mizuya:secret@127.0.0.1:{}/postgres", self.database.port);
        let secret = folder.join("stream");
        fs::create_dir_all(&secret)?;
        fs::write(secret.join("uri"), &uri)?;
        // The nodes' folder also has their `ca.crt`, which would make TLS the default.
        fs::write(
            folder.join("uri"),
            uri.replace("//mizuya:", &format!("//{}:", self.loader_role)) + "?sslmode=disable",
        )?;
        let loaded = |rows: &Value| json!({ "table": rows["table"], "key": rows["key"], "columns": rows["columns"] });
        let loads: Vec<Value> = self.loads["rows"].as_array().into_iter().flatten().map(loaded).collect();
        // Every JSON is YAML.
        let settings = json!({
            "version": 4, "nodes": self.cluster.ip(1), "peer_port": 3322, "security_dir": folder,
            "database_dir": secret, "publication": NAME, "slot": SLOT, "tables": self.tables,
            "loads": loads, "marks": !self.loads["max_age"].is_null(),
        });
        self.stream = Some(self.cluster.start_invalidation(&settings.to_string()));
        Ok(())
    }

    async fn read_changes(&mut self) -> Result<()> {
        self.start_reader()?;
        self.wait_until_reading(0).await.map(drop)
    }

    /// Waits for a streaming WAL sender whose pid is not `former`, and returns its pid.
    async fn wait_until_reading(&self, former: i32) -> Result<i32> {
        let query = format!(
            "SELECT s.active_pid FROM pg_replication_slots s JOIN pg_stat_replication r ON r.pid = s.active_pid
             WHERE r.state = 'streaming' AND s.active_pid <> {former}"
        );
        let senders = async || self.client.query(&query, &[]).await;
        Ok(try_wait_until("the changes are read", senders, |rows| !rows.is_empty()).await?[0].get(0))
    }

    /// Waits until the reader has acknowledged a new write, and so everything before it.
    async fn wait_until_acknowledged(&self) -> Result<()> {
        let mark = "SELECT pg_logical_emit_message(true, 'test', '')::text";
        let mark: String = self.client.query_one(mark, &[]).await?.get(0);
        let slots =
            format!("SELECT count(*) FROM pg_replication_slots WHERE active AND confirmed_flush_lsn >= '{mark}'");
        self.wait_until_reading(0).await?;
        wait_for_count(&self.client, 1, &slots).await
    }

    async fn set_standbys(&self, names: &str) -> Result<()> {
        self.client.batch_execute(&format!("ALTER SYSTEM SET synchronous_standby_names = '{names}'")).await?;
        self.client.batch_execute("SELECT pg_reload_conf()").await?;
        let is_set = format!("SELECT count(*) WHERE current_setting('synchronous_standby_names') = '{names}'");
        wait_for_count(&self.client, 1, &is_set).await
    }

    /// Waits until a client finds this product invalidated, and fills it again.
    async fn refill(&mut self, product: i64, reader: &Client) -> Result<i64> {
        let refill = refill(&mut self.cache, product, reader);
        timeout(TIMEOUT, refill).await.with_context(|| format!("product {product} has not ended"))?
    }

    /// Changes these products one by one, while a client polls each until it is invalidated. Returns the products whose
    /// old row stays cached.
    async fn change_and_refill(&mut self, products: std::ops::Range<i64>) -> Result<Vec<i64>> {
        let reader = self.database.connect().await?;
        let mut versions = Vec::new();
        for product in products.clone() {
            versions.push(self.refill(product, &reader).await?);
        }
        let Self { client, cache, .. } = self;
        let update = client.prepare("UPDATE products SET version = version + 1 WHERE id = $1").await?;
        for product in products.clone() {
            let changed = async { anyhow::Ok(client.execute(&update, &[&product]).await?) };
            let refilled = async {
                let refilled = timeout(TIMEOUT, refill(cache, product, &reader)).await;
                refilled.with_context(|| format!("product {product} has not ended"))?
            };
            try_join(changed, refilled).await?;
        }
        // Once the marker is invalidated, all earlier changes have been too.
        self.cache.call(&["DEL", &key(MARKER)]).await?;
        self.refill(MARKER, &reader).await?;
        self.client.execute(&update, &[&MARKER]).await?;
        self.refill(MARKER, &reader).await?;
        let mut stale = Vec::new();
        for (product, version) in products.zip(versions) {
            let value = self.cache.get(&key(product)).await?;
            if value.is_some_and(|value| value == version.to_string()) {
                stale.push(product);
            }
        }
        Ok(stale)
    }
}

fn key(product: i64) -> String {
    format!("product:{product}")
}

async fn version(client: &Client, product: i64) -> Result<i64> {
    Ok(client.query_one("SELECT version FROM products WHERE id = $1", &[&product]).await?.get(0))
}

/// Polls a product until it misses, then stores the database's row without a TTL.
async fn refill(cache: &mut Connection, product: i64, reader: &Client) -> Result<i64> {
    let key = key(product);
    loop {
        let Reply::Array(found) = cache.call(&["FETCH", &key]).await? else { bail!("FETCH gives an array") };
        let [_, role, token, _] = found.as_slice() else { bail!("FETCH gives four values") };
        let is_refresh = matches!(role, Reply::BulkString(role) if role.as_ref() == b"refresh");
        let Reply::BulkString(token) = token else { continue };
        ensure!(is_refresh, "a token for somebody who has to do nothing");
        let version = version(reader, product).await?;
        let token = String::from_utf8_lossy(token).into_owned();
        if cache.call(&["FILL", &key, &token, &version.to_string()]).await? != Reply::Null {
            return Ok(version);
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "needs PostgreSQL"]
async fn clients_that_ask_at_once_never_keep_an_old_row() -> Result<()> {
    let mut shop = Shop::open().await?;
    let alone = shop.change_and_refill(0..ROWS / 2).await?;
    let standby = shop.database.start_standby()?;
    shop.set_standbys(Standby::NAME).await?;
    let with_standby = shop.change_and_refill(ROWS / 2..ROWS).await?;
    drop(standby);
    let share = |stale: &[i64]| 100.0 * stale.len() as f64 / (ROWS / 2) as f64;
    println!("old rows that stay: {:.1} %, with a synchronous standby {:.1} %", share(&alone), share(&with_standby));
    ensure!(alone.is_empty() && with_standby.is_empty(), "old rows stay: {alone:?}, {with_standby:?}");
    Ok(())
}

/// Waits until a counting query returns `expected`.
async fn wait_for_count(client: &Client, expected: i64, query: &str) -> Result<()> {
    let count = async || Ok(client.query_one(query, &[]).await?.get::<_, i64>(0));
    try_wait_until(&format!("{query} returns {expected}"), count, |count| *count == expected).await.map(drop)
}

const WAITING: &str = "SELECT count(*) FROM pg_locks WHERE NOT granted AND locktype = 'transactionid'";
const HELD_COMMITS: &str = "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'SyncRep'";

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "needs PostgreSQL"]
async fn a_commit_that_is_held_back_ends_its_key_when_it_is_visible_and_delays_no_other() -> Result<()> {
    let mut shop = Shop::open().await?;
    let reader = shop.database.connect().await?;
    for product in 1..=4 {
        shop.refill(product, &reader).await?;
    }
    let standby = shop.database.start_standby()?;
    shop.set_standbys(Standby::NAME).await?;
    let plain = shop.database.connect().await?;
    // This returns when the standby confirms commits.
    plain.batch_execute("UPDATE products SET version = 2 WHERE id = 0").await?;
    let prepared = shop.database.connect().await?;
    prepared.batch_execute("BEGIN; SAVEPOINT a; UPDATE products SET version = 2 WHERE id = 3; RELEASE a").await?;
    prepared.batch_execute("PREPARE TRANSACTION 'held'").await?;
    standby.pause()?;
    let begin: String = reader.query_one("SELECT pg_current_wal_lsn()::text", &[]).await?.get(0);
    let held = tokio::spawn(async move {
        let plain = plain.batch_execute("UPDATE products SET version = 2 WHERE id = 1");
        try_join(plain, prepared.batch_execute("COMMIT PREPARED 'held'")).await
    });
    wait_for_count(&reader, 2, HELD_COMMITS).await?;

    shop.client.batch_execute("SET synchronous_commit = local").await?;
    shop.client.batch_execute("UPDATE products SET version = 2 WHERE id = 2").await?;
    ensure!(shop.refill(2, &reader).await? == 2);
    for product in [1, 3] {
        ensure!(shop.cache.get(&key(product)).await?.is_some(), "{product} has ended before its change is visible");
    }

    // A restarted reader receives these changes again, although the nodes have already seen a later change.
    let confirmed = format!("SELECT count(*) FROM pg_replication_slots WHERE confirmed_flush_lsn >= '{begin}'");
    wait_for_count(&reader, 1, &confirmed).await?;
    let process = shop.wait_until_reading(0).await?;
    reader.execute("SELECT pg_terminate_backend($1)", &[&process]).await?;
    shop.wait_until_reading(process).await?;
    standby.resume()?;
    held.await??;
    for product in [1, 3] {
        ensure!(shop.refill(product, &reader).await? == 2);
    }

    // The stream continues after the session that checks visibility was terminated.
    let observer = "SELECT pg_terminate_backend(a.pid) FROM pg_stat_activity a
                    LEFT JOIN pg_replication_slots s ON s.active_pid = a.pid
                    WHERE a.usename = 'mizuya' AND s.active_pid IS NULL";
    ensure!(reader.execute(observer, &[]).await? == 1, "there is one session beside the stream");
    shop.client.batch_execute("UPDATE products SET version = 2 WHERE id = 4").await?;
    ensure!(shop.refill(4, &reader).await? == 2);
    Ok(())
}

/// When PostgreSQL creates a slot, it waits for some running transactions, but not for all. A transaction that commits
/// at the end of the creation is neither in the slot nor visible yet.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "needs PostgreSQL"]
async fn a_commit_that_a_new_slot_lacks_ends_its_key_when_it_is_visible() -> Result<()> {
    let mut shop = Shop::without_reader().await?;
    let reader = shop.database.connect().await?;
    shop.refill(3, &reader).await?;
    let standby = shop.database.start_standby()?;
    shop.set_standbys(Standby::NAME).await?;
    let last = shop.database.connect().await?;
    last.batch_execute("UPDATE products SET version = 2 WHERE id = 0").await?;

    let first = shop.database.connect().await?;
    first.batch_execute("SET synchronous_commit = local").await?;
    first.batch_execute("BEGIN; UPDATE products SET version = 2 WHERE id = 1").await?;
    shop.start_reader()?;
    wait_for_count(&reader, 1, WAITING).await?;
    let second = shop.database.connect().await?;
    second.batch_execute("SET synchronous_commit = local").await?;
    second.batch_execute("BEGIN; UPDATE products SET version = 2 WHERE id = 2").await?;
    let number: String = second.query_one("SELECT pg_current_xact_id()::text", &[]).await?.get(0);
    first.batch_execute("COMMIT").await?;
    wait_for_count(&reader, 1, &format!("{WAITING} AND transactionid::text = '{number}'")).await?;
    standby.pause()?;
    let held = tokio::spawn(async move { last.batch_execute("UPDATE products SET version = 2 WHERE id = 3").await });
    wait_for_count(&reader, 1, HELD_COMMITS).await?;
    second.batch_execute("COMMIT").await?;
    wait_for_count(&reader, 1, "SELECT count(*) FROM pg_replication_slots WHERE confirmed_flush_lsn IS NOT NULL")
        .await?;

    if shop.cache.get(&key(3)).await?.is_none() {
        shop.refill(3, &reader).await?;
    }
    standby.resume()?;
    held.await??;
    ensure!(shop.refill(3, &reader).await? == 2);
    Ok(())
}

/// Each table's name, the SQL that creates it, and a substring of the error that rejects it. All are loaded by their
/// column `id`, with the column `name`.
const REFUSED_TABLES: [(&str, &str, &str); 13] = [
    ("a_view", "CREATE VIEW a_view AS SELECT id, 'a' AS name FROM products", "is a view"),
    ("fast", "CREATE UNLOGGED TABLE fast (id int PRIMARY KEY, name text)", "ALTER TABLE fast SET LOGGED"),
    (
        "secure",
        "CREATE TABLE secure (id int PRIMARY KEY, name text); ALTER TABLE secure ENABLE ROW LEVEL SECURITY",
        "row security",
    ),
    ("part", "CREATE TABLE part PARTITION OF \"Users\" FOR VALUES FROM (100) TO (200)", "is a partition"),
    (
        "parent",
        "CREATE TABLE parent (id int PRIMARY KEY, name text); CREATE TABLE child () INHERITS (parent)",
        "inherit from it",
    ),
    ("other_key", "CREATE TABLE other_key (number int PRIMARY KEY, name text)", "has no column \"id\""),
    (
        "derived",
        "CREATE TABLE derived (name text, id int GENERATED ALWAYS AS (length(name)) STORED PRIMARY KEY)",
        "generates",
    ),
    ("pairs", "CREATE TABLE pairs (id int, name text, PRIMARY KEY (id, name))", "CREATE UNIQUE INDEX ON pairs"),
    ("keyless", "CREATE TABLE keyless (id int UNIQUE, name text)", "ALTER TABLE keyless REPLICA IDENTITY FULL"),
    ("deferred", "CREATE TABLE deferred (id int PRIMARY KEY DEFERRABLE, name text)", "REPLICA IDENTITY FULL"),
    ("nameless", "CREATE TABLE nameless (id int PRIMARY KEY)", "has no column name"),
    ("objects", "CREATE TABLE objects (id int PRIMARY KEY, name regclass[])", "the type regclass[]"),
    ("users", "", "does not exist"),
];

fn loaded_rows(table: &str, column: &str) -> Value {
    json!({ "key": format!("{table}:{{id}}"), "table": format!("public.{table}"), "columns": [column], "ttl": "1h" })
}

impl Shop {
    fn wait_for_refusal(&self, table: &str, words: &str) {
        self.wait_for_reason(Reason::LoadRefused, &format!("{table}:{{id}}"), words);
    }

    async fn wait_for_name(&mut self, key: &str, name: &str) -> Result<()> {
        let expected = json!({ "name": name }).to_string();
        let has_name = |row: &Result<Option<String>>| matches!(row, Ok(Some(row)) if *row == expected);
        wait_until_async(&format!("{key} is {expected}"), async || self.cache.get(key).await, has_name).await.map(drop)
    }

    fn wait_for_stream(&self, expected: StreamAge) {
        let is_too_old = matches!(expected, StreamAge::TooOld);
        self.cluster.until(1, &format!("the stream is {expected:?}"), |status| {
            status.loads.as_ref().is_some_and(|loads| loads.is_too_old == is_too_old)
        });
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "needs PostgreSQL"]
async fn loaded_tables_that_would_miss_changes_are_refused_and_the_others_stay_up_to_date() -> Result<()> {
    let tables = REFUSED_TABLES.iter().map(|(table, ..)| *table).chain(["Users"]);
    let rows: Vec<Value> = tables.map(|table| loaded_rows(table, "name")).collect();
    let mut shop = Shop::with_loads(json!({ "public": true, "rows": rows })).await?;
    let create = format!(
        "GRANT CREATE ON SCHEMA public TO mizuya; ALTER PUBLICATION {NAME} OWNER TO mizuya; SET ROLE mizuya;
         CREATE TABLE \"Users\" (id int PRIMARY KEY, name text) PARTITION BY RANGE (id);
         CREATE TABLE first_users PARTITION OF \"Users\" FOR VALUES FROM (0) TO (100);
         INSERT INTO \"Users\" VALUES (1, 'old')"
    );
    shop.client.batch_execute(&create).await?;
    for (_, create, _) in REFUSED_TABLES {
        shop.client.batch_execute(create).await?;
    }
    shop.client.batch_execute("RESET ROLE").await?;
    shop.read_changes().await?;
    for (table, _, words) in REFUSED_TABLES {
        shop.wait_for_refusal(table, words);
    }
    // In a publication, these tables would refuse the application's updates.
    shop.client
        .batch_execute(
            "INSERT INTO keyless VALUES (1, 'a'); UPDATE keyless SET name = 'b'; UPDATE deferred SET name = 'b'",
        )
        .await?;
    ensure!(shop.cache.get("keyless:1").await.is_err(), "a refused key is served");
    shop.wait_for_name("Users:1", "old").await?;
    shop.client.batch_execute("UPDATE \"Users\" SET name = 'new'").await?;
    shop.wait_for_name("Users:1", "new").await?;

    // Neither a repair nor a migration that swaps tables needs a restart.
    shop.client.batch_execute("ALTER TABLE keyless REPLICA IDENTITY FULL").await?;
    shop.wait_for_name("keyless:1", "b").await?;
    let swap = "SET ROLE mizuya; ALTER TABLE \"Users\" RENAME TO former; CREATE TABLE \"Users\" (id int PRIMARY KEY, name text);
                INSERT INTO \"Users\" VALUES (1, 'swapped'); RESET ROLE";
    shop.client.batch_execute(swap).await?;
    shop.wait_for_name("Users:1", "swapped").await?;

    shop.client.batch_execute(&format!("ALTER PUBLICATION {NAME} SET (publish = 'insert')")).await?;
    shop.wait_for_refusal("Users", "is published only in part");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "needs PostgreSQL"]
async fn marks_pass_a_commit_that_waits_for_a_standby_but_not_one_that_waits_for_the_cache() -> Result<()> {
    const MAX_AGE: Duration = Duration::from_secs(3);
    let rows = [loaded_rows("products", "version")];
    let mut shop =
        Shop::with_loads(json!({ "public": true, "max_age": format!("{}s", MAX_AGE.as_secs()), "rows": rows })).await?;
    shop.wait_for_stream(StreamAge::TooOld);
    shop.read_changes().await?;
    shop.wait_for_stream(StreamAge::Current);

    // No standby of this name exists, so a commit stays invisible once PostgreSQL has applied the setting.
    shop.set_standbys(Standby::NAME).await?;
    let held_commits = async || {
        let client = shop.database.connect().await?;
        tokio::spawn(
            async move { client.batch_execute("INSERT INTO products SELECT pg_backend_pid() + 10000, 1").await },
        );
        anyhow::Ok(shop.client.query_one(HELD_COMMITS, &[]).await?.get::<_, i64>(0))
    };
    try_wait_until("a commit waits", held_commits, |count| *count > 0).await?;
    tokio::time::sleep(MAX_AGE).await;
    shop.wait_for_stream(StreamAge::Current);

    shop.set_standbys("*").await?;
    shop.wait_for_stream(StreamAge::TooOld);
    shop.set_standbys("").await?;
    shop.wait_for_stream(StreamAge::Current);
    Ok(())
}
