//! The pod's identity in Kubernetes.
//!
//! This process has no permissions there. But its service account is deleted with the CacheCluster or with
//! `spec.postgres`, and the API server then rejects its token.

use std::{env, fs, sync::Arc};

use anyhow::{Context, Result};
use mizuya_pki::tls;
use rustls::pki_types::ServerName;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
};
use tokio_rustls::TlsConnector;

const FOLDER: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
const UNAUTHORIZED: &[u8] = b"HTTP/1.1 401";

/// Returns the namespace of this pod, or `None` outside of Kubernetes.
pub(crate) fn namespace() -> Option<String> {
    fs::read_to_string(format!("{FOLDER}/namespace")).ok().map(|text| text.trim().to_owned())
}

/// Whether the API server rejects this pod's token.
pub(crate) async fn is_refused() -> Result<bool> {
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
