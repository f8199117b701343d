//! The settings of `mizuya-node invalidate`, which invalidates keys when rows change in a database.

use std::{fmt, str::FromStr};

use serde::{Deserialize, Serialize};

/// The newest version of the file's format that this program reads.
pub const FORMAT_VERSION: u32 = 4;
/// Longest prefix that nodes invalidate.
pub const MAX_PREFIX: usize = 1 << 10;
/// The implicit tag of every tagged key, which allows invalidating all of them.
pub const EVERY_TAG: &[u8] = b"";
/// Default `fillWindow` of invalidated keys and tags (rule R2, writes after deletions).
pub const FILL_WINDOW: std::time::Duration = std::time::Duration::from_secs(5);

/// The contents of the file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Settings {
    /// Version of the file's format, at most [`FORMAT_VERSION`].
    pub version: u32,
    /// DNS name that resolves to all nodes.
    pub nodes: String,
    /// The nodes' peer port.
    pub peer_port: u16,
    /// Folder with `ca.crt`, `tls.crt` and `tls.key` of the cache.
    pub security_dir: String,
    /// Folder with the database URI in the file `uri`, and optionally its CA certificate in `ca.crt`.
    pub database_dir: String,
    /// Name of the publication, which several caches may share.
    pub publication: String,
    /// Prefix of the names of this cache's replication slots, and the stream's `application_name`. Either the name of
    /// the publication, or that name followed by `_` and eight hexadecimal digits.
    pub slot: String,
    pub tables: Vec<Table>,
    /// Tables whose rows the nodes load. Their keys are invalidated like those of `tables`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub loads: Vec<LoadedTable>,
    /// Whether to send the nodes watermarks of the change stream's progress (rule G11, maximum age).
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub marks: bool,
}

/// A table that must report every change of its rows, because nodes cache them (rule G4, no SQL).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LoadedTable {
    pub table: String,
    /// Has exactly one column.
    pub key: KeyTemplate,
    pub columns: Vec<String>,
}

impl LoadedTable {
    /// Returns the table's name as SQL. Nodes quote it, so upper-case letters matter.
    pub fn sql_name(&self) -> String {
        quoted_table(&self.table)
    }

    /// Returns the entry of [`Settings::tables`] that invalidates these keys.
    pub fn streamed(&self) -> Table {
        Table { name: self.sql_name(), keys: vec![self.key.clone()], tags: Vec::new() }
    }
}

/// Returns a regular expression for the names of the replication slots of all caches that read a publication.
pub fn slots_of_publication(publication: &str) -> String {
    format!("^{publication}(_[0-9a-f]{{8}}){{1,2}}(_new)?$")
}

/// Quotes the name of a column, table or schema for SQL.
pub fn quoted_name(name: &str) -> String {
    format!("\"{}\"", name.replace('"', "\"\""))
}

/// Quotes `table` or `schema.table` for SQL.
pub fn quoted_table(name: &str) -> String {
    name.split('.').map(quoted_name).collect::<Vec<_>>().join(".")
}

/// A table, and the keys that depend on its rows.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Table {
    /// Schema-qualified, unless the schema is in the user's search path.
    pub name: String,
    pub keys: Vec<KeyTemplate>,
    /// Tags of keys.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub tags: Vec<KeyTemplate>,
}

/// A key with column placeholders, such as `user:{id}`. A trailing `*` makes it a prefix.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct KeyTemplate {
    parts: Vec<Part>,
    /// Whether the template ends with `*`.
    pub is_prefix: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Part {
    Text(String),
    Column(String),
}

impl KeyTemplate {
    /// Returns the literal text before the first column. Never empty.
    pub fn prefix(&self) -> &str {
        if let Some(Part::Text(text)) = self.parts.first() { text } else { "" }
    }

    /// Returns the names of the columns in the template.
    pub fn columns(&self) -> impl Iterator<Item = &str> {
        self.parts.iter().filter_map(|part| match part {
            Part::Column(name) => Some(name.as_str()),
            Part::Text(_) => None,
        })
    }

    /// Builds the key for a row. Returns `None` if a column has no value.
    pub fn key<'v>(&self, value_of: impl Fn(&str) -> Option<&'v [u8]>) -> Option<Vec<u8>> {
        let mut key = Vec::new();
        for part in &self.parts {
            key.extend_from_slice(match part {
                Part::Text(text) => text.as_bytes(),
                Part::Column(name) => value_of(name)?,
            });
        }
        Some(key)
    }
}

impl FromStr for KeyTemplate {
    type Err = String;

    fn from_str(template: &str) -> Result<Self, String> {
        let (text, is_prefix) = template.strip_suffix('*').map_or((template, false), |text| (text, true));
        let mut parts = Vec::new();
        let mut literal = String::new();
        let mut chars = text.chars().peekable();
        while let Some(char) = chars.next() {
            match char {
                '{' | '}' if chars.next_if_eq(&char).is_some() => literal.push(char),
                '{' => {
                    let name: String =
                        std::iter::from_fn(|| chars.next_if(|char| !matches!(char, '{' | '}'))).collect();
                    if name.is_empty() || chars.next() != Some('}') {
                        return Err(format!(
                            "'{template}': write a column as {{id}}, and a brace in the key as {{{{ or }}}}"
                        ));
                    }
                    parts.extend((!literal.is_empty()).then(|| Part::Text(std::mem::take(&mut literal))));
                    parts.push(Part::Column(name));
                }
                '}' => return Err(format!("'{template}': }} has no {{; write a brace in the key as }}}}")),
                char => literal.push(char),
            }
        }
        parts.extend((!literal.is_empty()).then_some(Part::Text(literal)));
        match parts.first() {
            Some(Part::Text(_)) => Ok(Self { parts, is_prefix }),
            _ => Err(format!(
                "'{template}': begin with a literal prefix that distinguishes these keys from others, as in user:{{id}}"
            )),
        }
    }
}

impl fmt::Display for KeyTemplate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for part in &self.parts {
            match part {
                Part::Text(text) => f.write_str(&text.replace('{', "{{").replace('}', "}}"))?,
                Part::Column(name) => write!(f, "{{{name}}}")?,
            }
        }
        f.write_str(if self.is_prefix { "*" } else { "" })
    }
}

impl TryFrom<String> for KeyTemplate {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        text.parse()
    }
}

impl From<KeyTemplate> for String {
    fn from(template: KeyTemplate) -> Self {
        template.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(template: &str) -> Option<String> {
        let template: KeyTemplate = template.parse().unwrap();
        let value = |column: &str| match column {
            "id" => Some(&b"7"[..]),
            "name" => Some(&b"a}b"[..]),
            _ => None,
        };
        template.key(value).map(|key| String::from_utf8(key).unwrap())
    }

    #[test]
    fn columns_are_replaced_by_their_values() {
        for (template, expected) in [
            ("user:{id}", Some("user:7")),
            ("user:{id}:{name}:*", Some("user:7:a}b:")),
            ("{{user:{id}}}:cart", Some("{user:7}:cart")),
            ("users:all", Some("users:all")),
            ("user:{none}", None),
        ] {
            assert_eq!(key(template).as_deref(), expected, "{template}");
            let parsed: KeyTemplate = template.parse().unwrap();
            assert_eq!(parsed.to_string(), template);
        }
        let template: KeyTemplate = "user:{id}:{name}*".parse().unwrap();
        assert_eq!((template.prefix(), template.is_prefix), ("user:", true));
        assert_eq!(template.columns().collect::<Vec<_>>(), ["id", "name"]);
    }

    #[test]
    fn templates_that_cannot_work_are_refused() {
        for (template, words) in [
            ("{id}", "begin with a literal prefix"),
            ("*", "begin with a literal prefix"),
            ("user:{id", "write a column as {id}"),
            ("user:{}", "write a column as {id}"),
            ("user:id}", "has no {"),
        ] {
            let error = template.parse::<KeyTemplate>().unwrap_err();
            assert!(error.contains(words), "{template}: {error}");
        }
    }
}
