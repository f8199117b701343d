//! Requests of administrators and the operator.

use mizuya_settings::Sizing;
use mizuya_store::{clock::Clock, partition::Partition};

use crate::{
    Node,
    config::RepairPolicy,
    control::{change_requests::is_committed_in, departure::LeaveProgress},
    effects::Effects,
    membership::member::{Generation, Intent, MemberName},
    protocol::message::TopologyChange,
};

/// A view of a [`Node`], returned by [`Node::admin`].
#[derive(Clone, Copy)]
pub struct AdminApi<'a> {
    pub(crate) node: &'a Node,
}

impl AdminApi<'_> {
    /// Asks the coordinator for a change, and retries until [`Self::is_committed`].
    pub fn request_change(self, change: TopologyChange, clock: Clock) {
        self.node.control.lock().request(change, clock.now);
    }

    /// Whether the committed topology contains a change.
    pub fn is_committed(self, change: &TopologyChange) -> bool {
        self.node.shared.view.routing().topology.as_ref().is_some_and(|topology| is_committed_in(topology, change))
    }

    /// Reports that a generation of a member has certainly exited, so this member need not wait for it. Later
    /// generations are not affected.
    pub fn process_ended(self, name: &MemberName, generation: Generation, clock: Clock) {
        self.node.control.lock().absences.report_ended(name, generation, clock.now);
    }

    /// Configures the miss-ratio curve (rule Z2, windows).
    pub fn set_sizing(self, settings: Sizing) {
        self.node.sizing.lock().configure(settings);
    }

    /// Replaces [`Config::repair`](crate::config::Config::repair), also for members that are missing already.
    pub fn set_repair_policy(self, policy: RepairPolicy) {
        self.node.control.lock().missing.policy = policy;
    }

    /// Starts the handover or the drain that `intent` requires. A running drain continues.
    pub fn begin_leave(self, intent: Intent, clock: Clock) {
        self.node.control.lock().begin_leave(intent, &self.node.shared, clock.now);
    }

    /// Completes a leave. Afterwards, this member serves no requests.
    pub fn finish_leave(self, clock: Clock, effects: &mut Effects) {
        self.node.control.lock().finish_leave(&self.node.shared, clock.now);
        self.node.events().finish(effects);
    }

    /// Returns the progress of the handover or drain.
    pub fn leave_progress(self) -> LeaveProgress {
        let Node { control, requests, shared, .. } = self.node;
        let progress = control.lock().leave_progress(shared);
        // A former primary passes late commands on, and their replies return through it.
        let owes_replies = (requests.count() > 0 || shared.outboxes.have_unsent_messages())
            && !mutant!("member_exits_with_unanswered_forwards");
        LeaveProgress { gone: progress.gone && !owes_replies, ..progress }
    }

    /// Whether clients of other members have yet to read long replies that this member holds (rule M1, long replies).
    pub fn holds_long_replies(self) -> bool {
        self.node.shared.outboxes.have_buffered_replies()
    }

    /// Counts the keys that would be lost with this member, because no remaining member has an in-sync copy (rule L2,
    /// shutdown). If several members leave together, each key counts on one of them.
    pub fn unreplicated_keys(self) -> u64 {
        let routing = self.node.shared.view.routing();
        let Some((topology, me)) = routing.topology.as_ref().zip(routing.me) else { return 0 };
        let reported = self.node.control.lock().departure.reported_by_others.clone();
        let partitions = topology.partitions.iter().zip((0..).map(Partition));
        let unreplicated = partitions.filter(|(assignment, partition)| {
            assignment.primary() == Some(me)
                && topology.staying_beside(assignment, me) == 0
                && !reported.contains(partition)
        });
        unreplicated.map(|(_, partition)| self.node.shared.partitions.lock(partition).store.len() as u64).sum()
    }
}
