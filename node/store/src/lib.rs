//! The data of one partition, and the Redis commands that work on it. Nothing here does IO or reads a clock: time and
//! random numbers are arguments.
//!
//! A request passes these modules:
//!
//! 1. [`resp`] parses it into arguments, and later encodes the reply.
//! 2. [`partition`] maps its key to a slot, as Redis Cluster does, and to a partition.
//! 3. [`commands`] has the command table and all commands. A command returns a reply and the changes that it wants.
//! 4. [`entries`] is the partition's keyspace: hash table, expiry and eviction. It applies the changes.
//!
//! Commands follow the per-prefix [`rules`], which use [`loaded_keys`] and `negative_entries` to recognize their keys
//! and values. A rule may ask for [`compression`].
//!
//! The crate `mizuya-cluster` runs the commands, gives each change a [`version`] and replicates it. Start with
//! [`commands`] to add or change a command, and with [`entries::Store`] to see how data is stored.

#[macro_use]
pub mod mutant;

pub mod clock;
pub mod commands;
pub mod compression;
pub mod entries;
pub mod loaded_keys;
mod negative_entries;
pub mod partition;
pub mod resp;
pub mod rules;
pub mod version;
