//! This member's departure: for a restart, or permanently (rules L1 and L2, leaving and returning).

use std::sync::Arc;

use super::volume::Volume;
use crate::{
    call::{CallContext, Shared},
    membership::member::{Intent, MemberState},
    message::TopologyChange,
    topology::{Routing, Topology, next_topology::drained},
};

/// The progress of this member's departure.
#[derive(Default)]
pub(crate) struct Departure {
    intent: Option<Intent>,
    /// The member has announced its exit, and serves nothing any more.
    said_goodbye: bool,
    /// The committed topology no longer lists this member as live.
    removed: bool,
}

/// The progress of a leaving member in handing over its partitions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LeaveProgress {
    /// Number of partitions whose primary the member still is.
    pub primaries: u32,
    /// Number of replicas that the member still holds.
    pub replicas: u32,
    /// The member has handed over everything that its intent requires.
    pub drained: bool,
    /// The committed topology no longer lists the member as live, or no other member is live.
    pub gone: bool,
}

impl Departure {
    pub(crate) fn has_begun(&self) -> bool {
        self.intent.is_some()
    }

    pub(super) fn has_said_goodbye(&self) -> bool {
        self.said_goodbye
    }

    /// Whether this node may take its first topology.
    ///
    /// A joining member holds nothing, so a node that is leaving stays out. But a founder or a returning member is
    /// active at once: it is assigned partitions, and its snapshot may be restored. So it must join, and then leave
    /// like any member (rule L2, shutdown).
    pub(super) fn may_join(&self, topology: &Topology, shared: &Shared) -> bool {
        let Some(me) = shared.config.identity.in_topology(topology) else { return false };
        let must_join = me.state != MemberState::Joining && !mutant!("leaving_founder_ignores_its_cluster");
        !self.has_begun() || (must_join && !self.said_goodbye)
    }

    /// Begins to leave. Returns the change to request, or `None` if this node is no member or is already draining.
    pub(super) fn begin(&mut self, intent: Intent, shared: &Shared) -> Option<TopologyChange> {
        self.intent = Some(intent);
        self.request(shared)
    }

    /// Returns the change that tells the coordinator of this departure, or `None` if there is nothing to tell.
    pub(super) fn request(&self, shared: &Shared) -> Option<TopologyChange> {
        let intent = self.intent?;
        let routing = shared.view.routing();
        let member = routing.topology.as_ref()?.member(routing.me?)?;
        if matches!(member.state, MemberState::Leaving(_)) {
            return None;
        }
        Some(TopologyChange::SetState(shared.config.identity.name.clone(), MemberState::Leaving(intent)))
    }

    /// Returns the change that announces this member's exit, or `None` if this node is no member. The caller must end
    /// the lease before it requests the change.
    pub(super) fn say_goodbye(&mut self, shared: &Shared) -> Option<TopologyChange> {
        self.said_goodbye = true;
        let routing = shared.view.routing();
        let (topology, me) = routing.topology.as_ref().zip(routing.me)?;
        let departs = topology.member(me).is_some_and(|member| member.state == MemberState::Leaving(Intent::Depart));
        let holds = topology.partitions.iter().any(|assignment| assignment.holds(me));
        let name = shared.config.identity.name.clone();
        let change = if departs && !holds {
            TopologyChange::Forget(name)
        } else {
            TopologyChange::SetState(name, MemberState::Away)
        };
        Some(change)
    }

    /// Stops serving, because the committed topology excludes this member. Requests a restart unless it meant to leave.
    pub(super) fn removed_from_topology(&mut self, topology: &Arc<Topology>, cx: &mut CallContext<'_>) {
        cx.shared.view.set_lease(None);
        cx.shared.view.publish(topology, None);
        if self.has_begun() {
            self.removed = true;
        } else {
            cx.effects.must_restart = Some(format!(
                "the cluster continued without {} (the node was unreachable for longer than the suspicion timeout, or \
                 was removed); restarting to rejoin",
                cx.own_name()
            ));
        }
    }

    /// `awaits_commit` is true if this node has accepted its first topology, which may be committed at any moment.
    pub(super) fn progress(&self, routing: &Routing, volume: &Volume, awaits_commit: bool) -> LeaveProgress {
        let Some((topology, me)) = routing.topology.as_ref().zip(routing.me) else {
            let drained = !awaits_commit || mutant!("founder_exits_before_the_commit");
            return LeaveProgress { drained, gone: true, ..LeaveProgress::default() };
        };
        let holdings = topology.holdings(me);
        let others = topology.members.iter().any(|member| member.id != me && member.state.is_live());
        // Wait until the cluster is closed, which makes the snapshots of all members final (rule V6, closed clusters).
        let must_wait = volume.works() && topology.all_restart() && !topology.closed;
        LeaveProgress {
            primaries: holdings.primaries,
            replicas: holdings.replicas,
            drained: (drained(topology, me) && !must_wait) || !others,
            gone: self.removed || !others,
        }
    }

    /// Whether this member has left permanently, so that its volume's content is no longer needed.
    pub(super) fn has_departed(&self, committed: &Topology, shared: &Shared) -> bool {
        match shared.config.identity.in_topology(committed) {
            None => self.has_begun(),
            Some(me) => {
                let holds = committed.partitions.iter().any(|assignment| assignment.holds(me.id));
                me.state == MemberState::Leaving(Intent::Depart) && !holds
            }
        }
    }
}
