//! A table's cached values are current, or a problem names the table.

use super::{SLOT, Shop, StreamAge, key, loaded_rows, wait_for_count};
use anyhow::Result;
use mizuya_e2e::load::connection::{Connection, Reply};
use mizuya_settings::{KeyRule, MapSettings, Settings};
use mizuya_testkit::wait_until_async;
use mizuya_wire::Reason;
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use serde_json::json;
use std::time::Duration;

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "needs PostgreSQL"]
async fn a_table_that_is_not_published_stops_no_other_and_is_invalidated_once_it_is() -> Result<()> {
    let mut shop = Shop::without_reader().await?;
    shop.sql("CREATE SCHEMA private; CREATE TABLE private.prices (id int PRIMARY KEY)").await?;
    shop.tables.push(json!({ "name": "private.Prices", "keys": ["price:{id}"] }));
    shop.tables.push(json!({ "name": "no \"name", "keys": ["none:{id}"] }));
    shop.read_changes().await?;
    shop.wait_for_problem("no \"name", "does not exist");
    let fix = "ALTER PUBLICATION \"mizuya_shop\" ADD TABLE ONLY private.prices";
    shop.wait_for_problem("private.Prices", fix);
    shop.cache.call(&["MSET", "product:1", "old", "product:2", "old", "price:1", "none"]).await?;
    shop.sql("DELETE FROM products WHERE id = 1").await?;
    shop.wait_until_gone("product:1").await?;

    // This row is never streamed, and becomes visible only after the table is published.
    let writer = shop.database.connect().await?;
    writer.batch_execute("BEGIN; INSERT INTO private.prices VALUES (1)").await?;
    shop.sql(fix).await?;
    wait_for_count(&shop.client, 1, "SELECT count(*) FROM pg_stat_activity WHERE query ^@ 'SELECT 1 FROM pg_locks'")
        .await?;
    shop.cache.call(&["SET", "price:1", "none"]).await?;
    writer.batch_execute("COMMIT").await?;
    shop.cluster.until(1, "one problem is left", |status| status.problems.len() == 1);
    assert_eq!(shop.cache.get("price:1").await?, None);

    // Neither the repair nor a restart invalidates other tables.
    let sender = shop.wait_until_reading(0).await?;
    shop.start_reader()?;
    shop.wait_until_reading(sender).await?;
    assert!(shop.cache.get("product:2").await?.is_some());
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "needs PostgreSQL"]
async fn a_stream_that_hangs_or_fails_is_a_problem_of_its_tables_with_the_newest_cause() -> Result<()> {
    let mut shop = Shop::open().await?;
    shop.cache.call(&["SET", "product:1", "old"]).await?;
    let sender = Paused::new(shop.wait_until_reading(0).await?)?;
    shop.sql("DELETE FROM products WHERE id = 1; ALTER ROLE mizuya NOLOGIN").await?;
    shop.wait_for_problem("public.products", "is behind");
    shop.sql("SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = 'mizuya'").await?;
    drop(sender);
    shop.wait_for_problem("public.products", "not permitted to log in");
    shop.sql("ALTER ROLE mizuya LOGIN; ALTER PUBLICATION mizuya_shop RENAME TO other").await?;
    shop.wait_for_problem("public.products", "the publication is missing");
    shop.sql("ALTER PUBLICATION other RENAME TO mizuya_shop").await?;
    shop.cluster.until(1, "no problem", |status| status.problems.is_empty());
    assert_eq!(shop.cache.get("product:1").await?, None);
    shop.sql("ALTER PUBLICATION mizuya_shop SET (publish = 'insert, update')").await?;
    shop.wait_for_problem("public.products", "is published only in part");
    shop.start_reader_with_scheme("mysql")?;
    shop.wait_for_problem("public.products", "must begin with postgresql://");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "needs PostgreSQL"]
async fn a_client_that_invalidates_too_many_prefixes_does_not_stop_the_stream() -> Result<()> {
    let mut shop = Shop::without_reader().await?;
    // The operator gives each template's prefix a rule. The other rule makes nodes remember invalidations.
    let rule = |prefix: &str, serve_stale| KeyRule { prefix: prefix.to_owned(), serve_stale, ..KeyRule::default() };
    let rules = vec![rule("products-of:", Duration::ZERO), rule("s", Duration::from_hours(1))];
    let maps = vec![MapSettings { rules, ..MapSettings::default() }];
    shop.cluster.configure(move |settings| Settings { maps: maps.clone(), partitions: 4, ..settings });
    shop.cluster.restart(1);
    shop.cache = Connection::open(shop.cluster.client_address(1)).await?;
    let mut flood = 0;
    while shop.cache.call(&["INVALIDATEPREFIX", &format!("s{flood}")]).await.is_ok() {
        flood += 1;
    }
    let refused = shop.cache.call(&["INVALIDATEPREFIX", "products-of:1:"]).await;
    assert!(format!("{refused:?}").contains("OVERLOADED"), "{refused:?}");
    shop.tables = vec![json!({ "name": "products", "keys": ["products-of:{id}:*"] })];
    shop.read_changes().await?;
    shop.cache.call(&["SET", "products-of:1:a", "old"]).await?;
    shop.sql("DELETE FROM products WHERE id = 1").await?;
    shop.wait_until_gone("products-of:1:a").await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "needs PostgreSQL"]
async fn failing_loads_an_exceeded_max_age_and_a_lost_slot_are_in_every_view() -> Result<()> {
    let rows = [loaded_rows("products", "version")];
    let mut shop = Shop::with_loads(json!({ "public": true, "max_age": "1s", "rows": rows })).await?;
    shop.wait_for_reason(Reason::MaxAgeExceeded, "products:{id}", "behind");
    shop.read_changes().await?;
    shop.wait_for_reason(Reason::LoadsFailing, "products:{id}", "GRANT SELECT");
    shop.sql(
        "SELECT pg_terminate_backend(active_pid, 10000), pg_drop_replication_slot(slot_name) FROM pg_replication_slots",
    )
    .await?;
    shop.wait_for_reason(Reason::InvalidationGap, SLOT, "changes were missed");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "needs PostgreSQL"]
async fn changes_that_a_moved_slot_has_skipped_are_noticed_by_the_same_reader_and_by_the_next() -> Result<()> {
    const ADVANCE: &str =
        "SELECT pg_replication_slot_advance(slot_name, pg_current_wal_lsn()) FROM pg_replication_slots";
    const RECREATE: &str = "SELECT pg_drop_replication_slot(slot_name), pg_create_logical_replication_slot(slot_name, \
                            'pgoutput') FROM pg_replication_slots";
    let mut shop = Shop::open().await?;
    for (skip, survives) in [(ADVANCE, false), (RECREATE, false), (ADVANCE, true)] {
        shop.wait_until_acknowledged().await?;
        shop.cache.call(&["SET", "product:1", "old"]).await?;
        shop.stream = shop.stream.take().filter(|_| survives);
        shop.sql("ALTER ROLE mizuya NOLOGIN").await?;
        shop.sql("SELECT pg_terminate_backend(pid, 10000) FROM pg_stat_activity WHERE usename = 'mizuya'").await?;
        shop.sql("UPDATE products SET version = version + 1 WHERE id = 1").await?;
        shop.sql(skip).await?;
        shop.sql("ALTER ROLE mizuya LOGIN").await?;
        if !survives {
            shop.start_reader()?;
        }
        shop.wait_until_gone("product:1").await?;
        shop.wait_for_reason(Reason::InvalidationGap, SLOT, "changes were missed");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "needs PostgreSQL"]
async fn a_reader_that_is_killed_amid_writes_invalidates_no_other_key() -> Result<()> {
    let mut shop = Shop::open().await?;
    shop.wait_until_acknowledged().await?;
    shop.cache.call(&["SET", "product:2", "current"]).await?;
    for _ in 0..3 {
        for _ in 0..20 {
            shop.cache.call(&["SET", "product:1", "old"]).await?;
            shop.sql("UPDATE products SET version = version + 1 WHERE id = 1").await?;
            shop.wait_until_gone("product:1").await?;
        }
        let sender = shop.wait_until_reading(0).await?;
        shop.start_reader()?;
        shop.wait_until_reading(sender).await?;
    }
    assert!(shop.cache.get("product:2").await?.is_some());
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "needs PostgreSQL"]
async fn rows_that_the_database_may_have_lost_do_not_stay_cached() -> Result<()> {
    let mut shop = Shop::open().await?;
    shop.wait_until_acknowledged().await?;
    let backup = shop.database.back_up().await?;
    shop.sql("UPDATE products SET version = 2").await?;
    shop.wait_until_acknowledged().await?;
    shop.cache.call(&["SET", "product:1", "2"]).await?;
    shop.database.restore(&backup).await?;
    shop.wait_until_gone("product:1").await?;

    // The backup has the slot, and its WAL ends before the position that was read.
    shop.client = shop.database.connect().await?;
    shop.wait_until_acknowledged().await?;
    let sender = shop.wait_until_reading(0).await?;
    shop.sql(&format!("SELECT pg_terminate_backend({sender})")).await?;
    shop.wait_until_reading(sender).await?;
    shop.cache.call(&["SET", "product:2", "1"]).await?;
    shop.sql("DELETE FROM products WHERE id = 2").await?;
    shop.wait_until_gone("product:2").await?;

    // After a backend's crash, the server recovers without a new start time. Asynchronous commits may be lost.
    shop.wait_until_acknowledged().await?;
    shop.cache.call(&["SET", "product:1", "2"]).await?;
    kill(Pid::from_raw(shop.wait_until_reading(0).await?), Signal::SIGKILL)?;
    shop.wait_until_gone("product:1").await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "needs PostgreSQL"]
async fn a_copy_that_takes_the_name_of_the_database_gets_a_slot_of_its_own() -> Result<()> {
    const DISCONNECT: &str = "SELECT pg_terminate_backend(pid, 10000) FROM pg_stat_activity WHERE datname = 'postgres'";
    let mut shop = Shop::open().await?;
    shop.cache.call(&["SET", "product:1", "old"]).await?;
    let administrator = shop.database.connect_to("template1").await?;
    for statement in [
        "ALTER ROLE mizuya NOLOGIN",
        DISCONNECT,
        "CREATE DATABASE copy TEMPLATE postgres",
        "ALTER DATABASE postgres RENAME TO former; ALTER DATABASE copy RENAME TO postgres; ALTER ROLE mizuya LOGIN",
    ] {
        administrator.batch_execute(statement).await?;
    }
    shop.wait_until_gone("product:1").await?;
    shop.client = shop.database.connect().await?;
    shop.wait_until_acknowledged().await?;
    wait_for_count(&shop.client, 1, "SELECT count(*) FROM pg_replication_slots").await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "needs PostgreSQL"]
async fn a_row_that_is_not_utf8_stops_neither_the_stream_nor_the_loads_of_other_rows() -> Result<()> {
    let mut rows = loaded_rows("products", "name");
    rows["key"] = json!("name:{id}");
    let mut shop = Shop::with_loads(json!({ "public": true, "rows": [rows] })).await?;
    shop.sql("GRANT SELECT ON products TO mizuya").await?;
    shop.sql("UPDATE pg_database SET encoding = pg_char_to_encoding('SQL_ASCII'); ALTER TABLE products ADD name text")
        .await?;
    shop.client = shop.database.connect().await?;
    shop.read_changes().await?;
    for id in [1, 2] {
        shop.cache.call(&["SET", &key(id), "old"]).await?;
        let name = if id == 1 { r"E'caf\xe9'" } else { "'tea'" };
        shop.sql(&format!("UPDATE products SET name = {name} WHERE id = {id}")).await?;
        shop.wait_until_gone(&key(id)).await?;
        shop.wait_for_reason(Reason::InvalidationGap, SLOT, "a row could not be read");
    }
    // The node's first connection may be older than the encoding.
    shop.sql("SELECT pg_terminate_backend(pid, 10000) FROM pg_stat_activity WHERE application_name = 'mizuya-loads'")
        .await?;
    shop.wait_for_name("name:2", "tea").await?;
    let failed = shop.cache.call(&["MGET", "name:1", "name:3"]).await;
    assert!(format!("{failed:?}").contains("UTF-8"), "{failed:?}");
    for key in ["name:3", "name:4"] {
        assert_eq!(shop.cache.get(key).await?.as_deref(), Some(r#"{"name":null}"#));
    }
    Ok(())
}

/// Resumes a process on drop, because PostgreSQL couldn't shut down otherwise.
struct Paused(Pid);

impl Paused {
    fn new(pid: i32) -> Result<Self> {
        kill(Pid::from_raw(pid), Signal::SIGSTOP)?;
        Ok(Self(Pid::from_raw(pid)))
    }
}

impl Drop for Paused {
    fn drop(&mut self) {
        let _ = kill(self.0, Signal::SIGCONT);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "needs PostgreSQL"]
async fn max_age_covers_changes_that_are_not_streamed() -> Result<()> {
    const MAX_AGE: Duration = Duration::from_secs(1);
    let rows = [loaded_rows("split", "name")];
    let mut shop = Shop::with_loads(json!({ "public": true, "max_age": "1s", "rows": rows })).await?;
    shop.sql(
        "ALTER ROLE mizuya SUPERUSER; CREATE TYPE label AS ENUM ('a'); CREATE TYPE span AS RANGE (subtype = label);
         CREATE DOMAIN labels AS span_multirange[];
         CREATE TABLE split (id int PRIMARY KEY, name labels) PARTITION BY LIST (id);
         CREATE TABLE part PARTITION OF split DEFAULT; INSERT INTO split VALUES (1, ARRAY['{[a,a]}'::span_multirange])",
    )
    .await?;
    shop.read_changes().await?;
    for (change, expected) in
        [("ALTER TYPE label RENAME VALUE 'a' TO 'b'", Some(r#"{"name":["{[b,b]}"]}"#)), ("TRUNCATE part", None)]
    {
        let is_cached = async || {
            shop.cache.get("split:1").await?;
            shop.cache.call(&["EXISTS", "split:1"]).await
        };
        wait_until_async("the row is cached", is_cached, |reply| matches!(reply, Ok(Reply::Integer(1)))).await?;
        shop.sql(change).await?;
        tokio::time::sleep(MAX_AGE).await;
        assert_eq!(shop.cache.get("split:1").await?.as_deref(), expected, "{change}");
        shop.wait_for_stream(StreamAge::Current);
        assert_eq!(shop.cache.get("split:1").await?.as_deref(), expected, "{change}");
    }
    Ok(())
}
