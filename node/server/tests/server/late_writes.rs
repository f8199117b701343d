//! Clients give a write up, repeat it through another node, and delete its key (rule C10, late writes).

use std::{
    io::{BufRead, BufReader},
    net::Shutdown,
    process::Command,
    sync::atomic::{AtomicBool, Ordering},
    thread,
    time::Duration,
};

use mizuya_settings::{Environment, Mode, Settings};
use mizuya_testkit::{Client, Cluster, Process, node_program, parse, wait_until};
use mizuya_wire::admin::MemberState;
use socket2::SockRef;

/// The forms of a write, for the key `#`. The last reply of each tells whether it was executed.
const WRITES: [&str; 5] = [
    "SET # old",
    "MSET # old other:# old",
    "MULTI\nSET # old\nEXEC",
    "EVAL \"return redis.call('SET', KEYS[1], 'old')\" 1 #",
    "GET other:#\nWAIT 0 0\nMSETNX # old third:# old",
];
const CLIENTS: usize = 40;
/// In kilobytes.
const MORE_THAN_A_SOCKET: usize = 400;
/// Longer than a client's timeout, and shorter than a lease of `wan`.
const SHORT_PAUSE: Duration = Duration::from_millis(600);

fn write_of(client: usize) -> String {
    WRITES[client % WRITES.len()].replace('#', &format!("session:{client}"))
}

/// Pauses node 1 and sends it a write from each client. Half of them are still in the accept queue.
fn send_to_paused_node(cluster: &Cluster) -> Vec<Client> {
    let mut clients: Vec<_> = (0..CLIENTS / 2).map(|_| cluster.client(1)).collect();
    for client in &mut clients {
        client.expect(&[("PING", "+PONG")]);
    }
    cluster.pause(1);
    clients.extend((CLIENTS / 2..CLIENTS).map(|_| cluster.client(1)));
    for (number, client) in clients.iter_mut().enumerate() {
        client.send_all(&parse(&write_of(number)));
    }
    clients
}

fn last_replies(clients: &mut [Client]) -> Vec<String> {
    let last = |(number, client): (usize, &mut Client)| {
        write_of(number).lines().map(|_| client.receive().text).collect::<Vec<_>>().pop().unwrap()
    };
    clients.iter_mut().enumerate().map(last).collect()
}

fn sessions(cluster: &Cluster) -> usize {
    cluster.client(1).scan_all("SCAN", "MATCH session:*").len()
}

/// Repeats the writes through node 2 while node 1 is down, deletes their keys, and resumes node 1.
fn log_out_elsewhere(cluster: &Cluster) {
    cluster.until_member(2, 1, |summary| summary.state() == MemberState::Down);
    let mut other = cluster.client(2);
    for number in 0..CLIENTS {
        other.ask_until(&format!("SET session:{number} old"), |reply| reply == "+OK\r\n");
        other.expect(&[(&format!("DEL session:{number}"), ":1")]);
    }
    cluster.resume(1);
    cluster.settled();
}

fn until_connections_have_ended(cluster: &Cluster) {
    cluster.client(1).ask_until("INFO node", |info| info.contains("node_connected_clients:1\r"));
}

#[test]
fn deleted_sessions_stay_deleted_if_their_clients_have_closed() {
    let cluster = Cluster::new(3).started();
    drop(send_to_paused_node(&cluster));
    log_out_elsewhere(&cluster);
    until_connections_have_ended(&cluster);
    assert_eq!(sessions(&cluster), 0);
}

#[test]
fn deleted_sessions_stay_deleted_if_a_proxy_hides_the_close() {
    let cluster = Cluster::new(3).started();
    let mut clients = send_to_paused_node(&cluster);
    log_out_elsewhere(&cluster);
    for reply in last_replies(&mut clients) {
        assert!(reply.starts_with("-UNAVAILABLE not executed") || reply.starts_with("-CLUSTERQUORUM"), "{reply}");
    }
    assert_eq!(sessions(&cluster), 0);
    cluster.client(1).ask_until("SET fresh 1", |reply| reply == "+OK\r\n");
}

#[test]
fn after_a_short_pause_only_the_clients_that_still_wait_are_served() {
    let single = |settings| Settings { mode: Mode::Single, peers: Vec::new(), ..settings };
    let patient = |settings| Settings { environment: Environment::Wan, ..settings };
    for cluster in [Cluster::new(1).with(single), Cluster::new(3).with(patient)] {
        let cluster = cluster.started();
        let mut clients = send_to_paused_node(&cluster);
        clients.truncate(CLIENTS * 3 / 4);
        clients.drain(..CLIENTS / 4).for_each(drop);
        thread::sleep(SHORT_PAUSE);
        cluster.resume(1);
        // A quarter of the clients is a multiple of the forms, so each client keeps its form.
        assert!(last_replies(&mut clients).iter().all(|reply| !reply.starts_with('-')));
        drop(clients);
        until_connections_have_ended(&cluster);
        assert_eq!(sessions(&cluster), CLIENTS / 2);
    }
}

/// Returns a pipeline that sets so many keys with this prefix, of 1 KB each.
fn pipeline(prefix: &str, keys: usize) -> String {
    let value = "x".repeat(1000);
    (0..keys).map(|key| format!("SET {prefix}:{key} {value}\r\n")).collect::<Vec<_>>().concat()
}

#[test]
fn a_write_that_waits_behind_a_stalled_command_ends_with_its_client() {
    let cluster = Cluster::new(3).with(|it| Settings { environment: Environment::Wan, ..it }).started();
    let stalled = cluster.key_of(2);
    let clients = [1, MORE_THAN_A_SOCKET].map(|keys| (cluster.client(1), keys));
    cluster.pause(2);
    for (client, keys) in &clients {
        client.write(format!("GET {stalled}\r\nWAIT 0 0\r\n{}", pipeline("session", *keys)).as_bytes());
    }
    thread::sleep(2 * SHORT_PAUSE);
    drop(clients);
    cluster.resume(2);
    until_connections_have_ended(&cluster);
    assert_eq!(sessions(&cluster), 0);
}

#[test]
fn a_close_is_noticed_behind_more_input_than_the_socket_holds() {
    let cluster = Cluster::new(1).with(|it| Settings { mode: Mode::Single, peers: Vec::new(), ..it }).started();
    let mut client = cluster.client(1);
    client.expect(&[("PING", "+PONG")]);
    cluster.pause(1);
    client.write(pipeline("session", MORE_THAN_A_SOCKET).as_bytes());
    drop(client);
    thread::sleep(SHORT_PAUSE);
    cluster.resume(1);
    until_connections_have_ended(&cluster);
    assert_eq!(sessions(&cluster), 0);
}

#[test]
fn right_after_a_pause_a_client_may_send_a_write_and_leave() {
    let cluster = Cluster::new(1).with(|it| Settings { mode: Mode::Single, peers: Vec::new(), ..it }).started();
    cluster.pause(1);
    thread::sleep(SHORT_PAUSE);
    cluster.resume(1);
    cluster.client(1).expect(&[("PING", "+PONG")]);
    // The kernel's times are accurate to 10 ms.
    thread::sleep(Duration::from_millis(50));
    (0..CLIENTS).for_each(|number| cluster.client(1).write(format!("SET session:{number} 1\r\n").as_bytes()));
    let bulk = cluster.client(1);
    bulk.write(pipeline("session:bulk", MORE_THAN_A_SOCKET).as_bytes());
    bulk.socket().shutdown(Shutdown::Write).unwrap();
    assert!(BufReader::new(bulk.socket()).lines().all(|reply| reply.unwrap() == "+OK"));
    until_connections_have_ended(&cluster);
    assert_eq!(sessions(&cluster), CLIENTS + MORE_THAN_A_SOCKET);
}

#[test]
fn a_connection_that_is_never_idle_gets_its_writes_executed_again() {
    let cluster = Cluster::new(3).started();
    let client = cluster.client(1);
    let is_served = AtomicBool::new(false);
    cluster.pause(1);
    thread::scope(|scope| {
        scope.spawn(|| {
            let writes = format!("SET session:1 {}\r\n", "x".repeat(1000)).repeat(100);
            while !is_served.load(Ordering::Relaxed) {
                client.write(writes.as_bytes());
            }
            client.socket().shutdown(Shutdown::Write).unwrap();
        });
        cluster.until_member(2, 1, |summary| summary.state() == MemberState::Down);
        cluster.resume(1);
        let mut replies = BufReader::new(client.socket()).lines().map(Result::unwrap);
        let has_recovered = replies.by_ref().take(1_000_000).any(|reply| reply == "+OK");
        is_served.store(true, Ordering::Relaxed);
        replies.for_each(drop);
        assert!(has_recovered);
    });
}

#[test]
fn during_a_long_script_only_a_client_that_has_waited_loses_its_write() {
    let cluster = Cluster::new(1);
    let settings = Settings { environment: Environment::Wan, ..cluster.single() };
    let node = Process::start_with(Command::new(node_program()).args(["--threads", "1"]), &settings);
    cluster.until_ready(1);
    let [mut busy, hasty, patient, resetting] = [(); 4].map(|()| cluster.client(1));
    SockRef::from(resetting.socket()).set_linger(Some(Duration::ZERO)).unwrap();
    let cpu = node.cpu();
    busy.write(b"EVAL \"while true do end\" 1 key\r\n");
    wait_until("the script runs", || node.cpu(), |now| *now > cpu + Duration::from_millis(20));
    // More than one read takes, so that the first replies are reset before the last write starts.
    hasty.write(format!("{}SET hasty 1\r\n", "SET earlier 1\r\n".repeat(1000)).as_bytes());
    drop(hasty);
    patient.write(b"SET patient 1\r\n");
    resetting.write(b"SET patient 1\r\n");
    thread::sleep(SHORT_PAUSE / 2);
    drop((patient, resetting));
    assert!(busy.receive().text.contains("was aborted"));
    drop(busy);
    until_connections_have_ended(&cluster);
    cluster.client(1).expect(&[("EXISTS hasty", ":1"), ("EXISTS patient", ":0")]);
}
