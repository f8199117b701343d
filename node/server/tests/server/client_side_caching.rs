//! `CLIENT TRACKING` on three nodes (rules I1 to I7, tracking).
//!
//! Events of one partition keep their order. So a test shows that a key is *not* invalidated by then changing a tracked
//! key with the same hash tag.

use std::{
    collections::BTreeMap,
    fs,
    net::SocketAddr,
    sync::atomic::{AtomicBool, Ordering},
    thread,
    time::Duration,
};

use mizuya_settings::{Auth, MAX_NEAR_CACHE_TTL, Settings};
use mizuya_testkit::{Client, Cluster, Reply, parse, wait_until};

use crate::embedded::{Embedded, single};

const EVERYTHING: &str = "*";

/// A client that keeps what it reads until it is invalidated.
struct CachingClient {
    connection: Client,
    cached: BTreeMap<String, String>,
    invalidated: Vec<String>,
}

impl CachingClient {
    fn new(cluster: &Cluster, member: u8, setup: &str) -> Self {
        Self::at(cluster.client_address(member), setup)
    }

    fn at(address: SocketAddr, setup: &str) -> Self {
        let connection = Client::connect(address);
        let mut client = Self { connection, cached: BTreeMap::new(), invalidated: Vec::new() };
        client.run(setup);
        client
    }

    fn tracking(cluster: &Cluster, member: u8, options: &str) -> Self {
        Self::new(cluster, member, &format!("HELLO 3\nCLIENT TRACKING ON {options}"))
    }

    fn apply(&mut self, push: &Reply) {
        assert_eq!(push.items[0].string(), "invalidate");
        if push.items[1].text == "_" {
            self.cached.clear();
            self.invalidated.push(EVERYTHING.to_owned());
        }
        for key in push.items[1].items.iter().map(Reply::string) {
            self.cached.remove(key);
            self.invalidated.push(key.to_owned());
        }
    }

    fn reply(&mut self) -> Reply {
        loop {
            let received = self.connection.receive();
            if !received.text.starts_with('>') {
                return received;
            }
            self.apply(&received);
        }
    }

    /// Sends the lines as one pipeline, and returns the last reply.
    fn ask(&mut self, lines: &str) -> Reply {
        let commands = parse(lines);
        self.connection.send_all(&commands);
        commands.iter().map(|_| self.reply()).last().unwrap()
    }

    fn run(&mut self, lines: &str) {
        let reply = self.ask(lines);
        assert!(!reply.text.starts_with('-'), "{lines}: {reply:?}");
    }

    /// Waits for the invalidation of a key, and returns all since the last call.
    fn invalidations_until(&mut self, key: &str) -> Vec<String> {
        while !self.invalidated.iter().any(|invalidated| invalidated == key) {
            let push = self.connection.receive();
            self.apply(&push);
        }
        std::mem::take(&mut self.invalidated)
    }

    /// Reads those of the keys that are not cached: some in one pipeline, and the others as rueidis does.
    fn read(&mut self, keys: &[String]) {
        let missing: Vec<_> = keys.iter().filter(|key| !self.cached.contains_key(*key)).cloned().collect();
        let is_plain = |key: &str| key.ends_with(['0', '2', '4', '6', '8']);
        let read = |key: &String| {
            if is_plain(key) { format!("GET {key}\n") } else { format!("MULTI\nPTTL {key}\nGET {key}\nEXEC\n") }
        };
        self.connection.send_all(&parse(&missing.iter().map(read).collect::<String>()));
        for key in missing {
            let reply = (0..if is_plain(&key) { 1 } else { 4 }).map(|_| self.reply()).last().unwrap();
            let value = reply.items.last().unwrap_or(&reply);
            if !value.text.starts_with('-') {
                self.cached.insert(key, value.text.clone());
            }
        }
    }

    /// Waits until every cached value is the one that `plain` reads.
    fn wait_until_current(&mut self, plain: &mut Self, what: &str) {
        let first_stale = || {
            self.run("PING");
            self.cached.clone().into_iter().find(|(key, value)| plain.ask(&format!("GET {key}")).text != *value)
        };
        wait_until(&format!("no stale value is cached after {what}"), first_stale, Option::is_none);
    }
}

#[test]
fn each_tracking_mode_is_told_of_its_keys_and_of_no_others() {
    let cluster = Cluster::new(3).started();
    let mut writer = CachingClient::new(&cluster, 1, "PING");
    let cases = [
        ("", "GET {t}a\nHLEN {t}b\nMGET {t}end other", vec!["{t}a", "{t}b"]),
        ("", "GET {t}end\nEVAL_RO 'return 1' 1 {t}c", vec!["{t}c"]),
        ("OPTIN", "CLIENT CACHING YES\nGET {t}end\nGET {t}a", vec![]),
        ("OPTIN", "CLIENT CACHING YES\nMULTI\nPTTL {t}a\nGET {t}end\nEXEC\nGET {t}b", vec!["{t}a"]),
        ("OPTOUT", "CLIENT CACHING NO\nGET {t}a\nGET {t}b\nGET {t}end", vec!["{t}b"]),
        ("OPTOUT", "CLIENT CACHING NO\nNOSUCHCOMMAND\nGET {t}end", vec![]),
        // Redis once kept the choice of `CLIENT CACHING` for the next mode.
        ("OPTIN", "CLIENT CACHING YES\nCLIENT TRACKING OFF\nCLIENT TRACKING ON OPTOUT\nGET {t}end", vec![]),
        ("BCAST PREFIX {t}b PREFIX {t}e", "PING", vec!["{t}b"]),
        ("NOLOOP", "MGET {t}a {t}end\nSET {t}end own", vec!["{t}a"]),
        ("BCAST NOLOOP PREFIX {t}own PREFIX {t}e", "SET {t}own 1", vec![]),
    ];
    for (number, (options, reads, expected)) in cases.into_iter().enumerate() {
        for member in 1..=3 {
            let tag = format!("{{{number}.{member}}}");
            let tagged = |text: &str| text.replace("{t}", &tag);
            let mut client = CachingClient::tracking(&cluster, member, &tagged(options));
            client.run(&tagged(reads));
            writer.run(&tagged("SET {t}a 1\nSET {t}b 1\nSET {t}c 1\nSET {t}end 1"));
            let expected: Vec<_> = expected.iter().copied().chain(["{t}end"]).map(tagged).collect();
            assert_eq!(client.invalidations_until(&tagged("{t}end")), expected, "{options}: {reads}");
        }
    }
}

#[test]
fn noloop_does_not_hide_the_expiry_of_a_field() {
    let cluster = Cluster::new(1).started();
    let mut client = CachingClient::tracking(&cluster, 1, "BCAST NOLOOP");
    client.run("HSET hash short 1 long 2\nHPEXPIRE hash 100 FIELDS 1 short");
    assert_eq!(client.invalidations_until("hash"), ["hash"]);
}

#[test]
fn every_way_in_which_a_value_ends_reaches_clients_of_all_nodes() {
    let cluster = Cluster::new(3).started();
    let mut writer = CachingClient::new(&cluster, 2, "PING");
    let mut clients: Vec<_> = (1..=3).map(|member| CachingClient::tracking(&cluster, member, "")).collect();
    let script = r#"EVAL "redis.call('SET', 'elsewhere', 1) return redis.call('DEL', 'key')" 0"#;
    let ends = [
        "DEL key",
        "PEXPIRE key 1",
        "RENAME key renamed",
        "INVALIDATE key",
        "INVALIDATEPREFIX ke",
        "INVALIDATETAG tag",
        "FLUSHDB",
        "MULTI\nAPPEND key more\nSET other 1\nEXEC",
        script,
    ];
    for end in ends {
        writer.run("SET key value TAGS tag");
        for client in &mut clients {
            // The invalidation for that `SET` may still be on its way.
            let read = || {
                client.read(&["key".to_owned()]);
                client.run("PING");
                client.cached.get("key").cloned()
            };
            wait_until("the value is cached", read, |value| value.as_deref() == Some(r"$5\r\nvalue"));
        }
        writer.run(end);
        thread::sleep(Duration::from_millis(2));
        for client in &mut clients {
            client.wait_until_current(&mut writer, end);
        }
    }
    // A row that is inserted into the database has no entry, but clients may have kept its absence.
    for client in &mut clients {
        client.run("GET inserted");
    }
    writer.run("INVALIDATE inserted");
    for client in &mut clients {
        client.invalidations_until("inserted");
    }
}

#[test]
fn a_client_is_told_of_its_own_write_before_the_reply() {
    let cluster = Cluster::new(3).started();
    let mut client = CachingClient::tracking(&cluster, 1, "");
    for number in 0..100 {
        let key = [format!("key-{number}")];
        client.read(&key);
        let write = format!("SET {} 1", key[0]);
        client.run(&if number % 3 == 0 { format!("MULTI\n{write}\nEXEC") } else { write });
        assert!(!client.cached.contains_key(&key[0]), "{key:?}");
    }
}

#[test]
fn cached_values_follow_concurrent_writers_in_a_full_cache_and_through_a_crash() {
    // On the second node, the tracking table holds fewer keys than the client reads.
    let small = |settings| Settings { max_memory: Some(8 << 20), near_cache_ttl: MAX_NEAR_CACHE_TTL, ..settings };
    let mut cluster = Cluster::new(3).with(small).started();
    let keys: Vec<_> = (0..400).map(|number| format!("key-{number}")).collect();
    let mut plain = CachingClient::new(&cluster, 1, "HELLO 3");
    let mut clients = [
        CachingClient::tracking(&cluster, 1, ""),
        CachingClient::tracking(&cluster, 2, ""),
        CachingClient::tracking(&cluster, 2, "BCAST"),
    ];
    let filler = "x".repeat(20_000);
    for round in 0..4 {
        let is_writing = AtomicBool::new(true);
        let mut writers = [1, 2].map(|member| CachingClient::new(&cluster, member, "PING"));
        thread::scope(|scope| {
            let writers = writers.iter_mut().enumerate().map(|(index, writer)| {
                let filler = &filler;
                scope.spawn(move || {
                    // Most keys are never written again, so only their eviction invalidates them.
                    let changes = (0..if round == 0 { 400 } else { 40 }).map(|key| format!("INCR key-{key}\n"));
                    let changes: String = changes.collect();
                    for step in 0..if round == 3 { 2 } else { 15 } {
                        let fillers =
                            (0..15).map(|number| format!("SET filler-{round}-{index}-{step}-{number} {filler}\n"));
                        writer.ask(&(fillers.collect::<String>() + &changes));
                    }
                })
            });
            let writers: Vec<_> = writers.collect();
            for (index, client) in clients.iter_mut().enumerate() {
                let keys =
                    [&keys[..], &(0..index * 200).map(|key| format!("absent-{key}")).collect::<Vec<_>>()].concat();
                let is_writing = &is_writing;
                scope.spawn(move || {
                    while is_writing.load(Ordering::Relaxed) {
                        client.run("PING");
                        client.read(&keys);
                        thread::sleep(Duration::from_millis(5));
                    }
                });
            }
            if round == 3 {
                cluster.kill(3);
            }
            let results: Vec<_> = writers.into_iter().map(thread::ScopedJoinHandle::join).collect();
            is_writing.store(false, Ordering::Relaxed);
            assert!(results.iter().all(Result::is_ok));
        });
        for client in &mut clients {
            client.wait_until_current(&mut plain, &format!("round {round}"));
        }
        if round == 2 {
            assert!(!plain.ask("INFO stats").text.contains(r"evicted_keys:0\r"));
            assert!(!clients[0].cached.is_empty(), "nothing stays cached");
        }
    }
}

#[test]
fn broadcasts_name_only_keys_that_the_user_may_read() {
    let users = tempfile::tempdir().unwrap();
    fs::write(users.path().join("app"), "one").unwrap();
    fs::write(users.path().join("default"), "two").unwrap();
    let permissions = [("app", "~{t}app:* db=0 +@all"), ("default", "~* +@all")];
    let auth = Auth {
        dir: Some(users.path().to_string_lossy().into_owned()),
        anonymous: false,
        permissions: permissions.map(|(name, rules)| (name.to_owned(), rules.to_owned())).into(),
    };
    let node = Embedded::with(Settings { auth, ..single() });
    let mut client = CachingClient::at(node.address, "HELLO 3 AUTH app one\nCLIENT TRACKING ON BCAST");
    assert!(client.ask("MONITOR").text.starts_with("-NOPERM"));
    CachingClient::at(
        node.address,
        "AUTH two\nSET {t}secret 1\nDM.PUT map {t}app:1 1\nSELECT 1\nSET {t}app:2 1\nSELECT 0\nSET {t}app:3 1",
    );
    assert_eq!(client.invalidations_until("{t}app:3"), ["{t}app:3"]);
}

#[test]
fn a_rule_that_hides_or_reveals_keys_reaches_the_clients_of_other_nodes() {
    let cluster = Cluster::new(3).started();
    let key = cluster.key_of(2);
    assert_eq!(cluster.client(1).ask_text(&format!("SET {key} 1")), "+OK");
    let mut client = CachingClient::tracking(&cluster, 1, "");
    let mut listener = CachingClient::tracking(&cluster, 3, "BCAST");
    let read = format!("GET {key}");
    client.run(&read);
    for (rule, is_hidden) in [(r#"{"shadow": true}"#, true), ("{}", false), (r#"{"enabled_percent": 0}"#, true)] {
        let maps = serde_json::from_str(&format!(r#"[{{"rules": [{rule}]}}]"#)).unwrap();
        cluster.process(2).configure(&Settings { maps, ..cluster.settings_of(2) });
        client.invalidations_until(&key);
        assert_eq!(client.ask(&read).text == "_", is_hidden, "{rule}");
    }
    listener.invalidations_until(EVERYTHING);
}

#[test]
fn a_node_invalidates_everything_before_it_closes_a_connection() {
    let node = Embedded::single();
    let mut tracking = node.client();
    tracking.expect(&[("HELLO 3", "%"), ("CLIENT TRACKING ON", "+OK"), ("GET a", "_")]);
    let mut plain = node.client();
    plain.expect(&[("HELLO 3", "%"), ("GET a", "_")]);
    node.close();
    assert_eq!(tracking.rest(), b">2\r\n$10\r\ninvalidate\r\n_\r\n");
    assert_eq!(plain.rest(), b"");
}

#[test]
fn tracking_that_could_not_work_is_refused() {
    let cluster = Cluster::new(1).started();
    for (lines, error) in [
        ("CLIENT TRACKING ON", "HELLO 3"),
        ("HELLO 3\nCLIENT TRACKING ON REDIRECT 1", "REDIRECT isn"),
        ("HELLO 3\nMULTI\nCLIENT TRACKING ON", "inside MULTI"),
        ("HELLO 3\nCLIENT TRACKING ON\nHELLO 2", "CLIENT TRACKING OFF"),
    ] {
        let reply = CachingClient::new(&cluster, 1, "PING").ask(lines);
        assert!(reply.text.starts_with("-ERR") && reply.text.contains(error), "{lines}: {reply:?}");
    }
}
