//! Checks that the change stream reports every change of each watched table, and notices what changes rows without a
//! streamed change (rule R6, visible changes). The checks are in `catalog.sql`.
//!
//! A table that fails a check has a problem of its own, and all other tables stay in the stream.

use std::collections::BTreeMap;

use anyhow::{Result, bail, ensure};
use crc::{CRC_32_ISO_HDLC, Crc};
use mizuya_settings::invalidation::{KeyTemplate, LoadedTable, Settings, Table};
use mizuya_wire::{
    Reason,
    admin::{CoveredRows, Problem},
};
use pgwire_replication::ReplicationClient;

use super::{
    database::{quoted, rows, text},
    row_changes::Ended,
};

/// An entry of [`Settings::tables`] or [`Settings::loads`], as the catalog describes it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct WatchedTable {
    templates: Table,
    load: Option<LoadedTable>,
    /// The object ID, or 0 if the table doesn't exist.
    pub(crate) id: u32,
    pub(crate) sql_name: String,
    /// Changes whenever the table enters the publication. `None` while the table is not published.
    membership: Option<String>,
    /// In a publication, the table would reject `UPDATE` and `DELETE`.
    pub(crate) is_unsafe: bool,
    /// The failed check and its fix, to follow the table's name.
    refusal: Option<String>,
    /// Hash of the partitions, columns and types, and of the membership in the publication.
    definition: String,
    /// Hash of the file nodes, which `TRUNCATE` replaces.
    files: String,
}

impl WatchedTable {
    pub(crate) fn needs_publishing(&self) -> bool {
        self.refusal.is_none() && self.membership.is_none()
    }

    fn is_streamed(&self) -> bool {
        self.refusal.is_none() && self.membership.is_some()
    }
}

/// The state of the publication and of all watched tables at one moment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Catalog {
    /// Changes whenever the database may have lost commits, and its WAL may have been rewound.
    server_run: String,
    /// Changes when the publication is recreated, renamed or given other options. `None` if it doesn't exist.
    pub(crate) publication: Option<String>,
    pub(crate) tables: Vec<WatchedTable>,
}

fn watched(settings: &Settings) -> impl Iterator<Item = (Table, Option<LoadedTable>)> {
    let loaded = settings.loads.iter().map(|load| (load.streamed(), Some(load.clone())));
    settings.tables.iter().map(|table| (table.clone(), None)).chain(loaded)
}

fn sql_array<'a>(texts: impl Iterator<Item = &'a str>) -> String {
    format!("ARRAY[{}]::text[]", texts.map(quoted).collect::<Vec<_>>().join(", "))
}

impl Catalog {
    /// Prepares the query of [`Self::read`], so that PostgreSQL plans it only once.
    pub(crate) async fn prepare(session: &mut ReplicationClient, settings: &Settings) -> Result<()> {
        let row = |(position, (table, load)): (usize, (Table, Option<LoadedTable>))| {
            let keys = sql_array(table.keys.iter().chain(&table.tags).flat_map(KeyTemplate::columns));
            let loaded = sql_array(load.iter().flat_map(|load| &load.columns).map(String::as_str));
            format!(
                "({position}, '{}', {}, {keys}, {}, {loaded})",
                settings.publication,
                quoted(&table.name),
                load.is_some()
            )
        };
        let values = watched(settings).enumerate().map(row).collect::<Vec<_>>().join(", ");
        ensure!(!values.is_empty(), "the settings name no table; add one to spec.postgres");
        let statement = format!(
            "PREPARE watched_tables AS WITH watched(position, publication, name, keys, is_loaded, loaded)
             AS MATERIALIZED (VALUES {values})\n{}",
            include_str!("catalog.sql")
        );
        rows(session, &statement).await.map(drop)
    }

    pub(crate) async fn read(session: &mut ReplicationClient, settings: &Settings, server_run: &str) -> Result<Self> {
        let query = format!("SELECT (oid, xmin) FROM pg_publication WHERE pubname = '{}'", settings.publication);
        let publication = Some(text(session, &query).await?).filter(|version| !version.is_empty());
        let mut tables = Vec::new();
        for (row, (templates, load)) in rows(session, "EXECUTE watched_tables").await?.iter().zip(watched(settings)) {
            let [id, sql_name, membership, Some(is_unsafe), refusal, Some(definition), Some(files)] = &row[..] else {
                bail!("unexpected table description from PostgreSQL: {row:?}");
            };
            tables.push(WatchedTable {
                templates,
                load,
                id: id.as_deref().map_or(Ok(0), str::parse)?,
                sql_name: sql_name.clone().unwrap_or_default(),
                membership: membership.clone(),
                is_unsafe: is_unsafe == "t",
                refusal: refusal.clone(),
                definition: definition.clone(),
                files: files.clone(),
            });
        }
        Ok(Self { server_run: server_run.to_owned(), publication, tables })
    }

    /// Whether a slot from the time of `former` can be read on. PostgreSQL can't decode changes from a time at which
    /// the publication didn't exist, and a restored or promoted server may lack the WAL of the slot.
    pub(crate) fn continues(&self, former: &Self) -> bool {
        self.server_run == former.server_run && self.publication == former.publication
    }

    /// Hashes everything whose change makes cached values unreliable.
    pub(crate) fn checksum(&self) -> u32 {
        let mut parts = vec![self.server_run.clone()];
        parts.extend(self.publication.clone());
        for table in &self.tables {
            parts.push(format!("{} {} {} {}", table.id, table.is_streamed(), table.definition, table.files));
            parts.extend(table.templates.keys.iter().map(ToString::to_string));
            parts.extend(table.templates.tags.iter().map(|tag| format!("tag {tag}")));
        }
        Crc::<u32>::new(&CRC_32_ISO_HDLC).checksum(parts.join("\n").as_bytes())
    }

    pub(crate) fn changed_since<'a>(&'a self, former: &'a Self) -> impl Iterator<Item = &'a WatchedTable> {
        self.tables.iter().zip(&former.tables).filter(|(now, former)| now != former).map(|(now, _)| now)
    }

    /// Returns the tables that have entered the stream.
    pub(crate) fn added_since<'a>(&'a self, former: &'a Self) -> impl Iterator<Item = &'a WatchedTable> {
        self.tables.iter().zip(&former.tables).filter_map(|(now, former)| {
            let was_streamed = former.is_streamed() && former.membership == now.membership;
            (now.is_streamed() && !was_streamed).then_some(now)
        })
    }

    pub(crate) fn differs_only_in_files(&self, former: &Self) -> bool {
        let without_files = |table: &WatchedTable| WatchedTable { files: String::new(), ..table.clone() };
        self.continues(former) && self.tables.iter().map(without_files).eq(former.tables.iter().map(without_files))
    }

    /// Returns the templates of the streamed tables, by object ID.
    pub(crate) fn streamed(&self) -> BTreeMap<u32, Table> {
        let mut tables = BTreeMap::new();
        for WatchedTable { id, sql_name, templates, .. } in self.tables.iter().filter(|table| table.is_streamed()) {
            let empty = || Table { name: sql_name.clone(), keys: Vec::new(), tags: Vec::new() };
            let table = tables.entry(*id).or_insert_with(empty);
            table.keys.extend_from_slice(&templates.keys);
            table.tags.extend_from_slice(&templates.tags);
        }
        tables
    }

    pub(crate) fn covered(&self) -> Vec<CoveredRows> {
        let loads = self.tables.iter().filter(|table| table.is_streamed()).filter_map(|table| table.load.as_ref());
        loads.map(|load| CoveredRows { key: load.key.to_string(), table: load.table.clone() }).collect()
    }

    /// Returns the problems of single tables. A missing publication is an error of the whole stream instead.
    pub(crate) fn problems(&self, publication: &str) -> Vec<Problem> {
        let problem = |table: &WatchedTable| {
            let reason = match &table.refusal {
                Some(refusal) => refusal.clone(),
                None if table.membership.is_some() || self.publication.is_none() => return None,
                None => format!(
                    "is not in the publication; as the owner of both, run: ALTER PUBLICATION \"{publication}\" ADD \
                     TABLE ONLY {}",
                    table.sql_name
                ),
            };
            if let Some(LoadedTable { key, table, .. }) = &table.load {
                let message = format!("the keys {key} are not loaded: {table} {reason}");
                return Some(Problem::new(Reason::LoadRefused, key.to_string(), message));
            }
            let name = &table.templates.name;
            let message = format!("cached values may be stale: {name} {reason}");
            Some(Problem::new(Reason::InvalidationStopped, name, message))
        };
        self.tables.iter().filter_map(problem).collect()
    }
}

/// Returns the prefixes and tags that cover all keys of these tables.
pub(crate) fn all_keys<'a>(tables: impl IntoIterator<Item = &'a WatchedTable>) -> Ended {
    let mut ended = Ended::default();
    for table in tables {
        ended.add_all(&table.templates);
    }
    ended
}
