//! Runs real connections on simulated sockets, as the server does on real ones.

use std::{collections::BTreeMap, net::SocketAddr};

use bytes::{Buf, BytesMut};
use mizuya_cluster::{membership::member::Generation, protocol::origin::RequestId};
use mizuya_session::{Connection, Ends, Job, LateInput, LateReplies, LateReply, Socket as _, Step, Transport, Wait};
use mizuya_store::resp::Reply;
use rand::RngExt;

use super::{Cluster, calls::Served};
use crate::{
    nodes::Process,
    world::{Event, Kernel},
};

#[derive(Default)]
pub(crate) struct Sockets {
    /// By the id of the connection. A socket stays until both sides have closed it.
    open: BTreeMap<u64, Socket>,
    count: u64,
}

pub(crate) struct Socket {
    pub(crate) kernel: Kernel,
    pub(crate) host: usize,
    generation: Generation,
    /// The node has ended the stream after the replies to all that it has executed (rule L3, closed connections).
    pub(crate) is_closed_in_order: bool,
    state: State,
    late_replies: LateReplies,
    /// What the connection waits for, and when that times out.
    wait: Option<(Wait, Option<u64>)>,
    /// The time of the earliest [`Event::Serve`] that is known to come.
    served_at: Option<u64>,
}

enum State {
    InAcceptQueue,
    Open(Box<Connection>),
    /// The connection is never polled again, and never dropped.
    Stalled(#[expect(dead_code, reason = "it keeps its locks")] Box<Connection>),
    Ended,
}

impl Sockets {
    pub(crate) fn get(&self, id: u64) -> &Socket {
        self.open.get(&id).expect("a socket that its client has not closed")
    }

    pub(super) fn contains(&self, id: u64) -> bool {
        self.open.contains_key(&id)
    }

    fn get_mut(&mut self, id: u64) -> &mut Socket {
        self.open.get_mut(&id).expect("a socket that its client has not closed")
    }

    fn of_host(&self, host: usize) -> Vec<u64> {
        self.open.iter().filter(|(_, socket)| socket.host == host).map(|(id, _)| *id).collect()
    }
}

/// The client's side.
impl Cluster {
    /// Connects to the process on a host. The node can write `window` bytes before the client has to read.
    pub(crate) fn open_socket(&mut self, host: usize, window: usize) -> u64 {
        let now = self.world.now;
        self.sockets.count += 1;
        let id = self.sockets.count;
        let socket = Socket {
            kernel: Kernel { window, last_data: now, last_sent: now, ..Kernel::default() },
            host,
            generation: self.nodes.generation_of(host).expect("the node runs"),
            is_closed_in_order: false,
            state: State::InAcceptQueue,
            late_replies: LateReplies::new(),
            wait: None,
            served_at: None,
        };
        self.sockets.open.insert(id, socket);
        self.serve_at(id, now);
        id
    }

    pub(crate) fn send_bytes(&mut self, id: u64, bytes: &[u8]) {
        let kernel = &mut self.sockets.get_mut(id).kernel;
        kernel.to_node.extend_from_slice(bytes);
        kernel.last_data = self.world.now;
        self.serve_at(id, self.world.now);
    }

    /// Takes all that the node has written.
    pub(crate) fn read_bytes(&mut self, id: u64) -> BytesMut {
        let kernel = &mut self.sockets.get_mut(id).kernel;
        let was_full = !kernel.is_writable();
        let bytes = std::mem::take(&mut kernel.to_client);
        if was_full {
            self.serve_at(id, self.world.now);
        }
        bytes
    }

    pub(crate) fn close_socket(&mut self, id: u64) {
        self.sockets.get_mut(id).kernel.is_abandoned = true;
        self.end_input(id);
    }

    /// Closes only the sending side, so that the client still gets its replies.
    pub(crate) fn end_input(&mut self, id: u64) {
        self.sockets.get_mut(id).kernel.closed_by_client.get_or_insert(self.world.now);
        self.serve_at(id, self.world.now);
    }
}

/// The node's side.
impl Cluster {
    /// Closes a node's client port, and returns whether its connections have ended (rule L2, shutdown).
    pub(crate) fn drain_sockets(&mut self, host: usize) -> bool {
        if self.nodes.process(host).is_some_and(|process| !process.is_port_closed) {
            self.with_sessions(host, |process| process.port.close());
            self.nodes.process_mut(host).expect("the node runs").is_port_closed = true;
        }
        self.sockets.open.values().all(|socket| socket.host != host || !matches!(socket.state, State::Open(_)))
    }

    /// Lets all connections of a host continue after a pause, or end with their process.
    pub(super) fn serve_sockets_of(&mut self, host: usize) {
        self.sockets.of_host(host).into_iter().for_each(|id| self.serve(id));
    }

    /// Drops the connections of a host in the middle of their commands.
    pub(crate) fn drop_connections(&mut self, host: usize) {
        for id in self.sockets.of_host(host) {
            self.sockets.get_mut(id).end();
        }
        self.with_sessions(host, |_| ());
        self.serve_sockets_of(host);
    }

    /// Stops the present connections of a host in the middle of their commands, while its node keeps running.
    pub(crate) fn stall_connections(&mut self, host: usize) {
        for id in self.sockets.of_host(host) {
            let Socket { state, wait, .. } = self.sockets.get_mut(id);
            *wait = None;
            *state = match std::mem::replace(state, State::Ended) {
                State::Open(connection) => State::Stalled(connection),
                state => state,
            };
        }
    }

    /// Hands a connection a reply or a signal. Returns false if the connection has ended.
    pub(super) fn reply_to_socket(&mut self, id: RequestId, reply: LateReply) -> bool {
        let socket = self.sockets.open.get_mut(&id.connection).filter(|socket| !matches!(socket.state, State::Ended));
        let Some(socket) = socket else { return false };
        socket.late_replies.push((id, reply));
        self.serve_at(id.connection, self.world.now);
        true
    }

    /// Runs code of the sessions at the present time, and carries out its effects.
    pub(crate) fn with_sessions(&mut self, host: usize, run: impl FnOnce(&Process)) {
        let Some(process) = self.nodes.process(host) else { return };
        process.host.set(process.clock.read(self.world.now), self.world.rng.random());
        run(process);
        self.apply_effects_of_sessions(host);
    }

    fn apply_effects_of_sessions(&mut self, host: usize) {
        let Some((effects, signals)) = self.nodes.process(host).map(|process| process.host.take()) else { return };
        for (connection, signal) in signals {
            self.reply_to_socket(RequestId { connection, request: 0, part: 0 }, signal);
        }
        for effects in effects {
            self.apply_effects(host, effects);
        }
    }

    fn serve_at(&mut self, id: u64, at: u64) {
        if let Some(socket) = self.sockets.open.get_mut(&id).filter(|socket| socket.served_at.is_none_or(|it| at < it))
        {
            socket.served_at = Some(at);
            self.world.schedule(at, Event::Serve(id));
        }
    }

    /// Handles an [`Event::Serve`], unless an earlier one has replaced it.
    pub(super) fn serve_if_due(&mut self, id: u64) {
        let now = self.world.now;
        if self.sockets.open.get_mut(&id).is_some_and(|socket| socket.served_at.take_if(|at| *at <= now).is_some()) {
            self.serve(id);
        }
    }

    /// Lets a connection do what it can, and its client read.
    pub(super) fn serve(&mut self, id: u64) {
        let now = self.world.now;
        let Some(socket) = self.sockets.open.get_mut(&id) else { return };
        let host = socket.host;
        let mut served = Served::Later;
        match (self.nodes.generation(host, socket.generation), &socket.state) {
            (None, _) => socket.end(),
            (Some(process), _) if process.pause.is_some() => return,
            (_, State::Ended | State::Stalled(_)) => {}
            (Some(process), State::InAcceptQueue) if !process.port.admits() => {
                socket.is_closed_in_order = true;
                socket.end();
            }
            (Some(process), _) => {
                let near_cache_hits = process.node.reports().near_cache_hits();
                let is_at_once = socket.late_replies.is_empty() && !socket.kernel.to_node.is_empty();
                process.host.set(process.clock.read(now), self.world.rng.random());
                socket.serve(id, process, now);
                let near_cache_hits = process.node.reports().near_cache_hits() - near_cache_hits;
                self.world.statistics.near_cache_reads += near_cache_hits;
                if is_at_once && near_cache_hits == 0 {
                    served = Served::AtOnce;
                }
            }
        }
        let timeout = socket.wait.as_ref().and_then(|(_, until)| *until);
        if matches!(socket.state, State::Ended) && socket.kernel.is_abandoned {
            self.sockets.open.remove(&id);
        }
        if let Some(at) = timeout {
            self.serve_at(id, at);
        }
        self.read_replies(id, served);
        self.apply_effects_of_sessions(host);
    }
}

impl Socket {
    /// Whether a client can expect an answer to a command that it sends now.
    pub(super) fn is_usable(&self) -> bool {
        !self.kernel.is_closed_by_node && !matches!(self.state, State::Stalled(_))
    }

    fn end(&mut self) {
        self.state = State::Ended;
        self.wait = None;
        self.kernel.is_closed_by_node = true;
    }

    /// Takes the connection's steps until it has to wait.
    fn serve(&mut self, id: u64, process: &Process, now: u64) {
        self.kernel.now = now;
        let mut connection = match std::mem::replace(&mut self.state, State::Ended) {
            State::Open(connection) => connection,
            _ => Box::new(self.accept(id, process, now)),
        };
        while self.end_wait(&mut connection, now) {
            let step = connection.poll(&self.kernel);
            while let Some(job) = connection.next_job() {
                let Job::Compute(id, job) = job else { panic!("no simulated client loads rows or asks all nodes") };
                job();
                process.node.backend().answer(id, Reply::OK);
            }
            match step {
                Step::Continue | Step::Yield | Step::Cork => {}
                Step::Write => self.write(&mut connection),
                Step::Wait(wait) => {
                    let until = wait.timeout.map(|timeout| now + (timeout.as_millis() as u64).max(1));
                    self.wait = Some((wait, until));
                }
                Step::ShutDown { .. } => {
                    self.kernel.is_closed_by_node = true;
                    self.is_closed_in_order = true;
                }
                Step::Fail(_) => self.fail(&mut connection),
                Step::Close => {
                    drop(connection);
                    process.node.backend().call(|node, _, _, effects| node.requests().connection_closed(id, effects));
                    return self.end();
                }
            }
        }
        self.state = State::Open(connection);
    }

    fn accept(&self, id: u64, process: &Process, now: u64) -> Connection {
        let accepted = process.clock.read(now).now;
        let address = SocketAddr::from(([10, 0, 0, 1], 3320));
        let ends = Ends { peer: address, local: address, transport: Transport::Plain };
        Connection::new(
            process.port.clone(),
            id,
            ends,
            LateInput::new(process.pulse.clone(), self.kernel.ages(), accepted),
        )
    }

    /// Reports the first event that the connection waits for, in the server's order. Returns false if there is none.
    fn end_wait(&mut self, connection: &mut Connection, now: u64) -> bool {
        let Some((wait, until)) = &self.wait else { return true };
        let is_readable = wait.read > 0 && self.kernel.is_readable();
        let is_over = until.is_some_and(|until| now >= until);
        let has_signal = self.late_replies.iter().any(|(_, reply)| !matches!(reply, LateReply::Whole(_)));
        let is_woken = is_readable || is_over || has_signal || self.late_replies.len() >= wait.replies;
        if wait.write && self.kernel.is_writable() {
            self.write(connection);
        } else if is_woken && !self.late_replies.is_empty() {
            connection.receive_replies(std::mem::take(&mut self.late_replies));
        } else if is_readable {
            let bytes = self.kernel.to_node.split_to(wait.read.min(self.kernel.to_node.len()));
            connection.buffers().0.reserve(wait.read).extend_from_slice(&bytes);
            connection.received(bytes.len(), &self.kernel);
        } else if is_over {
            connection.timed_out();
        } else {
            return false;
        }
        self.wait = None;
        true
    }

    fn write(&mut self, connection: &mut Connection) {
        if self.kernel.is_abandoned {
            return self.fail(connection);
        }
        let (_, output) = connection.buffers();
        let count = output.remaining().min(self.kernel.window.saturating_sub(self.kernel.to_client.len()));
        if count > 0 {
            bytes::BufMut::put(&mut self.kernel.to_client, output.take(count));
            self.kernel.last_sent = self.kernel.now;
            connection.wrote(count);
        }
    }

    fn fail(&mut self, connection: &mut Connection) {
        self.kernel.is_closed_by_node = true;
        connection.fail();
    }
}
