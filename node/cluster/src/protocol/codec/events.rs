//! Interests and events (rules E1 and E5, events).

use mizuya_wire::peer::{self as wire, event::Kind};

use super::{Malformed, need, partition_in, requests::database_in};
use crate::{
    membership::member::Generation,
    protocol::event::{
        Event, EventBatch, Interest, InterestKind, InterestUpdate, KeyChange, KeyspaceSetting, Publication,
    },
};

pub(super) fn interests_out(update: InterestUpdate) -> wire::Interests {
    let count = |(Interest { kind, name }, connections)| wire::InterestCount { kind: kind as u32, name, connections };
    wire::Interests {
        base: update.base,
        version: update.version,
        epoch: update.epoch,
        counts: update.counts.into_iter().map(count).collect(),
        keyspace_counter: update.keyspace.counter,
        keyspace_flags: update.keyspace.flags,
    }
}

/// Skips interest kinds that only newer versions know.
pub(super) fn interests_in(update: wire::Interests) -> InterestUpdate {
    let count = |wire::InterestCount { kind, name, connections }| {
        Some((Interest::new(*InterestKind::ALL.get(kind as usize)?, &name), connections))
    };
    InterestUpdate {
        base: update.base,
        version: update.version,
        epoch: update.epoch,
        counts: update.counts.into_iter().filter_map(count).collect(),
        keyspace: KeyspaceSetting { counter: update.keyspace_counter, flags: update.keyspace_flags },
    }
}

pub(super) fn batch_out(batch: EventBatch) -> wire::Events {
    let EventBatch { to, position, events, is_last, delivered, confirmed, serving_from } = batch;
    let events = events.into_iter().map(event_out).collect();
    wire::Events { to: to.0, position, events, is_last, delivered, confirmed, serving_from }
}

pub(super) fn batch_in(batch: wire::Events) -> Result<EventBatch, Malformed> {
    let wire::Events { to, position, events, is_last, delivered, confirmed, serving_from } = batch;
    let events = events.into_iter().map(event_in).collect::<Result<_, _>>()?;
    Ok(EventBatch { to: Generation(to), position, events, is_last, delivered, confirmed, serving_from })
}

fn event_out(event: Event) -> wire::Event {
    let kind = match event {
        Event::Message(Publication { channel, payload, is_sharded, key }) => {
            let (database, key) = key.unzip();
            let database = database.unwrap_or_default().number().into();
            Kind::Message(wire::Publication { channel, payload, is_sharded, key, database })
        }
        Event::Changed(KeyChange { key, database, writer }) => {
            Kind::Changed(wire::KeyChange { key, database: database.map(|database| database.number().into()), writer })
        }
        Event::PartitionChanged(partition) => Kind::PartitionChanged(partition.0.into()),
        Event::Monitored(line) => Kind::Monitored(line),
        Event::KeyspaceEventsLost => Kind::KeyspaceEventsLost(true),
    };
    wire::Event { kind: Some(kind) }
}

fn event_in(event: wire::Event) -> Result<Event, Malformed> {
    Ok(match need(event.kind, "kind")? {
        Kind::Message(wire::Publication { channel, payload, is_sharded, key, database }) => {
            Event::Message(Publication { channel, payload, is_sharded, key: Some(database_in(database)?).zip(key) })
        }
        Kind::Changed(wire::KeyChange { key, database, writer }) => {
            Event::Changed(KeyChange { key, database: database.map(database_in).transpose()?, writer })
        }
        Kind::PartitionChanged(partition) => Event::PartitionChanged(partition_in(partition)?),
        Kind::Monitored(line) => Event::Monitored(line),
        Kind::KeyspaceEventsLost(_) => Event::KeyspaceEventsLost,
    })
}
