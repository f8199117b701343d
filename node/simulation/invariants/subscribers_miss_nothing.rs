//! A subscriber that is still connected has every message that was published after its subscription was answered
//! (rule P5, at most once). No subscriber gets a message twice, and all see a channel's messages in the same order as
//! long as its partition doesn't move (rule P1, order of messages).

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use crate::{
    workload::pubsub::{PubSub, Subscriber},
    world::Violation,
};

pub(crate) const NAME: &str = "subscribers_miss_nothing";

/// Checks the invariant on a cluster at rest. `runs` returns whether a subscriber's process is still running.
pub(crate) fn check(pubsub: &PubSub, runs: impl Fn(&Subscriber) -> bool) -> Option<Violation> {
    let heard: BTreeSet<&Bytes> = pubsub.subscribers.iter().flat_map(|subscriber| &subscriber.received).collect();
    let mut text = None;
    for subscriber in &pubsub.subscribers {
        let places: BTreeMap<&Bytes, usize> = subscriber.received.iter().zip(0..).collect();
        if places.len() < subscriber.received.len() {
            text = Some(format!("the subscriber of node-{} has a message twice", subscriber.host));
        }
        let since = subscriber.confirmed.filter(|_| !subscriber.is_closed && runs(subscriber));
        let missed = pubsub.messages.iter().find(|(payload, message)| {
            let has_happened = message.answered.is_some() || heard.contains(payload);
            has_happened && since.is_some_and(|since| since < message.sent) && !places.contains_key(payload)
        });
        text = text
            .or_else(|| {
                missed.map(|(payload, _)| format!("the subscriber of node-{} lacks {payload:?}", subscriber.host))
            })
            .or_else(|| pubsub.subscribers.iter().find_map(|other| disorder(pubsub, other, &places)));
    }
    text.map(|text| Violation::new(NAME, text))
}

/// Finds two messages that `subscriber` received in a different order than they were published in, or than another
/// subscriber received them in. `places` holds each message's position at that other subscriber.
fn disorder(pubsub: &PubSub, subscriber: &Subscriber, places: &BTreeMap<&Bytes, usize>) -> Option<String> {
    let mut last = BTreeMap::new();
    subscriber.received.iter().find_map(|payload| {
        let message = pubsub.messages.get(payload)?;
        let answered = message.answered?;
        let place = *places.get(payload)?;
        let (earlier, its_place, sent) =
            last.insert((message.partition, message.epoch?), (payload, place, message.sent))?;
        (place < its_place || answered < sent)
            .then(|| format!("node-{} has {payload:?} after {earlier:?}", subscriber.host))
    })
}
