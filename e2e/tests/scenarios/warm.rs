//! `kubectl mizuya warm`: a cache is filled before clients need it.

use anyhow::{Context, Result, bail, ensure};
use mizuya_e2e::load::connection::{Connection, Reply, args};
use mizuya_e2e::testbed::cache::READY_LIMIT;
use mizuya_e2e::testbed::program::run_successfully;
use mizuya_e2e::testbed::{Authority, Scenario, Wait, scenario};
use serde_json::json;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::process::Stdio;
use std::time::Duration;
use tokio::process::{Child, Command};

const LIMIT: Duration = Duration::from_mins(8);
const PASSWORD: &str = "former";

#[test]
fn warm_copies_the_entries_of_a_redis_server_and_of_another_cache() {
    scenario("warm", LIMIT, async |scenario| {
        let (_redis, address) = start_redis()?;
        let url = format!("redis://{address}");
        let mut redis = Wait::new("redis-server", Duration::from_secs(10))
            .by_polling(async || Ok(Connection::open(address).await.ok()))
            .await?;
        redis.call(&["AUTH", PASSWORD]).await?;
        for number in 0..3000 {
            redis.call(&["SET", &format!("page:{number}"), "old", "EX", "5000"]).await?;
        }
        redis.call(&["SET", "page:long", &"x".repeat(5 << 20)]).await?;
        redis.call(&["XADD", "page:stream", "*", "a", "b"]).await?;
        redis.call(&["SET", "other", "old"]).await?;
        redis.call(&["SELECT", "1"]).await?;
        write_collections(&mut redis).await?;

        scenario.apply_secret("users", json!({ "redis-password": "first" })).await?;
        let authority = Authority::new()?;
        let mut certificate = authority.sign("guarded")?;
        certificate["ca.crt"] = json!(authority.pem());
        scenario.apply_secret("certificate", certificate).await?;
        scenario.apply_secret("client", authority.sign("client")?).await?;
        let guarded = scenario.cache("guarded");
        let open = scenario.cache("open");
        let tls = json!({ "secretName": "certificate", "requireClientCertificate": true });
        guarded.apply(&json!({ "auth": { "secretName": "users" }, "tls": tls })).await?;
        open.apply(&json!({ "replicas": 1 })).await?;
        open.wait_until_ready(READY_LIMIT).await?;
        guarded.wait_until_ready(READY_LIMIT).await?;
        let client = "--cache-certificate=client";
        let printed = warm(scenario, &["guarded", client, "--from", &format!("{url}/1")]).await?;
        ensure!(printed.trim() == "guarded: copied 4 entries, 0 were already cached", "{printed}");
        let printed = warm(scenario, &["guarded", client, "--from", &url, "--prefix", "page:"]).await?;
        let expected = "guarded: copied 3001 entries, 4 were already cached, 1 have an unsupported type";
        ensure!(printed.trim() == expected, "{printed}");
        // The installed Redis may be too old for hash field TTLs.
        let mut cli = scenario.plugin("cli")?;
        cli.args(["guarded", client, "--database=1"]);
        run_successfully(cli, "hexpire page:hash 900 fields 1 name").await?;

        let mut connection = Connection::open(open.service_address().await?).await?;
        connection.call(&["SET", "page:7", "new"]).await?;
        let printed = warm(scenario, &["open", client, "--from", "guarded", "--max-ttl", "1h"]).await?;
        ensure!(printed.trim() == "open: copied 3004 entries, 1 were already cached", "{printed}");
        ensure!(connection.get("page:7").await?.as_deref() == Some("new"), "a newer value was replaced");
        ensure!(connection.get("page:long").await?.is_some_and(|value| value.len() == 5 << 20));
        for key in ["page:8", "page:long"] {
            require_ttl(&connection.call(&["TTL", key]).await?, 3600).context(key)?;
        }
        connection.call(&["SELECT", "1"]).await?;
        require_same_collections(&mut redis, &mut connection).await
    });
}

/// The list and the sorted set are too long for one command of the copy.
async fn write_collections(redis: &mut Connection) -> Result<()> {
    let mut commands =
        vec![args(["HSET", "page:hash", "name", "a", "size", "b"]), args(["SADD", "page:{set}", "a", "b"])];
    for number in 0..1200 {
        commands.push(args(["RPUSH", "page:list", &(number % 7).to_string()]));
        commands.push(args(["ZADD", "page:zset", &format!("{number}.5"), &format!("member{number}")]));
    }
    commands.extend(["page:hash", "page:{set}", "page:zset"].map(|key| args(["EXPIRE", key, "2000"])));
    redis.execute_all(&commands).await
}

async fn require_same_collections(redis: &mut Connection, copy: &mut Connection) -> Result<()> {
    for command in [
        &["DBSIZE"][..],
        &["HMGET", "page:hash", "name", "size"],
        &["SMISMEMBER", "page:{set}", "a", "b"],
        &["LRANGE", "page:list", "0", "-1"],
        &["ZRANGE", "page:zset", "0", "-1", "WITHSCORES"],
    ] {
        ensure!(copy.call(command).await? == redis.call(command).await?, "{command:?} differs");
    }
    for (key, ttl) in [("page:hash", 2000), ("page:{set}", 2000), ("page:zset", 2000), ("page:list", 3600)] {
        require_ttl(&copy.call(&["TTL", key]).await?, ttl).context(key)?;
    }
    let ttls = copy.call(&["HTTL", "page:hash", "FIELDS", "2", "name", "size"]).await?;
    ensure!(
        matches!(&ttls, Reply::Array(ttls) if matches!(ttls[..], [Reply::Integer(1..=900), Reply::Integer(-1)])),
        "{ttls:?}"
    );
    Ok(())
}

/// Checks a TTL, allowing it to have decreased by up to the test's time limit.
fn require_ttl(reply: &Reply, seconds: i64) -> Result<()> {
    let Reply::Integer(ttl) = *reply else { bail!("TTL returns {reply:?}") };
    ensure!((seconds - LIMIT.as_secs() as i64..=seconds).contains(&ttl), "the TTL is {ttl} s instead of {seconds} s");
    Ok(())
}

/// Runs the plugin as users do, and returns what it prints.
pub(crate) async fn warm(scenario: &Scenario, arguments: &[&str]) -> Result<String> {
    let mut kubectl = scenario.plugin("warm")?;
    kubectl.args(arguments);
    kubectl.env("REDISCLI_AUTH", PASSWORD);
    run_successfully(kubectl, "").await
}

fn start_redis() -> Result<(Child, SocketAddr)> {
    let address = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?.local_addr()?;
    let mut redis = Command::new("redis-server");
    redis.args(["--port", &address.port().to_string(), "--bind", "127.0.0.1", "--save", "", "--requirepass", PASSWORD]);
    let redis = redis.stdout(Stdio::null()).kill_on_drop(true).spawn().context("can't start redis-server")?;
    Ok((redis, address))
}
