//! Each partition's statistics of its keys, and a node's estimates from the statistics of all its primaries.
//!
//! | a partition records | the node derives |
//! |---|---|
//! | [`sampler`]: the accesses to a sample of its keys | [`miniatures`]: the miss-ratio curve |
//! | [`key_events`]: a sample of its keys' events | [`activity`]: hot keys and prefixes |
//! | [`largest`]: its largest entries | [`activity`]: big keys |

pub mod activity;
pub(super) mod key_events;
pub(super) mod largest;
pub mod miniatures;
pub(super) mod sampler;

use self::{key_events::KeyEvents, largest::Largest, sampler::Sampler};

/// The records of one partition.
#[derive(Default)]
pub(super) struct Statistics {
    pub(super) sampler: Sampler,
    pub(super) key_events: KeyEvents,
    pub(super) largest: Largest,
}
