//! The port of applications: RESP2 and RESP3 over TCP, as Redis speaks them.
//!
//! A command passes through these files in this order:
//!
//! 1. [`listener`] accepts the connection and gives it to a thread.
//! 2. [`connection`] reads bytes from the socket, and writes the replies to it.
//! 3. [`session`] works on what was read. Its files are in the same order: `parsing` finds the commands and looks each
//!    up once, `permissions` and `transactions` may refuse or keep one, and `dispatch` gives those about keys to the
//!    [`Engine`](crate::engine::Engine). `tasks` drives commands with several steps, such as scripts and `SCAN`, and
//!    `outbox` collects the replies.
//! 4. [`commands`] answers the others, which are about the connection or the whole server.
//! 5. [`reply_queue`] holds replies until all earlier ones are there. [`long_reply`] passes on what other members hold
//!    for a client, piece by piece.
//!
//! The [`dispatcher`] puts pub/sub messages and other events into the mailboxes of [`pushes`], from which sessions take
//! them.
//!
//! [`access`] decides who may connect and which commands a user may send. [`draining`] is how a connection ends when
//! the node closes it, and [`balance`] closes some so that clients go to other nodes. [`command_stats`] counts and
//! times the commands, and [`activity`] has the slow log and asks other nodes for their numbers.

pub(crate) mod access;
mod activity;
pub(crate) mod balance;
mod clients;
mod command_stats;
mod commands;
mod connection;
pub(crate) mod dispatcher;
mod draining;
mod listener;
mod long_reply;
mod port;
mod pushes;
mod reply_queue;
mod session;
pub(crate) mod stream;

pub use self::{access::AccessError, listener::serve, port::ClientPort, session::MAX_IN_FLIGHT};
