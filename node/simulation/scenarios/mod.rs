//! Scenarios: each test scripts one history, step by step. Random histories would rarely reach these cases, or could
//! not assert their expected outcome.

mod arbiters;
mod batches;
mod collections;
mod commits;
mod compression;
mod eviction;
mod failures;
mod gathers;
mod interrupted_starts;
mod isolation;
mod late_pods;
mod levels;
mod load;
mod long_values;
mod losses;
mod not_executed;
mod overload;
mod pairs;
mod pauses;
mod pinned;
mod planned_changes;
mod pubsub;
mod refills;
mod replica_reads;
mod rests;
mod sessions;
mod tracking;
mod transactions;
mod volumes;
mod voters;

use bytes::{Bytes, BytesMut};
use mizuya_cluster::{
    membership::member::{Intent, MemberState},
    protocol::message::TopologyChange,
};
use mizuya_store::resp::Reply;

use crate::{
    cluster::{Caller, Cluster},
    nodes::name_of,
    spec::ClusterSpec,
    workload::resp::take_reply,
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

    /// Sends a command that is not recorded in the clients' history. The reply goes to [`Cluster::answers`].
    fn begin(&mut self, host: usize, args: &[Bytes]) {
        self.call(host, Caller::Scenario, &[args]);
    }

    /// Sends inline commands on a new connection, and returns its socket.
    fn send_lines(&mut self, host: usize, lines: &str) -> u64 {
        let socket = self.open_socket(host, usize::MAX);
        self.send_bytes(socket, format!("{lines}\n").as_bytes());
        socket
    }

    /// Reads so many replies, and closes the socket.
    #[track_caller]
    fn replies(&mut self, socket: u64, count: usize) -> Vec<Reply> {
        let mut received = BytesMut::new();
        let mut replies = Vec::new();
        while replies.len() < count {
            self.wait_until("a reply", |c| !c.sockets.get(socket).kernel.to_client.is_empty());
            received.unsplit(self.read_bytes(socket));
            replies.extend(std::iter::from_fn(|| take_reply(&mut received)));
        }
        self.close_socket(socket);
        replies
    }

    /// Returns the replies to inline commands, one on each line.
    #[track_caller]
    fn pipeline(&mut self, host: usize, lines: &str) -> Vec<Reply> {
        let socket = self.send_lines(host, lines);
        self.replies(socket, lines.lines().count())
    }

    /// As [`Cluster::begin`], but returns the reply if it is immediate.
    fn execute(&mut self, host: usize, args: &[Bytes]) -> Option<Reply> {
        let earlier = self.answers.len();
        self.begin(host, args);
        self.answers.drain(earlier..).next()
    }
}
