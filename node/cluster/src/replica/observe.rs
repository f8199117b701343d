//! The one place where changes become events and invalidate near caches: commands, commits, expiry and eviction all
//! pass through it (rules E3 and E4, events).

use std::collections::VecDeque;

use mizuya_store::entries::Change;

use super::{Replica, Role};
use crate::{
    effects::Effects,
    events::AddressedEvent,
    protocol::event::{Event, Publication},
};

/// Events that wait until the changes before them are acknowledged.
#[derive(Default)]
pub(super) struct PendingEvents {
    /// Each with the sequence of the last change before it.
    queue: VecDeque<(u64, AddressedEvent)>,
    /// The work of pattern matching that has not been added to `Effects::work` yet.
    work: usize,
    /// The keyspace events of the running command. A local variable would also slow down commands without events.
    pub(super) of_command: Vec<Publication>,
}

impl PendingEvents {
    pub(super) fn len(&self) -> usize {
        self.queue.len()
    }

    /// Removes the newest events, from this index on.
    pub(super) fn split_off(&mut self, index: usize) -> impl Iterator<Item = AddressedEvent> {
        self.queue.drain(index.min(self.queue.len())..).map(|(_, event)| event)
    }

    /// Makes the events from this index on wait for a later change.
    pub(super) fn delay(&mut self, index: usize, sequence: u64) {
        self.queue.iter_mut().skip(index).for_each(|(awaited, _)| *awaited = sequence);
    }

    /// Turns the pending events into gaps, because a primary that steps down can't know which changes survive.
    pub(super) fn lose(&mut self) {
        self.split_off(0).filter(|_| !mutant!("former_primary_drops_events_silently")).for_each(AddressedEvent::lose);
    }
}

impl Replica {
    /// Whether a change may need an event or a near-cache invalidation, which [`Replica::observe`] creates.
    #[inline]
    pub(super) fn is_observed(&self) -> bool {
        self.events.watches_changes() || !self.near_cache_grants.is_empty()
    }

    /// Records the near-cache invalidations of a change, and queues its events for client-side caching and evictions.
    /// Called when the change has its version, and before the store changes. For an eviction, the entry is already
    /// removed.
    #[cold]
    pub(super) fn observe(&mut self, change: &Change<'_>) {
        if !self.is_private() {
            self.near_cache_grants.note_change(change.entry().map(|(_, key)| key));
        }
        if self.events.watches_changes() {
            self.announce_change(change);
        }
    }

    /// Reports that any key may have changed, for commands without a change per key, such as `INVALIDATEPREFIX`.
    #[cold]
    pub(crate) fn observe_all_keys(&mut self) {
        self.near_cache_grants.note_change(None);
        if self.events.has_prefixes() {
            self.queue_event(Event::PartitionChanged(self.partition));
        }
    }

    /// Queues an event for the members that are interested in it now. It is sent once all earlier changes are
    /// acknowledged.
    pub(crate) fn queue_event(&mut self, event: Event) {
        let addressing = self.events.address(event);
        self.pending_events.work += addressing.work;
        if let Some(event) = addressing.event {
            self.queue_addressed(event);
        }
    }

    pub(crate) fn queue_addressed(&mut self, event: AddressedEvent) {
        self.pending_events.queue.push_back((self.last.sequence, event));
    }

    /// Sends the events whose changes are acknowledged.
    #[inline]
    pub(crate) fn release_events(&mut self, effects: &mut Effects) {
        if !self.pending_events.queue.is_empty() || self.pending_events.work > 0 {
            self.release_acknowledged(effects);
        }
    }

    #[cold]
    fn release_acknowledged(&mut self, effects: &mut Effects) {
        const KEPT_CAPACITY: usize = 4;
        let PendingEvents { queue, work, .. } = &mut self.pending_events;
        effects.work += std::mem::take(work);
        let Role::Primary(primary) = &self.role else { return };
        let is_due = |sequence| primary.can_acknowledge(sequence) || mutant!("event_overtakes_its_change");
        while queue.front().is_some_and(|(sequence, _)| is_due(*sequence))
            && let Some((_, event)) = queue.pop_front()
        {
            event.send(Some(self.partition), effects);
        }
        if queue.is_empty() {
            queue.shrink_to(KEPT_CAPACITY);
        }
    }
}
