//! The application: it shows products, and changes some of them.

use super::database::Database;
use crate::load::connection::{Connection, Reply};
use anyhow::{Context, Result, bail};
use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;

/// How the application reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Strategy {
    Database,
    GetAndSet,
    Rules,
    /// The database's change stream invalidates the cache.
    Invalidation,
    FetchAndFill,
    /// The cache loads the rows itself (read-through).
    Loads,
}

impl Strategy {
    pub(super) const ALL: [Self; 6] =
        [Self::Database, Self::GetAndSet, Self::Rules, Self::Invalidation, Self::FetchAndFill, Self::Loads];

    fn key(self, product: usize) -> String {
        let prefix = match self {
            Self::Database | Self::GetAndSet => "plain",
            Self::Rules => "rules",
            Self::Invalidation => "changes",
            Self::FetchAndFill => "fetch",
            Self::Loads => "loads",
        };
        format!("{prefix}:{product}")
    }
}

impl fmt::Display for Strategy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Database => "no cache",
            Self::GetAndSet => "GET and SET",
            Self::Rules => "GET and SET, with rules",
            Self::Invalidation => "the same, with invalidation",
            Self::FetchAndFill => "FETCH and FILL",
            Self::Loads => "GET alone, with loads",
        })
    }
}

pub(super) struct Application {
    pub(super) strategy: Strategy,
    pub(super) database: Arc<Database>,
    pub(super) service: SocketAddr,
    /// Time to live of a product in the cache, in seconds.
    pub(super) ttl: String,
}

impl Application {
    pub(super) async fn connect(&self) -> Result<Connection> {
        Connection::open(self.service).await
    }

    /// Reads a product with the application's strategy, and returns the version that the client sees.
    pub(super) async fn read(&self, cache: &mut Connection, product: usize) -> Result<i64> {
        let key = self.strategy.key(product);
        match self.strategy {
            Strategy::Database => self.database.read(product).await,
            Strategy::GetAndSet | Strategy::Rules | Strategy::Invalidation => {
                if let Some(version) = cache.get(&key).await? {
                    return Ok(version.parse()?);
                }
                let version = self.database.read(product).await?;
                cache.call(&["SET", &key, &version.to_string(), "EX", &self.ttl]).await?;
                Ok(version)
            }
            Strategy::FetchAndFill => self.fetch(cache, &key, product).await,
            Strategy::Loads => {
                let row: serde_json::Value = serde_json::from_str(&cache.get(&key).await?.context("no such product")?)?;
                row["version"].as_i64().context("the row has no version")
            }
        }
    }

    async fn fetch(&self, cache: &mut Connection, key: &str, product: usize) -> Result<i64> {
        loop {
            let Reply::Array(found) = cache.call(&["FETCH", key]).await? else { bail!("FETCH returns no array") };
            let text = |at: usize| match found.get(at) {
                Some(Reply::BulkString(text)) => std::str::from_utf8(text).ok(),
                _ => None,
            };
            match text(1) {
                Some("serve") => return Ok(text(3).context("a value")?.parse()?),
                Some("refresh") => {
                    let version = match (self.database.read(product).await, text(3)) {
                        // A stale value is better than an error.
                        (Err(_), Some(old)) => return Ok(old.parse()?),
                        (Err(error), None) => {
                            // Releases the clients that wait for this fill.
                            if let Some(token) = text(2) {
                                cache.call(&["FILLRELEASE", key, token]).await?;
                            }
                            return Err(error);
                        }
                        (Ok(version), _) => version,
                    };
                    if let Some(token) = text(2) {
                        cache.call(&["FILL", key, token, &version.to_string(), "EX", &self.ttl]).await?;
                    }
                    return Ok(version);
                }
                _ => sleep(Duration::from_millis(5)).await,
            }
        }
    }

    /// Changes a product, and invalidates its key unless the change stream does.
    pub(super) async fn change(&self, cache: &mut Connection, product: usize) -> Result<()> {
        self.database.change(product).await?;
        let command = match self.strategy {
            Strategy::Database | Strategy::Invalidation | Strategy::Loads => return Ok(()),
            Strategy::GetAndSet | Strategy::Rules => "DEL",
            Strategy::FetchAndFill => "INVALIDATE",
        };
        cache.call(&[command, &self.strategy.key(product)]).await?;
        Ok(())
    }
}
