//! Shows how a cache protects its database. An application reads products from a real PostgreSQL with a slow query:
//! without a cache, with plain cache-aside, and with Mizuya's protections.

mod application;
mod database;
mod scenario;
mod statistics;

use self::application::{Application, Strategy};
use self::database::Database;
use self::statistics::Statistics;
use crate::testbed::cache::READY_LIMIT;
use crate::testbed::{Cache, Kubernetes, Postgres};
use anyhow::{Context, Result};
use futures::future::try_join_all;
use rand::RngExt;
use serde_json::json;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::task::JoinSet;
use tokio::time::{sleep, sleep_until};

pub use self::scenario::Scenario;

const NAMESPACE: &str = "default";
const NAME: &str = "demo-db";
const READER_SECRET: &str = "demo-db-reader";
const CLIENTS: usize = 200;
/// Mean pause between a client's requests.
const PAUSE: Duration = Duration::from_millis(50);
/// More changes need more connections, because each change waits for its commit.
const CHANGES_PER_CONNECTION: u32 = 100;
/// Requests during this warm-up are not measured, because the cache starts empty.
const WARM_UP: Duration = Duration::from_secs(3);

/// The demo's options.
#[derive(Clone, Debug)]
pub struct Options {
    pub scenario: Scenario,
    /// How long each strategy is measured.
    pub duration: Duration,
    /// Product updates per second in [`Scenario::Changes`].
    pub changes: u32,
    /// How long stale values are served, such as `1m`.
    pub serve_stale: String,
    /// How long the database is down after each measurement.
    pub outage: Duration,
    /// Substrings of the names of the strategies to measure, separated by `|`.
    pub only: String,
    /// Where to write the chart, as an SVG file.
    pub plot: Option<PathBuf>,
}

/// Runs the application with each strategy, on the Kubernetes that `$CLUSTER` selects, and prints a table.
pub async fn show(options: &Options) -> Result<()> {
    let kubernetes = Kubernetes::connect().await?;
    let cache = Cache::named(&kubernetes, NAMESPACE, NAME);
    println!("starting PostgreSQL and a CacheCluster");
    let server = Postgres::start().await?;
    let address = server.admit_pods(kubernetes.host_address()?).await?;
    let reader = server.admit_reader(&address).await?;
    for (name, data) in [(NAME, address), (READER_SECRET, reader)] {
        let secret = json!({ "apiVersion": "v1", "kind": "Secret", "metadata": { "name": name }, "stringData": data });
        kubernetes.kubectl_with_input(&["apply", "--namespace", NAMESPACE, "-f", "-"], &secret.to_string()).await?;
    }
    let scenario = options.scenario;
    let database = Arc::new(Database::start(server, scenario.products(), scenario.query_seconds()).await?);
    let ttl = scenario.ttl_seconds();
    let rule = |prefix| json!({ "prefix": prefix, "serveStale": options.serve_stale, "jitterPercent": 10, "fillWindow": "1s" });
    let tables = json!([{ "name": "products", "keys": ["changes:{id}"] }]);
    let columns = ["version", "delay"];
    let rows =
        json!([{ "key": "loads:{id}", "table": "public.products", "columns": columns, "ttl": format!("{ttl}s") }]);
    let spec = json!({
        "rules": [rule("rules:"), rule("changes:"), rule("fetch:"), rule("loads:")],
        "postgres": {
            "secretName": NAME,
            "invalidation": { "tables": tables },
            "loads": { "secretName": READER_SECRET, "allowAnonymous": true, "maxConnections": 20, "rows": rows },
        },
    });
    cache.apply(&spec).await?;
    let measured = async {
        cache.wait_until_ready(READY_LIMIT).await?;
        cache.wait_for_condition("LoadsReady", "True", READY_LIMIT).await?;
        let service = cache.service_address().await?;
        let mut all = Vec::new();
        let is_wanted = |strategy: &Strategy| options.only.split('|').any(|part| strategy.to_string().contains(part));
        for strategy in scenario.strategies().iter().copied().filter(is_wanted) {
            let application =
                Arc::new(Application { strategy, database: database.clone(), service, ttl: ttl.to_string() });
            let (mut statistics, changes) = measure(&application, options).await?;
            println!("{strategy}: {:.0} changes a second", changes as f64 / options.duration.as_secs_f64());
            database.server.stop();
            statistics.outage = read_without_database(&application, options).await?;
            database.server.restart().await?;
            all.push(statistics);
        }
        anyhow::Ok(all)
    };
    let measured = measured.await;
    cache.clusters().delete(NAME, &kube::api::DeleteParams::default()).await?;
    kubernetes.kubectl(&["delete", "secret", NAME, READER_SECRET, "--namespace", NAMESPACE]).await?;
    let measured = measured?;
    println!("\n{}", statistics::table(&measured));
    if let Some(comparison) = statistics::comparison(&measured) {
        println!("{comparison}");
    }
    if let Some(path) = &options.plot {
        std::fs::write(path, statistics::svg(&measured)).with_context(|| format!("can't write {}", path.display()))?;
    }
    Ok(())
}

/// Measures clients that read products while writers update them. Also returns the number of updates.
async fn measure(application: &Arc<Application>, options: &Options) -> Result<(Statistics, u64)> {
    let Options { scenario, duration, .. } = *options;
    let counted_from = Instant::now() + WARM_UP;
    let end = counted_from + duration;
    let mut clients = JoinSet::new();
    for _ in 0..CLIENTS {
        let application = application.clone();
        clients.spawn(async move {
            let mut statistics = Statistics::new(application.strategy);
            let mut connection = application.connect().await?;
            while Instant::now() < end {
                let begun = Instant::now();
                let product = scenario.any_product();
                let version = application.read(&mut connection, product).await?;
                if begun >= counted_from {
                    let is_stale = application.database.is_stale(product, version, begun);
                    statistics.add(begun.elapsed(), is_stale);
                }
                let pause = PAUSE.mul_f64(rand::rng().random_range(0.5..1.5));
                sleep(pause).await;
            }
            anyhow::Ok(statistics)
        });
    }
    let writers = if scenario == Scenario::Changes { options.changes.div_ceil(CHANGES_PER_CONNECTION) } else { 0 };
    let changes = try_join_all((0..writers).map(async |writer| {
        let mut connection = application.connect().await?;
        let mut next = Instant::now();
        let mut changed = 0;
        while Instant::now() < end {
            // Each writer has its own products, so that their versions are committed in order.
            let product = scenario.any_product() / writers as usize * writers as usize + writer as usize;
            application.change(&mut connection, product.min(scenario.products() - 1)).await?;
            changed += u64::from(Instant::now() >= counted_from);
            next += Duration::from_secs(1) * writers / options.changes;
            sleep_until(next.into()).await;
        }
        anyhow::Ok(changed)
    }));
    let queries = async {
        sleep_until(counted_from.into()).await;
        let database = &application.database;
        database.take_queries();
        let loads_before = database.server.queries_of_reader("products").await?;
        sleep_until(end.into()).await;
        let (queries, at_once) = database.take_queries();
        let loads = database.server.queries_of_reader("products").await? - loads_before;
        anyhow::Ok((queries + loads, (application.strategy != Strategy::Loads).then_some(at_once)))
    };
    let (changed, (queries, at_once)) = tokio::try_join!(changes, queries)?;
    let changed = changed.into_iter().sum();
    let mut statistics = Statistics::new(application.strategy);
    statistics.queries = queries;
    statistics.at_once = at_once;
    statistics.duration = duration;
    while let Some(client) = clients.join_next().await {
        statistics.merge(client??);
    }
    Ok((statistics, changed))
}

/// Runs the clients while the database is down. Returns the number of failed reads and of all reads.
async fn read_without_database(application: &Arc<Application>, options: &Options) -> Result<(u64, u64)> {
    let Options { scenario, outage, .. } = *options;
    let end = Instant::now() + outage;
    let mut clients = JoinSet::new();
    for _ in 0..CLIENTS {
        let application = application.clone();
        clients.spawn(async move {
            let mut connection = application.connect().await?;
            let mut failed = 0;
            let mut all = 0;
            while Instant::now() < end {
                failed += u64::from(application.read(&mut connection, scenario.any_product()).await.is_err());
                all += 1;
                sleep(PAUSE).await;
            }
            anyhow::Ok((failed, all))
        });
    }
    let mut sum = (0, 0);
    while let Some(client) = clients.join_next().await {
        let (failed, all) = client??;
        sum = (sum.0 + failed, sum.1 + all);
    }
    Ok(sum)
}
