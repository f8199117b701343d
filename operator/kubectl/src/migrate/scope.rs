//! Which keys a migration covers.

use std::fmt;

use anyhow::{Result, bail};
use mizuya_api::{CacheClusterSpec, Postgres};
use mizuya_operator::logic::children::invalidation;
use mizuya_settings::{KeyRule, Origin};

use super::entry::{Content, Entry, Shortening};
use crate::loaded_keys::LoadedKeys;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Role {
    Source,
    Target,
}

impl Role {
    /// An environment variable, because other users of a machine can see arguments.
    pub(super) fn password_variable(self) -> &'static str {
        if self == Self::Source { "MIZUYA_FROM_PASSWORD" } else { "MIZUYA_TO_PASSWORD" }
    }
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if *self == Self::Source { "the source" } else { "the target" })
    }
}

/// One database of the source, and the database of the target that receives its keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct DatabasePair {
    pub(super) source: u32,
    pub(super) target: u32,
}

/// The settings of a CacheCluster that affect its keys. Empty for a URL.
#[derive(Default)]
pub(super) struct CacheKeys {
    loaded: LoadedKeys,
    response_prefixes: Vec<String>,
    rules: Vec<mizuya_api::KeyRule>,
    /// The keys of `spec.postgres.invalidation` have a fill window without a rule, in every database.
    invalidated_prefixes: Vec<String>,
}

impl CacheKeys {
    pub(super) fn of(spec: &CacheClusterSpec) -> Result<Self> {
        let response_prefixes = spec.origins.iter().flat_map(|origin| Origin::key_prefixes(&origin.name)).collect();
        let tables = spec.postgres.iter().flat_map(Postgres::invalidated_tables);
        let templates = tables.flat_map(|table| &table.keys).map(|key| invalidation::template(key));
        let invalidated_prefixes = templates.map(|key| Ok(key?.prefix().to_owned())).collect::<Result<_>>()?;
        Ok(Self {
            loaded: LoadedKeys::of(spec)?,
            response_prefixes,
            rules: spec.rules_of(None).cloned().collect(),
            invalidated_prefixes,
        })
    }

    /// Whether the cache itself writes this key, from its database or from an HTTP service.
    fn fills(&self, database: u32, key: &[u8]) -> bool {
        let is_response = self.response_prefixes.iter().any(|prefix| key.starts_with(prefix.as_bytes()));
        database == 0 && (is_response || self.loaded.contains(key))
    }

    fn rule(&self, database: u32, key: &[u8]) -> Option<&mizuya_api::KeyRule> {
        let rules = self.rules.iter().filter(|rule| rule.database.is_none_or(|only| only as u32 == database));
        let rules = rules.map(|rule| (KeyRule::normalized_prefix(&rule.prefix), rule));
        let matching = rules.filter(|(prefix, _)| key.starts_with(prefix.as_bytes()));
        matching.max_by_key(|(prefix, rule)| (prefix.len(), rule.database)).map(|(_, rule)| rule)
    }
}

/// Databases are named by their numbers in the source.
pub(super) struct Scope {
    pub(super) prefix: String,
    /// `None` for all databases, each into the database with its number.
    pub(super) only: Option<DatabasePair>,
    pub(super) source: CacheKeys,
    pub(super) target: CacheKeys,
}

impl Scope {
    pub(super) fn number_in(&self, role: Role, database: u32) -> u32 {
        self.only.filter(|_| role == Role::Target).map_or(database, |only| only.target)
    }

    /// Returns a key with the prefix that no server has. Its ends don't match an ACL pattern such as `[a-z]*`.
    pub(super) fn probe_key(&self) -> Vec<u8> {
        format!("{}#mizuya-migrate-{:016x}#", self.prefix, rand::random::<u64>()).into_bytes()
    }

    pub(super) fn contains(&self, database: u32, key: &[u8]) -> bool {
        key.starts_with(self.prefix.as_bytes())
            && !self.source.fills(database, key)
            && !self.target.fills(self.number_in(Role::Target, database), key)
    }

    /// Fails if a fill window of the target covers some of the keys. A collection is copied by deleting and refilling
    /// it, so the copy would expire with the window.
    pub(super) fn require_no_fill_window(&self) -> Result<()> {
        let overlaps = |prefix: &str| prefix.starts_with(&self.prefix) || self.prefix.starts_with(prefix);
        if let Some(prefix) = self.target.invalidated_prefixes.iter().find(|prefix| overlaps(prefix)) {
            bail!(
                "the target's spec.postgres.invalidation gives '{prefix}*' a fill window, at whose end copied keys \
                 would expire: remove those keys from the spec until the migration has ended, or select other keys \
                 with --prefix"
            );
        }
        let covers = |rule: &&mizuya_api::KeyRule| {
            let prefix = KeyRule::normalized_prefix(&rule.prefix);
            let databases = self.only.zip(rule.database);
            rule.fill_window.is_some_and(|window| !window.0.is_zero())
                && overlaps(&prefix)
                && databases.is_none_or(|(only, database)| only.target == database as u32)
        };
        let Some(rule) = self.target.rules.iter().find(covers) else { return Ok(()) };
        bail!(
            "the target's rule for '{}' has a fillWindow, at whose end copied keys would expire: remove that field \
             until the migration has ended, or select other keys with --prefix or --database",
            rule.prefix
        )
    }

    /// Returns how the target's rules make this entry expire earlier than it was told to.
    pub(super) fn shortening(&self, database: u32, key: &[u8], entry: &Entry) -> Option<Shortening> {
        let rule = self.target.rule(self.number_in(Role::Target, database), key)?;
        let is_short =
            matches!(&entry.content, Content::String(value) if value.len() <= KeyRule::MAX_NEGATIVE_ENTRY_BYTES);
        let negative_ttl = rule.negative_ttl.filter(|_| is_short).map(|ttl| ttl.0).filter(|ttl| !ttl.is_zero());
        let shortening = Shortening { jitter_percent: rule.jitter_percent.into(), negative_ttl };
        (shortening != Shortening::default()).then_some(shortening)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    fn list() -> Entry {
        Entry { content: Content::List(Vec::new()), deadline: None }
    }

    #[test]
    fn the_spec_of_the_target_excludes_responses_and_explains_shorter_ttls() {
        let spec = json!({
            "origins": [{ "name": "shop", "url": "http://shop", "port": 8090 }],
            "rules": [{ "prefix": "page:*", "jitterPercent": 10 }, { "prefix": "page:cart:", "eviction": "last" }],
        });
        let target = CacheKeys::of(&from_value(spec).unwrap()).unwrap();
        let scope = Scope { prefix: String::new(), only: None, source: CacheKeys::default(), target };
        let response = Origin::key_prefix("shop") + "/";
        assert_eq!([0, 1].map(|database| scope.contains(database, response.as_bytes())), [false, true]);
        let shortens_ttl = |key: &str| scope.shortening(0, key.as_bytes(), &list()).is_some();
        assert_eq!(["page:1", "page:cart:1", "user:1"].map(shortens_ttl), [true, false, false]);
    }

    #[test]
    fn a_fill_window_is_refused_if_it_covers_any_key() {
        let tables = json!([{ "name": "public.carts", "keys": ["cart:{id}"] }]);
        for spec in [
            json!({ "rules": [{ "prefix": "cart:*", "fillWindow": "20s" }] }),
            json!({ "postgres": { "secretName": "db", "invalidation": { "tables": tables } } }),
        ] {
            let is_refused = |prefix: &str| {
                let target = CacheKeys::of(&from_value(spec.clone()).unwrap()).unwrap();
                let scope = Scope { prefix: prefix.to_owned(), only: None, source: CacheKeys::default(), target };
                assert_eq!(scope.shortening(0, b"cart:1", &list()), None);
                scope.require_no_fill_window().is_err()
            };
            assert_eq!(["", "cart:1", "page:"].map(is_refused), [true, true, false]);
        }
    }
}
