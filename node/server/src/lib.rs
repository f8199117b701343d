//! The Mizuya cache node: the program that pods run. The crate `mizuya_cache` embeds the same server in other programs.
//!
//! This crate is the server around the replication protocol in `mizuya_cluster`, which does no IO. Events come in
//! through sockets and timers; [`engine`] passes them to the protocol and executes the effects that it returns.
//!
//! ```text
//!  applications ── client ──┐             ┌── replies ── client
//!  members ─────── peer ────┼── engine ───┼── messages ─ peer
//!  members ─────── gossip ──┘             └── topology and snapshots ─ volume
//! ```
//!
//! # Where a request goes
//!
//! A `SET` arrives at the [`client`] port, and [`mizuya_session`] lists the steps from there to the protocol. If this
//! member is the partition's primary, the protocol changes the entry and the [`peer`] streams carry the change to the
//! replicas; when they have confirmed it, the reply goes back to the connection. If another member is the primary, the
//! command is forwarded to it over the peer stream.
//!
//! In `mizuya_cluster` the path is `requests/execute/mod.rs` → `replica/acknowledge.rs` → `replica/stream.rs`, and on
//! the replica `replica/following.rs`. Confirmations come back to `PartitionCopy::on_confirm`, which releases the
//! reply.
//!
//! # Where to look
//!
//! | module | what it does |
//! |---|---|
//! | [`process`] | the lifecycle of a node: arguments, startup, and shutdown on SIGTERM |
//! | [`client`] | the sockets of the client port |
//! | [`peer`] | streams between members, the admin service, and why a peer cannot be reached |
//! | `gossip` | sends and receives the datagrams of the failure detector |
//! | `volume` | writes topologies and snapshots to disk, and reads them at the start |
//! | `http` | health, metrics, statistics and the status page |
//! | `http_cache` | the ports of the caching reverse proxy for HTTP services |
//! | `loads` | connects the loader of database rows to the node |
//! | `watched_tables` | notices that the invalidation pod has fallen silent |
//! | [`engine`] | calls the protocol and applies its effects |
//! | [`memory`] | keeps the process under its memory limit |
//! | [`thread_cache`] | lets the threads that serve connections reuse freed blocks |
//! | `login_budget` | limits the memory of connections that have not logged in |
//! | `open_files` | how many connections the process may have |
//! | [`security`] | certificates and the gossip key |
//! | [`panics`] | decides whether a bug ends the node or one connection |
//! | `injected_faults` | lets tests cause such bugs |

pub mod client;
pub mod engine;
mod gossip;
mod http;
mod http_cache;
mod injected_faults;
mod loads;
pub mod log;
mod login_budget;
pub mod memory;
mod open_files;
pub mod panics;
pub mod peer;
pub mod process;
pub mod security;
pub mod thread_cache;
mod threads;
mod volume;
mod watched_tables;
