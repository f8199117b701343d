//! Fuzz targets for untrusted input. Each accepts arbitrary bytes, and must not panic, hang, or use much more memory
//! than the size of its input.
//!
//! `make fuzz` runs them under libFuzzer. The test `fuzz_inputs` runs them on the corpus and on random mutations of it.

use std::{
    fs,
    io::{Read, Write},
    net::{Ipv4Addr, Shutdown, TcpStream},
    sync::{
        LazyLock,
        atomic::{AtomicU32, Ordering},
    },
    time::Duration,
};

use bytes::{BufMut, Bytes, BytesMut};
use crc::{CRC_32_ISCSI, Crc};
use mizuya_cluster::{
    membership::{
        failure_detector::{FailureDetector, Output, Setup},
        member::{Generation, MemberName},
    },
    protocol::{codec, message::Message as PeerMessage, snapshot},
};
use mizuya_node::{
    client,
    process::{
        listeners::Listeners,
        server::{Server, StartOptions},
    },
    security::init_secrets,
};
use mizuya_settings::{Auth, Environment, KeyRule, MapSettings, Mode, Settings, Tls};
use mizuya_store::{
    clock::{Clock, Millis},
    commands::{self, Args, CommandOutcome, Context, Database, FillBudget, Route, Samples, borrow_args, command_table},
    compression::{Dictionary, RuleId},
    entries::Store,
    partition::Partition,
    resp::{Limits, Protocol, Reply, Request, RequestParser},
    rules,
    version::Version,
};
use mizuya_wire::peer::Frame;
use prost::Message;
use tokio::{net::TcpListener, runtime::Runtime};

/// A fuzz target, which accepts arbitrary bytes.
type Target = fn(&[u8]);

/// The fuzz targets, each with the name of its corpus in `fuzz/corpus`.
pub const TARGETS: [(&str, Target); 7] = [
    ("commands", commands),
    ("connections", connections),
    ("datagrams", datagrams),
    ("frames", frames),
    ("scripts", scripts),
    ("settings", settings),
    ("snapshots", snapshots),
];

const NOW: Clock = Clock { now: Millis(5_000_000), wall: 1_700_000_000_000 };
const MAX_VALUE: usize = 64 << 10;

/// The requests of a client, on a single partition.
pub fn commands(data: &[u8]) {
    let limits = Limits { arg: MAX_VALUE, args: 1_000, request: 1 << 20, inline: 64 << 10 };
    let mut parser = RequestParser::new(limits);
    let mut store = Store::new(7);
    let mut rest = data;
    loop {
        let mut words = Vec::new();
        let Ok(Some((request, length))) = parser.next(rest, |word| words.push(word)) else { return };
        match &request {
            Request::Multibulk => execute(&words, &mut store),
            Request::Inline(words) => execute(&borrow_args(words), &mut store),
            Request::Empty => {}
        }
        rest = &rest[length..];
    }
}

fn execute(args: &Args<'_>, store: &mut Store) {
    let default_map = Bytes::from_static(b"cc-relay");
    let fills = FillBudget::default();
    let samples = Samples::default();
    let context = Context {
        may_compress: true,
        database: Database::default(),
        clock: NOW,
        random: 7,
        default_map: &default_map,
        max_value: MAX_VALUE,
        max_collection: MAX_VALUE,
        hint: None,
        rules: &rules::NONE,
        reader: 0,
        fills: Some(&fills),
        samples: &samples,
    };
    let mut outcome = CommandOutcome::default();
    let reply = match command_table::lookup(args).and_then(|command| Ok((command, commands::route(command, args, 1)?)))
    {
        Err(error) => error,
        Ok((_, Route::Connection)) => Reply::OK,
        Ok((_, Route::Scan(scan))) => execute_scans(&scan.next_requests(), store, &context),
        Ok((_, Route::AllKeys(keys))) => execute_scans(&keys.next_requests(), store, &context),
        Ok((command, _)) => commands::execute(command, args, store, &context, &mut outcome),
    };
    for change in &outcome.changes {
        store.change(change, Version::default());
    }
    for protocol in [Protocol::Resp2, Protocol::Resp3] {
        reply.encode(protocol, &mut BytesMut::new());
    }
}

fn execute_scans(requests: &[(Partition, Vec<Bytes>)], store: &mut Store, context: &Context<'_>) -> Reply {
    for (_, request) in requests {
        let args = borrow_args(request);
        if let Ok(command) = command_table::lookup(&args) {
            commands::execute(command, &args, store, context, &mut CommandOutcome::default());
        }
    }
    Reply::OK
}

/// Sends the input as a client to a node with users and TLS. The user `default` has the password `one`.
pub fn connections(data: &[u8]) {
    static COUNT: AtomicU32 = AtomicU32::new(0);
    // Uses another address each time, because closed connections stay in `TIME_WAIT` for a minute.
    let host = Ipv4Addr::from_bits(Ipv4Addr::LOCALHOST.to_bits() + COUNT.fetch_add(1, Ordering::Relaxed) % 60_000);
    let mut client = TcpStream::connect((host, port_of_node())).expect("a connection");
    // The node may close the connection first.
    let _ = client.write_all(data);
    let _ = client.shutdown(Shutdown::Write);
    let _ = client.read_to_end(&mut Vec::new());
}

/// Returns the client port of the node that `connections` uses. The first call starts the node.
pub fn port_of_node() -> u16 {
    static NODE: LazyLock<(u16, Server, Runtime)> = LazyLock::new(start_node);
    NODE.0
}

fn start_node() -> (u16, Server, Runtime) {
    let folder = tempfile::tempdir().expect("a folder");
    let path = |name: &str| folder.path().join(name).to_string_lossy().into_owned();
    fs::create_dir(path("users")).and_then(|()| fs::write(path("users/default"), "one")).expect("a password");
    init_secrets::init(path("tls").as_ref(), &[]).expect("a certificate");
    let settings = Settings {
        mode: Mode::Single,
        max_memory: Some(64 << 20),
        maps: vec![MapSettings { rules: vec![KeyRule { compress: true, ..KeyRule::default() }], ..Default::default() }],
        auth: Auth { dir: Some(path("users")), ..Auth::default() },
        tls: Tls { dir: Some(path("tls")), optional: true, ..Tls::default() },
        ..Settings::default()
    };
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().expect("a runtime");
    let (port, server) = runtime.block_on(async {
        let server = Server::start(StartOptions::embedded(settings), Listeners::default()).expect("a node");
        while server.engine().ready().is_err() {
            tokio::task::yield_now().await;
        }
        let listener = TcpListener::bind("0.0.0.0:0").await.expect("a port");
        let port = listener.local_addr().expect("an address").port();
        tokio::spawn(client::serve(listener, server.client_port().clone()));
        (port, server)
    });
    (port, server, runtime)
}

/// The input is decrypted gossip datagrams, each prefixed with its length.
pub fn datagrams(data: &[u8]) {
    let setup = Setup {
        name: MemberName::from("a"),
        generation: Generation(1),
        port: 3322,
        peers: vec![("b".to_owned(), 3322)],
        timing: Environment::Local.timing(),
        wall: NOW.wall,
        seed: 7,
    };
    let mut detector = FailureDetector::new(setup, NOW.now);
    let mut now = NOW.now;
    let mut rest = data;
    while let Some((length, after)) = rest.split_first() {
        let (datagram, next) = after.split_at(after.len().min(usize::from(*length)));
        let mut output = Output::default();
        detector.receive(datagram, now, &mut output);
        now = Millis(now.0 + 50);
        detector.tick(now, &mut output);
        rest = next;
    }
}

/// The input is a frame of a peer stream, after TLS decryption.
pub fn frames(data: &[u8]) {
    let Ok(frame) = Frame::decode(data) else { return };
    for message in frame.messages {
        if let Ok(Some(message)) = codec::from_wire(message, NOW.now) {
            match &message {
                PeerMessage::Appends(appends) => drop(appends.decode(NOW.now)),
                PeerMessage::Confirms(confirms) => confirms.decode().for_each(drop),
                _ => {}
            }
            codec::to_wire(message, NOW.now);
        }
    }
}

/// The input is a Lua script, a zero byte and the script's argument. `redis.call` echoes its arguments.
pub fn scripts(data: &[u8]) {
    let mut parts = data.splitn(2, |byte| *byte == 0);
    let text = parts.next().unwrap_or_default();
    let args: Vec<&[u8]> = parts.collect();
    let limits = mizuya_script::Limits::new(Duration::from_millis(20), 0);
    let call = mizuya_script::Call { text, keys: &[b"key"], args: &args, limits, random: 7 };
    let echo = |args: &Args<'_>| Ok(Reply::Array(commands::copy_args(args).into_iter().map(Reply::Bulk).collect()));
    if let Ok(reply) = mizuya_script::run(call, &mizuya_script::Interrupt::default(), echo).result {
        reply.encode(Protocol::Resp2, &mut BytesMut::new());
    }
}

/// The text of a settings file.
pub fn settings(data: &[u8]) {
    if let Ok(text) = std::str::from_utf8(data)
        && let Ok(loaded) = Settings::load(text)
    {
        let _ = loaded.settings.to_yaml();
    }
}

/// The input is the sections of a snapshot, each as kind, body length and body. The target adds valid checksums.
pub fn snapshots(data: &[u8]) {
    const CRC: Crc<u32> = Crc::<u32>::new(&CRC_32_ISCSI);
    let mut reader = snapshot::Reader::checking(NOW);
    let mut file = BytesMut::new();
    let mut rest = data;
    snapshot::write_start(&mut file);
    while let [kind, length, after @ ..] = rest {
        let (body, next) = after.split_at(after.len().min(usize::from(*length)));
        let start = file.len();
        file.put_u8(*kind);
        file.put_u32_le(body.len() as u32);
        file.put_slice(body);
        file.put_u32_le(CRC.checksum(&file[start..]));
        rest = next;
    }
    reader.push(&file);
    while let Ok(Some(_)) = reader.next_section() {}
    // No mutation finds the id that leads from an entry to its dictionary, so these two are also tried directly.
    let (content, frame) = data.split_at(data.len() / 2);
    for content in [content, &[]] {
        drop(Dictionary::new(RuleId(0), content).map(|dictionary| dictionary.expand(frame)));
    }
}
