//! Incoming streams: authenticates the member that opens a stream, and passes each message to the node.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use futures::{SinkExt, StreamExt};
use mizuya_cluster::{
    effects::Effects,
    membership::member::{Generation, MemberName},
    protocol::{
        codec,
        message::{Lane, Message},
        replication::Appends,
    },
};
use mizuya_limits::LARGE_BLOCK;
use mizuya_settings::Environment;
use mizuya_store::clock::Millis;
use mizuya_wire::peer::{self as wire, Frame, Opening};
use parking_lot::Mutex;
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    task::yield_now,
    time::{sleep, timeout},
};
use tokio_util::task::AbortOnDropHandle;

use super::{
    OURSELVES, PeerPort, StreamEvent,
    caller::Caller,
    frames::{Frames, OPENING_TIMEOUT, limit_receive_buffer, opening, receive_on_this_thread},
    lag::Lag,
    large_frames::{claim, next_frame},
};
use crate::{engine::Engine, security::metered};

/// Streams that other members may have open to this one.
const MAX_STREAMS: usize = 2048;
/// How long a stream rests after each millisecond of work, while the node has no memory to spare.
const PAUSE_WITHOUT_ROOM: Duration = Duration::from_millis(4);

pub(super) struct IncomingStreams {
    port: PeerPort,
    /// One permit per open stream, up to [`MAX_STREAMS`].
    places: Arc<Semaphore>,
    open: Mutex<OpenStreams>,
}

/// Why a stream is refused: a code for programs, and a sentence for people.
type Refusal = (&'static str, String);

impl IncomingStreams {
    pub(super) fn new(port: PeerPort) -> Self {
        Self { port, places: Arc::new(Semaphore::new(MAX_STREAMS)), open: Mutex::default() }
    }

    /// Receives messages until the stream ends.
    pub(super) async fn serve(&self, mut frames: Frames, caller: Caller) -> io::Result<()> {
        let first = timeout(OPENING_TIMEOUT, frames.next()).await?.ok_or(io::ErrorKind::UnexpectedEof)??;
        let own = self.port.engine.identity();
        let mut answer = Opening { member: own.name.to_string(), generation: own.generation.0, ..Opening::default() };
        let from = caller.address;
        let is_control = first.opening.as_ref().is_some_and(|opening| opening.control);
        let (name, generation, _place) = match self.check(first.opening, caller) {
            Ok(accepted) => accepted,
            Err((code, message)) => {
                answer.refused = Some(wire::Refusal { code: code.to_owned(), message });
                let refuse = async {
                    frames.send(opening(answer)).await?;
                    frames.close().await
                };
                return timeout(OPENING_TIMEOUT, refuse).await?;
            }
        };
        // Before the handshake's reply, because the peer may send requests as soon as it has that reply.
        let _guard = (!is_control).then(|| DataStream::begin(self, &name));
        timeout(OPENING_TIMEOUT, frames.send(opening(answer))).await??;
        self.port.engine.links().add_address(&name, from.ip());
        let poison = self.port.engine.poison();
        if !is_control {
            return poison.guard_task(receive(&self.port, &name, generation, frames, Lane::Data)).await;
        }
        let port = self.port.clone();
        let name = name.clone();
        let receiving = async move { receive(&port, &name, generation, frames, Lane::Control).await };
        AbortOnDropHandle::new(self.port.threads.control().spawn(poison.guard_task(receiving))).await?
    }

    fn check(
        &self,
        opening: Option<Box<Opening>>,
        caller: Caller,
    ) -> Result<(MemberName, Generation, OwnedSemaphorePermit), Refusal> {
        let own = self.port.engine.identity();
        let now = self.port.engine.clock().now;
        caller.check(&self.port.refusals, now).map_err(|reason| ("NoCertificate", reason.to_owned()))?;
        let opening = opening.filter(|opening| !opening.member.is_empty());
        let opening = opening.ok_or_else(|| ("NoOpening", "the first frame must name the sender".to_owned()))?;
        let name = MemberName::from(opening.member.as_str());
        let generation = Generation(opening.generation);
        if own.name == name && own.generation == generation {
            return Err((OURSELVES, "this is the sender's own address".to_owned()));
        }
        let place = self.places.clone().try_acquire_owned().map_err(|_| {
            let text = format!("this member already has {MAX_STREAMS} open streams; use fewer members");
            ("TooManyStreams", text)
        })?;
        Ok((name, generation, place))
    }
}

async fn receive(
    port: &PeerPort,
    name: &MemberName,
    generation: Generation,
    mut frames: Frames,
    lane: Lane,
) -> io::Result<()> {
    receive_on_this_thread(&mut frames, lane)?;
    let engine = &port.engine;
    if engine.settings().environments().farthest < Environment::Wan {
        limit_receive_buffer(metered(frames.get_mut()).tcp())?;
    }
    engine.links().peer_is_alive(name);
    let mut is_first = true;
    let mut unthrottled_bytes = 0;
    let mut lag = Lag::default();
    while let Some(frame) = next_frame(&mut frames, name, engine).await? {
        let Frame { messages, datagrams, .. } = frame;
        let now = engine.clock().now;
        if port.threads.has_backlog(now) {
            lag.record_pause(now);
        }
        let Applied { has_entries, change_bytes } =
            apply_messages(engine, name, generation, messages, &mut lag).await?;
        // The first frame contains a hello, after which this member opens a stream to the peer.
        if std::mem::take(&mut is_first) {
            engine.links().peers_changed.notify_one();
        }
        for datagram in datagrams {
            port.report(StreamEvent::Datagram(datagram));
        }
        // Applying entries takes long; other connections of this thread go first.
        if has_entries {
            yield_now().await;
        }
        port.throttle.charge(change_bytes);
        if change_bytes > 0 {
            port.throttle
                .wait_alone(&mut unthrottled_bytes, change_bytes, || report_pause(engine, name, &mut lag))
                .await;
        }
    }
    Ok(())
}

fn report_pause(engine: &Engine, peer: &MemberName, lag: &mut Lag) {
    let clock = engine.clock();
    lag.record_pause(clock.now);
    engine.node().peers().stream_paused(peer, clock);
}

/// What the messages of a frame have added to the store.
#[derive(Default)]
struct Applied {
    /// One of them was a chunk of entries for a new copy.
    has_entries: bool,
    /// Bytes of changes and entries for which no memory was claimed.
    change_bytes: usize,
}

/// Gives the messages of one frame to the node.
async fn apply_messages(
    engine: &Engine,
    from: &MemberName,
    generation: Generation,
    messages: Vec<wire::Message>,
    lag: &mut Lag,
) -> io::Result<Applied> {
    let mut effects = Effects::default();
    let mut clock = engine.clock();
    let received = clock.now;
    let mut random = rand::random::<u64>();
    let mut applied = Applied::default();
    for encoded in messages {
        let Some(mut message) = decode(encoded, from, received) else { continue };
        applied.has_entries |= matches!(message, Message::Chunk(_));
        let mut _copies = None;
        let weight = message.weight();
        if weight >= LARGE_BLOCK {
            engine.apply(std::mem::take(&mut effects));
            _copies = Some(claim(engine, message.copied_bytes()).await?);
            clock = engine.clock();
        } else if matches!(message, Message::Appends(_) | Message::Chunk(_)) {
            applied.change_bytes += weight;
        }
        if let Message::Appends(Appends { sent, .. }) = &mut message {
            *sent = lag.sender_time(*sent, received, clock.now);
        }
        let mut rest = Some(message);
        while let Some(message) = rest {
            random = random.wrapping_add(1);
            rest = engine.node().peers().receive(from, generation, message, clock, random, &mut effects);
            if effects.exceeds_time_slice() {
                engine.apply(std::mem::take(&mut effects));
                yield_now().await;
                // The stream can't wait for memory, because it also carries the fetches and confirmations that free it.
                if engine.node().memory().room().is_exhausted() {
                    report_pause(engine, from, lag);
                    sleep(PAUSE_WITHOUT_ROOM).await;
                }
                clock = engine.clock();
            }
        }
    }
    engine.apply(effects);
    Ok(applied)
}

fn decode(message: wire::Message, peer: &MemberName, now: Millis) -> Option<Message> {
    static UNKNOWN_LOGGED: AtomicBool = AtomicBool::new(false);
    static MALFORMED_LOGGED: AtomicBool = AtomicBool::new(false);
    let is_first = |logged: &AtomicBool| !logged.swap(true, Ordering::Relaxed);
    match codec::from_wire(message, now) {
        Ok(Some(message)) => return Some(message),
        Ok(None) if is_first(&UNKNOWN_LOGGED) => {
            tracing::warn!(%peer, "a peer runs a newer version: messages that this version does not know are ignored");
        }
        Err(malformed) if is_first(&MALFORMED_LOGGED) => {
            tracing::error!(%peer, %malformed, "dropped a malformed message; later ones are not logged");
        }
        Ok(None) | Err(_) => {}
    }
    None
}

/// A guard that notifies the node when a peer's data stream begins, and when the peer's newest data stream ends for any
/// reason. Both lose the replies in flight.
struct DataStream<'a> {
    streams: &'a IncomingStreams,
    peer: &'a MemberName,
    number: u64,
}

impl<'a> DataStream<'a> {
    fn begin(streams: &'a IncomingStreams, peer: &'a MemberName) -> Self {
        let mut open = streams.open.lock();
        let number = open.begin(peer);
        let stream = Self { streams, peer, number };
        let engine = &streams.port.engine;
        engine.call(|node, clock, _, effects| node.peers().replies_lost(peer, clock, effects));
        stream
    }
}

impl Drop for DataStream<'_> {
    fn drop(&mut self) {
        let mut open = self.streams.open.lock();
        if let Some(has_another) = open.end(self.peer, self.number) {
            // Under the lock, so that the end of a stream is handled before the next stream begins.
            self.streams.port.engine.call(|node, clock, _, effects| {
                node.peers().replies_lost(self.peer, clock, effects);
                if has_another {
                    node.peers().replies_resumed(self.peer);
                }
            });
        }
    }
}

/// The numbers of each peer's open data streams. There are several while a former process of the same name still runs,
/// or while a broken stream is not detected yet.
#[derive(Default)]
struct OpenStreams {
    last: u64,
    of: BTreeMap<MemberName, BTreeSet<u64>>,
}

impl OpenStreams {
    fn begin(&mut self, peer: &MemberName) -> u64 {
        self.last += 1;
        self.of.entry(peer.clone()).or_default().insert(self.last);
        self.last
    }

    /// Removes a stream. If it was its peer's newest, which carried the replies, returns whether another stream is
    /// open.
    fn end(&mut self, peer: &MemberName, number: u64) -> Option<bool> {
        let numbers = self.of.get_mut(peer)?;
        let was_newest = numbers.last() == Some(&number);
        numbers.remove(&number);
        let has_another = !numbers.is_empty();
        if !has_another {
            self.of.remove(peer);
        }
        was_newest.then_some(has_another)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_late_end_of_an_old_stream_loses_no_replies_of_the_new_one() {
        let mut streams = OpenStreams::default();
        let peer = MemberName::from("b");
        let other = MemberName::from("c");
        let old = streams.begin(&peer);
        let new = streams.begin(&peer);
        let of_other = streams.begin(&other);
        assert_eq!(streams.end(&peer, old), None);
        assert_eq!(streams.end(&peer, new), Some(false));
        assert_eq!(streams.end(&other, of_other), Some(false));
        assert!(streams.of.is_empty());
    }

    #[test]
    fn replies_can_still_come_over_an_older_stream_after_the_newest_ended() {
        let mut streams = OpenStreams::default();
        let peer = MemberName::from("b");
        let old = streams.begin(&peer);
        let new = streams.begin(&peer);
        assert_eq!(streams.end(&peer, new), Some(true));
        assert_eq!(streams.end(&peer, old), Some(false));
    }
}
