//! Findings from `ACTIVITY`. They contain key names and prefixes.

use k8s_openapi::jiff::Timestamp;
use mizuya_api::{CacheClusterSpec, Mode};
use mizuya_settings::memory::{COLLECTION, MAX_COLLECTION_BYTES, is_near_collection_limit};
use mizuya_wire::{
    admin::{BigKey, CacheActivity, KeyActivity, PrefixStatistics},
    wording::counted,
};
use serde::Serialize;

use super::finding::{Finding, Severity};
use crate::{
    output::units::{self, share},
    snapshot::Snapshot,
};

/// Minimum count for judging a prefix, whose counters are estimated from samples.
const MIN_COUNT: u64 = 500;
/// Minimum share of all events for judging a prefix: since the pods started, and in the last interval. A busy cache
/// samples rarely, so one sample can stand for hundreds of events.
pub(crate) const MIN_TOTAL_SHARE: f64 = 0.001;
const MIN_RECENT_SHARE: f64 = 0.02;
const MAX_PREFIX_FINDINGS: usize = 8;
/// Rate from which a key counts as hot.
const HOT_COMMANDS_PER_SECOND: f64 = 10_000.0;
const BIG_KEY_BYTES: u64 = 1 << 20;
/// Older slow commands are not reported.
const SLOW_LOG_SECONDS: i64 = 600;

/// Why caching a prefix has no benefit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub(crate) enum Waste {
    TtlTooShort,
    /// The counters can't tell whether the keys would have been read again.
    EvictedBeforeRead,
    KeysNeverRepeat,
    NeverRead,
}

impl Waste {
    /// Returns the first kind of waste that the prefix shows, based on at least `min_count` events.
    pub(crate) fn of(prefix: &PrefixStatistics, min_count: u64) -> Option<Self> {
        [Self::TtlTooShort, Self::EvictedBeforeRead, Self::KeysNeverRepeat, Self::NeverRead]
            .into_iter()
            .find(|waste| waste.evidence(prefix) >= min_count && waste.shows_in(prefix))
    }

    /// Counts the events on which the verdict rests.
    fn evidence(self, prefix: &PrefixStatistics) -> u64 {
        match self {
            Self::TtlTooShort | Self::EvictedBeforeRead | Self::KeysNeverRepeat => prefix.hits + prefix.misses,
            Self::NeverRead => prefix.retired,
        }
    }

    fn shows_in(self, prefix: &PrefixStatistics) -> bool {
        let missed = share(prefix.misses, prefix.hits + prefix.misses).unwrap_or_default();
        let expired = share(prefix.expired_misses, prefix.misses).unwrap_or_default();
        match self {
            Self::TtlTooShort => missed > 0.2 && expired >= 0.5,
            Self::EvictedBeforeRead => missed > 0.9 && expired < 0.5 && 2 * prefix.evictions >= prefix.misses,
            Self::KeysNeverRepeat => missed > 0.9 && expired < 0.5,
            Self::NeverRead => {
                share(prefix.retired_unread, prefix.retired).is_some_and(|unread| unread >= 0.9) && !serves_hits(prefix)
            }
        }
    }

    fn finding(self, severity: Severity, prefix: &PrefixStatistics) -> Finding {
        let percent = |part, whole| units::or_unknown(share(part, whole), units::percent);
        let missed = percent(prefix.misses, prefix.hits + prefix.misses);
        let (cause, fix) = match self {
            Self::TtlTooShort => (
                format!(
                    "{missed} of the reads miss, and {} of the misses are for keys that had expired",
                    percent(prefix.expired_misses, prefix.misses)
                ),
                "if older values are acceptable, which they aren't for locks and counters: raise the TTL that the \
                 application sets (or spec.defaultTtl), or add a rule with serveStale for this prefix",
            ),
            Self::EvictedBeforeRead => (
                format!("{missed} of the reads miss, while keys with this prefix are evicted"),
                "either their memory is too small, or the keys never repeat: see the sizing advice in `kubectl mizuya \
                 status`, and the maxMemory of a rule for this prefix",
            ),
            Self::KeysNeverRepeat => (
                format!("{missed} of the reads miss, mostly for keys that had neither expired nor been evicted"),
                "unless the cache is still cold, or the keys are deleted or invalidated: remove timestamps and request \
                 IDs from the keys, and check that the application writes the keys that it reads",
            ),
            Self::NeverRead => (
                format!(
                    "{} of the values were replaced, evicted or expired without ever being read",
                    percent(prefix.retired_unread, prefix.retired)
                ),
                "check that readers build the same keys as writers. Unless the values are locks, markers or \
                 counters, stop caching them",
            ),
        };
        let period =
            if severity == Severity::Note { " (since the pods started; it was not seen in this interval)" } else { "" };
        Finding::new(severity, &format!("{self:?}"), cause + period).about(prefix_name(prefix)).fix(fix)
    }
}

/// Whether the cache is useful for a prefix. A few popular keys can serve most reads while the rest is never read.
fn serves_hits(prefix: &PrefixStatistics) -> bool {
    share(prefix.hits, prefix.hits + prefix.misses).is_some_and(|hits| hits >= 0.1)
}

/// Whether the spec makes some reads of keys with this prefix miss on purpose.
pub(super) fn misses_on_purpose(snapshot: &Snapshot, prefix: &str) -> bool {
    let spec = &snapshot.cache.spec;
    spec.mode == Mode::Disabled
        || spec.rules_of(None).any(|rule| {
            let of_rule = rule.prefix.trim_end_matches('*');
            let has_drill = rule.drill.as_ref().is_some_and(|it| it.delay.is_none() && it.until.0 > snapshot.at);
            let misses = rule.shadow || rule.enabled_percent.is_some_and(|percent| percent < 100) || has_drill;
            misses && (prefix.starts_with(of_rule) || of_rule.starts_with(prefix))
        })
}

/// Returns how many events of a prefix are needed for a verdict.
pub(crate) fn min_count(prefixes: &[PrefixStatistics], min_share: f64) -> u64 {
    let events: u64 = prefixes.iter().map(|prefix| prefix.hits + prefix.misses + prefix.retired).sum();
    MIN_COUNT.max((events as f64 * min_share) as u64)
}

pub(crate) fn prefix_name(prefix: &PrefixStatistics) -> &str {
    if prefix.prefix.is_empty() { "(other keys)" } else { &prefix.prefix }
}

/// Returns how much a prefix's counters rose since an earlier reading.
pub(crate) fn increase(now: &PrefixStatistics, earlier: &CacheActivity) -> PrefixStatistics {
    let mut prefixes = earlier.keys.iter().flat_map(|keys| &keys.prefixes);
    let Some(before) = prefixes.find(|old| old.prefix == now.prefix && old.is_rule == now.is_rule) else {
        return now.clone();
    };
    PrefixStatistics {
        hits: now.hits.saturating_sub(before.hits),
        misses: now.misses.saturating_sub(before.misses),
        expired_misses: now.expired_misses.saturating_sub(before.expired_misses),
        evictions: now.evictions.saturating_sub(before.evictions),
        retired: now.retired.saturating_sub(before.retired),
        retired_unread: now.retired_unread.saturating_sub(before.retired_unread),
        ..now.clone()
    }
}

pub(crate) fn findings(now: &CacheActivity, earlier: &CacheActivity, snapshot: &Snapshot) -> Vec<Finding> {
    let keys = now.keys.clone().unwrap_or_default();
    let mut findings = of_prefixes(&keys.prefixes, earlier, snapshot);
    findings.extend(hot_key(&keys, &snapshot.cache.spec));
    let near_limit = collections_near_limit(&keys, snapshot);
    findings.extend(if near_limit.is_empty() { Vec::from_iter(big_key(&keys)) } else { near_limit });
    findings.extend(slow_commands(now, snapshot.at));
    findings
}

/// Judges each prefix by its recent traffic if there is enough, so that a repair shows immediately.
fn of_prefixes(totals: &[PrefixStatistics], earlier: &CacheActivity, snapshot: &Snapshot) -> Vec<Finding> {
    let increases: Vec<PrefixStatistics> = totals.iter().map(|total| increase(total, earlier)).collect();
    let min_total = min_count(totals, MIN_TOTAL_SHARE);
    let min_recent = min_count(&increases, MIN_RECENT_SHARE);
    let judge = |(total, recent): (&PrefixStatistics, &PrefixStatistics)| {
        if misses_on_purpose(snapshot, &total.prefix) {
            return None;
        }
        if let Some(waste) = Waste::of(recent, min_recent) {
            // A few seconds of writes don't show that nobody reads.
            let is_refuted = waste == Waste::NeverRead && serves_hits(total);
            return (!is_refuted).then(|| waste.finding(Severity::Warning, recent));
        }
        let waste = Waste::of(total, min_total).filter(|waste| waste.evidence(recent).max(recent.hits) < min_recent)?;
        Some(waste.finding(if waste.shows_in(recent) { Severity::Warning } else { Severity::Note }, total))
    };
    let mut findings: Vec<Finding> = totals.iter().zip(&increases).filter_map(judge).collect();
    findings.sort_by_key(|finding| finding.severity);
    findings.truncate(MAX_PREFIX_FINDINGS);
    findings
}

fn hot_key(keys: &KeyActivity, spec: &CacheClusterSpec) -> Option<Finding> {
    let key = keys.hot_keys.first().filter(|key| key.commands_per_second >= HOT_COMMANDS_PER_SECOND)?;
    let cause = format!("one pod serves {} commands a second for this key", units::rate(key.commands_per_second));
    let near_cache_helps =
        spec.mode == Mode::Ha && spec.hot_keys.near_cache_ttl.is_none() && spec.replication.read_quorum == 1;
    let fix = if near_cache_helps {
        "if they are GETs that may be a few milliseconds stale, set spec.hotKeys.nearCacheTtl. Otherwise split the key"
    } else {
        "cache the value in the clients, or split the key"
    };
    Some(Finding::new(Severity::Note, "HotKey", cause).about(&located(&key.key, &key.database)).fix(fix))
}

/// Names the keys behind the problem `CollectionNearLimit`. A key can move, so the smallest node counts.
fn collections_near_limit(keys: &KeyActivity, snapshot: &Snapshot) -> Vec<Finding> {
    let Some(max_bytes) = snapshot.stats().map(|stats| stats.totals.max_bytes).min() else { return Vec::new() };
    let limit = COLLECTION.of(max_bytes);
    let fix = if limit < MAX_COLLECTION_BYTES {
        "trim or split it, or raise spec.resources.limits.memory and, if it is set, spec.memory.maxMemory: a \
         collection may take an eighth of a node's memory for entries"
    } else {
        "trim or split it"
    };
    let finding = |key: &BigKey| {
        let size = units::bytes(key.bytes);
        let cause =
            format!("this {} takes {size}, and writes to it fail at {}", key.r#type, units::bytes(limit as u64));
        Finding::new(Severity::Warning, "KeyNearLimit", cause).about(&located(&key.key, &key.database)).fix(fix)
    };
    let is_near_limit = |key: &&BigKey| key.r#type != "string" && is_near_collection_limit(key.bytes, max_bytes);
    keys.big_keys.iter().filter(is_near_limit).map(finding).collect()
}

fn big_key(keys: &KeyActivity) -> Option<Finding> {
    let key = keys.big_keys.first().filter(|key| key.bytes >= BIG_KEY_BYTES)?;
    let cause =
        format!("this {} takes {}: reading all of it delays other commands", key.r#type, units::bytes(key.bytes));
    let subject = located(&key.key, &key.database);
    Some(Finding::new(Severity::Note, "BigKey", cause).about(&subject).fix("compress or split the value"))
}

/// Names a key with its database or map, unless it is in database 0.
fn located(key: &str, database: &str) -> String {
    if matches!(database, "" | "db0") { key.to_owned() } else { format!("{key} in {database}") }
}

fn slow_commands(activity: &CacheActivity, at: Timestamp) -> Option<Finding> {
    let since_ms = (at.as_second() - SLOW_LOG_SECONDS) as u64 * 1000;
    let recent = || activity.slow_log.iter().filter(|command| command.unix_time_ms >= since_ms);
    let slowest = recent().max_by_key(|command| command.duration_us)?;
    let cause = format!(
        "{} in the last ten minutes; the slowest was {} from {}, with {}",
        counted(recent().count() as u64, "slow command"),
        slowest.args.first()?.to_uppercase(),
        slowest.client_address,
        units::micros(slowest.duration_us as f64)
    );
    let fix = "`kubectl mizuya top` shows them. Split long scripts and big keys, or give the pods more CPU";
    Some(Finding::new(Severity::Note, "SlowCommands", cause).fix(fix))
}
