//! Commands with keys on several nodes are all or nothing, also while a node pauses, and also if they are long.

use std::{
    sync::atomic::{AtomicBool, Ordering},
    thread::{scope, sleep},
    time::Duration,
};

use mizuya_settings::{Environment, Settings};
use mizuya_testkit::{Client, Cluster, Redis, Words};

/// Reads a set of keys, and deletes each of them and the set, as Magento's cache does for a tag.
const CLEAR_TAG: &str = "local keys = redis.call('SMEMBERS', KEYS[1]) \
    for _, key in ipairs(keys) do redis.call('UNLINK', key) end \
    redis.call('UNLINK', KEYS[1]) return #keys";
/// Scans for a prefix and deletes each key, as an object cache does to flush a group.
const CLEAR_GROUP: &str = "local cursor, count = '0', 0 repeat \
    local page = redis.call('SCAN', cursor, 'MATCH', ARGV[1]) cursor = page[1] \
    for _, key in ipairs(page[2]) do redis.call('DEL', key) count = count + 1 end \
    until cursor == '0' return count";

fn words(words: &[&str]) -> Words {
    words.iter().map(|word| (*word).to_owned()).collect()
}

fn call(client: &mut Client, command: &[&str]) -> String {
    client.pipeline(&[words(command)]).remove(0).text
}

fn save_pages(client: &mut Client, count: usize) {
    let save = |page: String| [words(&["SET", &page, "x"]), words(&["SADD", "tag", &page])];
    client.pipeline(&(0..count).flat_map(|number| save(format!("page:{number}"))).collect::<Vec<_>>());
}

/// With `wan`, no member is declared down during a pause that is longer than the lease of a lock.
#[test]
fn a_renamed_value_keeps_one_name_while_nodes_pause() {
    let cluster = Cluster::new(3).with(|settings| Settings { environment: Environment::Wan, ..settings }).started();
    let [here, there] = [2, 3].map(|member| cluster.key_of(member));
    let is_over = AtomicBool::new(false);
    let rename = |number: u8| {
        let mut client = cluster.client(1 + number % 3);
        let mut names = [&here, &there].map(|tag| format!("{{{tag}}}{number}"));
        call(&mut client, &["SET", &names[0], "value"]);
        while !is_over.load(Ordering::Relaxed) {
            let reply = call(&mut client, &["RENAME", &names[0], &names[1]]);
            if reply == "+OK" {
                names.reverse();
            } else {
                assert!(reply.contains("not executed"), "{reply}");
            }
        }
        assert_eq!([0, 1].map(|at| call(&mut client, &["EXISTS", &names[at]])), [":1", ":0"]);
    };
    scope(|threads| {
        for number in 0..16 {
            threads.spawn(move || rename(number));
        }
        for member in [1, 2, 3, 2] {
            sleep(Duration::from_millis(300));
            cluster.pause(member);
            sleep(Duration::from_millis(1200));
            cluster.resume(member);
        }
        is_over.store(true, Ordering::Relaxed);
    });
}

#[test]
fn a_script_that_clears_a_large_tag_is_isolated() {
    let cluster = Cluster::new(3).started();
    let mut client = cluster.client(1);
    save_pages(&mut client, 2100);
    assert_eq!(call(&mut client, &["EVAL", CLEAR_TAG, "1", "tag"]), ":2100");
    assert_eq!(call(&mut client, &["DBSIZE"]), ":0");
    assert_eq!(cluster.total(r#"mizuya_cross_slot_total{kind="script",result="isolated"}"#), 1);
}

#[test]
#[ignore = "needs Redis"]
fn delayed_deletions_give_the_replies_of_redis() {
    let scripts = [
        CLEAR_GROUP,
        "redis.call('DEL', 'page:1') redis.call('UNLINK', 'page:2') return redis.call('EXISTS', 'page:1', 'page:2')",
        "redis.call('DEL', 'page:1') redis.call('SET', 'page:1', 'new') redis.call('DEL', 'page:2') return 1",
        "redis.call('DEL', 'page:1') redis.call('SELECT', 1) redis.call('DEL', 'page:2') return 1",
        "redis.call('DEL', 'page:1') redis.call('DEL', 'page:2') return redis.error_reply('ERR after the deletions')",
        "redis.call('DEL', 'page:1') local ok = pcall(function() redis.call('DEL') end) return tostring(ok)",
        "redis.call('DEL', 'page:1') local ok = pcall(function() redis.call('INCR', 'tag') end) return tostring(ok)",
    ];
    let redis = Redis::start();
    let cluster = Cluster::new(3).started();
    for script in scripts {
        let [expected, found] = [redis.client(), cluster.client(1)].map(|mut client| {
            save_pages(&mut client, 2500);
            let commands: [&[&str]; 3] = [&["EVAL", script, "0", "page:*"], &["MGET", "page:1", "page:2"], &["DBSIZE"]];
            commands.map(|command| call(&mut client, command))
        });
        assert_eq!(found, expected, "{script}");
    }
}

mod as_root {
    use mizuya_testkit::root::Split;

    use super::*;

    /// Node 1 coordinates, and serves the clients. Node 2 stops before its streams to node 3 have timed out.
    #[test]
    #[ignore = "needs root"]
    fn a_node_that_stops_beside_a_cut_link_loses_no_key_and_leaves_no_half_move() {
        let mut cluster = Cluster::new(3).started();
        let is_over = AtomicBool::new(false);
        let rename = |mut client: Client, number: usize| {
            let mut moved = Vec::new();
            while !is_over.load(Ordering::Relaxed) {
                let names = ["from", "to"].map(|name| format!("{name}:{number}:{}", moved.len()));
                let is_set = call(&mut client, &["SET", &names[0], "value"]) == "+OK";
                moved.push(is_set.then(|| (call(&mut client, &["RENAME", &names[0], &names[1]]), names)));
                sleep(Duration::from_millis(20));
            }
            moved.into_iter().flatten().collect::<Vec<_>>()
        };
        let moves = scope(|threads| {
            let clients = (0..16).map(|number| (cluster.client(1), number));
            let movers: Vec<_> =
                clients.map(|(client, number)| threads.spawn(move || rename(client, number))).collect();
            sleep(Duration::from_millis(500));
            let _split = Split::between(&cluster, 2, &[3]);
            cluster.stop(2);
            is_over.store(true, Ordering::Relaxed);
            movers.into_iter().flat_map(|mover| mover.join().unwrap()).collect::<Vec<_>>()
        });
        let mut client = cluster.client(1);
        for (reply, names) in moves {
            let exists = names.each_ref().map(|name| call(&mut client, &["EXISTS", name]));
            let expected = if reply.contains("not executed") { [":1", ":0"] } else { [":0", ":1"] };
            assert_eq!(exists, expected, "{names:?}: {reply}");
        }
    }
}
