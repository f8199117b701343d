//! A real PostgreSQL, with a record of when each row version was committed.

use crate::load::row_versions::RowVersions;
use crate::testbed::Postgres;
use anyhow::Result;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use tokio::sync::Semaphore;
use tokio_postgres::Client;

/// The application's connections to the database.
const CONNECTIONS: usize = 20;
/// A value is stale if a newer one was committed this long before the read.
const STALE: Duration = Duration::from_secs(2);

pub(super) struct Database {
    pub(super) server: Postgres,
    query_seconds: f64,
    idle: Mutex<Vec<Client>>,
    /// Limits the connections in use to `CONNECTIONS`.
    places: Semaphore,
    versions: RowVersions,
    queries: AtomicU64,
    /// In-flight queries per product, and the peak for any product.
    running: Vec<AtomicU32>,
    at_once: AtomicU32,
}

impl Database {
    /// Creates the table with this number of products on a running server.
    pub(super) async fn start(server: Postgres, products: usize, query_seconds: f64) -> Result<Self> {
        let database = Self {
            server,
            query_seconds,
            idle: Mutex::default(),
            places: Semaphore::new(CONNECTIONS),
            versions: RowVersions::new(products),
            queries: AtomicU64::new(0),
            running: (0..products).map(|_| AtomicU32::new(0)).collect(),
            at_once: AtomicU32::new(0),
        };
        // `spec.postgres.loads` accepts no SQL, so its query can't call `pg_sleep`. It reads the column `delay`
        // instead, whose conversion to JSON sleeps for `query_seconds` per row.
        let create = format!(
            "CREATE TYPE slow AS ENUM ('slow');
             CREATE FUNCTION slow_json(slow) RETURNS json LANGUAGE sql
                 AS 'SELECT to_json(0) FROM pg_sleep({query_seconds})';
             CREATE CAST (slow AS json) WITH FUNCTION slow_json;
             CREATE TABLE products (id bigint PRIMARY KEY, version bigint NOT NULL, delay slow DEFAULT 'slow');
             ALTER TABLE products OWNER TO shop;
             INSERT INTO products SELECT id, 1 FROM generate_series(0, {products}) AS id"
        );
        database.with_connection(async |client| client.batch_execute(&create).await).await?;
        Ok(database)
    }

    /// Reads a product's version by a slow query.
    pub(super) async fn read(&self, product: usize) -> Result<i64> {
        let running = self.running[product].fetch_add(1, Ordering::Relaxed) + 1;
        self.at_once.fetch_max(running, Ordering::Relaxed);
        self.queries.fetch_add(1, Ordering::Relaxed);
        let sql = "SELECT version FROM products, pg_sleep($2) WHERE id = $1";
        let row = self
            .with_connection(async |client| client.query_one(sql, &[&(product as i64), &self.query_seconds]).await)
            .await;
        self.running[product].fetch_sub(1, Ordering::Relaxed);
        Ok(row?.get(0))
    }

    /// Commits a new version of a product.
    pub(super) async fn change(&self, product: usize) -> Result<()> {
        let sql = "UPDATE products SET version = version + 1 WHERE id = $1 RETURNING version";
        let row = self.with_connection(async |client| client.query_one(sql, &[&(product as i64)]).await).await?;
        self.versions.record(product, row.get(0));
        Ok(())
    }

    /// Whether a newer version was committed long before this read began.
    pub(super) fn is_stale(&self, product: usize, version: i64, begun: Instant) -> bool {
        self.versions.staleness(product, version, begun) >= STALE
    }

    /// Returns and resets the number of queries and the peak of concurrent queries for one product.
    pub(super) fn take_queries(&self) -> (u64, u32) {
        (self.queries.swap(0, Ordering::Relaxed), self.at_once.swap(0, Ordering::Relaxed))
    }

    async fn with_connection<T>(
        &self,
        work: impl AsyncFnOnce(&Client) -> Result<T, tokio_postgres::Error>,
    ) -> Result<T> {
        let _place = self.places.acquire().await?;
        let idle = lock(&self.idle).pop().filter(|client| !client.is_closed());
        let client = match idle {
            Some(client) => client,
            None => self.server.connect().await?,
        };
        let result = work(&client).await;
        lock(&self.idle).push(client);
        Ok(result?)
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
