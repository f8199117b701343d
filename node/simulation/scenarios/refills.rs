//! Single-flight: one reader misses an expired value and fills it; the others get the stale value (rule R1, refills).

use std::{collections::BTreeSet, time::Duration};

use bytes::Bytes;
use mizuya_settings::{KeyRule, MapSettings};
use mizuya_store::{partition::partition_of, resp::Reply, rules::Rules};

use super::failures::hosts_of;
use crate::{
    cluster::Cluster,
    spec::ClusterSpec,
    world::{MAPS, PARTITIONS},
};

const OLD: Reply = Reply::Bulk(Bytes::from_static(b"old"));

impl Cluster {
    /// Adds a rule that serves stale values for a minute.
    pub(super) fn any_serves_stale(&mut self) {
        let rule =
            KeyRule { serve_stale: Duration::from_mins(1), fill_window: Duration::from_secs(10), ..KeyRule::default() };
        self.set_rules(&MapSettings { rules: vec![rule], ..MapSettings::default() });
    }

    pub(super) fn set_rules(&mut self, map: &MapSettings) {
        for host in self.nodes.running() {
            let node = self.nodes.node(host).expect("the node runs");
            node.protection().set_rules(Rules::new(std::slice::from_ref(map), MAPS[0]));
        }
    }
}

/// Returns a cluster with a value that has just expired, and the value's partition.
fn with_ended_value(seed: u64) -> (Cluster, usize) {
    let mut cluster = Cluster::healthy(ClusterSpec::THREE_NODES, seed);
    cluster.any_serves_stale();
    let set = ["SET", "ended", "old", "PX", "100"].map(|word| Bytes::copy_from_slice(word.as_bytes()));
    cluster.execute(0, &set);
    cluster.run_for(500);
    cluster.answers.clear();
    (cluster, partition_of(b"ended", PARTITIONS).index())
}

/// A client reads a row just before it is changed, and writes it just after the key was deleted. Meanwhile the primary
/// crashes.
#[test]
fn a_new_primary_knows_of_a_deletion() {
    for seed in 300..320 {
        let (mut cluster, partition) = with_ended_value(seed);
        let (primary, replica) = hosts_of(&cluster, partition);
        cluster.faults.no_automatic_restarts = true;
        for (host, command) in [(primary, "DEL ended"), (replica, "SET ended old EX 60"), (replica, "GET ended")] {
            let words: Vec<Bytes> = command.split(' ').map(|word| Bytes::copy_from_slice(word.as_bytes())).collect();
            cluster.begin(host, &words);
            while cluster.answers.is_empty() {
                cluster.run_for(1);
            }
            let answer = answer(&mut cluster);
            if host == primary {
                cluster.crash(primary);
                // Until the replica has taken over.
                cluster.run_for(3000);
            } else if command == "GET ended" {
                assert_eq!(answer, OLD, "seed {seed}\n{}", cluster.trace());
            }
        }
        cluster.run_for(10_000);
        get(&mut cluster, replica);
        assert_eq!(answer(&mut cluster), Reply::Nil, "seed {seed}\n{}", cluster.trace());
    }
}

/// Returns the token of a `FETCH` reply that grants the fill lease.
fn token(answer: &Reply) -> String {
    let Reply::Array(parts) = answer else { panic!("{answer:?}") };
    let [_, Reply::Bulk(role), Reply::Bulk(token), _] = &parts[..] else { panic!("{answer:?}") };
    assert_eq!(role, "refresh");
    String::from_utf8(token.to_vec()).unwrap()
}

/// A client reads a row just before it is changed, and its `FILL` comes when another member is primary and another
/// client has begun to read the new row (rule R1, refills).
#[test]
fn a_new_primary_refuses_a_fill_that_was_overtaken() {
    for seed in 500..520 {
        let mut cluster = Cluster::healthy(ClusterSpec::THREE_NODES, seed);
        cluster.faults.no_automatic_restarts = true;
        let (primary, replica) = hosts_of(&cluster, partition_of(b"row", PARTITIONS).index());
        let ask = |cluster: &mut Cluster, command: &str| ask(cluster, replica, command);
        let before = token(&ask(&mut cluster, "FETCH row"));
        assert_eq!(ask(&mut cluster, "DEL row"), Reply::Integer(0));
        cluster.crash(primary);
        let after = token(&ask(&mut cluster, "FETCH row"));
        assert_eq!(ask(&mut cluster, &format!("FILL row {before} old EX 60")), Reply::Nil, "seed {seed}");
        assert_eq!(ask(&mut cluster, &format!("FILL row {after} new EX 60")), Reply::OK, "seed {seed}");
        assert_eq!(ask(&mut cluster, "GET row"), Reply::Bulk(Bytes::from_static(b"new")), "seed {seed}");
    }
}

/// Two clients renew their fill leases for 20 seconds, during which the primary crashes. A tag that one of them will
/// fill with is invalidated at the start.
#[test]
fn a_renewed_token_outlives_its_primary_but_not_the_invalidation_of_its_tag() {
    for seed in 700..705 {
        let mut cluster = Cluster::healthy(ClusterSpec::THREE_NODES, seed);
        cluster.faults.no_automatic_restarts = true;
        let partition = partition_of(b"{row}a", PARTITIONS);
        let (primary, replica) = hosts_of(&cluster, partition.index());
        let [kept, overtaken] = ["a", "b"].map(|name| {
            let token = token(&ask(&mut cluster, replica, &format!("FETCH {{row}}{name} LEASE 10000")));
            format!("{{row}}{name} {token}")
        });
        let invalidate = [Bytes::from_static(b"INVALIDATETAG"), Bytes::from_static(b"changed")];
        cluster.begin(replica, &invalidate);
        assert_eq!(answer(&mut cluster), Reply::OK);
        for round in 0..5 {
            cluster.run_for(4000);
            for lease in [&kept, &overtaken] {
                let renewed = ask(&mut cluster, replica, &format!("FILLRENEW {lease} 10000"));
                assert_eq!(renewed, Reply::Integer(1), "seed {seed}");
            }
            if round == 2 {
                cluster.crash(primary);
            }
        }
        assert_eq!(
            ask(&mut cluster, replica, &format!("FILL {overtaken} old TAGS changed")),
            Reply::Nil,
            "seed {seed}"
        );
        assert_eq!(ask(&mut cluster, replica, &format!("FILL {kept} row TAGS other")), Reply::OK, "seed {seed}");
    }
}

fn ask(cluster: &mut Cluster, host: usize, command: &str) -> Reply {
    let words: Vec<Bytes> = command.split(' ').map(|word| Bytes::copy_from_slice(word.as_bytes())).collect();
    cluster.begin(host, &words);
    answer(cluster)
}

fn get(cluster: &mut Cluster, host: usize) {
    cluster.begin(host, &[Bytes::from_static(b"GET"), Bytes::from_static(b"ended")]);
}

#[track_caller]
fn answer(cluster: &mut Cluster) -> Reply {
    cluster.wait_until("an answer", |c| !c.answers.is_empty());
    cluster.answers.remove(0)
}

#[test]
fn a_new_primary_knows_who_renews_a_value() {
    for seed in 100..130 {
        let (mut cluster, partition) = with_ended_value(seed);
        let (primary, replica) = hosts_of(&cluster, partition);
        cluster.faults.no_automatic_restarts = true;
        get(&mut cluster, primary);
        while cluster.answers.is_empty() {
            cluster.run_for(1);
        }
        assert_eq!(answer(&mut cluster), Reply::Nil);
        cluster.crash(primary);
        get(&mut cluster, replica);
        assert_eq!(answer(&mut cluster), OLD, "seed {seed}\n{}", cluster.trace());
    }
}

/// The primary hands its partition over as for a roll or a scale-down.
#[test]
fn it_is_still_known_who_renews_a_value_after_its_partition_has_moved() {
    for seed in 600..620 {
        let (mut cluster, partition) = with_ended_value(seed);
        let (primary, replica) = hosts_of(&cluster, partition);
        get(&mut cluster, primary);
        assert_eq!(answer(&mut cluster), Reply::Nil);
        cluster.drain(primary);
        cluster.wait_until("the partition has moved", |c| hosts_of(c, partition).0 != primary);
        get(&mut cluster, replica);
        assert_eq!(answer(&mut cluster), OLD, "seed {seed}\n{}", cluster.trace());
    }
}

/// The database allows three concurrent queries, and twenty keys are missing. Then a member crashes, and its partitions
/// fail over.
#[test]
fn only_so_many_readers_renew_values_at_once() {
    for seed in 400..420 {
        let mut cluster = Cluster::healthy(ClusterSpec::THREE_NODES, seed);
        cluster.set_rules(&MapSettings { max_concurrent_fills: 3, ..MapSettings::default() });
        cluster.faults.no_automatic_restarts = true;
        let begun = cluster.clock(0).now;
        let mut fills = BTreeSet::new();
        for _ in 0..2 {
            for key in 0..20 {
                cluster.begin(0, &[Bytes::from_static(b"FETCH"), Bytes::from(format!("absent-{key}"))]);
            }
            cluster.wait_until("answers", |c| c.answers.len() == 20);
            for answer in cluster.answers.drain(..) {
                // In the second round the same reader retries, and gets the same token.
                if let Reply::Array(parts) = answer
                    && let [_, Reply::Bulk(role), Reply::Bulk(token), _] = &parts[..]
                    && role == "refresh"
                {
                    fills.insert(token.clone());
                }
            }
            if cluster.nodes.running().len() == 3 {
                cluster.crash(1);
                cluster.run_for(2500);
            }
        }
        assert!(cluster.clock(0).now < begun + Duration::from_secs(5), "the first fills have ended");
        assert!((1..=3).contains(&fills.len()), "seed {seed}: {fills:?}\n{}", cluster.trace());
    }
}

#[test]
fn a_reader_whose_answer_is_lost_still_renews_the_value() {
    for seed in 200..300 {
        let (mut cluster, partition) = with_ended_value(seed);
        let (primary, _) = hosts_of(&cluster, partition);
        let reader = (primary + 1) % 3;
        get(&mut cluster, reader);
        cluster.run_for(seed % 12);
        cluster.break_stream(primary, reader);
        let answer = answer(&mut cluster);
        assert_eq!(answer, Reply::Nil, "seed {seed}\n{}", cluster.trace());
    }
}
