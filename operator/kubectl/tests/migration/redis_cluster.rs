//! A Redis Cluster as source and as target.

use std::process::Command;

use mizuya_testkit::{Redis, parse};

use crate::{
    contents::{Contents, contents, difference},
    program::{Migration, one_node},
};

struct RedisCluster([Redis; 3]);

impl RedisCluster {
    fn start() -> Self {
        let cluster = Self([(); 3].map(|()| Redis::start_with(&["--cluster-enabled", "yes"])));
        for node in &cluster.0 {
            node.client().expect(&[(&format!("CONFIG SET cluster-announce-ip {}", node.address().ip()), "+OK")]);
        }
        let addresses = cluster.0.each_ref().map(|node| node.address().to_string());
        manage(&format!("create {}", addresses.join(" ")));
        for node in &cluster.0 {
            node.client().ask_until("CLUSTER INFO", |info| info.contains("cluster_state:ok"));
        }
        cluster
    }

    /// Sends each line to every node. Only the key's owner accepts it.
    fn run(&self, lines: impl Iterator<Item = String>) {
        let commands = parse(&lines.collect::<Vec<_>>().join("\n"));
        for node in &self.0 {
            node.client().pipeline(&commands);
        }
    }

    fn contents(&self) -> Contents {
        self.0.iter().flat_map(|node| contents(node.address())).collect()
    }
}

fn manage(words: &str) {
    let output = Command::new("redis-cli").arg("--cluster").args(words.split(' ')).arg("--cluster-yes").output();
    assert!(output.as_ref().unwrap().status.success(), "{output:?}");
}

#[test]
#[ignore = "needs Redis"]
fn a_redis_cluster_is_migrated_from_all_primaries_while_slots_move_and_back() {
    let redis = RedisCluster::start();
    let cluster = one_node();
    let cache = cluster.client_address(1);
    let keys =
        || (0..300).flat_map(|n| [format!("k{n}"), format!("{{{n}}}k"), format!("{{}}{{{n}}}"), format!("}}{{{n}")]);
    redis.run(keys().map(|key| format!("RPUSH {key} first")));
    let migration = Migration::start(redis.0[0].address(), cache, &[]).following();
    let [from, to] = [0, 1].map(|node| redis.0[node].client().ask_strings("CLUSTER MYID").remove(0));
    manage(&format!("reshard {} --cluster-from {from} --cluster-to {to} --cluster-slots 200", redis.0[0].address()));
    redis.run(keys().step_by(3).map(|key| format!("DEL {key}")));
    redis.run(keys().step_by(5).map(|key| format!("RPUSH {key} second")));
    migration.finish();
    assert_eq!(contents(cache).len(), 880);
    assert_eq!(difference(&redis.contents(), &contents(cache)), None);

    cluster.client(1).expect(&[("DEL k1 k2", ":2"), ("HSET new a b", ":1")]);
    Migration::start(cache, redis.0[2].address(), &["--replace"]).finish();
    assert_eq!(difference(&contents(cache), &redis.contents()), None);
}

#[test]
#[ignore = "needs Redis"]
fn the_keys_that_one_primary_loses_stay_in_the_target() {
    let mut redis = RedisCluster::start();
    let cluster = one_node();
    redis.run((0..300).map(|number| format!("SET key:{number} 1")));
    let migration = Migration::start(redis.0[0].address(), cluster.client_address(1), &[]).following();
    redis.0[1].crash_and_restart();
    redis.0[1].client().ask(&format!("CONFIG SET cluster-announce-ip {}", redis.0[1].address().ip()));
    migration.fails_with(&["has restarted"]);
    cluster.client(1).expect(&[("DBSIZE", ":300")]);
}

/// `CLUSTER SLOTS` doesn't list a primary without slots.
#[test]
#[ignore = "needs Redis"]
fn a_slot_that_moves_to_a_new_primary_fails_the_migration() {
    let redis = RedisCluster::start();
    let new = Redis::start_with(&["--cluster-enabled", "yes"]);
    new.client().expect(&[(&format!("CONFIG SET cluster-announce-ip {}", new.address().ip()), "+OK")]);
    let owner = &redis.0[0];
    manage(&format!("add-node {} {}", new.address(), owner.address()));
    let [from, to] = [owner, &new].map(|node| node.client().ask_strings("CLUSTER MYID").remove(0));
    new.client().ask_until("CLUSTER INFO", |info| info.contains("cluster_state:ok"));
    // The tag `b` has the slot 3300.
    new.client().ask_until(&format!("CLUSTER SETSLOT 3300 IMPORTING {from}"), |reply| reply.starts_with("+OK"));
    let source = &mut owner.client();
    source.expect(&[("MSET {b}moved 1 {b}left 2", "+OK")]);
    source.ask_until(&format!("CLUSTER SETSLOT 3300 MIGRATING {to}"), |reply| reply.starts_with("+OK"));
    source.expect(&[(&format!("MIGRATE {} {} {{b}}moved 0 60000", new.address().ip(), new.address().port()), "+OK")]);
    let cluster = one_node();
    Migration::start(owner.address(), cluster.client_address(1), &["--once"])
        .fails_with(&["the slot 3300 of the source is being moved"]);

    // The plugin can't know whether the new primary has restarted since it took the first keys.
    let mut migration = Migration::start(owner.address(), cluster.client_address(1), &["--replace"]).following();
    source.expect(&[(&format!("MIGRATE {} {} {{b}}left 0 60000", new.address().ip(), new.address().port()), "+OK")]);
    for node in [&new, owner] {
        node.client().expect(&[(&format!("CLUSTER SETSLOT 3300 NODE {to}"), "+OK")]);
    }
    migration.until_printed("has other primaries");
    migration.fails_with(&[]);
}
