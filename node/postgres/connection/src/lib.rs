//! Opens connections to the PostgreSQL server that a Secret names, with TLS according to its `sslmode`.
//!
//! The change stream and the loader each speak their own protocol over such a connection.

mod login_guard;

use std::{fs, io, path::Path, sync::Arc, time::Duration};

use hyper::{Uri, http::uri::InvalidUri};
use mizuya_pki::tls;
use percent_encoding::percent_decode_str;
use rustls::{ClientConfig, pki_types::ServerName};
use socket2::{SockRef, TcpKeepalive};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    time::timeout,
};
use tokio_rustls::{TlsConnector, client::TlsStream};
use tokio_util::either::Either;

use self::login_guard::LoginGuard;

/// An SQL expression that is equal in two sessions only if they use the same database of the same running server. A
/// copy from a backup has the same system identifier as its original, but another start time.
pub const DATABASE_IDENTITY: &str = "current_database() || ' ' || extract(epoch FROM pg_postmaster_start_time())";

/// The `SSLRequest` message of PostgreSQL's protocol.
const TLS_REQUEST: [u8; 8] = [0, 0, 0, 8, 4, 210, 22, 47];
const MODES: [&str; 6] = ["disable", "allow", "prefer", "require", "verify-ca", "verify-full"];
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// `TCP_USER_TIMEOUT`: the kernel closes a connection whose data stays unacknowledged for this long.
const SILENCE: Duration = Duration::from_secs(30);

/// A connection on which the client has not logged in yet.
pub type Stream = LoginGuard<Transport>;
type Transport = Either<TcpStream, TlsStream<TcpStream>>;

/// A configuration or connection error. No variant quotes the URI, which may contain a password.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("the Secret has no 'uri', such as postgresql://user:password@host:5432/database: {0}")]
    NoUri(io::Error),
    #[error("cannot read the Secret's ca.crt: {0}")]
    UnreadableAuthority(io::Error),
    #[error("the Secret's 'uri' is invalid: {0}")]
    InvalidUri(InvalidUri),
    #[error("the Secret's 'uri' must begin with postgresql://")]
    Scheme,
    #[error("the Secret's 'uri' has an unknown sslmode; use one of {}", MODES.join(", "))]
    Mode,
    #[error("sslmode={0} needs the database's CA certificate in the Secret's 'ca.crt'")]
    NoAuthority(String),
    #[error(transparent)]
    Certificates(#[from] mizuya_pki::Error),
    #[error("cannot connect to {host}:{port}: {cause}")]
    Connect { host: String, port: u16, cause: io::Error },
}

pub struct Login {
    pub user: String,
    pub password: String,
    /// The database's name.
    pub name: String,
}

/// The connection parameters from a user-provided Secret.
pub struct Database {
    /// The raw `uri` and `ca.crt`, to detect changes.
    files: (String, Option<Vec<u8>>),
    host: String,
    port: u16,
    pub login: Login,
    /// `None` with `sslmode=disable`.
    tls: Option<Arc<ClientConfig>>,
    /// Whether to fail if the server declines TLS, instead of continuing in plaintext.
    needs_tls: bool,
}

impl PartialEq for Database {
    fn eq(&self, other: &Self) -> bool {
        self.files == other.files
    }
}

impl Database {
    /// Reads the files `uri` and `ca.crt`.
    pub fn read(dir: &Path) -> Result<Self, Error> {
        let uri = mizuya_text::read(dir.join("uri")).map_err(Error::NoUri)?;
        let authority = match fs::read(dir.join("ca.crt")) {
            Ok(file) => Some(file),
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            Err(error) => return Err(Error::UnreadableAuthority(error)),
        };
        Self::parse(uri.trim(), authority)
    }

    fn parse(text: &str, authority: Option<Vec<u8>>) -> Result<Self, Error> {
        let uri: Uri = text.parse().map_err(Error::InvalidUri)?;
        if !matches!(uri.scheme_str(), Some("postgresql" | "postgres")) {
            return Err(Error::Scheme);
        }
        let decoded = |text: &str| percent_decode_str(text).decode_utf8_lossy().into_owned();
        let (user, _) = uri.authority().and_then(|all| all.as_str().rsplit_once('@')).unwrap_or_default();
        let (user, password) = user.split_once(':').unwrap_or((user, ""));
        let name = decoded(uri.path().trim_start_matches('/'));
        let name = if name.is_empty() { decoded(user) } else { name };
        let mode = uri.query().and_then(|query| query.split('&').find_map(|option| option.strip_prefix("sslmode=")));
        // A CA certificate implies `verify-full`. With `prefer`, an impostor could decline TLS.
        let mode = mode.unwrap_or(if authority.is_some() { "verify-full" } else { "prefer" });
        if !MODES.contains(&mode) {
            return Err(Error::Mode);
        }
        if mode.starts_with("verify-") && authority.is_none() {
            return Err(Error::NoAuthority(mode.to_owned()));
        }
        Ok(Self {
            host: uri.host().unwrap_or_default().trim_matches(['[', ']']).to_owned(),
            port: uri.port_u16().unwrap_or(5432),
            login: Login { user: decoded(user), password: decoded(password), name },
            tls: match &authority {
                _ if mode == "disable" => None,
                Some(authority) => Some(Arc::new(tls::client(authority)?)),
                // Encrypted but unverified, as in libpq without a root certificate.
                None => Some(Arc::new(tls::unverified_client()?)),
            },
            needs_tls: !matches!(mode, "disable" | "allow" | "prefer"),
            files: (text.to_owned(), authority),
        })
    }

    /// Returns `host:port/database`, which stays the same when a password or certificate is rotated.
    pub fn location(&self) -> String {
        format!("{}:{}/{}", self.host, self.port, self.login.name)
    }

    /// Connects to the server and negotiates TLS.
    pub async fn open(&self) -> Result<Stream, Error> {
        let opened = timeout(CONNECT_TIMEOUT, self.handshake()).await;
        let opened = opened.unwrap_or_else(|_| Err(io::Error::other("timed out")));
        let transport = opened.map_err(|cause| Error::Connect { host: self.host.clone(), port: self.port, cause })?;
        let is_verified = self.files.1.is_some() && matches!(transport, Either::Right(_));
        Ok(LoginGuard::new(transport, is_verified))
    }

    async fn handshake(&self) -> io::Result<Transport> {
        let mut server = TcpStream::connect((self.host.as_str(), self.port)).await?;
        server.set_nodelay(true)?;
        // Keepalives detect a dead server, even while a query waits for long transactions.
        let socket = SockRef::from(&server);
        #[cfg(target_os = "linux")]
        socket.set_tcp_user_timeout(Some(SILENCE))?;
        socket.set_tcp_keepalive(&TcpKeepalive::new().with_time(SILENCE / 3).with_interval(SILENCE / 3))?;
        let Some(tls) = &self.tls else { return Ok(Either::Left(server)) };
        server.write_all(&TLS_REQUEST).await?;
        match server.read_u8().await? {
            b'S' => {
                let name = ServerName::try_from(self.host.clone()).map_err(io::Error::other)?;
                let stream = TlsConnector::from(tls.clone()).connect(name, server).await;
                stream.map(Either::Right).map_err(|error| io::Error::other(format!("TLS: {error}")))
            }
            _ if self.needs_tls => Err(io::Error::other(
                "the server does not support TLS, but sslmode or the Secret's 'ca.crt' requires it",
            )),
            _ => Ok(Either::Left(server)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_is_read_with_everything_that_it_may_escape() {
        let database =
            Database::parse("postgresql://app:p%40ss%3A%2F@db.example.com/shop?sslmode=require", None).unwrap();
        let Login { user, password, name } = &database.login;
        let parts = (&database.host[..], database.port, &user[..], &password[..], &name[..]);
        assert_eq!(parts, ("db.example.com", 5432, "app", "p@ss:/", "shop"));
        assert!(database.needs_tls && database.tls.is_some());
        let database = Database::parse("postgres://app@10.0.0.1:6000?sslmode=disable", None).unwrap();
        assert_eq!((database.port, &database.login.name[..], database.tls.is_none()), (6000, "app", true));
    }

    #[test]
    fn a_ca_certificate_requires_tls_unless_sslmode_says_otherwise() {
        let authority = mizuya_pki::Authority::generate(1_700_000_000).unwrap().certificate().pem.clone().into_bytes();
        let needs_tls = |uri| Database::parse(uri, Some(authority.clone())).unwrap().needs_tls;
        assert!(needs_tls("postgresql://app:secret@db/shop"));
        assert!(!needs_tls("postgresql://app:secret@db/shop?sslmode=prefer"));
    }

    #[test]
    fn an_address_that_cannot_work_is_refused_without_its_password() {
        for (uri, words) in [
            ("mysql://app:secret@db/shop", "postgresql://"),
            ("app:secret@db", "postgresql://"),
            ("postgresql://app:secret@db/shop?sslmode=verify-full", "ca.crt"),
            ("postgresql://app:secret@db/shop?sslmode=verify_full", "unknown sslmode"),
        ] {
            let error = format!("{:#}", Database::parse(uri, None).err().unwrap());
            assert!(error.contains(words) && !error.contains("secret"), "{error}");
        }
    }
}
