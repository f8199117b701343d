//! The two ways in which a cache presents itself to Redis clients. `VIEW` chooses one for a run of client programs.

use anyhow::{Result, bail};
use serde_json::{Value, json};

/// The values of `spec.service.redisCluster`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum View {
    /// The default.
    SingleRedis,
    /// For clients in cluster mode.
    RedisCluster,
}

impl View {
    /// Reads the environment variable `VIEW`: `single`, which is the default, or `cluster`.
    pub fn chosen() -> Result<Self> {
        match std::env::var("VIEW").unwrap_or_default().as_str() {
            "" | "single" => Ok(Self::SingleRedis),
            "cluster" => Ok(Self::RedisCluster),
            other => bail!("VIEW={other} is unknown: use single or cluster"),
        }
    }

    /// Returns `spec.service` for this view.
    pub fn service(self) -> Value {
        json!({ "redisCluster": self == Self::RedisCluster })
    }
}
