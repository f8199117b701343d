//! Scenarios: each test scripts one history, step by step. Random histories would rarely reach these cases, or could
//! not assert their expected outcome.

mod batches;
mod collections;
mod commits;
mod eviction;
mod failures;
mod interrupted_starts;
mod isolation;
mod late_pods;
mod load;
mod losses;
mod pauses;
mod pinned;
mod planned_changes;
mod pubsub;
mod refills;
mod replica_reads;
mod sessions;
mod tracking;
mod transactions;
mod volumes;
mod voters;

use bytes::Bytes;
use mizuya_cluster::{
    effects::Effects,
    membership::member::{Intent, MemberState},
    protocol::{message::TopologyChange, origin::RequestId},
};
use mizuya_store::{
    partition::{Partition, partition_of},
    resp::Reply,
};

use crate::{
    cluster::{Cluster, OF_A_SCENARIO},
    nodes::name_of,
    spec::ClusterSpec,
};

/// How long anything may take in a scenario, in milliseconds.
const TIMEOUT: u64 = 60_000;

/// Steps that several scenarios share.
impl Cluster {
    fn healthy(spec: ClusterSpec, seed: u64) -> Self {
        let mut cluster = Self::seeded(spec, seed);
        cluster.wait_until_healthy();
        cluster
    }

    #[track_caller]
    fn wait_until(&mut self, what: &str, condition: impl Fn(&Self) -> bool) {
        let holds = self.run_until(TIMEOUT, condition);
        assert!(holds, "not within {TIMEOUT} ms: {what}\n{:?}\n{}", self.world.violation, self.trace());
    }

    #[track_caller]
    fn wait_until_healthy(&mut self) {
        self.wait_until("the cluster is healthy", Self::is_healthy);
    }

    /// Checks all invariants against the clients' complete history.
    #[track_caller]
    fn check(&mut self) {
        self.check_clients();
        assert!(self.world.violation.is_none(), "{:?}\n{}", self.world.violation, self.trace());
    }

    #[track_caller]
    fn check_without_errors(&mut self) {
        self.check();
        assert!(self.clients.errors.is_empty(), "{:?}\n{}", self.clients.errors, self.trace());
    }

    fn trace(&self) -> String {
        self.world.trace.text()
    }

    /// Clients send commands for a while, and get all their answers.
    fn run_clients_for(&mut self, millis: u64) {
        self.start_clients();
        self.run_for(millis);
        self.clients.stop();
        self.run_for(1500);
    }

    /// Requests the drain of a node, so that it can be removed.
    fn drain(&mut self, host: usize) {
        self.request_change(host, TopologyChange::SetState(name_of(host), MemberState::Leaving(Intent::Depart)));
    }

    fn cancel_drain(&mut self, host: usize) {
        self.request_change(host, TopologyChange::SetState(name_of(host), MemberState::Active));
    }

    #[track_caller]
    fn wait_until_empty(&mut self, host: usize) {
        self.wait_until("the node that departs is empty", |c| c.nodes.is_empty(host));
    }

    #[track_caller]
    fn wait_until_handed_over(&mut self, host: usize) {
        self.wait_until("the node has handed over its primaries", |c| {
            c.nodes.node(host).is_some_and(|node| node.admin().leave_progress().drained)
        });
    }

    /// A node asks to be taken out of the topology, and waits until it is.
    #[track_caller]
    fn leave_topology(&mut self, host: usize) {
        self.finish_leave(host);
        self.wait_until("the node has left the topology", |c| {
            c.nodes.node(host).is_some_and(|node| node.admin().leave_progress().gone)
        });
    }

    /// Starts a command, as a task if it needs one. The reply goes to [`Cluster::answers`].
    fn begin(&mut self, host: usize, args: &[Bytes]) {
        if !self.start_task(host, request_of_scenario(host), args) {
            let reply = self.execute(host, args);
            self.answers.extend(reply);
        }
    }

    /// Submits a command that is not recorded in the clients' history. Returns the reply if it is immediate.
    fn execute(&mut self, host: usize, args: &[Bytes]) -> Option<Reply> {
        self.execute_with(1, host, args)
    }

    /// As [`Cluster::execute`], with another random number.
    fn execute_with(&mut self, random: u64, host: usize, args: &[Bytes]) -> Option<Reply> {
        self.execute_on(random, host, partition_of(&args[1], self.spec.partitions), args)
    }

    /// As [`Cluster::execute_with`], for a command without a key.
    fn execute_on(&mut self, random: u64, host: usize, partition: Partition, args: &[Bytes]) -> Option<Reply> {
        let mut effects = Effects::default();
        let node = self.nodes.node(host).expect("the node runs");
        let reply =
            node.requests().submit(request_of_scenario(host), partition, args, self.clock(host), random, &mut effects);
        self.apply_effects(host, effects);
        reply
    }
}

fn request_of_scenario(host: usize) -> RequestId {
    RequestId { connection: host as u64, request: OF_A_SCENARIO, part: 0 }
}
