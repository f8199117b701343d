//! Nodes rebalance long-lived client connections towards nodes that can serve them well.

use std::{
    io::{Read, Write},
    net::{SocketAddr, TcpStream},
    sync::Arc,
    thread,
    time::Duration,
};

use mizuya_node::security::init_secrets;
use mizuya_testkit::{Client, Cluster, TIMEOUT, root::Split, wait_within, workload::fill};
use mizuya_wire::settings::{Settings, Tls};
use rustls::{ClientConnection, StreamOwned, pki_types::ServerName};

use crate::embedded::{Embedded, single};

/// A pool that keeps its connections, and opens new ones to any node, as through the address of a Kubernetes Service.
struct Pool {
    nodes: Vec<SocketAddr>,
    connections: Vec<(usize, Client)>,
    opened: usize,
}

impl Pool {
    fn open(&mut self) {
        let node = self.opened % self.nodes.len();
        self.opened += 1;
        let mut client = Client::connect(self.nodes[node]);
        assert_eq!(client.ask("CLIENT SETINFO LIB-NAME redis-py"), "+OK\r\n");
        self.connections.push((node, client));
    }

    /// Uses each connection once. Those that the node has closed before are replaced, as pools do.
    fn use_all(&mut self) {
        for (node, mut client) in std::mem::take(&mut self.connections) {
            if !client.is_idle() {
                self.open();
                continue;
            }
            assert_eq!(client.ask("ECHO a"), "$1\r\na\r\n");
            self.connections.push((node, client));
        }
    }

    fn count(&self, node: usize) -> usize {
        self.connections.iter().filter(|(of, _)| *of == node).count()
    }
}

#[test]
fn a_node_that_has_started_gets_its_share_of_pooled_connections() {
    let mut cluster = Cluster::new(3).started();
    cluster.stop(3);
    let address = |member| cluster.client_address(member);
    // These are the oldest connections, and their clients never reconnect.
    let [mut unnamed, mut jedis, mut watching] = [(); 3].map(|()| cluster.client(1));
    assert_eq!(jedis.ask("CLIENT SETINFO LIB-NAME jedis"), "+OK\r\n");
    assert_eq!(watching.ask("CLIENT SETINFO LIB-NAME Lettuce"), "+OK\r\n");
    assert_eq!(watching.ask("WATCH key"), "+OK\r\n");
    let mut use_others = || {
        for client in [&mut unnamed, &mut jedis, &mut watching] {
            assert_eq!(client.ask("ECHO b"), "$1\r\nb\r\n");
        }
    };
    let mut pool = Pool { nodes: vec![address(1), address(2)], connections: Vec::new(), opened: 0 };
    (0..30).for_each(|_| pool.open());
    pool.use_all();
    pool.nodes.push(address(3));
    cluster.start(3);
    cluster.settled();
    let use_all = || {
        thread::sleep(Duration::from_millis(80));
        use_others();
        pool.use_all();
        [0, 1, 2].map(|node| pool.count(node))
    };
    wait_within(2 * TIMEOUT, "the new node has its share", use_all, |counts| counts[2] >= 5);
    use_others();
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

#[test]
fn the_last_reply_and_the_end_of_a_tls_connection_arrive_together() {
    const ROUNDS: usize = 30;
    let dir = tempfile::tempdir().unwrap();
    init_secrets::init(dir.path(), &["127.0.0.1".to_owned()]).unwrap();
    let tls = Tls { dir: Some(dir.path().to_string_lossy().into_owned()), ..Tls::default() };
    let settings = Settings { tls, ..single() };
    let config = Arc::new(mizuya_pki::tls::unverified_client().unwrap());
    let mut lost = 0;
    for _ in 0..ROUNDS {
        let node = Embedded::with(settings.clone());
        let session = ClientConnection::new(config.clone(), ServerName::from(node.address.ip())).unwrap();
        let mut client = StreamOwned::new(session, node.client().socket().try_clone().unwrap());
        client.write_all(b"ECHO a\r\n").unwrap();
        client.read_exact(&mut [0; 7]).unwrap();
        node.close();
        lost += usize::from(loses_a_command(client));
    }
    // A client that gets no CPU for 600 ms finds its idle connection closed.
    assert!(lost <= 1, "{lost} of {ROUNDS} connections ended after their last reply");
}

#[test]
fn a_node_that_closes_fails_the_health_check_of_a_pool_but_answers_a_pipeline_that_ends_with_ping() {
    let node = Embedded::on_one_thread(single());
    let mut pooled = node.client();
    let mut pipelining = node.client();
    for client in [&mut pooled, &mut pipelining] {
        client.expect(&[("PING", "+PONG")]);
    }
    node.while_blocked(|| {
        node.close();
        pooled.write(b"PING\r\n");
        pipelining.write(b"INCR a\r\nPING\r\n");
    });
    assert_eq!(pooled.rest(), b"");
    assert_eq!(pipelining.rest(), b":1\r\n+PONG\r\n");
}

mod as_root {
    use super::*;

    #[test]
    #[ignore = "needs root"]
    fn a_node_that_is_cut_off_sends_its_clients_away_until_it_can_answer_again() {
        let cluster = Cluster::new(3).started();
        let mut idle = cluster.client(3);
        let mut elsewhere = cluster.client(1);
        let split = Split::between(&cluster, 3, &[1, 2]);
        assert_eq!(idle.disconnected(), b"");
        assert_eq!(cluster.client(3).disconnected(), b"", "a new connection goes elsewhere, too");
        cluster.until(3, "not ready", |status| !status.ready);
        cluster.voted_out(3);
        drop(split);
        cluster.settled();
        fill(cluster.client(3), 0..100);
        assert_eq!(elsewhere.ask_text("PING"), "+PONG", "the others kept their clients");
    }
}
