//! The one place where changes become events: commands, commits, expiry and eviction all pass through it (rules E3 and
//! E4, events).

use std::{collections::VecDeque, sync::Arc};

use bytes::Bytes;
use mizuya_store::entries::{Change, Store};

use super::{PartitionCopy, Role};
use crate::{
    effects::Effects,
    events::{AddressedEvent, Events},
    protocol::event::{Event, Publication},
};

/// The events of one partition. They wait until the changes before them are acknowledged.
#[derive(Default)]
pub(crate) struct PartitionEvents {
    pub(crate) interests: Arc<Events>,
    /// The map of database 0.
    pub(super) default_map: Bytes,
    /// The connection whose command is running. Set only while changes are watched.
    pub(crate) writer: u64,
    /// Each with the sequence of the last change before it.
    queue: VecDeque<(u64, AddressedEvent)>,
    /// The work of pattern matching that has not been added to `Effects::work` yet.
    work: usize,
    /// The keyspace events of the running command. A local variable would also slow down commands without events.
    pub(super) of_command: Vec<Publication>,
}

impl PartitionEvents {
    pub(super) fn new(interests: Arc<Events>, default_map: Bytes) -> Self {
        Self { interests, default_map, ..Self::default() }
    }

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

/// Queues events behind the changes up to `sequence`.
pub(crate) struct Announcer<'a> {
    pub(super) events: &'a mut PartitionEvents,
    pub(super) store: &'a Store,
    sequence: u64,
}

impl Announcer<'_> {
    /// Queues an event for the members that are interested in it now. It is sent once all earlier changes are
    /// acknowledged.
    pub(crate) fn queue_event(&mut self, event: Event) {
        let addressing = self.events.interests.address(event);
        self.events.work += addressing.work;
        if let Some(event) = addressing.event {
            self.queue_addressed(event);
        }
    }

    pub(crate) fn queue_addressed(&mut self, event: AddressedEvent) {
        self.events.queue.push_back((self.sequence, event));
    }
}

impl PartitionCopy {
    pub(crate) fn announcer(&mut self) -> Announcer<'_> {
        Announcer { events: &mut self.events, store: &self.store, sequence: self.last.sequence }
    }

    /// Whether a change may need an event, which [`PartitionCopy::observe`] creates.
    #[inline]
    pub(super) fn is_observed(&self) -> bool {
        self.events.interests.watches_changes()
    }

    /// Queues a change's events for client-side caching and evictions. Called when the change has its version, and
    /// before the store changes. For an eviction, the entry is already removed.
    #[cold]
    pub(super) fn observe(&mut self, change: &Change<'_>) {
        self.announcer().announce_change(change);
    }

    /// Reports that any key may have changed, for commands without a change per key, such as `INVALIDATEPREFIX`.
    #[cold]
    pub(crate) fn observe_all_keys(&mut self) {
        if self.events.interests.has_prefixes() {
            let event = Event::PartitionChanged(self.partition);
            self.announcer().queue_event(event);
        }
    }

    /// Sends the events whose changes are acknowledged.
    #[inline]
    pub(crate) fn release_events(&mut self, effects: &mut Effects) {
        if !self.events.queue.is_empty() || self.events.work > 0 {
            self.release_acknowledged(effects);
        }
    }

    #[cold]
    fn release_acknowledged(&mut self, effects: &mut Effects) {
        const KEPT_CAPACITY: usize = 4;
        let PartitionEvents { queue, work, .. } = &mut self.events;
        effects.work += std::mem::take(work);
        let Role::Primary(primary) = &self.role else { return };
        let is_due = |sequence| primary.can_acknowledge(sequence) || mutant!("event_overtakes_its_change");
        while let Some((_, event)) = queue.pop_front_if(|(sequence, _)| is_due(*sequence)) {
            event.send(Some(self.partition), effects);
        }
        if queue.is_empty() {
            queue.shrink_to(KEPT_CAPACITY);
        }
    }
}
