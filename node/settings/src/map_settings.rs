//! Per-map and per-prefix policies: TTLs, eviction and stampede protection.

use std::time::Duration;

use serde::{Deserialize, Deserializer, Serialize};

use super::{deserialize_bytes, duration, is_default};

/// Duration of a fill lease if neither `FETCH … LEASE` nor a rule sets it.
pub const DEFAULT_LEASE: Duration = Duration::from_secs(5);
/// Longest lease that `FETCH … LEASE`, `FILLRENEW` or a rule may ask for. A filler that dies blocks its key for this
/// long.
pub const MAX_LEASE: Duration = Duration::from_hours(1);

/// Maximum number of rules in all maps together. Each write scans the rules.
const MAX_RULES: usize = 256;
/// Maximum number of rules with `compress`. Each takes up to 1.5 MiB on every node for its samples and tables.
const MAX_COMPRESSING_RULES: usize = 16;
/// Maximum of `max_concurrent_fills`.
const MAX_FILLS: u32 = 10_000;
/// Maximum of any duration in a rule.
const LONGEST: Duration = Duration::from_hours(24 * 366);
/// Maximum `delay` of a drill.
const LONGEST_DELAY: Duration = Duration::from_secs(10);

/// The policies for the keys of one map.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct MapSettings {
    /// `None` for the default map, which Redis commands use.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// TTL of keys that are written without one. 0: such keys never expire.
    #[serde(with = "duration", skip_serializing_if = "is_default")]
    pub default_ttl: Duration,
    /// Maximum number of concurrent fills (rule R4, limited fills). 0: unlimited.
    #[serde(skip_serializing_if = "is_default")]
    pub max_concurrent_fills: u32,
    /// Of the rules that match a key, the rule with the longest prefix applies.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub rules: Vec<KeyRule>,
}

impl MapSettings {
    /// Returns the rules of the default map, creating its entry if necessary.
    pub fn rules_of_default<'a>(maps: &'a mut Vec<Self>, default_map: &str) -> &'a mut Vec<KeyRule> {
        let is_default = |map: &Self| map.name.as_ref().is_none_or(|name| name == default_map);
        let position = maps.iter().position(is_default).unwrap_or_else(|| {
            maps.push(Self::default());
            maps.len() - 1
        });
        &mut maps[position].rules
    }
}

/// The policy for all keys with a prefix.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct KeyRule {
    /// Empty: all keys. A trailing `*` in the file is dropped.
    #[serde(deserialize_with = "deserialize_prefix")]
    pub prefix: String,
    /// Restricts a rule of the default map to one Redis database, from 0 to 15. It wins over a rule with the same
    /// prefix for all databases.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub database: Option<u8>,
    /// How long an expired value is still served while one client refills it (rule R1, refills).
    #[serde(with = "duration", skip_serializing_if = "is_default")]
    pub serve_stale: Duration,
    /// Shortens each TTL by a random amount of up to this percentage.
    #[serde(skip_serializing_if = "is_default")]
    pub jitter: u32,
    /// Maximum TTL of an empty or `null` value. 0: no special limit.
    #[serde(with = "duration", skip_serializing_if = "is_default")]
    pub negative_ttl: Duration,
    /// A value written within this time after its key was deleted expires when the window ends (rule R2, writes after
    /// deletions).
    #[serde(with = "duration", skip_serializing_if = "is_default")]
    pub fill_window: Duration,
    /// How long a client may take to fill a key before another one takes over (rule R1, refills). 0: 5 seconds.
    #[serde(with = "duration", skip_serializing_if = "is_default")]
    pub fill_timeout: Duration,
    /// Percentage of the keys that are cached; reads of the others miss. `None`: all keys.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub enabled_percent: Option<u32>,
    /// Shadow mode: values are stored, but reads miss.
    #[serde(skip_serializing_if = "is_default")]
    pub shadow: bool,
    /// For one in this many `FETCH` hits, the client also reads the database for comparison (rule R5, samples). 0:
    /// never.
    #[serde(skip_serializing_if = "is_default")]
    pub compare_one_in: u32,
    /// Per-node memory quota for these entries, enforced by evicting them, or by refusing writes if they are pinned. 0:
    /// no quota.
    #[serde(deserialize_with = "deserialize_bytes", skip_serializing_if = "is_default")]
    pub max_memory: u64,
    #[serde(skip_serializing_if = "is_default")]
    pub eviction: RuleEviction,
    /// Stores strings compressed, with a dictionary that each node trains (rule D1, compression).
    #[serde(skip_serializing_if = "is_default")]
    pub compress: bool,
    /// Temporarily makes reads of some keys miss or wait.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub drill: Option<Drill>,
}

/// When the entries of a rule are evicted, ordered from the weakest protection to the strongest.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum RuleEviction {
    #[default]
    Normal,
    /// The entries are protected: they are evicted only when their node has no ordinary ones.
    Last,
    /// The entries are protected and pinned: writes are refused instead (rule W15, pinned entries).
    Never,
}

impl KeyRule {
    /// Longer values are never negative entries, so `negative_ttl` doesn't apply to them.
    pub const MAX_NEGATIVE_ENTRY_BYTES: usize = 200;

    /// Strips a trailing `*`, so that `session:*` means `session:`.
    pub fn normalized_prefix(written: &str) -> String {
        written.trim_end_matches('*').to_owned()
    }
}

fn deserialize_prefix<'de, D: Deserializer<'de>>(deserializer: D) -> Result<String, D::Error> {
    String::deserialize(deserializer).map(|written| KeyRule::normalized_prefix(&written))
}

/// Fault injection: tests how the database and applications cope with extra misses or a slow cache.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Drill {
    /// Percentage of the keys that are affected.
    pub percent: u32,
    /// End of the drill, as Unix time in seconds.
    pub until: u64,
    /// Aborts the drill if it causes more misses per second than this, on all nodes together. 0: unlimited.
    #[serde(skip_serializing_if = "is_default")]
    pub max_reads_per_second: u32,
    /// Delays reads by up to this time instead of making them miss. 0: reads miss.
    #[serde(with = "duration", skip_serializing_if = "is_default")]
    pub delay: Duration,
}

pub(super) fn check(maps: &[MapSettings], default_map: &str) -> Result<(), String> {
    let name_of = |map: &MapSettings| map.name.clone().unwrap_or_else(|| default_map.to_owned());
    for (number, map) in maps.iter().enumerate() {
        let name = name_of(map);
        // Users of Redis don't know that their keys are in a map.
        let of_map = if name == default_map { String::new() } else { format!("map {name}: ") };
        if maps[..number].iter().any(|other| name_of(other) == name) {
            return Err(format!("maps: {name} is listed twice; put all of its rules into one entry"));
        }
        if map.default_ttl > LONGEST {
            return Err(format!("{of_map}default_ttl: use at most 366 days, or none"));
        }
        if map.max_concurrent_fills > MAX_FILLS {
            return Err(format!("{of_map}max_concurrent_fills: use at most {MAX_FILLS}, or none"));
        }
        if map.max_concurrent_fills > 0 && name != default_map {
            return Err(format!("{of_map}max_concurrent_fills works for Redis clients only"));
        }
        for (number, rule) in map.rules.iter().enumerate() {
            let prefix = &rule.prefix;
            if map.rules[..number].iter().any(|other| other.prefix == *prefix && other.database == rule.database) {
                return Err(format!("{of_map}rules: the prefix '{prefix}' has two rules; merge them"));
            }
            if rule.database.is_some_and(|database| database > 15 || name != default_map) {
                return Err(format!(
                    "{of_map}rules: '{prefix}': database must be 0 to 15, and works for Redis clients only"
                ));
            }
            if let Some((start, _)) = prefix.split_once('*') {
                return Err(format!(
                    "{of_map}rules: the prefix '{prefix}' is not a glob pattern: '*' works only at its end, as in \
                     '{start}*'"
                ));
            }
            if !(rule.serve_stale + rule.fill_window + rule.fill_timeout).is_zero() && name != default_map {
                return Err(format!(
                    "{of_map}rules: serve_stale, fill_window and fill_timeout work for Redis clients only"
                ));
            }
            if rule.fill_timeout > MAX_LEASE {
                return Err(format!("{of_map}rules: '{prefix}': fill_timeout must be at most 1h"));
            }
            if rule.jitter > 90 {
                return Err(format!("{of_map}rules: '{prefix}': jitter: {} % must be at most 90 %", rule.jitter));
            }
            if rule.enabled_percent.is_some_and(|percent| percent > 100) {
                return Err(format!("{of_map}rules: '{prefix}': enabled_percent must be at most 100"));
            }
            if rule.drill.is_some_and(|drill| !(1..=100).contains(&drill.percent)) {
                return Err(format!("{of_map}rules: '{prefix}': drill: percent must be between 1 and 100"));
            }
            if rule.drill.is_some_and(|drill| drill.delay > LONGEST_DELAY) {
                return Err(format!("{of_map}rules: '{prefix}': drill: delay must be at most 10s"));
            }
            if rule.serve_stale.max(rule.negative_ttl).max(rule.fill_window) > LONGEST {
                return Err(format!("{of_map}rules: '{prefix}': use at most 366 days"));
            }
        }
    }
    let rules: usize = maps.iter().map(|map| map.rules.len()).sum();
    if rules > MAX_RULES {
        return Err(format!("{rules} rules are too many; use at most {MAX_RULES}"));
    }
    if maps.iter().flat_map(|map| &map.rules).filter(|rule| rule.compress).count() > MAX_COMPRESSING_RULES {
        return Err(format!(
            "at most {MAX_COMPRESSING_RULES} rules can have compress; merge some under a shorter prefix"
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::super::Settings;

    fn load(maps: &str) -> Result<Settings, String> {
        let text = format!("dmap_name: m\nclients: {{ max_connections: 5 }}\nmaps: {maps}");
        Settings::load(&text).map(|loaded| loaded.settings).map_err(|error| error.to_string())
    }

    #[test]
    fn rules_are_read_and_written() {
        let settings =
            load("[{ default_ttl: 1h, rules: [{ prefix: 'a:', serve_stale: 30s, max_memory: 2Mi }] }]").unwrap();
        let rule = &settings.maps[0].rules[0];
        assert_eq!((rule.serve_stale.as_secs(), rule.max_memory), (30, 2 << 20));
        assert_eq!(Settings::load(&settings.to_yaml().unwrap()).unwrap().settings, settings);
    }

    #[test]
    fn errors_name_only_the_maps_of_olric_clients() {
        assert!(!load("[{ rules: [{ jitter: 91 }] }]").unwrap_err().contains("map"));
        assert!(load("[{ name: carts, rules: [{ jitter: 91 }] }]").unwrap_err().contains("map carts: rules:"));
    }

    #[test]
    fn rules_that_cannot_hold_are_refused() {
        for (maps, words) in [
            ("[{}, { name: m }]", "m is listed twice"),
            ("[{ rules: [{ prefix: a }, { prefix: a }] }]", "'a' has two rules"),
            ("[{ rules: [{ prefix: a }, { prefix: 'a*' }] }]", "'a' has two rules"),
            ("[{ rules: [{ prefix: 'user:*:cart' }] }]", "only at its end, as in 'user:*'"),
            ("[{ rules: [{ fill_timeout: 61m }] }]", "at most 1h"),
            ("[{ rules: [{ jitter: 91 }] }]", "at most 90 %"),
            ("[{ name: other, rules: [{ serve_stale: 1s }] }]", "Redis clients only"),
            ("[{ rules: [{ negative_ttl: 9000h }] }]", "at most 366 days"),
            ("[{ rules: [{ enabled_percent: 101 }] }]", "at most 100"),
            ("[{ rules: [{ drill: { until: 9 } }] }]", "percent must be between 1 and 100"),
            ("[{ rules: [{ drill: { percent: 1, delay: 11s } }] }]", "at most 10s"),
            ("[{ max_concurrent_fills: 10001 }]", "at most 10000"),
            ("[{ name: other, max_concurrent_fills: 1 }]", "Redis clients only"),
        ] {
            let error = load(maps).unwrap_err();
            assert!(error.contains(words), "{error}");
        }
    }
}
