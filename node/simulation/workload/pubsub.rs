//! The messages that publishers sent and subscribers received. Each node has one subscriber of all channels, which
//! connects again when it is closed.

use std::collections::BTreeMap;

use bytes::Bytes;
use mizuya_cluster::membership::member::Generation;
use mizuya_store::{
    partition::{Partition, partition_of},
    version::PartitionEpoch,
};

pub(crate) struct PubSub {
    /// One channel in each of the first partitions.
    pub(crate) channels: Vec<Bytes>,
    /// Whether each node publishes at each tick.
    pub(crate) is_publishing: bool,
    /// By payload.
    pub(crate) messages: BTreeMap<Bytes, Published>,
    /// All subscribers, including closed ones.
    pub(crate) subscribers: Vec<Subscriber>,
    /// Orders what happens within one millisecond.
    steps: u64,
}

pub(crate) struct Published {
    pub(crate) partition: Partition,
    /// The partition's epoch, or `None` if the partition moved while the message was on its way to the primary.
    pub(crate) epoch: Option<PartitionEpoch>,
    pub(crate) sent: u64,
    /// When `PUBLISH` was answered with a count.
    pub(crate) answered: Option<u64>,
}

pub(crate) struct Subscriber {
    pub(crate) host: usize,
    pub(crate) generation: Generation,
    /// When `SUBSCRIBE` was answered.
    pub(crate) confirmed: Option<u64>,
    /// Whether its node has closed the connection, as after a gap in its events.
    pub(crate) is_closed: bool,
    pub(crate) received: Vec<Bytes>,
}

impl PubSub {
    pub(crate) fn new(partitions: u16) -> Self {
        let channel = |partition| {
            let mut names = (0..u32::MAX).map(|number| Bytes::from(format!("channel-{number}")));
            names.find(|name| partition_of(name, partitions) == Partition(partition)).expect("a name")
        };
        let channels = (0..partitions.min(6)).map(channel).collect();
        Self { channels, is_publishing: true, messages: BTreeMap::new(), subscribers: Vec::new(), steps: 0 }
    }

    pub(crate) fn next_step(&mut self) -> u64 {
        self.steps += 1;
        self.steps
    }

    pub(crate) fn open_subscriber(&mut self, generation: Generation) -> Option<&mut Subscriber> {
        self.subscribers.iter_mut().rfind(|subscriber| subscriber.generation == generation && !subscriber.is_closed)
    }
}
