//! The activity of the whole cache, for `INFO`, `SLOWLOG`, `HOTKEYS`, `LATENCY`, `CLIENT LIST|KILL` and `ACTIVITY`.
//!
//! A client behind a Service reaches a random node, so these commands cover all nodes. Each node records its own
//! statistics. The client's node queries the other nodes, and merges their replies.

pub mod counters;
pub(super) mod slow_log;
pub(super) mod usage;
