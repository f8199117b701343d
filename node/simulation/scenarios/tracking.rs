//! A client caches its reads from one node, while other clients write and the other nodes fail (rules I1 to I5,
//! tracking).

use std::collections::BTreeMap;

use bytes::{Bytes, BytesMut};
use mizuya_cluster::membership::member::Intent;
use mizuya_store::resp::Reply;
use rand::RngExt;

use super::{isolation::with_keys, transactions::words};
use crate::{
    cluster::Cluster,
    spec::ClusterSpec,
    workload::{
        Write,
        resp::{encode, take_reply},
    },
    world::{Cut, EntryKey},
};

/// The client's node.
const HOST: usize = 0;
const KEYS: u32 = 14;
const STEP: u64 = 10;
/// The suspicion time of the environment `local`, plus the time to commit a topology.
const MAX_STALE: u64 = 400 + 400;
/// The limit for a write that is unacknowledged or lost, which also waits for a silent replica to time out.
const MAX_DIFFERENT: u64 = MAX_STALE + 800;

struct Cached {
    value: Reply,
    read_at: u64,
    /// Since when the primary's value has differed from the cached value.
    differs_since: Option<u64>,
}

struct CachingClient {
    socket: u64,
    received: BytesMut,
    cached: BTreeMap<EntryKey, Cached>,
    /// The key of the read without a reply.
    pending: Option<EntryKey>,
}

fn get(key: EntryKey) -> [Bytes; 2] {
    [Bytes::from("GET"), key.text()]
}

impl CachingClient {
    fn connect(cluster: &mut Cluster) -> Self {
        let socket = cluster.open_socket(HOST, usize::MAX);
        cluster.send_bytes(socket, b"HELLO 3\r\nCLIENT TRACKING ON\r\n");
        cluster.wait_until("tracking is on", |c| c.sockets.get(socket).kernel.to_client.ends_with(b"+OK\r\n"));
        cluster.read_bytes(socket);
        Self { socket, received: BytesMut::new(), cached: BTreeMap::new(), pending: None }
    }

    fn run_for(&mut self, millis: u64, cluster: &mut Cluster) {
        for _ in 0..millis / STEP {
            cluster.run_for(STEP);
            // A node that is voted out restarts, and its clients drop their caches with their connections.
            if cluster.sockets.get(self.socket).kernel.is_closed_by_node {
                return self.cached.clear();
            }
            self.receive(cluster);
            self.read(cluster);
            self.check_age(cluster);
        }
    }

    fn receive(&mut self, cluster: &mut Cluster) {
        self.received.unsplit(cluster.read_bytes(self.socket));
        while let Some(reply) = take_reply(&mut self.received) {
            match reply {
                Reply::Push(items) => match &items[1] {
                    Reply::Array(keys) => self.cached.retain(|key, _| !keys.contains(&Reply::Bulk(key.text()))),
                    _ => self.cached.clear(),
                },
                value => {
                    let key = self.pending.take().expect("a read");
                    if !value.is_error() {
                        self.cached.insert(key, Cached { value, read_at: cluster.world.now, differs_since: None });
                    }
                }
            }
        }
    }

    fn read(&mut self, cluster: &mut Cluster) {
        let key = EntryKey { map: 0, key: cluster.world.rng.random_range(0..KEYS) };
        if self.pending.is_none() && !self.cached.contains_key(&key) {
            self.pending = Some(key);
            let mut bytes = BytesMut::new();
            encode(&get(key), &mut bytes);
            cluster.send_bytes(self.socket, &bytes);
        }
    }

    fn check_age(&mut self, cluster: &mut Cluster) {
        let now = cluster.world.now;
        for (key, cached) in &mut self.cached {
            let writes = cluster.clients.ledger.entries.get(key).into_iter().flat_map(|entry| &entry.writes);
            let newer = writes.filter(|write| {
                write.invoked > cached.read_at && (write.value.is_some() || cached.value != Reply::Nil)
            });
            let stale = newer.filter_map(Write::acknowledged).min().map_or(0, |acknowledged| now - acknowledged);
            assert!(stale <= MAX_STALE, "{key:?}, read at {}, is stale at {now}\n{}", cached.read_at, cluster.trace());

            let serves = |host: &usize| {
                let node = cluster.nodes.node(*host).filter(|_| !cluster.nodes.is_paused(*host));
                node.is_some_and(|node| node.requests().serves(key.partition(), cluster.clock(*host).now))
            };
            let Some(primary) = cluster.nodes.running().into_iter().find(serves) else { continue };
            let differs = cluster.execute(primary, &get(*key)).is_some_and(|value| value != cached.value);
            cached.differs_since = differs.then(|| cached.differs_since.unwrap_or(now));
            let different = cached.differs_since.map_or(0, |since| now - since);
            assert!(
                different <= MAX_DIFFERENT,
                "{key:?}, read at {}, differs at {now}\n{}",
                cached.read_at,
                cluster.trace()
            );
        }
    }
}

/// Injects a fault with replication factors 1 and 2. `fault` gets a host other than the client's.
fn with_caching_client(seeds: std::ops::Range<u64>, fault: impl Fn(&mut Cluster, &mut CachingClient, usize)) {
    let mut survivors = 0;
    for seed in seeds.clone() {
        let factor = 1 + u32::from(seed % 4 > 0);
        let mut cluster = Cluster::healthy(ClusterSpec { factor, ..ClusterSpec::THREE_NODES }, seed);
        let mut client = CachingClient::connect(&mut cluster);
        cluster.start_clients();
        client.run_for(1500, &mut cluster);
        fault(&mut cluster, &mut client, 1 + (seed % 2) as usize);
        // Without further writes, nothing but the fault itself can invalidate a value.
        cluster.clients.stop();
        client.run_for(5000, &mut cluster);
        survivors += usize::from(!client.cached.is_empty());
    }
    assert!(2 * survivors > seeds.count(), "only {survivors} clients have cached values in the end");
}

#[test]
fn tracked_values_follow_writes_through_moves() {
    with_caching_client(0..6, |cluster, client, other| {
        cluster.begin_leave(other, Intent::Restart);
        client.run_for(2000, cluster);
        cluster.drain(other);
        client.run_for(2000, cluster);
    });
}

#[test]
fn tracked_values_that_are_lost_in_a_crash_are_invalidated() {
    with_caching_client(10..22, |cluster, client, other| {
        // The client can read writes that the replicas on the third node never get.
        cluster.world.network.block(other, 3 - other, Cut::Everything);
        client.run_for(300, cluster);
        cluster.crash(other);
        cluster.unblock(other, 3 - other, Cut::Everything);
    });
}

#[test]
fn tracked_values_are_invalidated_when_their_events_are_lost_with_a_stream() {
    with_caching_client(30..38, |cluster, client, other| {
        for _ in 0..6 {
            cluster.world.network.block(other, HOST, Cut::Everything);
            client.run_for(100, cluster);
            cluster.break_stream(other, HOST);
            cluster.unblock(other, HOST, Cut::Everything);
            client.run_for(900, cluster);
        }
    });
}

#[test]
fn tracked_values_are_not_kept_while_their_primary_cannot_reach_the_node() {
    with_caching_client(40..52, |cluster, client, other| {
        let links = match cluster.world.rng.random_range(0..3) {
            0 => vec![(other, HOST)],
            1 => vec![(other, HOST), (HOST, other)],
            _ => vec![(other, HOST), (HOST, other), (other, 3 - other), (3 - other, other)],
        };
        for (from, to) in &links {
            cluster.world.network.block(*from, *to, Cut::Everything);
        }
        client.run_for(5000, cluster);
        for (from, to) in links {
            cluster.unblock(from, to, Cut::Everything);
        }
    });
}

/// The stream is back before its silence or a waiting read could invalidate anything.
#[test]
fn a_value_whose_only_invalidation_is_lost_with_a_stream_is_dropped() {
    let mut cluster = Cluster::healthy(ClusterSpec { factor: 1, ..ClusterSpec::THREE_NODES }, 60);
    let mut client = CachingClient::connect(&mut cluster);
    client.run_for(3000, &mut cluster);
    let primary = |key: &&EntryKey| {
        cluster.nodes.node(1).unwrap().routing().primary(key.partition()) == Some(cluster.nodes.name(1))
    };
    let key = *client.cached.keys().find(primary).expect("a key of host 1");
    cluster.world.network.block(1, HOST, Cut::Everything);
    assert_eq!(cluster.execute(1, &[Bytes::from("SET"), key.text(), Bytes::from("new")]), Some(Reply::OK));
    cluster.run_for(30);
    cluster.break_stream(1, HOST);
    cluster.unblock(1, HOST, Cut::Everything);
    cluster.run_for(MAX_STALE);
    client.receive(&mut cluster);
    assert!(!client.cached.contains_key(&key), "{}", cluster.trace());
}

/// Each pipeline waits for a paused primary, while another client changes the tracked key.
#[test]
fn an_invalidation_of_everything_overtakes_a_reply_that_has_not_begun() {
    const EVERYTHING: &str = ">2\r\n$10\r\ninvalidate\r\n_\r\n";
    let script = "EVAL \"return redis.call('GET', ARGV[1])\" 0 FAR";
    for lines in [
        "GET FAR",
        script,
        "GET FAR\nSET NEAR mine",
        "GET FAR\nMULTI\nSET NEAR mine\nEXEC",
        "GET FAR\nSET NEAR mine\nCLIENT TRACKING ON",
        "GET {FAR}long",
    ] {
        let (mut cluster, [near, _, far]) =
            with_keys(Cluster::healthy(ClusterSpec { factor: 1, ..ClusterSpec::THREE_NODES }, 61));
        cluster.ask(0, &format!("SETRANGE {{{far}}}long 2000000 x"));
        let socket = cluster.send_lines(0, &format!("HELLO 3\nCLIENT TRACKING ON\nGET {near}"));
        cluster.run_for(500);
        cluster.read_bytes(socket);
        cluster.send_bytes(socket, format!("{}\n", lines.replace("FAR", &far).replace("NEAR", &near)).as_bytes());
        // The primary announces the long value, and stands still before it is fetched.
        while lines.ends_with("long") && !cluster.nodes.node(2).unwrap().admin().holds_long_replies() {
            cluster.run_for(1);
        }
        cluster.flush_now(2);
        cluster.pause(2, 300);
        cluster.run_for(10);
        cluster.begin(0, &words(&format!("SET {near} new")));
        cluster.run_for(200);
        assert!(cluster.read_bytes(socket).starts_with(EVERYTHING.as_bytes()), "{lines}");
    }
}

#[test]
fn no_push_overtakes_a_reply_in_resp2() {
    let (mut cluster, [near, ..]) = with_keys(Cluster::healthy(ClusterSpec::THREE_NODES, 62));
    cluster.ask(0, "FETCH row LEASE 10000");
    let socket = cluster.send_lines(0, "FETCH row WAIT 1000\nHELLO 3\nCLIENT TRACKING ON BCAST");
    cluster.run_for(200);
    cluster.ask(0, &format!("SET {near} new"));
    cluster.run_for(1500);
    assert!(cluster.read_bytes(socket).starts_with(b"*"));
}

#[test]
fn a_message_that_waits_behind_a_slow_command_invalidates_nothing() {
    let (mut cluster, [near, _, far]) = with_keys(Cluster::healthy(ClusterSpec::THREE_NODES, 63));
    let socket = cluster.send_lines(0, &format!("HELLO 3\nCLIENT TRACKING ON\nSUBSCRIBE {near}"));
    cluster.ask(0, &format!("FETCH {far} LEASE 10000"));
    cluster.run_for(500);
    cluster.read_bytes(socket);
    // The script waits for the `FETCH`, and keeps the message in the mailbox.
    cluster.send_bytes(socket, format!("FETCH {far} WAIT 500\nEVAL \"return 1\" 0\n").as_bytes());
    cluster.run_for(50);
    cluster.ask(0, &format!("PUBLISH {near} news"));
    cluster.run_for(2000);
    let received = String::from_utf8_lossy(&cluster.read_bytes(socket)).into_owned();
    assert!(received.ends_with("news\r\n") && !received.contains("invalidate"), "{received}");
}

#[test]
fn a_refused_watch_leaves_the_reads_of_its_transaction_tracked() {
    let mut cluster = Cluster::healthy(ClusterSpec::THREE_NODES, 64);
    let socket =
        cluster.send_lines(0, "HELLO 3\nCLIENT TRACKING ON OPTIN\nCLIENT CACHING YES\nMULTI\nWATCH a\nGET a\nEXEC");
    cluster.run_for(500);
    cluster.read_bytes(socket);
    cluster.ask(1, "SET a new");
    cluster.run_for(100);
    assert_eq!(cluster.read_bytes(socket), ">2\r\n$10\r\ninvalidate\r\n*1\r\n$1\r\na\r\n");
}
