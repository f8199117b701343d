//! Redis' own tools report on the whole cache, through any one node.

use std::{process::Command, time::Instant};

use mizuya_wire::{
    admin::{CacheActivity, PrefixStatistics},
    settings::Settings,
};

use crate::support::{
    LIMIT, Place,
    client::{Answer, Client},
    client_port, http,
    nodes::Nodes,
    workload::Keys,
};

async fn start() -> Nodes {
    let nodes =
        Nodes::new(3).with(|settings| Settings { max_memory: Some(64 << 20), ..settings }).patient().started().await;
    // A node is ready before it has a stream to a member that owns no keys yet.
    for member in 1..=3 {
        nodes.whole(member, 3).await;
        ask_all(&nodes, member, &["INFO", "stats"]);
    }
    nodes
}

/// Runs the real `redis-cli` and returns its output.
fn redis_cli(nodes: &Nodes, member: u8, args: &[&str]) -> String {
    let host = nodes.place.address(member, 3320).ip().to_string();
    let output = Command::new("redis-cli").args(["-h", &host, "-p", "3320"]).args(args).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// Repeats a command while a node on a busy machine is too slow to answer.
fn ask_all(nodes: &Nodes, member: u8, args: &[&str]) -> String {
    let began = Instant::now();
    loop {
        let reply = redis_cli(nodes, member, args);
        let counts_unreachable =
            reply.lines().any(|line| line.starts_with("mizuya_unreachable_nodes:") && !line.ends_with(":0"));
        if !reply.starts_with("UNAVAILABLE") && !counts_unreachable {
            return reply;
        }
        assert!(began.elapsed() < LIMIT, "{args:?}: {reply}");
    }
}

fn activity(client: &mut Client) -> CacheActivity {
    let began = Instant::now();
    loop {
        let Answer::Value(json) = client.call(&[b"ACTIVITY"]) else { panic!("ACTIVITY has failed") };
        let activity: CacheActivity = serde_json::from_slice(json).unwrap();
        if activity.unreachable.is_empty() {
            return activity;
        }
        assert!(began.elapsed() < LIMIT, "{:?}", activity.unreachable);
    }
}

fn prefix(activity: &CacheActivity, prefix: &str) -> PrefixStatistics {
    activity.keys.iter().flat_map(|keys| &keys.prefixes).find(|row| row.prefix == prefix).cloned().unwrap()
}

#[track_caller]
fn assert_close(estimate: u64, truth: u64) {
    println!("estimated {estimate} for {truth}");
    assert!(estimate.abs_diff(truth) * 10 <= truth, "{estimate} is not within 10 % of {truth}");
}

#[tokio::test]
async fn a_hot_key_a_big_key_a_useless_prefix_and_a_slow_script_are_found_through_another_node() {
    const PAGES: Keys = Keys::new("page:", 100);
    const FLAG: Keys = Keys::new("flag:", 10);
    let nodes = start().await;
    let client = &mut nodes.client(1);
    Keys::new("export:", 500_000).write(client, [1]);
    FLAG.write(client, [7]);
    PAGES.write(client, 0..5000);
    // Spread over time, so that each node draws thousands of samples.
    let mut reads = 0;
    let began = Instant::now();
    while reads < 20_000 || began.elapsed().as_secs() < 6 {
        FLAG.missing(client, [7; 50]);
        PAGES.missing(client, (reads..reads + 100).map(|key| key % 5000));
        Keys::new("search:", 100).write(client, (reads..reads + 20).map(|key| key % 1000));
        reads += 100;
    }
    // The node stops this script after 100 ms of CPU time.
    let stopped = client.call(&[b"EVAL", b"while true do end", b"1", b"report:1"]);
    assert!(matches!(stopped, Answer::Line(error) if error.contains("took longer")), "{stopped:?}");

    let found = activity(&mut nodes.client(2));
    let keys = found.keys.as_ref().unwrap();
    assert_eq!([&keys.hot_keys[0].key, &keys.big_keys[0].key], ["flag:7", "export:1"]);
    assert_close(keys.big_keys[0].bytes, 500_000);
    assert_close(prefix(&found, "flag:").hits, reads / 2);
    assert_close(prefix(&found, "page:").hits, reads);
    assert_close(prefix(&found, "page:").keys, 5000);
    let useless = prefix(&found, "search:");
    assert!(useless.retired > 0 && useless.retired_unread == useless.retired, "{useless:?}");
    assert_eq!(found.clients[0].connections, 2);

    FLAG.missing(client, [7; 2000]);
    assert!(ask_all(&nodes, 3, &["HOTKEYS", "GET"]).contains("by-commands\nflag:7\n"));
    FLAG.missing(client, [7; 2000]);
    assert!(
        redis_cli(&nodes, 3, &["--hotkeys"])
            .lines()
            .any(|line| line.starts_with("hot key found") && line.contains("flag:7"))
    );
    let script = found.slow_log.iter().find(|command| command.args[0] == "EVAL").unwrap();
    assert!(script.duration_us >= 50_000 && script.args[3] == "report:1", "{script:?}");
    assert!(ask_all(&nodes, 3, &["SLOWLOG", "GET", "-1"]).contains("\nreport:1\n"));
    assert!(ask_all(&nodes, 3, &["LATENCY", "LATEST"]).starts_with("command\n"));
    assert_eq!(ask_all(&nodes, 2, &["SLOWLOG", "RESET"]), "OK\n");
    for _ in 0..2 {
        assert_eq!(ask_all(&nodes, 1, &["SLOWLOG", "LEN"]), "0\n");
    }

    for path in ["/", "/_stats", "/metrics"] {
        let (_, page) = http(nodes.place.address(1, 8080), path).await;
        assert!(["flag:", "export:1", "search:", "report:1"].iter().all(|name| !page.contains(name)), "{path}");
    }
}

#[tokio::test]
async fn info_counts_the_keys_commands_and_errors_of_all_nodes() {
    let nodes = start().await;
    Keys::new("plain:", 10).write(&mut nodes.client(1), 0..300);
    let second = &mut nodes.client(2);
    Keys { options: &["EX", "1000"], ..Keys::new("volatile:", 10) }.write(second, 0..200);
    second.call(&[b"LPUSH", b"plain:1", b"item"]);
    second.call(&[b"SELECT", b"3"]);
    Keys::new("other:", 10).write(second, 0..50);

    let info = ask_all(&nodes, 3, &["INFO", "everything"]);
    for wanted in [
        "db0:keys=500,expires=200,avg_ttl=9",
        "db3:keys=50,expires=0,avg_ttl=0\r\n",
        "cmdstat_set:calls=550,usec=",
        "errorstat_WRONGTYPE:count=1\r\n",
        "latency_percentiles_usec_set:p50=",
        "maxmemory:201326592\r\n",
        "mizuya_nodes:3\r\n",
        "node_maxmemory:67108864\r\n",
    ] {
        assert!(info.contains(wanted), "{wanted} not in {info}");
    }
    let histogram = ask_all(&nodes, 1, &["LATENCY", "HISTOGRAM", "SET"]);
    assert!(
        histogram.starts_with("set\ncalls\n550\nhistogram_usec\n") && histogram.ends_with("\n550\n"),
        "{histogram}"
    );

    let host = nodes.place.address(3, 3320).ip();
    let stat = format!("stdbuf -oL redis-cli -h {host} -p 3320 --stat -i 0.1 | grep -m1 '^550 '");
    assert!(Command::new("timeout").args(["60", "sh", "-c", &stat]).status().unwrap().success());
}

#[tokio::test]
async fn a_pipeline_and_a_transaction_keep_their_order_around_a_command_for_all_nodes() {
    let nodes = start().await;
    let mut client = nodes.client(1);
    let commands = [
        "SET a 1",
        "SLOWLOG RESET",
        "GET a",
        "MULTI",
        "SET a 2",
        "CLIENT KILL ID 1",
        "GET a",
        "EXEC",
        "INFO keyspace stats",
        "FLUSHALL",
    ];
    for command in commands {
        client.add(&command.split(' ').map(str::as_bytes).collect::<Vec<_>>());
    }
    client.send();
    for expected in ["+OK", "+OK", "1", "+OK", "+QUEUED", "+QUEUED", "+QUEUED", "*3", "+OK", ":0", "2"] {
        let answer = client.answer();
        assert!(
            [Answer::Line(expected), Answer::Value(expected.as_bytes())].contains(&answer),
            "{answer:?} for {expected}"
        );
    }
    let Answer::Value(info) = client.answer() else { panic!("INFO has failed") };
    let info = String::from_utf8_lossy(info);
    assert!(info.contains("db0:keys=1,") || !info.contains("mizuya_nodes:3"), "INFO has seen the FLUSHALL behind it");
}

/// As behind NAT: connections between the members come from 127.0.0.1, where no member listens. UDP is blocked, so no
/// datagram shows a member's own address.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_whose_connections_come_from_another_address_is_reached() {
    let place = Place::new();
    let _members = place.cluster_without_udp(2).await;
    for member in 1..=2 {
        let mut client = client_port::Client::connect(place.address(member, 3320)).await.unwrap();
        let list = client.ask_text("CLIENT LIST").await;
        assert!(list.contains("id="), "{list}");
    }
}

#[tokio::test]
async fn a_connection_to_one_node_is_listed_and_killed_through_another() {
    let nodes = start().await;
    let connect = async |member| client_port::Client::connect(nodes.place.address(member, 3320)).await.unwrap();
    let mut victim = connect(1).await;
    let mut bystander = connect(2).await;
    victim.ask("CLIENT SETNAME victim").await;
    let id = String::from_utf8(victim.ask("CLIENT ID").await).unwrap().trim_matches([':', '\r', '\n']).to_owned();
    assert_ne!(bystander.ask("CLIENT ID").await, victim.ask("CLIENT ID").await);

    let listed = ask_all(&nodes, 3, &["CLIENT", "LIST", "ID", &id]);
    assert!(listed.contains(" name=victim ") && listed.matches("id=").count() == 1, "{listed}");
    assert_eq!(ask_all(&nodes, 3, &["CLIENT", "KILL", "ID", &id, "MAXAGE", "1000"]), "0\n");
    assert_eq!(ask_all(&nodes, 3, &["CLIENT", "KILL", "ID", &id]), "1\n");
    assert_eq!(victim.rest().await, b"");

    assert_eq!(bystander.ask("CLIENT KILL 192.0.2.1:1").await, b"-ERR No such client\r\n");
    let own_address = bystander.stream.local_addr().unwrap();
    assert_eq!(bystander.ask(&format!("CLIENT KILL ADDR {own_address}")).await, b":0\r\n");
    assert_eq!(bystander.ask(&format!("CLIENT KILL {own_address}")).await, b"+OK\r\n");
    assert_eq!(bystander.rest().await, b"");

    let mut client = connect(1).await;
    let own_address = client.stream.local_addr().unwrap();
    for command in ["MULTI", &format!("CLIENT KILL {own_address}"), "SET a 1"] {
        client.ask(command).await;
    }
    assert_eq!(client.ask("EXEC").await, b"*2\r\n+OK\r\n+OK\r\n");
    assert_eq!(client.rest().await, b"");
}

#[tokio::test]
async fn a_node_that_hangs_is_named_instead_of_being_left_out_silently() {
    let nodes = start().await;
    nodes.freeze(3);
    let info = redis_cli(&nodes, 1, &["INFO", "stats"]);
    assert!(!info.contains("mizuya_unreachable_nodes:0"), "{info}");
    let refused = redis_cli(&nodes, 1, &["LATENCY", "HISTOGRAM"]);
    assert!(refused.starts_with("UNAVAILABLE") && refused.contains(&nodes.place.name(3)), "{refused}");
}

#[tokio::test]
async fn object_describes_an_entry_without_using_it_and_oversized_values_are_counted() {
    let port = client_port::Port::single().await;
    let mut client = port.client().await;
    for (command, reply) in [
        ("OBJECT FREQ nothing", "$-1"),
        ("SET text x", "+OK"),
        ("OBJECT FREQ text", ":0"),
        ("GET text", "$1"),
        ("OBJECT ENCODING text", "$6\r\nembstr"),
        ("OBJECT FREQ text", ":1"),
        ("OBJECT IDLETIME text", "-ERR entries have no access time"),
        ("HSET hash a 1", ":1"),
        ("OBJECT ENCODING hash", "$8\r\nlistpack"),
        ("SETRANGE text 100000000 x", "-ERR string exceeds"),
    ] {
        let answer = String::from_utf8(client.ask(command).await).unwrap();
        assert!(answer.starts_with(reply), "{command}: {answer}");
    }
    client.until("ACTIVITY", |json| json.contains(r#""oversizedValues":1"#)).await;
}
