//! The guarantees of a client's connection: order, isolation, outcomes and closing.

use bytes::{Bytes, BytesMut};
use mizuya_cluster::{
    LocalScript, RoutedCommand,
    effects::Effects,
    protocol::origin::{RequestId, RequestOptions},
};
use mizuya_session::MAX_IN_FLIGHT;
use mizuya_settings::{Isolation, ReadFrom};
use mizuya_store::{
    commands::{MAX_KEYS_AT_ONCE, command_table::CommandId},
    partition::partition_of,
    resp::Reply,
};
use rand::{RngExt, SeedableRng, rngs::StdRng, seq::IndexedRandom};

use super::isolation::with_keys;
use crate::{
    cluster::Cluster,
    histories::{check_with, play_suite},
    spec::{ClusterSpec, FaultModel, Variation},
    workload::resp::{encode, take_reply},
};

const WINDOW: usize = 1 << 20;

/// Random histories of the fault models that lose no acknowledged write, at each level of isolation.
#[test]
fn no_history_breaks_a_promise_of_a_session() {
    /// About one seed in five is suitable, so few windows of this size have none.
    const CANDIDATES: u64 = 31;
    let is_suitable = |seed: &u64| {
        let (model, mut spec) = FaultModel::draw(&mut StdRng::seed_from_u64(*seed));
        spec.vary(*seed, model);
        // The near cache serves stale values, and the pipelines of the other clients flush all keys.
        let disturbs = matches!(spec.variation, Variation::NearCache | Variation::Pipelines | Variation::LargeValues);
        matches!(model, FaultModel::PlannedOnly | FaultModel::Linearizable) && !spec.evicts() && !disturbs
    };
    play_suite(100, |number| {
        let Some(seed) = (number * CANDIDATES..(number + 1) * CANDIDATES).find(is_suitable) else { return };
        check_with(seed, |cluster| {
            cluster.isolation = [Isolation::Auto, Isolation::Transactions, Isolation::Strict][(number % 3) as usize];
            cluster.use_rough_clients();
        });
    });
}

/// The same commands get the same bytes on the fast ways and on the general one. `CLIENT NO-TOUCH` turns the fast reads
/// off, and a script that the node hasn't seen needs a task.
#[test]
fn no_history_shows_whether_a_command_took_a_fast_way() {
    play_suite(30, |seed| {
        let rng = &mut StdRng::seed_from_u64(seed);
        let members = rng.random_range(1..=3);
        let read_from = if rng.random_bool(0.5) { ReadFrom::Nearest } else { ReadFrom::Primary };
        let spec = ClusterSpec { members, factor: members.min(2) as u32, read_from, ..ClusterSpec::THREE_NODES };
        let mut cluster = Cluster::healthy(spec, seed);
        let protocol = if rng.random_bool(0.5) { "2" } else { "3" };
        let commands: Vec<_> = (0..200).map(|_| random_command(rng)).collect();
        let [fast, general] = ["OFF", "ON"].map(|no_touch| {
            let socket = cluster.open_socket(0, WINDOW);
            for setup in [&["HELLO", protocol][..], &["CLIENT", "NO-TOUCH", no_touch], &["FLUSHALL"]] {
                cluster.exchange(socket, setup);
            }
            let exchange = |(number, command): (usize, &Vec<String>)| {
                let mut command = command.clone();
                if command[0] == "EVAL" && no_touch == "ON" {
                    command[1] = format!("{} -- {number}", command[1]);
                }
                cluster.exchange(socket, &command)
            };
            commands.iter().enumerate().map(exchange).collect::<Vec<_>>()
        });
        for (command, (fast, general)) in commands.iter().zip(fast.iter().zip(general)) {
            assert_eq!(*fast, general, "{command:?}");
        }
    });
}

/// Otherwise the suite above would compare the general way with itself.
#[test]
fn a_script_that_has_stayed_in_its_partition_needs_no_task() {
    let mut cluster = Cluster::healthy(ClusterSpec { members: 1, factor: 1, ..ClusterSpec::THREE_NODES }, 7);
    let try_fast_way = |cluster: &Cluster| {
        let args: [&[u8]; 4] = [b"EVAL", b"return(7)", b"1", b"key"];
        let partition = partition_of(args[3], cluster.spec.partitions);
        let routed = RoutedCommand::new(CommandId::Eval.row(), partition, RequestOptions::default(), &args);
        let requests = cluster.nodes.node(0).unwrap().requests();
        let id = RequestId { connection: 0, request: 0, part: 0 };
        let batch = &mut requests.begin_batch(cluster.clock(0), 0);
        requests.try_local_script(batch, id, routed, None, &mut Effects::default())
    };
    assert_eq!(try_fast_way(&cluster), LocalScript::NeedsTask);
    cluster.ask(0, "EVAL return(7) 1 key");
    assert_eq!(try_fast_way(&cluster), LocalScript::Answered(Reply::Integer(7)));
}

fn random_command(rng: &mut StdRng) -> Vec<String> {
    const SCRIPT: &str = "return {redis.pcall('APPEND', KEYS[1], ARGV[1]), redis.pcall('GET', KEYS[1])}";
    let mut key = || *["a", "b", "c", "d", "{a}1", "{a}2"].choose(rng).unwrap();
    let keys = [key(), key(), key(), key()];
    let value = &"v".repeat(*[0, 3, 20_000].choose(rng).unwrap());
    let command = match rng.random_range(0..40) {
        0..10 => vec!["GET", keys[0]],
        10..20 => [&["MGET"], &keys[rng.random_range(0..4)..]].concat(),
        20 => [&["MGET"], &keys[..], &["-"; MAX_KEYS_AT_ONCE], &keys[..]].concat(),
        21..28 => vec!["SET", keys[0], value],
        28..30 => vec!["HSET", keys[0], "field", value],
        30..33 => vec!["DEL", keys[0]],
        33..35 => vec!["SELECT", *["0", "0", "1"].choose(rng).unwrap()],
        _ => vec!["EVAL", SCRIPT, "1", keys[0], "more"],
    };
    command.into_iter().map(str::to_owned).collect()
}

impl Cluster {
    /// Returns what the client can read after this many milliseconds, and whether the stream ends there.
    fn read_after(&mut self, socket: u64, millis: u64) -> (String, bool) {
        self.run_for(millis);
        (
            String::from_utf8_lossy(&self.read_bytes(socket)).into_owned(),
            self.sockets.get(socket).kernel.is_closed_by_node,
        )
    }

    /// Sends a command, and returns the bytes of its reply.
    fn exchange(&mut self, socket: u64, command: &[impl AsRef<[u8]>]) -> Bytes {
        let mut bytes = BytesMut::new();
        encode(command, &mut bytes);
        self.send_bytes(socket, &bytes);
        self.wait_until("a reply", |c| take_reply(&mut c.sockets.get(socket).kernel.to_client.clone()).is_some());
        self.read_bytes(socket).freeze()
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
    assert_eq!(cluster.ask(1, "GET n"), Reply::text("1"));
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
    assert_eq!(cluster.ask(1, "MGET a d"), Reply::Array(vec![Reply::text("100"); 2]));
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

#[test]
fn a_transaction_may_have_keys_of_all_members_and_more_commands_than_run_at_once() {
    let mut cluster = Cluster::healthy(ClusterSpec::THREE_NODES, 5);
    let keys = 3 * MAX_IN_FLIGHT;
    let sets: Vec<_> = (0..keys).map(|key| format!("SET key-{key} {key}")).collect();
    assert_eq!(cluster.ask(0, &format!("MULTI {}", sets.join(" ; "))), Reply::Array(vec![Reply::OK; keys]));
    // As Django stores many values.
    let reply = cluster.ask(0, "MULTI MSET a 1 b 2 c 3 ; EXPIRE a 60 ; EXPIRE b 60 ; MGET c b key-7");
    let values = Reply::Array(["3", "2", "7"].map(Reply::text).to_vec());
    assert_eq!(reply, Reply::Array(vec![Reply::OK, Reply::Integer(1), Reply::Integer(1), values]));
}

/// Otherwise they fill the tables and streams that other clients need too.
#[test]
fn many_deep_pipelines_take_turns() {
    let spec = ClusterSpec { max_bytes: 4 << 30, ..ClusterSpec::THREE_NODES };
    let (mut cluster, [_, key, _]) = with_keys(Cluster::seeded(spec, 6));
    cluster.world.network.extra_delay[1][0] += 30;
    for _ in 0..32 {
        let socket = cluster.open_socket(0, usize::MAX);
        cluster.send_bytes(socket, format!("INCR {key}\n").repeat(MAX_IN_FLIGHT).as_bytes());
    }
    cluster.run_for(20);
    let in_flight = cluster.nodes.node(0).unwrap().reports().backlog().requests;
    assert!((16 * MAX_IN_FLIGHT..18 * MAX_IN_FLIGHT).contains(&in_flight), "{in_flight}");
    cluster.run_for(2000);
    assert_eq!(cluster.ask(0, &format!("DECRBY {key} {}", 32 * MAX_IN_FLIGHT)), Reply::Integer(0));
}

/// Rule F2, order of commands.
#[test]
fn a_full_log_delays_no_write_behind_later_ones_of_a_peer() {
    let spec = ClusterSpec { max_bytes: 64 << 20, ..ClusterSpec::THREE_NODES };
    let (mut cluster, [key, ..]) = with_keys(Cluster::seeded(spec, 6));
    cluster.world.network.extra_delay[0][1] += 80;
    cluster.world.network.extra_delay[0][2] += 80;
    let writes = [
        (0, format!("SETRANGE {{{key}}} 3000000 x")),
        (0, format!("RPUSH {key} own")),
        (1, format!("RPUSH {key} peer")),
    ];
    for (host, write) in writes {
        let socket = cluster.open_socket(host, usize::MAX);
        cluster.send_bytes(socket, format!("{write}\n").as_bytes());
        cluster.run_for(20);
    }
    let backlog = cluster.nodes.node(0).unwrap().reports().backlog();
    assert_eq!((backlog.requests, backlog.changes), (3, 1));
    cluster.run_for(1000);
    assert_eq!(cluster.ask(0, &format!("LINDEX {key} 0")), Reply::text("own"));
}

/// Rule M1, long replies. The list waits behind a long value while one of its parts is lost.
#[test]
fn no_member_keeps_its_part_of_a_list_that_has_failed() {
    let spec = ClusterSpec { total_reply_credit: 8, ..ClusterSpec::THREE_NODES };
    let (mut cluster, [own, lost, kept]) = with_keys(Cluster::seeded(spec, 6));
    cluster.pipeline(0, &format!("SETRANGE {own} 500000 x\nMSET {lost} a-long-value {kept} a-long-value"));
    let socket = cluster.open_socket(0, 10_000);
    cluster.send_bytes(socket, format!("GET {own}\nMGET {lost} {kept}\nSET {lost} new\n").as_bytes());
    cluster.run_for(200);
    cluster.break_stream(0, 1);
    let read: String = (0..100).map(|_| cluster.read_after(socket, 10).0).collect();
    assert!(read.contains("x\r\n-") && read.ends_with("+OK\r\n"), "{:?}", &read[read.len() - 100..]);
    assert_eq!(cluster.check_at_rest().map(|violation| violation.text), None);
}

/// Rule M1, long replies. Without a quorum, nobody declares the paused holder of the replies down.
#[test]
fn long_replies_fail_together_when_their_holder_stays_silent() {
    let spec = ClusterSpec { total_reply_credit: 8, ..ClusterSpec::THREE_NODES };
    let (mut cluster, [own, held, _]) = with_keys(Cluster::seeded(spec, 6));
    cluster.pipeline(0, &format!("SETRANGE {own} 500000 x\nSET {held} a-long-value"));
    let socket = cluster.open_socket(0, 10_000);
    cluster.send_bytes(socket, format!("GET {own}\nGET {held}\nGET {held}\n").as_bytes());
    cluster.run_for(200);
    cluster.pause(1, 20_000);
    cluster.pause(2, 20_000);
    let read: String = (0..800).map(|_| cluster.read_after(socket, 10).0).collect();
    assert_eq!(read.matches("-UNAVAILABLE").count(), 2, "{:?}", &read[read.len() - 100..]);
}
