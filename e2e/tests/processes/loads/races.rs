//! Rows that change while they are loaded or cached.

use super::shop::{Cache, Shop, refusal, send, user, wait_for_reply};
use anyhow::{Context, Result, ensure};
use futures::future::{try_join, try_join_all};
use mizuya_e2e::load::connection::Reply;
use mizuya_testkit::{try_wait_until, wait_until_async};
use mizuya_wire::admin::{ConfirmChangesRequest, CoveredRows};
use serde_json::{Value, json};
use std::cell::{Cell, RefCell};
use std::time::{Duration, Instant};

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "needs PostgreSQL"]
async fn a_reader_who_comes_after_a_write_does_not_join_the_query_from_before_it() -> Result<()> {
    let shop = Shop::open().await?;
    let cache = shop.cache(1, json!({})).await?;
    let mut early = cache.connect(0).await?;
    let mut writer = cache.connect(0).await?;
    shop.relay.hold_replies();
    let write = async {
        shop.wait_for_queries(1).await?;
        shop.sql("UPDATE users SET version = 2 WHERE id = 7").await?;
        send(&mut writer, "DEL user:7").await?;
        assert_eq!(send(&mut writer, "GET user:7").await?, user(7, 2));
        shop.relay.release();
        anyhow::Ok(())
    };
    let (reply, ()) = try_join(send(&mut early, "GET user:7"), write).await?;
    // The early reader gets its row, although the cache has refused to store it.
    assert_eq!(reply, user(7, 1));
    assert_eq!(send(&mut early, "GET user:7").await?, user(7, 2));
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "needs PostgreSQL"]
async fn another_node_takes_over_the_load_of_a_node_that_dies() -> Result<()> {
    let shop = Shop::open().await?;
    let mut cache = shop.cache(3, json!({})).await?;
    let mut doomed = cache.connect(2).await?;
    let mut other = cache.connect(0).await?;
    shop.relay.hold_replies();
    let kill = async {
        shop.wait_for_queries(1).await?;
        cache.cluster.kill(3);
        shop.relay.release();
        anyhow::Ok(())
    };
    let (_, killed) = tokio::join!(send(&mut doomed, "GET user:7"), kill);
    killed?;
    wait_for_reply(&mut other, "GET user:7", &user(7, 1)).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "needs PostgreSQL"]
async fn a_lossy_restore_brings_back_no_loaded_row() -> Result<()> {
    let shop = Shop::open().await?;
    let volume = tempfile::tempdir()?;
    let settings =
        json!({ "data_dir": volume.path(), "restore": "lossy", "snapshot_interval": "1s", "replica_count": 1 });
    let mut cache = shop.cache(1, settings).await?;
    let mut client = cache.connect(0).await?;
    send(&mut client, "MGET user:7 user:0").await?;
    send(&mut client, "SET ordinary 1").await?;
    let before = cache.cluster.total("mizuya_snapshots_total");
    cache.wait_for_metric("mizuya_snapshots_total", |count| count >= before + 2).await;
    cache.cluster.kill(1);
    shop.sql("UPDATE users SET version = 2 WHERE id = 7; INSERT INTO users VALUES (0)").await?;
    cache.grow_to(1);
    let reply = send(&mut cache.connect(0).await?, "MGET ordinary user:7 user:0").await?;
    assert_eq!(reply, Reply::Array(vec![Reply::BulkString("1".into()), user(7, 2), user(0, 1)]));
    Ok(())
}

const MAX_AGE: Duration = Duration::from_secs(1);
const CHANGING_USERS: usize = 5;

/// Changes a few users all the time, and checks that no reply lacks a change that is older than [`MAX_AGE`].
#[derive(Default)]
struct AgeCheck {
    /// When each change was known to be committed. Change `n` has set the version `n + 2`.
    commits: RefCell<Vec<Instant>>,
    replies: Cell<usize>,
    is_over: Cell<bool>,
}

impl AgeCheck {
    async fn write(&self, shop: &Shop) -> Result<()> {
        while !self.is_over.get() {
            shop.sql(&format!("UPDATE users SET version = version + 1 WHERE id <= {CHANGING_USERS}")).await?;
            self.commits.borrow_mut().push(Instant::now());
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        Ok(())
    }

    async fn read(&self, cache: &Cache, id: usize) -> Result<()> {
        let mut client = cache.connect(0).await?;
        while !self.is_over.get() {
            let begun = Instant::now();
            let row = client.get(&format!("user:{id}")).await?.context("the user is missing")?;
            let version = serde_json::from_str::<Value>(&row)?["version"].as_u64().context("the row has no version")?;
            let missed = self.commits.borrow().get(version as usize - 1).copied();
            let age = missed.map_or_default(|commit| begun.saturating_duration_since(commit));
            ensure!(age <= MAX_AGE, "{row} lacks a change that was committed {age:?} before the read");
            self.replies.set(self.replies.get() + 1);
        }
        Ok(())
    }

    /// Waits until twice [`MAX_AGE`] has passed and the readers have received over 100 more replies.
    async fn go_on(&self) {
        let until = Instant::now() + 2 * MAX_AGE;
        let replies = self.replies.get() + 100;
        let is_done = |count: &_| Instant::now() > until && *count > replies;
        wait_until_async("the readers get replies", async || self.replies.get(), is_done).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "needs PostgreSQL"]
async fn no_reply_is_older_than_max_age_also_while_the_change_stream_is_down() -> Result<()> {
    let shop = Shop::open().await?;
    let rule = json!({ "prefix": "user:", "serve_stale": "1m" });
    let cache = shop.cache(1, json!({ "loads": { "max_age": "1s" }, "maps": [{ "rules": [rule] }] })).await?;
    let mut client = cache.connect(0).await?;
    let hit = "EVAL return(redis.call('get',KEYS[1])) 1 user:100";
    let check = AgeCheck::default();
    let faults = async {
        for _ in 0..2 {
            let stream = shop.follow_changes(&cache).await?;
            let read = async || {
                send(&mut client, "GET user:100").await?;
                send(&mut client, hit).await
            };
            try_wait_until("a read hits", read, |reply| *reply == user(100, 1)).await?;
            check.go_on().await;
            drop(stream);
            check.go_on().await;
            assert_eq!(cache.cluster.total("mizuya_load_too_old"), 1);
            refusal(&mut client, hit, "NOTLOADED").await?;
            refusal(&mut client, "GETRANGE user:100 0 -1", "NOTLOADED").await?;
        }
        check.is_over.set(true);
        anyhow::Ok(())
    };
    let readers = try_join_all((1..=CHANGING_USERS).map(|id| check.read(&cache, id)));
    tokio::try_join!(check.write(&shop), readers, faults).map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "needs PostgreSQL"]
async fn a_near_cache_does_not_outlast_max_age() -> Result<()> {
    let shop = Shop::open().await?;
    let cache = shop.cache(2, json!({ "near_cache_ttl": "100ms", "loads": { "max_age": "1s" } })).await?;
    for version in 1.. {
        // The test acts as the change stream: it confirms one clock reading, and then stalls.
        for node in [0, 1] {
            let mut admin = cache.cluster.admin(node + 1);
            let confirmed = Some(admin.confirm_changes(ConfirmChangesRequest::default()).await?.into_inner());
            let covered = vec![CoveredRows { key: "user:{id}".to_owned(), table: "public.users".to_owned() }];
            admin.confirm_changes(ConfirmChangesRequest { confirmed, covered, ..Default::default() }).await?;
        }
        let promised = Instant::now() + MAX_AGE;
        send(&mut cache.connect(0).await?, "DEL user:7").await?;
        send(&mut cache.connect(0).await?, "GET user:7").await?;
        shop.sql("UPDATE users SET version = version + 1 WHERE id = 7").await?;
        let read = async |node: usize| {
            let mut client = cache.connect(node).await?;
            while Instant::now() < promised {
                send(&mut client, "GET user:7").await?;
            }
            send(&mut client, "GET user:7").await
        };
        assert_eq!(try_join_all([0, 1].map(read)).await?, [user(7, version + 1), user(7, version + 1)]);
        // On a busy machine the key may not become hot.
        if version >= 10 || version >= 2 && cache.cluster.total("mizuya_near_cache_hits_total") > 0 {
            break;
        }
    }
    Ok(())
}
