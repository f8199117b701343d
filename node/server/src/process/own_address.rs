//! Finds peers in the settings that are this member itself, under another name or as an address.
//!
//! All members may have the same list of peers. Without this, a member would wait for its own answer when it starts a
//! cluster.

use std::{net::IpAddr, time::Duration};

use mizuya_settings::{Settings, host_and_port};
use nix::ifaddrs::getifaddrs;
use tokio::{net::lookup_host, time::timeout};

/// A peer whose name takes longer to resolve is kept.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(2);

/// Removes peers that are this member itself from the settings, and returns them. A name that does not resolve is kept,
/// because it may belong to a member that starts later. So is the member's own name, whose place in the list matters
/// for `former_size`.
pub async fn remove_from_peers(settings: &mut Settings) -> Vec<String> {
    let bound = settings.client_address().ip();
    let own: Vec<IpAddr> = if bound.is_unspecified() { interfaces() } else { vec![bound] };
    let mut removed = Vec::new();
    for peer in std::mem::take(&mut settings.peers) {
        let other = host_and_port(&peer).filter(|(host, _)| Some(*host) != settings.name.as_deref());
        let port = other.map(|(_, port)| port);
        if port == Some(settings.gossip_port()) && is_own(&peer, &own).await {
            removed.push(peer);
        } else {
            settings.peers.push(peer);
        }
    }
    removed
}

async fn is_own(peer: &str, own: &[IpAddr]) -> bool {
    let Ok(Ok(found)) = timeout(RESOLVE_TIMEOUT, lookup_host(peer)).await else { return false };
    let found: Vec<IpAddr> = found.map(|address| address.ip()).collect();
    // Keep a name that also resolves to other members, such as a headless Service.
    !found.is_empty() && found.iter().all(|address| own.contains(address))
}

fn interfaces() -> Vec<IpAddr> {
    let Ok(interfaces) = getifaddrs() else { return Vec::new() };
    interfaces
        .filter_map(|interface| {
            let address = interface.address?;
            let v4 = address.as_sockaddr_in().map(|address| IpAddr::from(address.ip()));
            v4.or_else(|| address.as_sockaddr_in6().map(|address| IpAddr::from(address.ip())))
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_this_member_under_another_name_is_removed() {
        let mut settings = Settings {
            peers: [
                "127.0.0.1:3322",
                "localhost:3322",
                "127.0.0.1:3333",
                "127.0.0.9:3322",
                "no-such-host.invalid:3322",
            ]
            .map(str::to_owned)
            .to_vec(),
            ..Settings::default()
        };
        let removed = remove_from_peers(&mut settings).await;
        assert!(removed.contains(&"127.0.0.1:3322".to_owned()) && removed.contains(&"localhost:3322".to_owned()));
        assert_eq!(settings.peers, ["127.0.0.1:3333", "127.0.0.9:3322", "no-such-host.invalid:3322"]);

        settings.bind_addr = Some("127.0.0.9:3320".parse().unwrap());
        settings.name = Some("127.0.0.9".to_owned());
        assert!(remove_from_peers(&mut settings).await.is_empty());
        settings.name = None;
        assert_eq!(remove_from_peers(&mut settings).await, ["127.0.0.9:3322"]);
    }
}
