//! Policies for keys, by prefix.

use k8s_openapi::apimachinery::pkg::{api::resource::Quantity, apis::meta::v1::Time};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::{duration::Duration, field_schemas};

/// The policy for all keys with a prefix.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct KeyRule {
    /// Key prefix, such as `user:` or `user:*`. An empty prefix matches all keys.
    pub prefix: String,
    /// Applies the rule to this map of Olric clients, instead of the keys of Redis clients. Such a rule can't have
    /// `database`, `serveStale`, `fillWindow`, `fillTimeout` or `drill.delay`.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 256))]
    pub map: Option<String>,
    /// Restricts the rule to one Redis database, from 0 to 15. Takes precedence over a rule with the same prefix and no
    /// database.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub database: Option<i32>,
    /// Stale-while-revalidate: how long an expired value may still be served, such as `30s`. The first `GET` after
    /// expiry misses, so that one client refills the key; all other clients get the stale value meanwhile. Do not use
    /// it for locks, counters or sessions.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub serve_stale: Option<Duration>,
    /// Shortens each TTL by a random amount of up to this percentage (0 to 90), so that keys written together do not
    /// expire together.
    pub jitter_percent: i32,
    /// Maximum TTL of negative entries, such as `5s`: empty or `null` values by which applications cache "no such row".
    /// Also how long `postgres.loads` and `FILL` cache a missing row, by default `5s`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub negative_ttl: Option<Duration>,
    /// Limits stale writes that race with a deletion. With `5s`, a value written within 5 seconds after its key was
    /// deleted expires when those 5 seconds end, because its client may have read the database before the change. The
    /// default is `5s` for the `keys` and `tags` of `postgres.invalidation` and for the tags of `origins`, and
    /// otherwise no window.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub fill_window: Option<Duration>,
    /// How long a client may take to fill a key (reload it from the database) before another client takes over, at most
    /// `1h`. Applies to `serveStale` and to Mizuya's commands `FETCH` and `FILL`: a late `FILL` stores nothing, and
    /// `FETCH … LEASE` overrides it. Default: `5s`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub fill_timeout: Option<Duration>,
    /// Per-node memory quota for entries with this prefix, including replicas, such as `64Mi`. Above it, entries with
    /// this prefix are evicted, even with `eviction: last` or if the node has free memory. With `eviction: never`,
    /// their writes get `OOM` instead.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "field_schemas::size")]
    pub max_memory: Option<Quantity>,
    /// When these entries are evicted.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub eviction: Option<RuleEviction>,
    /// Stores strings of 64 bytes to 256Ki compressed, with a dictionary that the cache trains by itself. JSON and HTML
    /// take less than half of the memory; clients notice nothing. A change applies to values that are written from then
    /// on. At most 16 rules can have it. `status.statistics.compression` shows the ratio.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub compress: bool,
    /// Caches only this percentage of the keys (0 to 100); reads of the other keys miss. Raise it step by step to
    /// introduce a cache. If unset, all keys are cached.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub enabled_percent: Option<i32>,
    /// Shadow mode: values are stored, but `GET`, `MGET` and `FETCH` miss. Metrics show how many reads would have hit.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub shadow: bool,
    /// Measures cache accuracy: one in this many hits is compared with the database. Applies only to the keys of
    /// `postgres.loads`, and to `FETCH` (Mizuya's single-flight `GET`), which asks the client to reload the value.
    /// `status.statistics.accuracy` counts the mismatches.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub compare_one_in: Option<i32>,
    /// Fault injection: for a limited time, reads of some keys miss or are delayed, to test your database and
    /// applications.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub drill: Option<Drill>,
}

/// When these entries are evicted. By default (`normal`), `memory.eviction` decides. With `last`, they are evicted only
/// when their node has no `normal` entries; use it for sessions. With `never`, their writes get `OOM` when they fill a
/// node, as with `noeviction` in Redis, while reads, pops and deletes still work; use it for polled queues. TTLs apply
/// in any case.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum RuleEviction {
    /// By the cache's eviction policy.
    Normal,
    /// Only when their node has no ordinary entries.
    Last,
    /// Never: writes are refused instead.
    Never,
}

impl From<RuleEviction> for mizuya_settings::RuleEviction {
    fn from(eviction: RuleEviction) -> Self {
        match eviction {
            RuleEviction::Normal => Self::Normal,
            RuleEviction::Last => Self::Last,
            RuleEviction::Never => Self::Never,
        }
    }
}

/// A period in which reads of some keys miss or are delayed. No values are deleted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Drill {
    /// Percentage of the keys that are affected, from 1 to 100.
    pub percent: i32,
    /// When the drill ends, such as `2027-01-31T15:30:00Z`.
    pub until: Time,
    /// Aborts the drill if it causes more than this many misses per second. The limit is for the whole cache; each node
    /// enforces its share. The misses of all concurrent drills count towards the limit. If unset, there is no limit.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_misses_per_second: Option<i32>,
    /// Delays the replies to reads by this time instead of causing misses, such as `200ms`. At most `10s`. Cannot be
    /// combined with `maxMissesPerSecond`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub delay: Option<Duration>,
}
