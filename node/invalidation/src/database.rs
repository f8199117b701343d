//! Replication connections to PostgreSQL, and the setup of the publication and the slot.

use std::{collections::BTreeMap, str::FromStr, time::Duration};

use anyhow::{Context, Result, anyhow, bail};
use crc::{CRC_32_ISO_HDLC, Crc};
use mizuya_postgres::{Database, Login};
use mizuya_wire::invalidation::{Settings, Table};
use pgwire_replication::{PgWireError, ReplicationClient, ReplicationConfig, TlsConfig};
use tokio::{io::copy_bidirectional, net::TcpListener};

use super::row_changes::{Column, check};

/// Capacity of the event buffer. Each event may hold a whole row of up to `MAX_ROW` bytes.
const BUFFERED_EVENTS: usize = 4;
const MAX_ROW: usize = 32 << 20;
const STATUS_INTERVAL: Duration = Duration::from_secs(1);

/// SQL: whether the column `a` is in the replica identity of the table `c`. Partitions have identities of their own,
/// which are their primary keys by default. A deferrable primary key is no identity: publishing its table would make
/// every `UPDATE` fail.
pub(crate) const IS_IDENTITY: &str = "c.relkind <> 'p' AND c.relreplident = 'f' OR EXISTS (SELECT FROM pg_index i
    WHERE i.indrelid = c.oid AND i.indimmediate AND a.attnum = ANY (i.indkey[0:i.indnkeyatts - 1])
    AND CASE WHEN c.relkind = 'p' OR c.relreplident = 'd' THEN i.indisprimary
        WHEN c.relreplident = 'i' THEN i.indisreplident ELSE false END)";

/// Opens a session that accepts queries until its stream is started.
pub(crate) async fn connect(database: &Database, settings: &Settings) -> Result<ReplicationClient> {
    let Login { user, password, name } = database.login();
    let publication = settings.slot.as_str();
    let config = ReplicationConfig::new("127.0.0.1", user, password, name, slot_of(settings), publication)
        .with_port(relay(database).await?)
        .with_tls(TlsConfig::disabled())
        .with_application_name(publication)
        .with_max_message_size(MAX_ROW)
        .with_buffer_size(BUFFERED_EVENTS)
        .with_status_interval(STATUS_INTERVAL);
    Ok(ReplicationClient::connect_gated(config).await?)
}

/// Connects to the server, and proxies that connection to the returned local port. The replication client has no TLS
/// support that works in static binaries.
async fn relay(database: &Database) -> Result<u16> {
    let mut server = database.open().await?;
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let port = listener.local_addr()?.port();
    tokio::spawn(async move {
        if let Ok((mut client, _)) = listener.accept().await {
            drop(listener);
            // Both ends notice a closed connection themselves.
            let _ = copy_bidirectional(&mut client, &mut server).await;
        }
    });
    Ok(port)
}

/// The result of [`prepare`].
pub(crate) struct Prepared {
    /// By the table's object id.
    pub(crate) tables: BTreeMap<u32, Table>,
    /// The slot is new, so earlier changes were missed. All keys must be invalidated before [`keep_slot`].
    pub(crate) is_new: bool,
    /// A previous slot existed, but PostgreSQL has invalidated it.
    pub(crate) was_lost: bool,
}

/// Returns the slot name for these settings. It includes a hash of the tables and templates, because changing those
/// needs a full invalidation and a new slot.
pub(crate) fn slot_of(settings: &Settings) -> String {
    let tags = |table: &Table| table.tags.iter().map(|tag| format!("tag {tag}")).collect::<Vec<_>>();
    let keys = |table: &Table| table.keys.iter().map(ToString::to_string).chain(tags(table)).collect::<Vec<_>>();
    let tables: Vec<_> = settings.tables.iter().map(|table| (&table.name, keys(table))).collect();
    let hash = Crc::<u32>::new(&CRC_32_ISO_HDLC).checksum(format!("{tables:?}").as_bytes());
    format!("{}_{hash:08x}", settings.slot)
}

/// Returns the SQL that selects all slots of a cache. Interpolation is safe, because slot names have only lower-case
/// letters, digits and `_`.
fn slots_of(settings: &Settings) -> String {
    format!("pg_replication_slots WHERE slot_name ~ '^{}_[0-9a-f]{{8}}(_new)?$'", settings.slot)
}

/// Checks the server and the tables, and creates the publication and the slot if they are missing. Each error names its
/// fix.
pub(crate) async fn prepare(client: &mut ReplicationClient, settings: &Settings) -> Result<Prepared> {
    if text(client, "SHOW wal_level").await? != "logical" {
        bail!("PostgreSQL does not record row changes; run: ALTER SYSTEM SET wal_level = logical, and restart it");
    }
    if text(client, "SHOW max_slot_wal_keep_size").await? == "-1" {
        bail!(
            "WAL retention is unlimited: if this cache stops reading changes, PostgreSQL's disk can fill up; run: \
             ALTER SYSTEM SET max_slot_wal_keep_size = '10GB'; SELECT pg_reload_conf()"
        );
    }
    let mut tables = BTreeMap::new();
    for table in &settings.tables {
        let (id, name) = check_table(client, table).await?;
        let table_of_id = tables.entry(id).or_insert_with(|| Table { name, keys: Vec::new(), tags: Vec::new() });
        table_of_id.keys.extend(table.keys.iter().cloned());
        table_of_id.tags.extend(table.tags.iter().cloned());
    }
    publish(client, settings, &tables).await?;
    let slot = slot_of(settings);
    let status =
        text(client, &format!("SELECT wal_status FROM pg_replication_slots WHERE slot_name = '{slot}'")).await?;
    let was_lost = status == "lost";
    let is_new = was_lost || status.is_empty();
    if is_new {
        forget(client, settings, "").await?;
        tracing::info!(slot, "creating the replication slot; PostgreSQL waits for running transactions to finish");
        rows(client, &format!("SELECT pg_create_logical_replication_slot('{slot}_new', 'pgoutput')")).await?;
    }
    Ok(Prepared { tables, is_new, was_lost })
}

/// Gives the new slot its final name, once all keys have been invalidated. After a crash before this point, the next
/// start repeats the full invalidation.
pub(crate) async fn keep_slot(client: &mut ReplicationClient, settings: &Settings) -> Result<()> {
    let slot = slot_of(settings);
    rows(client, &format!("SELECT pg_copy_logical_replication_slot('{slot}_new', '{slot}')")).await?;
    forget(client, settings, &slot).await
}

/// Drops the cache's inactive slots except `but`, so that PostgreSQL stops retaining WAL for them.
async fn forget(client: &mut ReplicationClient, settings: &Settings, but: &str) -> Result<()> {
    let slots = slots_of(settings);
    rows(
        client,
        &format!("SELECT pg_drop_replication_slot(slot_name) FROM {slots} AND NOT active AND slot_name <> '{but}'"),
    )
    .await?;
    Ok(())
}

/// Drops all inactive slots of the cache.
pub(crate) async fn drop_slots(database: &Database, settings: &Settings) -> Result<()> {
    forget(&mut connect(database, settings).await?, settings, "").await
}

/// Validates a table, and returns its object ID and its SQL name.
async fn check_table(client: &mut ReplicationClient, table: &Table) -> Result<(u32, String)> {
    let name = &table.name;
    let query = format!(
        "SELECT c.oid, a.attname, {IS_IDENTITY}, c.oid::regclass
         FROM pg_class c JOIN pg_attribute a ON a.attrelid = c.oid
         WHERE c.oid = to_regclass({}) AND a.attnum > 0 AND NOT a.attisdropped ORDER BY a.attnum",
        quoted(name)
    );
    let found = rows(client, &query).await?;
    let id = found.first().and_then(|row| row.first()?.as_deref().map(u32::from_str));
    let id =
        id.with_context(|| format!("there is no table {name}; write it with its schema, such as public.users"))??;
    let column = |row: &Vec<Option<String>>| Column {
        name: row.get(1).cloned().flatten().unwrap_or_default(),
        is_identity: row.get(2).is_some_and(|value| value.as_deref() == Some("t")),
    };
    check(table, &found.iter().map(column).collect::<Vec<_>>())?;
    let sql_name = found.first().and_then(|row| row.get(3)?.clone());
    Ok((id, sql_name.unwrap_or_default()))
}

/// Creates the publication, or adds the tables that it lacks. If the publication has to change, first drops the cache's
/// slots.
async fn publish(client: &mut ReplicationClient, settings: &Settings, tables: &BTreeMap<u32, Table>) -> Result<()> {
    let name = &settings.slot;
    let query = format!("SELECT puballtables, pubviaroot FROM pg_publication WHERE pubname = '{name}'");
    let found = rows(client, &query).await?.pop();
    let is_true = |at: usize| found.as_ref().is_some_and(|row| row.get(at).is_some_and(|v| v.as_deref() == Some("t")));
    let query = format!(
        "SELECT r.prrelid FROM pg_publication_rel r JOIN pg_publication p ON p.oid = r.prpubid WHERE p.pubname = '{name}'"
    );
    let published: Vec<Option<String>> = rows(client, &query).await?.into_iter().flatten().collect();
    let is_missing = |id: &u32| !is_true(0) && !published.contains(&Some(id.to_string()));
    let missing: Vec<&str> =
        tables.iter().filter(|(id, _)| is_missing(id)).map(|(_, table)| table.name.as_str()).collect();
    let all = missing.join(", ");
    let mut changes = Vec::new();
    if found.is_none() {
        // The list is empty if all tables of `spec.loads` are refused.
        let tables = if missing.is_empty() { String::new() } else { format!("FOR TABLE {all} ") };
        changes.push(format!("CREATE PUBLICATION \"{name}\" {tables}WITH (publish_via_partition_root = true)"));
    } else {
        changes.extend(
            (!is_true(1)).then(|| format!("ALTER PUBLICATION \"{name}\" SET (publish_via_partition_root = true)")),
        );
        changes.extend((!missing.is_empty()).then(|| format!("ALTER PUBLICATION \"{name}\" ADD TABLE {all}")));
    }
    if !changes.is_empty() {
        // The existing slot lacks the past changes of these tables, so start over.
        forget(client, settings, "").await?;
        if !text(client, &format!("SELECT slot_name FROM {}", slots_of(settings))).await?.is_empty() {
            bail!("an earlier connection is still using the replication slot");
        }
    }
    for change in changes {
        rows(client, &change).await.with_context(|| format!("the owner of the tables has to run: {change}"))?;
    }
    Ok(())
}

/// Runs a query, and returns the first column of its last row. Empty if there is no row, or the value is `NULL`.
pub(crate) async fn text(client: &mut ReplicationClient, query: &str) -> Result<String> {
    let row = rows(client, query).await?.pop();
    Ok(row.and_then(|row| row.into_iter().next()?).unwrap_or_default())
}

pub(crate) async fn rows(client: &mut ReplicationClient, query: &str) -> Result<Vec<Vec<Option<String>>>> {
    let found = client.simple_query(query).await.map_err(|error| explained(&error))?;
    let value = |value: Option<bytes::Bytes>| value.map(|value| String::from_utf8_lossy(&value).into_owned());
    Ok(found.into_iter().map(|row| row.into_iter().map(value).collect()).collect())
}

/// Converts a server error, and appends the fix for known causes.
pub(crate) fn explained(error: &PgWireError) -> anyhow::Error {
    let text = error.to_string();
    let fix = if text.contains("WAL sender") || text.contains("walsender") {
        "; run: ALTER ROLE the user of the Secret's 'uri' REPLICATION"
    } else if text.contains("is active for PID") {
        "; another CacheCluster reads from it: set spec.invalidation.postgres.slotName"
    } else if text.contains("function pg_logical_emit_message") {
        "; GRANT EXECUTE on this function to the user of the Secret's 'uri'"
    } else if text.contains("during recovery") || text.contains("recovery is in progress") {
        "; the Secret's 'uri' must point to the primary"
    } else if error.is_message_too_large() {
        "; publish fewer columns: ALTER PUBLICATION ... SET TABLE ... (id)"
    } else {
        ""
    };
    anyhow!("PostgreSQL: {text}{fix}")
}

pub(crate) fn quoted(text: &str) -> String {
    format!("'{}'", text.replace('\'', "''"))
}
