//! A client caches its reads from one node, while other clients write and the other nodes fail (rules I1 to I5,
//! tracking).

use std::collections::BTreeMap;

use bytes::Bytes;
use mizuya_cluster::{
    effects::Effects,
    membership::member::{Generation, Intent},
    protocol::event::{Interest, InterestKind},
    tracking::{CHECK_INTERVAL, Invalidation, Invalidations, Listener, Tracking},
};
use mizuya_store::resp::Reply;
use rand::RngExt;

use crate::{
    cluster::Cluster,
    spec::ClusterSpec,
    workload::Write,
    world::{Cut, EntryKey},
};

/// The client's node.
const HOST: usize = 0;
const CONNECTION: u64 = 1 << 40;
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

/// A read without a reply.
struct PendingRead {
    key: EntryKey,
    /// An invalidation arrived during the read. It applies after the reply, as on a real connection.
    is_invalidated: bool,
}

#[derive(Default)]
struct CachingClient {
    /// The generation of the client's node.
    generation: Option<Generation>,
    tracking: Tracking,
    cached: BTreeMap<EntryKey, Cached>,
    pending: Option<PendingRead>,
    next_check: u64,
}

fn get(key: EntryKey) -> [Bytes; 2] {
    [Bytes::from("GET"), key.text()]
}

impl CachingClient {
    fn connect(cluster: &mut Cluster) -> Self {
        let mut effects = Effects::default();
        let node = cluster.nodes.node(HOST).unwrap();
        let interest = Interest::new(InterestKind::Prefix, b"");
        let ticket = node.subscriptions().add_interests(&[interest], cluster.clock(HOST), &mut effects).unwrap();
        let mut client = Self { generation: cluster.nodes.generation_of(HOST), ..Self::default() };
        client.tracking.enable(CONNECTION, Listener::default(), ticket, node, cluster.clock(HOST).now);
        cluster.apply_effects(HOST, effects);
        cluster.wait_until("tracking is confirmed", |c| c.nodes.node(HOST).unwrap().events().confirmed() >= ticket);
        client
    }

    fn run_for(&mut self, millis: u64, cluster: &mut Cluster) {
        for _ in 0..millis / STEP {
            cluster.run_for(STEP);
            // A node that is voted out restarts, and its clients drop their caches with their connections.
            if cluster.nodes.generation_of(HOST) != self.generation {
                return self.cached.clear();
            }
            self.receive(cluster);
            self.read(cluster);
            self.check_age(cluster);
        }
    }

    /// Acts as the server's dispatcher and timer.
    fn receive(&mut self, cluster: &mut Cluster) {
        let mut invalidations = Invalidations::default();
        let node = cluster.nodes.node(HOST).unwrap();
        for delivery in cluster.recorded_deliveries.insert(HOST, Vec::new()).unwrap_or_default() {
            if delivery.has_gap {
                self.tracking.gap(&mut invalidations);
            }
            for event in &delivery.events {
                self.tracking.receive(event, node, &mut invalidations);
            }
        }
        if cluster.world.now >= self.next_check {
            self.next_check = cluster.world.now + CHECK_INTERVAL.as_millis() as u64;
            self.tracking.check(node, cluster.clock(HOST).now, &mut invalidations);
        }
        let Some(invalidation) = invalidations.0.remove(&CONNECTION) else { return };
        let is_invalidated = |key: EntryKey| match &invalidation {
            Invalidation::Everything => true,
            Invalidation::Keys { keys, .. } => keys.iter().any(|invalidated| invalidated.key == key.text()),
        };
        self.cached.retain(|key, _| !is_invalidated(*key));
        if let Some(pending) = &mut self.pending {
            pending.is_invalidated |= is_invalidated(pending.key);
        }
    }

    fn read(&mut self, cluster: &mut Cluster) {
        if let Some(value) = cluster.answers.pop()
            && let Some(PendingRead { key, is_invalidated: false }) = self.pending.take()
            && !value.is_error()
        {
            self.cached.insert(key, Cached { value, read_at: cluster.world.now, differs_since: None });
        }
        let key = EntryKey { map: 0, key: cluster.world.rng.random_range(0..KEYS) };
        if self.pending.is_none() && !self.cached.contains_key(&key) {
            self.tracking.read(
                CONNECTION,
                &key.text(),
                cluster.nodes.node(HOST).unwrap(),
                &mut Invalidations::default(),
            );
            self.pending = Some(PendingRead { key, is_invalidated: false });
            cluster.begin(HOST, &get(key));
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
