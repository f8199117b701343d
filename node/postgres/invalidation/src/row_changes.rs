//! Maps the messages of the change stream to the keys to invalidate. No IO.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, Result};
use bytes::Bytes;
use mizuya_settings::invalidation::{EVERY_TAG, KeyTemplate, MAX_PREFIX, Table};
use pg_walstream::protocol::{
    ColumnData, ColumnInfo, LogicalReplicationMessage as Message, LogicalReplicationParser, TupleData,
};

/// Version of the `pgoutput` protocol. Version 1 sends whole transactions after their commit.
const PROTOCOL: u32 = 1;
/// Approximate memory that a name takes in a set, besides its bytes.
const NAME_OVERHEAD: usize = 64;

/// The keys, prefixes and tags to invalidate.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Ended {
    pub(crate) keys: BTreeSet<Vec<u8>>,
    /// Maps each prefix to a shorter one that covers it, as a fallback when there are too many.
    pub(crate) prefixes: BTreeMap<Vec<u8>, Vec<u8>>,
    pub(crate) tags: BTreeSet<Vec<u8>>,
    /// A running total, because the size is needed after each row.
    bytes: usize,
}

impl Ended {
    pub(crate) fn is_empty(&self) -> bool {
        self.keys.is_empty() && self.prefixes.is_empty() && self.tags.is_empty()
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) fn add(&mut self, other: Self) {
        other.keys.into_iter().for_each(|key| self.add_key(key));
        other.prefixes.into_iter().for_each(|(prefix, shorter)| self.add_prefix(prefix, shorter));
        other.tags.into_iter().for_each(|tag| self.add_tag(tag));
    }

    /// Adds all keys that depend on a table.
    pub(crate) fn add_all(&mut self, table: &Table) {
        for template in &table.keys {
            self.add_prefix(template.prefix().into(), template.prefix().into());
        }
        if !table.tags.is_empty() {
            self.add_tag(EVERY_TAG.to_vec());
        }
    }

    pub(crate) fn add_key(&mut self, key: Vec<u8>) {
        let bytes = key.len() + NAME_OVERHEAD;
        if self.keys.insert(key) {
            self.bytes += bytes;
        }
    }

    fn add_prefix(&mut self, prefix: Vec<u8>, shorter: Vec<u8>) {
        let bytes = prefix.len() + shorter.len() + 2 * NAME_OVERHEAD;
        if self.prefixes.insert(prefix, shorter).is_none() {
            self.bytes += bytes;
        }
    }

    fn add_tag(&mut self, tag: Vec<u8>) {
        let bytes = tag.len() + NAME_OVERHEAD;
        if self.tags.insert(tag) {
            self.bytes += bytes;
        }
    }
}

/// Whether a row's keys can be derived even when the row is deleted or its identity changes. Deletions report only the
/// columns of the replica identity.
fn has_key_columns(table: &Table, columns: &[ColumnInfo]) -> bool {
    let mut needed = table.keys.iter().chain(&table.tags).flat_map(KeyTemplate::columns);
    needed.all(|name| columns.iter().any(|column| *column.name == *name && column.is_key()))
}

/// Decodes the change stream. The server describes each table before its first row.
pub(crate) struct RowChanges {
    parser: LogicalReplicationParser,
    /// By the table's object id.
    tables: BTreeMap<u32, Table>,
    /// The streamed columns by table. `None` if they don't suffice for the templates, as with changes from before a
    /// schema change.
    columns: BTreeMap<u32, Option<Vec<ColumnInfo>>>,
}

impl RowChanges {
    pub(crate) fn new(tables: BTreeMap<u32, Table>) -> Self {
        let parser = LogicalReplicationParser::with_protocol_version(PROTOCOL);
        Self { parser, tables, columns: BTreeMap::new() }
    }

    /// Adds the keys that a message affects to `ended`. Returns the number of changed rows.
    pub(crate) fn receive(&mut self, message: Bytes, ended: &mut Ended) -> Result<u64> {
        let message = self
            .parser
            .parse_wal_message_bytes(message)
            .context("PostgreSQL sent an unexpected replication message")?;
        match message.message {
            Message::Relation { relation_id, columns, .. } => {
                let is_complete = self.tables.get(&relation_id).is_none_or(|table| has_key_columns(table, &columns));
                self.columns.insert(relation_id, is_complete.then_some(columns));
            }
            Message::Insert { relation_id, tuple } => return self.add(relation_id, [Some(tuple)], ended),
            Message::Update { relation_id, old_tuple, new_tuple, .. } => {
                return self.add(relation_id, [old_tuple, Some(new_tuple)], ended);
            }
            Message::Delete { relation_id, old_tuple, .. } => return self.add(relation_id, [Some(old_tuple)], ended),
            Message::Truncate { relation_ids, .. } => {
                for table in relation_ids.iter().filter_map(|id| self.tables.get(id)) {
                    ended.add_all(table);
                }
            }
            _ => {}
        }
        Ok(0)
    }

    fn add(&self, table: u32, rows: impl IntoIterator<Item = Option<TupleData>>, ended: &mut Ended) -> Result<u64> {
        let Some(found) = self.tables.get(&table) else { return Ok(0) };
        let columns =
            self.columns.get(&table).with_context(|| format!("a row of {} arrived without its columns", found.name))?;
        let Some(columns) = columns else {
            ended.add_all(found);
            return Ok(1);
        };
        for row in rows.into_iter().flatten() {
            let value_of = |name: &str| {
                let at = columns.iter().position(|column| *column.name == *name)?;
                row.get_column(at).filter(|value| value.is_text()).map(ColumnData::as_bytes)
            };
            // If a column has no value, the row has no such key.
            let keys = found.keys.iter().filter_map(|template: &KeyTemplate| Some((template, template.key(value_of)?)));
            for (template, key) in keys {
                if template.is_prefix {
                    let all = template.prefix().as_bytes().to_vec();
                    ended.add_prefix(if key.len() > MAX_PREFIX { all.clone() } else { key }, all);
                } else {
                    ended.add_key(key);
                }
            }
            for tag in found.tags.iter().filter_map(|template| template.key(value_of)) {
                ended.add_tag(if tag.len() > MAX_PREFIX { EVERY_TAG.to_vec() } else { tag });
            }
        }
        Ok(1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn table(keys: &[&str]) -> Table {
        let keys = keys.iter().map(|key| key.parse().unwrap()).collect();
        Table { name: "users".to_owned(), keys, tags: Vec::new() }
    }

    fn text(text: &str) -> Vec<u8> {
        [text.as_bytes(), b"\0"].concat()
    }

    /// Builds the description of a table with the columns `id` and `mail`. `keys` marks those in the replica identity.
    fn relation(keys: [u8; 2]) -> Bytes {
        let column = |name: &str, is_key: u8| [&[is_key][..], &text(name), &[0; 8]].concat();
        let columns = [column("id", keys[0]), column("mail", keys[1])].concat();
        [&b"R\0\0\0\x07"[..], &text("public"), &text("users"), b"d\0\x02", &columns].concat().into()
    }

    fn row(values: [Option<&str>; 2]) -> Vec<u8> {
        let value = |value: Option<&str>| match value {
            Some(text) => [&b"t"[..], &(text.len() as u32).to_be_bytes(), text.as_bytes()].concat(),
            None => b"n".to_vec(),
        };
        [&b"\0\x02"[..], &value(values[0]), &value(values[1])].concat()
    }

    fn message(kind: &[u8], parts: &[Vec<u8>]) -> Bytes {
        [&kind[..1], b"\0\0\0\x07", &kind[1..], &parts.concat()].concat().into()
    }

    fn ended(columns: Bytes, change: Bytes) -> [Vec<String>; 3] {
        let tags = vec!["of:{mail}".parse().unwrap()];
        let table = Table { tags, ..table(&["user:{id}", "mail:{mail}", "list:{id}:*"]) };
        let mut changes = RowChanges::new(BTreeMap::from([(7, table)]));
        let mut ended = Ended::default();
        changes.receive(columns, &mut ended).unwrap();
        changes.receive(change, &mut ended).unwrap();
        let text = |key: &Vec<u8>| String::from_utf8(key.clone()).unwrap();
        let Ended { keys, prefixes, tags, .. } = &ended;
        [keys.iter().map(text).collect(), prefixes.keys().map(text).collect(), tags.iter().map(text).collect()]
    }

    #[test]
    fn a_change_ends_the_keys_of_the_old_and_of_the_new_row() {
        let both = relation([1, 1]);
        let keys = |keys: &[&str], prefixes: &[&str], tags: &[&str]| {
            [keys, prefixes, tags].map(|all| all.iter().map(|key| (*key).to_owned()).collect::<Vec<_>>())
        };
        let insert = message(b"IN", &[row([Some("1"), None])]);
        assert_eq!(ended(both.clone(), insert), keys(&["user:1"], &["list:1:"], &[]));
        let mut update = message(b"UO", &[row([Some("1"), Some("a")])]).to_vec();
        update.extend([&b"N"[..], &row([Some("1"), Some("b")])].concat());
        assert_eq!(
            ended(both.clone(), update.into()),
            keys(&["mail:a", "mail:b", "user:1"], &["list:1:"], &["of:a", "of:b"])
        );
        let delete = message(b"DK", &[row([Some("2"), Some("c")])]);
        assert_eq!(ended(both.clone(), delete.clone()), keys(&["mail:c", "user:2"], &["list:2:"], &["of:c"]));
        let truncate = Bytes::from_static(b"T\0\0\0\x01\0\0\0\0\x07");
        assert_eq!(ended(both, truncate), keys(&[], &["list:", "mail:", "user:"], &[""]));
        // PostgreSQL didn't send all columns yet when the row was deleted.
        assert_eq!(ended(relation([1, 0]), delete), keys(&[], &["list:", "mail:", "user:"], &[""]));
    }
}
