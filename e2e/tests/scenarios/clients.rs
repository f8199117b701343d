//! Existing Redis clients and a framework, connected to the Service.

use anyhow::{Context, Result, ensure};
use mizuya_e2e::source_tree;
use mizuya_e2e::testbed::cache::READY_LIMIT;
use mizuya_e2e::testbed::program::{run, run_successfully};
use mizuya_e2e::testbed::{python_with_redis, scenario};
use serde_json::json;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::process::Command;

#[test]
fn clients_redis_cli_redis_benchmark_redis_py_and_django_work() {
    scenario("clients", Duration::from_secs(400), async |scenario| {
        let cache = scenario.cache("served");
        cache.apply(&json!({})).await?;
        cache.wait_until_ready(READY_LIMIT).await?;
        let service = cache.service_address().await?;
        redis_cli(service).await?;
        redis_benchmark(service).await?;
        for script in ["redis_py.py", "django_cache.py"] {
            python(script, service).await?;
        }
        Ok(())
    });
}

#[test]
fn clients_get_an_error_instead_of_an_unisolated_script_with_strict_isolation() {
    scenario("strict", Duration::from_secs(400), async |scenario| {
        let cache = scenario.cache("strict");
        cache.apply(&json!({ "replicas": 1 })).await?;
        cache.wait_until_ready(READY_LIMIT).await?;
        let pods = cache.pod_names().await?;
        let before = cache.pod_uid(&pods[0]).await?;
        cache.apply(&json!({ "replicas": 1, "isolation": "strict" })).await?;
        cache.wait_until_ready(READY_LIMIT).await?;
        ensure!(cache.pod_uid(&pods[0]).await? == before, "the change of the level has replaced the pod");
        let script = "for i = 1, 3000 do assert(redis.call('SET', i, i)) end";
        let service = cache.service_address().await?;
        let reply = client("redis-cli", service, &["EVAL", script, "0"]).await?;
        ensure!(reply.starts_with("CROSSSLOT not executed"), "{reply}");
        let keys = client("redis-cli", service, &["DBSIZE"]).await?;
        ensure!(keys.trim() == "0", "{keys} keys were written");
        Ok(())
    });
}

async fn redis_cli(service: SocketAddr) -> Result<()> {
    let call = async |args: &[&str]| client("redis-cli", service, args).await;
    for protocol in ["-2", "-3"] {
        ensure!(call(&[protocol, "PING"]).await?.trim() == "PONG", "PING");
        ensure!(call(&[protocol, "SET", "greeting", "hello", "EX", "100"]).await?.trim() == "OK", "SET");
        ensure!(call(&[protocol, "GET", "greeting"]).await?.trim() == "hello", "GET");
        ensure!(call(&[protocol, "MSET", "a", "1", "b", "2"]).await?.trim() == "OK", "MSET");
        ensure!(call(&[protocol, "MGET", "a", "b", "none"]).await? == "1\n2\n\n", "MGET");
        ensure!(call(&[protocol, "DEL", "a", "b", "greeting"]).await?.trim() == "3", "DEL");
    }
    call(&["SET", "scanned", "1"]).await?;
    ensure!(call(&["--scan"]).await?.lines().any(|key| key == "scanned"), "--scan");
    ensure!(call(&["INFO", "stats"]).await?.contains("keyspace_hits:"), "INFO stats");
    ensure!(call(&["INFO", "server"]).await?.contains("redis_version"), "INFO");
    Ok(())
}

async fn redis_benchmark(service: SocketAddr) -> Result<()> {
    // redis-benchmark doesn't reconnect, so new nodes must not rebalance its connections.
    let args = ["-t", "ping,set,get,incr,mset", "-n", "20000", "-c", "20", "-P", "80", "-r", "10000", "-q"];
    let printed = client("redis-benchmark", service, &args).await?;
    let results: Vec<&str> = printed.split(['\r', '\n']).filter(|line| line.contains("requests per second")).collect();
    println!("{}", results.join("\n"));
    ensure!(results.len() >= 6, "{printed}");
    ensure!(!printed.contains("Error"), "{printed}");
    Ok(())
}

async fn client(program: &str, service: SocketAddr, args: &[&str]) -> Result<String> {
    let mut command = Command::new(program);
    command.args(["-h", &service.ip().to_string(), "-p", &service.port().to_string()]).args(args);
    let output = run(command, "").await.context("`apt-get install redis-tools` installs it")?;
    ensure!(
        output.success && !output.stderr.contains("rror"),
        "{program} {args:?}: {}{}",
        output.stdout,
        output.stderr
    );
    Ok(output.stdout)
}

async fn python(script: &str, service: SocketAddr) -> Result<()> {
    let python = python_with_redis().await?;
    let script = source_tree().join("e2e/tests/scenarios").join(script);
    let mut command = Command::new(python);
    command.arg(script).args([service.ip().to_string(), service.port().to_string()]);
    println!("{}", run_successfully(command, "").await?);
    Ok(())
}
