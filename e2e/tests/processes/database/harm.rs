//! The change stream never makes the application's statements fail or lose their durability.

use super::{HELD_COMMITS, NAME, SLOT, Shop, wait_for_count};
use anyhow::{Context, Result};
use mizuya_settings::Settings;
use mizuya_wire::Reason;
use serde_json::json;

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "needs PostgreSQL"]
async fn no_table_is_published_or_advised_whose_updates_would_then_fail() -> Result<()> {
    let mut shop = Shop::without_reader().await?;
    shop.sql(
        "DROP PUBLICATION mizuya_shop;
         CREATE TABLE keyless (id int);
         CREATE TABLE deferred (id int PRIMARY KEY DEFERRABLE);
         CREATE TABLE parent (id int PRIMARY KEY); CREATE TABLE child () INHERITS (parent);
         CREATE TABLE growing (id int) PARTITION BY LIST (id);
         CREATE TABLE split (id int PRIMARY KEY) PARTITION BY LIST (id);
         CREATE TABLE part PARTITION OF split DEFAULT; ALTER TABLE part REPLICA IDENTITY NOTHING;
         CREATE TABLE derived (id int, twice int GENERATED ALWAYS AS (2 * id) STORED)",
    )
    .await?;
    let cases = [
        ("keyless", "ALTER TABLE keyless REPLICA IDENTITY FULL"),
        ("deferred", "ALTER TABLE deferred REPLICA IDENTITY FULL"),
        ("parent", "inherit from it"),
        ("growing", "ADD PRIMARY KEY"),
        ("split", "ALTER TABLE part REPLICA IDENTITY FULL"),
        ("derived", "ALTER TABLE derived REPLICA IDENTITY"),
    ];
    shop.tables.extend(cases.map(|(table, _)| json!({ "name": table, "keys": [format!("{table}:*")] })));
    let updates = cases.map(|(table, _)| format!("UPDATE {table} SET id = 1")).join(";");
    shop.start_reader()?;
    shop.wait_for_problem("public.products", "FOR TABLE ONLY public.products WITH");
    for (table, fix) in cases {
        shop.wait_for_problem(table, fix);
    }
    // This makes `derived` safe only before PostgreSQL 18.
    shop.sql("ALTER TABLE derived REPLICA IDENTITY FULL; ALTER ROLE mizuya SUPERUSER").await?;
    shop.wait_until_reading(0).await?;
    shop.sql(&updates).await?;

    let published = "SELECT count(*) FROM pg_publication_tables WHERE tablename = 'keyless'";
    shop.sql("ALTER TABLE keyless REPLICA IDENTITY FULL").await?;
    wait_for_count(&shop.client, 1, published).await?;
    shop.sql("ALTER TABLE keyless REPLICA IDENTITY DEFAULT").await?;
    wait_for_count(&shop.client, 0, published).await?;
    shop.sql(&updates).await
}

/// A publication's column list must cover the replica identity.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "needs PostgreSQL"]
async fn no_wider_replica_identity_is_advised_while_another_publication_lists_columns() -> Result<()> {
    let mut shop = Shop::without_reader().await?;
    shop.sql(
        "CREATE TABLE listed (id int PRIMARY KEY, owner int, note text);
         CREATE PUBLICATION warehouse FOR TABLE listed (id, owner)",
    )
    .await?;
    shop.tables.push(json!({ "name": "listed", "keys": ["listed-of:{owner}"] }));
    shop.start_reader()?;
    shop.wait_for_problem("listed", "first remove that column list");
    shop.sql("DROP PUBLICATION warehouse").await?;
    shop.wait_for_problem("listed", "ALTER TABLE listed REPLICA IDENTITY FULL");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "needs PostgreSQL"]
async fn a_publication_is_dropped_with_its_slot_only_if_the_cache_has_created_it() -> Result<()> {
    let mut shop = Shop::without_reader().await?;
    shop.sql("ALTER ROLE mizuya SUPERUSER").await?;
    shop.read_changes().await?;
    let stream = shop.stream.as_ref().context("the stream runs")?;
    let settings = std::fs::read_to_string(stream.settings_file())?;
    for name in ["second", "third"] {
        stream.replace_settings_file(&settings.replace(NAME, name));
        let slot = format!("SELECT count(*) FROM pg_replication_slots WHERE slot_name ~ '^{name}_.{{8}}_.{{8}}$'");
        wait_for_count(&shop.client, 1, &slot).await?;
    }
    let names = shop.client.query_one("SELECT ARRAY(SELECT pubname::text FROM pg_publication ORDER BY 1)", &[]).await?;
    assert_eq!(names.get::<_, Vec<String>>(0), [NAME, "third"]);
    wait_for_count(&shop.client, 1, "SELECT count(*) FROM pg_replication_slots").await
}

/// PostgreSQL can't shut down while a stream is neither read nor closed.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "needs PostgreSQL"]
async fn the_stream_is_closed_while_the_nodes_hang() -> Result<()> {
    let mut shop = Shop::open().await?;
    shop.cache.call(&["SET", "product:1", "old"]).await?;
    let sender = shop.wait_until_reading(0).await?;
    shop.cluster.pause(1);
    shop.sql("DELETE FROM products WHERE id = 1").await?;
    wait_for_count(&shop.client, 0, &format!("SELECT count(*) FROM pg_stat_activity WHERE pid = {sender}")).await?;
    shop.cluster.resume(1);
    shop.wait_until_gone("product:1").await
}

const LEFTOVERS: &str = "SELECT (SELECT count(*) FROM pg_replication_slots) + (SELECT count(*) FROM pg_publication)";

/// Opens a shop whose reader has created the publication.
async fn with_own_publication() -> Result<Shop> {
    let mut shop = Shop::without_reader().await?;
    shop.sql("ALTER ROLE mizuya SUPERUSER; DROP PUBLICATION mizuya_shop").await?;
    shop.read_changes().await?;
    Ok(shop)
}

/// When a namespace is deleted, all its pods get SIGTERM while their service accounts still exist.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "needs PostgreSQL"]
async fn a_reader_that_stops_with_all_nodes_drops_its_slot_and_its_publication() -> Result<()> {
    let mut shop = with_own_publication().await?;
    shop.cluster.terminate(1);
    shop.stream.take().context("the stream runs")?.stop();
    wait_for_count(&shop.client, 0, LEFTOVERS).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "needs PostgreSQL"]
async fn a_reader_that_stops_alone_keeps_its_slot_and_the_node_reports_its_tables() -> Result<()> {
    let mut shop = with_own_publication().await?;
    shop.cluster.configure(|settings| Settings { watched_tables: ["public.products".to_owned()].into(), ..settings });
    // A problem shows that the reader has reported to the node.
    shop.sql("ALTER PUBLICATION mizuya_shop SET (publish = 'insert')").await?;
    shop.wait_for_problem("public.products", "only in part");
    shop.stream.take().context("the stream runs")?.stop();
    wait_for_count(&shop.client, 2, LEFTOVERS).await?;
    shop.wait_for_problem("public.products", "does not report");
    shop.sql("ALTER PUBLICATION mizuya_shop SET (publish = 'insert, update, delete, truncate')").await?;
    shop.start_reader()?;
    shop.cluster.until(1, "no problem", |status| status.problems.is_empty());
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "needs PostgreSQL"]
async fn a_publication_and_its_tables_stay_while_a_cache_of_the_same_name_reads_it() -> Result<()> {
    let mut shop = with_own_publication().await?;
    let other = "mizuya_shop_ffffffff_00000000";
    shop.sql(&format!("SELECT pg_create_logical_replication_slot('{other}', 'pgoutput')")).await?;
    shop.sql("CREATE TABLE theirs (id int PRIMARY KEY); ALTER PUBLICATION mizuya_shop ADD TABLE theirs").await?;
    let sender = shop.wait_until_reading(0).await?;
    shop.start_reader()?;
    shop.wait_until_reading(sender).await?;
    let stream = shop.stream.as_ref().context("the stream runs")?;
    stream.replace_settings_file(&std::fs::read_to_string(stream.settings_file())?.replace(NAME, "second"));
    wait_for_count(&shop.client, 1, "SELECT count(*) FROM pg_publication WHERE pubname = 'second'").await?;
    wait_for_count(&shop.client, 0, &format!("SELECT count(*) FROM pg_replication_slots WHERE slot_name ^@ '{SLOT}'"))
        .await?;
    wait_for_count(&shop.client, 2, "SELECT count(*) FROM pg_publication_tables WHERE pubname = 'mizuya_shop'").await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "needs PostgreSQL"]
async fn the_stream_stops_instead_of_confirming_commits_as_a_standby() -> Result<()> {
    let mut shop = Shop::open().await?;
    let writer = shop.database.connect().await?;
    shop.refill(1, &writer).await?;
    shop.set_standbys("*").await?;
    shop.wait_for_reason(Reason::CommitsWaitForCache, "public.products", "ALTER SYSTEM SET synchronous_standby_names");
    let commit =
        tokio::spawn(async move { writer.batch_execute("UPDATE products SET version = 2 WHERE id = 1").await });
    wait_for_count(&shop.client, 1, HELD_COMMITS).await?;
    let stream = shop.stream.as_ref().context("the stream runs")?;
    let attempts = || stream.log().matches("synchronous standby").count();
    let before = attempts();
    mizuya_testkit::wait_until("the reader has reconnected", attempts, |count| *count > before);
    wait_for_count(&shop.client, 1, HELD_COMMITS).await?;
    shop.set_standbys("").await?;
    commit.await??;
    shop.wait_until_gone("product:1").await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "needs PostgreSQL"]
async fn a_row_costs_no_more_in_a_large_transaction_than_in_a_small_one() -> Result<()> {
    let rows: usize = std::env::var("ROWS").map_or(Ok(50_000), |rows| rows.parse())?;
    let mut shop = Shop::open().await?;
    let stream = shop.stream.take().context("the stream runs")?;
    shop.sql("SET synchronous_commit = off").await?;
    let mut costs = Vec::new();
    for (first, size) in [(10_000, 100), (10_000 + rows, rows)] {
        let before = stream.cpu();
        shop.cache.call(&["SET", "product:1", "old"]).await?;
        for id in (first..first + rows).step_by(size) {
            shop.sql(&format!("INSERT INTO products SELECT generate_series({id}, {}), 1", id + size - 1)).await?;
        }
        shop.sql("UPDATE products SET version = version + 1 WHERE id = 1").await?;
        shop.wait_until_gone("product:1").await?;
        costs.push(stream.cpu().saturating_sub(before));
    }
    println!("CPU for {rows} rows in small transactions and in one: {costs:?}; peak memory: {}", stream.peak_memory());
    assert!(costs[1] < 3 * costs[0], "{costs:?}");
    assert!(stream.peak_memory() < 128 << 20);
    Ok(())
}
