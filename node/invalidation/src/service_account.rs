//! Detects that the cache was deleted, so that the slot can be dropped (rule O19, deletion).
//!
//! This process has no permissions in Kubernetes. But its service account is deleted with the CacheCluster or with
//! `spec.invalidation`, and the API server then rejects its token.

use std::{env, fs, sync::Arc, time::Duration};

use anyhow::{Context, Result};
use mizuya_pki::tls;
use rustls::pki_types::ServerName;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    time::{Instant, sleep, timeout},
};
use tokio_rustls::TlsConnector;

const FOLDER: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
/// How long to wait for the rejection. Kubernetes deletes the account and this pod in any order, and the API server
/// caches a valid token for ten seconds.
const WAIT: Duration = Duration::from_secs(20);
const INTERVAL: Duration = Duration::from_secs(1);
const CALL_TIMEOUT: Duration = Duration::from_secs(5);
const UNAUTHORIZED: &[u8] = b"HTTP/1.1 401";

/// Time for a successor to take over the slot. The token is also rejected if only this pod was force-deleted.
const TAKEOVER: Duration = Duration::from_secs(15);

/// Returns the namespace of this pod, or `None` outside of Kubernetes.
pub(crate) fn namespace() -> Option<String> {
    fs::read_to_string(format!("{FOLDER}/namespace")).ok().map(|text| text.trim().to_owned())
}

/// Polls for up to `WAIT` whether the service account was deleted. Sleeps for `TAKEOVER` before it returns true.
pub(crate) async fn is_deleted() -> bool {
    let end = Instant::now() + WAIT;
    while Instant::now() < end {
        match timeout(CALL_TIMEOUT, is_refused()).await {
            Ok(Ok(true)) => {
                sleep(TAKEOVER).await;
                return true;
            }
            Ok(Ok(false)) => {}
            Ok(Err(error)) => tracing::debug!("cannot query the Kubernetes API: {error:#}"),
            Err(_) => tracing::debug!("the Kubernetes API timed out"),
        }
        sleep(INTERVAL).await;
    }
    false
}

async fn is_refused() -> Result<bool> {
    let host = env::var("KUBERNETES_SERVICE_HOST").context("this process does not run in Kubernetes")?;
    let port: u16 = env::var("KUBERNETES_SERVICE_PORT")?.parse()?;
    let file = |name: &str| fs::read(format!("{FOLDER}/{name}")).with_context(|| format!("{FOLDER}/{name}"));
    let config = tls::client(&file("ca.crt")?)?;
    let stream = TcpStream::connect((host.trim_matches(['[', ']']), port)).await?;
    let name = ServerName::try_from("kubernetes.default.svc")?;
    let mut stream = TlsConnector::from(Arc::new(config)).connect(name, stream).await?;
    let token = String::from_utf8(file("token")?)?;
    // Any authenticated client may read `/version`.
    let request = format!(
        "GET /version HTTP/1.1\r\nHost: kubernetes.default.svc\r\nAuthorization: Bearer {}\r\nConnection: close\r\n\r\n",
        token.trim()
    );
    stream.write_all(request.as_bytes()).await?;
    let mut status = [0; UNAUTHORIZED.len()];
    stream.read_exact(&mut status).await?;
    Ok(status == *UNAUTHORIZED)
}
