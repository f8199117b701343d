//! Regression tests for ordinary client behaviour that once hung, was refused or failed silently.

use std::{
    collections::BTreeSet,
    time::{Duration, Instant},
};

use bytes::Bytes;
use futures::future::join_all;
use mizuya_store::resp::Reply;
use mizuya_wire::settings::{Mode, Settings};
use rand::{RngExt, SeedableRng, rngs::StdRng};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    time::{sleep, timeout},
};

use crate::support::{
    LIMIT, Place,
    client_port::{Port, frame, resp2},
    http,
    process::Process,
};

const LONG_VALUE: usize = 50_000;

/// JavaScript has only floating-point numbers.
#[tokio::test]
async fn a_scan_whose_client_counts_in_floating_point_finds_every_key() {
    let port = Port::single().await;
    let mut client = port.client().await;
    for key in 0..5000 {
        client.ask(&format!("SET {key} x")).await;
    }
    let mut keys = BTreeSet::new();
    let mut cursor = 0_f64;
    loop {
        let reply = client.ask(&format!("SCAN {cursor} COUNT 10")).await;
        let Ok(Reply::Array(mut items)) = Reply::from_resp3(&Bytes::from(reply)) else { panic!("a page") };
        let (Some(Reply::Array(page)), Some(Reply::Bulk(next))) = (items.pop(), items.pop()) else { panic!("a page") };
        keys.extend(page.into_iter().map(|key| if let Reply::Bulk(key) = key { key } else { panic!("a key") }));
        cursor = std::str::from_utf8(&next).unwrap().parse().unwrap();
        if cursor == 0.0 {
            break;
        }
    }
    assert_eq!(keys.len(), 5000);
}

/// The replies to one read are written together, but a blocked command must not delay earlier ones (dragonfly#6738).
#[tokio::test]
async fn a_reply_is_sent_while_a_later_command_of_its_pipeline_waits() {
    let port = Port::single().await;
    let mut filler = port.client().await;
    filler.ask("FETCH key LEASE 60000").await;
    let mut client = port.client().await;
    client.stream.write_all(b"SET before 1\r\nFETCH key WAIT 10000\r\n").await.unwrap();
    assert_eq!(client.take(5).await, b"+OK\r\n");
    // Had the first reply waited for the second, the `FETCH` would have ended without this value.
    filler.ask("SET key filled").await;
    client.stream.write_all(b"QUIT\r\n").await.unwrap();
    assert!(String::from_utf8_lossy(&client.rest().await).contains("filled"));
}

/// A container whose processes may open 400 files, and begin with 64.
#[tokio::test]
async fn more_clients_than_open_files_are_refused_and_the_node_stays_healthy() {
    const FILES: usize = 400;
    let place = Place::new();
    let address = place.address(1, 3320);
    let health = place.address(1, 8080);
    let _node = Process::with_open_files(address, health, FILES);
    let began = Instant::now();
    while TcpStream::connect(health).await.is_err() || http(health, "/readyz").await.0 != 200 {
        assert!(began.elapsed() < LIMIT);
        sleep(Duration::from_millis(50)).await;
    }
    let mut served = Vec::new();
    let mut refused = 0;
    for _ in 0..FILES + 50 {
        let mut client = TcpStream::connect(address).await.unwrap();
        client.write_all(b"PING\r\n").await.unwrap();
        let mut first = [0];
        timeout(LIMIT, client.read_exact(&mut first)).await.expect("an answer in time").unwrap();
        match &first {
            b"+" => served.push(client),
            b"-" => refused += 1,
            other => panic!("{other:?}"),
        }
    }
    assert_eq!((served.len(), refused), (FILES * 3 / 4, FILES / 4 + 50));
    assert_eq!(http(health, "/healthz").await.0, 200);
}

#[tokio::test]
async fn requests_to_the_http_port_that_never_end_keep_no_health_check_out() {
    let place = Place::new();
    let member = place.start(place.settings(1, 1)).await;
    let address = place.address(1, 8080);
    let mut long = TcpStream::connect(address).await.unwrap();
    let _ = long.write_all(&[b"GET / HTTP/1.1\r\nx: ", &vec![b'x'; 64 << 10][..]].concat()).await;
    let mut answer = Vec::new();
    let _ = timeout(LIMIT, long.read_to_end(&mut answer)).await.expect("long headers are refused");
    let mut open = Vec::new();
    for _ in 0..300 {
        let mut stream = TcpStream::connect(address).await.unwrap();
        stream.write_all(b"GET / HTTP/1.1\r\nx: ").await.unwrap();
        open.push(stream);
    }
    assert_eq!(http(address, "/healthz").await.0, 200);
    let _ = timeout(LIMIT, open[0].read(&mut [0])).await.expect("the oldest connection ends");
    drop(member);
}

/// redis-py, go-redis, Jedis and phpredis send the whole pipeline before they read.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_may_send_a_long_pipeline_before_it_reads() {
    const COMMANDS: usize = 150_000;
    let port = Port::single().await;
    let mut client = port.client().await;
    let key = "k".repeat(40);
    let value = "v".repeat(1000);
    client.ask(&format!("SET {key} {value}")).await;
    let get = frame(&["GET".into(), key.into()]);
    timeout(LIMIT, client.stream.write_all(&get.repeat(COMMANDS))).await.expect("the node takes all commands").unwrap();
    let reply = format!("$1000\r\n{value}\r\n");
    for _ in 0..COMMANDS {
        assert!(client.take(reply.len()).await == reply.as_bytes());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_that_read_nothing_do_not_stop_others() {
    const COMMANDS: usize = 100_000;
    let port = Port::single().await;
    let mut client = port.client().await;
    client.ask_words(&["SET".into(), "long".into(), vec![b'x'; 1 << 20].into()]).await;
    let mut silent = Vec::new();
    for _ in 0..2 {
        let mut other = port.client().await;
        other.stream.write_all(&frame(&["GET".into(), "long".into()]).repeat(20)).await.unwrap();
        silent.push(other);
    }
    client.until("CLIENT LIST", |list| list.matches(" omem=0 ").count() == 1).await;
    let sets: Vec<u8> =
        (0..COMMANDS).flat_map(|key| frame(&["SET".into(), key.to_string().into(), "x".into()])).collect();
    timeout(LIMIT, client.stream.write_all(&sets)).await.expect("the node takes all commands").unwrap();
    assert!(client.take(COMMANDS * "+OK\r\n".len()).await == b"+OK\r\n".repeat(COMMANDS));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_that_stop_in_a_long_value_do_not_stop_others() {
    const LONG: usize = 8 << 20;
    let port = Port::single().await;
    let mut stopped = Vec::new();
    for _ in 0..2 {
        let mut other = port.client().await;
        let begin = format!("*3\r\n$3\r\nSET\r\n$1\r\na\r\n${LONG}\r\n");
        other.stream.write_all(begin.as_bytes()).await.unwrap();
        let _ = timeout(Duration::from_secs(1), other.stream.write_all(&vec![b'x'; LONG / 2])).await;
        stopped.push(other);
    }
    let mut client = port.client().await;
    let began = Instant::now();
    assert_eq!(client.ask_words(&["SET".into(), "b".into(), vec![b'x'; 100_000].into()]).await, b"+OK\r\n");
    assert!(began.elapsed() < Duration::from_secs(5), "{:?}", began.elapsed());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn transactions_and_lists_are_limited_in_bytes_alone() {
    const COMMANDS: usize = 100_000;
    const KEYS: usize = 1_100_000;
    let port = Port::single().await;
    let mut client = port.client().await;
    let incr = frame(&["INCR".into(), "k".into()]);
    let transaction = [b"MULTI\r\n", &incr.repeat(COMMANDS)[..], b"EXEC\r\n"].concat();
    timeout(LIMIT, client.stream.write_all(&transaction)).await.expect("the node takes all commands").unwrap();
    let numbers = (1..=COMMANDS).map(|number| format!(":{number}\r\n")).collect::<Vec<_>>().concat();
    let replies = format!("+OK\r\n{}*{COMMANDS}\r\n{numbers}", "+QUEUED\r\n".repeat(COMMANDS));
    assert!(client.take(replies.len()).await == replies.as_bytes());
    let keys = std::iter::repeat_n(Bytes::from_static(b"k"), KEYS);
    let mget: Vec<Bytes> = std::iter::once(Bytes::from_static(b"MGET")).chain(keys).collect();
    client.stream.write_all(&frame(&mget)).await.unwrap();
    let list = format!("*{KEYS}\r\n{}", format!("$6\r\n{COMMANDS}\r\n").repeat(KEYS));
    assert!(client.take(list.len()).await == list.as_bytes());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_that_sends_on_after_quit_gets_its_replies() {
    const LONG: usize = 1 << 20;
    let port = Port::single().await;
    let mut client = port.client().await;
    client.ask_words(&["SET".into(), "long".into(), vec![b'x'; LONG].into()]).await;
    let gets = frame(&["GET".into(), "long".into()]).repeat(7);
    let sent = [&gets[..], b"QUIT\r\n", &b"PING\r\n".repeat(5 << 20)].concat();
    timeout(LIMIT, client.stream.write_all(&sent)).await.expect("the node drops what follows").unwrap();
    let reply = [format!("${LONG}\r\n").as_bytes(), &vec![b'x'; LONG], b"\r\n"].concat();
    assert!(client.rest().await == [reply.repeat(7), b"+OK\r\n".to_vec()].concat());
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
    (frame(&command), resp2(&reply).into_bytes())
}

/// Alternates between sending and reading random amounts, never both at once.
async fn random_client(port: &Port, seed: u64) {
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
    let mut client = port.client().await;
    let mut sent = 0;
    let mut read = 0;
    while read < replies.len() {
        let more = random.random_range(0..=requests.len() - sent);
        client.stream.write_all(&requests[sent..sent + more]).await.unwrap();
        sent += more;
        // The reply bytes owed for the commands sent so far.
        let owed = ends.iter().take_while(|(request, _)| *request <= sent).last().map_or(0, |(_, reply)| *reply);
        let more = random.random_range(0..=owed - read);
        assert!(client.take(more).await == replies[read..read + more], "client {seed}");
        read += more;
    }
}

/// Clients of these nodes, which share their keys.
async fn random_clients(ports: &[Port], first_seed: u64) {
    ports[0].client().await.ask_words(&["SET".into(), "long".into(), vec![b'v'; LONG_VALUE].into()]).await;
    let clients = ports.iter().cycle().take(12).zip(first_seed..).map(|(port, seed)| random_client(port, seed));
    timeout(Duration::from_mins(2), join_all(clients)).await.expect("all clients finish");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_that_send_and_read_in_any_order_always_finish() {
    for (round, memory) in [1, 8, 64].into_iter().enumerate() {
        let settings = Settings { mode: Mode::Single, max_memory: Some(memory << 20), ..Settings::default() };
        random_clients(&[Port::with(settings).await], 100 * round as u64).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_of_a_cluster_that_send_and_read_in_any_order_always_finish() {
    for (round, memory) in [8, 64].into_iter().enumerate() {
        let place = Place::new();
        let members = place.cluster_with(3, |settings| Settings { max_memory: Some(memory << 20), ..settings }).await;
        let mut ports = Vec::new();
        for member in &members {
            ports.push(Port::of(member.server()).await);
        }
        random_clients(&ports, 1000 + 100 * round as u64).await;
    }
}
