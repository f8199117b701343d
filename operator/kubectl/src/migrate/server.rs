//! The address of a source or target, and how to log in there.

use std::{
    env, fs,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result, anyhow, bail, ensure};
use clap::Args;
use redis::{
    AsyncConnectionConfig, Client, ClientTlsConfig, ConnectionAddr, ConnectionInfo, IntoConnectionInfo,
    ProtocolVersion, RedisConnectionInfo, RedisResult, TlsCertificates, aio::MultiplexedConnection, cmd,
};
use tokio::time::timeout;

use super::{scope::Role, service::ForwardedService};
use crate::{
    cache::{Cache, RESPONSE_TIMEOUT},
    login::ConnectionUse,
};

/// The context of an error after which a connection without tracking may still work.
#[derive(Debug, thiserror::Error)]
#[error("cannot follow the changes; to copy while the writers are stopped, add --once")]
pub(super) struct NoTracking;

#[derive(Debug, Args)]
pub(super) struct TlsFlags {
    /// File with the CA certificates that verify the servers of TLS URLs [default: this machine's]
    #[arg(long = "tls-ca", value_name = "FILE")]
    ca: Option<PathBuf>,
    /// File with a client certificate for the servers of TLS URLs
    #[arg(long = "tls-cert", value_name = "FILE", requires = "key")]
    certificate: Option<PathBuf>,
    /// File with the private key of --tls-cert
    #[arg(long = "tls-key", value_name = "FILE", requires = "certificate")]
    key: Option<PathBuf>,
}

impl TlsFlags {
    pub(super) fn are_unset(&self) -> bool {
        self.ca.is_none() && self.certificate.is_none()
    }

    fn read(&self) -> Result<TlsCertificates> {
        let read = |file: &Path| {
            let bytes = fs::read(file).with_context(|| format!("cannot read {}", file.display()))?;
            anyhow::Ok(mizuya_text::decode_lossy(&bytes).as_bytes().to_vec())
        };
        let client_tls = match (&self.certificate, &self.key) {
            (Some(certificate), Some(key)) => {
                Some(ClientTlsConfig { client_cert: read(certificate)?, client_key: read(key)? })
            }
            _ => None,
        };
        Ok(TlsCertificates { client_tls, root_cert: self.ca.as_deref().map(read).transpose()? })
    }
}

/// A primary of a Redis Cluster.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Primary {
    /// Empty for the host of the URL.
    pub(super) host: String,
    pub(super) port: u16,
}

pub(super) enum Server {
    Cache(Box<Cache>),
    Url {
        login: Box<ConnectionInfo>,
        /// The database in the URL's path.
        database: Option<u32>,
    },
    Service {
        service: Box<ForwardedService>,
        login: RedisConnectionInfo,
    },
}

impl Server {
    /// No error quotes the URL, which may contain a password.
    pub(super) fn from_url(url: &str, role: Role, tls: &TlsFlags) -> Result<Self> {
        let malformed = || anyhow!("expected a URL such as redis://HOST:6379, or rediss://HOST:6379/0 with TLS");
        let parsed = redis::parse_redis_url(url).filter(|url| url.host().is_some()).ok_or_else(malformed)?;
        ensure!(parsed.query().is_none() && parsed.fragment().is_none(), "remove the options from the URL");
        let path = parsed.path().trim_matches('/');
        let database = (!path.is_empty()).then(|| path.parse()).transpose().map_err(|_| malformed())?;
        let mut login = url.into_connection_info().map_err(|_| malformed())?;
        let settings = with_password(login.redis_settings().clone().set_db(0), role)?;
        login = login.set_redis_settings(settings);
        if matches!(login.addr(), ConnectionAddr::TcpTls { .. }) {
            login = Client::build_with_tls(login, tls.read()?)?.get_connection_info().clone();
        }
        Ok(Self::Url { login: Box::new(login), database })
    }

    pub(super) fn from_service(service: ForwardedService, user: Option<&str>, role: Role) -> Result<Self> {
        let login = user.into_iter().fold(RedisConnectionInfo::default(), RedisConnectionInfo::set_username);
        let login = with_password(login, role)?;
        Ok(Self::Service { service: Box::new(service), login })
    }

    pub(super) fn cache(&self) -> Option<&Cache> {
        if let Self::Cache(cache) = self { Some(cache) } else { None }
    }

    pub(super) fn database_in_url(&self) -> Option<u32> {
        if let Self::Url { database, .. } = self { *database } else { None }
    }

    pub(super) fn is_tls_url(&self) -> bool {
        matches!(self, Self::Url { login, .. } if matches!(login.addr(), ConnectionAddr::TcpTls { .. }))
    }

    /// Connects to the server's own address, or with the same login to `primary`.
    pub(super) async fn connect(
        &self,
        role: Role,
        primary: Option<&Primary>,
        protocol: ProtocolVersion,
        config: AsyncConnectionConfig,
    ) -> Result<MultiplexedConnection> {
        let login = match self {
            Self::Cache(cache) => return cache.connect_with(ConnectionUse::Commands, protocol, config).await,
            Self::Url { login, .. } => login,
            Self::Service { service, login } => {
                ensure!(
                    primary.is_none(),
                    "{service} is a Redis Cluster: use a URL, where all primaries are reachable"
                );
                let stream = service.forward().await?;
                let login = login.clone().set_protocol(protocol);
                let opened = timeout(RESPONSE_TIMEOUT, MultiplexedConnection::new_with_config(&login, stream, config));
                let opened = opened.await.with_context(|| format!("{service} does not answer"))?;
                let connected = opened.map(|(connection, driver)| {
                    tokio::spawn(driver);
                    connection
                });
                return check_login(connected, &service.to_string(), role.password_variable()).await;
            }
        };
        let mut address = login.addr().clone();
        if let (Some(primary), ConnectionAddr::Tcp(host, port) | ConnectionAddr::TcpTls { host, port, .. }) =
            (primary, &mut address)
        {
            *port = primary.port;
            if !primary.host.is_empty() {
                host.clone_from(&primary.host);
            }
        }
        let settings = login.redis_settings().clone().set_protocol(protocol);
        let client = Client::open(login.as_ref().clone().set_addr(address.clone()).set_redis_settings(settings))?;
        let connected = client.get_multiplexed_async_connection_with_config(&config).await;
        check_login(connected, &address.to_string(), role.password_variable()).await
    }
}

fn with_password(mut login: RedisConnectionInfo, role: Role) -> Result<RedisConnectionInfo> {
    let password_variable = role.password_variable();
    if let (None, Ok(password)) = (login.password(), env::var(password_variable)) {
        login = login.set_password(password);
    }
    let lacks_password = login.username().is_some() && login.password().is_none();
    ensure!(!lacks_password, "a user needs a password: put it into {password_variable}");
    Ok(login)
}

/// Turns the failure to connect or to log in into an error that names the fix.
async fn check_login(
    connected: RedisResult<MultiplexedConnection>,
    server: &str,
    password_variable: &str,
) -> Result<MultiplexedConnection> {
    let error = match connected {
        // With RESP2, only a command shows that a password is missing.
        Ok(mut connection) => match cmd("PING").exec_async(&mut connection).await {
            Err(error) if error.code() == Some("NOAUTH") || error.is_io_error() => error,
            _ => return Ok(connection),
        },
        Err(error) => error,
    };
    let text = error.to_string();
    let advice = match error.code() {
        Some("NOAUTH") => bail!("{server} needs a password: put it into {password_variable}"),
        // The server's error quotes the arguments of `HELLO`, and so the password.
        _ if text.contains("HELLO") => return Err(anyhow!("{server} lacks RESP3").context(NoTracking)),
        Some("WRONGPASS") => format!("; check the user, and the password in {password_variable}"),
        _ if server.contains(".svc") => "; from outside Kubernetes, write service/NAME instead of a URL".to_owned(),
        _ if text.to_lowercase().contains("certificate") => "; check --tls-ca, --tls-cert and --tls-key".to_owned(),
        _ if error.is_timeout() || text.contains("reset") => "; is it redis://, or rediss:// with TLS?".to_owned(),
        _ => String::new(),
    };
    Err(error).context(format!("cannot connect to {server}{advice}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_certificate_that_powershell_has_saved_is_decoded() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let saved: Vec<u8> = "\u{feff}-----BEGIN".encode_utf16().flat_map(u16::to_le_bytes).collect();
        fs::write(&file, saved).unwrap();
        let flags = TlsFlags { ca: Some(file.path().into()), certificate: None, key: None };
        assert_eq!(flags.read().unwrap().root_cert.unwrap(), b"-----BEGIN");
    }
}
