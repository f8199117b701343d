//! Connections that have not logged in share one memory budget, which ordinary logins don't exhaust.

use std::{
    fs,
    io::{self, Write},
    net::{Shutdown, SocketAddr, TcpStream},
    sync::Arc,
    thread,
    time::Duration,
};

use futures::future::join_all;
use mizuya_pki::{CA_CERTIFICATE, tls};
use mizuya_settings::{Auth, Origin, Settings, Tls};
use mizuya_testkit::{Client, Network, Process, TIMEOUT, block_on, root::Cgroup, wait_until};
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use rustls::{
    ClientConfig, RootCertStore,
    client::Resumption,
    crypto::{
        CryptoProvider, SupportedKxGroup,
        ring::kx_group::{SECP384R1, X25519},
    },
    pki_types::{CertificateDer, ServerName, pem::PemObject},
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    time::timeout,
};
use tokio_rustls::{TlsConnector, client::TlsStream};

const CLOSED: &str = "mizuya_closed_before_login_total";
const BYTES: &str = "mizuya_before_login_bytes";
const ORIGIN_PORT: u16 = 8090;

type TlsClient = TlsStream<tokio::net::TcpStream>;

/// Returns the settings of a node with a password and optional TLS, and lets this process open many sockets.
fn settings(network: &Network) -> Settings {
    let (_, most_files) = getrlimit(Resource::RLIMIT_NOFILE).unwrap();
    setrlimit(Resource::RLIMIT_NOFILE, most_files, most_files).unwrap();
    let users = network.folder().join("users");
    fs::create_dir(&users).unwrap();
    fs::write(users.join("default"), "secret").unwrap();
    let auth = Auth { dir: Some(users.to_string_lossy().into_owned()), ..Auth::default() };
    let tls = Tls { dir: Some(network.folder().to_string_lossy().into_owned()), optional: true, ..Tls::default() };
    Settings { auth, tls, ..network.settings(1, 1) }
}

/// The node asks a client that begins with X25519 to start over with P-384.
fn client_tls(network: &Network, first_curve: &'static dyn SupportedKxGroup) -> Arc<ClientConfig> {
    let provider = CryptoProvider { kx_groups: vec![first_curve, SECP384R1], ..Arc::unwrap_or_clone(tls::provider()) };
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file(network.folder().join(CA_CERTIFICATE)).unwrap()).unwrap();
    let builder = ClientConfig::builder_with_provider(provider.into()).with_safe_default_protocol_versions().unwrap();
    let mut config = builder.with_root_certificates(roots).with_no_client_auth();
    config.resumption = Resumption::disabled();
    Arc::new(config)
}

async fn log_in_with_tls(address: SocketAddr, tls: Arc<ClientConfig>) -> io::Result<TlsClient> {
    let socket = tokio::net::TcpStream::connect(address).await?;
    let mut client = TlsConnector::from(tls).connect(ServerName::try_from("localhost").unwrap(), socket).await?;
    client.write_all(b"AUTH secret\r\n").await?;
    let mut reply = [0; 5];
    client.read_exact(&mut reply).await?;
    assert_eq!(&reply, b"+OK\r\n");
    Ok(client)
}

fn log_in(network: &Network) -> Client {
    let mut client = network.client(1);
    client.expect(&[("AUTH secret", "+OK")]);
    client
}

/// Returns 63 kB of a `ClientHello` that announces 65 kB.
fn unfinished_handshake() -> Vec<u8> {
    let mut hello = vec![0; 63_000];
    hello[..4].copy_from_slice(&[1, 0, 0xfd, 0xe8]);
    let record = |part: &[u8]| [&[0x16, 3, 1], &(part.len() as u16).to_be_bytes()[..], part].concat();
    hello.chunks(16_000).flat_map(record).collect()
}

fn unfinished_login() -> Vec<u8> {
    [b"*2\r\n$4\r\nAUTH\r\n$16000\r\n", &[b'x'; 15_900][..]].concat()
}

/// Opens connections that each send `request` and then stall.
fn stall(address: SocketAddr, count: usize, request: &[u8]) -> Vec<TcpStream> {
    let open = |_| {
        let mut socket = TcpStream::connect(address).expect("the node has ended");
        // The node may close the connection at any time.
        let _ = socket.write_all(request);
        socket
    };
    (0..count).map(open).collect()
}

async fn log_in_at_once(network: &Network, count: usize, first_curve: &'static dyn SupportedKxGroup) {
    network.until_ready(1);
    let tls = client_tls(network, first_curve);
    let clients = join_all((0..count).map(|_| tokio::spawn(log_in_with_tls(network.client_address(1), tls.clone()))));
    let clients = timeout(4 * TIMEOUT, clients).await.unwrap();
    let errors: Vec<_> = clients.iter().filter_map(|client| client.as_ref().unwrap().as_ref().err()).collect();
    assert!(errors.is_empty(), "{} logins failed: {}", errors.len(), errors[0]);
    assert_eq!(network.metric(1, CLOSED), Some(0));
}

#[tokio::test]
async fn thousands_of_clients_log_in_with_tls_at_once() {
    let network = Network::default();
    let _node = Process::start(&settings(&network));
    log_in_at_once(&network, 3000, X25519).await;
}

#[test]
fn the_ports_share_the_budget_and_it_closes_neither_logged_in_nor_idle_clients_for_large_handshakes() {
    let network = Network::default();
    let url = format!("http://{}", network.http_address(1));
    let origin = Origin { name: "health".to_owned(), url, port: ORIGIN_PORT, ..Origin::default() };
    let node = Process::start(&Settings { origins: vec![origin], ..settings(&network) });
    network.until_ready(1);
    wait_until("the node serves the origin", || node.log(), |log| log.contains("caching an HTTP service"));
    let mut logged_in = log_in(&network);
    let mut idle = network.client(1);
    idle.expect(&[("PING", "-NOAUTH")]);

    // A session has no timeout, so only the budget can close it.
    let mut oldest = network.client(1);
    oldest.expect(&[(&*format!("PING {}", "x".repeat(15_000)), "-NOAUTH"); 2]);
    let mut handshakes = Vec::new();
    for port in [ORIGIN_PORT, network.peer_address(1).port(), network.client_address(1).port()] {
        // Each port alone stays within the budget.
        handshakes.push(stall((network.ip(1), port).into(), 50, &unfinished_handshake()));
    }
    oldest.disconnected();

    logged_in.expect(&[("PING", "+PONG")]);
    idle.expect(&[("AUTH secret", "+OK")]);
    assert!(network.metric(1, CLOSED) > Some(0));
    drop(handshakes);
    wait_until("the budget is free", || network.metric(1, BYTES), |bytes| *bytes == Some(0));
}

/// Rule C10, late writes. No thread stands still here.
#[test]
fn a_client_that_times_out_in_the_listen_backlog_has_given_its_write_up() {
    let network = Network::default();
    let _node = Process::start(&settings(&network));
    network.until_ready(1);
    let mut observer = log_in(&network);
    let logins = stall(network.client_address(1), 900, b"");
    let [hasty, timed_out, mut patient] = ["hasty", "timed-out", "patient"].map(|key| {
        let client = network.client(1);
        client.write(format!("AUTH secret\r\nSET {key} {}\r\n", "x".repeat(10_000)).as_bytes());
        if key == "hasty" {
            client.socket().shutdown(Shutdown::Write).unwrap();
        }
        client
    });
    thread::sleep(Duration::from_millis(400));
    timed_out.socket().shutdown(Shutdown::Write).unwrap();
    drop(logins);

    let [hasty, timed_out] = [hasty, timed_out].map(|mut client| String::from_utf8(client.disconnected()).unwrap());
    assert_eq!(hasty, "+OK\r\n+OK\r\n");
    assert!(timed_out.starts_with("+OK\r\n-UNAVAILABLE"), "{timed_out}");
    assert_eq!([(); 2].map(|()| patient.receive().text), ["+OK"; 2]);
    observer.expect(&[("EXISTS hasty patient", ":2"), ("EXISTS timed-out", ":0")]);
}

/// The kernel kills a node that exceeds its memory limit.
mod as_root {
    use super::*;

    /// The logins take several times as long as a client may stay silent.
    #[tokio::test]
    #[ignore = "needs root"]
    async fn a_node_with_a_tenth_of_a_cpu_lets_thousands_of_clients_log_in_with_tls() {
        let network = Network::default();
        let cgroup = Cgroup::with_cpu_limit(100);
        let _node = cgroup.start(&settings(&network));
        log_in_at_once(&network, 2000, SECP384R1).await;
    }

    /// Fills a node with a limit of 256 MiB, and stalls `count` connections to one of its ports.
    fn survives(port: fn(&Network, u8) -> SocketAddr, count: usize, request: &[u8]) {
        let network = Network::default();
        let cgroup = Cgroup::with_memory_limit(256);
        let node = cgroup.start(&Settings { max_memory: None, ..settings(&network) });
        network.until_ready(1);
        let mut bystander = log_in(&network);
        crate::memory_limit::write(&mut bystander, &["SET", "page"], 0..170_000, 1000);
        let mut count_keys = || bystander.ask_text("DBSIZE")[1..].parse::<usize>().unwrap();
        let keys = count_keys();
        let peak = node.peak_memory();

        let _stalled = stall(port(&network, 1), count, request);
        block_on(log_in_with_tls(network.client_address(1), client_tls(&network, X25519))).unwrap();
        assert!(network.status(1).ready);
        let keys_left = count_keys();
        println!("peak: {} MiB, then {}; {keys_left} of {keys} keys are left", peak >> 20, node.peak_memory() >> 20);
        assert!(keys_left >= keys / 100 * 99, "{keys_left} of {keys} keys are left");
        assert!(network.metric(1, CLOSED) > Some(0));
    }

    #[test]
    #[ignore = "needs root"]
    fn a_full_node_keeps_its_keys_through_unfinished_handshakes_on_the_client_port() {
        survives(Network::client_address, 3500, &unfinished_handshake());
    }

    #[test]
    #[ignore = "needs root"]
    fn a_full_node_keeps_its_keys_through_unfinished_handshakes_on_the_peer_port() {
        survives(Network::peer_address, 3500, &unfinished_handshake());
    }

    #[test]
    #[ignore = "needs root"]
    fn a_full_node_keeps_its_keys_through_unfinished_logins() {
        survives(Network::client_address, 6000, &unfinished_login());
    }
}
