//! The task that delivers this node's events to its connections. There is only one, so all connections see the same
//! order.
//!
//! The expensive part of a fan-out is the write to each socket. So the dispatcher first fills the mailboxes, and then
//! wakes their connections, and one write carries many messages. It wakes only a few connections at a time, because a
//! thread runs its tasks in FIFO order. A forwarded and replicated command is scheduled dozens of times, and would wait
//! for all awake subscribers each time (rule E8, limits of pushes).

use std::sync::Arc;

use bytes::Bytes;
use mizuya_cluster::{
    protocol::event::{Delivery, Event, Interest, InterestKind, Publication},
    tracking::Tracking,
};
use mizuya_store::{
    commands::redis::pubsub::{PatternMatch, match_pattern},
    resp::Reply,
};

use crate::{
    port::Port,
    pushes::{Push, Wakeups},
};

/// Estimated nanoseconds per push into one mailbox.
const PUSH_WORK: usize = 100;
/// Estimated nanoseconds per step of pattern matching.
const STEP_WORK: usize = 3;
/// The dispatcher yields after this many estimated nanoseconds of work.
const MAX_WORK_AT_ONCE: usize = 50_000;
/// Connections to wake per thread before the dispatcher waits for them to run.
const WAKEUPS_AT_ONCE: usize = 8;
/// Connections are woken after so many bytes of pushes: half of what a mailbox may hold while memory is short.
const MAX_UNWOKEN_BYTES: usize = 32 << 10;
/// Connections are also woken after this many bytes of invalidations in total, because each connection has its own copy
/// of those.
const MAX_UNSHARED_BYTES: usize = 512 << 10;
/// Consecutive messages of a channel become one push, up to this [weight](Event::weight).
const MAX_MERGED_WEIGHT: usize = 16 << 10;
/// Events are checked for invalidations in chunks of this size, and the invalidations of a chunk share a write.
const CHANGES_AT_ONCE: usize = 128;

/// The threads on which the connections run.
pub trait Scheduler {
    fn thread_count(&self) -> usize;

    /// Lets the other tasks of this thread run.
    fn yield_now(&self) -> impl Future<Output = ()> + Send;

    /// Waits until the connections that were woken have run, on all threads.
    fn until_woken_tasks_ran(&self) -> impl Future<Output = ()> + Send;
}

/// Delivers the events of a node to its connections.
pub struct Dispatcher<'a, S> {
    port: &'a Port,
    threads: &'a S,
    wakeups: Wakeups,
    /// Bytes of messages since connections were last woken.
    unwoken_bytes: usize,
    /// Connections that were woken and may not have run yet.
    woken: usize,
    /// Estimated nanoseconds of work since the dispatcher last yielded.
    work: usize,
}

impl<'a, S: Scheduler> Dispatcher<'a, S> {
    pub fn new(port: &'a Port, threads: &'a S) -> Self {
        Self { port, threads, wakeups: Wakeups::default(), unwoken_bytes: 0, woken: 0, work: 0 }
    }

    /// Call this after effects with `has_events`.
    pub async fn deliver_events(&mut self) {
        let Port { backend, pushes, .. } = self.port;
        // Read the confirmed ticket first, so that an earlier event gap is delivered before the confirmation wakes a
        // connection.
        let confirmed = backend.node().events().confirmed();
        self.deliver(backend.call(|node, clock, _, effects| node.subscriptions().take_events(clock, effects))).await;
        pushes.take_confirmed(confirmed).into_iter().for_each(|connection| backend.wake(connection));
        self.end_turn().await;
    }

    async fn deliver(&mut self, Delivery { has_gap, events }: Delivery) {
        if has_gap {
            self.close_subscribers("events", |_| true);
            self.port.pushes.trackers.update_without_waking(&mut self.wakeups, Tracking::gap);
        }
        for events in events.chunks(CHANGES_AT_ONCE) {
            if events.iter().any(|event| matches!(event, Event::Changed(_) | Event::PartitionChanged(_))) {
                self.invalidate(events).await;
            }
        }
        let mut patterns = None;
        let mut events = events.into_iter().peekable();
        while let Some(event) = events.next() {
            let mut weight = event.weight();
            match event {
                Event::Message(first) => {
                    let mut messages = vec![first];
                    while let Some(Event::Message(next)) = events.next_if(|next| {
                        weight += next.weight();
                        weight <= MAX_MERGED_WEIGHT && has_same_receivers(&messages[0], next)
                    }) {
                        messages.push(next);
                    }
                    self.publish(&messages, patterns.get_or_insert_with(|| self.port.pushes.patterns())).await;
                }
                Event::Monitored(line) => {
                    self.port.pushes.monitors.deliver(&line, &mut self.wakeups);
                    self.count_bytes(weight).await;
                }
                Event::KeyspaceEventsLost => {
                    self.close_subscribers("keyspace events", Interest::may_get_keyspace_events)
                }
                Event::Changed(_) | Event::PartitionChanged(_) => continue,
            }
            self.count_work(PUSH_WORK).await;
        }
        self.wake_all().await;
    }

    /// Disconnects the affected subscribers, which is the only way to tell a Redis client that messages were lost
    /// (rule P5, at most once).
    fn close_subscribers(&self, lost: &str, is_affected: fn(&Interest) -> bool) {
        let subscribers = self.port.pushes.subscribers_where(is_affected);
        tracing::warn!(
            subscriptions = subscribers.len(),
            "{lost} may have been lost; closing subscribers' connections"
        );
        for mailbox in &subscribers {
            mailbox.close();
        }
    }

    async fn invalidate(&mut self, mut events: &[Event]) {
        let node = self.port.backend.node();
        while !events.is_empty() {
            self.port.pushes.trackers.update_without_waking(&mut self.wakeups, |tracking, out| {
                let mut work = 0;
                while work <= MAX_WORK_AT_ONCE
                    && let Some(event) = events.split_off_first()
                {
                    tracking.receive(event, node, out);
                    // With `BCAST`, each change may concern all of these connections.
                    work += PUSH_WORK * out.0.len();
                }
            });
            let needs_memory =
                self.wakeups.unshared_bytes() > MAX_UNSHARED_BYTES || self.port.memory.are_replies_at_limit();
            if events.is_empty() || needs_memory {
                self.let_connections_write().await;
            } else {
                self.end_turn().await;
            }
        }
    }

    /// Delivers `messages`, which must not be empty and must all have the same receivers.
    async fn publish(&mut self, messages: &[Publication], patterns: &[Bytes]) {
        let first = &messages[0];
        let mut interests = vec![Interest { kind: first.kind(), name: Bytes::copy_from_slice(&first.channel) }];
        for pattern in patterns.iter().take_while(|_| !first.is_sharded) {
            let interest = || Interest { kind: InterestKind::Pattern, name: pattern.clone() };
            let mut steps = 0;
            match match_pattern(pattern, &first.channel, &mut steps) {
                PatternMatch::Yes => interests.push(interest()),
                PatternMatch::No => {}
                PatternMatch::TooCostly => {
                    self.port.pushes.subscribers_of(&interest()).iter().for_each(|mailbox| mailbox.close_as_slow());
                }
            }
            self.count_work(STEP_WORK * steps).await;
        }
        let mut audiences = Vec::new();
        for interest in interests {
            let subscribers = self.port.pushes.subscribers_of(&interest);
            self.count_work(PUSH_WORK * (1 + subscribers.len() / 4)).await;
            if !subscribers.is_empty() {
                audiences.push((interest, subscribers));
            }
        }
        // A connection with several of these subscriptions gets a message for each of them before the next message.
        let merged = match &audiences[..] {
            // Each message repeats the pattern, which its weight doesn't include.
            [(interest, _)] => MAX_MERGED_WEIGHT.div_ceil(1 + interest.name.len()),
            _ => 1,
        };
        for messages in messages.chunks(merged) {
            for (interest, subscribers) in &audiences {
                let push = Arc::new(self.push_of(interest, messages));
                self.port.pushes.count_pushed(subscribers.len() * messages.len());
                for mailbox in subscribers {
                    mailbox.push_shared(&push, &mut self.wakeups);
                    self.count_work(PUSH_WORK).await;
                }
                self.count_bytes(push.bytes()).await;
            }
        }
    }

    /// Builds the push for one subscription. Copies the messages, which would otherwise keep their whole peer frame in
    /// memory.
    fn push_of(&self, interest: &Interest, messages: &[Publication]) -> Push {
        let first = &messages[0];
        let word = |text: &'static str| Reply::Bulk(Bytes::from_static(text.as_bytes()));
        let name = Reply::Bulk(interest.name.clone());
        let head: &[Reply] = match interest.kind {
            InterestKind::Pattern => &[word("pmessage"), name, Reply::Bulk(Bytes::copy_from_slice(&first.channel))],
            InterestKind::ShardChannel => &[word("smessage"), name],
            _ => &[word("message"), name],
        };
        let reply = |message: &Publication| {
            Reply::Push(head.iter().cloned().chain([Reply::Bulk(Bytes::copy_from_slice(&message.payload))]).collect())
        };
        let mut push = Push::new(Reply::NextItems(messages.iter().map(reply).collect()), &self.port.memory);
        push.interest = Some(interest.clone());
        push.key = first.key.as_ref().map(|(database, key)| (*database, Bytes::copy_from_slice(key)));
        push
    }

    async fn count_bytes(&mut self, bytes: usize) {
        self.unwoken_bytes += bytes;
        if self.unwoken_bytes > MAX_UNWOKEN_BYTES {
            self.let_connections_write().await;
        }
    }

    async fn let_connections_write(&mut self) {
        self.wake_all().await;
        if self.port.memory.are_replies_at_limit() {
            // The mailbox limit is low now, and other threads may lag behind this one.
            self.threads.until_woken_tasks_ran().await;
        }
        self.end_turn().await;
    }

    async fn count_work(&mut self, work: usize) {
        self.work += work;
        if self.work > MAX_WORK_AT_ONCE {
            self.end_turn().await;
        }
    }

    async fn end_turn(&mut self) {
        self.work = 0;
        self.threads.yield_now().await;
    }

    async fn wake_all(&mut self) {
        self.unwoken_bytes = 0;
        while self.wakeups.wake_next() {
            self.woken += 1;
            if self.woken >= WAKEUPS_AT_ONCE * self.threads.thread_count() {
                self.woken = 0;
                self.threads.until_woken_tasks_ran().await;
            }
        }
    }
}

fn has_same_receivers(first: &Publication, next: &Event) -> bool {
    let Event::Message(next) = next else { return false };
    next.channel == first.channel && next.is_sharded == first.is_sharded && next.key == first.key
}
