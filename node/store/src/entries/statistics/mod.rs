//! What a partition records about its keys, and what a node derives from the records of all its primaries.
//!
//! | a partition records | the node derives |
//! |---|---|
//! | [`sampler`]: the accesses to a sample of its keys | [`miniatures`]: the miss-ratio curve |
//! | [`key_events`]: a sample of its keys' events; [`largest`]: its largest entries | [`activity`]: hot keys, big keys and prefixes |

pub mod activity;
pub(super) mod key_events;
pub(super) mod largest;
pub mod miniatures;
pub(super) mod sampler;
