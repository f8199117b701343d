//! The client port answers as Redis does, over real sockets: recorded replies of Redis 7, long pipelines, commands cut
//! into pieces, malformed input, slow readers, whole clusters, and Redis' own programs.

use std::{collections::BTreeSet, io::Write, net::Shutdown, process::Command, thread, time::Duration};

use bytes::{Bytes, BytesMut};
use mizuya_cluster::{
    ReadSource, RoutedCommand,
    protocol::origin::{RequestId, RequestOptions},
};
use mizuya_node::engine::Engine;
use mizuya_session::{MAX_IN_FLIGHT, memory::MAX_UNREAD};
use mizuya_settings::{Eviction, Mode, Settings};
use mizuya_store::{
    commands::{borrow_args, command_table},
    partition::Partition,
    resp::{Protocol, Reply},
};
use mizuya_testkit::{Client, Cluster, frame, split, wait_until, workload::fill};
use socket2::{Domain, Socket, Type};

use crate::embedded::{Embedded, single};

const PIPELINE: usize = 100_000;

fn bulk(text: &str) -> String {
    format!("${}\r\n{text}\r\n", text.len())
}

/// Sends every request of a recording, and compares with what Redis answered.
fn replay(recording: &str, protocol: Protocol) {
    let node = Embedded::single();
    let mut client = node.client();
    if protocol == Protocol::Resp3 {
        client.ask("HELLO 3");
    }
    let mut request = String::new();
    let mut expected = String::new();
    let mut compared = 0;
    let mut different = Vec::new();
    for line in recording.lines().chain(["> PING"]) {
        match line.get(..2) {
            Some("2 ") => line[2..].clone_into(&mut expected),
            Some("3 ") if protocol == Protocol::Resp3 => line[2..].clone_into(&mut expected),
            Some("> ") => {
                if !request.is_empty() {
                    let args = split(&request);
                    let reply = client.ask_bytes(&args).escape_ascii().to_string();
                    if reply != escaped(&expected) {
                        different.push(format!("{request}: {reply} instead of {expected}"));
                    }
                    compared += 1;
                }
                line[2..].clone_into(&mut request);
            }
            _ => {}
        }
    }
    assert!(different.is_empty() && compared > 50, "{compared} compared; {}", different.join("\n"));
}

/// Escapes quotes as the standard library does, so that a recording can be compared with escaped bytes.
fn escaped(text: &str) -> String {
    text.replace('\'', "\\'").replace('"', "\\\"")
}

#[test]
fn replies_are_those_of_redis_in_both_versions() {
    for protocol in [Protocol::Resp2, Protocol::Resp3] {
        replay(include_str!("../../../store/src/commands/redis_7.txt"), protocol);
        replay(include_str!("redis_compatibility/redis_7.txt"), protocol);
    }
}

#[test]
fn hello_and_client_list_describe_the_connection() {
    let node = Embedded::single();
    let mut client = node.client();
    let id = client.ask("CLIENT ID").trim()[1..].to_owned();
    let greeting = |version| {
        format!(
            "$6\r\nserver\r\n$5\r\nredis\r\n$7\r\nversion\r\n$5\r\n7.4.0\r\n$5\r\nproto\r\n:{version}\r\n$2\r\nid\r\n:{id}\r\n\
             $4\r\nmode\r\n$10\r\nstandalone\r\n$4\r\nrole\r\n$6\r\nmaster\r\n$7\r\nmodules\r\n*0\r\n"
        )
    };
    assert_eq!(client.ask("HELLO"), format!("*14\r\n{}", greeting(2)));
    assert_eq!(client.ask("HELLO 3 AUTH default x SETNAME me"), format!("%7\r\n{}", greeting(3)));
    assert_eq!(client.ask("CLIENT GETNAME"), "$2\r\nme\r\n");
    assert_eq!(client.ask("CLIENT SETINFO LIB-NAME redis-py"), "+OK\r\n");
    assert_eq!(client.ask("client setinfo lib-ver 5.0"), "+OK\r\n");
    assert_eq!(client.ask("CLIENT SETINFO FOO bar"), "-ERR Unrecognized option 'FOO'\r\n");
    assert!(client.ask("CLIENT SETINFO LIB-NAME \"a b\"").starts_with("-ERR lib-name cannot contain spaces"));
    let line = client.ask("CLIENT INFO");
    assert!(line.starts_with('=') && line.contains(&format!("txt:id={id} addr=127.0.0.1:")), "{line}");
    assert!(line.contains(" name=me ") && line.contains(" resp=3 lib-name=redis-py lib-ver=5.0\n"), "{line}");
    let mut other = node.client();
    let list = other.ask("CLIENT LIST");
    assert_eq!(list.matches("id=").count(), 2, "{list}");
    assert_eq!(other.ask(&format!("CLIENT LIST ID {id} 999")).matches("id=").count(), 1);
    assert_eq!(client.ask("RESET"), "+RESET\r\n");
    assert_eq!(client.ask("CLIENT GETNAME"), "$-1\r\n");
    drop(other);
    client.ask_until("CLIENT LIST", |list| list.matches("id=").count() == 1);
}

#[test]
fn a_full_cache_evicts_by_the_configured_policy_and_reports_its_redis_name() {
    for (eviction, named, outlives) in [
        (Eviction::Auto, "allkeys-lru", true),
        (Eviction::Lru, "allkeys-lru", false),
        (Eviction::Lfu, "allkeys-lfu", true),
    ] {
        let settings = Settings { max_memory: Some(64 << 10), eviction, partitions: 1, ..single() };
        let node = Embedded::with(settings);
        let mut client = node.client();
        let reply = client.ask("CONFIG GET maxmemory-policy");
        assert_eq!(reply, format!("*2\r\n$16\r\nmaxmemory-policy\r\n$11\r\n{named}\r\n"));
        let memory = client.ask("INFO memory");
        assert!(memory.contains(&format!("maxmemory_policy:{named}\r\n")), "{memory}");
        for i in 0..100 {
            client.ask(&format!("SET often{i} v"));
        }
        for i in (0..100).cycle().take(300) {
            client.ask(&format!("GET often{i}"));
        }
        // Several times as many as fit.
        for i in 0..5000 {
            client.ask(&format!("SET once{i} 0123456789"));
        }
        let mut kept = 0;
        for i in 0..100 {
            kept += u32::from(client.ask(&format!("GET often{i}")) != "$-1\r\n");
        }
        assert!(if outlives { kept > 80 } else { kept < 10 }, "{eviction:?}: {kept} of 100 that were used often");
    }
}

#[test]
fn info_config_and_command_describe_the_server() {
    let node = Embedded::single();
    let mut client = node.client();
    client.ask("SET a 1");
    client.ask("GET a");
    client.ask("GET b");
    let info = client.ask("INFO");
    for wanted in [
        "# Server\r\nredis_version:7.4.0\r\n",
        "\r\n\r\n# Clients\r\nconnected_clients:1\r\n",
        "maxmemory:67108864\r\n",
        "keyspace_hits:1\r\nkeyspace_misses:1\r\n",
        "# Replication\r\nrole:master\r\n",
        "# Cluster\r\ncluster_enabled:0\r\n",
        "# Keyspace\r\ndb0:keys=1,expires=",
    ] {
        assert!(info.contains(wanted), "{wanted} in {info}");
    }
    let cpu = info.lines().find_map(|line| line.strip_prefix("used_cpu_user:")).unwrap();
    assert!(cpu.parse::<f64>().is_ok_and(|seconds| seconds < 1000.0) && cpu.contains('.'), "{cpu}");
    assert!(client.ask("INFO keyspace").contains("\r\n# Keyspace\r\n"));
    assert!(!client.ask("INFO keyspace").contains("# Server"));
    assert_eq!(client.ask("CONFIG GET maxmemory"), "*2\r\n$9\r\nmaxmemory\r\n$8\r\n67108864\r\n");
    let commands = client.ask("COMMAND COUNT");
    assert!(client.ask("COMMAND").starts_with(&format!("*{}", &commands[1..])));
    assert!(client.ask("COMMAND INFO GET").starts_with("*1\r\n*10\r\n$3\r\nget\r\n:2\r\n*2\r\n+readonly\r\n+fast\r\n:1\r\n:1\r\n:1\r\n*3\r\n+@read\r\n+@string\r\n+@fast\r\n"));
    for help in ["CLIENT", "COMMAND", "CONFIG"] {
        assert!(client.ask(&format!("{help} HELP")).contains("Subcommands are:"));
    }
}

#[test]
fn a_pipeline_of_a_hundred_thousand_commands_is_answered_in_order() {
    let node = Embedded::single();
    let mut client = node.client();
    let mut requests = BytesMut::new();
    let mut replies = Vec::new();
    for i in 0..PIPELINE {
        let (request, reply) = match i % 4 {
            0 => (format!("SET k{i} v{i}"), "+OK\r\n".to_owned()),
            1 => (format!("GET k{}", i - 1), bulk(&format!("v{}", i - 1))),
            2 => (format!("ECHO {i}"), bulk(&i.to_string())),
            _ => (format!("MGET k{} none k{}", i - 3, i - 3), {
                let value = bulk(&format!("v{}", i - 3));
                format!("*3\r\n{value}$-1\r\n{value}")
            }),
        };
        requests.extend_from_slice(&frame(&split(&request)));
        replies.extend_from_slice(reply.as_bytes());
    }
    // All is written before anything is read, as many libraries do.
    client.write(&requests);
    assert!(client.take(replies.len()) == replies);
    assert_eq!(client.ask("DBSIZE"), format!(":{}\r\n", PIPELINE / 4));
}

#[test]
fn a_request_may_arrive_byte_by_byte() {
    let node = Embedded::single();
    let mut client = node.client();
    let mut requests = frame(&split("SET k \"a\\r\\nb\""));
    requests.extend_from_slice(b"GET k\r\n\r\nping\n");
    requests.extend_from_slice(&frame(&split("DEL k")));
    for byte in requests {
        client.write(&[byte]);
        thread::sleep(Duration::from_millis(1));
    }
    let expected = b"+OK\r\n$4\r\na\r\nb\r\n+PONG\r\n:1\r\n";
    assert_eq!(client.take(expected.len()), expected);
}

#[test]
fn a_protocol_error_is_reported_and_closes_the_connection() {
    let node = Embedded::single();
    let long = vec![b'a'; 70_000];
    let table: [(&[u8], &str); 10] = [
        (b"*1\r\n:1\r\n", "expected '$', got ':'"),
        (b"*x\r\n", "invalid multibulk length"),
        (b"*2000000\r\n", "invalid multibulk length"),
        (b"*1\r\n$-1\r\n", "invalid bulk length"),
        (b"*1\r\n$99999999999\r\n", "invalid bulk length"),
        (b"*1048576\r\n$8388608\r\n$1\r\n", "expected CRLF after a word"),
        (b"set k \"open\r\n", "unbalanced quotes in request"),
        (&long, "too big inline request"),
        (b"POST / HTTP/1.1\r\n", "this port speaks the Redis protocol, not HTTP"),
        (b"Host: cache:3320\r\n", "this port speaks the Redis protocol, not HTTP"),
    ];
    for (bytes, text) in table {
        let mut client = node.client();
        let mut sent = b"PING\r\n".to_vec();
        sent.extend_from_slice(bytes);
        if text.contains("CRLF") {
            sent.extend_from_slice(&vec![b'x'; 8 << 20]);
        }
        // Commands after the protocol error are not executed.
        sent.extend_from_slice(b"\r\nSET never 1\r\n");
        let _ = client.socket().write_all(&sent);
        let answer = client.disconnected();
        assert_eq!(String::from_utf8_lossy(&answer), format!("+PONG\r\n-ERR Protocol error: {text}\r\n"));
    }
    assert_eq!(node.client().ask("EXISTS never"), ":0\r\n");
}

#[test]
fn quit_answers_earlier_commands_and_none_after_it() {
    let node = Embedded::single();
    let mut client = node.client();
    client.write(b"SET a 1\r\nQUIT\r\nSET b 1\r\n");
    assert_eq!(client.rest(), b"+OK\r\n+OK\r\n");
    assert_eq!(node.client().ask("EXISTS a b"), ":1\r\n");
}

#[test]
fn commands_before_a_protocol_error_are_answered_and_none_after_it() {
    let node = Embedded::single();
    let ends: [(&[u8], &[u8]); 3] = [
        (b"*1\r\n$4\r\nQUIT\r\n", b"+OK\r\n"),
        (b"*1\r\n:4\r\n", b"-ERR Protocol error: expected '$', got ':'\r\n"),
        (b"*x\r\n", b"-ERR Protocol error: invalid multibulk length\r\n"),
    ];
    for (end, answer) in ends {
        let mut client = node.client();
        let mut sent = Vec::new();
        for args in [["SET", "k", "1"], ["INCRBY", "k", "2"], ["SET", "k", "v"]] {
            sent.extend_from_slice(&frame(&args));
        }
        sent.extend_from_slice(end);
        sent.extend_from_slice(&frame(&["SET", "k", "after"]));
        client.write(&sent);
        assert_eq!(client.rest(), [b"+OK\r\n:3\r\n+OK\r\n", answer].concat());
        assert_eq!(node.client().ask("GET k"), "$1\r\nv\r\n");
    }
}

#[test]
fn the_version_of_the_protocol_changes_in_the_middle_of_a_batch() {
    let node = Embedded::single();
    let mut client = node.client();
    let mut sent = Vec::new();
    for args in [&["GET", "none"][..], &["MGET", "none", "none"], &["HELLO", "3"], &["GET", "none"], &["MGET", "none"]]
    {
        sent.extend_from_slice(&frame(args));
    }
    sent.extend_from_slice(b"*1\r\n$4\r\nQUIT\r\n");
    client.write(&sent);
    let answers = client.rest();
    assert!(answers.starts_with(b"$-1\r\n*2\r\n$-1\r\n$-1\r\n%"), "{}", answers.escape_ascii());
    assert!(answers.ends_with(b"\r\n_\r\n*1\r\n_\r\n+OK\r\n"), "{}", answers.escape_ascii());
}

#[test]
fn mget_reads_all_values_at_one_moment() {
    let node = Embedded::single();
    let mut writer = node.client();
    let mut reader = node.client();
    writer.ask("MSET {t}a 0 {t}b 0");
    let writes = thread::spawn(move || {
        for number in 1..=3000 {
            assert_eq!(writer.ask(&format!("MSET {{t}}a {number} {{t}}b {number}")), "+OK\r\n");
        }
    });
    let mut seen = BTreeSet::new();
    while !writes.is_finished() {
        let list = reader.ask("MGET {t}a elsewhere {t}b");
        let values: Vec<&str> = list.split("\r\n").filter(|line| !line.starts_with(['*', '$'])).collect();
        assert_eq!(values[0], values[1], "{list:?}");
        seen.insert(values[0].to_owned());
    }
    writes.join().unwrap();
    assert!(seen.len() > 10, "only {} states were seen", seen.len());
}

#[test]
fn a_client_that_stops_sending_still_gets_its_replies() {
    let node = Embedded::single();
    let mut client = node.client();
    client.write(b"SET a 1\r\nGET a\r\nGET");
    client.socket().shutdown(Shutdown::Write).unwrap();
    assert_eq!(client.rest(), b"+OK\r\n$1\r\n1\r\n");
}

/// The client sends its whole pipeline before it reads. Other clients don't read for a while, so little memory is left
/// for its replies.
#[test]
fn a_long_pipeline_goes_on_when_others_have_read_their_replies() {
    const LONG: usize = 1 << 20;
    let node = Embedded::single();
    node.client().ask_bytes(&["SET", "long", &"x".repeat(LONG)]);
    let get = frame(&["GET", "long"]);
    let mut others = Vec::new();
    for _ in 0..3 {
        let other = node.client();
        other.write(&get.repeat(12));
        others.push(other);
    }
    thread::sleep(Duration::from_millis(200));
    let socket = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
    socket.set_recv_buffer_size(64 << 10).unwrap();
    socket.connect(&node.address.into()).unwrap();
    let mut client = Client::on(socket.into());
    let pipeline = thread::spawn(move || {
        let echo = frame(&["ECHO", &"x".repeat(10_000)]);
        let exists = frame(&["EXISTS", &"x".repeat(60_000)]);
        client.write(&[echo.repeat(300), exists.repeat(600)].concat());
        let replies = 300 * ("$10000\r\n\r\n".len() + 10_000) + 600 * ":0\r\n".len();
        client.take(replies);
    });
    thread::sleep(Duration::from_millis(500));
    for mut other in others {
        let reply = format!("${LONG}\r\n\r\n").len() + LONG;
        other.take(12 * reply);
    }
    pipeline.join().unwrap();
}

#[test]
fn replies_for_a_client_that_does_not_read_are_limited() {
    let node = Embedded::single();
    let mut client = node.client();
    let value = "x".repeat(1 << 20);
    client.ask(&format!("SET big {value}"));
    let request = frame(&split("GET big"));
    // Far more replies than the bound and the kernel's buffers hold.
    let count = 60;
    for _ in 0..count {
        client.write(&request);
    }
    let mut other = node.client();
    let list = other.ask_until("CLIENT LIST", |list| figures(list, "omem").iter().any(|held| *held >= MAX_UNREAD / 2));
    assert!(figures(&list, "omem").iter().all(|held| *held <= MAX_UNREAD + (2 << 20)), "{list}");
    let reply = bulk(&value);
    for _ in 0..count {
        assert!(client.take(reply.len()) == reply.as_bytes());
    }
    assert_eq!(client.ask("PING"), "+PONG\r\n");
}

fn figures(list: &str, name: &str) -> Vec<usize> {
    let start = format!("{name}=");
    list.split_ascii_whitespace().filter_map(|word| word.strip_prefix(&start)?.parse().ok()).collect()
}

#[test]
fn values_of_all_sizes_are_returned_unchanged() {
    let settings = Settings { max_memory: Some(256 << 20), ..single() };
    let node = Embedded::with(settings);
    let mut client = node.client();
    for size in [0, 1, 4095, 4096, 16_383, 16_384, 65_536, 1 << 20, (8 << 20) + 1] {
        let value = Bytes::from((0..size).map(|i| (i * 7 + size) as u8).collect::<Vec<u8>>());
        let set = [Bytes::from_static(b"SET"), Bytes::from_static(b"k"), value.clone()];
        assert_eq!(client.ask_bytes(&set), b"+OK\r\n");
        let mut expected = BytesMut::new();
        Reply::Bulk(value).encode(Protocol::Resp2, &mut expected);
        assert!(client.ask_bytes(&["GET", "k"]) == expected);
    }
    // An eighth of the memory for entries.
    let too_long = format!("*3\r\n$3\r\nSET\r\n$1\r\nk\r\n${}\r\n", (32 << 20) + 1);
    client.write(too_long.as_bytes());
    client.socket().shutdown(Shutdown::Write).unwrap();
    let expected = "-ERR Protocol error: invalid bulk length: 33554433 bytes exceed the limit of 33554432\r\n";
    assert_eq!(String::from_utf8(client.rest()).unwrap(), expected);
}

/// Writes many values, and returns the highest number of accounted bytes that it saw.
fn write_through(engine: &Engine, thread: u64) -> u64 {
    let mut most = 0;
    for number in 0..50_000_u64 {
        // Each thread has partitions of its own, so the threads share only the memory budget.
        let partition = Partition((2 * (number % 8) + thread) as u16);
        let value = vec![b'v'; 1000 + (number % 700) as usize];
        let args = ["SET".into(), (number % 1000).to_string().into(), Bytes::from(value)];
        let request_id = RequestId { connection: thread, request: number, part: 0 };
        let args = &borrow_args(&args);
        let command = command_table::lookup(args).unwrap();
        let routed = RoutedCommand {
            command,
            partition,
            options: RequestOptions::default(),
            args,
            hint: None,
            source: ReadSource::NearCache,
            long_argument: None,
        };
        assert_eq!(engine.submit(request_id, routed), Some(Reply::OK));
        most = most.max(engine.node().memory().bytes());
    }
    most
}

#[test]
fn writes_from_several_threads_stay_within_the_budget() {
    const BUDGET: u64 = 1 << 20;
    let node = Embedded::with(Settings { max_memory: Some(BUDGET), ..single() });
    let engine = node.engine();
    let threads = [0, 1];
    let most = thread::scope(|scope| {
        threads.map(|thread| scope.spawn(move || write_through(engine, thread))).map(|thread| thread.join().unwrap())
    });
    // If the other thread has taken the free memory and a partition has only new entries, each thread may exceed the
    // budget by one write.
    assert!(most.iter().all(|most| *most <= BUDGET + 2 * 2048), "{most:?} of {BUDGET}");
    assert!(most.iter().all(|most| *most > BUDGET / 2), "{most:?} of {BUDGET}");
}

#[test]
fn a_port_that_closes_ends_connections_between_commands() {
    let node = Embedded::single();
    let mut idle = node.client();
    let mut busy = node.client();
    idle.ask("PING");
    busy.ask("SET a 1");
    // Half a command is not executed.
    busy.write(b"*2\r\n$3\r\nGET\r\n$1\r\n");
    node.close();
    assert_eq!(idle.rest(), b"");
    assert_eq!(busy.rest(), b"");
    wait_until("the port is closed", || Client::try_connect(node.address), Result::is_err).unwrap_err();
}

#[test]
fn a_disabled_cache_accepts_writes_and_finds_nothing() {
    let node = Embedded::with(Settings { mode: Mode::Disabled, ..single() });
    let mut client = node.client();
    for (request, reply) in [
        ("SET a 1", "+OK\r\n"),
        ("GET a", "$-1\r\n"),
        ("MSET a 1 b 2", "+OK\r\n"),
        ("MGET a b", "*2\r\n$-1\r\n$-1\r\n"),
        ("INCR a", ":1\r\n"),
        ("MULTI", "+OK\r\n"),
        ("SET a 1", "+QUEUED\r\n"),
        ("GET a", "+QUEUED\r\n"),
        ("EXEC", "*2\r\n+OK\r\n$-1\r\n"),
        ("DM.PUT m a 1", "+OK\r\n"),
        ("DM.GET m a", "-KEYNOTFOUND key not found\r\n"),
        ("DBSIZE", ":0\r\n"),
        ("SCAN 0", "*2\r\n$1\r\n0\r\n*0\r\n"),
        ("FLUSHALL", "+OK\r\n"),
        ("PING", "+PONG\r\n"),
    ] {
        assert_eq!(client.ask(request), reply, "{request}");
    }
}

/// Sends a pipeline over all partitions of three members. Each command is forwarded or waits for a replica.
fn mixed_pipeline(client: &mut Client, name: &str) {
    let count = MAX_IN_FLIGHT * 5;
    let mut requests = Vec::new();
    let mut replies = String::new();
    for i in 0..count {
        let (request, reply) = match i % 5 {
            0 => (format!("SET {name}:{i} {i}"), "+OK\r\n".to_owned()),
            1 => (format!("APPEND {name}:{} x", i - 1), format!(":{}\r\n", (i - 1).to_string().len() + 1)),
            2 => (format!("GET {name}:{}", i - 2), bulk(&format!("{}x", i - 2))),
            3 => (format!("INCR {name}:counter"), format!(":{}\r\n", i / 5 + 1)),
            _ => (format!("EXISTS {name}:{} none {name}:counter", i - 4), ":2\r\n".to_owned()),
        };
        requests.extend_from_slice(&frame(&split(&request)));
        replies.push_str(&reply);
    }
    client.write(&requests);
    let got = client.take(replies.len());
    let text = String::from_utf8_lossy(&got);
    for (line, (got, wanted)) in text.split("\r\n").zip(replies.split("\r\n")).enumerate() {
        assert_eq!(got, wanted, "line {line} of the replies to {name}");
    }
}

#[test]
fn any_member_answers_for_any_key_in_request_order() {
    let cluster = Cluster::new(3).started();
    thread::scope(|scope| {
        for member in 1..=3 {
            let mut client = cluster.client(member);
            scope.spawn(move || mixed_pipeline(&mut client, &format!("p{}", member - 1)));
        }
    });
    let keys = 3 * (MAX_IN_FLIGHT + 1);
    let mut client = cluster.client(2);
    assert_eq!(client.ask("DBSIZE"), format!(":{keys}\r\n"));
    assert_eq!(client.ask("MGET p0:0 none p2:5 p1:10"), "*4\r\n$2\r\n0x\r\n$-1\r\n$2\r\n5x\r\n$3\r\n10x\r\n");
    assert_eq!(client.scan_all("SCAN", "COUNT 100").len(), keys);
    assert_eq!(client.ask("DEL p0:0 p1:0 p2:0 none"), ":3\r\n");
    assert_eq!(client.ask("DM.PUT m k v"), "+OK\r\n");
    assert_eq!(cluster.client(3).ask("DM.GET m k"), "$1\r\nv\r\n");
    assert_eq!(client.ask("FLUSHALL"), "+OK\r\n");
    assert_eq!(client.ask("DBSIZE"), ":0\r\n");
    assert_eq!(client.ask("DM.GET m k"), "-KEYNOTFOUND key not found\r\n");
}

/// Runs one of Redis' programs, and returns its output.
fn program(node: &Embedded, name: &str, arguments: &[&str]) -> String {
    let number = node.address.port().to_string();
    let output = Command::new(name).args(["-h", "127.0.0.1", "-p", &number]).args(arguments).output().unwrap();
    let text = String::from_utf8_lossy(&output.stdout).into_owned() + &String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{name} {arguments:?}: {text}");
    text
}

#[test]
#[ignore = "needs Redis"]
fn redis_cli_and_redis_benchmark_work() {
    let node = Embedded::single();
    assert_eq!(program(&node, "redis-cli", &["SET", "k", "v"]), "OK\n");
    assert_eq!(program(&node, "redis-cli", &["-3", "GET", "k"]), "v\n");
    assert_eq!(program(&node, "redis-cli", &["--scan"]), "k\n");
    assert!(program(&node, "redis-cli", &["INFO", "server"]).contains("redis_version:7"));
    assert!(program(&node, "redis-cli", &["CLIENT", "LIST"]).starts_with("id="));
    for arguments in [
        &["-q", "-n", "20000", "-c", "10", "-t", "ping,set,get,incr,mset"][..],
        &["-q", "-n", "50000", "-P", "64", "-r", "1000", "-t", "set,get"],
        &["-3", "-q", "-n", "5000", "-d", "20000", "-t", "set,get"],
    ] {
        let text = program(&node, "redis-benchmark", arguments);
        assert!(text.contains("requests per second") && !text.contains("WARNING"), "{text}");
    }
}

#[test]
fn the_hash_seed_of_a_single_node_determines_the_order_of_its_keys() {
    let order = |hash_seed| {
        let node = Embedded::with(Settings { hash_seed, partitions: 1, ..single() });
        fill(node.client(), 0..100);
        node.client().ask("SCAN 0 COUNT 1000")
    };
    assert_eq!(order(Some(1)), order(Some(1)));
    assert_ne!(order(Some(1)), order(Some(2)));
    assert_ne!(order(None), order(None), "the default seed must be secret");
}
