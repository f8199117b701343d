//! Pub/sub, keyspace events and client-side caching.

use mizuya_store::{
    clock::{Clock, Millis},
    partition::Partition,
    resp::Reply,
};

use crate::{
    Node,
    effects::Effects,
    events::PACED_BACKLOG,
    protocol::event::{Delivery, Event, Interest, InterestTicket},
};

/// A view of a [`Node`], returned by [`Node::subscriptions`].
#[derive(Clone, Copy)]
pub struct SubscriptionsApi<'a> {
    pub(crate) node: &'a Node,
}

impl SubscriptionsApi<'_> {
    /// Counts one more connection for each interest. Matching events arrive once
    /// [`Events::confirmed`](crate::events::Events::confirmed) has reached the ticket.
    ///
    /// # Errors
    /// The reply for the client, if a limit is reached. Then nothing was added.
    pub fn add_interests(
        self,
        interests: &[Interest],
        clock: Clock,
        effects: &mut Effects,
    ) -> Result<InterestTicket, Reply> {
        let ticket = self.node.events().add(
            interests,
            self.node.memory().max_bytes() / self.node.members().max(1) as u64,
            effects,
        )?;
        self.node.confirm_interests(clock, effects);
        Ok(ticket)
    }

    /// Reverses [`Self::add_interests`].
    pub fn remove_interests(self, interests: &[Interest], clock: Clock, effects: &mut Effects) -> InterestTicket {
        let ticket = self.node.events().remove(interests, effects);
        self.node.confirm_interests(clock, effects);
        ticket
    }

    /// Sets `notify-keyspace-events` for the whole cluster.
    pub fn set_keyspace_flags(self, flags: u32, clock: Clock, effects: &mut Effects) -> InterestTicket {
        let ticket = self.node.events().set_keyspace_flags(flags, clock.wall, effects);
        self.node.confirm_interests(clock, effects);
        ticket
    }

    /// Sends an event that belongs to no partition. Returns false if the event was dropped because a recipient lags.
    /// Such a drop is not reported as a gap.
    pub fn emit(self, event: Event, effects: &mut Effects) -> bool {
        let Some(event) = self.node.events().address(event).event else { return true };
        let is_within_limit = event.recipients.backlog() <= PACED_BACKLOG;
        if is_within_limit {
            event.send(None, effects);
        }
        is_within_limit
    }

    /// Takes the events for this member's clients. Call this after [`Effects::has_events`], from one task at a time.
    /// Publishers are under backpressure until the next call.
    pub fn take_events(self, clock: Clock, effects: &mut Effects) -> Delivery {
        let delivery = self.node.events().take_delivery(effects);
        self.node.answer_publishers(clock.now, effects);
        delivery
    }

    /// Whether this member currently receives the key events of a partition. Applies only while it tracks keys.
    pub fn receives_events_of(self, partition: Partition, now: Millis) -> bool {
        let suspicion_time = self.node.shared.config.timing.suspicion;
        self.node.has_lease(now)
            && self.node.events().receives_from(partition, &self.node.shared.view.routing(), suspicion_time, now)
    }
}
