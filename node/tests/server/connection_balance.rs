//! Nodes rebalance long-lived client connections towards nodes that can serve them well.

use std::{
    io::{ErrorKind, Read, Write},
    net::{SocketAddr, TcpStream},
    sync::Arc,
    time::{Duration, Instant},
};

use mizuya_node::security::init_secrets;
use mizuya_wire::settings::{Mode, Settings, Tls};
use rustls::{ClientConnection, StreamOwned, pki_types::ServerName};
use tokio::{task::spawn_blocking, time::sleep};

use crate::support::{
    client_port::Port,
    nodes::{Cut, Nodes},
};

const LIMIT: Duration = Duration::from_mins(2);

fn connect(address: SocketAddr) -> TcpStream {
    let stream = TcpStream::connect(address).unwrap();
    stream.set_read_timeout(Some(Duration::from_secs(5))).unwrap();
    stream
}

/// Whether the connection was closed without a reply.
fn ends(mut stream: &TcpStream) -> bool {
    match stream.read(&mut [0; 64]) {
        Ok(bytes) => bytes == 0,
        Err(error) => !matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut),
    }
}

#[tokio::test]
async fn a_node_that_is_cut_off_sends_its_clients_away_until_it_can_answer_again() {
    let mut nodes = Nodes::new(3).started().await;
    let idle = connect(nodes.place.address(3, 3320));
    let elsewhere = connect(nodes.place.address(1, 3320));
    let Some(cut) = Cut::between(&nodes.place, 3, &[1, 2]) else {
        return println!("left out: this needs the right to set rules with iptables");
    };
    let began = Instant::now();
    assert!(ends(&idle));
    println!("closed after {:?}", began.elapsed());
    assert!(ends(&connect(nodes.place.address(3, 3320))), "a new connection goes elsewhere, too");
    nodes.until(3, "not ready", |status| !status.ready).await;
    nodes.voted_out(3).await;
    drop(cut);
    nodes.restarted_by_itself(3).await;
    nodes.whole(3, 3).await;
    nodes.fill(3, 0..100);
    assert!(!ends(&elsewhere), "the others kept their clients");
}

fn call(mut stream: &TcpStream, command: &str, expected: &str) {
    stream.write_all(format!("{command}\r\n").as_bytes()).unwrap();
    let mut reply = vec![0; expected.len()];
    stream.read_exact(&mut reply).unwrap_or_else(|error| panic!("{command} is lost: {error}"));
    assert_eq!(reply, expected.as_bytes());
}

/// A pool that keeps its connections, and opens new ones to any node, as through the address of a Kubernetes Service.
struct Pool {
    nodes: Vec<SocketAddr>,
    connections: Vec<(usize, TcpStream)>,
    opened: usize,
}

impl Pool {
    fn open(&mut self) {
        let node = self.opened % self.nodes.len();
        self.opened += 1;
        let stream = connect(self.nodes[node]);
        call(&stream, "CLIENT SETINFO LIB-NAME redis-py", "+OK\r\n");
        self.connections.push((node, stream));
    }

    /// Uses each connection once. Those that the node has closed before are replaced, as pools do.
    fn use_all(&mut self) {
        for (node, stream) in std::mem::take(&mut self.connections) {
            stream.set_nonblocking(true).unwrap();
            let is_open = stream.peek(&mut [0]).is_err_and(|error| error.kind() == ErrorKind::WouldBlock);
            stream.set_nonblocking(false).unwrap();
            if !is_open {
                self.open();
                continue;
            }
            call(&stream, "ECHO a", "$1\r\na\r\n");
            self.connections.push((node, stream));
        }
    }

    fn count(&self, node: usize) -> usize {
        self.connections.iter().filter(|(of, _)| *of == node).count()
    }
}

#[tokio::test]
async fn a_node_that_has_started_gets_its_share_of_pooled_connections() {
    let mut nodes = Nodes::new(3).started().await;
    nodes.terminate(3);
    nodes.ended(3).await;
    let address = |member| nodes.place.address(member, 3320);
    // These are the oldest connections, and their clients never reconnect.
    let [unnamed, jedis, watching] = [(); 3].map(|()| connect(address(1)));
    call(&jedis, "CLIENT SETINFO LIB-NAME jedis", "+OK\r\n");
    call(&watching, "CLIENT SETINFO LIB-NAME Lettuce", "+OK\r\n");
    call(&watching, "WATCH key", "+OK\r\n");
    let use_others = || {
        for stream in [&unnamed, &jedis, &watching] {
            call(stream, "ECHO b", "$1\r\nb\r\n");
        }
    };
    let mut pool = Pool { nodes: vec![address(1), address(2)], connections: Vec::new(), opened: 0 };
    (0..30).for_each(|_| pool.open());
    pool.use_all();
    pool.nodes.push(address(3));
    nodes.start(3);
    nodes.whole(3, 3).await;
    let began = Instant::now();
    while pool.count(2) < 5 {
        assert!(began.elapsed() < LIMIT, "the new node has {} of 30 connections", pool.count(2));
        use_others();
        pool.use_all();
        sleep(Duration::from_millis(100)).await;
    }
    use_others();
    println!("after {:?} the nodes have {}, {} and {}", began.elapsed(), pool.count(0), pool.count(1), pool.count(2));
}

/// Sends commands until the node closes the connection. Returns whether a command was lost, although the client checks
/// the connection after each reply as a pool does.
fn loses_a_command(mut client: StreamOwned<ClientConnection, TcpStream>) -> bool {
    loop {
        if client.write_all(b"ECHO a\r\n").and_then(|()| client.read_exact(&mut [0; 7])).is_err() {
            return true;
        }
        if client.conn.process_new_packets().unwrap().peer_has_closed() {
            return false;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_last_reply_and_the_end_of_a_tls_connection_arrive_together() {
    const ROUNDS: usize = 30;
    let dir = tempfile::tempdir().unwrap();
    init_secrets::init(dir.path(), &["127.0.0.1".to_owned()]).unwrap();
    let tls = Tls { dir: Some(dir.path().to_string_lossy().into_owned()), ..Tls::default() };
    let settings = Settings { mode: Mode::Single, max_memory: Some(64 << 20), tls, ..Settings::default() };
    let config = Arc::new(mizuya_pki::tls::unverified_client().unwrap());
    let mut lost = 0;
    for _ in 0..ROUNDS {
        let port = Port::with(settings.clone()).await;
        let session = ClientConnection::new(config.clone(), ServerName::from(port.address.ip())).unwrap();
        let mut client = StreamOwned::new(session, connect(port.address));
        client.write_all(b"ECHO a\r\n").unwrap();
        client.read_exact(&mut [0; 7]).unwrap();
        port.close();
        lost += usize::from(spawn_blocking(|| loses_a_command(client)).await.unwrap());
    }
    // A client that gets no CPU for 600 ms finds its idle connection closed.
    assert!(lost <= 1, "{lost} of {ROUNDS} connections ended after their last reply");
}

#[tokio::test]
async fn a_node_that_closes_fails_the_health_check_of_a_pool_but_answers_a_pipeline_that_ends_with_ping() {
    let port = Port::single().await;
    let mut pooled = port.client().await;
    let mut pipelining = port.client().await;
    for client in [&mut pooled, &mut pipelining] {
        client.expect(&[("PING", "+PONG")]).await;
    }
    port.close();
    // Written without yielding, so both commands arrive before the node's only thread starts to drain.
    pooled.stream.try_write(b"PING\r\n").unwrap();
    pipelining.stream.try_write(b"INCR a\r\nPING\r\n").unwrap();
    assert_eq!(pooled.rest().await, b"");
    assert_eq!(pipelining.rest().await, b":1\r\n+PONG\r\n");
}
