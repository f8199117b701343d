//! `spec.rules`: protection of the database behind a cache, without changes to its clients.

use anyhow::{Context, Result, anyhow, bail, ensure};
use mizuya_e2e::load::connection::{Connection, Reply};
use mizuya_e2e::source_tree;
use mizuya_e2e::testbed::cache::READY_LIMIT;
use mizuya_e2e::testbed::program::run_successfully;
use mizuya_e2e::testbed::{Cache, Scenario, Wait, python_with_redis, scenario};
use serde_json::json;
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::time::{Duration, Instant};
use tokio::process::Command;
use tokio::task::JoinSet;
use tokio::time::sleep;

const LIMIT: Duration = Duration::from_mins(8);
/// The kubelet updates the mounted settings after up to 90 s.
const CHANGE_LIMIT: Duration = Duration::from_mins(3);
const CLIENTS: usize = 40;
const PAGES: usize = 10;
/// How long a query of the database takes.
const QUERY: Duration = Duration::from_millis(100);
const TTL_MILLIS: &str = "1000";
/// Clients that start together with an empty cache, and the keys that each of them reads.
const STARTING: usize = 1000;
const ROWS: usize = 100;
/// In milliseconds. On a saturated machine a client may need more than the default, and its key is then loaded twice.
const LASTING_LEASE: &str = "60000";
const DEFAULT_LEASE: &str = "5000";

#[test]
fn protection_lets_one_client_at_a_time_ask_the_database_also_during_a_restart() {
    scenario("protection", LIMIT, async |scenario| {
        let cache = scenario.cache("pages");
        cache.apply(&json!({ "replicas": 3 })).await?;
        cache.wait_until_ready(READY_LIMIT).await?;
        let pods = cache.pod_uids().await?;
        let database = Arc::new(Database::default());
        let unprotected = Readers::start(&cache, &database).await?;
        sleep(Duration::from_secs(5)).await;
        unprotected.stop().await?;
        let (queries, at_once) = database.take();
        scenario.log(format!("without rules: {queries} queries, up to {at_once} at once for one page"));
        ensure!(at_once > 5, "this load would not notice a stampede");

        cache.patch(&json!({ "rules": [{ "prefix": "page:", "serveStale": "1m" }] })).await?;
        wait_for_rules(&cache).await?;
        ensure!(cache.pod_uids().await? == pods, "a pod was replaced");
        // `serveStale` only protects values that have been read before.
        fill(&cache).await?;
        let protected = Readers::start(&cache, &database).await?;
        sleep(Duration::from_secs(5)).await;
        restart(scenario, &cache).await?;
        protected.stop().await?;
        let (queries, at_once) = database.take();
        scenario.log(format!("with serveStale, during a restart: {queries} queries, up to {at_once} at once"));
        ensure!(queries > 50 && at_once == 1, "{queries} queries, {at_once} at once for one page");
        Ok(())
    });
}

#[test]
fn protection_can_be_rehearsed_by_a_drill_that_stops_at_its_limit() {
    scenario("drill", LIMIT, async |scenario| {
        let cache = scenario.cache("pages");
        let drill = json!({ "percent": 100, "until": "2099-01-01T00:00:00Z", "maxMissesPerSecond": 50 });
        cache.apply(&json!({ "replicas": 1, "rules": [{ "prefix": "page:", "drill": drill }] })).await?;
        cache.wait_until_ready(READY_LIMIT).await?;
        let mut connection = Connection::open(cache.service_address().await?).await?;
        connection.call(&["SET", "page:1", "value"]).await?;
        let is_hidden =
            async |connection: &mut Connection| anyhow::Ok(connection.call(&["GET", "page:1"]).await? == Reply::Null);
        ensure!(is_hidden(&mut connection).await?, "the drill has not begun");
        let reads = async || {
            for _ in 0..1000 {
                if !is_hidden(&mut connection).await? {
                    return Ok(Some(()));
                }
            }
            anyhow::Ok(None)
        };
        Wait::new("the drill to stop", CHANGE_LIMIT).by_polling(reads).await?;
        cache
            .wait_for("the reason in the status", CHANGE_LIMIT, |object| {
                object.data.pointer("/status/problems").filter(|all| all.to_string().contains("DrillStopped")).map(drop)
            })
            .await?;

        let delay = Duration::from_millis(300);
        let drill = json!({ "percent": 100, "until": "2099-01-01T00:00:00Z", "delay": "300ms" });
        cache.patch(&json!({ "rules": [{ "prefix": "page:", "drill": drill }] })).await?;
        let slow = async || {
            for _ in 0..10 {
                let begin = Instant::now();
                ensure!(connection.get("page:1").await?.as_deref() == Some("value"), "the value is gone");
                if begin.elapsed() < delay {
                    return Ok(None);
                }
            }
            anyhow::Ok(Some(()))
        };
        Wait::new("slow reads", CHANGE_LIMIT).by_polling(slow).await
    });
}

#[test]
fn protection_makes_a_cold_start_cost_one_query_for_each_key_and_few_at_once() {
    const QUERIES_AT_ONCE: u32 = 12;
    scenario("cold-start", LIMIT, async |scenario| {
        scenario.ends_with(&["mizuya_delayed_fills_total", "PartitionsLost", "mizuya_lost_partitions_total"]);
        let cache = scenario.cache("cold");
        let rules = json!([{ "prefix": "compared:", "compareOneIn": 3 }]);
        cache.apply(&json!({ "replicas": 3, "maxConcurrentFills": QUERIES_AT_ONCE, "rules": rules })).await?;
        cache.wait_until_ready(READY_LIMIT).await?;
        let service = cache.service_address().await?;
        let (queries, at_once) = start_cold(service, LASTING_LEASE).await?;
        scenario.log(format!(
            "{STARTING} clients read {ROWS} keys from an empty cache: {queries} queries, up to {at_once} at once"
        ));
        ensure!((ROWS as u64..=ROWS as u64 + 1).contains(&queries) && at_once <= QUERIES_AT_ONCE);

        Connection::open(service).await?.call(&["INVALIDATEPREFIX", "row:"]).await?;
        let (queries, at_once) = start_cold(service, LASTING_LEASE).await?;
        scenario.log(format!("after all keys were invalidated: {queries} queries, up to {at_once} at once"));
        ensure!((ROWS as u64..=ROWS as u64 + 1).contains(&queries) && at_once <= QUERIES_AT_ONCE);

        let pods = cache.pod_names().await?;
        let names: Vec<&str> = pods.iter().map(String::as_str).collect();
        scenario.kubectl(&[&["delete", "pods", "--force", "--grace-period=0"], &names[..]].concat()).await?;
        let (queries, at_once) = start_cold(service, DEFAULT_LEASE).await?;
        scenario.log(format!("after all pods were lost: {queries} queries, up to {at_once} at once"));
        // A client whose node is killed before the reply leaks a fill permit.
        ensure!(queries >= ROWS as u64 / 2 && queries <= ROWS as u64 * 12 / 10 && at_once <= QUERIES_AT_ONCE * 12 / 10);
        cache.wait_until_ready(READY_LIMIT).await?;
        compares_values(&cache).await?;
        documented_client_asks_once(service).await
    });
}

#[test]
fn protection_can_be_introduced_step_by_step() {
    const KEYS: usize = 400;
    scenario("introduction", LIMIT, async |scenario| {
        let cache = scenario.cache("new");
        let rules = json!([
            { "prefix": "part:", "enabledPercent": 25 },
            { "prefix": "shadow:", "shadow": true },
            { "prefix": "large:", "maxMemory": "1Mi" },
            { "prefix": "session:", "eviction": "last" },
            { "prefix": "spread:", "jitterPercent": 50 },
            { "prefix": "absent:", "negativeTtl": "5s" },
            { "prefix": "deleted:", "fillWindow": "10s" },
        ]);
        let memory = json!({ "maxMemory": "16Mi" });
        cache.apply(&json!({ "replicas": 3, "memory": memory, "defaultTtl": "1h", "rules": rules })).await?;
        cache.wait_until_ready(READY_LIMIT).await?;
        let mut connection = Connection::open(cache.service_address().await?).await?;
        rules_change_times_to_live(&mut connection).await?;
        let mut found = async |prefix: &str| {
            let mut found = 0;
            for key in (0..KEYS).map(|number| format!("{prefix}:{number}")) {
                connection.call(&["SET", &key, "value"]).await?;
                found += usize::from(connection.call(&["GET", &key]).await? != Reply::Null);
            }
            anyhow::Ok(found)
        };
        let found = [found("all").await?, found("part").await?, found("shadow").await?, found("session").await?];
        scenario.log(format!("of {KEYS} keys there are {found:?}"));
        ensure!(found[0] == KEYS && (KEYS / 8..KEYS / 2).contains(&found[1]) && found[2..] == [0, KEYS], "{found:?}");
        let hits = metric(&cache, "mizuya_shadow_hits_total").await?;
        ensure!(hits == KEYS, "{hits} shadow hits");

        let value = "x".repeat(20_000);
        for key in (0..KEYS).map(|number| format!("large:{number}")) {
            connection.call(&["SET", &key, &value]).await?;
        }
        let bytes = metric(&cache, "mizuya_rule_bytes{prefix=\"large:\"}").await?;
        scenario.log(format!("keys with a limit of 1 MiB on each of 3 nodes take {bytes} bytes"));
        ensure!((1 << 20..4 << 20).contains(&bytes), "{bytes} bytes");
        ensure!(connection.get("all:7").await?.is_some(), "another key was evicted");

        for page in 0..2500 {
            connection.call(&["SET", &format!("page:{page}"), &value]).await?;
        }
        let mut sessions = 0;
        for key in (0..KEYS).map(|number| format!("session:{number}")) {
            sessions += usize::from(connection.get(&key).await?.is_some());
        }
        scenario.log(format!("{sessions} of {KEYS} sessions are left after 50 MB of pages"));
        ensure!(sessions * 100 >= KEYS * 98 && connection.get("page:0").await?.is_none());
        Ok(())
    });
}

async fn rules_change_times_to_live(connection: &mut Connection) -> Result<()> {
    let mut spread = BTreeSet::new();
    let mut written = async |key: &str, value: &str, expiry: &[&str]| {
        connection.call(&[&["SET", key, value][..], expiry].concat()).await?;
        let Reply::Integer(seconds) = connection.call(&["TTL", key]).await? else { bail!("TTL returns no number") };
        anyhow::Ok(seconds)
    };
    for number in 0..30 {
        spread.insert(written(&format!("spread:{number}"), "value", &["EX", "1000"]).await?);
    }
    ensure!(spread.len() > 10 && spread.iter().all(|seconds| (499..=1000).contains(seconds)), "{spread:?}");
    for (key, value, expiry, expected) in [
        ("other", "value", &[][..], 3590..=3600),
        ("absent:1", "", &["EX", "600"], 0..=5),
        ("absent:1", "null", &["EX", "600"], 0..=5),
        ("absent:1", "value", &["EX", "600"], 590..=600),
        ("deleted:1", "value", &["EX", "600"], 590..=600),
    ] {
        let lives = written(key, value, expiry).await?;
        ensure!(expected.contains(&lives), "{key} {value}: {lives} s");
    }
    connection.call(&["DEL", "deleted:1"]).await?;
    connection.call(&["SET", "deleted:1", "old", "EX", "600"]).await?;
    let lives = connection.call(&["TTL", "deleted:1"]).await?;
    ensure!(matches!(lives, Reply::Integer(0..=10)), "what is written after a deletion stays: {lives:?}");
    Ok(())
}

/// Starts many clients that read all rows. Returns the number of queries, and the peak of concurrent queries.
async fn start_cold(service: SocketAddr, lease: &'static str) -> Result<(u64, u32)> {
    let database = Arc::new(Database::default());
    let mut clients = JoinSet::new();
    for client in 0..STARTING {
        let database = database.clone();
        clients.spawn(async move {
            let mut connection = Connection::open(service).await;
            for key in (client..client + ROWS).map(|number| format!("row:{}", number % ROWS)) {
                let begun = Instant::now();
                loop {
                    let error = match &mut connection {
                        Ok(connection) => fetch(connection, &key, lease, &database).await.err(),
                        Err(error) => Some(anyhow!("{error:#}")),
                    };
                    let Some(error) = error else { break };
                    ensure!(begun.elapsed() < READY_LIMIT, "{key}: {error:#}");
                    sleep(Duration::from_millis(500)).await;
                    connection = Connection::open(service).await;
                }
            }
            Ok(())
        });
    }
    while let Some(ended) = clients.join_next().await {
        ended??;
    }
    Ok(database.take())
}

/// The sum over all nodes.
async fn metric(cache: &Cache, name: &str) -> Result<usize> {
    let mut sum = 0;
    for pod in cache.pod_names().await? {
        sum += usize::try_from(cache.metric(&pod, name).await?)?;
    }
    Ok(sum)
}

/// Sampled clients query the database despite a hit. Half of the rows have changed without an invalidation.
async fn compares_values(cache: &Cache) -> Result<()> {
    const READS: usize = 120;
    let mut connection = Connection::open(cache.service_address().await?).await?;
    for number in 0..READS {
        let key = format!("compared:{number}");
        connection.call(&["SET", &key, if number % 2 == 0 { "old" } else { "row" }]).await?;
        fetch(&mut connection, &key, DEFAULT_LEASE, &Database::default()).await?;
    }
    let differing = async || {
        let differing = metric(cache, "mizuya_differing_values_total").await?;
        Ok((differing > 0).then_some(differing))
    };
    let differing = Wait::new("a difference", Duration::from_secs(20)).by_polling(differing).await?;
    let compared = metric(cache, "mizuya_compared_values_total").await?;
    ensure!(compared < READS && differing < compared, "{differing} of {compared}");
    Ok(())
}

/// Reads a key as `docs/fetch.md` says.
async fn fetch(connection: &mut Connection, key: &str, lease: &str, database: &Database) -> Result<()> {
    loop {
        let Reply::Array(found) = connection.call(&["FETCH", key, "LEASE", lease, "WAIT", "1000"]).await? else {
            bail!("FETCH returns no array")
        };
        let text = |at: usize| match found.get(at) {
            Some(Reply::BulkString(text)) => std::str::from_utf8(text).unwrap_or_default(),
            _ => "",
        };
        match text(1) {
            "serve" => return Ok(()),
            "refresh" => {
                database.query(0).await;
                database.is_written(0);
                connection.call(&["FILL", key, text(2), "row", "EX", "600"]).await?;
                return Ok(());
            }
            _ => sleep(Duration::from_millis(20)).await,
        }
    }
}

/// Runs the example of the documentation in Python, with many threads.
async fn documented_client_asks_once(service: SocketAddr) -> Result<()> {
    const DRIVER: &str = r#"
import redis, sys, threading
cache, queries = redis.Redis(host=sys.argv[1], port=int(sys.argv[2])), []
def read(key, row):
    def load():
        queries.append(key)
        time.sleep(0.1)
        return row
    assert get_or_fill(cache, key, 60, load) == row
for key, row in [("there", b"row"), ("absent", None)]:
    threads = [threading.Thread(target=read, args=(key, row)) for _ in range(30)]
    [thread.start() for thread in threads]
    [thread.join() for thread in threads]
print(queries)
"#;
    let page = std::fs::read_to_string(source_tree().join("docs/fetch-examples.md"))?;
    let example = page.split("```python\n").nth(1).and_then(|rest| rest.split("```").next()).context("an example")?;
    let mut python = Command::new(python_with_redis().await?);
    python.args(["-", &service.ip().to_string(), &service.port().to_string()]);
    let printed = run_successfully(python, &format!("{example}{DRIVER}")).await?;
    ensure!(printed.trim() == "['there', 'absent']", "{printed}");
    Ok(())
}

/// Counts all queries, and the concurrent queries for each page.
#[derive(Default)]
struct Database {
    running: [AtomicU32; PAGES],
    most: AtomicU32,
    queries: AtomicU64,
}

impl Database {
    async fn query(&self, page: usize) {
        self.queries.fetch_add(1, Ordering::Relaxed);
        self.most.fetch_max(self.running[page].fetch_add(1, Ordering::Relaxed) + 1, Ordering::Relaxed);
        sleep(QUERY).await;
    }

    /// Ends a page's query once its result is stored in the cache.
    fn is_written(&self, page: usize) {
        self.running[page].fetch_sub(1, Ordering::Relaxed);
    }

    /// Returns and resets the number of queries and the peak of concurrent queries for one page.
    fn take(&self) -> (u64, u32) {
        (self.queries.swap(0, Ordering::Relaxed), self.most.swap(0, Ordering::Relaxed))
    }
}

/// Clients that read pages, and fill in those that are missing, as every web application does.
struct Readers {
    tasks: JoinSet<Result<()>>,
    are_over: Arc<AtomicBool>,
}

impl Readers {
    async fn start(cache: &Cache, database: &Arc<Database>) -> Result<Self> {
        let service = cache.service_address().await?;
        let are_over = Arc::new(AtomicBool::new(false));
        let mut tasks = JoinSet::new();
        for client in 0..CLIENTS {
            tasks.spawn(read_pages(service, client, database.clone(), are_over.clone()));
        }
        Ok(Self { tasks, are_over })
    }

    async fn stop(mut self) -> Result<()> {
        self.are_over.store(true, Ordering::Relaxed);
        while let Some(ended) = self.tasks.join_next().await {
            ended??;
        }
        Ok(())
    }
}

async fn read_pages(
    service: SocketAddr,
    client: usize,
    database: Arc<Database>,
    are_over: Arc<AtomicBool>,
) -> Result<()> {
    let mut connection = Connection::open(service).await?;
    for page in (client..).map(|number| number % PAGES) {
        if are_over.load(Ordering::Relaxed) {
            break;
        }
        let key = format!("page:{page}");
        if call(service, &mut connection, &["GET", &key]).await? == Reply::Null {
            database.query(page).await;
            call(service, &mut connection, &["SET", &key, "content", "PX", TTL_MILLIS]).await?;
            database.is_written(page);
        }
        sleep(Duration::from_millis(5)).await;
    }
    Ok(())
}

/// Connects again if the connection ends, as client libraries do. An error reply fails the test.
async fn call(service: SocketAddr, connection: &mut Connection, command: &[&str]) -> Result<Reply> {
    match connection.call(command).await {
        Err(error) if !error.to_string().contains(" answered: ") && connection.is_closed() => {
            *connection = Connection::open(service).await?;
            connection.call(command).await
        }
        result => result,
    }
}

async fn fill(cache: &Cache) -> Result<()> {
    let mut connection = Connection::open(cache.service_address().await?).await?;
    for page in 0..PAGES {
        connection.call(&["SET", &format!("page:{page}"), "content", "PX", TTL_MILLIS]).await?;
    }
    Ok(())
}

/// Returns when all nodes serve stale values.
async fn wait_for_rules(cache: &Cache) -> Result<()> {
    let mut connection = Connection::open(cache.service_address().await?).await?;
    let keys: Vec<String> = (0..30).map(|number| format!("page:probe-{number}")).collect();
    let serve = async || {
        for key in &keys {
            connection.call(&["SET", key, "content", "PX", "1"]).await?;
        }
        sleep(Duration::from_millis(20)).await;
        for key in &keys {
            connection.call(&["GET", key]).await?;
            if connection.call(&["GET", key]).await? == Reply::Null {
                return Ok(None);
            }
        }
        Ok(Some(()))
    };
    Wait::new("the rules in all nodes", CHANGE_LIMIT).by_polling(serve).await
}

async fn restart(scenario: &Scenario, cache: &Cache) -> Result<()> {
    let pods = cache.pod_names().await?;
    let before = cache.pod_uids().await?;
    scenario.kubectl(&["rollout", "restart", &format!("statefulset/{}", cache.name)]).await?;
    for (pod, before) in pods.iter().zip(&before) {
        cache.wait_for_replacement(pod, before, LIMIT).await?;
    }
    cache.wait_until_ready(READY_LIMIT).await
}
