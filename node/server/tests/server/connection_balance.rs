//! Nodes rebalance long-lived client connections towards nodes that can serve them well.

use std::{
    io::{Read, Write},
    net::{SocketAddr, TcpStream},
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use mizuya_node::security::init_secrets;
use mizuya_settings::{ClientLimits, Settings, Tls, TrafficDistribution};
use mizuya_testkit::{Client, Cluster, TIMEOUT, root::Split, wait_within, workload::fill};
use rustls::{ClientConnection, StreamOwned, pki_types::ServerName};

use crate::embedded::{Embedded, single};

/// A pool that keeps its connections, and opens new ones to any node, as through the address of a Kubernetes Service.
struct Pool {
    nodes: Vec<SocketAddr>,
    connections: Vec<(usize, Client)>,
    opened: usize,
}

impl Pool {
    fn of(nodes: Vec<SocketAddr>, size: usize) -> Self {
        let mut pool = Self { nodes, connections: Vec::new(), opened: 0 };
        (0..size).for_each(|_| pool.open());
        pool
    }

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
    let mut pool = Pool::of(vec![address(1), address(2)], 30);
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

/// Three nodes in the zones a, b and c, behind an address that prefers the client's zone. A fourth would be in a.
fn zoned_cluster() -> Cluster {
    let clients = ClientLimits { traffic_distribution: Some(TrafficDistribution::SameZone), ..ClientLimits::default() };
    let with_preference = move |settings| Settings { clients: clients.clone(), ..settings };
    Cluster::new(3).with_zones(&["a", "b", "c"]).with(with_preference).started()
}

#[test]
fn with_a_preference_for_the_zone_connections_are_balanced_within_each_zone() {
    let mut cluster = zoned_cluster();
    // Zone b has far more than its share of all connections.
    let mut in_a = Pool::of(vec![cluster.client_address(1)], 20);
    let mut in_b = Pool::of(vec![cluster.client_address(2)], 80);
    in_a.nodes.push(cluster.client_address(4));
    cluster.start(4);
    cluster.settled();
    let use_all = || {
        thread::sleep(Duration::from_millis(80));
        in_a.use_all();
        in_b.use_all();
        in_a.count(1)
    };
    wait_within(2 * TIMEOUT, "the new node has its share of zone a", use_all, |count| *count >= 7);

    // Each node counts its connections every 10 s. All nodes are new, so zone b's clients may reconnect at first.
    let mut last_change = (in_b.opened, Instant::now());
    let quiet_time = || {
        thread::sleep(Duration::from_millis(80));
        in_b.use_all();
        if in_b.opened != last_change.0 {
            last_change = (in_b.opened, Instant::now());
        }
        last_change.1.elapsed()
    };
    // Less than the two minutes after which all rebalancing ends.
    let limit = Duration::from_secs(100);
    wait_within(limit, "zone b keeps its connections", quiet_time, |time| *time > Duration::from_secs(12));
}

#[test]
fn with_a_preference_for_the_zone_clients_return_to_their_zone_when_it_has_a_node_again() {
    let mut cluster = zoned_cluster();
    cluster.stop(3);
    // Too few for a node to have more than its share.
    let mut in_c = Pool::of(vec![cluster.client_address(1), cluster.client_address(2)], 6);
    cluster.start(3);
    cluster.settled();
    in_c.nodes = vec![cluster.client_address(3)];
    let use_all = || {
        thread::sleep(Duration::from_millis(80));
        in_c.use_all();
        in_c.connections.iter().filter(|(_, client)| client.socket().peer_addr().ok() != Some(in_c.nodes[0])).count()
    };
    wait_within(2 * TIMEOUT, "no connection leaves zone c", use_all, |elsewhere| *elsewhere == 0);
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
