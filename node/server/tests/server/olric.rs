//! Olric's commands on real nodes. `make clients` runs Olric's own Go client.

use std::{collections::BTreeSet, thread};

use mizuya_settings::{ClientLimits, Settings};
use mizuya_testkit::{Client, Cluster, workload::Keys};
use serde_json::Value;

use crate::embedded::{Embedded, single};

const NOT_FOUND: &str = "-KEYNOTFOUND key not found";
const NOT_ACQUIRED: &str = "-LOCKNOTACQUIRED lock not acquired";
const NO_SUCH_LOCK: &str = "-NOSUCHLOCK no such lock";

fn clients_of(cluster: &Cluster) -> Vec<Client> {
    cluster.running().map(|member| cluster.client(member)).collect()
}

fn lock(client: &mut Client, arguments: &str) -> String {
    let reply = client.ask_text(&format!("DM.LOCK {arguments}"));
    assert!(reply.starts_with('+') && reply.len() == 33, "{reply}");
    reply[1..].to_owned()
}

/// Opens a connection whose `DM.LOCK` waits.
fn waiter(waiter: Client, observer: &mut Client, arguments: &str) -> Client {
    waiter.write(format!("DM.LOCK {arguments}\r\n").as_bytes());
    observer.ask_until("CLIENT LIST", |list| list.contains("cmd=dm.lock"));
    waiter
}

/// Polls `STATS`, because a key is counted twice or not at all while its partition moves.
fn await_stats(client: &mut Client, wanted: impl Fn(&Value) -> bool) {
    let parse = |reply: &str| serde_json::from_str(reply.lines().nth(1)?).ok();
    client.ask_until("STATS CR", |reply| parse(reply).is_some_and(|stats| wanted(&stats)));
}

#[test]
fn olric_clients_are_told_one_address_that_they_can_reach() {
    let node = Embedded::single();
    assert_eq!(node.client().ask_strings("CLUSTER.MEMBERS"), [&node.address.to_string(), "true"]);

    let clients = ClientLimits { announce: Some("cache.example:80".to_owned()), ..ClientLimits::default() };
    let node = Embedded::with(Settings { clients, ..single() });
    let exchanges = [
        ("cluster.members", "*1 *3 $16 cache.example:80 :0 $4 true"),
        ("cluster.routingtable", "*1 *3 :0 *1 $16 cache.example:80 *0"),
        ("CLUSTER.ROUTINGTABLE 1", "-ERR wrong number of arguments for 'cluster.routingtable 1' command"),
        ("STATS FOO", "-INVALIDARGUMENT"),
    ];
    node.client().expect(&exchanges);

    for (address, is_valid) in [("[::1]:3320", true), ("cache", false), ("cache:0", false), ("redis://cache:1", false)]
    {
        let loaded = Settings::load(&format!("clients: {{ announce: '{address}' }}"));
        assert_eq!(loaded.is_ok(), is_valid, "{address}");
    }
}

/// In Olric, a node that doesn't own the key answers `DM.DEL` with 0, and turns `DM.EXPIRE` into a write of an empty
/// value. With replicas, `DM.EXPIRE` and `DM.LOCKLEASE` lose the value even on the owner.
#[test]
fn olric_commands_work_through_every_node_and_their_changes_survive_the_loss_of_one() {
    let mut cluster = Cluster::new(3).started();
    let mut clients = clients_of(&cluster);
    let mut tokens = Vec::new();
    for number in 0..30 {
        let client = &mut clients[number % 3];
        let token = lock(client, &format!("locks {number} 0 PX 600000"));
        let exchanges = [
            (&*format!("DM.PUT m kept:{number} old"), "+OK"),
            (&format!("DM.GETPUT m kept:{number} older"), "$3 old"),
            (&format!("DM.CAS m kept:{number} other new"), "*2 :0 $"),
            (&format!("DM.CAS m kept:{number} older new"), "*2 :1 $-1"),
            (&format!("DM.EXPIRE m kept:{number} 600.5"), "+OK"),
            (&format!("DM.EXPIRE m none:{number} 600"), NOT_FOUND),
            (&format!("DM.GET m none:{number} RW"), "$-1"),
            (&format!("DM.PUT m deleted:{number} v"), "+OK"),
            (&format!("DM.PUT destroyed {number} v"), "+OK"),
            (&format!("DM.LOCKLEASE locks {number} {token} 900"), "+OK"),
            ("DM.INCR counters n 2", &format!(":{}", 2 * number + 2)),
        ];
        client.expect(&exchanges);
        tokens.push(token);
    }
    let deleted: Vec<_> = (0..30).map(|number| format!("deleted:{number}")).collect();
    clients[1].expect(&[(&format!("DM.DEL m {}", deleted.join(" ")), ":30"), ("DM.DESTROY destroyed", "+OK")]);
    await_stats(&mut clients[2], |stats| {
        let maps = &stats["partitions"]["0"]["dmaps"];
        let totals = &stats["dmaps"];
        maps["m"]["length"] == 30
            && maps["destroyed"].is_null()
            && totals["entries_total"] == 61
            && totals["get_misses"].as_u64() > Some(0)
    });

    cluster.stop(3);
    let client = &mut clients[0];
    let kept: BTreeSet<_> = (0..30).map(|number| format!("kept:{number}")).collect();
    assert_eq!(client.scan_all("DM.SCAN 0 m", "COUNT 4"), kept);
    assert_eq!(client.scan_all("DM.SCAN 0 m", r"MATCH 't:1\d$'").len(), 10);
    assert_eq!(client.scan_all("DM.SCAN 0 m", "RC").len(), 0);
    assert_eq!(client.scan_all("DM.SCAN 0 destroyed", "").len(), 0);
    for (number, token) in tokens.iter().enumerate() {
        let unlock = format!("DM.UNLOCK locks {number} {token}");
        client.expect(&[(&format!("DM.GET m kept:{number}"), "$3 new"), (&unlock, "+OK")]);
    }
}

/// The first six commands crash Olric, or keep one of its cores busy forever.
#[test]
fn malformed_olric_commands_get_an_error() {
    let node = Embedded::single();
    let long = "k".repeat(256);
    let exchanges = [
        ("DM.PUT d k v EX", "-ERR syntax error"),
        ("DM.LOCK d k 1 EX", "-ERR syntax error"),
        ("DM.SCAN 9999 d 0", "-INVALIDARGUMENT the routing table has one partition"),
        ("DM.SCAN 0 d 0 MATCH", "-ERR syntax error"),
        ("DM.GETENTRY d", "-ERR unknown command"),
        ("DM.SCAN 0 d 0 FOO", "-ERR syntax error"),
        ("DM.SCAN 0 d x", "-ERR invalid cursor"),
        ("DM.SCAN 0 d 18446744073709551615 COUNT 0", "*2 $1 0 *0"),
        ("DM.SCAN 0 d 0 MATCH (", "-ERR error parsing regexp"),
        // Its automaton would have a billion states.
        ("DM.SCAN 0 d 0 MATCH a[ab]{30}$", "-ERR error parsing regexp"),
        ("DM.SCAN 0 d 0 MATCH ((a{999}){999}){999}", "-ERR error parsing regexp"),
        ("DM.SCAN 0 db1 0", "-INVALIDARGUMENT"),
        ("DM.DESTROY db1", "-INVALIDARGUMENT"),
        (r#"DM.DESTROY "\x00scripts""#, "-INVALIDARGUMENT"),
        ("DM.LOCK d k NaN", "-ERR value is not a valid float"),
        ("DM.LOCK d k 1e300 NX", "-ERR syntax error"),
        (&format!("DM.EXPIRE d {long} 1"), "-KEYTOOLARGE key too large"),
        (&format!("DM.PUT {} k v", long.repeat(5)), "-INVALIDARGUMENT the name of a map can have at most"),
        ("HSET hash field value", ":1"),
        ("DM.GET cc-relay hash RW", "-WRONGTYPE"),
        ("DM.INCR cc-relay hash 1", "-WRONGTYPE"),
        ("DM.CAS cc-relay hash '' v", "-WRONGTYPE"),
        ("DM.UNLOCK cc-relay hash 00", NO_SUCH_LOCK),
    ];
    node.client().expect(&exchanges);
}

#[test]
fn an_olric_lock_has_one_holder_at_a_time() {
    const ROUNDS: usize = 20;
    let cluster = Cluster::new(3).started();
    let increment = |mut client: Client| {
        for _ in 0..ROUNDS {
            let token = lock(&mut client, "m lock 600");
            let count: usize = client.ask_strings("DM.GET m count")[0].parse().unwrap();
            let exchanges = [
                (&*format!("DM.PUT m count {}", count + 1), "+OK"),
                (&format!("DM.UNLOCK m lock {token}"), "+OK"),
                (&format!("DM.UNLOCK m lock {token}"), NO_SUCH_LOCK),
            ];
            client.expect(&exchanges);
        }
    };
    let mut clients = clients_of(&cluster);
    clients[0].expect(&[("DM.PUT m count 0", "+OK")]);
    let workers = clients_of(&cluster).into_iter().chain(clients_of(&cluster));
    thread::scope(|scope| workers.for_each(|client| drop(scope.spawn(|| increment(client)))));
    assert_eq!(clients[1].ask_strings("DM.GET m count"), [(6 * ROUNDS).to_string()]);

    let expired = lock(&mut clients[0], "m lock 0 PX 50");
    lock(&mut clients[1], "m lock 600");
    let exchanges = [
        (&*format!("DM.PLOCKLEASE m lock {expired} 1000"), NO_SUCH_LOCK),
        ("DM.LOCK m lock 0", NOT_ACQUIRED),
        ("DM.LOCK m lock 0.05", NOT_ACQUIRED),
        // Like the blocking commands of Redis, it doesn't wait in a transaction or script.
        ("EVAL \"return redis.pcall('DM.LOCK', 'm', 'lock', 600)\" 0", NOT_ACQUIRED),
        ("MULTI", "+OK"),
        ("DM.LOCK m lock 600", "+QUEUED"),
        ("EXEC", &format!("*1 {NOT_ACQUIRED}")),
    ];
    clients[2].expect(&exchanges);
}

/// In Olric the abandoned request takes the lock later, and no client has its token.
#[test]
fn a_client_that_has_gone_stops_waiting_for_an_olric_lock() {
    let node = Embedded::single();
    let mut holder = node.client();
    let token = lock(&mut holder, "m lock 0");
    drop(waiter(node.client(), &mut holder, "m lock 600"));
    holder.ask_until("CLIENT LIST", |list| !list.contains("cmd=dm.lock"));
    holder.expect(&[(&format!("DM.UNLOCK m lock {token}"), "+OK")]);
    lock(&mut holder, "m lock 0");
}

#[test]
fn a_node_that_shuts_down_tells_waiters_for_an_olric_lock_to_try_again() {
    let node = Embedded::single();
    let mut holder = node.client();
    lock(&mut holder, "m lock 0");
    let mut waiter = waiter(node.client(), &mut holder, "m lock 600");
    node.close();
    assert!(waiter.rest().starts_with(b"-TRYAGAIN "));
}

#[test]
fn rules_hold_for_olric_commands() {
    let maps = r#"[
        {"rules": [
            {"prefix": "stale:", "serve_stale": "1h"},
            {"prefix": "shadow:", "shadow": true},
            {"prefix": "off:", "enabled_percent": 0}
        ]},
        {"name": "brief", "default_ttl": "50ms"}
    ]"#;
    let node = Embedded::with(Settings { maps: serde_json::from_str(maps).unwrap(), ..single() });
    let mut client = node.client();
    let exchanges = [
        ("DM.PUT cc-relay shadow:1 v", "+OK"),
        ("DM.GET cc-relay shadow:1 RW", "$-1"),
        ("DM.INCR cc-relay off:1 1", ":1"),
        ("DM.INCR cc-relay off:1 1", ":1"),
        ("DM.PUT cc-relay stale:1 old", "+OK"),
        ("INVALIDATE stale:1", ":1"),
        // The first reader refills the value, and the others get the stale one.
        ("DM.GET cc-relay stale:1 RW", "$-1"),
    ];
    client.expect(&exchanges);
    node.client().expect(&[("DM.GET cc-relay stale:1", "$3 old")]);

    for write in ["DM.INCR brief k 1", "DM.INCRBYFLOAT brief k 1", "DM.GETPUT brief k v", "DM.CAS brief k '' v"] {
        assert!(!client.ask_text(write).starts_with('-'), "{write}");
        client.ask_until("DM.GET brief k", |reply| reply.starts_with(NOT_FOUND));
    }

    // A change of the key revokes its fill lease, whichever database the writer has selected.
    let mut writer = node.client();
    writer.expect(&[("SELECT 1", "+OK")]);
    for change in ["DM.DEL cc-relay row", "DM.DESTROY cc-relay", "DM.PUT cc-relay row new"] {
        let token = client.ask_strings("FETCH row").remove(2);
        assert!(!writer.ask_text(change).starts_with('-'), "{change}");
        client.expect(&[(&format!("FILL row {token} outdated"), "$-1")]);
    }
}

#[test]
fn a_full_cache_evicts_entries_of_named_maps_and_keeps_protected_olric_locks() {
    let change = |settings| Settings {
        max_memory: Some(8 << 20),
        maps: serde_json::from_str(r#"[{"name": "locks", "rules": [{"prefix": "", "eviction": "last"}]}]"#).unwrap(),
        ..settings
    };
    let cluster = Cluster::new(2).with(change).started();
    let mut clients = clients_of(&cluster);
    let token = lock(&mut clients[0], "locks job 0");
    let value = "v".repeat(20_000);
    for number in 0..1500 {
        clients[number % 2].expect(&[(&format!("DM.PUT pages {number} {value}"), "+OK")]);
    }
    clients[1].expect(&[("DM.LOCK locks job 0", NOT_ACQUIRED), (&format!("DM.UNLOCK locks job {token}"), "+OK")]);
    await_stats(&mut clients[0], |stats| stats["dmaps"]["evicted_total"].as_u64() > Some(1000));
    let listed = clients[0].scan_all("DM.SCAN 0 pages", "").len();
    assert!((100..500).contains(&listed), "{listed} pages are left");

    // The memory of a destroyed map is free for other keys.
    clients[0].expect(&[("DM.DESTROY pages", "+OK")]);
    let others = Keys::new("other:", 20_000);
    others.write(&mut cluster.client(1), 0..100);
    assert_eq!(others.missing(&mut cluster.client(2), 0..100).len(), 0);
    await_stats(&mut clients[1], |stats| stats["dmaps"]["entries_total"] == 100);
}
