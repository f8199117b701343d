//! An idle client connection takes less than 2 KiB of heap. This test has a process of its own, because it measures all
//! of the heap.

#![allow(missing_docs, clippy::unwrap_used, clippy::expect_used)]

mod support;

use std::{
    io::{Read, Write},
    net::{SocketAddr, TcpStream},
    thread,
    time::{Duration, Instant},
};

use mizuya_node::security::init_secrets;
use mizuya_wire::settings::{Mode, Settings, Tls};
use peak_alloc::PeakAlloc;
use support::{
    LIMIT, Place,
    client_port::{Port, frame},
};
use tokio::{
    task::{spawn_blocking, yield_now},
    time::sleep,
};

#[global_allocator]
static HEAP: PeakAlloc = PeakAlloc;

const CONNECTIONS: usize = 100;
/// The most heap bytes per connection, including its entries in shared tables.
const MOST: usize = 2 << 10;

const TICKS: Duration = Duration::from_millis(200);

/// Opens the connections. On each, sends all requests in order and reads replies of the given sizes.
async fn connect(address: SocketAddr, requests: Vec<(Vec<u8>, usize)>) -> Vec<TcpStream> {
    let connected = move |_| {
        let stream = TcpStream::connect(address).unwrap();
        stream.set_read_timeout(Some(LIMIT)).unwrap();
        for (request, reply) in &requests {
            // Writes and reads concurrently, because the replies may exceed the socket buffers.
            thread::scope(|scope| {
                let mut writer = &stream;
                scope.spawn(move || writer.write_all(request).unwrap());
                (&stream).read_exact(&mut vec![0; *reply]).unwrap();
            });
        }
        stream
    };
    spawn_blocking(move || (0..CONNECTIONS).map(connected).collect()).await.unwrap()
}

async fn until(what: &str, holds: impl Fn() -> bool) {
    let began = Instant::now();
    while !holds() {
        assert!(began.elapsed() < LIMIT, "not: {what}");
        yield_now().await;
    }
}

fn command(args: &[&[u8]]) -> Vec<u8> {
    frame(&args.iter().map(|word| word.to_vec().into()).collect::<Vec<_>>())
}

/// Checks that connections use little memory after these requests were answered: less than `most` bytes each, beside
/// the `earlier` connections that stay open.
///
/// Shared memory, such as the buffers between two nodes, grows with the largest burst so far, and a busy machine has
/// larger bursts. So the check repeats until no shared memory has grown meanwhile.
async fn check(port: &Port, (earlier, most): (u64, usize), what: &str, requests: Vec<(Vec<u8>, usize)>) {
    let connection_count = || port.engine().replies().connection_count();
    let began = Instant::now();
    loop {
        until("the earlier ones are closed", || connection_count() == earlier).await;
        // The connections' tasks end a little later, and the node frees discarded entries in its next ticks.
        sleep(TICKS).await;
        let before = HEAP.current_usage();
        let streams = connect(port.address, requests.clone()).await;
        until("all are connected", || connection_count() == earlier + CONNECTIONS as u64).await;
        sleep(TICKS).await;
        let each = HEAP.current_usage().saturating_sub(before) / CONNECTIONS;
        println!("a connection that has asked for {what} takes {each} bytes");
        drop(streams);
        if each < most {
            return;
        }
        assert!(began.elapsed() < LIMIT, "they take more each time");
    }
}

/// Measures connections to a TLS port before their handshake is complete.
async fn handshakes_take_little() {
    let dir = tempfile::tempdir().unwrap();
    init_secrets::init(dir.path(), &["127.0.0.1".to_owned()]).unwrap();
    let tls = Tls { dir: Some(dir.path().to_string_lossy().into_owned()), ..Tls::default() };
    let port =
        Port::with(Settings { mode: Mode::Single, max_memory: Some(64 << 20), tls, ..Settings::default() }).await;
    let before = HEAP.current_usage();
    let streams = connect(port.address, vec![(vec![0x16, 3, 1, 2, 0, 1], 0)]).await;
    sleep(TICKS).await;
    let each = HEAP.current_usage().saturating_sub(before) / CONNECTIONS;
    println!("a connection that begins a TLS handshake takes {each} bytes");
    drop(streams);
    assert!(each < 8 * MOST);
}

#[tokio::test]
async fn an_idle_connection_takes_less_than_2_kib() {
    let bulk = |length: usize| format!("${length}\r\n\r\n").len() + length;
    let get = command(&[b"GET", b"key"]);
    let much = vec![
        (command(&[b"PING"]), "+PONG\r\n".len()),
        (command(&[b"SET", b"key", &[b'v'; 100]]), "+OK\r\n".len()),
        (get.clone(), bulk(100)),
        (get.repeat(500), bulk(100) * 500),
        (command(&[b"SET", b"long", &[b'v'; 200_000]]), "+OK\r\n".len()),
        (command(&[b"GET", b"long"]).repeat(9), bulk(200_000) * 9),
    ];
    let port = Port::single().await;
    check(&port, (0, MOST), "nothing", Vec::new()).await;
    check(&port, (0, MOST), "little", much[..3].to_vec()).await;
    let torn = [&much[3..], &[(b"\r\n*3\r\n$3\r\nSET\r\n$9\r\nke".to_vec(), 0)]].concat();
    check(&port, (0, 2 * MOST), "much and begins to ask for more", torn).await;
    check(&port, (0, MOST), "much", much).await;
    drop(port);
    handshakes_take_little().await;

    let place = Place::new();
    let members = place.cluster(2).await;
    let port = Port::of(members[0].server()).await;
    let keys: Vec<u8> = (0..900).flat_map(|key| command(&[b"GET", format!("none:{key}").as_bytes()])).collect();
    // The member already has one connection, which has no socket.
    check(&port, (1, MOST), "what another member has", vec![(keys, "$-1\r\n".len() * 900)]).await;
}
