//! Clients that speak RESP to real sessions.

use mizuya_settings::Isolation;
use rand::{SeedableRng, rngs::StdRng};

use crate::{
    cluster::Cluster,
    histories::{check_with, play_suite},
    spec::{ClusterSpec, FaultModel, Variation},
};

const WINDOW: usize = 1 << 20;

/// Random histories of the fault models that lose no acknowledged write, at each level of isolation.
#[test]
fn no_history_breaks_a_promise_of_a_session() {
    play_suite(300, |seed| {
        let (model, mut spec) = FaultModel::draw(&mut StdRng::seed_from_u64(seed));
        spec.vary(seed, model);
        // The near cache serves stale values, and the pipelines of the other clients flush all keys.
        let disturbs = matches!(spec.variation, Variation::NearCache | Variation::Pipelines | Variation::LargeValues);
        if matches!(model, FaultModel::PlannedOnly | FaultModel::Linearizable) && !spec.evicts() && !disturbs {
            check_with(seed, |cluster| {
                cluster.isolation =
                    [Isolation::Auto, Isolation::Transactions, Isolation::Strict][(seed / 3 % 3) as usize];
                cluster.use_resp_clients();
            });
        }
    });
}

impl Cluster {
    /// Returns what the client can read after this many milliseconds, and whether the stream ends there.
    fn read_after(&mut self, socket: u64, millis: u64) -> (String, bool) {
        self.run_for(millis);
        let kernel = &mut self.sockets.get(socket).kernel;
        (String::from_utf8_lossy(&kernel.to_client.split()).into_owned(), kernel.is_closed_by_node)
    }

    /// Sends inline commands on a new connection, and returns the replies.
    fn converse(&mut self, host: usize, commands: &str) -> String {
        let socket = self.open_socket(host, WINDOW);
        self.send_bytes(socket, commands.as_bytes());
        let (replies, _) = self.read_after(socket, 500);
        self.close_socket(socket);
        replies
    }
}

/// Rule L3, closed connections.
#[test]
fn a_closing_node_answers_one_more_burst_together_with_the_end_of_the_stream() {
    let mut cluster = Cluster::healthy(ClusterSpec::THREE_NODES, 1);
    let [busy, pinging, silent, in_transaction] = [(); 4].map(|()| cluster.open_socket(0, WINDOW));
    cluster.run_for(50);
    cluster.drain_sockets(0);
    cluster.run_for(200);
    cluster.send_bytes(busy, b"ECHO a\r\n");
    cluster.send_bytes(pinging, b"PING\r\n");
    cluster.send_bytes(in_transaction, b"MULTI\r\nINCR n\r\n");
    assert_eq!(cluster.read_after(busy, 20), (String::new(), false));
    cluster.send_bytes(busy, b"ECHO b\r\n");
    assert_eq!(cluster.read_after(busy, 40), ("$1\r\na\r\n$1\r\nb\r\n".into(), true));
    cluster.send_bytes(busy, b"INCR n\r\n");
    assert_eq!(cluster.read_after(pinging, 0), (String::new(), true));
    assert_eq!(cluster.read_after(in_transaction, 100), ("+OK\r\n+QUEUED\r\n".into(), false));
    cluster.send_bytes(in_transaction, b"EXEC\r\n");
    assert_eq!(cluster.read_after(in_transaction, 150), ("*1\r\n:1\r\n".into(), true));
    assert_eq!(cluster.read_after(silent, 0), (String::new(), false));
    assert_eq!(cluster.read_after(silent, 120), (String::new(), true));
    assert_eq!(cluster.converse(1, "GET n\r\n"), "$1\r\n1\r\n");
}

/// Rule L3, closed connections.
#[test]
fn a_command_that_arrived_while_a_closing_node_stood_still_is_answered() {
    let mut cluster = Cluster::healthy(ClusterSpec::THREE_NODES, 2);
    let socket = cluster.open_socket(0, WINDOW);
    cluster.run_for(50);
    cluster.drain_sockets(0);
    cluster.run_for(500);
    cluster.pause(0, 200);
    cluster.run_for(50);
    cluster.send_bytes(socket, b"ECHO a\r\n");
    assert_eq!(cluster.read_after(socket, 400), ("$1\r\na\r\n".into(), true));
}

/// Rule C9, closed sockets. Each script blocks the commands behind it, and the first reply makes the socket fail.
#[test]
fn the_pipeline_of_a_client_that_has_left_is_executed() {
    let mut cluster = Cluster::healthy(ClusterSpec::THREE_NODES, 3);
    let socket = cluster.open_socket(0, WINDOW);
    let script = "EVAL \"for _, key in ipairs(KEYS) do redis.call('INCR', key) end\" 4 a b c d\r\n";
    cluster.send_bytes(socket, format!("PING\r\n{}", script.repeat(100)).as_bytes());
    cluster.close_socket(socket);
    cluster.run_for(10_000);
    assert_eq!(cluster.converse(1, "MGET a d\r\n"), "*2\r\n$3\r\n100\r\n$3\r\n100\r\n");
}

/// Rule L2, shutdown.
#[test]
fn a_client_that_stops_reading_its_last_replies_is_disconnected() {
    let mut cluster = Cluster::healthy(ClusterSpec::THREE_NODES, 4);
    let socket = cluster.open_socket(0, 4);
    cluster.send_bytes(socket, b"ECHO a-long-reply\r\nQUIT\r\n");
    assert_eq!(cluster.read_after(socket, 29_000), ("$12\r".into(), false));
    cluster.run_for(29_000);
    assert!(!cluster.sockets.get(socket).kernel.is_closed_by_node);
    assert_eq!(cluster.read_after(socket, 2000), ("\na-l".into(), true));
}
