//! The queries and connections that loads cause in the database, and which clients wait for them.

use super::shop::{Queries, Shop, USERS, of_users, refusal, send, user, users, wait_for_reply};
use anyhow::{Result, ensure};
use futures::future::{try_join, try_join_all};
use mizuya_e2e::load::connection::{Reply, args};
use mizuya_testkit::{try_wait_until, wait_until_async};
use serde_json::json;
use std::fs;
use std::ops::Range;

fn first_versions(ids: Range<usize>) -> Reply {
    Reply::Array(ids.map(|id| user(id, 1)).collect())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "needs PostgreSQL"]
async fn a_cluster_queries_each_missing_key_once_and_an_mget_of_100_in_one_query() -> Result<()> {
    let shop = Shop::open().await?;
    let cache = shop.cache(3, json!({ "maps": [{ "max_concurrent_fills": 3 }] })).await?;
    let read_all = async |client: usize| {
        let mut connection = cache.connect(client % 3).await?;
        for id in 1..=50 {
            assert_eq!(send(&mut connection, &format!("GET user:{id}")).await?, user(id, 1));
        }
        anyhow::Ok(())
    };
    try_join_all((0..30).map(read_all)).await?;
    assert_eq!(shop.queries().await?.rows, 50);

    shop.reset_queries().await?;
    let mut client = cache.connect(0).await?;
    for node in [0, 1] {
        let reply = send(&mut cache.connect(node).await?, &of_users("MGET", 101..201)).await?;
        assert_eq!(reply, first_versions(101..201));
        assert_eq!(shop.queries().await?, Queries { count: 1, rows: 100 });
    }

    // The `MGET` reads the ordinary key before the following `SET` runs, although it has to wait for the row.
    let pipeline = [
        args(["SET", "user:201:cart", "old"]),
        args(["MGET", "user:201", "user:201:cart", "user:1", "other", "user:0", "user:201"]),
        args(["SET", "user:201:cart", "new"]),
    ];
    let mut replies = Vec::new();
    client.exchange(&pipeline, |_, reply| replies.push(reply)).await?;
    let old = Reply::BulkString("old".into());
    assert_eq!(replies[1], Reply::Array(vec![user(201, 1), old, user(1, 1), Reply::Null, Reply::Null, user(201, 1)]));

    // Longer than one step of a long reply.
    assert_eq!(send(&mut client, &of_users("MGET", 1..1101)).await?, first_versions(1..1101));
    assert_eq!(send(&mut client, "DM.GET cc-relay user:3001").await?, user(3001, 1));
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "needs PostgreSQL"]
async fn a_cluster_opens_no_more_connections_than_its_limit_also_after_it_has_grown() -> Result<()> {
    let shop = Shop::open().await?;
    let mut cache = shop.cache(3, json!({ "loads": { "max_connections": 6 } })).await?;
    for members in [3, 6] {
        cache.grow_to(members);
        // The first nodes give up half of their connections.
        wait_until_async("surplus connections are closed", async || shop.relay.open_connections(), |open| *open <= 6)
            .await;
        shop.relay.take_most_connections();
        let locker = shop.database.connect().await?;
        locker.batch_execute("BEGIN; LOCK users").await?;
        // Each node gets more keys than two queries take.
        let read = async |client: usize| {
            let first = members * 10_000 + client * 200;
            send(&mut cache.connect(client % members).await?, &of_users("MGET", first..first + 200)).await
        };
        let unlock = async {
            cache.wait_for_metric("mizuya_load_connections", |open| open >= 6).await;
            anyhow::Ok(locker.batch_execute("COMMIT").await?)
        };
        try_join(try_join_all((0..members * 4).map(read)), unlock).await?;
        assert_eq!(shop.relay.take_most_connections(), 6);
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "needs PostgreSQL"]
async fn a_slow_miss_holds_up_neither_earlier_hits_nor_later_misses_of_its_pipeline() -> Result<()> {
    let shop = Shop::open().await?;
    shop.sql("CREATE TABLE admins AS TABLE users; ALTER TABLE admins ADD PRIMARY KEY (id)").await?;
    let mut admins = users("admin:{id}");
    admins["table"] = json!("public.admins");
    let cache = shop.cache(1, json!({ "loads": { "rows": [users("user:{id}"), admins] } })).await?;
    let mut client = cache.connect(0).await?;
    let mut other = cache.connect(0).await?;
    send(&mut client, "GET user:1").await?;
    let locker = shop.database.connect().await?;
    locker.batch_execute("BEGIN; LOCK admins").await?;
    let (sender, mut replies) = tokio::sync::mpsc::unbounded_channel();
    let pipeline = ["user:1", "admin:1", "user:2"].map(|key| args(["GET", key]));
    let unlock = async {
        assert_eq!(replies.recv().await, Some(user(1, 1)));
        wait_for_reply(&mut other, "EXISTS user:2", &Reply::Integer(1)).await?;
        assert!(replies.is_empty());
        locker.batch_execute("COMMIT").await?;
        assert_eq!([replies.recv().await, replies.recv().await], [Some(user(1, 1)), Some(user(2, 1))]);
        anyhow::Ok(())
    };
    try_join(client.exchange(&pipeline, |_, reply| drop(sender.send(reply))), unlock).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "needs PostgreSQL"]
async fn a_full_cache_evicts_rows_and_a_row_that_is_too_long_fails_alone() -> Result<()> {
    const BIO: usize = 4000;
    let shop = Shop::open().await?;
    shop.sql(&format!(
        "UPDATE users SET bio = repeat('x', {BIO}); INSERT INTO users (id, bio) VALUES (0, repeat('x', 2000000)), (-1, repeat('x', 500000))"
    ))
    .await?;
    let cache = shop.cache(2, json!({ "max_memory": "8Mi" })).await?;
    let read_all = async |client: usize| {
        let mut connection = cache.connect(client % 2).await?;
        for first in (1..=USERS).step_by(50).skip(client).step_by(4) {
            let row =
                |id| Reply::BulkString(format!(r#"{{"id":{id},"version":1,"bio":"{}"}}"#, "x".repeat(BIO)).into());
            let reply = send(&mut connection, &of_users("MGET", first..first + 50)).await?;
            ensure!(reply == Reply::Array((first..first + 50).map(row).collect()), "{:.200}", format!("{reply:?}"));
        }
        anyhow::Ok(())
    };
    try_join_all((0..4).map(read_all)).await?;
    assert!(cache.cluster.total("mizuya_evictions_total") > 0);

    for node in [0, 1] {
        let mut client = cache.connect(node).await?;
        let mut replies = Vec::new();
        client.exchange(&["user:0", "user:-1"].map(|key| args(["GET", key])), |_, reply| replies.push(reply)).await?;
        assert!(matches!(&replies[0], Reply::Error(text) if text.contains("more than 1048576 bytes")));
        assert!(matches!(&replies[1], Reply::BulkString(row) if row.len() > 500_000));
        // The large row is a hit in a part of the `MGET` whose other keys miss.
        let reply =
            send(&mut client, &format!("{} user:-1", of_users("MGET", 10_000 * (node + 1)..10_000 * (node + 1) + 200)))
                .await?;
        assert!(matches!(&reply, Reply::Array(rows) if rows.last() == Some(&replies[1])));
    }
    assert_eq!(cache.cluster.total("mizuya_load_failures_total"), 0);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "needs PostgreSQL"]
async fn loaded_keys_warm_another_cache_which_reads_its_own_database() -> Result<()> {
    let (here, there) = try_join(Shop::open(), Shop::open()).await?;
    there.sql("UPDATE users SET version = 2").await?;
    let folders = [tempfile::tempdir()?, tempfile::tempdir()?];
    let warming = |at: usize| json!({ "loads": { "warm_caches_dir": folders[at].path() } });
    let caches: [_; 2] = try_join(here.cache(1, warming(0)), there.cache(1, warming(1))).await?.into();
    for (folder, other) in folders.iter().zip(caches.iter().rev()) {
        fs::write(folder.path().join("other"), format!("redis://{}\n", other.address(0)))?;
    }
    // A warmed cache that is down doesn't delay the warming of the others.
    fs::write(folders[0].path().join("down"), "redis://127.0.0.1:1")?;
    let mut client = caches[0].connect(0).await?;
    let mut other = caches[1].connect(0).await?;
    // The node finds the new addresses within some seconds.
    let mut id = 0;
    let warmed_keys = async || {
        id += 1;
        send(&mut client, &format!("GET user:{id}")).await?;
        anyhow::Ok(caches[0].cluster.total("mizuya_load_warmed_keys_total"))
    };
    try_wait_until("a key is warmed", warmed_keys, |count| *count > 0).await?;
    send(&mut client, &of_users("MGET", 1001..1101)).await?;
    wait_for_reply(&mut other, &of_users("EXISTS", 1001..1101), &Reply::Integer(100)).await?;
    assert_eq!(send(&mut other, "GET user:1001").await?, user(1001, 2));
    assert_eq!(caches[1].cluster.total("mizuya_load_warmed_keys_total"), 0);

    assert_eq!(send(&mut other, "PREFETCH user:1001 user:2001 user:0").await?, Reply::Integer(2));
    refusal(&mut other, "PREFETCH user:2002 other", "match a template").await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "needs PostgreSQL"]
async fn a_locked_table_leaves_even_the_only_connection_to_other_tables() -> Result<()> {
    let shop = Shop::open().await?;
    shop.sql("CREATE TABLE admins AS TABLE users; ALTER TABLE admins ADD PRIMARY KEY (id)").await?;
    let mut admins = users("admin:{id}");
    admins["table"] = json!("public.admins");
    let cache =
        shop.cache(1, json!({ "loads": { "max_connections": 1, "rows": [users("user:{id}"), admins] } })).await?;
    let mut blocked = cache.connect(0).await?;
    shop.sql("BEGIN; LOCK admins").await?;
    let unlock = async {
        cache.wait_for_metric("mizuya_load_waiting_keys", |keys| keys == 1).await;
        assert_eq!(send(&mut cache.connect(0).await?, "GET user:2").await?, user(2, 1));
        shop.sql("COMMIT").await
    };
    // If the second read had to wait for the first, the first would time out.
    assert_eq!(try_join(send(&mut blocked, "GET admin:1"), unlock).await?.0, user(1, 1));

    shop.sql("BEGIN; LOCK admins").await?;
    refusal(&mut blocked, "GET admin:2", "LOADFAILED").await?;
    cache.wait_for_problems(|problems| problems.contains("the table is locked"));
    shop.sql("COMMIT").await?;
    wait_for_reply(&mut blocked, "GET admin:2", &user(2, 1)).await
}
