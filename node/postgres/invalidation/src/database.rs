//! Replication connections to PostgreSQL, and the server settings that they need.

use std::{io, time::Duration};

use anyhow::{Result, anyhow, bail};
use mizuya_postgres::{Database, Login};
use mizuya_settings::invalidation::Settings;
use pgwire_replication::{Lsn, PgWireError, ReplicationClient, ReplicationConfig, TlsConfig};
use tokio::{io::copy_bidirectional, net::TcpListener, sync::oneshot};

/// Capacity of the event buffer. Each event may hold a whole row of up to `MAX_ROW` bytes.
const BUFFERED_EVENTS: usize = 4;
const MAX_ROW: usize = 32 << 20;
const STATUS_INTERVAL: Duration = Duration::from_secs(1);

/// Opens a session that accepts queries until its stream from `slot` is started.
pub(crate) async fn connect(database: &Database, settings: &Settings, slot: &str) -> Result<ReplicationClient> {
    let Login { user, password, name } = &database.login;
    let (port, mut failure) = relay(database).await?;
    let config = ReplicationConfig::new("127.0.0.1", user, password, name, slot, settings.publication.as_str())
        .with_port(port)
        .with_tls(TlsConfig::disabled())
        .with_application_name(settings.slot.as_str())
        .with_max_message_size(MAX_ROW)
        .with_buffer_size(BUFFERED_EVENTS)
        .with_status_interval(STATUS_INTERVAL);
    let login = async {
        let mut session = ReplicationClient::connect_gated(config).await?;
        // Otherwise a backslash in a literal would begin an escape.
        rows(&mut session, "SET standard_conforming_strings = on").await?;
        Ok(session)
    };
    login.await.map_err(|error| failure.try_recv().map_or(error, anyhow::Error::from))
}

/// Connects to the server, and proxies that connection to the returned local port. The replication client has no TLS
/// support that works in static binaries. Also returns why a login was broken off, which that client can't see.
async fn relay(database: &Database) -> Result<(u16, oneshot::Receiver<io::Error>)> {
    let mut server = database.open().await?;
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let port = listener.local_addr()?.port();
    let (sender, failure) = oneshot::channel();
    tokio::spawn(async move {
        if let Ok((mut client, _)) = listener.accept().await {
            drop(listener);
            if let Err(error) = copy_bidirectional(&mut client, &mut server).await
                && error.kind() == io::ErrorKind::PermissionDenied
            {
                let _ = sender.send(error);
            }
        }
    });
    Ok((port, failure))
}

/// Checks the server's settings. Each error names its fix.
pub(crate) async fn check_server(client: &mut ReplicationClient) -> Result<()> {
    if text(client, "SHOW wal_level").await? != "logical" {
        bail!("PostgreSQL does not record row changes; run: ALTER SYSTEM SET wal_level = logical, and restart it");
    }
    if text(client, "SHOW max_slot_wal_keep_size").await? == "-1" {
        bail!(
            "WAL retention is unlimited: if this cache stops reading changes, PostgreSQL's disk can fill up; run: \
             ALTER SYSTEM SET max_slot_wal_keep_size = '10GB'; SELECT pg_reload_conf()"
        );
    }
    Ok(())
}

/// Returns the end of the WAL that can be streamed.
pub(crate) async fn flushed_wal(client: &mut ReplicationClient) -> Result<Lsn> {
    const QUERY: &str = "SELECT CASE WHEN pg_is_in_recovery() THEN pg_last_wal_replay_lsn()
        ELSE pg_current_wal_flush_lsn() END - '0/0'";
    Ok(Lsn::from_u64(text(client, QUERY).await?.parse()?))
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

/// Whether a row is too large, or has bytes that PostgreSQL can't convert to UTF-8.
pub(crate) fn is_unreadable_row(error: &PgWireError) -> bool {
    const ENCODING_ERRORS: [&str; 2] = ["(SQLSTATE 22021)", "(SQLSTATE 22P05)"];
    error.is_message_too_large() || ENCODING_ERRORS.iter().any(|code| error.to_string().contains(code))
}

/// Converts a server error, and appends the fix for known causes.
pub(crate) fn explained(error: &PgWireError) -> anyhow::Error {
    let text = error.to_string();
    let fix = if text.contains("WAL sender") || text.contains("walsender") {
        "; run: ALTER ROLE the user of the Secret's 'uri' REPLICATION"
    } else if text.contains("is active for PID") {
        "; another CacheCluster reads from it: set spec.postgres.slotName"
    } else if text.contains("function pg_logical_emit_message") {
        "; GRANT EXECUTE on this function to the user of the Secret's 'uri'"
    } else if text.contains("during recovery") || text.contains("recovery is in progress") {
        "; the Secret's 'uri' must point to the primary"
    } else if error.is_message_too_large() {
        "; unless the table's replica identity is FULL, publish only the columns of that identity"
    } else {
        ""
    };
    anyhow!("PostgreSQL: {text}{fix}")
}

pub(crate) fn quoted(text: &str) -> String {
    format!("'{}'", text.replace('\'', "''"))
}
