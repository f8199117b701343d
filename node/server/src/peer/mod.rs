//! The peer port: streams between members, and the admin service of the operator.
//!
//! Each member opens two streams to every other member ([`outgoing`]) and only sends on them. It receives over the
//! streams that the other members opened ([`incoming`]). The [`listener`] accepts connections for streams and for the
//! [`admin_service`]. [`frames`] defines a stream's wire format, [`mizuya_cluster::protocol::codec`] turns messages
//! into protobuf and back, and [`diagnosis`] finds out why a peer cannot be reached.

mod admin_service;
mod caller;
pub(crate) mod diagnosis;
mod frames;
mod incoming;
mod lag;
mod large_frames;
pub(crate) mod listener;
pub(crate) mod outgoing;
mod pieces;

use std::sync::Arc;

use bytes::Bytes;
use mizuya_cluster::membership::member::MemberName;
use tokio::sync::mpsc;

use crate::{
    client::{ClientPort, gate::Gate},
    engine::Engine,
    memory::read_throttle::ReadThrottle,
    security::{Security, refusals::Refusals},
    threads::Threads,
};

/// A frame carries about this many bytes of messages.
pub const FRAME_BYTES: usize = 256 << 10;
/// Values have at most 64 MiB; the rest is for the key and the envelope.
const MAX_FRAME_BYTES: usize = 72 << 20;
/// The code with which a member refuses a stream to itself.
const OURSELVES: &str = "Ourselves";

/// State shared by the streams to and from other members.
#[derive(Clone)]
pub(crate) struct PeerPort {
    pub(crate) engine: Arc<Engine>,
    pub(crate) threads: Arc<Threads>,
    pub(crate) security: Arc<Security>,
    pub(crate) refusals: Arc<Refusals>,
    pub(crate) gate: Arc<Gate>,
    pub(crate) clients: ClientPort,
    pub(crate) throttle: Arc<ReadThrottle>,
    /// To the failure detector in `gossip`.
    pub(crate) events: mpsc::Sender<StreamEvent>,
}

/// A stream event for the failure detector.
#[derive(Debug)]
pub(crate) enum StreamEvent {
    /// The stream to a member is open.
    Up(MemberName),
    /// The stream to a member broke.
    Down(MemberName),
    /// A gossip datagram came over a stream, because its sender cannot use UDP.
    Datagram(Bytes),
}

impl PeerPort {
    /// Sends an event to the failure detector. If its queue is full, the event is dropped like a lost datagram.
    fn report(&self, event: StreamEvent) {
        let _ = self.events.try_send(event);
    }
}
