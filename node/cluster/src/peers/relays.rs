//! Finds the third members through which messages pass a broken link (rule T15, relays).
//!
//! A member that lacks a stream to or from a peer asks its other peers, one after another, whether they have both. The
//! first that offers to relay is asked again and again, so a relay that pauses or loses its own streams is replaced.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use mizuya_store::clock::Millis;

use crate::membership::member::MemberName;

/// Also the time before the first question, within which most streams open.
const ASK_INTERVAL: Duration = Duration::from_millis(100);
/// How long a relay must have been available before it replaces a stream. Most streams open sooner, and a change of the
/// path can reorder events, which is a gap.
const RELAY_AFTER: Duration = Duration::from_millis(500);

/// The peers to which this member is not connected in both directions.
#[derive(Default)]
pub(crate) struct Relays(BTreeMap<MemberName, Unconnected>);

struct Unconnected {
    offer: Option<Offer>,
    next_question: Millis,
    /// The number of candidates that were asked.
    asked: usize,
}

struct Offer {
    relay: MemberName,
    /// Since when there has been an offer, by any member.
    since: Millis,
    renewed: Millis,
}

/// This member's links at one moment.
pub(crate) struct Links {
    /// The peers with working streams in both directions, which may relay.
    pub(crate) connected: BTreeSet<MemberName>,
    /// The other peers that this member needs to reach.
    pub(crate) unconnected: BTreeSet<MemberName>,
}

/// Asks `relay` whether it is connected to `target`.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Question {
    pub(crate) relay: MemberName,
    pub(crate) target: MemberName,
}

impl Relays {
    /// Drops the offers that were not renewed for `lifetime`, and returns the questions to send now. The search goes on
    /// until it has found a member that `stays`.
    pub(crate) fn search(
        &mut self,
        links: Links,
        stays: impl Fn(&MemberName) -> bool,
        lifetime: Duration,
        now: Millis,
    ) -> Vec<Question> {
        let Links { connected, unconnected } = links;
        self.0.retain(|target, _| unconnected.contains(target));
        let mut questions = Vec::new();
        for target in unconnected {
            let new = Unconnected { offer: None, next_question: now + ASK_INTERVAL, asked: 0 };
            let peer = self.0.entry(target.clone()).or_insert(new);
            peer.offer.take_if(|offer| !connected.contains(&offer.relay) || now >= offer.renewed + lifetime);
            if now < peer.next_question || connected.is_empty() {
                continue;
            }
            peer.next_question = now + ASK_INTERVAL;
            let present = peer.offer.as_ref().map(|offer| &offer.relay);
            let mut relays = BTreeSet::from_iter(present);
            if !present.is_some_and(&stays) {
                relays.extend(connected.iter().nth(peer.asked % connected.len()));
                peer.asked += 1;
            }
            questions.extend(relays.into_iter().map(|relay| Question { relay: relay.clone(), target: target.clone() }));
        }
        questions
    }

    /// Records that `relay` is connected to `target`. It replaces another relay only if that one doesn't stay.
    pub(crate) fn offered(
        &mut self,
        relay: &MemberName,
        target: &MemberName,
        stays: impl Fn(&MemberName) -> bool,
        now: Millis,
    ) {
        let Some(peer) = self.0.get_mut(target) else { return };
        let offer = peer.offer.get_or_insert_with(|| Offer { relay: relay.clone(), since: now, renewed: now });
        if offer.relay == *relay || stays(relay) && !stays(&offer.relay) {
            *offer = Offer { relay: relay.clone(), since: offer.since, renewed: now };
        }
    }

    /// Returns the member that has offered to relay to `target`.
    pub(crate) fn relay_to(&self, target: &MemberName) -> Option<&MemberName> {
        Some(&self.0.get(target)?.offer.as_ref()?.relay)
    }

    /// Returns the peers whose relay should replace a missing stream by now. One offer proves nothing: the relay may
    /// only have noticed a moment later that the peer has paused.
    pub(crate) fn due(&self, now: Millis) -> BTreeSet<MemberName> {
        let has_lasted =
            |offer: &Offer| mutant!("single_offer_closes_streams", offer.renewed, now) >= offer.since + RELAY_AFTER;
        let is_due = |peer: &Unconnected| peer.offer.as_ref().is_some_and(has_lasted);
        let due = self.0.iter().filter(|(_, peer)| is_due(peer) && !mutant!("messages_are_not_relayed"));
        due.map(|(target, _)| target.clone()).collect()
    }

    /// Returns the peers to which `relay` has offered to relay.
    pub(crate) fn behind(&self, relay: &MemberName) -> impl Iterator<Item = &MemberName> {
        self.0.keys().filter(move |target| self.relay_to(target) == Some(relay))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIFETIME: Duration = Duration::from_millis(800);

    /// Returns the members that are asked about `target` at this time. Only `c` stays.
    fn asked(relays: &mut Relays, now: u64) -> Vec<String> {
        let links =
            Links { connected: ["a", "b", "c"].map(MemberName::from).into(), unconnected: ["target".into()].into() };
        let questions = relays.search(links, stays, LIFETIME, Millis(now));
        questions.iter().map(|question| question.relay.to_string()).collect()
    }

    fn stays(name: &MemberName) -> bool {
        name.as_str() == "c"
    }

    #[test]
    fn a_relay_that_leaves_serves_until_one_that_stays_is_found() {
        let mut relays = Relays::default();
        let target = MemberName::from("target");
        assert!(asked(&mut relays, 0).is_empty());
        assert_eq!(asked(&mut relays, 100), ["a"]);
        for (relay, now) in [("a", 200), ("b", 300)] {
            relays.offered(&relay.into(), &target, stays, Millis(now));
            assert_eq!(relays.relay_to(&target), Some(&"a".into()));
            assert_eq!(asked(&mut relays, now).len(), 2);
        }
        relays.offered(&"c".into(), &target, stays, Millis(400));
        assert_eq!(asked(&mut relays, 400), ["c"]);
        assert_eq!(relays.behind(&"c".into()).collect::<Vec<_>>(), [&target]);
        assert!(relays.due(Millis(700)).is_empty());
        relays.offered(&"c".into(), &target, stays, Millis(700));
        assert_eq!(relays.due(Millis(700)), [target].into());
    }

    #[test]
    fn a_silent_relay_is_dropped() {
        let mut relays = Relays::default();
        let target = MemberName::from("target");
        asked(&mut relays, 0);
        relays.offered(&"c".into(), &target, stays, Millis(0));
        assert_eq!(asked(&mut relays, 700), ["c"]);
        assert_eq!(asked(&mut relays, 800), ["a"]);
        assert_eq!(relays.relay_to(&target), None);
    }
}
