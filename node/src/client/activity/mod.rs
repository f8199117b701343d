//! The activity of the whole cache, for `INFO`, `SLOWLOG`, `HOTKEYS`, `LATENCY`, `CLIENT LIST|KILL` and `ACTIVITY`.
//!
//! A client behind a Service reaches a random node, so these commands are about all nodes. Each node keeps its own
//! share. The client's node asks the others for theirs, and merges the replies.

pub(super) mod peers;
pub(super) mod slow_log;
