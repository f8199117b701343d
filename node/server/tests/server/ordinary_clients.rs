//! Regression tests for ordinary client behaviour that once hung, was refused or failed silently.

use std::{
    collections::BTreeSet,
    io::Write,
    net::SocketAddr,
    thread,
    time::{Duration, Instant},
};

use bytes::{Bytes, BytesMut};
use mizuya_settings::Settings;
use mizuya_store::resp::{Protocol, Reply};
use mizuya_testkit::{Client, Cluster, Network, Process, frame, node_after};
use rand::{RngExt, SeedableRng, rngs::StdRng};

use crate::embedded::{Embedded, single};

const LONG_VALUE: usize = 50_000;

/// JavaScript has only floating-point numbers.
#[test]
fn a_scan_whose_client_counts_in_floating_point_finds_every_key() {
    let node = Embedded::single();
    let mut client = node.client();
    for key in 0..5000 {
        client.ask(&format!("SET {key} x"));
    }
    let mut keys = BTreeSet::new();
    let mut cursor = 0_f64;
    loop {
        let mut page = client.ask_strings(&format!("SCAN {cursor} COUNT 10"));
        cursor = page.remove(0).parse().unwrap();
        keys.extend(page);
        if cursor == 0.0 {
            break;
        }
    }
    assert_eq!(keys.len(), 5000);
}

/// The replies to one read are written together, but a blocked command must not delay earlier ones (dragonfly#6738).
#[test]
fn a_reply_is_sent_while_a_later_command_of_its_pipeline_waits() {
    let node = Embedded::single();
    let mut filler = node.client();
    filler.ask("FETCH key LEASE 60000");
    let mut client = node.client();
    client.write(b"SET before 1\r\nFETCH key WAIT 10000\r\n");
    assert_eq!(client.take(5), b"+OK\r\n");
    // Had the first reply waited for the second, the `FETCH` would have ended without this value.
    filler.ask("SET key filled");
    client.write(b"QUIT\r\n");
    assert!(String::from_utf8_lossy(&client.rest()).contains("filled"));
}

/// A container whose processes may open 400 files, and begin with 64.
#[test]
fn more_clients_than_open_files_are_refused_and_the_node_stays_healthy() {
    const FILES: usize = 400;
    let network = Network::default();
    let _node =
        Process::start_with(&mut node_after(&format!("ulimit -Sn 64 && ulimit -Hn {FILES}")), &network.single());
    network.until_ready(1);
    let mut served = Vec::new();
    let mut refused = 0;
    for _ in 0..FILES + 50 {
        let mut client = network.client(1);
        client.write(b"PING\r\n");
        match &client.take(1)[..] {
            b"+" => served.push(client),
            b"-" => refused += 1,
            other => panic!("{other:?}"),
        }
    }
    assert_eq!((served.len(), refused), (FILES * 3 / 4, FILES / 4 + 50));
    assert_eq!(network.http(1, "/healthz").0, 200);
}

#[test]
fn requests_to_the_http_port_that_never_end_keep_no_health_check_out() {
    let cluster = Cluster::new(1).started();
    let address = cluster.http_address(1);
    let mut long = Client::connect(address);
    let _ = long.socket().write_all(&[b"GET / HTTP/1.1\r\nx: ", &vec![b'x'; 64 << 10][..]].concat());
    long.disconnected();
    let mut open = Vec::new();
    for _ in 0..300 {
        let stream = Client::connect(address);
        stream.write(b"GET / HTTP/1.1\r\nx: ");
        open.push(stream);
    }
    assert_eq!(cluster.http(1, "/healthz").0, 200);
    open[0].disconnected();
}

/// redis-py, go-redis, Jedis and phpredis send the whole pipeline before they read.
#[test]
fn a_client_may_send_a_long_pipeline_before_it_reads() {
    const COMMANDS: usize = 150_000;
    let node = Embedded::single();
    let mut client = node.client();
    let key = "k".repeat(40);
    let value = "v".repeat(1000);
    client.ask(&format!("SET {key} {value}"));
    let get = frame(&["GET", &key]);
    client.write(&get.repeat(COMMANDS));
    let reply = format!("$1000\r\n{value}\r\n");
    for _ in 0..COMMANDS {
        assert!(client.take(reply.len()) == reply.as_bytes());
    }
}

#[test]
fn clients_that_read_nothing_do_not_stop_others() {
    const COMMANDS: usize = 100_000;
    let node = Embedded::single();
    let mut client = node.client();
    client.ask_bytes(&["SET", "long", &"x".repeat(1 << 20)]);
    let mut silent = Vec::new();
    for _ in 0..2 {
        let other = node.client();
        other.write(&frame(&["GET", "long"]).repeat(20));
        silent.push(other);
    }
    client.ask_until("CLIENT LIST", |list| list.matches(" omem=0 ").count() == 1);
    let sets: Vec<u8> = (0..COMMANDS).flat_map(|key| frame(&["SET", &key.to_string(), "x"])).collect();
    client.write(&sets);
    assert!(client.take(COMMANDS * "+OK\r\n".len()) == b"+OK\r\n".repeat(COMMANDS));
}

#[test]
fn clients_that_stop_in_a_long_value_do_not_stop_others() {
    const LONG: usize = 8 << 20;
    let node = Embedded::single();
    let mut stopped = Vec::new();
    for _ in 0..2 {
        let other = node.client();
        let begin = format!("*3\r\n$3\r\nSET\r\n$1\r\na\r\n${LONG}\r\n");
        other.write(begin.as_bytes());
        other.socket().set_write_timeout(Some(Duration::from_secs(1))).unwrap();
        let _ = other.socket().write_all(&vec![b'x'; LONG / 2]);
        stopped.push(other);
    }
    let mut client = node.client();
    let began = Instant::now();
    assert_eq!(client.ask_bytes(&["SET", "b", &"x".repeat(100_000)]), b"+OK\r\n");
    assert!(began.elapsed() < Duration::from_secs(5), "{:?}", began.elapsed());
}

#[test]
fn transactions_and_lists_are_limited_in_bytes_alone() {
    const COMMANDS: usize = 100_000;
    const KEYS: usize = 1_100_000;
    let node = Embedded::single();
    let mut client = node.client();
    let incr = frame(&["INCR", "k"]);
    let transaction = [b"MULTI\r\n", &incr.repeat(COMMANDS)[..], b"EXEC\r\n"].concat();
    client.write(&transaction);
    let numbers = (1..=COMMANDS).map(|number| format!(":{number}\r\n")).collect::<Vec<_>>().concat();
    let replies = format!("+OK\r\n{}*{COMMANDS}\r\n{numbers}", "+QUEUED\r\n".repeat(COMMANDS));
    assert!(client.take(replies.len()) == replies.as_bytes());
    let keys = std::iter::repeat_n(Bytes::from_static(b"k"), KEYS);
    let mget: Vec<Bytes> = std::iter::once(Bytes::from_static(b"MGET")).chain(keys).collect();
    client.write(&frame(&mget));
    let list = format!("*{KEYS}\r\n{}", format!("$6\r\n{COMMANDS}\r\n").repeat(KEYS));
    assert!(client.take(list.len()) == list.as_bytes());
}

#[test]
fn a_client_that_sends_on_after_quit_gets_its_replies() {
    const LONG: usize = 1 << 20;
    let node = Embedded::single();
    let mut client = node.client();
    client.ask_bytes(&["SET", "long", &"x".repeat(LONG)]);
    let gets = frame(&["GET", "long"]).repeat(7);
    let sent = [&gets[..], b"QUIT\r\n", &b"PING\r\n".repeat(5 << 20)].concat();
    client.write(&sent);
    let reply = [format!("${LONG}\r\n").as_bytes(), &vec![b'x'; LONG], b"\r\n"].concat();
    assert!(client.rest() == [reply.repeat(7), b"+OK\r\n".to_vec()].concat());
}

/// A command and its reply.
fn random_command(random: &mut StdRng) -> (Vec<u8>, Vec<u8>) {
    let length = 1 << random.random_range(0..18);
    let payload = Bytes::from(vec![b'a' + random.random_range(0..26_u8); length]);
    let long = Bytes::from(vec![b'v'; LONG_VALUE]);
    let (command, reply) = match random.random_range(0..5) {
        0 => (vec!["ECHO".into(), payload.clone()], Reply::Bulk(payload)),
        1 => (vec!["EXISTS".into(), payload.slice(..length.min(60_000))], Reply::Integer(0)),
        2 => (vec!["GET".into(), "long".into()], Reply::Bulk(long)),
        3 => (vec!["SET".into(), "other".into(), payload.slice(..length.min(1000))], Reply::OK),
        _ => (vec!["MGET".into(), "none".into(), "long".into()], Reply::Array(vec![Reply::Nil, Reply::Bulk(long)])),
    };
    let mut encoded = BytesMut::new();
    reply.encode(Protocol::Resp2, &mut encoded);
    (frame(&command), encoded.into())
}

/// Alternates between sending and reading random amounts, never both at once.
fn random_client(mut client: Client, seed: u64) {
    let mut random = StdRng::seed_from_u64(seed);
    let mut requests = Vec::new();
    let mut replies = Vec::new();
    let mut ends = Vec::new();
    for _ in 0..random.random_range(1..400) {
        let (request, reply) = random_command(&mut random);
        requests.extend(request);
        replies.extend(reply);
        ends.push((requests.len(), replies.len()));
    }
    let mut sent = 0;
    let mut read = 0;
    while read < replies.len() {
        let more = random.random_range(0..=requests.len() - sent);
        client.write(&requests[sent..sent + more]);
        sent += more;
        // The reply bytes owed for the commands sent so far.
        let owed = ends.iter().take_while(|(request, _)| *request <= sent).last().map_or(0, |(_, reply)| *reply);
        let more = random.random_range(0..=owed - read);
        assert!(client.take(more) == replies[read..read + more], "client {seed}");
        read += more;
    }
}

/// Clients of these nodes, which share their keys.
fn random_clients(addresses: &[SocketAddr], first_seed: u64) {
    Client::connect(addresses[0]).ask_bytes(&["SET", "long", &"v".repeat(LONG_VALUE)]);
    thread::scope(|scope| {
        for (address, seed) in addresses.iter().cycle().take(12).zip(first_seed..) {
            scope.spawn(move || random_client(Client::connect(address), seed));
        }
    });
}

#[test]
fn clients_that_send_and_read_in_any_order_always_finish() {
    for (round, memory) in [1, 8, 64].into_iter().enumerate() {
        let settings = Settings { max_memory: Some(memory << 20), ..single() };
        let node = Embedded::with(settings);
        random_clients(&[node.address], 100 * round as u64);
    }
}

#[test]
fn clients_of_a_cluster_that_send_and_read_in_any_order_always_finish() {
    for (round, memory) in [8, 64].into_iter().enumerate() {
        let cluster =
            Cluster::new(3).with(move |settings| Settings { max_memory: Some(memory << 20), ..settings }).started();
        random_clients(&[1, 2, 3].map(|member| cluster.client_address(member)), 1000 + 100 * round as u64);
    }
}
