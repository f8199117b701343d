//! Outgoing streams: one task per peer keeps two streams open and sends the node's messages for that peer.
//!
//! Heartbeats, leases and votes have their own stream, sent by a thread without clients, so that they never wait behind
//! a large value (rule T13, heartbeats first). The two streams open and close together.

use std::{
    collections::BTreeMap,
    io,
    net::SocketAddr,
    pin::pin,
    sync::Arc,
    time::{Duration, Instant},
};

use futures::{
    FutureExt, SinkExt, StreamExt,
    stream::{FuturesUnordered, SplitSink, SplitStream},
};
use mizuya_cluster::{
    POLL_INTERVAL,
    membership::member::MemberName,
    protocol::{
        codec,
        message::{Lane, Message},
    },
};
use mizuya_limits::LARGE_BLOCK;
use mizuya_store::clock::Millis;
use mizuya_wire::peer::{Frame, LongForward, Opening};
use smallvec::SmallVec;
use tokio::{
    net::{TcpStream, lookup_host},
    sync::{Notify, oneshot},
    task::{JoinSet, yield_now},
    time::{self, timeout},
};
use tokio_util::{sync::CancellationToken, task::AbortOnDropHandle};

use super::{
    FRAME_BYTES, MAX_FRAME_BYTES, OURSELVES, PeerPort, StreamEvent,
    frames::{Frames, OPENING_TIMEOUT, Output, PREFACE, frames, opening, prepare},
    pieces::pieces_of,
};
use crate::engine::links::{Link, LinkError, connect_timeout};

/// The list of peers is read again after this time, also when nothing reported a change.
const REFRESH_PEERS: Duration = Duration::from_millis(500);
/// Pause before the second attempt to open a stream; it doubles up to the maximum.
const MIN_BACKOFF: Duration = Duration::from_millis(50);
const MAX_BACKOFF: Duration = Duration::from_secs(1);
/// Pause after an address turned out to belong to this member itself.
const OWN_ADDRESS_PAUSE: Duration = Duration::from_mins(1);
/// If DNS takes longer, the peer's earlier addresses are tried in the meantime.
const SLOW_LOOKUP: Duration = Duration::from_millis(500);
/// A frame is sent after yielding this many times, or earlier if two consecutive yields added no message.
const MAX_ROUNDS: usize = 16;
const QUIET_ROUNDS: usize = 2;
/// After this time, a frame leaves with the current round. On an overloaded thread, all rounds together take seconds.
const MAX_BATCHING: Duration = Duration::from_millis(5);

/// Why a stream ended or could not be opened.
#[derive(Debug, thiserror::Error)]
enum StreamError {
    #[error("this is the node's own address")]
    Ourselves,
    #[error("{0}")]
    Unreachable(String),
    #[error("cannot connect: {0}")]
    Connect(String),
    #[error("refused: {0}")]
    Refused(String),
    #[error("the stream ended: {0}")]
    Ended(String),
    #[error("the stream is no longer needed")]
    Stopped,
}

/// Keeps a stream to every member and configured peer, until `stop`.
pub(crate) async fn run(port: PeerPort, stop: CancellationToken) {
    let mut tasks = JoinSet::new();
    let mut running: BTreeMap<(MemberName, u16), CancellationToken> = BTreeMap::new();
    loop {
        let wanted = port.engine.node().peers().peers_to_connect(port.engine.clock());
        running.retain(|peer, task| {
            let keep = wanted.contains(peer);
            if !keep {
                task.cancel();
            }
            keep
        });
        for (name, peer_port) in wanted {
            running.entry((name.clone(), peer_port)).or_insert_with(|| {
                let stop = stop.child_token();
                let link = port.engine.links().add(&name, port.engine.clock().now);
                let peer = PeerStreams { port: port.clone(), name, peer_port, link };
                tasks
                    .spawn_on(port.engine.poison().guard_task(peer.keep_open(stop.clone())), port.threads.least_busy());
                stop
            });
        }
        tokio::select! {
            () = stop.cancelled() => break,
            () = port.engine.links().peers_changed.notified() => {}
            () = time::sleep(REFRESH_PEERS) => {}
        }
        while tasks.try_join_next().is_some() {}
    }
    while tasks.join_next().await.is_some() {}
}

#[derive(Clone)]
struct PeerStreams {
    port: PeerPort,
    name: MemberName,
    peer_port: u16,
    link: Arc<Link>,
}

impl PeerStreams {
    async fn keep_open(self, stop: CancellationToken) {
        let mut backoff = MIN_BACKOFF;
        while !stop.is_cancelled() {
            let error = self.use_streams(&mut backoff, &stop).await;
            self.report_down(&error);
            let is_own_address = matches!(error, StreamError::Ourselves);
            let pause = if is_own_address { OWN_ADDRESS_PAUSE } else { backoff.mul_f64(rand::random_range(0.5..1.5)) };
            backoff = MAX_BACKOFF.min(backoff * 2);
            tokio::select! {
                () = time::sleep(pause) => {}
                () = self.link.peer_is_alive.notified(), if !is_own_address => backoff = MIN_BACKOFF,
                () = stop.cancelled() => {}
            }
        }
        self.report_down(&StreamError::Stopped);
        self.port.engine.links().remove(&self.name, &self.link);
    }

    /// Opens both streams, and sends on them until one ends.
    async fn use_streams(&self, backoff: &mut Duration, stop: &CancellationToken) -> StreamError {
        let (frames, control) = match stop.run_until_cancelled(self.open()).await {
            Some(Ok(opened)) => opened,
            Some(Err(error)) => return error,
            None => return StreamError::Stopped,
        };
        *backoff = MIN_BACKOFF;
        let (sender, receiver) = frames.split();
        let is_unheard = |()| StreamError::Ended("only other members hear the peer".to_owned());
        // These are polled only when they are woken, and not for each frame.
        let mut ends = FuturesUnordered::from_iter([
            until_closed(receiver).boxed(),
            control.ended().boxed(),
            self.link.must_close.notified().map(is_unheard).boxed(),
            stop.cancelled().map(|()| StreamError::Stopped).boxed(),
        ]);
        tokio::select! {
            biased;
            Some(error) = ends.next() => error,
            error = self.send_messages(sender) => error,
        }
    }

    /// Opens both streams, and reports to the node and the failure detector that they are up.
    async fn open(&self) -> Result<(Frames, ControlStream), StreamError> {
        let (frames, answer, address) = self.open_stream(Lane::Data).await?;
        let control = ControlStream::open(self.clone()).await?;
        let engine = &self.port.engine;
        let calls_itself = Some(MemberName::from(answer.member.as_str())).filter(|own_name| *own_name != self.name);
        self.link.set_up(address, calls_itself);
        tracing::debug!(peer = %self.name, port = self.peer_port, "opened the streams");
        engine.call(|node, clock, _, effects| node.peers().stream_up(&self.name, clock, effects));
        self.port.report(StreamEvent::Up(self.name.clone()));
        Ok((frames, control))
    }

    /// Returns the stream, the peer's reply to the handshake, and the address that accepted the connection.
    async fn open_stream(&self, lane: Lane) -> Result<(Frames, Opening, SocketAddr), StreamError> {
        let failed = |error| StreamError::Connect(describe(&error));
        let socket = self.connect().await.map_err(|error| StreamError::Unreachable(describe(&error)))?;
        let address = socket.peer_addr().map_err(failed)?;
        let (frames, answer) = timeout(OPENING_TIMEOUT, self.handshake(socket, lane))
            .await
            .map_err(|_| StreamError::Connect("the peer did not answer the request to open a stream".to_owned()))?
            .map_err(failed)?;
        if let Some(refused) = answer.refused {
            let is_own_address = refused.code == OURSELVES;
            return Err(if is_own_address { StreamError::Ourselves } else { StreamError::Refused(refused.message) });
        }
        self.port.engine.links().add_address(&self.name, address.ip());
        Ok((frames, answer, address))
    }

    /// Connects to an address that DNS has for the name. While DNS has no answer, the addresses that worked before are
    /// tried.
    async fn connect(&self) -> io::Result<TcpStream> {
        let mut lookup = pin!(self.look_up());
        let found = timeout(SLOW_LOOKUP, &mut lookup).await.ok();
        if let Some(Ok(addresses)) = &found {
            return self.connect_to_one_of(addresses).await;
        }
        let earlier = self.port.engine.links().earlier_addresses(&self.name);
        let earlier: Vec<SocketAddr> = earlier.into_iter().map(|ip| SocketAddr::new(ip, self.peer_port)).collect();
        if let Ok(socket) = self.connect_to_one_of(&earlier).await {
            return Ok(socket);
        }
        let addresses = if let Some(failed) = found { failed? } else { lookup.await? };
        self.connect_to_one_of(&addresses).await
    }

    async fn look_up(&self) -> io::Result<Vec<SocketAddr>> {
        // The system repeats a lost DNS query after five seconds; with this timeout the next attempt repeats it
        // earlier.
        let limit = connect_timeout(&self.port.engine.timing());
        let found = timeout(limit, lookup_host((self.name.as_str(), self.peer_port))).await;
        let late = |_| io::Error::new(io::ErrorKind::TimedOut, "the DNS lookup timed out");
        Ok(found.map_err(late)??.collect())
    }

    /// Tries the addresses in turn, all within a single connect timeout.
    async fn connect_to_one_of(&self, addresses: &[SocketAddr]) -> io::Result<TcpStream> {
        let timing = self.port.engine.timing();
        let mut last = io::Error::new(io::ErrorKind::NotFound, "the name has no address");
        for address in addresses {
            let limit = connect_timeout(&timing) / addresses.len() as u32;
            match timeout(limit, TcpStream::connect(address)).await {
                Ok(Ok(socket)) => {
                    prepare(&socket, Duration::from_secs(2).max(timing.suspicion * 2))?;
                    return Ok(socket);
                }
                Ok(Err(error)) => last = error,
                Err(_) => last = io::Error::new(io::ErrorKind::TimedOut, format!("connecting to {address} timed out")),
            }
        }
        Err(last)
    }

    /// Performs the handshake: sends this member's name and generation, and receives the peer's.
    async fn handshake(&self, socket: TcpStream, lane: Lane) -> io::Result<(Frames, Opening)> {
        let socket = self.port.security.secure(socket, self.name.as_str()).await?;
        let mut frames = frames(socket);
        frames.write_buffer_mut().extend_from_slice(&PREFACE);
        let own = self.port.engine.identity();
        let own_opening = Opening {
            member: own.name.to_string(),
            generation: own.generation.0,
            control: lane == Lane::Control,
            ..Opening::default()
        };
        frames.send(opening(own_opening)).await?;
        let answer = frames.next().await.ok_or(io::ErrorKind::UnexpectedEof)??;
        let answer = answer.opening.filter(|opening| !opening.member.is_empty());
        let answer = answer.ok_or_else(|| io::Error::other("the peer's first frame lacks its name"))?;
        Ok((frames, *answer))
    }

    /// Reports to the node and the failure detector that the stream is down, if it was up.
    fn report_down(&self, error: &StreamError) {
        let engine = &self.port.engine;
        let shown = match error {
            StreamError::Ourselves => None,
            StreamError::Unreachable(text) => Some(LinkError::Unreachable(text.clone())),
            _ => Some(LinkError::Connected(error.to_string())),
        };
        let was_up = self.link.set_down(shown, engine.clock().now);
        tracing::debug!(peer = %self.name, %error, "no stream to the peer");
        if was_up {
            engine.call(|node, clock, _, effects| node.peers().stream_down(&self.name, clock, effects));
            self.port.report(StreamEvent::Down(self.name.clone()));
        }
    }

    /// Sends frames until the stream fails. The next frame is built only after the previous one was written, so
    /// messages stay queued in the node, where their memory is accounted.
    async fn send_messages(&self, mut frames: SplitSink<Frames, Output>) -> StreamError {
        loop {
            // While a replica is being built on the peer, yield to this thread's other connections between chunks.
            if self.port.engine.node().peers().is_building_copies_for(&self.name) {
                yield_now().await;
            }
            let clock = self.port.engine.clock();
            let messages = self.port.engine.node().peers().take_messages(&self.name, FRAME_BYTES, clock);
            let next = frames_of(messages, &self.name, clock.now);
            if next.is_empty() {
                self.until_woken().await;
            }
            for frame in next {
                if let Err(error) = frames.send(frame).await {
                    return StreamError::Ended(describe(&error));
                }
            }
        }
    }

    async fn send_control_messages(&self, mut frames: SplitSink<Frames, Output>) -> StreamError {
        loop {
            let now = self.port.engine.clock().now;
            let messages = self.port.engine.node().peers().take_control_messages(&self.name);
            let messages = messages.into_iter().map(|message| codec::to_wire(message, now)).collect();
            let frame = Frame { messages, datagrams: self.link.take_datagrams(), ..Frame::default() };
            if frame.messages.is_empty() && frame.datagrams.is_empty() {
                self.link.has_control_messages.notified().await;
            } else if let Err(error) = frames.send(Output::Frame(frame)).await {
                return StreamError::Ended(describe(&error));
            }
        }
    }

    /// Waits until there may be something to send: the engine has signalled messages and no more are being added, or
    /// the poll interval has passed while full-sync chunks wait for the rate limit.
    async fn until_woken(&self) {
        let woken = self.link.has_messages.notified();
        if self.port.engine.node().peers().is_building_copies_for(&self.name) {
            _ = timeout(POLL_INTERVAL, woken).await;
        } else {
            woken.await;
        }
        until_quiet(&self.link.has_messages).await;
    }
}

/// Yields until other connections add no more messages, so that one frame batches them all. A frame costs more than the
/// messages in it.
async fn until_quiet(has_messages: &Notify) {
    let began = Instant::now();
    let mut quiet = 0;
    for _ in 0..MAX_ROUNDS {
        yield_now().await;
        let is_woken = has_messages.notified().now_or_never().is_some();
        quiet = if is_woken { 0 } else { quiet + 1 };
        if quiet == QUIET_ROUNDS || began.elapsed() >= MAX_BATCHING {
            break;
        }
    }
}

/// Packs messages into frames. A long message gets its own, so that the receiver holds one at a time. Drops and logs a
/// message that fits no frame.
fn frames_of(messages: Vec<Message>, peer: &MemberName, now: Millis) -> SmallVec<Output, 1> {
    let mut frames = SmallVec::<Output, 1>::new();
    let mut filled = 0;
    let count = messages.len();
    for message in messages {
        let next = message.long_forward().map(|(id, bytes)| LongForward { id, bytes: bytes as u64 });
        let bytes = message.weight();
        let message = codec::to_wire(message, now);
        filled += bytes;
        match frames.last_mut() {
            Some(Output::Frame(frame)) if filled <= LARGE_BLOCK && next.is_none() => frame.messages.push(message),
            _ if bytes <= LARGE_BLOCK && next.is_none() => {
                let mut messages = Vec::with_capacity(count);
                messages.push(message);
                frames.push(Output::Frame(Frame { messages, ..Frame::default() }));
                filled = bytes;
            }
            _ if bytes <= MAX_FRAME_BYTES - FRAME_BYTES => {
                frames.extend(next.is_some().then(|| Output::Frame(Frame { next, ..Frame::default() })));
                frames.extend(pieces_of(&Frame { messages: vec![message], ..Frame::default() }).map(Output::Piece));
            }
            _ => tracing::error!(%peer, bytes, "dropped a message that is too large for a frame"),
        }
    }
    frames
}

/// The stream for heartbeats, leases and votes. It is closed when this is dropped.
struct ControlStream(AbortOnDropHandle<StreamError>);

impl ControlStream {
    async fn open(peer: PeerStreams) -> Result<Self, StreamError> {
        let (opened, is_open) = oneshot::channel();
        let thread = peer.port.threads.control().clone();
        let poison = peer.port.engine.poison().clone();
        let sending = poison.guard_task(async move {
            let (frames, ..) = match peer.open_stream(Lane::Control).await {
                Ok(opened) => opened,
                Err(error) => return error,
            };
            let _ = opened.send(());
            let (sender, receiver) = frames.split();
            tokio::select! {
                error = peer.send_control_messages(sender) => error,
                error = until_closed(receiver) => error,
            }
        });
        let stream = Self(AbortOnDropHandle::new(thread.spawn(sending)));
        if is_open.await.is_ok() { Ok(stream) } else { Err(stream.ended().await) }
    }

    async fn ended(self) -> StreamError {
        self.0.await.unwrap_or_else(|error| StreamError::Ended(error.to_string()))
    }
}

/// Describes an IO error. A peer that closes abruptly skips TLS's `close_notify`, which doesn't deserve a confusing
/// message.
fn describe(error: &io::Error) -> String {
    match error.kind() {
        io::ErrorKind::UnexpectedEof => "the peer closed the connection".to_owned(),
        _ => error.to_string(),
    }
}

/// The peer sends nothing after its first frame, so this returns when the stream ends.
async fn until_closed(mut receiver: SplitStream<Frames>) -> StreamError {
    loop {
        match receiver.next().await {
            Some(Ok(_)) => {}
            Some(Err(error)) => return StreamError::Ended(describe(&error)),
            None => return StreamError::Ended("the peer closed the connection".to_owned()),
        }
    }
}

#[cfg(test)]
mod tests {
    use mizuya_cluster::protocol::message::Forwarded;
    use prost::Message as _;

    use super::*;

    #[tokio::test]
    async fn a_frame_waits_for_only_one_round_of_slow_commands() {
        let has_messages = Notify::new();
        let mut batching = pin!(until_quiet(&has_messages));
        assert!(futures::poll!(&mut batching).is_pending());
        std::thread::sleep(MAX_BATCHING);
        has_messages.notify_one();
        assert!(futures::poll!(&mut batching).is_ready());
    }

    #[test]
    fn two_long_values_do_not_share_a_frame() {
        let held = |bytes| {
            let reply = Forwarded::Reply { bytes: vec![0; bytes].into(), near_cache_ms: 0 };
            Message::Forwarded { id: 1, outcome: reply }
        };
        let messages = [0, 1, 40 << 20, 40 << 20, 2, 100 << 20, 3].map(held).into();
        let peer = &MemberName::from("b");
        let now = Millis(0);
        let frames = frames_of(messages, peer, now);
        let whole = frames.iter().map(|it| if let Output::Frame(frame) = it { frame.messages.len() } else { 0 });
        assert_eq!(whole.filter(|messages| *messages > 0).collect::<Vec<_>>(), [2, 1, 1]);
        let pieces = frames.iter().filter_map(|it| if let Output::Piece(piece) = it { Some(&piece[..]) } else { None });
        let bytes = pieces.collect::<Vec<_>>().concat();
        let (first, second) = bytes.split_at(bytes.len() / 2);
        let long = Frame::decode(&first[4..]).unwrap();
        assert!(first == second && long.messages.len() == 1);
        assert!(long.encoded_len() <= MAX_FRAME_BYTES);
        assert!(frames.iter().all(|it| !matches!(it, Output::Frame(frame) if frame.encoded_len() > MAX_FRAME_BYTES)));
        assert!(frames_of(Vec::new(), peer, now).is_empty());
    }
}
