//! Hashes, sets and lists (rule W10, changes of elements; rule C11, field expiry).

use std::fmt::Write;

use mizuya_store::{partition::partition_of, resp::Reply};

use super::{failures::hosts_of, transactions::words};
use crate::{cluster::Cluster, invariants::copies_are_equal, spec::ClusterSpec, world::PARTITIONS};

impl Cluster {
    #[track_caller]
    pub(super) fn ask(&mut self, host: usize, line: &str) -> Reply {
        self.answers.clear();
        self.begin(host, &words(line));
        self.wait_until("an answer", |c| !c.answers.is_empty());
        self.answers.remove(0)
    }
}

/// Each collection needs several chunks, and changes every millisecond while a new copy is built.
#[test]
fn large_collections_that_change_are_copied_in_pieces() {
    for seed in 800..804 {
        let mut cluster = Cluster::healthy(ClusterSpec::THREE_NODES, seed);
        let (primary, replica) = hosts_of(&cluster, partition_of(b"c", PARTITIONS).index());
        let pairs = (0..2000).fold(String::new(), |mut pairs, n| {
            write!(pairs, " {n} {n:040}").unwrap();
            pairs
        });
        for command in ["HSET {c}hash", "SADD {c}set", "ZADD {c}sorted", "RPUSH {c}list"] {
            assert!(!cluster.ask(primary, &format!("{command}{pairs}")).is_error());
        }
        cluster.ask(primary, "SETRANGE {c}string 50000 x");
        cluster.drain(replica);
        for n in 0..2000 {
            let changes = format!(
                "MULTI HSET {{c}}hash {n} new ; SREM {{c}}set {n} ; ZINCRBY {{c}}sorted 7 {n:040} ; LPOP {{c}}list ; APPEND {{c}}string {n}"
            );
            cluster.begin(primary, &words(&changes));
            cluster.run_for(1);
            if cluster.nodes.is_empty(replica) {
                break;
            }
        }
        cluster.wait_until_empty(replica);
        cluster.run_for(500);
        assert!(copies_are_equal::check(&cluster.nodes).is_none(), "seed {seed}: the copies differ");
        cluster.check();
    }
}

/// The nodes' clocks differ.
#[test]
fn a_field_expires_in_time_after_a_failover_and_is_removed_everywhere() {
    for seed in 810..820 {
        let mut cluster = Cluster::healthy(ClusterSpec::THREE_NODES, seed);
        let partition = partition_of(b"hash", PARTITIONS);
        let (primary, replica) = hosts_of(&cluster, partition.index());
        cluster.ask(primary, "HSETEX hash EX 20 FIELDS 1 first 1");
        cluster.ask(primary, "HSETEX hash EX 30 FIELDS 1 last 1");
        cluster.ask(primary, "HINCRBYFLOAT hash first 1");
        cluster.crash(primary);
        cluster.run_for(18_000);
        assert_eq!(cluster.ask(replica, "HGET hash first"), Reply::text("2"), "seed {seed}");
        cluster.run_for(4000);
        assert_eq!(cluster.ask(replica, "HLEN hash"), Reply::Integer(1), "seed {seed}");
        cluster.run_for(10_000);
        assert!(
            cluster.nodes.processes().all(|process| process.node.reports().dump_partition(partition).1.is_empty()),
            "seed {seed}"
        );
    }
}
