//! An idle client connection takes less than 2 KiB of heap. This test has a process of its own, because it measures all
//! of the heap.

#![allow(missing_docs, clippy::unwrap_used, clippy::expect_used)]

#[allow(dead_code, unreachable_pub)] // the tests in `server` use the rest
#[path = "server/embedded.rs"]
mod embedded;

use std::{
    io::{Read, Write},
    net::{SocketAddr, TcpStream},
    thread,
    time::Duration,
};

use mizuya_node::security::init_secrets;
use mizuya_settings::{Settings, Tls};
use mizuya_testkit::{Network, TIMEOUT, frame, wait_until};
use peak_alloc::PeakAlloc;

use crate::embedded::{Embedded, single};

#[global_allocator]
static HEAP: PeakAlloc = PeakAlloc;

const CONNECTIONS: usize = 100;
/// The most heap bytes per connection, including its entries in shared tables.
const MOST: usize = 2 << 10;

const TICKS: Duration = Duration::from_millis(200);

/// Opens the connections. On each, sends all requests in order and reads replies of the given sizes.
fn connect(address: SocketAddr, requests: &[(Vec<u8>, usize)]) -> Vec<TcpStream> {
    let connected = move |_| {
        let stream = TcpStream::connect(address).unwrap();
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        for (request, reply) in requests {
            // Writes and reads concurrently, because the replies may exceed the socket buffers.
            thread::scope(|scope| {
                let mut writer = &stream;
                scope.spawn(move || writer.write_all(request).unwrap());
                (&stream).read_exact(&mut vec![0; *reply]).unwrap();
            });
        }
        stream
    };
    (0..CONNECTIONS).map(connected).collect()
}

fn command(args: &[&[u8]]) -> Vec<u8> {
    frame(args)
}

/// Checks that connections use little memory after these requests were answered: less than `most` bytes each.
///
/// Shared memory, such as the buffers between two nodes, grows with the largest burst so far, and a busy machine has
/// larger bursts. So the check repeats until no shared memory has grown meanwhile.
fn check(node: &Embedded, most: usize, what: &str, requests: &[(Vec<u8>, usize)]) {
    let connection_count = || node.connection_count();
    let measure = || {
        wait_until("the earlier ones are closed", connection_count, |count| *count == 0);
        // The connections' tasks end a little later, and the node frees discarded entries in its next ticks.
        thread::sleep(TICKS);
        let before = HEAP.current_usage();
        let streams = connect(node.address, requests);
        wait_until("all are connected", connection_count, |count| *count == CONNECTIONS as u64);
        thread::sleep(TICKS);
        let each = HEAP.current_usage().saturating_sub(before) / CONNECTIONS;
        println!("a connection that has asked for {what} takes {each} bytes");
        drop(streams);
        each
    };
    wait_until("a connection takes little memory", measure, |each| *each < most);
}

/// Measures connections to a TLS port before their handshake is complete.
fn handshakes_take_little() {
    let dir = tempfile::tempdir().unwrap();
    init_secrets::init(dir.path(), &["127.0.0.1".to_owned()]).unwrap();
    let tls = Tls { dir: Some(dir.path().to_string_lossy().into_owned()), ..Tls::default() };
    let node = Embedded::with(Settings { tls, ..single() });
    let before = HEAP.current_usage();
    let streams = connect(node.address, &[(vec![0x16, 3, 1, 2, 0, 1], 0)]);
    thread::sleep(TICKS);
    let each = HEAP.current_usage().saturating_sub(before) / CONNECTIONS;
    println!("a connection that begins a TLS handshake takes {each} bytes");
    drop(streams);
    assert!(each < 8 * MOST);
}

#[test]
fn an_idle_connection_takes_less_than_2_kib() {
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
    let node = Embedded::single();
    check(&node, MOST, "nothing", &[]);
    check(&node, MOST, "little", &much[..3]);
    let torn = [&much[3..], &[(b"\r\n*3\r\n$3\r\nSET\r\n$9\r\nke".to_vec(), 0)]].concat();
    check(&node, 2 * MOST, "much and begins to ask for more", &torn);
    check(&node, MOST, "much", &much);
    drop(node);
    handshakes_take_little();

    let network = Network::default();
    let members = Embedded::cluster(&network, 2, Embedded::member);
    let keys: Vec<u8> = (0..900).flat_map(|key| command(&[b"GET", format!("none:{key}").as_bytes()])).collect();
    check(&members[0], MOST, "what another member has", &[(keys, "$-1\r\n".len() * 900)]);
}
