//! Resolves a member's name to UDP addresses: those from DNS, and the address that it last sent from.
//!
//! A restarted pod has a new address, which its own datagrams reveal before DNS does.

use std::{
    collections::HashMap,
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use mizuya_store::clock::Millis;
use tokio::task::JoinSet;

/// A name is looked up again after this time.
const RESOLVE_EVERY: Duration = Duration::from_secs(3);
/// Maximum number of cached names. Datagrams to further names are not sent.
const MAX_NAMES: usize = 4096;

#[derive(Default)]
pub(super) struct Addresses {
    known: HashMap<String, Known>,
    lookups: JoinSet<(String, Vec<IpAddr>)>,
}

#[derive(Default)]
struct Known {
    resolved: Vec<IpAddr>,
    seen: Option<SocketAddr>,
    looked_up: Option<Millis>,
    is_pending: bool,
}

impl Addresses {
    /// Returns all known addresses of a host without waiting, and starts a DNS lookup if one is due.
    pub(super) fn of(&mut self, host: &str, port: u16, now: Millis) -> Vec<SocketAddr> {
        if let Ok(ip) = host.parse::<IpAddr>() {
            return vec![SocketAddr::new(ip, port)];
        }
        let Some(known) = self.known(host) else { return Vec::new() };
        let mut all: Vec<SocketAddr> = known.resolved.iter().map(|ip| SocketAddr::new(*ip, port)).collect();
        all.extend(known.seen.filter(|seen| !all.contains(seen)));
        let is_due = known.looked_up.is_none_or(|at| at + RESOLVE_EVERY <= now);
        if is_due && !known.is_pending {
            known.is_pending = true;
            known.looked_up = Some(now);
            let host = host.to_owned();
            self.lookups.spawn(async move {
                let found = tokio::net::lookup_host((host.as_str(), port)).await;
                let addresses = found.map_or_default(|list| list.map(|address| address.ip()).collect());
                (host, addresses)
            });
        }
        all
    }

    /// Drops the addresses of a removed member.
    pub(super) fn forget(&mut self, host: &str) {
        self.known.remove(host);
    }

    /// Records the source address of a member's datagram.
    pub(super) fn set_seen(&mut self, host: &str, from: SocketAddr) {
        if let Some(known) = self.known(host) {
            known.seen = Some(from);
        }
    }

    /// Waits for the next lookup to end and stores its result. A name without an address keeps its last ones, because
    /// DNS may lack it for a moment while its pod restarts.
    pub(super) async fn resolved(&mut self) {
        let Some(Ok((host, addresses))) = self.lookups.join_next().await else {
            // No lookup is in progress.
            return std::future::pending().await;
        };
        if let Some(known) = self.known.get_mut(&host) {
            known.is_pending = false;
            if !addresses.is_empty() {
                known.resolved = addresses;
            }
        }
    }

    fn known(&mut self, host: &str) -> Option<&mut Known> {
        if !self.known.contains_key(host) && self.known.len() < MAX_NAMES {
            self.known.insert(host.to_owned(), Known::default());
        }
        self.known.get_mut(host)
    }
}
