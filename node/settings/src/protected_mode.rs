//! Protected mode, as in Redis: a port that asks for no credential serves only this machine, until somebody sets
//! `bind_addr`.
//!
//! The HTTP port is exempt. It serves no keys, changes nothing, and health checks come from elsewhere.

use super::{Settings, SettingsError};

/// A port that serves keys or admin calls.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DataPort {
    /// The Redis protocol. A running node follows `auth.anonymous`, so the caller says what applies now.
    Client { needs_password: bool },
    /// The port of an HTTP service in `origins`.
    Origin,
    /// Replication, gossip and the admin service.
    Peer,
}

impl Settings {
    /// Whether the port must refuse connections from other machines.
    pub fn is_protected(&self, port: DataPort) -> bool {
        let needs_credential = match port {
            DataPort::Client { needs_password } => needs_password,
            DataPort::Origin => false,
            DataPort::Peer => self.security.dir.is_some(),
        };
        !needs_credential && self.bind_addr.is_none() && !self.is_from_operator()
    }

    /// Fails if the peers could never connect, because the peer port is protected.
    pub fn check_protected_mode(&self) -> Result<(), SettingsError> {
        if self.is_protected(DataPort::Peer) && self.is_clustered() && !self.peers.is_empty() {
            return Err(SettingsError::Invalid(format!(
                "peers: without certificates and without bind_addr, the peer port is in protected mode and accepts \
                 only this machine; set security.dir (--security-dir), or in a trusted network bind_addr (--bind-addr \
                 {})",
                self.client_address()
            )));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::{DataPort::*, *};

    #[test]
    fn a_port_is_protected_unless_it_has_a_credential_or_an_explicit_address() {
        const OPEN: DataPort = Client { needs_password: false };
        for (text, expected) in [
            ("mode: single", &[OPEN, Origin, Peer][..]),
            ("http_addr: 0.0.0.0:9000", &[OPEN, Origin, Peer]),
            ("auth: {dir: /users}", &[OPEN, Origin, Peer]),
            ("security: {dir: /secrets}", &[OPEN, Origin]),
            ("bind_addr: 0.0.0.0:3320", &[]),
            ("cache: {mode: ha, olric: {embedded: true, bind_addr: '0.0.0.0:3320'}}", &[]),
            ("generated_by: operator", &[]),
        ] {
            let settings = Settings::load(text).unwrap().settings;
            let protected = [OPEN, Client { needs_password: true }, Origin, Peer]
                .into_iter()
                .filter(|port| settings.is_protected(*port));
            assert_eq!(protected.collect::<Vec<_>>(), expected, "{text}");
        }
    }
}
