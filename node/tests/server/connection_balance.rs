//! Clients keep their connections, and the nodes see to it that those lead to where clients are served well.

use std::{
    io::{ErrorKind, Read, Write},
    net::{SocketAddr, TcpStream},
    time::{Duration, Instant},
};

use tokio::time::sleep;

use crate::support::nodes::{Cut, Nodes};

const LIMIT: Duration = Duration::from_mins(2);
const PING: &[u8] = b"PING\r\n";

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
        self.connections.push((node, connect(self.nodes[node])));
    }

    /// Uses each connection once. Those that the node has closed before are replaced, as pools do.
    fn use_all(&mut self) {
        for (node, mut stream) in std::mem::take(&mut self.connections) {
            stream.set_nonblocking(true).unwrap();
            let is_open = stream.peek(&mut [0]).is_err_and(|error| error.kind() == ErrorKind::WouldBlock);
            stream.set_nonblocking(false).unwrap();
            if !is_open {
                self.open();
                continue;
            }
            stream.write_all(PING).unwrap();
            let mut reply = [0; 7];
            stream.read_exact(&mut reply).expect("no command is lost");
            assert_eq!(&reply, b"+PONG\r\n");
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
    let mut pool = Pool { nodes: vec![address(1), address(2)], connections: Vec::new(), opened: 0 };
    (0..30).for_each(|_| pool.open());
    pool.use_all();
    pool.nodes.push(address(3));
    nodes.start(3);
    nodes.whole(3, 3).await;
    let began = Instant::now();
    while pool.count(2) < 5 {
        assert!(began.elapsed() < LIMIT, "the new node has {} of 30 connections", pool.count(2));
        pool.use_all();
        sleep(Duration::from_millis(100)).await;
    }
    println!("after {:?} the nodes have {}, {} and {}", began.elapsed(), pool.count(0), pool.count(1), pool.count(2));
}
