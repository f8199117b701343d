//! Checks that the change stream reports every change of the rows that nodes load (rule G4, no SQL).
//!
//! A table that fails a check is refused: nodes answer reads of its keys with an error, and all other tables stay in
//! the stream.

use anyhow::{Context, Result};
use mizuya_wire::{
    Reason,
    admin::{CoveredRows, Problem},
    invalidation::{LoadedTable, Settings},
};
use pgwire_replication::ReplicationClient;

use super::database::{IS_IDENTITY, quoted, rows};

struct Check {
    /// An SQL condition on the table `c`, its key column `a`, the publication `p`, and `tree`: the table with its
    /// descendants.
    fails_if: &'static str,
    /// The message, which follows the table's name. `TABLE_NAME`, `KEY_COLUMN` and `PUBLICATION_NAME` are substituted.
    message: &'static str,
}

/// The first check that fails is reported.
const CHECKS: [Check; 10] = [
    Check {
        fails_if: "EXISTS (SELECT FROM tree WHERE relkind NOT IN ('r', 'p'))",
        message: "is a view or has foreign rows, whose changes PostgreSQL does not stream; name an ordinary table",
    },
    Check {
        fails_if: "EXISTS (SELECT FROM tree WHERE relpersistence <> 'p')",
        message: "or one of its partitions is unlogged, so PostgreSQL does not stream its changes; run: ALTER TABLE TABLE_NAME SET LOGGED",
    },
    Check {
        fails_if: "c.relrowsecurity",
        message: "has row security, but all clients would share the cached rows; name a table without it",
    },
    Check {
        fails_if: "c.relispartition",
        message: "is a partition, whose changes may be streamed under another name; name the partitioned table",
    },
    Check {
        fails_if: "c.relkind = 'r' AND EXISTS (SELECT FROM tree WHERE oid <> c.oid)",
        message: "has tables that inherit from it, whose changes are not streamed under its name; name those tables, or use partitions",
    },
    Check { fails_if: "a.attnum IS NULL", message: "has no column KEY_COLUMN; use one of its columns in the key" },
    Check {
        fails_if: "a.attgenerated <> ''",
        message: "generates the column KEY_COLUMN, so PostgreSQL does not stream it; use another column in the key",
    },
    Check {
        fails_if: "NOT EXISTS (SELECT FROM pg_index i WHERE i.indrelid = c.oid AND i.indisunique AND i.indisvalid
            AND i.indnkeyatts = 1 AND i.indkey[0] = a.attnum AND i.indpred IS NULL)",
        message: "may have several rows for one key; run: CREATE UNIQUE INDEX ON TABLE_NAME (KEY_COLUMN)",
    },
    Check {
        fails_if: "NOT key.is_identity",
        message: "does not stream the column KEY_COLUMN when a row is deleted; run: ALTER TABLE TABLE_NAME REPLICA IDENTITY FULL, or \
                  use the primary key if the table is partitioned",
    },
    // PostgreSQL 14 has no column `prqual`.
    Check {
        fails_if: "NOT (p.pubinsert AND p.pubupdate AND p.pubdelete AND p.pubtruncate) OR EXISTS (SELECT FROM pg_publication_rel r
            WHERE r.prpubid = p.oid AND r.prrelid = c.oid AND to_jsonb(r) ->> 'prqual' IS NOT NULL)",
        message: "is published only in part; remove its WHERE from the publication, and run: ALTER PUBLICATION PUBLICATION_NAME SET \
                  (publish = 'insert, update, delete, truncate')",
    },
];

#[derive(Clone, Debug, PartialEq, Eq)]
enum TableCheck {
    /// `id` is the object ID, which changes if another table takes over the name.
    Accepted { id: String, is_published: bool },
    /// The reason and its fix, to follow the table's name.
    Refused(String),
}

/// A verdict for each entry of [`Settings::loads`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct TableChecks(Vec<(LoadedTable, TableCheck)>);

impl TableChecks {
    /// Checks all loaded tables. Reads only the catalog, so table locks don't block it.
    pub(crate) async fn check(session: &mut ReplicationClient, settings: &Settings) -> Result<Self> {
        let mut verdicts = Vec::new();
        for load in &settings.loads {
            let verdict = check_table(session, load, &settings.slot).await;
            verdicts.push((load.clone(), verdict.with_context(|| format!("cannot check the table {}", load.table))?));
        }
        Ok(Self(verdicts))
    }

    fn accepted(&self) -> impl Iterator<Item = &LoadedTable> {
        self.0.iter().filter(|(_, verdict)| matches!(verdict, TableCheck::Accepted { .. })).map(|(load, _)| load)
    }

    /// Returns the settings with the accepted tables added to the stream.
    pub(crate) fn add_to_stream(&self, settings: &Settings) -> Settings {
        let mut settings = settings.clone();
        settings.tables.extend(self.accepted().map(LoadedTable::streamed));
        settings
    }

    /// Returns the verdicts that hold once the accepted tables are in the publication.
    pub(crate) fn published(mut self) -> Self {
        for (_, verdict) in &mut self.0 {
            if let TableCheck::Accepted { is_published, .. } = verdict {
                *is_published = true;
            }
        }
        self
    }

    pub(crate) fn covered(&self) -> Vec<CoveredRows> {
        self.accepted().map(|load| CoveredRows { key: load.key.to_string(), table: load.table.clone() }).collect()
    }

    pub(crate) fn refused(&self) -> Vec<Problem> {
        let problem = |(load, verdict): &(LoadedTable, TableCheck)| {
            let TableCheck::Refused(reason) = verdict else { return None };
            let message = format!("the keys {} are not loaded: {} {reason}", load.key, load.table);
            Some(Problem::new(Reason::LoadRefused, load.key.to_string(), message))
        };
        self.0.iter().filter_map(problem).collect()
    }
}

async fn check_table(session: &mut ReplicationClient, load: &LoadedTable, publication: &str) -> Result<TableCheck> {
    let key_column = load.key.columns().next().context("its key has no column")?;
    let Some(row) = rows(session, &query(load, key_column, publication)).await?.pop() else {
        return Ok(TableCheck::Refused(
            "does not exist; check its schema and name, which are case-sensitive".to_owned(),
        ));
    };
    let [Some(id), Some(name), Some(is_published), failed_check, missing_columns] = &row[..] else {
        anyhow::bail!("unexpected table description from PostgreSQL: {row:?}");
    };
    if let Some(check) = failed_check.as_ref().and_then(|number| CHECKS.get(number.parse::<usize>().ok()?)) {
        let message = check.message.replace("PUBLICATION_NAME", publication).replace("TABLE_NAME", name);
        return Ok(TableCheck::Refused(message.replace("KEY_COLUMN", &format!("\"{key_column}\""))));
    }
    Ok(match missing_columns {
        Some(missing) => {
            TableCheck::Refused(format!("has no column {missing}; add it, or load other columns under a new key"))
        }
        None => TableCheck::Accepted { id: id.clone(), is_published: is_published == "t" },
    })
}

fn query(load: &LoadedTable, key_column: &str, publication: &str) -> String {
    let table = quoted(&load.sql_name());
    let key_column = quoted(key_column);
    let publication = quoted(publication);
    let columns = load.columns.iter().map(|column| quoted(column)).collect::<Vec<_>>().join(", ");
    let case = |(number, check): (usize, &Check)| format!("WHEN {} THEN {number}", check.fails_if);
    let cases = CHECKS.iter().enumerate().map(case).collect::<Vec<_>>().join(" ");
    format!(
        "WITH RECURSIVE tree AS (
            SELECT oid, relkind, relpersistence FROM pg_class WHERE oid = to_regclass({table})
            UNION SELECT child.oid, child.relkind, child.relpersistence
            FROM tree JOIN pg_inherits i ON i.inhparent = tree.oid JOIN pg_class child ON child.oid = i.inhrelid)
         SELECT c.oid, c.oid::regclass,
            coalesce(p.puballtables, false) OR EXISTS (SELECT FROM pg_publication_rel r WHERE r.prpubid = p.oid AND r.prrelid = c.oid),
            CASE {cases} END,
            (SELECT string_agg(quote_ident(wanted), ', ') FROM unnest(ARRAY[{columns}]::text[]) AS wanted WHERE NOT EXISTS (
                SELECT FROM pg_attribute WHERE attrelid = c.oid AND attname = wanted AND attnum > 0 AND NOT attisdropped))
         FROM pg_class c
         LEFT JOIN pg_attribute a ON a.attrelid = c.oid AND a.attname = {key_column} AND a.attnum > 0 AND NOT a.attisdropped
         LEFT JOIN pg_publication p ON p.pubname = {publication}
         CROSS JOIN LATERAL (SELECT {IS_IDENTITY} AS is_identity) AS key
         WHERE c.oid = to_regclass({table})"
    )
}
