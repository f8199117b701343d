//! Keeps the publication in line with the watched tables, as far as the role is allowed to.
//!
//! A published table without a replica identity rejects the application's updates. So only tables that pass the checks
//! are published or appear in advice, and always with `ONLY`, which leaves out inheritance children.

use std::collections::BTreeSet;

use anyhow::Result;
use mizuya_settings::invalidation::Settings;
use pgwire_replication::ReplicationClient;

use super::{
    catalog::Catalog,
    database::{rows, text},
    slots::Slots,
};

/// Marks a publication that this program has created. Nothing is removed from any other, which may have more readers.
const COMMENT: &str = "Created by Mizuya, and dropped with its cache.";

fn unpublished(catalog: &Catalog) -> BTreeSet<&str> {
    catalog.tables.iter().filter(|table| table.needs_publishing()).map(|table| table.sql_name.as_str()).collect()
}

fn create<'a>(name: &str, tables: impl IntoIterator<Item = &'a str>) -> String {
    let tables = tables.into_iter().collect::<Vec<_>>().join(", ONLY ");
    let tables = if tables.is_empty() { tables } else { format!("FOR TABLE ONLY {tables} ") };
    format!("CREATE PUBLICATION \"{name}\" {tables}WITH (publish_via_partition_root = true)")
}

fn select_own(name: &str) -> String {
    format!(
        "SELECT oid FROM pg_publication WHERE pubname = '{name}' AND obj_description(oid, 'pg_publication') = '{COMMENT}'"
    )
}

/// Returns the statement that creates the missing publication.
pub(crate) fn advice(name: &str, catalog: &Catalog) -> String {
    create(name, unpublished(catalog))
}

/// Adds and removes tables one by one, so that a table that is locked or has another owner doesn't affect the others.
/// The next reading of the catalog shows what has succeeded.
pub(crate) async fn reconcile(session: &mut ReplicationClient, settings: &Settings, catalog: &Catalog) -> Result<()> {
    let name = &settings.publication;
    let create = |table| format!("{}; COMMENT ON PUBLICATION \"{name}\" IS '{COMMENT}'", create(name, table));
    let mut exists = catalog.publication.is_some();
    // No empty publication is created, because the tables' owner couldn't add to a publication of this role.
    for table in unpublished(catalog) {
        let add = if exists { format!("ALTER PUBLICATION \"{name}\" ADD TABLE ONLY {table}") } else { create([table]) };
        exists |= attempt(session, &add).await;
    }
    let ids = |is_unsafe: bool| {
        let tables = catalog.tables.iter().filter(|table| table.is_unsafe == is_unsafe);
        tables.map(|table| table.id.to_string()).collect::<Vec<_>>().join(",")
    };
    // Another cache may need the tables that this one doesn't watch.
    let is_surplus = if Slots::new(session, settings).is_publication_shared().await? {
        format!("= ANY ('{{{}}}')", ids(true))
    } else {
        format!("<> ALL ('{{{}}}')", ids(false))
    };
    let surplus = format!(
        "SELECT prrelid::regclass FROM pg_publication_rel WHERE prpubid IN ({}) AND prrelid {is_surplus}",
        select_own(name)
    );
    for table in rows(session, &surplus).await?.into_iter().flatten().flatten() {
        attempt(session, &format!("ALTER PUBLICATION \"{name}\" DROP TABLE ONLY {table}")).await;
    }
    Ok(())
}

/// Drops the publication if this program has created it.
pub(crate) async fn drop_own(session: &mut ReplicationClient, name: &str) -> Result<()> {
    if !text(session, &select_own(name)).await?.is_empty() {
        rows(session, &format!("SET LOCAL synchronous_commit = local; DROP PUBLICATION \"{name}\"")).await?;
    }
    Ok(())
}

async fn attempt(session: &mut ReplicationClient, statement: &str) -> bool {
    // The stream waits for this statement, and so may the application's migrations.
    let result = rows(session, &format!("SET LOCAL lock_timeout = '100ms'; {statement}")).await;
    result.inspect_err(|error| tracing::warn!(statement, "cannot change the publication: {error:#}")).is_ok()
}
