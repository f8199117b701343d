//! The lifecycle of a node, from the command line to the exit code.
//!
//! [`program`] reads the [`arguments`] and starts a [`Server`](server::Server) on its [`listeners`]. [`shutdown`] is
//! what happens on SIGTERM. A program that embeds a node uses the same server without the command line.

pub mod arguments;
mod forget;
pub mod listeners;
mod node_config;
pub mod own_address;
pub mod program;
pub mod server;
pub mod settings_file;
pub mod shutdown;
mod watchdog;
mod zone_file;
