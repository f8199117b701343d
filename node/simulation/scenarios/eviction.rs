//! Eviction guarantees of a full cache (rule W4, expiry and eviction; rule W13, usage follows the primary).

use bytes::Bytes;
use mizuya_settings::{KeyRule, MapSettings, RuleEviction};
use mizuya_store::{partition::partition_of, resp::Reply};

use super::{failures::hosts_of, planned_changes::restart};
use crate::{cluster::Cluster, spec::ClusterSpec};

const MAX_BYTES: u64 = 1 << 20;

/// A client that sends each command to the key's primary, about 500 a second.
struct Client {
    cluster: Cluster,
    commands: u64,
}

impl Client {
    fn new(partitions: u16, seed: u64) -> Self {
        let spec = ClusterSpec { max_bytes: MAX_BYTES, partitions, ..ClusterSpec::THREE_NODES };
        Self { cluster: Cluster::healthy(spec, seed), commands: 0 }
    }

    fn send(&mut self, words: &[&str]) -> Option<Reply> {
        let args: Vec<Bytes> = words.iter().map(|word| Bytes::copy_from_slice(word.as_bytes())).collect();
        self.commands += 1;
        if self.commands.is_multiple_of(10) {
            self.cluster.run_for(20);
        }
        let (primary, _) = hosts_of(&self.cluster, partition_of(&args[1], self.cluster.spec.partitions).index());
        self.cluster.execute(primary, &args)
    }

    fn write(&mut self, prefix: &str, count: u64, bytes: usize) {
        let value = "x".repeat(bytes);
        for number in 0..count {
            self.send(&["SET", &format!("{prefix}{number}"), &value]);
        }
    }

    /// Reads the keys, and returns how many are missing.
    fn misses(&mut self, prefix: &str, count: u64) -> usize {
        (0..count).filter(|number| self.send(&["GET", &format!("{prefix}{number}")]) == Some(Reply::Nil)).count()
    }

    fn finish(mut self) {
        self.cluster.run_for(2000);
        assert!(self.cluster.check_at_rest().is_none(), "{:?}", self.cluster.check_at_rest());
    }
}

/// Many partitions contain no `page` key at all.
#[test]
fn no_session_is_evicted_while_a_node_has_a_page() {
    let mut client = Client::new(64, 61);
    let rule = KeyRule { prefix: "session:".to_owned(), eviction: RuleEviction::Last, ..KeyRule::default() };
    client.cluster.set_rules(&MapSettings { rules: vec![rule], ..MapSettings::default() });
    client.write("session:", 2000, 200);
    client.write("page:", 500, 10_000);
    assert!(client.misses("page:", 500) > 300);
    assert_eq!(client.misses("session:", 2000), 0);
    client.finish();
}

#[test]
fn a_new_lock_outlives_pages_that_were_read() {
    let mut client = Client::new(64, 62);
    client.write("page:", 2000, 1000);
    client.misses("page:", 2000);
    client.write("lock:", 100, 1);
    client.write("other:", 30, 1000);
    assert_eq!(client.misses("lock:", 100), 0);
    client.finish();
}

#[test]
fn entries_that_were_read_before_a_roll_outlive_a_scan_after_it() {
    let mut client = Client::new(8, 63);
    client.write("popular:", 400, 1000);
    for _ in 0..3 {
        assert_eq!(client.misses("popular:", 400), 0);
    }
    client.write("page:", 800, 1000);
    for host in [2, 1, 0] {
        restart(&mut client.cluster, host);
    }
    client.cluster.clients.stop();
    client.cluster.run_for(2000);
    client.write("scan:", 2000, 1000);
    let misses = client.misses("popular:", 400);
    assert!(misses < 40, "{misses} of 400");
    client.finish();
}

#[test]
fn no_live_entry_is_evicted_while_dead_ones_hold_the_memory() {
    let mut client = Client::new(32, 0);
    client.write("lasting:", 300, 1000);
    let value = "x".repeat(1000);
    for number in 0..600 {
        client.send(&["SET", &format!("{{a}}{number}"), &value, "PX", "1"]);
        // All die within one tick of the deadlines, which no background expiry has reached yet.
        client.commands = 0;
    }
    client.cluster.run_for(2);
    for number in 0..600 {
        client.send(&["SET", &format!("{{a}}more{number}"), &value, "PX", "1"]);
        client.commands = 0;
    }
    assert_eq!(client.misses("lasting:", 300), 0);
    client.finish();
}
