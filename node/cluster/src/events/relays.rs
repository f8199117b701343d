//! Chooses the third members through which interests and events reach a member without a stream (rule E10, relayed
//! events).

use std::{collections::BTreeMap, time::Duration};

use mizuya_store::clock::Millis;

use crate::{
    membership::member::{Member, MemberName, MemberState},
    topology::Topology,
};

/// How long a stream may be missing before a relay replaces it. Most streams reopen sooner, and a change of the route
/// can reorder batches, which is a gap.
const RELAY_AFTER: Duration = Duration::from_secs(1);

/// The path that a batch of events has taken.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Path {
    Direct,
    Relayed,
}

/// The live members to which this member has no stream.
#[derive(Default)]
pub(super) struct Relays(BTreeMap<MemberName, Unreachable>);

struct Unreachable {
    since: Millis,
    relay: Option<MemberName>,
}

impl Relays {
    /// Replaces the unreachable members, each of which comes with a member that could relay to it.
    pub(super) fn update(&mut self, unreachable: Vec<(MemberName, Option<MemberName>)>, now: Millis) {
        let entry = |(name, relay): (MemberName, Option<MemberName>)| {
            let since = self.0.get(&name).map_or(now, |known| known.since);
            let relay = relay.filter(|_| now >= since + RELAY_AFTER && !mutant!("events_are_not_relayed"));
            (name, Unreachable { since, relay })
        };
        self.0 = unreachable.into_iter().map(entry).collect();
    }

    pub(super) fn remove(&mut self, name: &MemberName) {
        self.0.remove(name);
    }

    pub(super) fn is_relayed(&self, name: &MemberName) -> bool {
        self.0.get(name).is_some_and(|unreachable| unreachable.relay.is_some())
    }

    /// Returns each member that is reached through a relay, and that relay.
    pub(super) fn routes(&self) -> impl Iterator<Item = (&MemberName, &MemberName)> {
        self.0.iter().filter_map(|(name, unreachable)| Some((name, unreachable.relay.as_ref()?)))
    }
}

/// Returns the best member for which `can_relay` holds. A member that leaves will stop relaying, and only voters
/// report reliably which members they hear.
pub(crate) fn choose_relay(topology: &Topology, can_relay: impl Fn(&Member) -> bool) -> Option<MemberName> {
    let candidates = topology.live().filter(|member| member.state != MemberState::Joining && can_relay(member));
    let best = candidates.min_by_key(|member| (matches!(member.state, MemberState::Leaving(_)), !member.has_vote));
    best.map(|member| member.name.clone())
}
