//! The options of a load.

use super::connection::Connection;
use anyhow::Result;
use std::net::SocketAddr;

/// How a client handles a failed command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Retries {
    /// Counts an error. For planned changes, which clients must not notice.
    Off,
    /// Reconnects and tries the command once more, and counts an error only if that fails too. For crashes.
    Once,
}

/// The settings of a load.
#[derive(Clone, Debug)]
pub struct Options {
    /// Where the cache accepts clients, usually its Service.
    pub address: SocketAddr,
    /// The password of the user `default`.
    pub password: Option<String>,
    /// Prefix of all keys.
    pub prefix: String,
    /// Number of keys.
    pub keys: u32,
    /// Changes per second, over all connections.
    pub writes_per_second: u64,
    /// Connections that write. One more connection reads.
    pub connections: u32,
    /// Minimum length of a value in bytes.
    pub value_length: usize,
    /// How clients handle failed commands.
    pub retries: Retries,
    /// The group of each key, for [`Report::downtimes`](super::Report::downtimes). If empty, all keys are in group 0.
    pub groups: Vec<usize>,
    /// The same seed gives the same sequence of changes.
    pub seed: u64,
}

impl Options {
    /// Returns the default load, which all scenarios share.
    pub fn new(address: SocketAddr, retries: Retries) -> Self {
        Self {
            address,
            password: None,
            prefix: "load:".to_owned(),
            keys: 20_000,
            writes_per_second: 2_400,
            connections: 8,
            value_length: 100,
            retries,
            groups: Vec::new(),
            seed: 1,
        }
    }

    pub(super) async fn connect(&self, address: SocketAddr) -> Result<Connection> {
        Connection::log_in(address, self.password.as_deref()).await
    }
}
