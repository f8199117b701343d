//! The state of the links to other members.
//!
//! There is one [`Link`] for each stream that this member keeps to a peer. The engine wakes a link when messages wait
//! for its peer, `peer::outgoing` sends them, gossip uses the link where UDP is blocked, and the diagnosis reads its
//! state.

use std::{
    collections::{BTreeMap, VecDeque},
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use mizuya_cluster::{membership::member::MemberName, protocol::message::Lane};
use mizuya_settings::Timing;
use mizuya_store::clock::Millis;
use parking_lot::{Mutex, RwLock};
use tokio::sync::Notify;

/// Gossip datagrams that wait for one peer's stream; beyond that the oldest is dropped.
const MAX_DATAGRAMS: usize = 64;

/// Limits on remembered peers, and on addresses per peer.
const MAX_PEERS_WITH_ADDRESSES: usize = 4096;
const MAX_ADDRESSES: usize = 3;

/// How long connecting to a peer may take.
pub fn connect_timeout(timing: &Timing) -> Duration {
    Duration::from_secs(1).max(timing.suspicion)
}

/// State of the stream to one peer.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LinkState {
    /// The address that the stream was opened to; `None` while the stream is down.
    pub address: Option<SocketAddr>,
    /// `None` while the stream is up.
    pub down_since: Option<Millis>,
    /// Why the last attempt failed.
    pub error: Option<LinkError>,
    /// The name that the peer gave itself, if it differs from the name that was dialled.
    pub calls_itself: Option<MemberName>,
}

/// How far an attempt to open the streams got, with the text of its error.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LinkError {
    /// The name did not resolve, or no TCP connection was made.
    Unreachable(String),
    /// The peer accepted the connection.
    Connected(String),
}

/// The streams to one peer: one for data, and one for heartbeats, leases and votes.
#[derive(Default)]
pub struct Link {
    /// Messages are queued for the data stream.
    pub(crate) has_messages: Notify,
    pub(crate) has_control_messages: Notify,
    /// A sign of life from the peer, by gossip or an incoming stream, which ends the reconnect backoff.
    pub(crate) peer_is_alive: Notify,
    /// Ends the streams that are open now.
    pub(crate) must_close: Notify,
    datagrams: Mutex<VecDeque<Bytes>>,
    state: Mutex<LinkState>,
}

impl Link {
    pub fn state(&self) -> LinkState {
        self.state.lock().clone()
    }

    /// Whether messages can be sent.
    pub fn is_up(&self) -> bool {
        self.state.lock().address.is_some()
    }

    /// Sends a gossip datagram over the stream, if it is up.
    pub fn send_datagram(&self, datagram: Bytes) {
        if !self.is_up() {
            return;
        }
        let mut waiting = self.datagrams.lock();
        if waiting.len() >= MAX_DATAGRAMS {
            waiting.pop_front();
        }
        waiting.push_back(datagram);
        drop(waiting);
        self.has_control_messages.notify_one();
    }

    /// Datagrams that go into the next frame of the control stream.
    pub(crate) fn take_datagrams(&self) -> Vec<Bytes> {
        self.datagrams.lock().drain(..).collect()
    }

    pub(crate) fn set_up(&self, address: SocketAddr, calls_itself: Option<MemberName>) {
        *self.state.lock() = LinkState { address: Some(address), calls_itself, ..LinkState::default() };
    }

    /// Marks the link as down, and drops its queued datagrams. Returns whether it was up.
    pub(crate) fn set_down(&self, error: Option<LinkError>, now: Millis) -> bool {
        let mut state = self.state.lock();
        let was_up = state.address.take().is_some();
        state.down_since.get_or_insert(now);
        state.error = error;
        drop(state);
        if was_up {
            self.datagrams.lock().clear();
        }
        was_up
    }
}

/// The links to all peers, and when each was last heard over UDP.
#[derive(Default)]
pub struct Links {
    by_peer: RwLock<BTreeMap<MemberName, Arc<Link>>>,
    heard_over_udp: RwLock<BTreeMap<MemberName, Millis>>,
    /// The addresses at which each peer was reached or seen, newest last. A fallback for when DNS fails, for example
    /// after the machine with the only DNS server was lost.
    addresses: RwLock<BTreeMap<MemberName, Vec<IpAddr>>>,
    /// The list of peers to connect to may have changed.
    pub(crate) peers_changed: Notify,
    started: Millis,
}

impl Links {
    pub(super) fn new(started: Millis) -> Self {
        Self { started, ..Self::default() }
    }

    /// Returns the link to a peer, or `None` if this member keeps no stream to it.
    pub fn get(&self, peer: &MemberName) -> Option<Arc<Link>> {
        self.by_peer.read().get(peer).cloned()
    }

    /// Wakes the links of peers that have messages waiting.
    pub(super) fn wake<'a>(&self, peers: impl IntoIterator<Item = &'a MemberName>, lane: Lane) {
        let links = self.by_peer.read();
        for link in peers.into_iter().filter_map(|peer| links.get(peer)) {
            match lane {
                Lane::Control => link.has_control_messages.notify_one(),
                Lane::Data => link.has_messages.notify_one(),
            }
        }
    }

    /// Reconnects immediately to a peer that was just heard from, if its stream is down.
    pub(crate) fn peer_is_alive(&self, peer: &MemberName) {
        if let Some(link) = self.get(peer).filter(|link| !link.is_up()) {
            link.peer_is_alive.notify_one();
        }
    }

    pub(crate) fn set_heard_over_udp(&self, peer: &MemberName, now: Millis) {
        self.heard_over_udp.write().insert(peer.clone(), now);
    }

    /// When a peer was last heard over UDP, or became a peer.
    pub fn last_heard_over_udp(&self, peer: &MemberName) -> Millis {
        self.heard_over_udp.read().get(peer).copied().unwrap_or(self.started)
    }

    pub(crate) fn add_address(&self, peer: &MemberName, address: IpAddr) {
        if self.addresses.read().get(peer).is_some_and(|known| known.last() == Some(&address)) {
            return;
        }
        let mut all = self.addresses.write();
        if all.len() >= MAX_PEERS_WITH_ADDRESSES && !all.contains_key(peer) {
            return;
        }
        let known = all.entry(peer.clone()).or_default();
        known.retain(|other| *other != address);
        if known.len() == MAX_ADDRESSES {
            known.remove(0);
        }
        known.push(address);
    }

    /// The addresses at which a peer was reached or seen, newest first. Behind NAT, the peer doesn't listen on the
    /// source address of its own connections, so a caller must try all of them.
    pub(crate) fn earlier_addresses(&self, peer: &MemberName) -> Vec<IpAddr> {
        self.addresses.read().get(peer).into_iter().flatten().rev().copied().collect()
    }

    pub(crate) fn add(&self, peer: &MemberName, now: Millis) -> Arc<Link> {
        let link = Arc::new(Link::default());
        link.state.lock().down_since = Some(now);
        self.set_heard_over_udp(peer, now);
        self.by_peer.write().insert(peer.clone(), link.clone());
        link
    }

    /// Removes a link, unless another one has replaced it.
    pub(crate) fn remove(&self, peer: &MemberName, link: &Arc<Link>) {
        let mut links = self.by_peer.write();
        if links.get(peer).is_some_and(|present| Arc::ptr_eq(present, link)) {
            links.remove(peer);
        }
    }
}
