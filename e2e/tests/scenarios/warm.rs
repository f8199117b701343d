//! `kubectl mizuya warm`: a cache is filled before clients need it.

use anyhow::{Context, Result, bail, ensure};
use mizuya_e2e::load::connection::{Connection, Reply};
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
        redis.call(&["RPUSH", "page:list", "a"]).await?;
        redis.call(&["SET", "other", "old"]).await?;

        scenario.apply_secret("users", json!({ "default": "first\nsecond" })).await?;
        scenario.apply_secret("certificate", Authority::new()?.sign("guarded")?).await?;
        let guarded = scenario.cache("guarded");
        let open = scenario.cache("open");
        guarded.apply(&json!({ "auth": { "secretName": "users" }, "tls": { "secretName": "certificate" } })).await?;
        open.apply(&json!({ "replicas": 1 })).await?;
        open.wait_until_ready(READY_LIMIT).await?;
        guarded.wait_until_ready(READY_LIMIT).await?;
        let printed = warm(scenario, &["guarded", "--from", &url, "--prefix", "page:"]).await?;
        let expected = "guarded: copied 3001 entries, 0 were there already, 1 are not strings";
        ensure!(printed.trim() == expected, "{printed}");

        let mut connection = Connection::open(open.service_address().await?).await?;
        connection.call(&["SET", "page:7", "new"]).await?;
        let printed = warm(scenario, &["open", "--from", "guarded", "--max-ttl", "10m"]).await?;
        ensure!(printed.trim() == "open: copied 3000 entries, 1 were there already", "{printed}");
        ensure!(connection.get("page:7").await?.as_deref() == Some("new"), "a newer value was replaced");
        ensure!(connection.get("page:long").await?.is_some_and(|value| value.len() == 5 << 20));
        for key in ["page:8", "page:long"] {
            let Reply::Integer(ttl) = connection.call(&["TTL", key]).await? else { bail!("TTL returns no number") };
            ensure!((300..=600).contains(&ttl), "{key} lives {ttl} s");
        }
        Ok(())
    });
}

/// Runs the plugin as users do, and returns what it prints.
pub(crate) async fn warm(scenario: &Scenario, arguments: &[&str]) -> Result<String> {
    let mut kubectl = scenario.plugin("warm")?;
    kubectl.args(["--from-namespace", &scenario.namespace]).args(arguments);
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
