//! Merges two clusters of the same name (rule V4, two clusters of one name).
//!
//! Members that could not reach each other may have started a second cluster. When the two meet, one yields: its
//! members exit, and join the other cluster.
//!
//! - If only one cluster has served clients in the last seconds, the other yields.
//! - Otherwise the younger cluster yields, because the older one has the keys.
//!
//! The epochs of different clusters are unrelated, and are never compared.

use std::time::Duration;

use mizuya_store::clock::Millis;

use super::{departure::Departure, handshake::Handshakes};
use crate::{
    call::CallContext,
    effects::{Level, Restart},
    membership::member::MemberName,
    protocol::message::Hello,
    topology::Topology,
};

/// A cluster counts as serving if a member had a lease within this time.
const SERVED_LATELY: Duration = Duration::from_secs(3);
/// How long a member reports that another cluster has yielded to its own.
const REPORTED_FOR: Duration = Duration::from_mins(10);

/// The age of a cluster. It is stored as a duration, because the cluster may be older than the local clock.
#[derive(Clone, Copy)]
struct Age {
    /// In milliseconds, at `at`.
    age: u64,
    at: Millis,
}

/// The state for deciding which of two clusters yields.
#[derive(Default)]
pub(crate) struct ClusterMerge {
    age: Option<Age>,
    /// When this member last had a lease.
    served: Option<Millis>,
    /// A member of the last cluster that yielded to this one, and when it did.
    pub(crate) gave_way: Option<(MemberName, Millis)>,
}

impl ClusterMerge {
    /// Returns the cluster's age in milliseconds: 0 without a cluster, otherwise at least 1.
    pub(crate) fn age(&self, now: Millis) -> u64 {
        self.age.map_or(0, |known| (known.age + now.since(known.at)).max(1))
    }

    pub(super) fn served_lately(&self, now: Millis) -> bool {
        self.served.is_some_and(|at| now <= at + SERVED_LATELY)
    }

    /// Adopts the age that a peer in the same cluster reports, if it is greater.
    fn learn_age(&mut self, age: u64, now: Millis) {
        if age > self.age(now) {
            self.age = Some(Age { age, at: now });
        }
    }

    /// Starts counting the age at the first topology, and learns a greater age from the hellos of the members that
    /// admitted this one.
    pub(super) fn learn_cluster_age(&mut self, topology: &Topology, handshakes: &Handshakes, now: Millis) {
        self.age = self.age.or(Some(Age { age: 1, at: now }));
        for received in handshakes.hellos().values() {
            if received.hello.topology.is_some_and(|(cluster, _)| cluster == topology.cluster) {
                self.learn_age(received.hello.cluster_age + now.since(received.at), now);
            }
        }
    }

    /// Records whether this member has a lease, and expires `gave_way`. Call it on every tick.
    pub(super) fn note_service(&mut self, cx: &CallContext<'_>) {
        let now = cx.now();
        if cx.shared.view.has_lease(now) {
            self.served = Some(now);
        }
        self.gave_way = self.gave_way.take().filter(|(_, at)| now < *at + REPORTED_FOR);
    }

    /// Handles the hello of a node that has a cluster, and decides which cluster yields if they differ.
    pub(super) fn compare_clusters(
        &mut self,
        own: &Topology,
        hello: &Hello,
        departure: &Departure,
        cx: &mut CallContext<'_>,
    ) {
        let now = cx.now();
        let Some((theirs, _)) = hello.topology else { return };
        if own.cluster == theirs {
            return self.learn_age(hello.cluster_age, now);
        }
        if departure.has_begun() {
            return;
        }
        let this = (self.served_lately(now), self.age(now), own.cluster);
        let other = (hello.served_lately, hello.cluster_age, theirs);
        let name = &hello.name;
        if mutant!("older_cluster_gives_way", this < other, this > other) {
            let keys = cx.shared.totals().keys;
            cx.effects.must_restart = Some(Restart::discarding(format!(
                "{name} is in another cluster of the same name, which {}; restarting to join it, and discarding this \
                 node's {keys} keys",
                if other.0 && !this.0 { "is serving clients while this cluster is not" } else { "is older" }
            )));
        } else if self.gave_way.as_ref().is_none_or(|(known, _)| known != name) {
            cx.log(
                Level::Warn,
                format!(
                    "{name} is in another cluster of the same name, whose nodes will discard their \
                     keys and join this cluster"
                ),
            );
            self.gave_way = Some((name.clone(), now));
        }
    }
}
