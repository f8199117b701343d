//! The checked load, tested with a Redis server: it finds no violation while the server works normally, and finds each
//! kind that a test causes.

use anyhow::{Context, Result, bail};
use mizuya_e2e::load::connection::{Connection, Reply};
use mizuya_e2e::load::{Load, Options, Report, Retries};
use mizuya_e2e::testbed::Wait;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

/// A Redis server that only one test uses.
struct Redis {
    server: Child,
    address: SocketAddr,
}

impl Redis {
    async fn start() -> Result<Self> {
        // Another test's server may bind the port first. Then this server exits, and the next port is tried.
        for _ in 0..10 {
            if let Some(redis) = Self::try_start().await? {
                return Ok(redis);
            }
        }
        bail!("redis-server found no free port")
    }

    async fn try_start() -> Result<Option<Self>> {
        let port = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?.local_addr()?.port();
        let server = Command::new("redis-server")
            .args(["--port", &port.to_string(), "--bind", "127.0.0.1", "--save", "", "--appendonly", "no"])
            .stdout(Stdio::null())
            .spawn()
            .context("can't start redis-server: `apt-get install redis-server` installs it")?;
        let redis = Self { server, address: (Ipv4Addr::LOCALHOST, port).into() };
        let connect = async || Ok(Connection::open(redis.address).await.ok());
        let mut connection = Wait::new("redis-server", Duration::from_secs(10)).by_polling(connect).await?;
        // The reply may come from another test's server, which may also be exiting right now.
        let answer = connection.call(&["INFO", "server"]).await;
        let own = format!("process_id:{}\r", redis.server.id());
        Ok(matches!(answer, Ok(Reply::BulkString(text)) if String::from_utf8_lossy(&text).contains(&own))
            .then_some(redis))
    }

    async fn load(&self) -> Result<Load> {
        let options = Options { keys: 2_000, ..Options::new(self.address, Retries::Off) };
        Load::start(options).await
    }
}

impl Drop for Redis {
    fn drop(&mut self) {
        let _ = self.server.kill();
        let _ = self.server.wait();
    }
}

/// Runs a load and calls `interfere` in the middle of it.
async fn load_with(interfere: impl AsyncFnOnce(&mut Connection) -> Result<()>) -> Result<Report> {
    let redis = Redis::start().await?;
    let mut load = redis.load().await?;
    load.wait_for_writes(8_000).await?;
    interfere(&mut Connection::open(redis.address).await?).await?;
    load.wait_for_writes(500).await?;
    let report = load.finish(&[redis.address]).await?;
    println!("{report}");
    Ok(report)
}

#[tokio::test]
async fn no_violation_is_found_on_a_correct_cache() -> Result<()> {
    let report = load_with(async |_| Ok(())).await?;
    assert!(report.is_correct() && report.errors == 0, "{report}: {:?}", report.examples);
    assert!(report.reads > 100 && report.verified == 2_000, "{report}");
    Ok(())
}

#[tokio::test]
async fn missing_keys_are_reported_as_lost() -> Result<()> {
    let report = load_with(async |redis| redis.call(&["FLUSHALL"]).await.map(drop)).await?;
    assert!(report.lost > 500, "{report}");
    assert_eq!((report.wrong, report.stale, report.errors), (0, 0, 0), "{report}");
    Ok(())
}

#[tokio::test]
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
async fn old_values_are_reported_as_stale_and_deleted_ones_as_resurrected() -> Result<()> {
    let redis = Redis::start().await?;
    let mut load = redis.load().await?;
    load.wait_for_writes(8_000).await?;
    let mut admin = Connection::open(redis.address).await?;
    let mut old = Vec::new();
    for key in (0..2_000).map(|key| format!("load:{key}")) {
        old.extend(admin.get(&key).await?.map(|value| (key, value)));
    }
    load.wait_for_writes(8_000).await?;
    for (key, value) in old {
        admin.call(&["SET", &key, &value]).await?;
    }
    let report = load.finish(&[redis.address]).await?;
    assert!(report.stale > 500 && report.came_back > 20, "{report}");
    assert_eq!((report.wrong, report.errors), (0, 0), "{report}");
    Ok(())
}

#[tokio::test]
async fn refused_commands_are_reported_as_errors() -> Result<()> {
    let redis = Redis::start().await?;
    let mut load = redis.load().await?;
    load.wait_for_writes(2_000).await?;
    let mut admin = Connection::open(redis.address).await?;
    admin.call(&["CONFIG", "SET", "maxmemory", "1"]).await?;
    let refused = async || Ok((load.errors() > 0).then_some(()));
    Wait::new("an error", Duration::from_secs(10)).by_polling(refused).await?;
    admin.call(&["CONFIG", "SET", "maxmemory", "0"]).await?;
    let report = load.finish(&[redis.address]).await?;
    assert!(report.is_correct() && report.errors > 0, "{report}: {:?}", report.examples);
    assert!(report.examples[0].contains("OOM"), "{:?}", report.examples);
    Ok(())
}

#[tokio::test]
async fn a_closed_connection_causes_no_error_with_retries() -> Result<()> {
    let redis = Redis::start().await?;
    let mut load = Load::start(Options { keys: 2_000, ..Options::new(redis.address, Retries::Once) }).await?;
    load.wait_for_writes(2_000).await?;
    let mut admin = Connection::open(redis.address).await?;
    for _ in 0..20 {
        admin.call(&["CLIENT", "KILL", "TYPE", "normal", "SKIPME", "yes"]).await?;
        load.wait_for_writes(100).await?;
    }
    let report = load.finish(&[redis.address]).await?;
    assert!(report.is_correct() && report.errors == 0, "{report}: {:?}", report.examples);
    Ok(())
}
