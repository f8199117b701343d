//! Runs a node's dispatcher, and lets clients publish and subscribe.

use std::{
    pin::pin,
    task::{Context, Waker},
};

use bytes::{Bytes, BytesMut};
use mizuya_session::dispatcher::{Dispatcher, Scheduler};
use mizuya_store::{
    partition::Partition,
    resp::{Protocol, Reply},
};

use super::{
    Cluster,
    calls::{Caller, Usage},
};
use crate::{
    invariants::subscribers_miss_nothing,
    workload::{
        pubsub::{PubSub, Published, Subscriber},
        resp::encode,
    },
};

/// A publisher pauses while this many requests wait on its node.
const MAX_WAITING: usize = 8;

/// The dispatcher runs without interruption, and the connections afterwards.
struct NoThreads;

impl Scheduler for NoThreads {
    fn thread_count(&self) -> usize {
        1
    }

    async fn yield_now(&self) {}

    async fn until_woken_tasks_ran(&self) {}
}

impl Cluster {
    pub(crate) fn start_pubsub(&mut self) {
        self.pubsub = Some(PubSub::new(self.spec.partitions));
    }

    pub(super) fn deliver_events(&mut self, host: usize) {
        self.with_sessions(host, |process| {
            let mut dispatcher = Dispatcher::new(&process.port, &NoThreads);
            assert!(pin!(dispatcher.deliver_events()).poll(&mut Context::from_waker(Waker::noop())).is_ready());
        });
    }

    pub(super) fn deliver_to_subscriber(&mut self, index: usize, push: &Reply) {
        let pubsub = self.pubsub.as_mut().expect("pub/sub has started");
        let step = pubsub.next_step();
        let subscriber = &mut pubsub.subscribers[index];
        let (Reply::Push(items) | Reply::Array(items)) = push else { panic!("a subscriber gets {push:?}") };
        match &items[..] {
            [_, _, Reply::Bulk(payload)] => subscriber.received.push(payload.clone()),
            _ => subscriber.confirmed = Some(step),
        }
    }

    /// Advances the publishers and subscribers on each tick of a node.
    pub(super) fn step_pubsub(&mut self, host: usize) {
        let Some((pubsub, process)) = self.pubsub.as_mut().zip(self.nodes.process(host)) else { return };
        let generation = process.generation;
        if process.is_port_closed {
            return;
        }
        if pubsub.open_subscriber(generation).is_none() {
            let index = pubsub.subscribers.len();
            pubsub.subscribers.push(Subscriber {
                host,
                generation,
                confirmed: None,
                is_closed: false,
                received: Vec::new(),
            });
            let mut bytes = BytesMut::new();
            encode(&[&[Bytes::from("SUBSCRIBE")], &pubsub.channels[..]].concat(), &mut bytes);
            let protocol = if index.is_multiple_of(2) { Protocol::Resp2 } else { Protocol::Resp3 };
            let socket = self.connect_caller(host, Usage::Subscriber(index), protocol);
            self.send_bytes(socket, &bytes);
        } else if pubsub.is_publishing && process.node.reports().backlog().requests < MAX_WAITING {
            let sent = pubsub.next_step();
            let partition = Partition((pubsub.messages.len() * 7 / 5 % pubsub.channels.len()) as u16);
            let payload = Bytes::from(sent.to_string());
            let args = [Bytes::from("PUBLISH"), pubsub.channels[partition.index()].clone(), payload.clone()];
            let epoch = self.nodes.topology().map(|topology| topology.assignment(partition).epoch);
            pubsub.messages.insert(payload, Published { partition, epoch, sent, answered: None });
            self.call(host, Caller::Publisher(sent), &[&args]);
        }
    }

    pub(super) fn answer_publisher(&mut self, sent: u64, reply: &Reply) {
        let pubsub = self.pubsub.as_mut().expect("pub/sub has started");
        let step = pubsub.next_step();
        let message = pubsub.messages.get_mut(sent.to_string().as_bytes()).expect("a message");
        let now = self.nodes.topology().map(|topology| topology.assignment(message.partition).epoch);
        message.epoch = message.epoch.filter(|epoch| Some(*epoch) == now);
        message.answered = (!reply.is_error()).then_some(step);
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
