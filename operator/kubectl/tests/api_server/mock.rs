//! An API server with TLS and one cache without pods, and a proxy that leads every tunnel to that server.

use std::{
    convert::Infallible,
    fs,
    net::SocketAddr,
    path::PathBuf,
    process::{Command, Output},
    sync::{Arc, Mutex},
    time::Duration,
};

use bytes::Bytes;
use http_body_util::Full;
use hyper::{Request, Response, body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::TokioIo;
use k8s_openapi::jiff::Timestamp;
use mizuya_pki::{
    Authority, Subject,
    tls::{self, ClientCertificates},
};
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::{
    io::{self, AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader},
    net::{TcpListener, TcpStream},
    runtime::Runtime,
};
use tokio_rustls::TlsAcceptor;

/// A reserved name that only the proxy can reach.
pub(crate) const HIDDEN_SERVER: &str = "https://api.invalid:6443";
pub(crate) const TOKEN: &str = "token-of-the-user";

const SOCKS_VERSION: u8 = 5;
const SOCKS_PASSWORD_METHOD: u8 = 2;
const TLS_HANDSHAKE: u8 = 22;

type Tunnels = Arc<Mutex<Vec<String>>>;

pub(crate) struct Mock {
    pub(crate) server: String,
    /// Speaks HTTP, HTTPS and SOCKS 5.
    pub(crate) proxy: SocketAddr,
    tunnels: Tunnels,
    folder: TempDir,
    _runtime: Runtime,
}

impl Mock {
    pub(crate) fn start() -> Self {
        let folder = TempDir::new().unwrap();
        let now = Timestamp::now().as_second();
        let authority = Authority::generate(now).unwrap();
        fs::write(folder.path().join("ca.crt"), &authority.certificate().pem).unwrap();
        let subject = Subject { common_name: "api", names: vec!["api.invalid".to_owned(), "127.0.0.1".to_owned()] };
        let files = authority.issue(&subject, now, Duration::from_hours(1)).unwrap();
        let tls = TlsAcceptor::from(Arc::new(tls::server(&files, ClientCertificates::Ignored).unwrap()));
        let runtime = Runtime::new().unwrap();
        let listen = || runtime.block_on(TcpListener::bind("127.0.0.1:0")).unwrap();
        let [server, proxy] = [listen(), listen()];
        let server_address = server.local_addr().unwrap();
        let proxy_address = proxy.local_addr().unwrap();
        let tunnels = Tunnels::default();
        runtime.spawn(serve_api(server, tls.clone()));
        runtime.spawn(serve_proxy(proxy, tls, server_address, tunnels.clone()));
        Self { server: format!("https://{server_address}"), proxy: proxy_address, tunnels, folder, _runtime: runtime }
    }

    /// Returns the protocol, target and credentials of the tunnels since the last call, without repetitions.
    pub(crate) fn take_tunnels(&self) -> Vec<String> {
        let mut tunnels = std::mem::take(&mut *self.tunnels.lock().unwrap());
        tunnels.dedup();
        tunnels
    }

    pub(crate) fn write(&self, name: &str, content: impl AsRef<[u8]>) -> PathBuf {
        let path = self.folder.path().join(name);
        fs::write(&path, content).unwrap();
        path
    }

    /// Returns the plugin with this kubeconfig, and without any other variable.
    pub(crate) fn plugin(&self, kubeconfig: &Value, line: &str) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_kubectl-mizuya"));
        command.env_clear().env("KUBECONFIG", self.write("config", kubeconfig.to_string())).args(line.split(' '));
        command
    }
}

pub(crate) fn kubeconfig(server: &str) -> Value {
    json!({
        "current-context": "mock",
        "contexts": [{ "name": "mock", "context": { "cluster": "mock", "user": "mock", "namespace": "web" } }],
        "clusters": [{ "name": "mock", "cluster": { "server": server, "certificate-authority": "ca.crt" } }],
        "users": [{ "name": "mock", "user": { "token": TOKEN } }],
    })
}

#[track_caller]
pub(crate) fn succeeds(command: &mut Command) -> String {
    let Output { status, stdout, stderr } = command.output().unwrap();
    assert!(status.success(), "{command:?}: {}", String::from_utf8_lossy(&stderr));
    String::from_utf8(stdout).unwrap()
}

#[track_caller]
pub(crate) fn fails(command: &mut Command) -> String {
    let output = command.output().unwrap();
    assert!(!output.status.success(), "{command:?}");
    String::from_utf8(output.stderr).unwrap()
}

async fn serve_api(listener: TcpListener, tls: TlsAcceptor) {
    while let Ok((stream, _)) = listener.accept().await {
        let Ok(stream) = tls.accept(stream).await else { continue };
        let service = service_fn(|request| std::future::ready(Ok::<_, Infallible>(respond(&request))));
        tokio::spawn(http1::Builder::new().serve_connection(TokioIo::new(stream), service));
    }
}

/// Forbids all but a few paths. The cache's spec has a write quorum that the operator has not applied.
fn respond(request: &Request<Incoming>) -> Response<Full<Bytes>> {
    let is_known = request.headers().get("authorization").is_some_and(|it| *it == format!("Bearer {TOKEN}"));
    let path: Vec<&str> = request.uri().path().rsplit('/').collect();
    let settings = "peers: [shop-0.shop-peers.web.svc:7002, shop-1.shop-peers.web.svc:7002]\n\
                    read_quorum: 1\nwrite_quorum: 2\nsetting_of_a_later_release: 1\n";
    let (code, body) = match path[..] {
        [name, "cacheclusters", ..] if is_known => {
            let cache = json!({
                "metadata": { "name": name, "namespace": "web" },
                "spec": { "paused": true, "replication": { "factor": 3, "writeQuorum": 3 } },
                "status": { "quorum": { "members": 3, "copies": 3, "consistency": "read-after-write" } },
            });
            (200, cache)
        }
        ["pods", ..] => (200, json!({ "metadata": {}, "items": [] })),
        [name, "configmaps", ..] if name.starts_with("shop") => (200, json!({ "data": { "settings.yaml": settings } })),
        _ => (403, json!({ "status": "Failure", "code": 403, "reason": "Forbidden", "message": "forbidden" })),
    };
    Response::builder().status(code).body(body.to_string().into()).unwrap()
}

async fn serve_proxy(listener: TcpListener, tls: TlsAcceptor, server: SocketAddr, tunnels: Tunnels) {
    while let Ok((client, _)) = listener.accept().await {
        let mut first = [0];
        client.peek(&mut first).await.unwrap();
        if first == [TLS_HANDSHAKE] {
            tokio::spawn(tunnel(tls.accept(client).await.unwrap(), server, tunnels.clone()));
        } else {
            tokio::spawn(tunnel(client, server, tunnels.clone()));
        }
    }
}

async fn tunnel(client: impl AsyncRead + AsyncWrite + Unpin, server: SocketAddr, tunnels: Tunnels) -> io::Result<()> {
    let mut client = BufReader::new(client);
    let is_socks = client.fill_buf().await?.starts_with(&[SOCKS_VERSION]);
    let request = if is_socks { accept_socks(&mut client).await? } else { accept_connect(&mut client).await? };
    tunnels.lock().unwrap().push(request);
    io::copy_bidirectional(&mut client, &mut TcpStream::connect(server).await?).await.map(drop)
}

async fn accept_connect(client: &mut BufReader<impl AsyncRead + AsyncWrite + Unpin>) -> io::Result<String> {
    let mut head = String::new();
    while client.read_line(&mut head).await? > "\r\n".len() {}
    client.write_all(b"HTTP/1.1 200 OK\r\n\r\n").await?;
    client.flush().await?;
    let login = head.lines().find_map(|line| line.strip_prefix("Proxy-Authorization:"));
    Ok(head.split(" HTTP/").take(1).chain(login).collect())
}

/// Follows RFC 1928 and RFC 1929, for a target with a host name.
async fn accept_socks(client: &mut (impl AsyncRead + AsyncWrite + Unpin)) -> io::Result<String> {
    client.read_u8().await?;
    let has_login = read_field(client).await?.as_bytes().contains(&SOCKS_PASSWORD_METHOD);
    client.write_all(&[SOCKS_VERSION, if has_login { SOCKS_PASSWORD_METHOD } else { 0 }]).await?;
    let mut login = String::new();
    if has_login {
        let version = client.read_u8().await?;
        login = format!(" {} {}", read_field(client).await?, read_field(client).await?);
        client.write_all(&[version, 0]).await?;
    }
    client.read_u32().await?;
    let host = read_field(client).await?;
    let port = client.read_u16().await?;
    client.write_all(&[SOCKS_VERSION, 0, 0, 1, 0, 0, 0, 0, 0, 0]).await?;
    Ok(format!("SOCKS {host}:{port}{login}"))
}

/// Reads a length of one byte, and that many bytes.
async fn read_field(client: &mut (impl AsyncRead + Unpin)) -> io::Result<String> {
    let mut field = vec![0; client.read_u8().await?.into()];
    client.read_exact(&mut field).await?;
    Ok(String::from_utf8(field).unwrap())
}
