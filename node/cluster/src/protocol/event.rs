//! Events that a member sends to the members whose clients wait for them, and the interests that select them (rules E1
//! to E6, events).

use bytes::Bytes;
use mizuya_store::{commands::Database, partition::Partition};

use crate::membership::member::Generation;

/// The kind of a subscription. The discriminants are part of the peer protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum InterestKind {
    Channel = 0,
    Pattern = 1,
    ShardChannel = 2,
    /// Changes of the keys that start with the interest's name.
    Prefix = 3,
    /// `MONITOR`. The name is empty.
    Monitor = 4,
}

impl InterestKind {
    /// All kinds, ordered by discriminant.
    pub const ALL: [Self; 5] = [Self::Channel, Self::Pattern, Self::ShardChannel, Self::Prefix, Self::Monitor];
}

/// A subscription that a member announces to the others, so that they send it the matching events.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Interest {
    pub kind: InterestKind,
    pub name: Bytes,
}

impl Interest {
    /// Copies the name, so that the interest keeps no larger buffer alive.
    pub fn new(kind: InterestKind, name: &[u8]) -> Self {
        Self { kind, name: Bytes::copy_from_slice(name) }
    }

    /// Whether this is a channel of keyspace events, or a pattern whose literal prefix allows such a channel.
    pub fn may_get_keyspace_events(&self) -> bool {
        let wildcard = match self.kind {
            InterestKind::Channel => None,
            InterestKind::Pattern => self.name.iter().position(|byte| b"*?[\\".contains(byte)),
            _ => return false,
        };
        let may_have = |prefix: &[u8]| {
            self.name.starts_with(prefix) || wildcard.is_some_and(|wildcard| prefix.starts_with(&self.name[..wildcard]))
        };
        may_have(b"__keyspace@") || may_have(b"__keyevent@")
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    Message(Publication),
    Changed(KeyChange),
    /// Any key of the partition may have changed.
    PartitionChanged(Partition),
    /// A line for `MONITOR`.
    Monitored(Bytes),
    /// Keyspace events were dropped. Unlike a gap, this concerns only their subscribers.
    KeyspaceEventsLost,
}

impl Event {
    /// Returns the event's approximate size in a queue, in bytes. Both ends of a stream compute positions from it, so
    /// it is part of the protocol.
    pub fn weight(&self) -> usize {
        const FIXED: usize = 128;
        let bytes = match self {
            Self::Message(Publication { channel, payload, key, .. }) => {
                channel.len() + payload.len() + key.as_ref().map_or(0, |(_, key)| key.len())
            }
            Self::Changed(KeyChange { key: bytes, .. }) | Self::Monitored(bytes) => bytes.len(),
            Self::PartitionChanged(_) | Self::KeyspaceEventsLost => 0,
        };
        FIXED + bytes
    }
}

/// A key whose value may have changed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyChange {
    pub key: Bytes,
    /// `None` if the key is in a named map.
    pub database: Option<Database>,
    /// The cluster-wide id of the writing connection, for `NOLOOP`. 0 if no client made the change, as for an expiry or
    /// eviction.
    pub writer: u64,
}

/// A pub/sub message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Publication {
    pub channel: Bytes,
    pub payload: Bytes,
    /// From `SPUBLISH`.
    pub is_sharded: bool,
    /// The key of a keyspace event. Only users who may read the key get the message (rule P7, permissions for
    /// channels).
    pub key: Option<(Database, Bytes)>,
}

impl Publication {
    /// Returns the kind of interest that subscribes to this message's channel by name.
    pub fn kind(&self) -> InterestKind {
        if self.is_sharded { InterestKind::ShardChannel } else { InterestKind::Channel }
    }
}

/// The `notify-keyspace-events` setting. The greatest value, ordered by `counter` first, wins in the whole cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct KeyspaceSetting {
    pub counter: u64,
    pub flags: u32,
}

/// A version of this member's interests, for whose confirmation a client waits (rule E2, confirmed interests).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct InterestTicket(pub u64);

/// Events for the clients of this member.
#[derive(Debug, Default)]
pub struct Delivery {
    /// Events may have been lost. Handle this before `events`, some of which may be newer than the loss.
    pub has_gap: bool,
    pub events: Vec<Event>,
}

/// A member's interests, or a change of them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InterestUpdate {
    /// The version that this delta applies to, or 0 if the update is the whole table.
    pub base: u64,
    pub version: u64,
    /// Counter of a topology in which the sender is a member.
    pub epoch: u64,
    /// Each interest with its number of connections. A count of 0 removes the interest.
    pub counts: Vec<(Interest, u32)>,
    pub keyspace: KeyspaceSetting,
}

/// Events for one member, and the sender's progress with that member's events and interests.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EventBatch {
    /// The receiver's generation. A later process of the same name ignores the batch.
    pub to: Generation,
    /// The [weight](Event::weight) of all earlier events for the receiver, lost ones included.
    pub position: u64,
    pub events: Vec<Event>,
    /// The sender leaves, and no event follows.
    pub is_last: bool,
    /// The position up to which the sender has delivered the receiver's events.
    pub delivered: u64,
    /// The version of the receiver's interests that the sender has.
    pub confirmed: u64,
    /// The version of the receiver's interests that the sender had when it first became a primary. `None` means
    /// `confirmed`.
    pub serving_from: Option<u64>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_interests_that_can_match_keyspace_channels_get_keyspace_events() {
        let may_get = |kind, name: &str| Interest::new(kind, name.as_bytes()).may_get_keyspace_events();
        for pattern in ["*", "__key*", "_?keyevent@0__:set", "[_]*", "__keyspace@0__:user:*", "__keyevent@0__:del"] {
            assert!(may_get(InterestKind::Pattern, pattern), "{pattern}");
        }
        for pattern in ["news*", "__key", "__redis__:*"] {
            assert!(!may_get(InterestKind::Pattern, pattern), "{pattern}");
        }
        assert!(may_get(InterestKind::Channel, "__keyevent@0__:del") && !may_get(InterestKind::Channel, "*"));
        assert!(!may_get(InterestKind::ShardChannel, "__keyevent@0__:del"));
    }
}
