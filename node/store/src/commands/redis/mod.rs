//! The commands of Redis, with a file for each type of value or group of commands.

pub(super) mod bit_fields;
pub(super) mod bits;
pub(super) mod combined_scores;
pub(super) mod dump;
pub(super) mod elements;
pub(super) mod expiry;
pub(super) mod field_expiry;
pub(super) mod hashes;
pub(super) mod hyperloglog;
pub(super) mod keys;
pub(super) mod lists;
mod long_double;
pub(super) mod numbers;
pub mod pubsub;
pub mod scan;
pub(super) mod set_options;
pub(super) mod sets;
pub(super) mod sorted_sets;
pub(super) mod strings;
