//! Rows that nodes read from PostgreSQL when a key misses (rules G1 to G11, loads).

use std::{fmt, str::FromStr, time::Duration};

use serde::{Deserialize, Serialize};

use super::{duration, is_default};
use crate::invalidation::KeyTemplate;

/// Maximum length of [`Loads::rows`]. Each `GET` is matched against all entries.
pub const MAX_ROW_KEYS: usize = 32;
/// Maximum length of [`Rows::columns`].
pub const MAX_COLUMNS: usize = 256;
/// Minimum of [`Loads::max_age`]. Watermarks are committed four times a second.
pub const MIN_MAX_AGE: Duration = Duration::from_secs(1);
/// Default of [`Loads::max_connections`].
pub const DEFAULT_CONNECTIONS: u32 = 12;
const MAX_CONNECTIONS: u32 = 1000;
const MAX_TTL: Duration = Duration::from_hours(24 * 366);

/// The database, and the keys that are loaded from it. A change takes effect without a restart.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Loads {
    /// Folder with the database's address in the file `uri`, and optionally its CA in `ca.crt`. Reread every second.
    pub database_dir: String,
    /// Maximum number of connections of all nodes together. Each node may open at least one (rule G2, connections).
    pub max_connections: u32,
    /// Upper bound on the staleness of a reply (rule G11, maximum age). 0: unbounded.
    #[serde(with = "duration", skip_serializing_if = "is_default")]
    pub max_age: Duration,
    /// Allows loads although clients need no password (rule G6, permissions).
    #[serde(skip_serializing_if = "is_default")]
    pub public: bool,
    /// Folder with one file for each cache that is told which keys were loaded here. A file holds an address such as
    /// `rediss://user:password@host:3320`. The optional `ca.crt` has the CAs of those caches.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub warm_caches_dir: Option<String>,
    pub rows: Vec<Rows>,
}

impl Default for Loads {
    fn default() -> Self {
        Self {
            database_dir: String::new(),
            max_connections: DEFAULT_CONNECTIONS,
            max_age: Duration::ZERO,
            public: false,
            warm_caches_dir: None,
            rows: Vec::new(),
        }
    }
}

/// The rows of one table, each cached as a JSON object.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Rows {
    pub key: RowKey,
    /// With its schema, such as `public.users`.
    pub table: String,
    /// The fields of the JSON object.
    pub columns: Vec<String>,
    #[serde(with = "duration")]
    pub ttl: Duration,
}

/// A key template with exactly one column, such as `user:{id}` (rule G5, one key for a row).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct RowKey {
    template: KeyTemplate,
    column: String,
    prefix: String,
    suffix: String,
}

impl RowKey {
    /// The template by which the change stream invalidates these keys.
    pub fn template(&self) -> &KeyTemplate {
        &self.template
    }

    pub fn column(&self) -> &str {
        &self.column
    }

    /// The text before the column. Never empty.
    pub fn prefix(&self) -> &str {
        &self.prefix
    }

    /// Extracts the column's value from a key. A value has no `:`, so `user:7:cart` does not match `user:{id}`.
    #[inline]
    pub fn value_in<'k>(&self, key: &'k [u8]) -> Option<&'k [u8]> {
        let value = key.strip_prefix(self.prefix.as_bytes())?.strip_suffix(self.suffix.as_bytes())?;
        (!value.is_empty() && !value.contains(&b':')).then_some(value)
    }

    /// Whether one key might match both templates.
    fn overlaps(&self, other: &Self) -> bool {
        let colons = |key: &Self| key.prefix.matches(':').count() + key.suffix.matches(':').count();
        colons(self) == colons(other)
            && (self.prefix.starts_with(&other.prefix) || other.prefix.starts_with(&self.prefix))
            && (self.suffix.ends_with(&other.suffix) || other.suffix.ends_with(&self.suffix))
    }
}

impl FromStr for RowKey {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let template: KeyTemplate = text.parse()?;
        let columns: Vec<&str> = template.columns().collect();
        let ([column], false) = (&columns[..], template.is_prefix) else {
            return Err(format!("'{text}': write exactly one column and no '*' at the end, as in user:{{id}}"));
        };
        let prefix = template.prefix().to_owned();
        let without_value = template.key(|_| Some(b"")).unwrap_or_default();
        let suffix = String::from_utf8_lossy(&without_value[prefix.len()..]).into_owned();
        Ok(Self { column: (*column).to_owned(), prefix, suffix, template })
    }
}

impl fmt::Display for RowKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.template.fmt(f)
    }
}

impl TryFrom<String> for RowKey {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        text.parse()
    }
}

impl From<RowKey> for String {
    fn from(key: RowKey) -> Self {
        key.to_string()
    }
}

impl Loads {
    /// How many connections one of `members` nodes may open (rule G2, connections).
    pub fn connections_per_node(&self, members: usize) -> usize {
        (self.max_connections as usize / members.max(1)).max(1)
    }

    pub(super) fn check(&self) -> Result<(), String> {
        if self.database_dir.is_empty() {
            return Err("database_dir: set it to the directory that contains the file 'uri'".to_owned());
        }
        if !(1..=MAX_CONNECTIONS).contains(&self.max_connections) {
            return Err(format!("max_connections: {} must be between 1 and {MAX_CONNECTIONS}", self.max_connections));
        }
        if !self.max_age.is_zero() && self.max_age < MIN_MAX_AGE {
            return Err(format!("max_age: {} ms must be at least 1s; leave it out for none", self.max_age.as_millis()));
        }
        if !(1..=MAX_ROW_KEYS).contains(&self.rows.len()) {
            return Err(format!("rows: list between 1 and {MAX_ROW_KEYS}"));
        }
        for (number, Rows { key, table, columns, ttl }) in self.rows.iter().enumerate() {
            if let Some(other) = self.rows[..number].iter().find(|other| other.key.overlaps(key)) {
                return Err(format!(
                    "rows: one key could match '{}' and '{key}'; give them different prefixes",
                    other.key
                ));
            }
            if table.is_empty() {
                return Err(format!("rows: '{key}': name the table, such as public.users"));
            }
            let is_repeated = |(at, column): (usize, &String)| columns[..at].contains(column);
            if !(1..=MAX_COLUMNS).contains(&columns.len()) || columns.iter().enumerate().any(is_repeated) {
                return Err(format!("rows: '{key}': list between 1 and {MAX_COLUMNS} columns, each once"));
            }
            if ttl.is_zero() || *ttl > MAX_TTL {
                return Err(format!("rows: '{key}': ttl must be above 0 and at most 366 days"));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::{super::Settings, *};

    fn rows(keys: &[&str]) -> String {
        let row = |key: &&str| format!("{{ key: '{key}', table: t, columns: [a], ttl: 1h }}");
        format!("rows: [{}]", keys.iter().map(row).collect::<Vec<_>>().join(", "))
    }

    fn load(fields: &str) -> Result<Settings, String> {
        let text = format!("loads: {{ database_dir: /db, {fields} }}");
        Settings::load(&text).map(|loaded| loaded.settings).map_err(|error| error.to_string())
    }

    #[test]
    fn a_value_has_no_colon_and_is_not_empty() {
        let key: RowKey = "{{user:{id}}}:profile".parse().unwrap();
        assert_eq!(key.value_in(b"{user:7}:profile"), Some(&b"7"[..]));
        let key: RowKey = "user:{id}".parse().unwrap();
        for other in ["user:", "user:7:cart", "users:7"] {
            assert_eq!(key.value_in(other.as_bytes()), None, "{other}");
        }
    }

    #[test]
    fn loads_are_read_and_written() {
        let keys = rows(&["user:{id}", "v2:user:{id}", "user:{id}:name", "user:{id}:mail"]);
        let settings = load(&format!("public: true, max_age: 2s, {keys}")).unwrap();
        assert_eq!(Settings::load(&settings.to_yaml().unwrap()).unwrap().settings, settings);
        let loads = settings.loads.unwrap();
        assert_eq!([3, 5, 20].map(|members| loads.connections_per_node(members)), [4, 2, 1]);
    }

    #[test]
    fn loads_that_cannot_work_are_refused() {
        let user = rows(&["user:{id}"]);
        for (fields, words) in [
            (user.clone(), "without a password"),
            (format!("public: true, max_age: 10ms, {user}"), "at least 1s"),
            (format!("public: true, max_connections: 0, {user}"), "between 1 and 1000"),
            (format!("public: true, {}", rows(&["user:{a}:{b}"])), "exactly one column"),
            (format!("public: true, {}", rows(&["user:{id}*"])), "exactly one column"),
            (format!("public: true, {}", rows(&["user:{id}", "user:x{mail}"])), "could match"),
        ] {
            let error = load(&fields).unwrap_err();
            assert!(error.contains(words), "{fields}: {error}");
        }
    }
}
