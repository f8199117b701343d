//! `CLIENT TRACKING`: decides which connections of this member get which invalidations (rules I1 to I5, tracking).
//!
//! Primaries don't know who has read a key. They send the name of every changed key to each member with tracking
//! clients, which looks it up here. So no state has to follow a move or a failover. Whenever a change may have been
//! missed, the affected keys are invalidated: a spurious invalidation costs one read, but a missing one leaves a stale
//! value forever.

mod table;

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use mizuya_settings::memory::TRACKED_KEYS;
use mizuya_store::{
    clock::Millis,
    commands::Database,
    partition::{Partition, partition_of},
    version::PartitionEpoch,
};

use self::table::TrackingTable;
use crate::{
    Node,
    protocol::{
        event::{Event, InterestTicket, KeyChange},
        origin::{Origin, RequestId},
    },
    topology::ClusterId,
};

/// Interval of [`Tracking::check`].
pub const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// Longest prefix of `BCAST`.
pub const MAX_PREFIX_BYTES: usize = 256;
/// If one batch of invalidations has more bytes of key names than this, the connection gets an invalidation of all keys
/// instead.
const MAX_INVALIDATED_BYTES: usize = 32 << 10;

/// The tracking mode of a connection.
#[derive(Clone, Debug, Default)]
pub struct Listener {
    /// The `BCAST` prefixes. If empty, the connection is notified only of keys that it has read.
    pub prefixes: Vec<Bytes>,
    /// Set by `NOLOOP`.
    pub ignores_own_writes: bool,
}

/// The keys that one connection has to drop.
#[derive(Debug, PartialEq, Eq)]
pub enum Invalidation {
    Keys { keys: Vec<InvalidatedKey>, bytes: usize },
    Everything,
}

#[derive(Debug, PartialEq, Eq)]
pub struct InvalidatedKey {
    pub key: Bytes,
    /// Set if the connection may never have read the key. Its user must be allowed to read it in this database.
    pub broadcast_in: Option<Database>,
}

/// The pending invalidations, by connection ID.
#[derive(Debug, Default)]
pub struct Invalidations(pub BTreeMap<u64, Invalidation>);

impl Invalidations {
    fn add(&mut self, connection: u64, key: InvalidatedKey) {
        /// Bytes of RESP around a name.
        const FRAMING: usize = 8;
        let known = self.0.entry(connection).or_insert(Invalidation::Keys { keys: Vec::new(), bytes: 0 });
        if let Invalidation::Keys { keys, bytes } = known {
            *bytes += FRAMING + key.key.len();
            keys.push(key);
            if *bytes > MAX_INVALIDATED_BYTES {
                *known = Invalidation::Everything;
            }
        }
    }

    fn add_everything(&mut self, connection: u64) {
        self.0.insert(connection, Invalidation::Everything);
    }
}

/// For each partition, its epoch if its changes reach this member.
type FollowedPartitions = Vec<Option<(ClusterId, PartitionEpoch)>>;

fn followed_partitions(node: &Node, is_heard: impl Fn(Partition) -> bool) -> FollowedPartitions {
    let routing = node.routing();
    let followed = |partition| {
        let topology = routing.topology.as_ref().filter(|_| is_heard(partition))?;
        Some((topology.cluster, topology.assignment(partition).epoch))
    };
    (0..node.config().partitions).map(Partition).map(followed).collect()
}

fn unusable_templates(node: &Node, now: Millis) -> usize {
    node.protection().rules().loads().templates().filter(|template| template.usable_until() <= now).count()
}

/// The tracking connections of one member, and the keys that they have read.
#[derive(Default)]
pub struct Tracking {
    /// The tracking mode, by connection ID.
    listeners: BTreeMap<u64, Listener>,
    /// The connections with `BCAST`, by prefix.
    broadcasts: BTreeMap<Bytes, Vec<u64>>,
    table: TrackingTable,
    /// No connection has read a key before this ticket was confirmed.
    first_ticket: InterestTicket,
    /// The partitions that were followed at the last check.
    followed: FollowedPartitions,
    /// The number of templates in `loads` whose rows could not be used at the last check.
    unusable_templates: usize,
}

impl Tracking {
    /// Starts tracking for a connection, or changes its mode. It must not read before `ticket` is confirmed (rule E2,
    /// confirmed interests).
    pub fn enable(&mut self, connection: u64, listener: Listener, ticket: InterestTicket, node: &Node, now: Millis) {
        if self.listeners.is_empty() {
            self.first_ticket = ticket;
            self.followed = followed_partitions(node, |_| true);
            self.unusable_templates = unusable_templates(node, now);
        }
        self.remove_listener(connection);
        for prefix in &listener.prefixes {
            self.broadcasts.entry(prefix.clone()).or_default().push(connection);
        }
        self.listeners.insert(connection, listener);
    }

    pub fn disable(&mut self, connection: u64) {
        self.remove_listener(connection);
        if self.listeners.is_empty() {
            *self = Self::default();
        }
    }

    fn remove_listener(&mut self, connection: u64) {
        for prefix in self.listeners.remove(&connection).map_or_default(|listener| listener.prefixes) {
            let Some(connections) = self.broadcasts.get_mut(&prefix) else { continue };
            connections.retain(|other| *other != connection);
            if connections.is_empty() {
                self.broadcasts.remove(&prefix);
            }
        }
    }

    /// Records a read. Call it before the read is sent, and deliver later invalidations after its reply (rule I2,
    /// tracked reads).
    pub fn read(&mut self, connection: u64, key: &[u8], node: &Node, out: &mut Invalidations) {
        self.table.add(partition_of(key, node.config().partitions), key, connection);
        while self.table.bytes() > TRACKED_KEYS.of(node.memory().max_bytes())
            && let Some((partition, key)) = self.table.oldest()
        {
            self.invalidate(partition, &key, out);
        }
    }

    /// Invalidates a key for the connection that is about to write it (rule I3, own writes). `None` stands for all
    /// keys.
    pub fn write(&mut self, connection: u64, key: Option<&[u8]>, node: &Node, out: &mut Invalidations) {
        let Some(listener) = self.listeners.get(&connection).filter(|listener| !listener.ignores_own_writes) else {
            return;
        };
        let Some(key) = key else { return out.add_everything(connection) };
        let partition = partition_of(key, node.config().partitions);
        if listener.prefixes.iter().any(|prefix| key.starts_with(prefix))
            || !self.table.take(partition, key, |tracker| tracker == connection).is_empty()
        {
            out.add(connection, InvalidatedKey { key: Bytes::copy_from_slice(key), broadcast_in: None });
        }
    }

    /// Handles an event that this member has received. Those that don't concern tracking are ignored.
    pub fn receive(&mut self, event: &Event, node: &Node, out: &mut Invalidations) {
        match event {
            Event::Changed(change) => self.key_changed(change, node, out),
            Event::PartitionChanged(partition) if !mutant!("tracking_ignores_prefixes_and_tags") => {
                self.partitions_changed(&[*partition], out);
            }
            _ => {}
        }
    }

    fn key_changed(&mut self, KeyChange { key, database, writer }: &KeyChange, node: &Node, out: &mut Invalidations) {
        let generation = node.config().identity.generation;
        let ignores_change = |connection: u64| {
            self.listeners.get(&connection).is_some_and(|listener| listener.ignores_own_writes)
                && Origin::Client(RequestId { connection, request: 0, part: 0 }).connection(generation) == *writer
        };
        // The writer stays a tracker, because it keeps the value that it wrote.
        let trackers =
            self.table.take(partition_of(key, node.config().partitions), key, |tracker| !ignores_change(tracker));
        for tracker in trackers.into_iter().filter(|tracker| self.listeners.contains_key(tracker)) {
            out.add(tracker, InvalidatedKey { key: key.clone(), broadcast_in: None });
        }
        if database.is_none() || self.broadcasts.is_empty() {
            return;
        }
        let prefixes = (0..=key.len().min(MAX_PREFIX_BYTES)).map(|length| &key[..length]);
        for connection in prefixes.filter_map(|prefix| self.broadcasts.get(prefix)).flatten() {
            if !ignores_change(*connection) {
                out.add(*connection, InvalidatedKey { key: key.clone(), broadcast_in: *database });
            }
        }
    }

    fn invalidate(&mut self, partition: Partition, key: &Bytes, out: &mut Invalidations) {
        for tracker in self.table.take(partition, key, |_| true) {
            if self.listeners.contains_key(&tracker) {
                out.add(tracker, InvalidatedKey { key: key.clone(), broadcast_in: None });
            }
        }
    }

    fn partitions_changed(&mut self, partitions: &[Partition], out: &mut Invalidations) {
        for partition in partitions {
            for key in self.table.keys_of(*partition) {
                self.invalidate(*partition, &key, out);
            }
        }
        if !partitions.is_empty() {
            self.broadcasts.values().flatten().for_each(|connection| out.add_everything(*connection));
        }
    }

    /// Invalidates everything, because events were lost (rule E6, gaps).
    pub fn gap(&mut self, out: &mut Invalidations) {
        if mutant!("tracking_ignores_gaps") {
            return;
        }
        self.table = TrackingTable::default();
        self.listeners.keys().for_each(|connection| out.add_everything(*connection));
    }

    /// Invalidates the keys that may have changed without an event (rule I5, missed changes).
    pub fn check(&mut self, node: &Node, now: Millis, out: &mut Invalidations) {
        if node.events().confirmed() < self.first_ticket {
            return;
        }
        let followed = followed_partitions(node, |partition| node.subscriptions().receives_events_of(partition, now));
        let is_unchanged =
            |index: usize| followed[index].is_some() && self.followed.get(index) == Some(&followed[index]);
        let changed: Vec<_> =
            (0..node.config().partitions).map(Partition).filter(|partition| !is_unchanged(partition.index())).collect();
        self.followed = followed;
        self.partitions_changed(&changed, out);

        // Nodes stop serving rows that are older than `maxAge` (rule G11, maximum age), so clients must stop too.
        let unusable = unusable_templates(node, now);
        let was_unusable = std::mem::replace(&mut self.unusable_templates, unusable);
        if unusable != was_unusable || node.protection().rules().loads().too_old(now).next().is_some() {
            self.gap(out);
        }
    }
}
