//! Which keys are loaded, and what clients may do with them.

use super::shop::{Queries, Shop, refusal, send, user, users, wait_for_reply};
use anyhow::Result;
use mizuya_e2e::load::connection::{Reply, args};
use serde_json::json;
use std::fs;

fn text(text: &str) -> Reply {
    Reply::BulkString(text.to_owned().into())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "needs PostgreSQL"]
async fn a_row_has_one_key_and_no_other_spelling_fails_its_batch() -> Result<()> {
    const UUID: &str = "a0eebc99-9c0b-4ef8-bb6d-6bb9bd380a11";
    let shop = Shop::open().await?;
    shop.sql(&format!(
        r#"CREATE COLLATION any_case (provider = icu, locale = 'und-u-ks-level2', deterministic = false);
           CREATE TABLE "Odd ""names" (id uuid PRIMARY KEY, name text COLLATE any_case UNIQUE, r int, "a""; --" int);
           INSERT INTO "Odd ""names" VALUES ('{UUID}', 'o''neil', 1, 2)"#
    ))
    .await?;
    let odd = |key| json!({ "key": key, "table": "public.Odd \"names", "columns": ["r", "a\"; --"], "ttl": "1h" });
    let cache =
        shop.cache(1, json!({ "loads": { "rows": [users("user:{id}"), odd("id:{id}"), odd("name:{name}")] } })).await?;
    let mut client = cache.connect(0).await?;
    let row = text(r#"{"r":1,"a\"; --":2}"#);
    for (key, others, expected) in [
        ("user:7", "user:007 user:+7 user:x user:99999999999 user:7:cart user:1);DROP".to_owned(), user(7, 1)),
        (&format!("id:{UUID}"), format!("id:{} id:7", UUID.to_uppercase()), row.clone()),
        ("name:o'neil", "name:O'NEIL name:a\0b name:NULL name:\"}".to_owned(), row),
    ] {
        let nils = others.split(' ').map(|_| Reply::Null);
        let reply = send(&mut client, &format!("MGET {others} {key}")).await?;
        assert_eq!(reply, Reply::Array(nils.chain([expected]).collect()), "{key}");
    }
    shop.reset_queries().await?;
    assert_eq!(send(&mut client, "GET user:y").await?, Reply::Null);
    assert_eq!(shop.queries().await?.count, 0);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "needs PostgreSQL"]
async fn a_user_who_may_not_read_a_key_loads_nothing() -> Result<()> {
    let shop = Shop::open().await?;
    let passwords = tempfile::tempdir()?;
    fs::write(passwords.path().join("app"), "password")?;
    let auth = json!({ "dir": passwords.path(), "permissions": { "app": "~user:1* +@read +@connection" } });
    let cache = shop.cache(1, json!({ "auth": auth, "loads": { "public": false } })).await?;
    let mut client = cache.connect(0).await?;
    refusal(&mut client, "GET user:1", "NOAUTH").await?;
    send(&mut client, "AUTH app password").await?;
    for line in ["GET user:2", "MGET user:1 user:2", "FETCH user:2", "PREFETCH user:2"] {
        refusal(&mut client, line, "NOPERM").await?;
    }
    assert_eq!(shop.queries().await?.count, 0);
    assert_eq!(send(&mut client, "GET user:1").await?, user(1, 1));
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "needs PostgreSQL"]
async fn with_strict_an_mget_loads_rows_only_if_all_its_keys_are_loaded_keys() -> Result<()> {
    let shop = Shop::open().await?;
    let cache = shop.cache(2, json!({ "isolation": "strict" })).await?;
    let mut client = cache.connect(0).await?;
    send(&mut client, "SET a 1").await?;
    refusal(&mut client, "MGET a user:7", "NOTLOADED").await?;
    assert_eq!(send(&mut client, "MGET user:7 user:8").await?, Reply::Array(vec![user(7, 1), user(8, 1)]));
    assert_eq!(send(&mut client, "MGET a user:7").await?, Reply::Array(vec![text("1"), user(7, 1)]));
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "needs PostgreSQL"]
async fn clients_can_delete_a_loaded_key_but_neither_write_it_nor_take_its_token() -> Result<()> {
    let shop = Shop::open().await?;
    let cache = shop.cache(2, json!({ "maps": [{ "rules": [{ "prefix": "user:", "serve_stale": "1m" }] }] })).await?;
    for node in [0, 1] {
        let mut client = cache.connect(node).await?;
        let served = |state, row| Reply::Array(vec![text(state), text("serve"), Reply::Null, row]);
        assert_eq!(send(&mut client, "FETCH user:7").await?, served("fresh", user(7, 1)));
        assert_eq!(send(&mut client, "FETCH user:0").await?, served("negative", Reply::Null));
        refusal(&mut client, "FETCH user:8 loader claim 5000", "syntax").await?;
        client.execute_all(&[args(["MSET", "a", "1", "{user:7}b", "1"])]).await?;
        for line in [
            "SET user:7 x",
            "SET user:8 x NX",
            "MSET c 1 user:8 x",
            "APPEND user:7 x",
            "HSET user:8 a 1",
            "PERSIST user:7",
            "GETEX user:7 EX 100000",
            "FILL user:7 0 x",
            "RESTORE user:7 0 x REPLACE",
            "RENAME a user:7",
            "RENAME {user:7}b user:7",
            "COPY a user:7 REPLACE",
            "DM.PUT cc-relay user:7 x",
            "DM.INCR cc-relay user:8 1",
            "EVAL return(redis.call('set',KEYS[1],'x')) 1 user:7",
            "EVAL return(redis.call('set','user:7','x')) 1 a",
        ] {
            refusal(&mut client, line, "LOADEDKEY").await?;
        }
        send(&mut client, "MULTI").await?;
        send(&mut client, "SET c 1").await?;
        refusal(&mut client, "SET user:7 x", "LOADEDKEY").await?;
        refusal(&mut client, "EXEC", "EXECABORT").await?;
        let expected = Reply::Array(vec![text("1"), text("1"), Reply::Null, user(7, 1)]);
        assert_eq!(send(&mut client, "MGET a {user:7}b c user:7").await?, expected);

        // Transactions and scripts get hits, and can't wait for a row.
        let get = "EVAL return(redis.call('get',KEYS[1])) 1";
        assert_eq!(send(&mut client, &format!("{get} user:7")).await?, user(7, 1));
        assert!(refusal(&mut client, &format!("{get} user:8"), "NOTLOADED").await?.contains("MGET"));
        for keys in ["'user:8'", "'user:7','user:8'"] {
            refusal(&mut client, &format!("EVAL return(redis.call('mget',{keys})) 1 user:8"), "NOTLOADED").await?;
        }
        client.execute_all(&[args(["MULTI"]), args(["FETCH", "user:8"]), args(["GET", "user:7"])]).await?;
        let Reply::Array(replies) = send(&mut client, "EXEC").await? else { panic!("EXEC has failed") };
        assert!(
            matches!(&replies[..], [Reply::Error(miss), hit] if miss.starts_with("NOTLOADED") && *hit == user(7, 1))
        );

        client.execute_all(&[args(["SELECT", "1"]), args(["SET", "user:8", "x"])]).await?;
        assert_eq!(send(&mut client, "GET user:7").await?, Reply::Null);
        refusal(&mut client, "MOVE user:8 0", "LOADEDKEY").await?;
        refusal(&mut client, "COPY user:8 user:8 DB 0", "LOADEDKEY").await?;
        send(&mut client, "SELECT 0").await?;
        assert_eq!(send(&mut client, "INVALIDATE user:7").await?, Reply::Integer(1));
        send(&mut client, "DEL user:7").await?;
        assert_eq!(send(&mut client, "GET user:7").await?, user(7, 1));
        assert_eq!(send(&mut client, "DEL user:7").await?, Reply::Integer(1));
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "needs PostgreSQL"]
async fn changes_of_the_table_end_rows_and_remembered_absences() -> Result<()> {
    let shop = Shop::open().await?;
    let rule = json!({ "prefix": "user:", "negative_ttl": "1h", "fill_window": "1s" });
    let cache = shop.cache(2, json!({ "maps": [{ "rules": [rule] }] })).await?;
    let _stream = shop.follow_changes(&cache).await?;
    let mut client = cache.connect(1).await?;
    let read = "MGET user:0 user:1 user:2";
    for _ in 0..2 {
        assert_eq!(send(&mut client, read).await?, Reply::Array(vec![Reply::Null, user(1, 1), user(2, 1)]));
        assert_eq!(shop.queries().await?, Queries { count: 1, rows: 2 });
    }
    shop.sql("INSERT INTO users VALUES (0); UPDATE users SET version = 2 WHERE id = 1; DELETE FROM users WHERE id = 2")
        .await?;
    wait_for_reply(&mut client, read, &Reply::Array(vec![user(0, 1), user(1, 2), Reply::Null])).await?;
    shop.sql("TRUNCATE users").await?;
    wait_for_reply(&mut client, read, &Reply::Array(vec![Reply::Null; 3])).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "needs PostgreSQL"]
async fn hidden_keys_are_read_from_the_database_and_hits_are_compared_with_it() -> Result<()> {
    let shop = Shop::open().await?;
    let rules = json!([
        { "prefix": "user:1", "shadow": true },
        { "prefix": "user:2", "enabled_percent": 0 },
        { "prefix": "user:3", "compare_one_in": 1 },
    ]);
    let mut cache = shop.cache(1, json!({ "maps": [{ "rules": rules }] })).await?;
    let mut client = cache.connect(0).await?;
    send(&mut client, "MGET user:1 user:2 user:3 user:4").await?;
    // No change stream is running.
    shop.sql("UPDATE users SET version = 2 WHERE id < 5").await?;
    let reply = send(&mut client, "MGET user:1 user:2 user:4").await?;
    assert_eq!(reply, Reply::Array(vec![user(1, 2), user(2, 2), user(4, 1)]));
    assert_eq!(cache.cluster.total("mizuya_shadow_hits_total"), 1);
    wait_for_reply(&mut client, "GET user:3", &user(3, 2)).await?;
    cache.wait_for_metric("mizuya_differing_values_total", |count| count == 1).await;

    // Templates change while the node runs.
    cache.configure(json!({ "loads": { "rows": [users("v2:user:{id}")] } }));
    wait_for_reply(&mut client, "GET v2:user:4", &user(4, 2)).await?;
    client.execute_all(&[args(["SET", "user:4", "ordinary"])]).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "needs PostgreSQL"]
async fn a_disabled_cache_reads_every_row_from_the_database() -> Result<()> {
    let shop = Shop::open().await?;
    let cache = shop.cache(1, json!({ "mode": "disabled", "replica_count": 1 })).await?;
    let mut client = cache.connect(0).await?;
    for version in [1, 2] {
        shop.sql(&format!("UPDATE users SET version = {version} WHERE id = 1")).await?;
        assert_eq!(send(&mut client, "MGET user:1 user:0").await?, Reply::Array(vec![user(1, version), Reply::Null]));
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "needs PostgreSQL"]
async fn a_rule_compresses_loaded_rows() -> Result<()> {
    let shop = Shop::open().await?;
    shop.sql("UPDATE users SET bio = repeat('tea ', 1000) WHERE id = 7").await?;
    let cache = shop.cache(2, json!({ "maps": [{ "rules": [{ "prefix": "user:", "compress": true }] }] })).await?;
    let row = text(&format!(r#"{{"id":7,"version":1,"bio":"{}"}}"#, "tea ".repeat(1000)));
    for node in [0, 1, 0] {
        assert_eq!(send(&mut cache.connect(node).await?, "GET user:7").await?, row);
        cache.wait_for_metric("mizuya_rule_saved_bytes", |saved| saved > 3000).await;
    }
    assert_eq!(shop.queries().await?.count, 1);
    Ok(())
}
