//! Redis' own tools report on the whole cache, through any one node.

use std::{process::Command, time::Instant};

use mizuya_settings::{Environment, Settings};
use mizuya_testkit::{Answer, Client, Cluster, Network, workload::Keys};
use mizuya_wire::admin::{CacheActivity, PrefixStatistics};

use crate::embedded::Embedded;

/// Runs the real `redis-cli` and returns its output.
fn redis_cli(cluster: &Cluster, member: u8, args: &[&str]) -> String {
    let host = cluster.ip(member).to_string();
    let output = Command::new("redis-cli").args(["-h", &host, "-p", "3320"]).args(args).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

fn activity(client: &mut Client) -> CacheActivity {
    let Answer::Value(json) = client.call(&[b"ACTIVITY"]) else { panic!("ACTIVITY has failed") };
    let activity: CacheActivity = serde_json::from_slice(json).unwrap();
    assert!(activity.unreachable.is_empty(), "{:?}", activity.unreachable);
    activity
}

fn prefix(activity: &CacheActivity, prefix: &str) -> PrefixStatistics {
    activity.keys.iter().flat_map(|keys| &keys.prefixes).find(|row| row.prefix == prefix).cloned().unwrap()
}

#[track_caller]
fn assert_close(estimate: u64, truth: u64) {
    println!("estimated {estimate} for {truth}");
    assert!(estimate.abs_diff(truth) * 10 <= truth, "{estimate} is not within 10 % of {truth}");
}

#[test]
#[ignore = "needs Redis"]
fn a_hot_key_a_big_key_a_useless_prefix_and_a_slow_script_are_found_through_another_node() {
    const PAGES: Keys = Keys::new("page:", 100);
    const FLAG: Keys = Keys::new("flag:", 10);
    let cluster = Cluster::new(3).started();
    let client = &mut cluster.client(1);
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

    let found = activity(&mut cluster.client(2));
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
    assert!(redis_cli(&cluster, 3, &["HOTKEYS", "GET"]).contains("by-commands\nflag:7\n"));
    FLAG.missing(client, [7; 2000]);
    assert!(
        redis_cli(&cluster, 3, &["--hotkeys"])
            .lines()
            .any(|line| line.starts_with("hot key found") && line.contains("flag:7"))
    );
    let script = found.slow_log.iter().find(|command| command.args[0] == "EVAL").unwrap();
    assert!(script.duration_us >= 50_000 && script.args[3] == "report:1", "{script:?}");
    assert!(redis_cli(&cluster, 3, &["SLOWLOG", "GET", "-1"]).contains("\nreport:1\n"));
    assert!(redis_cli(&cluster, 3, &["LATENCY", "LATEST"]).starts_with("command\n"));
    assert_eq!(redis_cli(&cluster, 2, &["SLOWLOG", "RESET"]), "OK\n");
    for _ in 0..2 {
        assert_eq!(redis_cli(&cluster, 1, &["SLOWLOG", "LEN"]), "0\n");
    }

    for path in ["/", "/_stats", "/metrics"] {
        let (_, page) = cluster.http(1, path);
        assert!(["flag:", "export:1", "search:", "report:1"].iter().all(|name| !page.contains(name)), "{path}");
    }
}

#[test]
#[ignore = "needs Redis"]
fn info_counts_the_keys_commands_and_errors_of_all_nodes() {
    let cluster = Cluster::new(3).started();
    Keys::new("plain:", 10).write(&mut cluster.client(1), 0..300);
    let second = &mut cluster.client(2);
    Keys { options: &["EX", "1000"], ..Keys::new("volatile:", 10) }.write(second, 0..200);
    second.call(&[b"LPUSH", b"plain:1", b"item"]);
    second.call(&[b"SELECT", b"3"]);
    Keys::new("other:", 10).write(second, 0..50);

    let info = redis_cli(&cluster, 3, &["INFO", "everything"]);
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
    let histogram = redis_cli(&cluster, 1, &["LATENCY", "HISTOGRAM", "SET"]);
    assert!(
        histogram.starts_with("set\ncalls\n550\nhistogram_usec\n") && histogram.ends_with("\n550\n"),
        "{histogram}"
    );

    let host = cluster.ip(3);
    let stat = format!("stdbuf -oL redis-cli -h {host} -p 3320 --stat -i 0.1 | grep -m1 '^550 '");
    assert!(Command::new("timeout").args(["60", "sh", "-c", &stat]).status().unwrap().success());
}

#[test]
fn a_pipeline_and_a_transaction_keep_their_order_around_a_command_for_all_nodes() {
    let cluster = Cluster::new(3).started();
    let mut client = cluster.client(1);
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
    assert!(info.contains("db0:keys=1,"), "INFO has seen the FLUSHALL behind it");
}

/// As behind NAT: connections between the members come from 127.0.0.1, where no member listens. UDP is blocked, so no
/// datagram shows a member's own address.
#[test]
fn a_member_whose_connections_come_from_another_address_is_reached() {
    let network = Network::default();
    let _members = Embedded::cluster(&network, 2, Embedded::member_without_udp);
    for member in 1..=2 {
        let mut client = network.client(member);
        let list = client.ask_text("CLIENT LIST");
        assert!(list.contains("id="), "{list}");
    }
}

#[test]
#[ignore = "needs Redis"]
fn a_connection_to_one_node_is_listed_and_killed_through_another() {
    let cluster = Cluster::new(3).started();
    let mut victim = cluster.client(1);
    let mut bystander = cluster.client(2);
    victim.ask("CLIENT SETNAME victim");
    let id = victim.ask("CLIENT ID").trim_matches([':', '\r', '\n']).to_owned();
    assert_ne!(bystander.ask("CLIENT ID"), victim.ask("CLIENT ID"));

    let listed = redis_cli(&cluster, 3, &["CLIENT", "LIST", "ID", &id]);
    assert!(listed.contains(" name=victim ") && listed.matches("id=").count() == 1, "{listed}");
    assert_eq!(redis_cli(&cluster, 3, &["CLIENT", "KILL", "ID", &id, "MAXAGE", "1000"]), "0\n");
    assert_eq!(redis_cli(&cluster, 3, &["CLIENT", "KILL", "ID", &id]), "1\n");
    assert_eq!(victim.rest(), b"");

    assert_eq!(bystander.ask("CLIENT KILL 192.0.2.1:1"), "-ERR No such client\r\n");
    let own_address = bystander.socket().local_addr().unwrap();
    assert_eq!(bystander.ask(&format!("CLIENT KILL ADDR {own_address}")), ":0\r\n");
    assert_eq!(bystander.ask(&format!("CLIENT KILL {own_address}")), "+OK\r\n");
    assert_eq!(bystander.rest(), b"");

    let mut client = cluster.client(1);
    let own_address = client.socket().local_addr().unwrap();
    for command in ["MULTI", &format!("CLIENT KILL {own_address}"), "SET a 1"] {
        client.ask(command);
    }
    assert_eq!(client.ask("EXEC"), "*2\r\n+OK\r\n+OK\r\n");
    assert_eq!(client.rest(), b"");

    let mut of_user = [cluster.client(1), cluster.client(2)];
    assert_eq!(of_user.each_mut().map(|client| client.ask("PING")), ["+PONG\r\n"; 2]);
    redis_cli(&cluster, 3, &["CLIENT", "KILL", "USER", "default"]);
    assert!(of_user.iter_mut().all(|client| client.rest().is_empty()));
}

#[test]
#[ignore = "needs Redis"]
fn a_node_that_hangs_is_named_instead_of_being_left_out_silently() {
    // With the timeouts of `wan`, the paused node stays a member during the test.
    let cluster = Cluster::new(3).with(|settings| Settings { environment: Environment::Wan, ..settings }).started();
    cluster.pause(3);
    let info = redis_cli(&cluster, 1, &["INFO", "stats"]);
    assert!(!info.contains("mizuya_unreachable_nodes:0"), "{info}");
    let refused = redis_cli(&cluster, 1, &["LATENCY", "HISTOGRAM"]);
    assert!(refused.starts_with("UNAVAILABLE") && refused.contains(&cluster.name(3)), "{refused}");
}

#[test]
fn object_describes_an_entry_without_using_it_and_oversized_values_are_counted() {
    let node = Embedded::single();
    let mut client = node.client();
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
        let answer = client.ask(command);
        assert!(answer.starts_with(reply), "{command}: {answer}");
    }
    client.ask_until("ACTIVITY", |json| json.contains(r#""oversizedValues":1"#));
}
