//! The client port: Redis' protocols RESP2 and RESP3 over TCP.
//!
//! A command passes through these files in this order:
//!
//! 1. [`listener`] accepts the connection and gives it to a thread.
//! 2. [`connection`] reads bytes from the socket, and writes the replies to it. [`late_input`] tells it which
//!    writes have waited too long.
//! 3. [`session`] processes the input. Its files are in the same order: `parsing` finds the commands and looks each
//!    up once, `permissions` may deny a command and `transactions` may queue it, and `dispatch` passes commands with
//!    keys to the [`Engine`](crate::engine::Engine). `tasks` drives multi-step commands, such as scripts and `SCAN`,
//!    and `outbox` collects the replies.
//! 4. [`commands`] answers the commands about the connection or the whole server.
//! 5. [`reply_queue`] puts replies into request order. [`long_reply`] streams replies that other members buffer to the
//!    client, piece by piece.
//!
//! The [`dispatcher`] puts pub/sub messages and other events into the mailboxes of [`pushes`], from which sessions take
//! them.
//!
//! [`access`] authenticates clients and authorizes their commands. [`draining`] closes a connection gracefully, and
//! [`balance`] closes connections to move clients to other nodes. [`command_stats`] counts and times the commands, and
//! [`activity`] has the slow log and collects the statistics of other nodes.

pub(crate) mod access;
mod activity;
pub(crate) mod balance;
mod clients;
mod command_stats;
mod commands;
mod connection;
pub(crate) mod dispatcher;
pub(crate) mod draining;
mod late_input;
mod listener;
mod long_reply;
mod port;
mod pushes;
mod reply_queue;
mod reply_scope;
mod session;
pub(crate) mod stream;

pub use self::{access::AccessError, listener::serve, port::ClientPort, session::MAX_IN_FLIGHT};
