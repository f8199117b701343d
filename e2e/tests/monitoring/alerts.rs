//! Real caches under load and with real faults, as Prometheus sees them.

use crate::dashboard::{self, Panels};
use crate::prometheus::Prometheus;
use anyhow::{Context, Result, bail, ensure};
use mizuya_e2e::autoscale::readers::Readers;
use mizuya_e2e::load::connection::{Command, Connection, Reply, args};
use mizuya_e2e::testbed::cache::{Ballast, CLIENT_PORT, READY_LIMIT};
use mizuya_e2e::testbed::program::run_successfully;
use mizuya_e2e::testbed::{Authority, Cache, Postgres, scenario};
use serde_json::{Value, json};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::sleep;
use tokio_postgres::Client;
use tokio_util::task::AbortOnDropHandle;

const LIMIT: Duration = Duration::from_mins(25);
const ORIGIN_PORT: u16 = 8090;
/// Longer than the `for` of the alerts that compare with an hour ago, which need a healthy past.
const HEALTHY_TIME: &str = "75s";
/// A busy test machine makes these alerts fire, and rightly so.
const DEPEND_ON_THE_MACHINE: [&str; 2] = ["MizuyaHighLatency", "MizuyaHighCpu"];

/// Runs until it is dropped.
type Task = AbortOnDropHandle<()>;

/// Repeats a step with a counter. Errors are expected while the cache has faults.
fn repeat<F>(pause: Duration, step: impl Fn(u64) -> F + Send + 'static) -> Task
where
    F: Future<Output = Result<()>> + Send,
{
    AbortOnDropHandle::new(tokio::spawn(async move {
        for count in 0..u64::MAX {
            drop(step(count).await);
            sleep(pause).await;
        }
    }))
}

fn keep_sending(address: SocketAddr, commands: impl Fn(u64) -> Vec<Command> + Send + 'static) -> Task {
    repeat(Duration::from_millis(100), move |count| {
        let commands = commands(count);
        async move { Connection::open(address).await?.execute_all(&commands).await }
    })
}

fn keep_requesting(cache: SocketAddr, pause: Duration) -> Task {
    repeat(pause, move |count| async move {
        let mut stream = TcpStream::connect((cache.ip(), ORIGIN_PORT)).await?;
        let request = format!("GET /-/healthy?{count} HTTP/1.1\r\nHost: shop\r\nConnection: close\r\n\r\n");
        stream.write_all(request.as_bytes()).await?;
        Ok(stream.read_to_end(&mut Vec::new()).await.map(drop)?)
    })
}

/// Keeps reading one key with `FETCH`, and filling it with the value that `source` returns.
fn keep_filling(address: SocketAddr, key: &'static str, source: fn(u64) -> u64) -> Task {
    repeat(Duration::from_millis(500), move |count| async move {
        let mut connection = Connection::open(address).await?;
        let Reply::Array(reply) = connection.call(&["FETCH", key]).await? else { bail!("FETCH returns an array") };
        let token = reply.get(2).and_then(token_text).context("another client fills")?;
        connection.call(&["FILL", key, &token, &source(count).to_string(), "EX", "600"]).await.map(drop)
    })
}

fn token_text(token: &Reply) -> Option<String> {
    match token {
        Reply::BulkString(bytes) => String::from_utf8(bytes.to_vec()).ok(),
        Reply::Integer(number) => Some(number.to_string()),
        _ => None,
    }
}

fn keep_inserting(sql: &Arc<Client>) -> Task {
    let sql = sql.clone();
    repeat(Duration::from_secs(1), move |_| {
        let sql = sql.clone();
        async move { Ok(sql.batch_execute("INSERT INTO stock DEFAULT VALUES").await?) }
    })
}

/// Uses every feature that has a panel. Prometheus serves as the HTTP origin.
fn shop_spec(origin: SocketAddr) -> Value {
    json!({
        "autoscaling": { "minReplicas": 3, "maxReplicas": 9 },
        "sizing": { "shrinkAfter": "10m" },
        "resources": { "requests": { "cpu": "500m" }, "limits": { "memory": "256Mi" } },
        "memory": { "maxMemory": "16Mi" },
        "maxConcurrentFills": 9,
        "rules": [{ "prefix": "session:", "eviction": "last" }, { "prefix": "price:", "compareOneIn": 1 }],
        "tls": { "secretName": "tls", "mode": "optional" },
        "origins": [{ "name": "catalog", "port": ORIGIN_PORT, "url": format!("http://{origin}") }],
        "postgres": {
            "secretName": "database",
            "invalidation": { "tables": [{ "name": "stock", "keys": ["stock:{id}"] }] },
        },
    })
}

#[test]
fn a_healthy_cache_fills_the_dashboard_and_raises_no_alert_until_its_workload_goes_wrong() {
    scenario("alerts-workload", LIMIT, async |scenario| {
        scenario.ends_with_a_broken_cache();
        let prometheus = Prometheus::start(scenario).await?;
        let database = Postgres::start().await?;
        scenario.apply_secret("database", database.admit_pods(scenario.kubernetes.host_address()?).await?).await?;
        let sql = Arc::new(database.connect().await?);
        sql.batch_execute("CREATE TABLE stock (id bigserial PRIMARY KEY); ALTER TABLE stock OWNER TO shop").await?;
        sql.batch_execute("ALTER SYSTEM SET max_slot_wal_keep_size = '1GB'").await?;
        sql.batch_execute("SELECT pg_reload_conf()").await?;
        scenario.apply_secret("tls", Authority::new()?.sign("shop")?).await?;
        let cache = scenario.cache("shop");
        cache.apply(&shop_spec(prometheus.address)).await?;
        cache.wait_until_ready(READY_LIMIT).await?;
        cache.wait_for_condition("InvalidationReady", "True", READY_LIMIT).await?;

        let address = cache.service_address().await?;
        let _ballast = Ballast::start(&cache).await?;
        let readers = Readers::start(address, 1000);
        let _healthy = [
            keep_requesting(address, Duration::from_millis(500)),
            keep_filling(address, "price:1", |_| 7),
            // A client error such as `WRONGTYPE` must not fire an alert.
            keep_sending(address, |_| vec![args(["SET", "session:0", "x"]), args(["LPUSH", "session:0", "x"])]),
        ];
        let _inserts = keep_inserting(&sql);
        dashboard::require_data(&prometheus, &cache, Panels::OfHealthyCache).await?;
        require_silence(&prometheus).await?;

        readers.read_each_key_once();
        let _crawler = keep_requesting(address, Duration::from_millis(20));
        let _changing_source = keep_filling(address, "price:2", |count| count);
        scenario.apply_secret("tls", certificate_for_a_day().await?).await?;
        let changes =
            ["MizuyaHitRatioDropped", "MizuyaOriginTrafficHigh", "MizuyaStaleValues", "MizuyaCertificateExpiring"];
        prometheus.wait_for_alerts("shop", &changes).await?;

        drop(readers);
        cache.patch(&json!({ "autoscaling": { "maxReplicas": 4 } })).await?;
        let _abandoned_fills = keep_sending(address, |count| vec![args(["FETCH", &format!("abandoned:{count}")])]);
        let session = |id: String| args(["SET", &id, &"x".repeat(20_000)]);
        let _sessions = keep_sending(address, move |count| {
            (0..10).map(|index| session(format!("session:{count}:{index}"))).collect()
        });
        let growth =
            ["MizuyaFillsDelayed", "MizuyaProtectedMemoryFilling", "MizuyaProtectedKeysEvicted", "MizuyaAtMaxReplicas"];
        prometheus.wait_for_alerts("shop", &growth).await
    });
}

async fn require_silence(prometheus: &Prometheus<'_>) -> Result<()> {
    let is_silent = async || {
        prometheus.require_data(&format!("cache:mizuya_hit_ratio:rate5m offset {HEALTHY_TIME} > 0.8")).await?;
        let mut active = prometheus.alerts("ALERTS").await?;
        active.retain(|name| !DEPEND_ON_THE_MACHINE.contains(&name.as_str()));
        ensure!(active.is_empty(), "pending or firing: {active:?}");
        Ok(())
    };
    prometheus.wait_until("no alert is pending or firing", is_silent).await?;
    let mut fired = prometheus.fired("shop").await?;
    fired.extend(prometheus.fired("").await?);
    fired.retain(|name| !DEPEND_ON_THE_MACHINE.contains(&name.as_str()));
    ensure!(fired.is_empty(), "false alarms: {fired:?}");
    Ok(())
}

async fn certificate_for_a_day() -> Result<Value> {
    let mut openssl = tokio::process::Command::new("openssl");
    openssl.args("req -x509 -newkey rsa:2048 -nodes -days 1 -subj /CN=shop -keyout - -out -".split(' '));
    let pem = run_successfully(openssl, "").await?;
    let (key, certificate) = pem.split_at(pem.find("-----BEGIN CERTIFICATE").context("openssl made no certificate")?);
    Ok(json!({ "tls.crt": certificate, "tls.key": key }))
}

#[test]
fn slow_scripts_raise_the_alerts_for_cpu_and_latency() {
    scenario("alerts-cpu", LIMIT, async |scenario| {
        let prometheus = Prometheus::start(scenario).await?;
        let cache = scenario.cache("busy");
        cache.apply(&json!({ "resources": { "requests": { "cpu": "1" }, "limits": { "memory": "256Mi" } } })).await?;
        cache.wait_until_ready(READY_LIMIT).await?;
        let address = cache.service_address().await?;
        // Each script runs until its time limit, and delays the writes that other pods forward to its pod.
        let script = |_| vec![args(["EVAL", "while true do end", "1", "key"]); 10];
        let _scripts: Vec<Task> = (0..3).map(|_| keep_sending(address, script)).collect();
        let _writes = keep_sending(address, |_| (0..20).map(|key| args(["SET", &key.to_string(), "x"])).collect());
        prometheus.wait_for_alerts("busy", &DEPEND_ON_THE_MACHINE).await
    });
}

/// Kills the pod's process whenever it starts, which Kubernetes calls `CrashLoopBackOff`.
fn keep_crashing(cache: &Cache, ordinal: u32) -> Task {
    let cache = cache.clone();
    repeat(Duration::from_millis(500), move |_| {
        let cache = cache.clone();
        async move { cache.kill_pod(&cache.pod(ordinal)).await }
    })
}

#[test]
fn crashing_pods_raise_the_alerts_for_outages() {
    scenario("alerts-outage", LIMIT, async |scenario| {
        scenario.ends_with_a_broken_cache();
        let mut prometheus = Prometheus::start(scenario).await?;
        scenario.cache("new").apply(&json!({ "auth": { "secretName": "missing" } })).await?;
        let cache = scenario.cache("fragile");
        cache.apply(&json!({})).await?;
        cache.wait_until_ready(READY_LIMIT).await?;
        let survivor = cache.reachable_address(&cache.pod(0), CLIENT_PORT).await?;
        let _client = keep_sending(survivor, |count| vec![args(["SET", &count.to_string(), "x"])]);

        let _first = keep_crashing(&cache, 1);
        prometheus.wait_for_alerts("fragile", &["MizuyaPodDown", "MizuyaMemberDown"]).await?;
        let outage = ["MizuyaCacheUnavailable", "MizuyaPartitionsUnavailable", "MizuyaCommandsFailing"];
        let fired = prometheus.fired("fragile").await?;
        ensure!(!outage.iter().any(|name| fired.contains(*name)), "the loss of one pod is no outage: {fired:?}");

        let _second = keep_crashing(&cache, 2);
        prometheus.wait_for_alerts("fragile", &[&outage[..], &["MizuyaProblemReported"]].concat()).await?;
        dashboard::require_data(&prometheus, &cache, Panels::OfFaults).await?;

        prometheus.wait_for_alerts("new", &["MizuyaCacheStalled"]).await?;
        let fired = prometheus.fired("new").await?;
        ensure!(fired.len() == 1, "a cache that has never served has no outage: {fired:?}");

        prometheus.lose_operator()?;
        prometheus.wait_for_alerts("", &["MizuyaOperatorDown"]).await
    });
}

#[test]
fn the_crash_of_an_only_copy_raises_the_alert_for_lost_data() {
    scenario("alerts-loss", LIMIT, async |scenario| {
        scenario.ends_with_a_broken_cache();
        let prometheus = Prometheus::start(scenario).await?;
        let cache = scenario.cache("single");
        cache.apply(&json!({ "replication": { "factor": 1 } })).await?;
        cache.wait_until_ready(READY_LIMIT).await?;
        let is_scraped = async || prometheus.require_data("count(mizuya_lost_partitions_total) == 3").await;
        prometheus.wait_until("Prometheus scrapes all pods", is_scraped).await?;
        cache.kill_pod(&cache.pod(1)).await?;
        prometheus.wait_for_alerts("single", &["MizuyaDataLost"]).await
    });
}

#[test]
fn many_unfinished_commands_raise_the_alert_for_memory_pressure() {
    scenario("alerts-memory", LIMIT, async |scenario| {
        scenario.ends_with(&["mizuya_memory_budget_bytes"]);
        let prometheus = Prometheus::start(scenario).await?;
        let cache = scenario.cache("tight");
        let limits = json!({ "limits": { "memory": "128Mi" } });
        cache.apply(&json!({ "replicas": 1, "memory": { "maxMemory": "76Mi" }, "resources": limits })).await?;
        cache.wait_until_ready(READY_LIMIT).await?;
        let _ballast = Ballast::start(&cache).await?;
        let address = cache.service_address().await?;
        let unfinished = format!("*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$60000\r\n{}", "x".repeat(59_000));
        let mut connections = Vec::new();
        // Stops at the first cut of the budget. With more pressure the node disconnects these clients and recovers, and
        // then the alert must not fire.
        while cache.node_statuses().await?[0].totals.is_none_or(|totals| totals.budget_bytes == totals.max_bytes) {
            ensure!(connections.len() < 600, "the node has not cut its budget");
            let mut connection = TcpStream::connect(address).await?;
            connection.write_all(unfinished.as_bytes()).await?;
            connections.push(connection);
            sleep(Duration::from_millis(10)).await;
        }
        prometheus.wait_for_alerts("tight", &["MizuyaMemoryPressure"]).await
    });
}
