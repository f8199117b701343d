//! Status, readiness, statistics and problems.

use std::sync::atomic::Ordering;

use mizuya_store::{
    clock::{Clock, Millis},
    entries::Record,
    partition::Partition,
    version::Version,
};
use mizuya_wire::admin;

use crate::{
    Node, ProcessUsage, Standing,
    reports::{
        problems,
        status::{self, Backlog, ClientConnections},
    },
};

/// A view of a [`Node`], returned by [`Node::reports`].
#[derive(Clone, Copy)]
pub struct ReportsApi<'a> {
    pub(crate) node: &'a Node,
}

impl ReportsApi<'_> {
    /// Records the counters of the process, which heartbeats then carry.
    pub fn set_usage(self, usage: ProcessUsage) {
        *self.node.shared.counters.usage.lock() = usage;
    }

    /// Returns this member's counters, as its heartbeats carry them.
    pub fn totals(self) -> admin::Totals {
        self.node.shared.totals()
    }

    /// Returns the hot keys, big keys and prefixes of this member's primaries. Takes a few milliseconds.
    pub fn key_activity(self, clock: Clock) -> admin::KeyActivity {
        self.node.shared.partitions.key_activity(clock.now)
    }

    /// Counts the keys of this member's primaries, by database.
    pub fn database_sizes(self, clock: Clock) -> Vec<admin::DatabaseSize> {
        self.node.shared.partitions.database_sizes(clock.now)
    }

    /// Counts the keys of this member's primaries, by map name.
    pub fn map_sizes(self) -> impl Iterator<Item = (String, u64)> {
        let sizes = self.node.shared.partitions.map_sizes().into_iter();
        sizes.map(|(name, keys)| (String::from_utf8_lossy(&name).into_owned(), keys))
    }

    /// Returns the seconds from an entry's last write to its eviction, estimated from a sample.
    pub fn evicted_ages(self) -> admin::Histogram {
        self.node.shared.partitions.evicted_ages()
    }

    /// Checks whether clients should be sent here. The error says why not (rule O10, readiness).
    pub fn ready(self, clock: Clock) -> Result<(), String> {
        status::ready(&self.node.shared, &self.node.control.lock(), clock)
    }

    /// Returns the milliseconds since the cluster started, or 0 if this node has not joined one.
    pub fn cluster_age(self, now: Millis) -> u64 {
        self.node.control.lock().cluster_merge.age(now)
    }

    /// Returns whether this node was declared down after `since`. Takes no lock.
    pub fn standing(self, since: Millis, now: Millis) -> Standing {
        self.node.shared.view.standing(since, now)
    }

    /// Whether clients should reconnect elsewhere: this member can't serve, and the others probably can.
    pub fn is_cut_off(self, now: Millis) -> bool {
        let routing = self.node.shared.view.routing();
        let control = self.node.control.lock();
        routing.topology.as_ref().is_some_and(|topology| control.reachability.is_cut_off(topology, now))
    }

    /// Returns how client connections are spread over the members.
    pub fn client_connections(self, now: Millis) -> ClientConnections {
        status::client_connections(&self.node.shared, &self.node.control.lock(), now)
    }

    /// Returns the status for the admin service.
    pub fn status(self, clock: Clock) -> admin::StatusReply {
        let sizing_windows = self.node.sizing.lock().closed(clock.now);
        let cpu_millicores = self.node.sizing.lock().cpu_millicores();
        // The report locks every partition, so heartbeats would wait if `control` were locked first.
        let own = self.node.shared.report();
        admin::StatusReply {
            sizing_windows,
            cpu_millicores,
            ..status::status(&own, &self.node.shared, &self.node.control.lock(), clock)
        }
    }

    /// Returns each partition's owners for the admin service.
    pub fn topology(self) -> admin::TopologyReply {
        let routing = self.node.shared.view.routing();
        routing.topology.as_ref().map_or_default(|topology| status::owners(topology))
    }

    /// Returns a problem for each configured peer with a wrong port.
    pub fn misdirected_peers(self) -> Vec<admin::Problem> {
        problems::misdirected_peers(&self.node.shared, &self.node.control.lock())
    }

    /// Returns a problem for each member whose replicas of this member's partitions don't get in sync.
    pub fn stalled_copies(self, clock: Clock) -> Vec<admin::Problem> {
        problems::stalled_copies(&self.node.shared, clock)
    }

    /// Returns the amount of pending work.
    pub fn backlog(self) -> Backlog {
        let mut backlog =
            Backlog { bytes: self.node.memory().bytes(), requests: self.node.requests.count(), changes: 0 };
        for copy in self.node.shared.partitions.iter() {
            let (requests, changes) = copy.backlog();
            backlog.requests += requests;
            backlog.changes += changes;
        }
        backlog
    }

    /// Returns the number of keys that this member's replicas have returned. Locks each partition in turn.
    pub fn replica_hits(self) -> u64 {
        self.node.shared.partitions.iter().map(|copy| copy.counts.replica_hits).sum()
    }

    /// Returns the number of reads that the near cache has answered.
    pub fn near_cache_hits(self) -> u64 {
        self.node.shared.counters.near_cache_hits.load(Ordering::Relaxed)
    }

    /// Returns the version and the entries of this member's copy of a partition. Tests use it to compare copies.
    pub fn dump_partition(self, partition: Partition) -> (Version, Vec<Record>) {
        let copy = self.node.shared.partitions.lock(partition);
        (copy.last(), copy.store.read_from(0, usize::MAX).0)
    }
}
