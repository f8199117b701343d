//! By default, a cluster describes itself as a single Redis does.

use std::collections::BTreeMap;

use mizuya_testkit::{Client, Cluster, Redis, parse, wait_until};

use crate::differential::compare;

/// Returns the fields of `INFO`, each with its section and value.
fn info(client: &mut Client) -> BTreeMap<String, (String, String)> {
    let mut section = "";
    let mut fields = BTreeMap::new();
    for line in client.ask("INFO").lines() {
        section = line.strip_prefix("# ").unwrap_or(section);
        fields.extend(line.split_once(':').map(|(name, value)| (name.into(), (section.into(), value.into()))));
    }
    fields
}

fn number(client: &mut Client, name: &str) -> f64 {
    info(client)[name].1.parse().unwrap()
}

#[test]
fn info_has_the_rates_the_peak_and_the_tracking_clients_of_other_nodes() {
    let cluster = Cluster::new(3).started();
    let mut observer = cluster.client(1);
    let mut busy = cluster.client(2);
    let writes = parse(&format!("SET key {}\n", "x".repeat(1000)).repeat(500));
    let observe = || {
        busy.pipeline(&writes);
        ["ops_per_sec", "input_kbps"].map(|name| number(&mut observer, &format!("instantaneous_{name}")))
    };
    // Only the writes have this many bytes per command.
    wait_until("INFO shows the writes", observe, |[commands, kib]| *commands > 0.0 && *kib > commands / 2.0);
    let observe = || number(&mut observer, "instantaneous_input_kbps");
    wait_until("INFO has forgotten the writes", observe, |kib| *kib < 100.0);

    busy.expect(&[("SETRANGE large 4000000 x", ":"), ("HELLO 3", "%"), ("CLIENT TRACKING ON", "+OK")]);
    let full = number(&mut observer, "used_memory");
    busy.expect(&[("DEL large", ":1")]);
    wait_until("the value is freed", || number(&mut observer, "used_memory"), |used| *used < full / 2.0);
    assert!(number(&mut observer, "used_memory_peak") >= full);
    assert_eq!(info(&mut observer)["tracking_clients"].1, "1");
}

mod with_redis_8 {
    use super::*;

    const QUESTIONS: &str = "
ROLE
ROLE x
READONLY
READWRITE
ASKING
CLUSTER
CLUSTER HELP
CLUSTER INFO
CLUSTER KEYSLOT
CLUSTER KEYSLOT a
CLUSTER MYID
CLUSTER NODES
CLUSTER SHARDS
CLUSTER SLOTS
CLUSTER MYSHARDID
CLUSTER COUNTKEYSINSLOT 1
CLUSTER NONSENSE
CONFIG GET cluster-enabled
CONFIG GET databases
CONFIG GET slave-read-only
CONFIG GET replica-read-only
INFO cluster
SENTINEL MASTERS
SELECT 2
MSET a 1 b 2
MGET a b
MOVE a 3
SELECT 16
MULTI
CLUSTER SLOTS
READONLY
ROLE
EXEC
EVAL \"return redis.call('ROLE')\" 0
FLUSHALL
";

    /// The fields of `INFO` that describe the kind of server, and its state.
    const SAME_VALUES: &str = "redis_mode arch_bits cluster_enabled role connected_slaves master_failover_state \
        master_replid2 second_repl_offset repl_backlog_active loading async_loading rdb_bgsave_in_progress \
        rdb_last_bgsave_status aof_enabled aof_rewrite_in_progress aof_last_write_status blocked_clients";

    #[test]
    #[ignore = "needs Redis 8"]
    fn every_question_about_the_mode_is_answered_as_a_single_redis_does() {
        let cluster = Cluster::new(3).started();
        let redis = Redis::version_8();
        for (member, protocol) in [(1, 2), (2, 3)] {
            let mut clients = [cluster.client(member), redis.client()];
            let hello = parse(&format!("HELLO {protocol}"));
            // The pairs `mode` and `role`.
            let [ours, theirs] = clients.each_mut().map(|client| client.pipeline(&hello)[0].items[8..12].to_vec());
            assert_eq!(ours, theirs);
            let [ours, theirs] = &mut clients;
            compare(&parse(QUESTIONS), ours, theirs).unwrap_or_else(|difference| panic!("{difference}"));
        }
    }

    #[test]
    #[ignore = "needs Redis 8"]
    fn the_fields_of_info_have_the_sections_and_formats_of_redis() {
        let cluster = Cluster::new(3).started();
        let redis = Redis::version_8();
        let ours = info(&mut cluster.client(1));
        let theirs = info(&mut redis.client());
        for name in SAME_VALUES.split(' ') {
            assert_eq!(ours[name], theirs[name], "{name}");
        }
        let format = |(section, value): &(String, String)| {
            (section.clone(), value.parse::<i64>().is_ok(), value.trim_end_matches('%').parse::<f64>().is_ok())
        };
        let is_text = |name: &str| ["redis_git_sha1", "redis_build_id", "run_id", "master_replid"].contains(&name);
        for (name, field) in ours.iter().filter(|(name, _)| !name.starts_with("mizuya_") && !is_text(name)) {
            assert_eq!(Some(format(field)), theirs.get(name).map(format), "{name}");
        }
    }
}
