//! The sockets of the client port. What a connection does with its bytes is in `mizuya_session`.
//!
//! 1. [`listener`] accepts a connection and gives it to a thread.
//! 2. [`gate`] starts TLS, or refuses the client. It also reads the users and the certificate from their files.
//! 3. [`connection`] reads, writes and waits as its session asks, on a [`stream`] with or without TLS.
//!
//! [`port`] runs the timers that all connections share, and [`peers`] collects the statistics of other nodes.

mod connection;
pub(crate) mod gate;
mod listener;
mod peers;
mod port;
pub(crate) mod stream;

pub use self::{gate::AccessError, listener::serve, port::ClientPort};
