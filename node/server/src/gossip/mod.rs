//! Runs the failure detector of `mizuya_cluster` (SWIM): sends and receives its datagrams, and gives its verdicts to
//! the node.
//!
//! Datagrams are [encrypted](encryption) and travel over UDP. To a member that UDP does not reach they also go over the
//! TCP stream (rule T10, failure detection).

mod addresses;
mod encryption;

use std::{collections::BTreeMap, net::SocketAddr, sync::Arc, time::Duration};

use bytes::Bytes;
use mizuya_cluster::membership::{
    failure_detector::{Destination, FailureDetector, LivenessChange, Output},
    member::MemberName,
};
use mizuya_store::clock::Millis;
use tokio::{
    net::UdpSocket,
    sync::{mpsc, oneshot},
    time,
};

use self::{
    addresses::Addresses,
    encryption::{Cipher, Rejected},
};
use crate::{
    engine::Engine,
    peer::StreamEvent,
    security::{Secrets, Security, refusals::Refusals},
};

/// Capacity of the queue of stream events. Further events are dropped, as datagrams can be.
pub(crate) const MAX_EVENTS: usize = 1024;
/// Size of the receive buffer. Larger datagrams are truncated and fail to decrypt.
const MAX_DATAGRAM: usize = 2048;
/// After this many probe intervals without a datagram over UDP the stream is used as well.
const USE_STREAM_AFTER: u32 = 5;
/// A member that sent a datagram over the stream is also answered over the stream, for this many probe intervals.
const ANSWER_OVER_STREAM: u32 = 10;

/// A request to announce that this member leaves. Answered when the datagrams are sent.
pub(crate) type Leave = oneshot::Sender<()>;

/// The failure detector's event sources other than the UDP socket.
pub(crate) struct Inbox {
    pub(crate) streams: mpsc::Receiver<StreamEvent>,
    pub(crate) leave: mpsc::Receiver<Leave>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Transport {
    Udp(SocketAddr),
    Stream,
}

struct Gossip {
    engine: Arc<Engine>,
    refusals: Arc<Refusals>,
    socket: UdpSocket,
    cipher: Cipher,
    detector: FailureDetector,
    addresses: Addresses,
    /// When each member last sent a datagram over its stream, which means that it may not receive UDP.
    heard_over_stream: BTreeMap<MemberName, Millis>,
}

/// Runs the failure detector. Returns only when all senders of events are gone.
pub(crate) async fn run(
    engine: Arc<Engine>,
    security: Arc<Security>,
    refusals: Arc<Refusals>,
    socket: UdpSocket,
    mut inbox: Inbox,
) {
    let clock = engine.clock();
    let setup = engine.node().config().detector(clock.wall, rand::random());
    let mut secrets = security.secrets();
    let mut gossip = Gossip {
        cipher: cipher(secrets.as_deref()),
        detector: FailureDetector::new(setup, clock.now),
        addresses: Addresses::default(),
        heard_over_stream: BTreeMap::new(),
        engine,
        refusals,
        socket,
    };
    let mut buffer = vec![0; MAX_DATAGRAM];
    loop {
        let newest = security.secrets();
        if newest.as_ref().map(Arc::as_ptr) != secrets.as_ref().map(Arc::as_ptr) {
            secrets = newest;
            gossip.cipher = cipher(secrets.as_deref());
        }
        let now = gossip.engine.clock().now;
        let wait = Duration::from_millis(gossip.detector.next_deadline().since(now));
        let mut output = Output::default();
        let mut leaving = None;
        tokio::select! {
            event = inbox.streams.recv() => match event {
                Some(event) => gossip.stream_event(event, &mut output),
                None => return,
            },
            Some(leave) = inbox.leave.recv() => {
                gossip.detector.leave(gossip.engine.clock().now, &mut output);
                leaving = Some(leave);
            }
            received = gossip.socket.recv_from(&mut buffer) => if let Ok((length, from)) = received {
                // A dual-stack socket reports IPv4 addresses as IPv4-mapped IPv6 addresses.
                let from = SocketAddr::new(from.ip().to_canonical(), from.port());
                gossip.receive(&buffer[..length], Transport::Udp(from), &mut output);
            },
            () = gossip.addresses.resolved() => {}
            () = time::sleep(wait) => {}
        }
        let now = gossip.engine.clock().now;
        gossip.detector.tick(now, &mut output);
        gossip.apply(output, now).await;
        if let Some(leaving) = leaving {
            let _ = leaving.send(());
        }
    }
}

fn cipher(secrets: Option<&Secrets>) -> Cipher {
    Cipher::new(secrets.map_or(&[], |secrets| &secrets.gossip_keys))
}

impl Gossip {
    fn stream_event(&mut self, event: StreamEvent, output: &mut Output) {
        match event {
            StreamEvent::Up(name) => self.detector.stream_works(&name),
            StreamEvent::Down(name) => self.detector.stream_broke(&name, self.engine.clock().now, output),
            StreamEvent::Datagram(datagram) => self.receive(&datagram, Transport::Stream, output),
        }
    }

    fn receive(&mut self, datagram: &[u8], transport: Transport, output: &mut Output) {
        let now = self.engine.clock().now;
        let text = match self.cipher.decrypt(datagram) {
            Ok(text) => text,
            Err(rejected) => {
                let from = match transport {
                    Transport::Udp(from) => from.to_string(),
                    Transport::Stream => "a stream".to_owned(),
                };
                let other_key = rejected == Rejected::OtherKey;
                return self.refusals.datagram_refused(&from, other_key, &rejected.to_string(), now);
            }
        };
        let Some(name) = self.detector.receive(&text, now, output) else { return };
        if name == self.engine.identity().name {
            return;
        }
        match transport {
            Transport::Udp(from) => {
                self.engine.links().set_heard_over_udp(&name, now);
                self.engine.links().add_address(&name, from.ip());
                self.addresses.set_seen(name.as_str(), from);
            }
            Transport::Stream => {
                self.heard_over_stream.insert(name, now);
            }
        }
    }

    /// Sends the detector's datagrams, and reports to the node which members are up or down.
    async fn apply(&mut self, output: Output, now: Millis) {
        for (to, text) in output.datagrams {
            let Some(datagram) = self.cipher.encrypt(&text, rand::random()) else { continue };
            let (host, port) = match &to {
                Destination::Member { name, port } => (name.as_str(), *port),
                Destination::Peer { host, port } => (host.as_str(), *port),
            };
            let name = MemberName::from(host);
            if self.engine.links().get(&name).is_none() && self.engine.node().peers().is_removed(&name) {
                self.addresses.forget(host);
                continue;
            }
            for address in self.addresses.of(host, port, now) {
                // A send error is just a lost datagram, which SWIM tolerates.
                let _ = self.socket.send_to(&datagram, address).await;
            }
            self.send_over_stream(&name, datagram, now);
        }
        for change in output.changes {
            tracing::debug!(?change, "the failure detector reported a change");
            self.engine.call(|node, clock, _, effects| match change {
                LivenessChange::Up(name, generation) => {
                    self.engine.links().peer_is_alive(&name);
                    node.peers().member_up(&name, generation, clock, effects);
                }
                LivenessChange::Down(name, generation) => node.peers().member_down(&name, generation, clock, effects),
            });
        }
    }

    /// Sends a datagram over the stream as well, if UDP seems to be blocked in one of the directions.
    fn send_over_stream(&self, name: &MemberName, datagram: Bytes, now: Millis) {
        let interval = self.engine.timing().probe_interval;
        let hears_nothing = self.engine.links().last_heard_over_udp(name) + interval * USE_STREAM_AFTER < now;
        let heard_over_stream = self.heard_over_stream.get(name);
        let is_not_heard = heard_over_stream.is_some_and(|heard| *heard + interval * ANSWER_OVER_STREAM > now);
        if (hears_nothing || is_not_heard)
            && let Some(link) = self.engine.links().get(name)
        {
            link.send_datagram(datagram);
        }
    }
}
