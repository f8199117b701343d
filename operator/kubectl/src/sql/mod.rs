//! `kubectl mizuya sql`.
//!
//! The plugin never connects to the database, so the script itself checks that publishing a table is safe.

use anyhow::{Context, Result, ensure};
use clap::Args;
use mizuya_api::{LoadedRows, Postgres};
use mizuya_operator::logic::children::invalidation::publication;
use mizuya_settings::{
    invalidation::{KeyTemplate, quoted_name, quoted_table, slots_of_publication},
    loads::RowKey,
};
use serde::Serialize;

use crate::{
    cache::{Cache, CacheName},
    kubernetes::Kubernetes,
    manifests::{Manifest, ManifestFlags},
    output::{self, Format, printable},
};

const EXAMPLES: &str = "Examples:
  kubectl mizuya sql -f shop.yaml | psql -v ON_ERROR_STOP=1 shop
  kubectl mizuya sql shop --reader shop_reader   # for a cache that exists
  kubectl mizuya sql -f shop.yaml --cleanup      # after the cache was deleted";

/// Print the SQL that prepares PostgreSQL for spec.postgres.
///
/// The owner of the tables runs it: it creates the publication, and lets the role of spec.postgres.loads read the
/// loaded columns. It can be run again. It changes nothing if a table's updates would fail in a publication, or a key
/// uses a column outside the table's replica identity. This command only prints.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES, mut_arg("files", |files| files.conflicts_with("name")))]
pub(crate) struct Arguments {
    #[command(flatten)]
    cache: CacheName,
    #[command(flatten)]
    manifests: ManifestFlags,
    /// The user in the Secret of spec.postgres.loads
    #[arg(long, value_name = "ROLE", default_value = "mizuya_reader")]
    reader: String,
    /// Print the SQL that drops the unused replication slots and the publication instead
    #[arg(long, conflicts_with = "reader")]
    cleanup: bool,
}

#[derive(Serialize)]
struct Script {
    name: String,
    sql: String,
}

/// Calls `connect` only if there is no file.
pub(crate) async fn run(
    arguments: &Arguments,
    connect: impl AsyncFnOnce() -> Result<Kubernetes>,
    format: Option<Format>,
) -> Result<()> {
    let mut caches: Vec<(String, Option<Postgres>)> = Vec::new();
    if arguments.manifests.are_set() {
        for Manifest { name, file, object } in arguments.manifests.read()? {
            let postgres = serde_json::from_value(object["spec"]["postgres"].clone());
            let postgres = postgres.with_context(|| format!("{file}: spec.postgres of {name} is invalid"))?;
            caches.push((name, postgres));
        }
    } else {
        let cache = Cache::find(&connect().await?, arguments.cache.name.as_deref()).await?;
        caches.push((cache.id.name, cache.object.spec.postgres));
    }
    let mut scripts = Vec::new();
    for (name, postgres) in caches {
        let Some(postgres) = postgres else { continue };
        let publication = publication(&name, &postgres);
        // No API server has validated a file.
        ensure!(
            publication.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'_')),
            "the publication '{publication}' must have only lower-case letters, digits or '_': set postgres.slotName"
        );
        let sql =
            if arguments.cleanup { cleanup(&publication) } else { setup(&publication, &postgres, &arguments.reader)? };
        scripts.push(Script { name, sql });
    }
    ensure!(!scripts.is_empty(), "there is no spec.postgres, so no SQL is needed");
    output::print(format, &scripts, |scripts| scripts.iter().map(|script| script.sql.as_str()).collect())
}

fn setup(publication: &str, postgres: &Postgres, reader: &str) -> Result<String> {
    let loaded = || postgres.loads.iter().flat_map(|loads| &loads.rows);
    let invalidated = postgres.invalidated_tables().iter().map(|table| table.name.clone());
    let tables: Vec<_> =
        invalidated.chain(loaded().map(|rows| quoted_table(&rows.table))).map(|name| literal(&name)).collect();
    let grants = loaded().map(|rows| grants(rows, reader)).collect::<Result<String>>()?;
    let publish = include_str!("publish.sql").replace("@publication", publication);
    let check = check_of_key_columns(postgres)?;
    Ok(format!("BEGIN;\n{}{check}{grants}COMMIT;\n", publish.replace("@tables", &tables.join(", "))))
}

/// Fails for a template that the invalidation pod would refuse for its columns. Empty if no template has a column.
fn check_of_key_columns(postgres: &Postgres) -> Result<String> {
    let tables = postgres.invalidated_tables().iter();
    let invalidated =
        tables.flat_map(|table| table.keys.iter().chain(&table.tags).map(|key| (table.name.clone(), key)));
    let loaded = postgres.loads.iter().flat_map(|loads| &loads.rows).map(|rows| (quoted_table(&rows.table), &rows.key));
    let mut rows = Vec::new();
    for (table, key) in invalidated.chain(loaded) {
        let template: KeyTemplate = key.parse().map_err(anyhow::Error::msg)?;
        let row = |column| format!("({}, {}, {})", literal(&table), literal(key), literal(column));
        rows.extend(template.columns().map(row));
    }
    let check = include_str!("key_columns.sql").replace("@columns", &rows.join(", "));
    Ok(if rows.is_empty() { String::new() } else { check })
}

/// Allows reading the key's column and the loaded columns, and no others.
fn grants(rows: &LoadedRows, reader: &str) -> Result<String> {
    let key: RowKey = rows.key.parse().map_err(anyhow::Error::msg)?;
    let (schema, _) = rows
        .table
        .split_once('.')
        .with_context(|| format!("write {} with its schema, as in public.users", rows.table))?;
    for name in rows.columns.iter().map(String::as_str).chain([&rows.table, key.column(), reader]) {
        ensure!(!name.contains(char::is_control), "the name '{}' has a control character: remove it", printable(name));
    }
    let others = rows.columns.iter().map(String::as_str).filter(|column| *column != key.column());
    let columns: Vec<_> = [key.column()].into_iter().chain(others).map(quoted_name).collect();
    let reader = quoted_name(reader);
    Ok(format!(
        "GRANT USAGE ON SCHEMA {} TO {reader};\nGRANT SELECT ({}) ON {} TO {reader};\n",
        quoted_name(schema),
        columns.join(", "),
        quoted_table(&rows.table)
    ))
}

fn cleanup(publication: &str) -> String {
    include_str!("cleanup.sql")
        .replace("@publication", publication)
        .replace("@slots", &slots_of_publication(publication))
}

/// Quotes a text so that it can end neither its literal nor the dollar-quoted block around it.
fn literal(text: &str) -> String {
    let is_special = |char: char| "'\\$".contains(char) || char.is_control();
    let escape = |char: char| if is_special(char) { format!("\\u{:04x}", char as u32) } else { char.into() };
    format!("{}'{}'", if text.contains(is_special) { "E" } else { "" }, text.chars().map(escape).collect::<String>())
}
