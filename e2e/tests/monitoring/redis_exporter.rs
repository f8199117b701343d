//! The real `redis_exporter`, connected to one pod, reports the whole cache.

use anyhow::{Context, Result, ensure};
use mizuya_e2e::load::connection::{Command, Connection, args};
use mizuya_e2e::testbed::cache::READY_LIMIT;
use mizuya_e2e::testbed::program::run_successfully;
use mizuya_e2e::testbed::{Wait, scenario};
use mizuya_local_kubernetes::test_program;
use serde_json::json;
use std::fs;
use std::net::{SocketAddr, TcpListener};
use std::time::Duration;
use tokio::process;

/// Each of the three pods gets the same number of commands.
const KEYS_PER_POD: usize = 1000;
const EXPIRING_PER_POD: usize = 200;

fn workload(pod: usize) -> Vec<Command> {
    let key = |index: usize| format!("key:{pod}:{index}");
    let mut commands: Vec<Command> = (0..KEYS_PER_POD).map(|index| args(["SET", &key(index), "x"])).collect();
    commands.extend((0..EXPIRING_PER_POD).map(|index| args(["EXPIRE", &key(index), "3600"])));
    commands.extend((0..KEYS_PER_POD).map(|index| args(["GET", &key(index)])));
    commands.push(args(["LPUSH", &key(0), "wrong type"]));
    // Fails with ERR at its time limit, and gets into the slow log.
    commands.push(args(["EVAL", "while true do end", "1", &key(0)]));
    commands.extend([args(["SELECT", "3"]), args(["SET", &key(0), "x"])]);
    commands
}

async fn scrape(exporter: SocketAddr) -> Result<String> {
    let mut curl = process::Command::new("curl");
    curl.args(["--silent", "--show-error", "--fail", "--noproxy", "*", &format!("http://{exporter}/metrics")]);
    run_successfully(curl, "").await
}

fn check(metrics: &str) -> Result<()> {
    let value = |series: &str| {
        let found = metrics.lines().find_map(|line| line.strip_prefix(series)?.strip_prefix(' ')?.parse::<f64>().ok());
        found.with_context(|| format!("there is no {series}"))
    };
    for (series, expected) in [
        ("redis_up", 1),
        (r#"redis_exporter_last_scrape_error{err=""}"#, 0),
        (r#"redis_db_keys{db="db0"}"#, 3 * KEYS_PER_POD),
        (r#"redis_db_keys{db="db3"}"#, 3),
        (r#"redis_db_keys_expiring{db="db0"}"#, 3 * EXPIRING_PER_POD),
        (r#"redis_commands_total{cmd="get"}"#, 3 * KEYS_PER_POD),
        (r#"redis_errors_total{err="WRONGTYPE"}"#, 3),
        (r#"redis_errors_total{err="ERR"}"#, 3),
        // Proves that the cache has rejected no command of the exporter, which logs most errors only at debug level.
        ("redis_total_error_replies", 6),
        ("redis_keyspace_hits_total", 3 * KEYS_PER_POD),
    ] {
        let found = value(series)?;
        ensure!(found as usize == expected, "{series} is {found} instead of {expected}");
    }
    for series in [
        r#"redis_latency_percentiles_usec{cmd="get",quantile="99"}"#,
        r#"redis_commands_latencies_usec_bucket{cmd="get",le="+Inf"}"#,
        r#"redis_commands_duration_seconds_total{cmd="get"}"#,
        "redis_memory_used_bytes",
        "redis_memory_max_bytes",
    ] {
        ensure!(value(series)? > 0.0, "{series} is 0");
    }
    ensure!(value("redis_slowlog_length")? >= 3.0, "the slow log lacks the scripts");
    Ok(())
}

#[test]
fn redis_exporter_reports_the_whole_cache_through_one_pod() {
    scenario("redis-exporter", Duration::from_mins(15), async |scenario| {
        let program = tokio::task::spawn_blocking(|| test_program("redis_exporter")).await??;
        let cache = scenario.cache("pages");
        cache.apply(&json!({})).await?;
        cache.wait_until_ready(READY_LIMIT).await?;
        let pods = cache.pod_addresses().await?;
        for (index, pod) in pods.iter().enumerate() {
            Connection::open(*pod).await?.exchange(&workload(index), |_, _| {}).await?;
        }
        let address = TcpListener::bind("127.0.0.1:0")?.local_addr()?;
        let log = tempfile::NamedTempFile::new()?;
        let mut exporter = process::Command::new(program);
        exporter.arg(format!("--redis.addr=redis://{}", pods[1])).arg(format!("--web.listen-address={address}"));
        let _exporter = exporter.stderr(log.reopen()?).kill_on_drop(true).spawn()?;
        let listens = async || Ok(scrape(address).await.ok());
        Wait::new("the exporter to listen", READY_LIMIT).by_polling(listens).await?;
        // The second scrape shows the errors that the first one has caused.
        let metrics = scrape(address).await?;
        check(&metrics).with_context(|| {
            metrics.lines().filter(|line| line.starts_with("redis_")).collect::<Vec<_>>().join("\n")
        })?;
        let log = fs::read_to_string(log.path())?;
        ensure!(!log.contains("level=error") && !log.contains("level=warn"), "{log}");
        Ok(())
    });
}
