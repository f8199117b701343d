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

use super::{Control, handshake::MEMBER_HELLO_INTERVAL};
use crate::{
    call::CallContext,
    effects::Level,
    membership::member::MemberName,
    message::{Hello, Message},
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
    pub(super) fn age(&self, now: Millis) -> u64 {
        self.age.map_or(0, |known| (known.age + now.since(known.at)).max(1))
    }

    pub(super) fn served_lately(&self, now: Millis) -> bool {
        self.served.is_some_and(|at| now <= at + SERVED_LATELY)
    }

    /// Starts counting the age at the first topology. Peers may know a greater age: see [`ClusterMerge::learn_age`].
    pub(super) fn cluster_known(&mut self, now: Millis) {
        self.age = self.age.or(Some(Age { age: 1, at: now }));
    }

    /// Adopts the age that a peer in the same cluster reports, if it is greater.
    pub(super) fn learn_age(&mut self, age: u64, now: Millis) {
        if age > self.age(now) {
            self.age = Some(Age { age, at: now });
        }
    }
}

impl Control {
    /// Learns the cluster's age from the hellos of the members that admitted this one.
    pub(super) fn learn_cluster_age(&mut self, topology: &Topology, now: Millis) {
        self.cluster_merge.cluster_known(now);
        for received in self.handshakes.hellos().values() {
            if received.hello.topology.is_some_and(|(cluster, _)| cluster == topology.cluster) {
                self.cluster_merge.learn_age(received.hello.cluster_age + now.since(received.at), now);
            }
        }
    }

    pub(super) fn note_service(&mut self, cx: &CallContext<'_>) {
        let now = cx.now();
        if cx.shared.view.has_lease(now) {
            self.cluster_merge.served = Some(now);
        }
        self.cluster_merge.gave_way = self.cluster_merge.gave_way.take().filter(|(_, at)| now < *at + REPORTED_FOR);
    }

    /// Sends a hello to known nodes that are not reachable as members, because they may be in another cluster.
    pub(super) fn greet_strangers(&mut self, cx: &mut CallContext<'_>) {
        let now = cx.now();
        let Some(topology) = self.voter.committed().cloned() else { return };
        if self.departure.has_begun() || !self.handshakes.is_due(now, MEMBER_HELLO_INTERVAL) {
            return;
        }
        let is_reached = |name: &MemberName| {
            topology.named(name).is_some_and(|member| self.reachability.is_up(&topology, member, now))
        };
        let strangers: Vec<MemberName> =
            cx.shared.outboxes.names().into_iter().filter(|name| !is_reached(name)).collect();
        let hello = self.hello(&cx.shared.config, now);
        for name in strangers {
            cx.send(&name, Message::Hello(Box::new(hello.clone())));
        }
    }

    /// Handles the hello of a node that has a cluster, and decides which cluster yields if they differ.
    pub(super) fn compare_clusters(&mut self, hello: &Hello, cx: &mut CallContext<'_>) {
        let now = cx.now();
        let Some(own) = self.voter.committed() else { return };
        let Some((theirs, _)) = hello.topology else { return };
        if own.cluster == theirs {
            return self.cluster_merge.learn_age(hello.cluster_age, now);
        }
        let is_older_program = hello.cluster_age == 0;
        if is_older_program || self.departure.has_begun() {
            return;
        }
        let this = (self.cluster_merge.served_lately(now), self.cluster_merge.age(now), own.cluster);
        let other = (hello.served_lately, hello.cluster_age, theirs);
        let name = &hello.name;
        if mutant!("older_cluster_gives_way", this < other, this > other) {
            let keys = cx.shared.totals().keys;
            cx.effects.must_restart = Some(format!(
                "{name} is in another cluster of the same name, which {}; restarting to join it, and discarding this \
                 node's {keys} keys",
                if other.0 && !this.0 { "is serving clients while this cluster is not" } else { "is older" }
            ));
        } else if self.cluster_merge.gave_way.as_ref().is_none_or(|(known, _)| known != name) {
            cx.log(
                Level::Warn,
                format!(
                    "{name} is in another cluster of the same name, whose nodes will discard their \
                                         keys and join this cluster"
                ),
            );
            self.cluster_merge.gave_way = Some((name.clone(), now));
        }
    }
}
