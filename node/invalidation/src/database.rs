//! Connections to PostgreSQL, and what has to be there before changes can be read.

use std::{collections::BTreeMap, fs, io, path::Path, str::FromStr, sync::Arc, time::Duration};

use anyhow::{Context, Result, anyhow, bail};
use axum::http::Uri;
use crc::{CRC_32_ISO_HDLC, Crc};
use mizuya_pki::tls;
use mizuya_wire::invalidation::{Settings, Table};
use percent_encoding::percent_decode_str;
use pgwire_replication::{PgWireError, ReplicationClient, ReplicationConfig, TlsConfig};
use rustls::{ClientConfig, pki_types::ServerName};
use socket2::{SockRef, TcpKeepalive};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt, copy_bidirectional},
    net::{TcpListener, TcpStream},
    time::timeout,
};
use tokio_rustls::TlsConnector;
use tokio_util::either::Either;

use super::row_changes::{Column, check};

/// What a client sends first if it wants TLS.
const TLS_REQUEST: [u8; 8] = [0, 0, 0, 8, 4, 210, 22, 47];
/// Events that wait here. Each may have a whole row, of at most this many bytes.
const BUFFERED_EVENTS: usize = 4;
const MAX_ROW: usize = 32 << 20;
const STATUS_INTERVAL: Duration = Duration::from_secs(1);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// The kernel closes the connection if the server confirms nothing for this long.
const SILENCE: Duration = Duration::from_secs(30);

/// How to connect, from the Secret that the user names.
pub(crate) struct Database {
    /// The files that it was read from.
    files: (String, Option<Vec<u8>>),
    host: String,
    port: u16,
    user: String,
    password: String,
    name: String,
    /// None: never.
    tls: Option<Arc<ClientConfig>>,
    needs_tls: bool,
}

impl PartialEq for Database {
    fn eq(&self, other: &Self) -> bool {
        self.files == other.files
    }
}

impl Database {
    /// Reads the files `uri` and `ca.crt`.
    pub(crate) fn read(dir: &Path) -> Result<Self> {
        let uri = fs::read_to_string(dir.join("uri"))
            .context("the Secret has no 'uri', such as postgresql://user:password@host:5432/database")?;
        let authority = match fs::read(dir.join("ca.crt")) {
            Ok(file) => Some(file),
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            Err(error) => return Err(error).context("cannot read the Secret's ca.crt"),
        };
        Self::parse(uri.trim(), authority)
    }

    /// The address may have a password, so errors don't quote it.
    fn parse(text: &str, authority: Option<Vec<u8>>) -> Result<Self> {
        let uri: Uri = text.parse().map_err(|error| anyhow!("the Secret's 'uri' is none: {error}"))?;
        if !matches!(uri.scheme_str(), Some("postgresql" | "postgres")) {
            bail!("the Secret's 'uri' must begin with postgresql://");
        }
        let decoded = |text: &str| percent_decode_str(text).decode_utf8_lossy().into_owned();
        let (user, _) = uri.authority().and_then(|all| all.as_str().rsplit_once('@')).unwrap_or_default();
        let (user, password) = user.split_once(':').unwrap_or((user, ""));
        let name = decoded(uri.path().trim_start_matches('/'));
        let mode = uri.query().and_then(|query| query.split('&').find_map(|option| option.strip_prefix("sslmode=")));
        let mode = mode.unwrap_or("prefer");
        if mode.starts_with("verify-") && authority.is_none() {
            bail!("sslmode={mode} needs the database's authority in the Secret's 'ca.crt'");
        }
        Ok(Self {
            host: uri.host().unwrap_or_default().trim_matches(['[', ']']).to_owned(),
            port: uri.port_u16().unwrap_or(5432),
            user: decoded(user),
            password: decoded(password),
            name: if name.is_empty() { decoded(user) } else { name },
            tls: match &authority {
                _ if mode == "disable" => None,
                Some(authority) => Some(Arc::new(tls::client(authority)?)),
                // Encrypted, but the server is not verified, as with other clients of PostgreSQL.
                None => Some(Arc::new(tls::unverified_client()?)),
            },
            needs_tls: !matches!(mode, "disable" | "allow" | "prefer"),
            files: (text.to_owned(), authority),
        })
    }

    /// A session that accepts queries until its stream is started.
    pub(crate) async fn connect(&self, settings: &Settings) -> Result<ReplicationClient> {
        let Self { host, port, user, password, name, .. } = self;
        let opened = timeout(CONNECT_TIMEOUT, self.open()).await.unwrap_or_else(|_| Err(anyhow!("it does not answer")));
        let local = opened.with_context(|| format!("cannot connect to {host}:{port}"))?;
        let slot = slot_of(settings);
        let publication = settings.slot.as_str();
        let config = ReplicationConfig::new("127.0.0.1", user, password, name, slot, publication)
            .with_port(local)
            .with_tls(TlsConfig::disabled())
            .with_application_name(publication)
            .with_max_message_size(MAX_ROW)
            .with_buffer_size(BUFFERED_EVENTS)
            .with_status_interval(STATUS_INTERVAL);
        Ok(ReplicationClient::connect_gated(config).await?)
    }

    /// Connects to the server, and passes everything on between it and a port of this host. The client library has no TLS that
    /// fits static programs.
    async fn open(&self) -> Result<u16> {
        let mut server = TcpStream::connect((self.host.as_str(), self.port)).await?;
        server.set_nodelay(true)?;
        // A server that is gone is noticed, also while a query waits for long transactions.
        let socket = SockRef::from(&server);
        socket.set_tcp_user_timeout(Some(SILENCE))?;
        socket.set_tcp_keepalive(&TcpKeepalive::new().with_time(SILENCE / 3).with_interval(SILENCE / 3))?;
        let mut server = match &self.tls {
            None => Either::Left(server),
            Some(tls) => {
                server.write_all(&TLS_REQUEST).await?;
                match server.read_u8().await? {
                    b'S' => {
                        let name = ServerName::try_from(self.host.clone())?;
                        let connector = TlsConnector::from(tls.clone());
                        Either::Right(connector.connect(name, server).await.context("TLS")?)
                    }
                    _ if self.needs_tls => bail!("the server has no TLS, and sslmode asks for it"),
                    _ => Either::Left(server),
                }
            }
        };
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let port = listener.local_addr()?.port();
        tokio::spawn(async move {
            if let Ok((mut client, _)) = listener.accept().await {
                drop(listener);
                // Either side notices that the connection has ended.
                let _ = copy_bidirectional(&mut client, &mut server).await;
            }
        });
        Ok(port)
    }
}

/// What [`prepare`] has found.
pub(crate) struct Prepared {
    /// By the table's object id.
    pub(crate) tables: BTreeMap<u32, Table>,
    /// No slot has kept the changes so far. All keys have to end before [`keep_slot`].
    pub(crate) is_new: bool,
    /// There was one, and PostgreSQL has given it up.
    pub(crate) was_lost: bool,
}

/// The slot that has every change since all keys of these tables have ended. Other tables or keys need another one.
pub(crate) fn slot_of(settings: &Settings) -> String {
    let tags = |table: &Table| table.tags.iter().map(|tag| format!("tag {tag}")).collect::<Vec<_>>();
    let keys = |table: &Table| table.keys.iter().map(ToString::to_string).chain(tags(table)).collect::<Vec<_>>();
    let tables: Vec<_> = settings.tables.iter().map(|table| (&table.name, keys(table))).collect();
    let hash = Crc::<u32>::new(&CRC_32_ISO_HDLC).checksum(format!("{tables:?}").as_bytes());
    format!("{}_{hash:08x}", settings.slot)
}

/// All slots of a cache: names have lower-case letters, digits and `_` only.
fn slots_of(settings: &Settings) -> String {
    format!("pg_replication_slots WHERE slot_name ~ '^{}_[0-9a-f]{{8}}(_new)?$'", settings.slot)
}

/// Checks the server and the tables, and creates the publication and the slot if they are missing. Errors say how to fix it.
pub(crate) async fn prepare(client: &mut ReplicationClient, settings: &Settings) -> Result<Prepared> {
    if text(client, "SHOW wal_level").await? != "logical" {
        bail!("PostgreSQL does not record row changes; run: ALTER SYSTEM SET wal_level = logical, and restart it");
    }
    if text(client, "SHOW max_slot_wal_keep_size").await? == "-1" {
        bail!(
            "if this cache could not read changes for long, PostgreSQL would keep them until its disk is full; \
             run: ALTER SYSTEM SET max_slot_wal_keep_size = '10GB'; SELECT pg_reload_conf()"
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
        tracing::info!(slot, "creating the replication slot; PostgreSQL waits for transactions that are running");
        rows(client, &format!("SELECT pg_create_logical_replication_slot('{slot}_new', 'pgoutput')")).await?;
    }
    Ok(Prepared { tables, is_new, was_lost })
}

/// All keys have ended since the slot was created. If that was interrupted, it begins again with another slot.
pub(crate) async fn keep_slot(client: &mut ReplicationClient, settings: &Settings) -> Result<()> {
    let slot = slot_of(settings);
    rows(client, &format!("SELECT pg_copy_logical_replication_slot('{slot}_new', '{slot}')")).await?;
    forget(client, settings, &slot).await
}

/// Drops all slots of the cache but one, so that PostgreSQL forgets changes that nobody will read. Those in use stay.
async fn forget(client: &mut ReplicationClient, settings: &Settings, but: &str) -> Result<()> {
    let slots = slots_of(settings);
    rows(
        client,
        &format!("SELECT pg_drop_replication_slot(slot_name) FROM {slots} AND NOT active AND slot_name <> '{but}'"),
    )
    .await?;
    Ok(())
}

/// Drops all slots of the cache that nobody uses.
pub(crate) async fn drop_slots(database: &Database, settings: &Settings) -> Result<()> {
    forget(&mut database.connect(settings).await?, settings, "").await
}

/// Returns the table's object id, and its name as SQL needs it.
async fn check_table(client: &mut ReplicationClient, table: &Table) -> Result<(u32, String)> {
    let name = &table.name;
    // Partitions have replica identities of their own, and by default these are their primary keys.
    let query = format!(
        "SELECT c.oid, a.attname, c.relkind <> 'p' AND c.relreplident = 'f' OR EXISTS (SELECT FROM pg_index i
            WHERE i.indrelid = c.oid AND a.attnum = ANY (i.indkey)
            AND CASE WHEN c.relkind = 'p' OR c.relreplident = 'd' THEN i.indisprimary
                WHEN c.relreplident = 'i' THEN i.indisreplident ELSE false END),
            c.oid::regclass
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

/// Creates the publication, or adds the tables that it lacks.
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
        changes.push(format!("CREATE PUBLICATION \"{name}\" FOR TABLE {all} WITH (publish_via_partition_root = true)"));
    } else {
        changes.extend(
            (!is_true(1)).then(|| format!("ALTER PUBLICATION \"{name}\" SET (publish_via_partition_root = true)")),
        );
        changes.extend((!missing.is_empty()).then(|| format!("ALTER PUBLICATION \"{name}\" ADD TABLE {all}")));
    }
    if !changes.is_empty() {
        // What has changed in these tables so far is not in the slot.
        forget(client, settings, "").await?;
        if !text(client, &format!("SELECT slot_name FROM {}", slots_of(settings))).await?.is_empty() {
            bail!("a former connection still reads from the replication slot");
        }
    }
    for change in changes {
        rows(client, &change).await.with_context(|| format!("the owner of the tables has to run: {change}"))?;
    }
    Ok(())
}

pub(crate) async fn text(client: &mut ReplicationClient, query: &str) -> Result<String> {
    let row = rows(client, query).await?.pop();
    Ok(row.and_then(|row| row.into_iter().next()?).unwrap_or_default())
}

pub(crate) async fn rows(client: &mut ReplicationClient, query: &str) -> Result<Vec<Vec<Option<String>>>> {
    let found = client.simple_query(query).await.map_err(|error| explained(&error))?;
    let value = |value: Option<bytes::Bytes>| value.map(|value| String::from_utf8_lossy(&value).into_owned());
    Ok(found.into_iter().map(|row| row.into_iter().map(value).collect()).collect())
}

/// The server's own words, and how to fix what they mean.
pub(crate) fn explained(error: &PgWireError) -> anyhow::Error {
    let text = error.to_string();
    let fix = if text.contains("WAL sender") || text.contains("walsender") {
        "; run: ALTER ROLE the user of the Secret's 'uri' REPLICATION"
    } else if text.contains("is active for PID") {
        "; another CacheCluster reads from it: set spec.invalidation.postgres.slotName"
    } else if error.is_message_too_large() {
        "; publish fewer columns: ALTER PUBLICATION ... SET TABLE ... (id)"
    } else {
        ""
    };
    anyhow!("PostgreSQL: {text}{fix}")
}

fn quoted(text: &str) -> String {
    format!("'{}'", text.replace('\'', "''"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_is_read_with_everything_that_it_may_escape() {
        let database =
            Database::parse("postgresql://app:p%40ss%3A%2F@db.example.com/shop?sslmode=require", None).unwrap();
        let parts = (&database.host[..], database.port, &database.user[..], &database.password[..], &database.name[..]);
        assert_eq!(parts, ("db.example.com", 5432, "app", "p@ss:/", "shop"));
        assert!(database.needs_tls && database.tls.is_some());
        let database = Database::parse("postgres://app@10.0.0.1:6000?sslmode=disable", None).unwrap();
        assert_eq!((database.port, &database.name[..], database.tls.is_none()), (6000, "app", true));
    }

    #[test]
    fn an_address_that_cannot_work_is_refused_without_its_password() {
        for (uri, words) in [
            ("mysql://app:secret@db/shop", "postgresql://"),
            ("app:secret@db", "postgresql://"),
            ("postgresql://app:secret@db/shop?sslmode=verify-full", "ca.crt"),
        ] {
            let error = format!("{:#}", Database::parse(uri, None).err().unwrap());
            assert!(error.contains(words) && !error.contains("secret"), "{error}");
        }
    }
}
