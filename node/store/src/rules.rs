//! Per-prefix policies: default TTLs, stale values and stampede protection.
//!
//! Users write these rules in `spec.rules`. `commands/fill/mod.rs` applies most of them, such as `serve_stale`. The
//! cluster keeps them in its module `protection`, and passes them to each command.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bytes::Bytes;
use crc::{CRC_32_ISO_HDLC, Crc, Table};
use mizuya_settings::{DEFAULT_LEASE, Drill, Eviction, KeyRule, MapSettings, RuleEviction};

use crate::{
    clock::{Clock, Millis},
    compression::{Compression, Compressor, RuleId},
    entries::{Database, GroupRule, Groups, mix},
    loaded_keys::LoadedKeys,
    negative_entries::is_negative_entry,
};

pub(crate) static CRC: Crc<u32, Table<16>> = Crc::<u32, Table<16>>::new(&CRC_32_ISO_HDLC);

/// A memory limit that no node reaches, and that can be multiplied without an overflow.
const NO_LIMIT: u64 = 1 << 48;

/// No rules.
pub static NONE: Rules = Rules {
    maps: Vec::new(),
    longest_stale: Duration::ZERO,
    longest_window: Duration::ZERO,
    tag_window: Duration::ZERO,
    max_concurrent_fills: 0,
    hide_keys: false,
    pin_keys: false,
    delay_reads: false,
    compressors: 0,
    loads: LoadedKeys::NONE,
    origin_prefixes: Vec::new(),
};

/// The rules of all maps.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Rules {
    maps: Vec<Map>,
    /// The longest `serve_stale` and `fill_window` of all rules.
    longest_stale: Duration,
    longest_window: Duration,
    /// The fill window after the invalidation of a tag, for keys whose rule has none.
    tag_window: Duration,
    /// Limit for all databases together. 0: unlimited.
    max_concurrent_fills: u32,
    /// Some rule makes reads of stored keys miss.
    hide_keys: bool,
    pin_keys: bool,
    /// A drill delays reads of some keys.
    delay_reads: bool,
    /// The number of rules that have a compressor.
    compressors: usize,
    loads: LoadedKeys,
    /// Key prefixes that the HTTP cache owns: of the responses and the tags of each entry of `origins`.
    origin_prefixes: Vec<String>,
}

/// The rules' eviction settings and memory limits.
#[derive(Debug)]
pub struct EvictionRules {
    /// How keys are evicted.
    pub groups: Groups,
    /// The memory limits in bytes, for the groups that have one, by group number.
    pub limits: Vec<u64>,
}

/// Whether readers see a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Visibility {
    Visible,
    /// The value is stored, but reads miss.
    Shadow,
    /// As `Shadow`, for the duration of a drill.
    Drill,
    /// The key is not cached at all.
    Off,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Map {
    /// The maps that the settings apply to. The default map's settings also apply to all databases that have none of
    /// their own.
    names: Vec<Bytes>,
    is_default: bool,
    /// In milliseconds. 0: no default TTL.
    default_ttl: u64,
    /// Sorted by prefix length, longest first.
    rules: Vec<KeyRule>,
    /// The compressors of `rules`, in the same order. Empty before [`Rules::with_compression`].
    compressors: Vec<Option<Arc<Compressor>>>,
}

impl Map {
    /// Returns the index of the rule that applies to a key of the map with this name.
    #[inline]
    fn position(&self, name: &[u8], key: &[u8]) -> Option<usize> {
        self.rules.iter().position(|rule| key.starts_with(rule.prefix.as_bytes()) && self.holds_in(rule, name))
    }

    /// Returns the names of the maps in which a rule applies.
    fn names_of(&self, rule: &KeyRule) -> Vec<Bytes> {
        self.names.iter().filter(|name| self.holds_in(rule, name)).cloned().collect()
    }

    /// Whether a rule applies in a map. Only rules of the default map, whose name comes first, can have a database.
    fn holds_in(&self, rule: &KeyRule, name: &[u8]) -> bool {
        rule.database.and_then(Database::new).is_none_or(|database| database.map(&self.names[0]) == name)
    }
}

impl Rules {
    /// Settings without a name apply to `default_map`.
    pub fn new(settings: &[MapSettings], default_map: &str) -> Self {
        let is_named =
            |name: &[u8]| settings.iter().any(|map| map.name.as_ref().is_some_and(|own| own.as_bytes() == name));
        let map = |settings: &MapSettings| {
            let mut rules = settings.rules.clone();
            rules.sort_by_key(|rule| std::cmp::Reverse((rule.prefix.len(), rule.database)));
            let name = settings.name.as_deref().unwrap_or(default_map);
            let mut names = vec![Bytes::copy_from_slice(name.as_bytes())];
            let is_default = name == default_map;
            if is_default {
                let others = Database::all().skip(1).map(|database| database.map(name.as_bytes()));
                names.extend(others.filter(|other| !is_named(other)).map(Bytes::copy_from_slice));
            }
            let default_ttl = settings.default_ttl.as_millis() as u64;
            Map { names, is_default, default_ttl, rules, compressors: Vec::new() }
        };
        let maps: Vec<Map> = settings.iter().map(map).collect();
        let rules = || maps.iter().flat_map(|map| &map.rules);
        Self {
            longest_stale: rules().map(|rule| rule.serve_stale).max().unwrap_or_default(),
            longest_window: rules().map(|rule| rule.fill_window).max().unwrap_or_default(),
            // Only the default map may have a limit.
            max_concurrent_fills: settings.iter().map(|map| map.max_concurrent_fills).max().unwrap_or_default(),
            hide_keys: rules().any(hides_keys),
            pin_keys: rules().any(|rule| rule.eviction == RuleEviction::Never),
            delay_reads: rules().any(delays_reads),
            maps,
            ..Self::default()
        }
    }

    #[must_use]
    pub fn with_loads(self, loads: LoadedKeys) -> Self {
        Self { loads, ..self }
    }

    #[must_use]
    pub fn with_tag_window(self, tag_window: Duration) -> Self {
        Self { tag_window, ..self }
    }

    /// Exempts the keys of the HTTP cache from shadow mode, drills, stale values and the limit on concurrent fills.
    #[must_use]
    pub fn with_origin_prefixes(self, origin_prefixes: Vec<String>) -> Self {
        Self { origin_prefixes, ..self }
    }

    /// Gives each rule with `compress` its compressor, and ends the node's compressors of all other rules.
    #[must_use]
    pub fn with_compression(mut self, compression: &Compression) -> Self {
        let all = self.maps.iter().flat_map(|map| map.rules.iter().map(move |rule| (&map.names[0], rule)));
        let compressing = all.filter(|(_, rule)| rule.compress);
        let ids = compressing.map(|(map, rule)| (RuleId::new(map, rule.database, &rule.prefix), &rule.prefix[..]));
        let mut compressors = compression.set_rules(ids).into_iter();
        self.compressors = compressors.len();
        for map in &mut self.maps {
            map.compressors = map.rules.iter().map(|rule| rule.compress.then(|| compressors.next())?).collect();
        }
        self
    }

    /// Returns the compressor of a key's rule, if the rule has one.
    #[inline]
    pub(crate) fn compressor(&self, name: &[u8], key: &[u8]) -> Option<&Compressor> {
        let map = (self.compressors > 0).then(|| self.map_named(name))??;
        map.compressors.get(map.position(name, key)?)?.as_deref()
    }

    #[inline]
    pub fn loads(&self) -> &LoadedKeys {
        &self.loads
    }

    /// Returns the drills by key prefix.
    pub fn drills(&self) -> BTreeMap<String, Drill> {
        let rules = self.maps.iter().flat_map(|map| &map.rules);
        rules.filter_map(|rule| rule.drill.map(|drill| (rule.prefix.clone(), drill))).collect()
    }

    /// The same rules without the drills for these prefixes.
    #[must_use]
    pub fn without_drills(mut self, prefixes: &[String]) -> Self {
        let rules = self.maps.iter_mut().flat_map(|map| &mut map.rules);
        for rule in rules.filter(|rule| prefixes.contains(&rule.prefix)) {
            rule.drill = None;
        }
        let rules = || self.maps.iter().flat_map(|map| &map.rules);
        self.hide_keys = rules().any(hides_keys);
        self.delay_reads = rules().any(delays_reads);
        self
    }

    /// Extracts the eviction settings of the rules.
    pub fn eviction_rules(&self, eviction: Eviction) -> EvictionRules {
        let all = || self.maps.iter().flat_map(|map| map.rules.iter().map(move |rule| (map, rule)));
        // The ratio of a rule that compresses needs its bytes, and groups are counted only against a limit.
        let limit =
            |rule: &KeyRule| (rule.max_memory > 0).then_some(rule.max_memory).or(rule.compress.then_some(NO_LIMIT));
        let groups = all().map(|(map, rule)| GroupRule {
            maps: map.names_of(rule),
            prefix: Bytes::from(rule.prefix.clone()),
            is_limited: limit(rule).is_some(),
            covers_named_maps: map.is_default
                && rule.max_memory > 0
                && !rule.prefix.is_empty()
                && map.holds_in(rule, &map.names[0]),
            eviction: rule.eviction,
            serve_stale: rule.serve_stale,
        });
        let limits = all().filter_map(|(_, rule)| limit(rule)).collect();
        let groups = Groups::new(groups, eviction).with_origin_prefixes(self.origin_prefixes.clone());
        EvictionRules { groups, limits }
    }

    /// Whether any rule makes reads of stored keys miss.
    #[inline]
    pub fn hide_keys(&self) -> bool {
        self.hide_keys
    }

    /// Whether any rule has `eviction: never`.
    #[inline]
    pub fn pin_keys(&self) -> bool {
        self.pin_keys
    }

    /// Whether any drill delays reads.
    pub fn delay_reads(&self) -> bool {
        self.delay_reads
    }

    /// Returns the delay that a drill adds to reads of a key. Zero if there is none.
    pub fn read_delay(&self, map: &[u8], key: &[u8]) -> Duration {
        let drill = self.find(map, key).1.and_then(|rule| rule.drill).filter(|drill| concerns(drill, key));
        drill.map_or_default(|drill| drill.delay)
    }

    /// Whether a key's rule has `eviction: never`.
    pub fn is_pinned(&self, map: &[u8], key: &[u8]) -> bool {
        self.pin_keys && self.find(map, key).1.is_some_and(|rule| rule.eviction == RuleEviction::Never)
    }

    /// Whether a rule makes reads of this key miss, even if it is stored.
    pub fn hides(&self, map: &[u8], key: &[u8]) -> bool {
        self.visibility(map, key) != Visibility::Visible
    }

    pub(crate) fn visibility(&self, map: &[u8], key: &[u8]) -> Visibility {
        // A cached HTTP response consists of several keys, so hiding some would break it.
        if !self.hide_keys || self.is_http_cache_key(key) {
            return Visibility::Visible;
        }
        let Some(rule) = self.find(map, key).1 else { return Visibility::Visible };
        // Every node selects the same keys, and a higher percentage selects a superset.
        let place = || CRC.checksum(key) % 100;
        match rule.enabled_percent {
            Some(percent) if place() >= percent => Visibility::Off,
            _ if rule.shadow => Visibility::Shadow,
            _ if rule.drill.is_some_and(|drill| drill.delay.is_zero() && concerns(&drill, key)) => Visibility::Drill,
            _ => Visibility::Visible,
        }
    }

    /// Whether any rule has `serveStale`. Readers get such values from `stale_value` in `commands/fill/mod.rs`.
    #[inline]
    pub fn any_serves_stale(&self) -> bool {
        !self.longest_stale.is_zero()
    }

    /// Returns the cluster-wide limit on concurrent fills. 0: unlimited.
    pub fn max_concurrent_fills(&self) -> u32 {
        self.max_concurrent_fills
    }

    /// Returns the limit of concurrent fills that applies to a key. 0: unlimited, as for `origins`, which have limits
    /// of their own.
    pub(crate) fn fill_limit(&self, key: &[u8]) -> u32 {
        if self.is_http_cache_key(key) { 0 } else { self.max_concurrent_fills }
    }

    /// Returns until when a value with this deadline may be served stale.
    pub fn stale_until(&self, map: &[u8], key: &[u8], deadline: Millis) -> Millis {
        match self.find(map, key) {
            (_, Some(rule)) if self.any_serves_stale() && !self.is_http_cache_key(key) => deadline + rule.serve_stale,
            _ => deadline,
        }
    }

    /// Returns how long invalidations are retained: until none of the invalidated values may be served stale.
    pub fn invalidation_retention(&self) -> Duration {
        self.longest_window.max(self.tag_window) + self.longest_stale
    }

    /// Whether this is exactly the prefix of a rule, of a loaded key's template or of an origin.
    pub(crate) fn names_prefix(&self, prefix: &[u8]) -> bool {
        let of_rules = self.maps.iter().flat_map(|map| &map.rules).map(|rule| rule.prefix.as_str());
        let of_loads = self.loads.templates().map(|template| template.key().prefix());
        let mut all = of_rules.chain(of_loads).chain(self.origin_prefixes.iter().map(String::as_str));
        all.any(|known| known.as_bytes() == prefix)
    }

    /// Returns how long deletions are retained: until no value written in their fill windows may be served. Zero:
    /// deletions are not tracked.
    pub fn deletion_retention(&self) -> Duration {
        if self.longest_window.is_zero() { Duration::ZERO } else { self.invalidation_retention() }
    }

    /// Returns the fill window: the time after a key's deletion in which written values are short-lived.
    pub fn fill_window(&self, map: &[u8], key: &[u8]) -> Duration {
        self.find(map, key).1.map_or_default(|rule| rule.fill_window)
    }

    /// Returns the fill window of a key after the invalidation of one of its tags.
    pub(crate) fn tag_window(&self, map: &[u8], key: &[u8]) -> Duration {
        Some(self.fill_window(map, key)).filter(|window| !window.is_zero()).unwrap_or(self.tag_window)
    }

    /// Returns the duration of a key's fill lease if the reader doesn't specify one.
    pub fn fill_timeout(&self, map: &[u8], key: &[u8]) -> Duration {
        let of_rule = self.find(map, key).1.map(|rule| rule.fill_timeout);
        of_rule.filter(|timeout| !timeout.is_zero()).unwrap_or(DEFAULT_LEASE)
    }

    /// Returns N such that one in N readers of a fresh value also queries the database. 0: no sampling.
    pub fn compare_one_in(&self, map: &[u8], key: &[u8]) -> u32 {
        self.find(map, key).1.map_or(0, |rule| rule.compare_one_in)
    }

    /// Returns the TTL of a negative entry for this key, or `None` if no rule sets one.
    pub fn negative_ttl(&self, map: &[u8], key: &[u8]) -> Option<Duration> {
        self.find(map, key).1.map(|rule| rule.negative_ttl).filter(|ttl| !ttl.is_zero())
    }

    /// Shortens a TTL in milliseconds by random jitter, so that keys written together don't expire together.
    pub fn jittered(&self, map: &[u8], key: &[u8], ttl: u64, random: u64) -> u64 {
        let jitter = self.find(map, key).1.map_or(0, |rule| rule.jitter);
        if jitter == 0 { ttl } else { shortened(ttl, jitter, random) }
    }

    /// Returns the deadline to store: applies the default TTL if `expires` is `None`, and `negativeTtl` to a negative
    /// entry.
    pub fn deadline(
        &self,
        map: &[u8],
        key: &[u8],
        value: &[u8],
        expires: Option<Millis>,
        clock: Clock,
        random: u64,
    ) -> Option<Millis> {
        if self.maps.is_empty() {
            return expires;
        }
        let (found, rule) = self.find(map, key);
        let default_ttl = found.map_or(0, |map| map.default_ttl);
        let expires = expires.or_else(|| {
            let jitter = rule.map_or(0, |rule| rule.jitter);
            (default_ttl > 0).then(|| Millis(clock.now.0 + shortened(default_ttl, jitter, random).max(1)))
        });
        let negative = rule.filter(|rule| !rule.negative_ttl.is_zero() && is_negative_entry(value));
        let latest = negative.map(|rule| clock + rule.negative_ttl);
        expires.into_iter().chain(latest).min()
    }

    fn find(&self, name: &[u8], key: &[u8]) -> (Option<&Map>, Option<&KeyRule>) {
        let map = self.map_named(name);
        (map, map.and_then(|map| map.rules.get(map.position(name, key)?)))
    }

    fn map_named(&self, name: &[u8]) -> Option<&Map> {
        self.maps.iter().find(|candidate| candidate.names.iter().any(|known| known == name))
    }

    /// Whether the HTTP cache owns any keys.
    #[inline]
    pub fn has_origins(&self) -> bool {
        !self.origin_prefixes.is_empty()
    }

    pub(crate) fn is_http_cache_key(&self, key: &[u8]) -> bool {
        self.origin_prefixes.iter().any(|prefix| key.starts_with(prefix.as_bytes()))
    }
}

fn hides_keys(rule: &KeyRule) -> bool {
    let is_absent = |drill: Drill| drill.delay.is_zero();
    rule.shadow || rule.drill.is_some_and(is_absent) || rule.enabled_percent.is_some_and(|percent| percent < 100)
}

fn delays_reads(rule: &KeyRule) -> bool {
    rule.drill.is_some_and(|drill| !drill.delay.is_zero())
}

/// Whether the drill applies to a key. The selection is independent of the one for `enabled_percent`.
fn concerns(drill: &Drill, key: &[u8]) -> bool {
    CRC.checksum(key) / 100 % 100 < drill.percent
}

fn shortened(ttl: u64, percent: u32, random: u64) -> u64 {
    let most = ttl.saturating_mul(u64::from(percent)) / 100;
    ttl - mix(random) % (most + 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Clock = Clock { now: Millis(1000), wall: 0 };

    fn rules() -> Rules {
        let rule = |prefix: &str, stale: u64| KeyRule {
            prefix: prefix.to_owned(),
            serve_stale: Duration::from_secs(stale),
            jitter: 10,
            negative_ttl: Duration::from_secs(stale),
            ..KeyRule::default()
        };
        let map = MapSettings {
            default_ttl: Duration::from_mins(1),
            rules: vec![rule("", 1), rule("user:", 5)],
            ..MapSettings::default()
        };
        Rules::new(&[map], "m")
    }

    #[test]
    fn the_rule_with_the_longest_prefix_holds() {
        let until = |map: &[u8], key: &[u8]| rules().stale_until(map, key, Millis(0));
        assert_eq!([until(b"m", b"user:1"), until(b"m", b"use")], [Millis(5000), Millis(1000)]);
        assert_eq!([until(b"other", b"user:1"), NONE.stale_until(b"m", b"user:1", Millis(7))], [Millis(0), Millis(7)]);
    }

    #[test]
    fn a_part_of_the_keys_is_cached_and_stays_cached_when_it_grows() {
        let visible = |percent| {
            let rule = KeyRule { enabled_percent: Some(percent), ..KeyRule::default() };
            let rules = Rules::new(&[MapSettings { rules: vec![rule], ..MapSettings::default() }], "m");
            let keys = (0..10_000).map(|key| format!("page:{key}"));
            let is_visible = |key: &String| rules.visibility(b"m", key.as_bytes()) == Visibility::Visible;
            keys.filter(is_visible).collect::<Vec<_>>()
        };
        let few = visible(10);
        let more = visible(20);
        assert!((800..1200).contains(&few.len()) && few.iter().all(|key| more.contains(key)), "{}", few.len());
        assert_eq!([visible(0).len(), visible(100).len()], [0, 10_000]);
        let drill = Drill { percent: 20, ..Drill::default() };
        let rule = KeyRule { drill: Some(drill), ..KeyRule::default() };
        let rules = Rules::new(&[MapSettings { rules: vec![rule], ..MapSettings::default() }], "m");
        let hidden = |rules: &Rules| {
            (0..100).filter(|key| rules.visibility(b"m", format!("page:{key}").as_bytes()) == Visibility::Drill).count()
        };
        assert!((10..30).contains(&hidden(&rules)) && rules.drills()[""] == drill);
        assert_eq!(hidden(&rules.without_drills(&[String::new()])), 0);
        let rule = KeyRule { drill: Some(Drill { delay: Duration::from_secs(1), ..drill }), ..KeyRule::default() };
        let rules = Rules::new(&[MapSettings { rules: vec![rule], ..MapSettings::default() }], "m");
        let slow = (0..100).filter(|key| !rules.read_delay(b"m", format!("page:{key}").as_bytes()).is_zero()).count();
        assert!((10..30).contains(&slow) && hidden(&rules) == 0 && rules.delay_reads() && !rules.hide_keys());
        assert!(!rules.without_drills(&[String::new()]).delay_reads());
        let rule = KeyRule { shadow: true, ..KeyRule::default() };
        let rules = Rules::new(&[MapSettings { rules: vec![rule], ..MapSettings::default() }], "m");
        let rules = rules.with_origin_prefixes(vec!["http:shop:".to_owned()]);
        let of = |key: &[u8]| rules.visibility(b"m", key);
        assert_eq!(of(b"http://a"), Visibility::Shadow);
        assert_eq!(
            [of(b"http:shop:/a"), of(b"http:other:/a"), of(b"a")],
            [Visibility::Visible, Visibility::Shadow, Visibility::Shadow]
        );
    }

    #[test]
    fn keys_of_the_http_cache_are_never_served_stale() {
        let rule = KeyRule { serve_stale: Duration::from_secs(1), ..KeyRule::default() };
        let rules = Rules::new(&[MapSettings { rules: vec![rule], ..MapSettings::default() }], "m");
        let rules = rules.with_origin_prefixes(vec!["http:shop:".to_owned()]);
        let until = |key: &[u8]| rules.stale_until(b"m", key, Millis(0));
        assert_eq!([until(b"http:shop:/a"), until(b"a")], [Millis(0), Millis(1000)]);
    }

    #[test]
    fn times_to_live_are_shortened_by_at_most_the_jitter_and_differ() {
        let mut seen: Vec<u64> = (0..200).map(|random| rules().jittered(b"m", b"a", 10_000, random)).collect();
        seen.sort_unstable();
        seen.dedup();
        assert!(seen.len() > 100 && seen[0] >= 9000 && seen[seen.len() - 1] <= 10_000, "{seen:?}");
        assert_eq!(NONE.jittered(b"m", b"a", 10_000, 7), 10_000);
    }

    #[test]
    fn values_without_a_time_to_live_get_the_maps_and_negative_ones_a_shorter_one() {
        let deadline = |value: &[u8], expires| rules().deadline(b"m", b"a", value, expires, NOW, 7);
        assert!((55_000..=61_000).contains(&deadline(b"value", None).unwrap().0));
        assert_eq!(deadline(b"value", Some(Millis(5))), Some(Millis(5)));
        assert_eq!([deadline(b"", None), deadline(b"null", Some(Millis(9000)))], [Some(Millis(2000)); 2]);
        assert_eq!(deadline(b"", Some(Millis(1500))), Some(Millis(1500)));
        assert_eq!(NONE.deadline(b"m", b"a", b"", None, NOW, 7), None);
    }

    #[test]
    fn a_rule_for_one_database_wins_there_and_holds_nowhere_else() {
        let rule = |prefix: &str, database, seconds| KeyRule {
            prefix: prefix.to_owned(),
            database,
            fill_window: Duration::from_secs(seconds),
            ..KeyRule::default()
        };
        let rules = vec![rule("a", None, 1), rule("a", Some(3), 2), rule("b", Some(0), 3)];
        let rules = Rules::new(&[MapSettings { rules, ..MapSettings::default() }], "main");
        let windows = |map: &[u8]| [b"a", b"b"].map(|key| rules.fill_window(map, key).as_secs());
        assert_eq!([windows(b"main"), windows(b"db3"), windows(b"db4")], [[1, 3], [2, 0], [1, 0]]);
    }

    #[test]
    fn a_quota_covers_the_named_maps_that_an_acl_pattern_of_its_prefix_allows() {
        let rule = |prefix: &str| KeyRule { prefix: prefix.to_owned(), max_memory: 1 << 20, ..KeyRule::default() };
        let rules = ["reports:", "tenant/a", "d", ""].map(rule).into();
        let groups = Rules::new(&[MapSettings { rules, ..MapSettings::default() }], "default")
            .eviction_rules(Eviction::Lru)
            .groups;
        for (map, key, prefix) in [
            ("reports:map", "key", Some("reports:")),
            ("tenant", "apple", Some("tenant/a")),
            ("tenant", "", None),
            ("reports", ":key", None),
            ("default", "key", Some("")),
            ("db1", "key", Some("")),
        ] {
            let found = groups.of(map.as_bytes(), key.as_bytes()).and_then(|number| groups.prefixes().nth(number));
            assert_eq!(found.map(|it| &it[..]), prefix.map(str::as_bytes), "{map}/{key}");
        }
    }
}
