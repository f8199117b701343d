//! A database that is down, slow, or not fit for loads.

use super::shop::{Shop, refusal, send, user, users, wait_for_reply};
use anyhow::Result;
use mizuya_e2e::load::connection::Reply;
use serde_json::json;
use std::time::Instant;

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "needs PostgreSQL"]
async fn while_the_database_is_down_hits_and_stale_rows_are_served_and_misses_fail_without_a_query() -> Result<()> {
    let shop = Shop::open().await?;
    let cache = shop.cache(2, json!({ "maps": [{ "rules": [{ "prefix": "user:1", "serve_stale": "1h" }] }] })).await?;
    let mut client = cache.connect(0).await?;
    send(&mut client, "MGET user:1 user:2 user:3").await?;
    send(&mut client, "INVALIDATE user:1 user:3").await?;
    let stopped = Instant::now();
    shop.database.stop();
    for _ in 0..200 {
        assert_eq!(send(&mut client, "MGET user:1 user:2").await?, Reply::Array(vec![user(1, 1), user(2, 1)]));
        let error = refusal(&mut client, "GET user:3", "LOADFAILED").await?;
        assert!(["127.0.0.1", "users", "SELECT", "3"].iter().all(|secret| !error.contains(secret)), "{error}");
    }
    assert!(cache.cluster.total("mizuya_load_failures_total") <= 2 * (stopped.elapsed().as_secs() + 2));
    cache.wait_for_problems(|problems| problems.contains("LoadsFailing"));
    shop.database.restart().await?;
    // The problem clears without any client request.
    cache.wait_for_problems(|problems| !problems.contains("LoadsFailing"));
    assert_eq!(send(&mut client, "GET user:3").await?, user(3, 1));
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "needs PostgreSQL"]
async fn a_stale_row_is_served_only_while_its_query_is_slow() -> Result<()> {
    let shop = Shop::open().await?;
    let cache = shop.cache(1, json!({ "maps": [{ "rules": [{ "prefix": "user:1", "serve_stale": "1h" }] }] })).await?;
    let mut client = cache.connect(0).await?;
    let invalidate = async |version: usize| {
        shop.sql(&format!("UPDATE users SET version = {version} WHERE id = 1")).await?;
        send(&mut cache.connect(0).await?, "INVALIDATE user:1").await
    };
    // On a busy machine any query may be slow enough for a stale reply, but the node counts those replies.
    let mut stale = 0;
    for version in 1..=20 {
        invalidate(version).await?;
        for _ in 0..2 {
            stale += u64::from(send(&mut client, "GET user:1").await? != user(1, version));
        }
        cache.wait_for_metric("mizuya_load_waiting_keys", |keys| keys == 0).await;
    }
    assert!(stale < 20 && stale == cache.cluster.total("mizuya_load_stale_total"), "{stale}");

    invalidate(21).await?;
    shop.sql("BEGIN; LOCK users").await?;
    assert_eq!(send(&mut client, "GET user:1").await?, user(1, 20));
    // PostgreSQL's statement timeout cancels the query, so that queries don't pile up behind the lock.
    refusal(&mut client, "GET user:2", "LOADFAILED").await?;
    cache.wait_for_problems(|problems| problems.contains("statement timeout"));
    shop.sql("COMMIT").await?;
    wait_for_reply(&mut client, "GET user:1", &user(1, 21)).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "needs PostgreSQL"]
async fn tables_whose_changes_cannot_be_followed_are_refused_with_the_fix() -> Result<()> {
    let shop = Shop::open().await?;
    shop.sql(
        "CREATE VIEW joined AS SELECT * FROM users;
         CREATE UNLOGGED TABLE unlogged (LIKE users INCLUDING ALL);
         CREATE TABLE secured (LIKE users INCLUDING ALL); ALTER TABLE secured ENABLE ROW LEVEL SECURITY;
         CREATE TABLE parent (LIKE users INCLUDING ALL); CREATE TABLE child () INHERITS (parent);
         CREATE TABLE repeated (LIKE users);
         CREATE TABLE private (LIKE users INCLUDING ALL); REVOKE SELECT ON private FROM reader;
         CREATE TABLE priced (id numeric PRIMARY KEY, version int, bio text)",
    )
    .await?;
    let cases = [
        ("joined", "public.joined are not in the change stream"),
        ("unlogged", "public.unlogged are not in the change stream"),
        ("secured", "has row security"),
        ("parent", "inherit from"),
        ("repeated", "is not unique"),
        ("private", "GRANT SELECT"),
        ("priced", "has the type numeric"),
        ("missing", "there is no table"),
    ];
    let rows = |(table, _): &(&str, &str)| {
        let mut rows = users(&format!("{table}:{{id}}"));
        rows["table"] = json!(format!("public.{table}"));
        rows
    };
    let rows: Vec<_> = cases.iter().map(rows).chain([users("user:{id}")]).collect();
    let mut cache = shop.stopped_cache(1, json!({ "loads": { "rows": rows } }));
    cache.grow_to(1);
    cache.wait_for_problems(|problems| cases.iter().all(|(_, fix)| problems.contains(fix)));
    let mut client = cache.connect(0).await?;
    for (table, _) in cases {
        refusal(&mut client, &format!("GET {table}:1"), "LOADFAILED").await?;
    }
    assert_eq!(send(&mut client, "GET user:1").await?, user(1, 1));

    // A policy that is added later doesn't turn rows into nil.
    shop.sql("ALTER TABLE users ENABLE ROW LEVEL SECURITY").await?;
    refusal(&mut client, "GET user:2", "LOADFAILED").await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "needs PostgreSQL"]
async fn no_row_is_loaded_from_a_standby() -> Result<()> {
    let shop = Shop::open().await?;
    let cache = shop.cache(1, json!({})).await?;
    shop.sql("COPY (SELECT) TO PROGRAM 'cat > standby.signal'").await?;
    shop.database.restart().await?;
    refusal(&mut cache.connect(0).await?, "GET user:1", "LOADFAILED").await?;
    cache.wait_for_problems(|problems| problems.contains("is a standby"));
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "needs PostgreSQL"]
async fn after_the_secret_names_another_database_no_row_of_the_former_is_served() -> Result<()> {
    let blue = Shop::open().await?;
    let green = Shop::open().await?;
    green.sql("UPDATE users SET version = 2; INSERT INTO users VALUES (0, 2)").await?;
    let cache = blue.cache(2, json!({ "maps": [{ "rules": [{ "prefix": "user:", "negative_ttl": "1h" }] }] })).await?;
    let read = "MGET user:0 user:1";
    assert_eq!(send(&mut cache.connect(0).await?, read).await?, Reply::Array(vec![Reply::Null, user(1, 1)]));
    blue.switch_reader_to(&green)?;
    for node in 0..2 {
        wait_for_reply(&mut cache.connect(node).await?, read, &Reply::Array(vec![user(0, 2), user(1, 2)])).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "needs PostgreSQL"]
async fn no_row_is_served_from_another_database_than_the_one_whose_changes_are_streamed() -> Result<()> {
    let shop = Shop::open().await?;
    // A copy has the same system identifier, database and tables.
    let copy = shop.database.start_synchronous_replica().await?;
    shop.sql("ALTER SYSTEM RESET synchronous_standby_names").await?;
    shop.sql("SELECT pg_reload_conf()").await?;
    copy.connect().await?.batch_execute("SELECT pg_promote()").await?;
    copy.connect().await?.batch_execute("UPDATE users SET version = 2").await?;
    let cache = shop.cache(1, json!({})).await?;
    let mut client = cache.connect(0).await?;
    let stream = shop.follow_changes(&cache).await?;
    shop.point_reader_at(copy.port)?;
    cache.wait_for_problems(|problems| problems.contains("another database"));
    refusal(&mut client, "GET user:1", "LOADFAILED").await?;

    // Without the stream there is nothing to compare with. What was loaded meanwhile doesn't stay.
    drop(stream);
    wait_for_reply(&mut client, "GET user:1", &user(1, 2)).await?;
    let _stream = shop.follow_changes(&cache).await?;
    cache.wait_for_problems(|problems| problems.contains("another database"));
    wait_for_reply(&mut client, "EXISTS user:1", &Reply::Integer(0)).await?;

    // A restart changes the identity for both connections.
    shop.point_reader_at(shop.database.port)?;
    wait_for_reply(&mut client, "GET user:1", &user(1, 1)).await?;
    shop.database.restart().await?;
    shop.database.connect().await?.batch_execute("UPDATE users SET version = 3 WHERE id = 1").await?;
    wait_for_reply(&mut client, "GET user:1", &user(1, 3)).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "needs PostgreSQL and PgBouncer"]
async fn rows_are_loaded_through_pgbouncer_in_transaction_mode() -> Result<()> {
    let shop = Shop::open().await?;
    let pooler = shop.database.start_pooler("reader").await?;
    shop.point_reader_at(pooler.port)?;
    let cache = shop.cache(2, json!({})).await?;
    let _stream = shop.follow_changes(&cache).await?;
    let mut clients = [cache.connect(0).await?, cache.connect(1).await?];
    for id in 1..=20 {
        assert_eq!(send(&mut clients[id % 2], &format!("GET user:{id}")).await?, user(id, 1));
    }
    let sessions = shop.owner.query("SELECT FROM pg_stat_activity WHERE usename = 'reader'", &[]).await?;
    assert_eq!(sessions.len(), 1, "both nodes share one session");
    shop.sql("UPDATE users SET version = 2 WHERE id = 1").await?;
    wait_for_reply(&mut clients[0], "GET user:1", &user(1, 2)).await
}
