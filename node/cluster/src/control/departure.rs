//! This member's departure: for a restart, or permanently (rules L1 and L2, leaving and returning).

use mizuya_store::clock::Millis;

use super::Control;
use crate::{
    call::Shared,
    membership::member::{Intent, MemberState},
    message::TopologyChange,
    topology::{Routing, next_topology::drained},
};

/// The progress of this member's departure.
#[derive(Default)]
pub(crate) struct Departure {
    intent: Option<Intent>,
    /// The member has announced its exit, and serves nothing any more.
    pub(super) said_goodbye: bool,
    /// The committed topology no longer lists this member as live.
    pub(super) removed: bool,
}

/// The progress of a leaving member in handing over its partitions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LeaveProgress {
    /// Number of partitions whose primary it still is.
    pub primaries: u32,
    /// Number of its replicas.
    pub replicas: u32,
    /// Everything that its intent requires has been handed over.
    pub drained: bool,
    /// The committed topology no longer lists it as live.
    pub gone: bool,
}

impl Departure {
    pub(crate) fn has_begun(&self) -> bool {
        self.intent.is_some()
    }
}

impl Control {
    /// Begins to leave. A drain that is already running continues.
    pub(crate) fn begin_leave(&mut self, intent: Intent, shared: &Shared, now: Millis) {
        self.departure.intent = Some(intent);
        let routing = shared.view.routing();
        let member = routing.topology.as_ref().and_then(|topology| topology.member(routing.me?));
        if !matches!(member.map(|member| member.state), None | Some(MemberState::Leaving(_))) {
            self.request(
                TopologyChange::SetState(shared.config.identity.name.clone(), MemberState::Leaving(intent)),
                now,
            );
        }
    }

    /// Completes the departure. From here on the member serves nothing.
    pub(crate) fn finish_leave(&mut self, shared: &Shared, now: Millis) {
        let routing = shared.view.routing();
        let Some((topology, me)) = routing.topology.as_ref().zip(routing.me) else { return };
        let departs = topology.member(me).is_some_and(|member| member.state == MemberState::Leaving(Intent::Depart));
        let holds = topology.partitions.iter().any(|assignment| assignment.holds(me));
        let name = shared.config.identity.name.clone();
        let change = if departs && !holds {
            TopologyChange::Forget(name)
        } else {
            TopologyChange::SetState(name, MemberState::Away)
        };
        self.departure.said_goodbye = true;
        self.resign(shared);
        self.request(change, now);
    }

    pub(crate) fn leave_progress(&self, routing: &Routing) -> LeaveProgress {
        let Some((topology, me)) = routing.topology.as_ref().zip(routing.me) else {
            return LeaveProgress { drained: true, gone: true, ..LeaveProgress::default() };
        };
        let holdings = topology.holdings(me);
        let others = topology.members.iter().any(|member| member.id != me && member.state.is_live());
        // Wait until the cluster is closed, which makes the snapshots of all members final (rule V6, closed clusters).
        let must_wait = self.volume.works() && topology.all_restart() && !topology.closed;
        LeaveProgress {
            primaries: holdings.primaries,
            replicas: holdings.replicas,
            drained: (drained(topology, me) && !must_wait) || !others,
            gone: self.departure.removed || !others,
        }
    }

    /// Whether this member has left permanently, so that its volume's content is no longer needed.
    pub(crate) fn has_departed(&self, shared: &Shared) -> bool {
        self.voter.committed().is_some_and(|topology| match shared.config.identity.in_topology(topology) {
            None => self.departure.has_begun(),
            Some(me) => {
                let holds = topology.partitions.iter().any(|assignment| assignment.holds(me.id));
                me.state == MemberState::Leaving(Intent::Depart) && !holds
            }
        })
    }
}
