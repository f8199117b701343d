//! The connections of the client port, which speak Redis' protocols RESP2 and RESP3. No IO.
//!
//! A [`Connection`] gets bytes, replies and timeouts, and returns bytes and the next [`Step`] for its socket. Its
//! [`Host`] tells the time, and carries out the effects of the replication protocol. Work that needs a database, other
//! nodes' admin services or another thread leaves the connection as a [`Job`].
//!
//! A command passes through these modules in this order:
//!
//! 1. `connection` buffers the input, decides what to wait for, and closes gracefully. Its `late_input` tells which
//!    writes have waited too long.
//! 2. `session` processes the input. Its files are in the same order: `parsing` finds the commands and looks each up
//!    once, `permissions` may deny a command and `transactions` may queue it, `plan` decides how it runs, and
//!    `dispatch` passes its parts to the [`Backend`]. `tasks` drives multi-step commands, such as scripts and `SCAN`,
//!    and `outbox` collects the replies.
//! 3. `commands` answers the commands about the connection or the whole server.
//! 4. `reply_queue` puts replies into request order. `long_reply` streams replies that other members buffer to the
//!    client, piece by piece.
//!
//! All connections of a node share a [`Port`]. The [`dispatcher`] puts pub/sub messages and other events into the
//! mailboxes of `pushes`, from which sessions take them. [`access`] authenticates clients and authorizes their
//! commands, [`memory`] limits what they hold, and [`balance`] closes connections to move clients to other nodes.
//! `command_stats` counts and times the commands, and [`activity`] has the slow log and the counters of `INFO`.

pub mod access;
pub mod activity;
mod backend;
pub mod balance;
mod clients;
mod command_stats;
mod commands;
mod connection;
pub mod dispatcher;
mod jobs;
mod log_limit;
mod long_reads;
mod long_reply;
pub mod memory;
mod port;
pub mod pulse;
mod pushes;
mod reply_queue;
mod reply_scope;
mod session;
mod socket;

pub use self::{
    backend::{Backend, Host, LateReplies, LateReply},
    connection::{Connection, Input, LONGEST_REPLY, LateInput, READ_BYTES, Step, Wait},
    jobs::{Job, Load, Query},
    log_limit::LogLimit,
    memory::MAX_IN_FLIGHT,
    port::Port,
    socket::{Ages, Ends, Socket, Transport},
};
