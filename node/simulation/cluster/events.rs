//! Gives a node's events to its clients, as the server's dispatcher does, and lets clients publish and subscribe.

use bytes::Bytes;
use mizuya_cluster::{
    effects::Effects,
    protocol::{
        event::{Delivery, Event, Interest, InterestKind},
        origin::RequestId,
    },
};
use mizuya_store::{partition::Partition, resp::Reply};

use super::Cluster;
use crate::{
    invariants::subscribers_miss_nothing,
    workload::pubsub::{PubSub, Published, Subscriber},
};

/// Marks the requests of publishers. The other bits are the payload.
const OF_PUBLISHER: u64 = 1 << 63;
/// Publishers' connection ids start here, above those of other clients.
const PUBLISHER_CONNECTION: u64 = 1 << 20;
/// A publisher pauses while this many requests wait on its node.
const MAX_WAITING: usize = 8;

fn interests(pubsub: &PubSub) -> Vec<Interest> {
    pubsub.channels.iter().map(|channel| Interest::new(InterestKind::Channel, channel)).collect()
}

impl Cluster {
    pub(crate) fn start_pubsub(&mut self) {
        self.pubsub = Some(PubSub::new(self.spec.partitions));
    }

    pub(super) fn deliver_events(&mut self, host: usize) {
        let Some(node) = self.nodes.node(host) else { return };
        let mut effects = Effects::default();
        let delivery = node.subscriptions().take_events(self.clock(host), &mut effects);
        self.deliver_to_subscriber(host, &delivery, &mut effects);
        if let Some(deliveries) = self.recorded_deliveries.get_mut(&host) {
            deliveries.push(delivery);
        }
        self.apply_effects(host, effects);
    }

    fn deliver_to_subscriber(&mut self, host: usize, delivery: &Delivery, effects: &mut Effects) {
        let clock = self.clock(host);
        let Some((pubsub, process)) = self.pubsub.as_mut().zip(self.nodes.process(host)) else { return };
        let step = pubsub.next_step();
        let Some(subscriber) = pubsub.open_subscriber(process.generation) else { return };
        if delivery.has_gap {
            subscriber.is_closed = true;
            process.node.subscriptions().remove_interests(&interests(pubsub), clock, effects);
            return self.world.log(|| format!("node-{host} closes its subscriber"));
        }
        if subscriber.ticket <= process.node.events().confirmed() {
            subscriber.confirmed.get_or_insert(step);
        }
        for event in &delivery.events {
            if let Event::Message(message) = event {
                subscriber.received.push(message.payload.clone());
            }
        }
    }

    /// Advances the publishers and subscribers on each tick of a node.
    pub(super) fn step_pubsub(&mut self, host: usize) {
        let clock = self.clock(host);
        let Some((pubsub, process)) = self.pubsub.as_mut().zip(self.nodes.process(host)) else { return };
        let generation = process.generation;
        let mut effects = Effects::default();
        if pubsub.open_subscriber(generation).is_none() {
            let ticket = process
                .node
                .subscriptions()
                .add_interests(&interests(pubsub), clock, &mut effects)
                .expect("few channels");
            let received = Vec::new();
            pubsub.subscribers.push(Subscriber {
                host,
                generation,
                ticket,
                confirmed: None,
                is_closed: false,
                received,
            });
        }
        if pubsub.is_publishing && process.node.reports().backlog().requests < MAX_WAITING {
            let sent = pubsub.next_step();
            let partition = Partition((pubsub.messages.len() * 7 / 5 % pubsub.channels.len()) as u16);
            let payload = Bytes::from(sent.to_string());
            let args = [Bytes::from("PUBLISH"), pubsub.channels[partition.index()].clone(), payload.clone()];
            let epoch = self.nodes.topology().map(|topology| topology.assignment(partition).epoch);
            pubsub.messages.insert(payload, Published { partition, epoch, sent, answered: None });
            let id = RequestId { connection: PUBLISHER_CONNECTION, request: OF_PUBLISHER | sent, part: 0 };
            let reply = process.node.requests().submit(id, partition, &args, clock, sent, &mut effects);
            effects.replies.extend(reply.map(|reply| (id, reply)));
        }
        self.apply_effects(host, effects);
    }

    /// Returns false if the reply is for another client.
    pub(super) fn answer_publisher(&mut self, request: u64, reply: &Reply) -> bool {
        let Some(pubsub) = self.pubsub.as_mut().filter(|_| request & OF_PUBLISHER != 0) else { return false };
        let step = pubsub.next_step();
        let message = pubsub.messages.get_mut((request ^ OF_PUBLISHER).to_string().as_bytes()).expect("a message");
        let now = self.nodes.topology().map(|topology| topology.assignment(message.partition).epoch);
        message.epoch = message.epoch.filter(|epoch| Some(*epoch) == now);
        message.answered = (!reply.is_error()).then_some(step);
        true
    }

    /// Stops the publishers, waits for their last messages, and checks what the subscribers have.
    pub(crate) fn check_subscribers(&mut self) {
        let Some(pubsub) = &mut self.pubsub else { return };
        pubsub.is_publishing = false;
        self.run_for(3000);
        let runs = |subscriber: &Subscriber| self.nodes.generation(subscriber.host, subscriber.generation).is_some();
        let violation = self.pubsub.as_ref().and_then(|pubsub| subscribers_miss_nothing::check(pubsub, runs));
        self.world.report(violation);
    }
}
