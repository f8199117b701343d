//! Replicas answer reads, and no client can tell (rules H1 to H10, reads from replicas).

use mizuya_cluster::{protocol::message::TopologyChange, topology::LiveSettings};
use mizuya_settings::{Environment, Environments, ReadFrom};
use mizuya_store::{entries::Op, partition::partition_of, resp::Reply};

use super::{isolation::with_keys, transactions::words};
use crate::{
    cluster::Cluster,
    spec::{ClusterSpec, Variation},
    world::{Cut, PARTITIONS},
};

const THREE_COPIES: ClusterSpec = ClusterSpec { factor: 3, read_from: ReadFrom::Nearest, ..ClusterSpec::THREE_NODES };
const LINKS: [(usize, usize); 6] = [(0, 1), (0, 2), (1, 0), (1, 2), (2, 0), (2, 1)];
/// Half a lease, in milliseconds.
const SLOW: u64 = 150;
/// A node with more unanswered requests gets no further read.
const MAX_WAITING: usize = 40;

/// A cluster in which all replicas read, and for each host a counter whose primary is there.
fn cluster_with_counters(spec: ClusterSpec, seed: u64) -> (Cluster, [String; 3]) {
    let (mut cluster, keys) = with_keys(Cluster::healthy(spec, seed));
    for key in &keys {
        cluster.ask(0, &format!("SET {key} 0"));
    }
    cluster.run_for(200);
    (cluster, keys)
}

fn number(reply: &Reply) -> Option<i64> {
    match reply {
        Reply::Integer(number) => Some(*number),
        Reply::Bulk(text) => str::from_utf8(text).ok()?.parse().ok(),
        _ => None,
    }
}

/// Counters that always have equal values, and the highest value that any client has seen.
struct Counters<'a> {
    keys: &'a [&'a String],
    seen: i64,
}

impl Counters<'_> {
    /// Reads the counters through every node in each millisecond, and fails if one goes back.
    #[track_caller]
    fn watch(&mut self, cluster: &mut Cluster, millis: u64) {
        for _ in 0..millis {
            cluster.run_for(1);
            assert!(cluster.world.violation.is_none(), "{:?}", cluster.world.violation);
            self.seen = cluster.answers.drain(..).filter_map(|reply| number(&reply)).fold(self.seen, i64::max);
            for (host, key) in (0..3).flat_map(|host| self.keys.iter().map(move |key| (host, key))) {
                if cluster.nodes.node(host).is_none_or(|node| node.reports().backlog().requests > MAX_WAITING) {
                    continue;
                }
                let Some(value) = cluster.read_at_once(host, key).as_ref().and_then(number) else { continue };
                assert!(value >= self.seen, "host {host} returns {key} = {value} after {}", self.seen);
                self.seen = value;
            }
        }
    }
}

impl Cluster {
    /// Returns the reply to a `GET` if it needs no other node. Otherwise the reply goes to [`Cluster::answers`].
    fn read_at_once(&mut self, host: usize, key: &str) -> Option<Reply> {
        self.execute(host, &words(&format!("GET {key}")))
    }

    fn change_settings(&mut self, change: impl FnOnce(&mut LiveSettings)) {
        let mut live = self.nodes.topology().expect("a topology").live;
        live.generation += 1;
        change(&mut live);
        self.request_change(0, TopologyChange::Settings(live));
    }

    /// Returns the milliseconds that a key has left on one node.
    fn time_left(&self, host: usize, key: &str) -> Option<u64> {
        let partition = partition_of(key.as_bytes(), PARTITIONS);
        let (_, records) = self.nodes.node(host)?.reports().dump_partition(partition);
        records.iter().find_map(|record| match &record.op {
            Op::Put { key: stored, expires, .. } if stored == key => {
                Some(expires.as_ref()?.since(self.clock(host).now))
            }
            _ => None,
        })
    }
}

#[test]
fn every_copy_answers_hits_and_only_the_primary_answers_the_rest() {
    let (mut cluster, [key, ..]) = cluster_with_counters(THREE_COPIES, 1200);
    for write in
        [format!("HSET {{{key}}}h f v"), format!("HSET {{{key}}}t f v"), format!("HEXPIRE {{{key}}}t 99 FIELDS 1 f")]
    {
        assert!(!cluster.ask(0, &write).is_error());
    }
    cluster.run_for(100);
    let mut answering = |read: String| (0..3).filter(|host| cluster.execute(*host, &words(&read)).is_some()).count();
    for hit in ["GET k", "MGET k k", "EXISTS k", "STRLEN k", "HGETALL {k}h", "HGET {k}h other", "GET {k}h"] {
        assert_eq!(answering(hit.replace('k', &key)), 3, "{hit}");
    }
    for other in ["GET {k}none", "MGET k {k}none", "TTL k", "FETCH k", "TOUCH k", "HGET {k}t f"] {
        assert_eq!(answering(other.replace('k', &key)), 1, "{other}");
    }
}

#[test]
fn a_read_never_returns_an_older_value_than_an_earlier_read() {
    for (factor, (from, to)) in [2, 3].into_iter().flat_map(|factor| LINKS.map(|link| (factor, link))) {
        let (mut cluster, [key, ..]) = cluster_with_counters(ClusterSpec { factor, ..THREE_COPIES }, 1201);
        cluster.world.network.extra_delay[from][to] = SLOW;
        let mut counters = Counters { keys: &[&key], seen: 0 };
        for _ in 0..2 {
            cluster.begin(0, &words(&format!("INCR {key}")));
            counters.watch(&mut cluster, 3 * SLOW);
        }
        assert_eq!(counters.seen, 2);
    }
}

#[test]
fn no_replica_returns_a_part_of_a_write_that_exceeds_one_message() {
    for factor in [2, 3] {
        let (mut cluster, [key, ..]) = cluster_with_counters(ClusterSpec { factor, ..THREE_COPIES }, 1210);
        let last = format!("{{{key}}}last");
        cluster.ask(0, &format!("SET {last} 0"));
        cluster.run_for(200);
        cluster.world.network.bytes_per_ms[0] = cluster.world.network.bytes_per_ms[0].map(|_| 100_000);
        let filler: Vec<_> = (0..18).map(|index| format!("{{{key}}}{index} {}", "x".repeat(500_000))).collect();
        cluster.begin(0, &words(&format!("MSET {key} 1 {} {last} 1", filler.join(" "))));
        let mut counters = Counters { keys: &[&key, &last], seen: 0 };
        counters.watch(&mut cluster, 500);
        assert_eq!(counters.seen, 1);
    }
}

#[test]
fn a_miss_waits_for_a_removal_but_not_for_other_writes() {
    let (mut cluster, [key, ..]) = cluster_with_counters(THREE_COPIES, 1209);
    cluster.world.network.extra_delay[0][1] = SLOW;
    cluster.begin(0, &words(&format!("INCR {key}")));
    assert_eq!(cluster.read_at_once(0, &format!("{{{key}}}none")), Some(Reply::Nil));
    for removal in [format!("DEL {key}"), "FLUSHALL".to_owned(), format!("INVALIDATEPREFIX {key}")] {
        cluster.ask(0, &format!("SET {key} 1"));
        cluster.run_for(3 * SLOW);
        cluster.begin(0, &words(&removal));
        assert_eq!([0, 1].map(|host| cluster.read_at_once(host, &key)), [None, Some(Reply::text("1"))], "{removal}");
        cluster.run_for(3 * SLOW);
    }
}

#[test]
fn reads_stay_fresh_while_read_from_changes() {
    for (from, to) in LINKS {
        let (mut cluster, [key, ..]) = cluster_with_counters(THREE_COPIES, 1202);
        cluster.world.network.extra_delay[from][to] = SLOW;
        let mut counters = Counters { keys: &[&key], seen: 0 };
        for read_from in [ReadFrom::Primary, ReadFrom::Nearest].repeat(2) {
            cluster.change_settings(|live| live.read_from = read_from);
            for _ in 0..6 {
                cluster.begin(0, &words(&format!("INCR {key}")));
                counters.watch(&mut cluster, SLOW);
            }
            counters.watch(&mut cluster, 4 * SLOW);
            let answering = (0..3).filter(|host| cluster.read_at_once(*host, &key).is_some()).count();
            assert_eq!(answering, if read_from == ReadFrom::Nearest { 3 } else { 1 });
        }
    }
}

/// The cut falls into each step of the vote on a topology that drops copies.
#[test]
fn a_replica_that_is_cut_off_stops_reading_before_writes_skip_it() {
    for (cut_after, (primary, victim)) in (0..60).flat_map(|millis| [(0, 1), (0, 2), (1, 2)].map(|it| (millis, it))) {
        let (mut cluster, keys) = cluster_with_counters(THREE_COPIES, 1203);
        cluster.change_settings(|live| live.factor = 2);
        cluster.run_for(cut_after);
        for other in (0..3).filter(|host| *host != victim) {
            cluster.world.network.block(other, victim, Cut::Everything);
        }
        cluster.begin(primary, &words(&format!("INCR {}", keys[primary])));
        let mut counters = Counters { keys: &[&keys[primary]], seen: 0 };
        counters.watch(&mut cluster, if cut_after == 0 { 3000 } else { 400 });
    }
}

#[test]
fn no_replica_shows_a_part_of_a_commit() {
    // A commit needs a round trip within half a lease.
    let wan = Environments::new(Environment::Wan, None);
    let variation = Variation::Environments(wan, wan);
    let script = "redis.call('INCR',ARGV[1])return\tredis.call('INCR',ARGV[2])";
    let cases = [(false, 1205), (true, 1205), (false, 1206), (true, 1206)];
    for ((is_reversed, seed), (from, to)) in cases.into_iter().flat_map(|case| LINKS.map(|link| (case, link))) {
        let (mut cluster, [a, b, _]) = cluster_with_counters(ClusterSpec { variation, ..THREE_COPIES }, seed);
        cluster.world.network.extra_delay[from][to] = SLOW;
        let keys = if is_reversed { [&b, &a] } else { [&a, &b] };
        cluster.begin(0, &words(&format!("EVAL {script} 0 {} {}", keys[0], keys[1])));
        let mut counters = Counters { keys: &keys, seen: 0 };
        counters.watch(&mut cluster, 16 * SLOW);
        assert_eq!(counters.seen, 1);
        assert!((0..3).all(|host| cluster.read_at_once(host, &a).is_some()), "the replicas stay suspended");
    }
}

#[test]
fn a_new_subscriber_reads_the_writes_for_which_it_gets_no_event() {
    let (mut cluster, [key, ..]) = cluster_with_counters(THREE_COPIES, 1205);
    cluster.world.network.extra_delay[0][1] = SLOW;
    cluster.begin(0, &words(&format!("INCR {key}")));
    let socket = cluster.open_socket(2, usize::MAX);
    cluster.send_bytes(socket, b"HELLO 3\r\nCLIENT TRACKING ON BCAST\r\n");
    cluster.wait_until("the interest is confirmed", |c| c.sockets.get(socket).kernel.to_client.ends_with(b"+OK\r\n"));
    Counters { keys: &[&key], seen: 1 }.watch(&mut cluster, 2 * SLOW);
}

#[test]
fn a_replica_that_got_a_key_late_does_not_return_it_after_its_ttl() {
    let (mut cluster, [key, ..]) = cluster_with_counters(THREE_COPIES, 1206);
    cluster.world.network.extra_delay[0][1] = SLOW;
    cluster.begin(0, &words(&format!("SET {key} 1 PX 3000")));
    cluster.run_for(1000);
    assert_eq!(cluster.read_at_once(1, &key), Some(Reply::text("1")));
    cluster.run_for(2050);
    assert_eq!(cluster.read_at_once(1, &key), None);
}

#[test]
fn a_pause_of_a_replica_extends_no_ttl() {
    let (mut cluster, [key, ..]) = cluster_with_counters(ClusterSpec { factor: 3, ..ClusterSpec::THREE_NODES }, 1207);
    cluster.pause(1, 5000);
    cluster.begin(0, &words(&format!("SET {key} 1 PX 60000")));
    cluster.run_for(5100);
    cluster.wait_until_healthy();
    let [original, copy] = [0, 1].map(|host| cluster.time_left(host, &key).expect("a deadline"));
    assert!(original.abs_diff(copy) < 1000, "{original} ms are left, but {copy} ms on the replica");
}

/// Reads sessions with `read` through a node that is not their primary, while unread keys fill the cache. A burst of
/// `hot_reads` of another key precedes them. Returns the misses.
fn evicted_sessions(read: &str, hot_reads: usize, read_from: ReadFrom) -> usize {
    let spec = ClusterSpec { max_bytes: 200_000, read_from, ..THREE_COPIES };
    let (mut cluster, [key, ..]) = cluster_with_counters(spec, 1208);
    let value = "v".repeat(200);
    let mut misses = 0;
    let hot_read = words(&format!("GET {key}"));
    for round in 0..200 {
        for _ in 0..hot_reads {
            cluster.execute(1, &hot_read);
        }
        for session in (0..20).map(|number| format!("{{{key}}}session{number}")) {
            if matches!(cluster.ask(1, &format!("{read} {session}")), Reply::Nil | Reply::Integer(0)) {
                misses += usize::from(round > 0);
                cluster.ask(0, &format!("SET {session} {value}"));
            }
        }
        for number in 0..20 {
            cluster.execute(0, &words(&format!("SET {{{key}}}unread{round}-{number} {value}")));
        }
        cluster.run_for(200);
    }
    assert!(cluster.nodes.processes().any(|process| process.node.reports().totals().evictions > 2000));
    misses
}

#[test]
fn a_key_that_is_read_only_from_replicas_is_not_evicted_first() {
    let [primary, nearest] = [ReadFrom::Primary, ReadFrom::Nearest].map(|it| evicted_sessions("GET", 0, it));
    assert!(primary < 5 && nearest < 5, "{primary} misses with primary, {nearest} with nearest");
}

#[test]
fn a_hot_key_hides_no_other_hits_from_the_primary() {
    let misses = evicted_sessions("GET", 4200, ReadFrom::Nearest);
    assert!(misses < 5, "{misses} misses");
}

#[test]
fn a_key_whose_existence_is_polled_on_replicas_is_evicted_as_unread() {
    let [primary, nearest] = [ReadFrom::Primary, ReadFrom::Nearest].map(|it| evicted_sessions("EXISTS", 0, it));
    assert!(primary > 10 && nearest > 10, "{primary} misses with primary, {nearest} with nearest");
}
