//! Groups of keys that are evicted by rules of their own.

use std::{
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use bytes::Bytes;
use mizuya_settings::{Eviction, RuleEviction};

use crate::entries::{
    entry::{NEVER, uses::Protection},
    map_names::{Database, SCRIPTS, is_hidden, is_invalidation},
};

/// The eviction rule for the keys with a prefix, in some maps.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupRule {
    pub maps: Vec<Bytes>,
    pub prefix: Bytes,
    /// The group has a memory limit, so its bytes are counted.
    pub is_limited: bool,
    /// The limit also holds for the keys of named maps whose name in ACL rules, `map/key`, has the prefix. Otherwise a
    /// user with the pattern `~prefix*` could avoid it. Then the first of `maps` is the default map.
    pub covers_named_maps: bool,
    pub eviction: RuleEviction,
    /// How long an expired value stays, to be served stale.
    pub serve_stale: Duration,
}

impl GroupRule {
    fn covers_named(&self, map: &[u8], key: &[u8]) -> bool {
        self.covers_named_maps
            && self.maps[0] != map
            && !is_hidden(map)
            && !Database::reserves(map)
            && self.prefix.iter().eq(map.iter().chain(b"/").chain(key).take(self.prefix.len()))
    }
}

/// The eviction rules. At most one applies to a key.
#[derive(Debug, Default)]
pub struct Groups {
    /// Sorted by prefix length, longest first.
    all: Vec<Group>,
    eviction: Eviction,
    /// Entries of visible maps may be protected.
    protects: bool,
    /// A rule has `eviction: never`.
    pins: bool,
    /// A rule has `serveStale`.
    serves_stale: bool,
    /// The prefixes of the HTTP cache's keys, to which `serveStale` doesn't apply.
    origin_prefixes: Vec<String>,
}

#[derive(Debug)]
struct Group {
    rule: GroupRule,
    /// The group's index among those with a memory limit. `None` if it has no limit.
    number: Option<usize>,
    /// A key that matches the rule was stored.
    has_matched: AtomicBool,
}

/// An entry's eviction class under the rules.
#[derive(Clone, Copy)]
pub(crate) struct Class {
    /// The number of the group that its bytes count for.
    pub(crate) group: Option<usize>,
    pub(crate) protection: Protection,
    /// The entry is never evicted. Its use count has no bit for that, and marks it only as protected.
    pub(crate) is_pinned: bool,
}

impl Group {
    fn is_pinned(&self) -> bool {
        self.rule.eviction == RuleEviction::Never
    }
}

impl PartialEq for Groups {
    fn eq(&self, other: &Self) -> bool {
        self.is_volatile() == other.is_volatile()
            && self.rules().eq(other.rules())
            && self.origin_prefixes == other.origin_prefixes
    }
}

impl Groups {
    /// `rules` must have longer prefixes first, because the first match applies.
    pub fn new(rules: impl IntoIterator<Item = GroupRule>, eviction: Eviction) -> Self {
        let mut numbers = 0..;
        let group = |rule: GroupRule| {
            let number = if rule.is_limited { numbers.next() } else { None };
            Group { rule, number, has_matched: AtomicBool::new(false) }
        };
        let all: Vec<Group> = rules.into_iter().map(group).collect();
        let protects =
            eviction == Eviction::VolatileLru || all.iter().any(|group| group.rule.eviction != RuleEviction::Normal);
        let pins = all.iter().any(Group::is_pinned);
        let serves_stale = all.iter().any(|group| !group.rule.serve_stale.is_zero());
        Self { all, eviction, protects, pins, serves_stale, origin_prefixes: Vec::new() }
    }

    pub(crate) fn with_origin_prefixes(self, origin_prefixes: Vec<String>) -> Self {
        Self { origin_prefixes, ..self }
    }

    fn is_volatile(&self) -> bool {
        self.eviction == Eviction::VolatileLru
    }

    pub(crate) fn serve_stale(&self) -> bool {
        self.serves_stale
    }

    /// Returns the time after which an entry that `expires` is removed.
    #[inline]
    pub(crate) fn kept_until(&self, map: &[u8], key: &[u8], expires: u64) -> u64 {
        // A sweep removes an invalidation, after its entries.
        if expires == NEVER || is_invalidation(map) {
            return NEVER;
        }
        if !self.serves_stale || self.origin_prefixes.iter().any(|prefix| key.starts_with(prefix.as_bytes())) {
            return expires;
        }
        expires.saturating_add(self.find_own(map, key).map_or(0, |group| group.rule.serve_stale.as_millis() as u64))
    }

    fn rules(&self) -> impl Iterator<Item = &GroupRule> {
        self.all.iter().map(|group| &group.rule)
    }

    /// Returns the prefixes of the groups with a memory limit, ordered by group number.
    pub fn prefixes(&self) -> impl Iterator<Item = &Bytes> {
        self.rules().filter(|rule| rule.is_limited).map(|rule| &rule.prefix)
    }

    /// Returns whether each group with a memory limit is pinned, ordered by group number.
    pub fn pinned_groups(&self) -> impl Iterator<Item = bool> {
        self.all.iter().filter(|group| group.rule.is_limited).map(Group::is_pinned)
    }

    /// Whether a key is never evicted (rule W15, pinned entries).
    #[inline]
    pub(crate) fn is_pinned(&self, map: &[u8], key: &[u8]) -> bool {
        self.pins && self.find(map, key).is_some_and(Group::is_pinned)
    }

    /// Returns the prefix of each rule, and whether this node has stored a matching key.
    pub fn matches(&self) -> impl Iterator<Item = (&Bytes, bool)> {
        self.all.iter().map(|group| (&group.rule.prefix, group.has_matched.load(Ordering::Relaxed)))
    }

    /// Returns the number of a key's group, or `None` if no rule with a memory limit applies.
    pub fn of(&self, map: &[u8], key: &[u8]) -> Option<usize> {
        self.find(map, key)?.number
    }

    /// Returns the prefix of the rule that applies to a key.
    pub(crate) fn prefix_of(&self, map: &[u8], key: &[u8]) -> Option<&Bytes> {
        self.find(map, key).map(|group| &group.rule.prefix)
    }

    /// Classifies an entry that is stored, and notes that its rule has matched.
    #[inline]
    pub(crate) fn classify(&self, map: &[u8], key: &[u8], has_ttl: bool) -> Class {
        if self.all.is_empty() && !self.protects && !is_hidden(map) {
            return Class { group: None, protection: Protection::None, is_pinned: false };
        }
        self.classify_by_rules(map, key, has_ttl)
    }

    fn classify_by_rules(&self, map: &[u8], key: &[u8], has_ttl: bool) -> Class {
        let group = self.find(map, key);
        if let Some(group) = group.filter(|group| !group.has_matched.load(Ordering::Relaxed)) {
            group.has_matched.store(true, Ordering::Relaxed);
        }
        let is_protected = if map == SCRIPTS {
            // Nodes run a loaded script from their own memory, so its entry looks unused.
            !has_ttl
        } else if is_hidden(map) {
            // Hidden maps hold metadata about entries, so they must stay as long as the entries.
            self.protects || is_invalidation(map)
        } else {
            self.is_volatile() && !has_ttl || group.is_some_and(|group| group.rule.eviction != RuleEviction::Normal)
        };
        let protection = if is_protected { Protection::Protected } else { Protection::None };
        Class {
            group: group.and_then(|group| group.number),
            protection,
            is_pinned: group.is_some_and(Group::is_pinned),
        }
    }

    fn find(&self, map: &[u8], key: &[u8]) -> Option<&Group> {
        self.find_own(map, key).or_else(|| self.all.iter().find(|group| group.rule.covers_named(map, key)))
    }

    /// Finds a group among the rules that name the map.
    fn find_own(&self, map: &[u8], key: &[u8]) -> Option<&Group> {
        let holds = |rule: &GroupRule| key.starts_with(&rule.prefix) && rule.maps.iter().any(|name| name == map);
        self.all.iter().find(|group| holds(&group.rule))
    }
}
