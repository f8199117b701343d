//! Clients that make a node hold memory: with their connections' state, unread replies, or commands on large values.

use std::io::Write;

use mizuya_settings::{Isolation, Settings};
use mizuya_testkit::{Answer, Client, Cluster, Network, frame};

const MIB: usize = 1 << 20;

/// Adds elements of 16 bytes with `HSET` or `ZADD`.
fn add_elements(client: &mut Client, command: &str, key: &str, count: usize) {
    for first in (0..count).step_by(1000) {
        let elements: Vec<_> = (first..first + 1000).map(|number| format!("{number:016} {number:016}")).collect();
        client.expect(&[(&format!("{command} {key} {}", elements.join(" ")), ":1000")]);
    }
}

/// Sends a command through 60 connections to three nodes at once.
fn expect_of_60_clients(network: &Network, command: &str, reply: &str) {
    let mut clients: Vec<_> = (0..60).map(|number| network.client(number % 3 + 1)).collect();
    for client in &clients {
        client.write(format!("{command}\r\n").as_bytes());
    }
    let others: Vec<_> = clients.iter_mut().map(|client| client.receive().text).filter(|text| text != reply).collect();
    assert!(others.is_empty(), "{} commands failed: {}", others.len(), others[0]);
}

#[test]
fn the_watched_keys_of_all_connections_share_one_limit() {
    let cluster = Cluster::new(1).started();
    let watch = format!("WATCH {}", ["a", "b", "c", "d"].map(|letter| letter.repeat(60_000)).join(" "));
    let mut clients: Vec<_> = (0..30).map(|_| cluster.client(1)).collect();
    let accepted = clients.iter_mut().map(|client| client.ask_text(&watch)).filter(|reply| reply == "+OK").count();
    assert_eq!(accepted, 4 * MIB / 240_000);
    let mut refused = clients.pop().unwrap();
    refused.expect(&[("MULTI", "+OK"), ("SET key 1", "+QUEUED"), ("EXEC", "-EXECABORT")]);
    refused.expect(&[("WATCH key", "+OK"), ("MULTI", "+OK"), ("SET key 1", "+QUEUED"), ("EXEC", "*1 +OK")]);
    refused.expect(&[(&watch, "-OVERLOADED")]);
    clients[0].expect(&[("UNWATCH", "+OK")]);
    refused.expect(&[("UNWATCH", "+OK"), (&watch, "+OK")]);
    drop(clients);
    cluster.client(1).ask_until(&watch, |reply| reply == "+OK\r\n");
}

#[test]
fn names_prefixes_and_the_unsent_replies_of_a_transaction_count_as_memory_of_their_connection() {
    let cluster = Cluster::new(1).started();
    let mut observer = cluster.client(1);
    for key in ["a", "b", "c"] {
        assert_eq!(observer.call(&[b"SET", key.as_bytes(), &vec![b'v'; 6 * MIB]]), Answer::Line("+OK"));
    }
    let name = "n".repeat(1000);
    let prefixes: Vec<_> = (0..64).map(|number| format!("PREFIX {number:0250}")).collect();
    for (commands, least) in [
        (format!("CLIENT SETNAME {name}\r\nCLIENT SETINFO LIB-NAME {name}\r\n"), 2000),
        (format!("HELLO 3\r\nCLIENT TRACKING ON BCAST {}\r\n", prefixes.join(" ")), 64 * 250),
        ("MULTI\r\nPING\r\nGETDEL a\r\nGETDEL b\r\nGETDEL c\r\nEXEC\r\n".to_owned(), 18 * MIB),
    ] {
        let mut client = cluster.client(1);
        let list = format!("CLIENT LIST ID {}", &client.ask_text("CLIENT ID")[1..]);
        client.write(commands.as_bytes());
        let held = |line: &str| line.split_once("tot-mem=")?.1.split_once(' ')?.0.parse::<usize>().ok();
        observer.ask_until(&list, |line| held(line) >= Some(least));
    }
}

#[test]
fn an_abandoned_transaction_gives_up_the_memory_that_another_client_waits_for() {
    let cluster = Cluster::new(1).started();
    let set: [&[u8]; 3] = [b"SET", b"key", &vec![b'v'; 6 * MIB]];
    let mut idle = cluster.client(1);
    idle.expect(&[("MULTI", "+OK")]);
    assert_eq!(idle.call(&set), Answer::Line("+QUEUED"));
    let mut other = cluster.client(1);
    other.socket().set_write_timeout(Some(mizuya_testkit::TIMEOUT)).unwrap();
    assert_eq!(other.call(&set), Answer::Line("+OK"));
    idle.disconnected();
}

#[test]
fn a_union_of_many_elements_is_too_slow_for_isolation() {
    let cluster = Cluster::new(1).with(|settings| Settings { isolation: Isolation::Strict, ..settings }).started();
    let mut client = cluster.client(1);
    add_elements(&mut client, "ZADD", "few", 10_000);
    add_elements(&mut client, "ZADD", "many", 100_000);
    client.expect(&[("MEMORY USAGE few ELEMENTS", ":10000"), ("ZUNIONSTORE union 2 few missing", ":10000")]);
    let reply = client.ask("ZUNIONSTORE union 2 many missing");
    assert!(reply.starts_with("-CROSSSLOT") && reply.contains("more than 100 ms"), "{reply}");
}

/// The primary executes forwarded commands on the stream that also carries the other clients' writes.
#[test]
fn unread_replies_with_a_large_hash_cost_its_primary_little_cpu_time() {
    let cluster = Cluster::new(2).started();
    let key = cluster.key_of(1);
    let cpu = || cluster.process(1).cpu();
    let at_start = cpu();
    add_elements(&mut cluster.client(1), "HSET", &key, 100_000);
    let when_built = cpu();
    let mut clients: Vec<_> = (0..100).map(|_| cluster.client(2)).collect();
    for client in &mut clients {
        client.write(format!("HGETALL {key}\r\n").repeat(16).as_bytes());
        assert_eq!(client.answer(), Answer::Line("*200000"));
    }
    let building = when_built.saturating_sub(at_start);
    let replying = cpu().saturating_sub(when_built);
    // The replies have 1,600 times as many fields as were written.
    assert!(replying < 4 * building, "{replying:?} for the replies, {building:?} for the writes");
}

#[test]
fn a_long_value_is_stored_as_it_arrives_and_copied_by_one_node_at_a_time() {
    const VALUE: usize = 60 * MIB;
    let large = |settings| Settings { replica_count: 3, max_memory: Some(1 << 30), ..settings };
    let cluster = Cluster::new(3).with(large).started();
    let [source, copy] = [2, 3].map(|member| cluster.key_of(member));
    let peaks = || [2, 3].map(|member| cluster.process(member).peak_memory() as usize);
    let idle = peaks();
    let assert_fewer_copies_than = |copies| {
        for (idle, peak) in idle.into_iter().zip(peaks()) {
            assert!(peak - idle < copies * VALUE, "the peak has grown by {} MiB", (peak - idle) / MIB);
        }
    };
    let value: Vec<_> = (0..=250).cycle().take(VALUE).collect();
    assert_eq!(cluster.client(1).call(&[b"SET", source.as_bytes(), &value]), Answer::Line("+OK"));
    assert_fewer_copies_than(2);
    let mut clients: Vec<_> = (0..9).map(|number| cluster.client(number % 3 + 1)).collect();
    for client in &clients {
        client.write(&frame(&["COPY", &source, &copy, "REPLACE"]));
    }
    assert!(clients.iter_mut().all(|client| client.receive().text == ":1"));
    // The source, the former copy, and the value as it is read and as it arrives.
    assert_fewer_copies_than(5);
    assert!(cluster.client(1).call(&[b"GET", copy.as_bytes()]) == Answer::Value(&value));
}

/// The kernel kills a node that exceeds its limit.
mod as_root {
    use nix::sys::resource::{Resource, getrlimit, setrlimit};

    use super::*;
    use crate::pods::Pods;

    /// Opens connections that each send `request` and then stall.
    fn survives_stalled_clients(count: usize, request: &[u8]) {
        let (_, most_files) = getrlimit(Resource::RLIMIT_NOFILE).unwrap();
        setrlimit(Resource::RLIMIT_NOFILE, most_files, most_files).unwrap();
        let pods = Pods::start(1);
        let mut bystander = pods.network.client(1);
        let stall = |_| {
            let client = pods.network.client(1);
            // The node may close the connection at any time.
            let _ = client.socket().write_all(request);
            bystander.expect(&[("PING", "+PONG")]);
            client
        };
        let _clients: Vec<_> = (0..count).map(stall).collect();
        pods.assert_alive();
    }

    fn set(value_bytes: usize) -> Vec<u8> {
        frame(&["SET", "key", &"v".repeat(value_bytes)])
    }

    #[test]
    #[ignore = "needs root"]
    fn a_node_survives_many_connections_that_watch_long_keys() {
        let [a, b, c, d] = ["a", "b", "c", "d"].map(|letter| letter.repeat(60_000));
        survives_stalled_clients(1500, &frame(&["WATCH", &a, &b, &c, &d]));
    }

    #[test]
    #[ignore = "needs root"]
    fn a_node_survives_many_open_transactions() {
        survives_stalled_clients(6000, &[frame(&["MULTI"]), set(60_000)].concat());
    }

    #[test]
    #[ignore = "needs root"]
    fn a_node_survives_many_incomplete_commands() {
        survives_stalled_clients(6000, &set(60_000)[..59_000]);
    }

    /// Rewrites a hash of 15 MB on node 1. After each rewrite, `request` leaves a reply with the hash unread.
    fn survives_old_versions_of_a_hash(through: u8, request: impl Fn(&mut Client, &str)) {
        let pods = Pods::start(through);
        let key = pods.network.key_of(1);
        let mut writer = pods.network.client(1);
        let rewrite_and_request = |version| {
            for field in 0..300 {
                writer.add(&[b"HSET", key.as_bytes(), format!("{field:03}").as_bytes(), &vec![version; 50_000]]);
            }
            writer.send();
            (0..300).for_each(|_| assert!(matches!(writer.answer(), Answer::Line(":0" | ":1"))));
            let mut client = pods.network.client(through);
            request(&mut client, &key);
            client
        };
        let _clients: Vec<_> = (0..25).map(rewrite_and_request).collect();
        pods.assert_alive();
    }

    #[test]
    #[ignore = "needs root"]
    fn a_node_survives_replies_that_clients_of_another_node_leave_unread() {
        survives_old_versions_of_a_hash(2, |client, key| client.write(&frame(&["HGETALL", key])));
    }

    #[test]
    #[ignore = "needs root"]
    fn a_node_survives_replies_that_wait_behind_a_blocked_command() {
        survives_old_versions_of_a_hash(1, |client, key| {
            client.write(format!("FETCH row LEASE 60000\r\nFETCH row WAIT 10000\r\nHGETALL {key}\r\n").as_bytes());
        });
    }

    #[test]
    #[ignore = "needs root"]
    fn full_nodes_serve_60_copies_of_a_long_value() {
        let pods = Pods::three_full();
        let value = vec![b'v'; 9 * MIB];
        assert_eq!(pods.network.client(1).call(&[b"SET", b"source", &value]), Answer::Line("+OK"));
        expect_of_60_clients(&pods.network, "COPY source copy REPLACE", ":1");
        pods.assert_alive();
    }

    #[test]
    #[ignore = "needs root"]
    fn full_nodes_serve_60_unions_of_a_large_sorted_set() {
        let pods = Pods::three_full();
        add_elements(&mut pods.network.client(1), "ZADD", "source", 100_000);
        expect_of_60_clients(&pods.network, "ZUNIONSTORE union 2 source missing", ":100000");
        pods.assert_alive();
    }
}
