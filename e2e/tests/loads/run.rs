//! Sets up database and cache, counts queries, and then injects one fault after the other under load.

use super::faults::{Fault, RECOVERY_LIMIT, Targets};
use super::workload::{Counts, ROWS, Size, Workload};
use anyhow::{Context, Result, ensure};
use futures::future::try_join_all;
use mizuya_e2e::load::connection::Connection;
use mizuya_e2e::testbed::{Cache, Postgres, Scenario, Wait};
use serde_json::json;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::time::sleep;

/// Rows after [`ROWS`], which only [`count_queries`] reads.
const COUNTED_ROWS: usize = 200;

pub(crate) struct Options {
    pub(crate) size: Size,
    /// With `None`, staleness is only printed, to show what `maxAge` prevents.
    pub(crate) max_age: Option<Duration>,
    /// How long the load goes on after the cache has recovered from a fault.
    pub(crate) phase: Duration,
    /// The size that the cache grows to.
    pub(crate) nodes: u32,
    /// Only faults whose name contains this are injected.
    pub(crate) only: String,
}

pub(crate) async fn check(scenario: &Scenario, options: &Options) -> Result<()> {
    let faults: Vec<_> = Fault::ALL.into_iter().filter(|fault| fault.name().contains(&options.only)).collect();
    ensure!(!faults.is_empty(), "ONLY={} matches no fault", options.only);
    let primary = Arc::new(Postgres::start().await?);
    let cache = create(scenario, &primary).await?;
    let replica = primary.start_synchronous_replica().await?;
    count_queries(&cache, &primary).await?;
    let max_age = format!("{}s", options.max_age.unwrap_or_default().as_secs());
    cache.patch(&json!({ "postgres": { "loads": { "maxAge": max_age } } })).await?;
    wait_for_recovery(&cache).await?;

    let stall = options.max_age.unwrap_or_default() + Duration::from_secs(2);
    let targets = Targets { cache: &cache, primary: &primary, replica: &replica, stall, nodes: options.nodes };
    let mut workload = Workload::start(primary.clone(), cache.service_address().await?, options.size);
    let mut violations = Vec::new();
    println!("| fault | seconds | changes/s | reads/s | failed reads | queries/s | stalest read | connections |");
    println!("|---|---|---|---|---|---|---|---|");
    for fault in faults {
        let name = fault.name();
        let begun = Instant::now();
        let queries_before = primary.queries_of_reader("products").await?;
        fault.inject(&targets).await.context(name)?;
        wait_for_recovery(&cache).await.context(name)?;
        sleep(options.phase).await;
        // After a failover, the promoted replica's query count starts from zero.
        let queries = primary.queries_of_reader("products").await?;
        let queries = if matches!(fault, Fault::Failover) { queries } else { queries - queries_before };
        let Counts { changes, reads, failed_reads, staleness, connections } = workload.take_counts()?;
        let limit =
            cache.object().await?.data["status"]["loads"]["maxConnections"].as_i64().context("no status.loads")?;
        let seconds = begun.elapsed().as_secs().max(1);
        println!(
            "| {name} | {seconds} | {} | {} | {failed_reads} | {} | {} ms | {connections} of {limit} |",
            changes / seconds,
            reads / seconds,
            queries / seconds,
            staleness.as_millis()
        );
        violations.extend(
            options
                .max_age
                .is_some_and(|age| staleness > age)
                .then(|| format!("{name}: a read was {staleness:?} out of date")),
        );
        violations.extend((connections > limit).then(|| format!("{name}: {connections} connections were open")));
        violations.extend((reads == 0 || changes == 0).then(|| format!("{name}: the load has stopped")));
    }
    ensure!(violations.is_empty(), "{}", violations.join("; "));
    // The database stops when this function returns.
    scenario.ends_with_a_broken_cache();
    Ok(())
}

async fn create(scenario: &Scenario, database: &Postgres) -> Result<Cache> {
    let stream = database.admit_pods(scenario.kubernetes.host_address()?).await?;
    scenario.apply_secret("reader", database.admit_reader(&stream).await?).await?;
    scenario.apply_secret("stream", stream).await?;
    let table = format!(
        "CREATE TABLE products (id bigint PRIMARY KEY, version bigint NOT NULL); ALTER TABLE products OWNER TO shop;
         INSERT INTO products SELECT id, 1 FROM generate_series(0, {}) AS id",
        ROWS + COUNTED_ROWS
    );
    database.connect().await?.batch_execute(&table).await?;
    let rows =
        json!([{ "key": "product:{id}", "table": "public.products", "columns": ["id", "version"], "ttl": "1h" }]);
    let loads = json!({ "secretName": "reader", "allowAnonymous": true, "rows": rows });
    let cache = scenario.cache("shop");
    let spec = json!({
        "rules": [{ "prefix": "product:", "serveStale": "1m" }],
        "postgres": { "secretName": "stream", "loads": loads },
    });
    cache.apply(&spec).await?;
    wait_for_recovery(&cache).await?;
    Ok(cache)
}

/// Waits until all nodes use their cached rows. Otherwise a cache that asked the database for every read would pass.
async fn wait_for_recovery(cache: &Cache) -> Result<()> {
    cache.wait_until_ready(RECOVERY_LIMIT).await?;
    cache.wait_for_condition("InvalidationReady", "True", RECOVERY_LIMIT).await?;
    for pod in cache.pod_names().await? {
        let uses_cache = async || {
            let loads = cache.node_status(&pod).await.ok().and_then(|status| status.loads);
            Ok(loads.filter(|loads| !loads.is_too_old && loads.failure.is_empty()).map(drop))
        };
        Wait::new(&format!("{pod} to use its cached rows"), RECOVERY_LIMIT).by_polling(uses_cache).await?;
    }
    Ok(())
}

/// Runs without `maxAge`, because a late watermark of the change stream would cause extra queries.
async fn count_queries(cache: &Cache, database: &Postgres) -> Result<()> {
    let key = |number: usize| format!("product:{}", ROWS + number);
    let addresses = cache.pod_addresses().await?;
    let mut clients = try_join_all(addresses.iter().cycle().take(30).map(|address| Connection::open(*address))).await?;
    let before = database.queries_of_reader("products").await?;
    for number in 0..100 {
        let key = key(number);
        try_join_all(clients.iter_mut().map(|client| client.get(&key))).await?;
    }
    let for_gets = database.queries_of_reader("products").await? - before;
    let keys: Vec<String> = (100..COUNTED_ROWS).map(key).collect();
    let command: Vec<&str> = std::iter::once("MGET").chain(keys.iter().map(String::as_str)).collect();
    clients[0].call(&command).await?;
    let for_mget = database.queries_of_reader("products").await? - before - for_gets;
    println!(
        "30 clients on all nodes miss each of 100 keys together: {for_gets} queries. An MGET of 100 misses: {for_mget}"
    );
    ensure!(for_gets == 100 && for_mget == 1, "expected one query for each missing key, and one for the MGET");
    Ok(())
}
