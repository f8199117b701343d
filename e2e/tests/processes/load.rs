//! The checked load, tested with a Redis server: it finds no violation while the server works normally, and finds each
//! kind that a test causes.

use anyhow::Result;
use mizuya_e2e::load::connection::Connection;
use mizuya_e2e::load::{Load, Options, Report, Retries};
use mizuya_testkit::{Redis, wait_until_async};

async fn start_load(redis: &Redis) -> Result<Load> {
    Load::start(Options { keys: 2_000, ..Options::new(redis.address(), Retries::Off) }).await
}

/// Runs a load and calls `interfere` in the middle of it.
async fn load_with(interfere: impl AsyncFnOnce(&mut Connection) -> Result<()>) -> Result<Report> {
    let redis = Redis::start();
    let mut load = start_load(&redis).await?;
    load.wait_for_writes(8_000).await?;
    interfere(&mut Connection::open(redis.address()).await?).await?;
    load.wait_for_writes(500).await?;
    let report = load.finish(&[redis.address()]).await?;
    println!("{report}");
    Ok(report)
}

#[tokio::test]
#[ignore = "needs Redis"]
async fn no_violation_is_found_on_a_correct_cache() -> Result<()> {
    let report = load_with(async |_| Ok(())).await?;
    assert!(report.is_correct() && report.errors == 0, "{report}: {:?}", report.examples);
    assert!(report.reads > 100 && report.verified == 2_000, "{report}");
    Ok(())
}

#[tokio::test]
#[ignore = "needs Redis"]
async fn missing_keys_are_reported_as_lost() -> Result<()> {
    let report = load_with(async |redis| redis.call(&["FLUSHALL"]).await.map(drop)).await?;
    assert!(report.lost > 500, "{report}");
    assert_eq!((report.wrong, report.stale, report.errors), (0, 0, 0), "{report}");
    Ok(())
}

#[tokio::test]
#[ignore = "needs Redis"]
async fn foreign_values_are_reported_as_wrong() -> Result<()> {
    let report = load_with(async |redis| {
        for key in 0..2_000 {
            redis.call(&["SET", &format!("load:{key}"), "load:7#1#other"]).await?;
        }
        Ok(())
    })
    .await?;
    assert!(report.wrong > 500, "{report}");
    Ok(())
}

#[tokio::test]
#[ignore = "needs Redis"]
async fn old_values_are_reported_as_stale_and_deleted_ones_as_resurrected() -> Result<()> {
    let redis = Redis::start();
    let mut load = start_load(&redis).await?;
    load.wait_for_writes(8_000).await?;
    let mut admin = Connection::open(redis.address()).await?;
    let mut old = Vec::new();
    for key in (0..2_000).map(|key| format!("load:{key}")) {
        old.extend(admin.get(&key).await?.map(|value| (key, value)));
    }
    load.wait_for_writes(8_000).await?;
    for (key, value) in old {
        admin.call(&["SET", &key, &value]).await?;
    }
    let report = load.finish(&[redis.address()]).await?;
    assert!(report.stale > 500 && report.came_back > 20, "{report}");
    assert_eq!((report.wrong, report.errors), (0, 0), "{report}");
    Ok(())
}

#[tokio::test]
#[ignore = "needs Redis"]
async fn refused_commands_are_reported_as_errors() -> Result<()> {
    let redis = Redis::start();
    let mut load = start_load(&redis).await?;
    load.wait_for_writes(2_000).await?;
    let mut admin = Connection::open(redis.address()).await?;
    admin.call(&["CONFIG", "SET", "maxmemory", "1"]).await?;
    wait_until_async("a command fails", async || load.errors(), |errors| *errors > 0).await;
    admin.call(&["CONFIG", "SET", "maxmemory", "0"]).await?;
    let report = load.finish(&[redis.address()]).await?;
    assert!(report.is_correct() && report.errors > 0, "{report}: {:?}", report.examples);
    assert!(report.examples[0].contains("OOM"), "{:?}", report.examples);
    Ok(())
}

#[tokio::test]
#[ignore = "needs Redis"]
async fn a_closed_connection_causes_no_error_with_retries() -> Result<()> {
    let redis = Redis::start();
    let mut load = Load::start(Options { keys: 2_000, ..Options::new(redis.address(), Retries::Once) }).await?;
    load.wait_for_writes(2_000).await?;
    let mut admin = Connection::open(redis.address()).await?;
    for _ in 0..20 {
        admin.call(&["CLIENT", "KILL", "TYPE", "normal", "SKIPME", "yes"]).await?;
        load.wait_for_writes(100).await?;
    }
    let report = load.finish(&[redis.address()]).await?;
    assert!(report.is_correct() && report.errors == 0, "{report}: {:?}", report.examples);
    Ok(())
}
