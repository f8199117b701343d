//! `kubectl mizuya migrate` through port forwarding. `operator/kubectl/tests/migration` tests the migration itself.

use anyhow::{Context, Result, ensure};
use mizuya_e2e::load::connection::{Connection, Reply, args};
use mizuya_e2e::testbed::cache::READY_LIMIT;
use mizuya_e2e::testbed::idle_pod::IdlePod;
use mizuya_e2e::testbed::migration::Migration;
use mizuya_e2e::testbed::{Authority, Scenario, Wait, scenario};
use serde_json::json;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::process::Stdio;
use std::time::Duration;
use tokio::process::{Child, Command};

const LIMIT: Duration = Duration::from_mins(8);
const PASSWORD: &str = "former";
const CLIENT: &str = "--cache-certificate=client";

#[test]
fn migrate_moves_keys_from_redis_to_a_cache_to_another_cache_and_back() {
    scenario("migration", LIMIT, async |scenario| {
        let (_redis, address) = start_redis()?;
        let url = format!("redis://{address}");
        let mut redis = Wait::new("redis-server", Duration::from_secs(10))
            .by_polling(async || Ok(Connection::open(address).await.ok()))
            .await?;
        redis.call(&["AUTH", PASSWORD]).await?;
        let pages: Vec<_> = (0..1000).map(|page| args(["SET", &format!("page:{page}"), "old", "EX", "5000"])).collect();
        redis.execute_all(&pages).await?;
        redis.call(&["SET", "long", &"x".repeat(5 << 20)]).await?;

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
        // The comparison must accept the TTLs that this rule shortens.
        open.apply(&json!({ "replicas": 1, "rules": [{ "prefix": "page:", "jitterPercent": 20 }] })).await?;
        open.wait_until_ready(READY_LIMIT).await?;
        guarded.wait_until_ready(READY_LIMIT).await?;

        let log_in =
            async || redis.execute_all(&[args(["HSET", "session", "user", "a"]), args(["DEL", "page:1"])]).await;
        migrate(scenario, &["guarded", CLIENT, "--from", &url], log_in, 1001).await?;
        migrate(scenario, &["open", CLIENT, "--from", "guarded"], async || Ok(()), 1001).await?;
        let mut cache = Connection::open(open.service_address().await?).await?;
        let changes = [args(["DEL", "session"]), args(["SET", "page:2", "new"]), args(["SET", "cart", "1"])];
        let log_out = async || cache.execute_all(&changes).await;
        migrate(scenario, &["open", "--to", &url, "--replace"], log_out, 1001).await?;
        ensure!(redis.call(&["EXISTS", "session", "page:1"]).await? == Reply::Integer(0));
        ensure!(redis.get("page:2").await?.as_deref() == Some("new"));
        Ok(())
    });
}

#[test]
fn migrate_checks_and_moves_a_redis_behind_a_service() {
    scenario("migration-service", LIMIT, async |scenario| {
        let pod = IdlePod::start(&scenario.kubernetes, &scenario.namespace).await?;
        let server = ["redis-server", "--port", "7000", "--save", "", "--requirepass", PASSWORD];
        let _redis = pod.command(&server).stdout(Stdio::null()).spawn()?;
        let mut redis = Wait::new("redis-server", Duration::from_secs(10))
            .by_polling(async || Ok(Connection::open(SocketAddr::new(pod.address, 7000)).await.ok()))
            .await?;
        redis.call(&["AUTH", PASSWORD]).await?;
        let pages: Vec<_> = (0..1000).map(|page| args(["SET", &format!("page:{page}"), "old"])).collect();
        redis.execute_all(&pages).await?;
        let ports = json!([{ "name": "metrics", "port": 9121 }, { "name": "tcp", "port": 6379, "targetPort": 7000 }]);
        let spec = json!({ "selector": { "app": IdlePod::NAME }, "ports": ports });
        let service = json!({ "apiVersion": "v1", "kind": "Service", "metadata": { "name": "valkey" }, "spec": spec });
        scenario.apply(&service.to_string()).await?;

        let check = async |from: &str, password: Option<&str>| {
            let mut kubectl = scenario.plugin("migrate")?;
            kubectl.args(["sessions", "--check", "--from", from]);
            let output = kubectl.envs(password.map(|password| ("MIZUYA_FROM_PASSWORD", password))).output().await?;
            anyhow::Ok(String::from_utf8([output.stdout, output.stderr].concat())?)
        };
        Wait::new("the Service's endpoint", READY_LIMIT)
            .by_polling(async || Ok((!check("svc/valkey", None).await?.contains("no ready pod")).then_some(())))
            .await?;
        for (from, expected) in [
            ("svc/valkey", "needs a password: put it into MIZUYA_FROM_PASSWORD"),
            ("service/valkey:7000", "one of the Service's ports: 9121, 6379"),
            ("service/redis", "has no Service redis"),
        ] {
            let printed = check(from, None).await?;
            ensure!(printed.contains(expected), "--from {from} has printed: {printed}");
        }
        let printed = check("service/valkey", Some(PASSWORD)).await?;
        ensure!(printed.starts_with("# read 1000 of 1000 keys"), "--check has printed: {printed}");
        scenario.apply(&printed).await?;
        let sessions = scenario.cache("sessions");
        sessions.wait_until_ready(READY_LIMIT).await?;

        let write = async || redis.execute_all(&[args(["SET", "page:1", "new"])]).await;
        migrate(scenario, &["sessions", "--from", "service/valkey"], write, 1000).await?;
        let mut cache = sessions.log_in(sessions.service_address().await?).await?;
        ensure!(cache.get("page:1").await?.as_deref() == Some("new"));
        let write = async || cache.execute_all(&[args(["SET", "page:2", "newer"])]).await;
        migrate(scenario, &["sessions", "--to", "service/valkey:6379", "--replace"], write, 1000).await?;
        ensure!(redis.get("page:2").await?.as_deref() == Some("newer"));
        Ok(())
    });
}

/// Calls `write` while the plugin follows the source, and then switches over. The source has `keys` before and after.
async fn migrate(
    scenario: &Scenario,
    arguments: &[&str],
    write: impl AsyncFnOnce() -> Result<()>,
    keys: u32,
) -> Result<()> {
    let mut kubectl = scenario.plugin("migrate")?;
    kubectl.args(arguments).env("MIZUYA_FROM_PASSWORD", PASSWORD).env("MIZUYA_TO_PASSWORD", PASSWORD);
    let migration = Migration::start(kubectl).await?;
    write().await?;
    let result = migration.switch_over().await?;
    let is_equal = result.contains(&format!("comparison: {keys},")) && result.contains("all keys are equal");
    ensure!(is_equal, "migrate {arguments:?} has printed: {result}");
    Ok(())
}

fn start_redis() -> Result<(Child, SocketAddr)> {
    let address = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?.local_addr()?;
    let mut redis = Command::new("redis-server");
    redis.args(["--port", &address.port().to_string(), "--bind", "127.0.0.1", "--save", "", "--requirepass", PASSWORD]);
    let redis = redis.stdout(Stdio::null()).kill_on_drop(true).spawn().context("can't start redis-server")?;
    Ok((redis, address))
}
