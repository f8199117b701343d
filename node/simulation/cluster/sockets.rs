//! Runs real connections on simulated sockets, as the server does on real ones.

use std::{collections::BTreeMap, net::SocketAddr};

use bytes::Buf;
use mizuya_cluster::{effects::Effects, membership::member::Generation, protocol::origin::RequestId};
use mizuya_session::{Connection, Ends, Job, LateInput, LateReplies, LateReply, Step, Transport, Wait};
use mizuya_store::resp::Reply;

use super::Cluster;
use crate::{
    nodes::Process,
    world::{Event, Kernel},
};

/// The ids of connections start here, above those of the clients that call a node directly.
const FIRST_ID: u64 = 1 << 32;

pub(super) fn is_of_socket(id: RequestId) -> bool {
    id.connection >= FIRST_ID
}

#[derive(Default)]
pub(crate) struct Sockets {
    open: BTreeMap<u64, Socket>,
    count: u64,
    is_run_scheduled: bool,
}

pub(crate) struct Socket {
    pub(crate) kernel: Kernel,
    pub(crate) host: usize,
    generation: Generation,
    /// When the node last looked at the socket.
    pub(crate) last_served: u64,
    /// The node has ended the stream after the replies to all that it has executed (rule L3, closed connections).
    pub(crate) is_closed_in_order: bool,
    /// `None` in the accept queue, and after the end.
    connection: Option<Connection>,
    has_ended: bool,
    late_replies: LateReplies,
    /// What the connection waits for, and when that times out.
    wait: Option<(Wait, Option<u64>)>,
}

impl Sockets {
    pub(crate) fn get(&mut self, id: u64) -> &mut Socket {
        self.open.get_mut(&id).expect("a socket that its client has not closed")
    }
}

impl Cluster {
    /// Connects to the process on a host. The node can write `window` bytes before the client has to read.
    pub(crate) fn open_socket(&mut self, host: usize, window: usize) -> u64 {
        let now = self.world.now;
        let id = FIRST_ID + self.sockets.count;
        self.sockets.count += 1;
        let socket = Socket {
            kernel: Kernel { window, opened: now, last_data: now, ..Kernel::default() },
            host,
            generation: self.nodes.generation_of(host).expect("the node runs"),
            last_served: 0,
            is_closed_in_order: false,
            connection: None,
            has_ended: false,
            late_replies: LateReplies::new(),
            wait: None,
        };
        self.sockets.open.insert(id, socket);
        self.schedule_sockets(0);
        id
    }

    pub(crate) fn send_bytes(&mut self, id: u64, bytes: &[u8]) {
        let kernel = &mut self.sockets.get(id).kernel;
        kernel.to_node.extend_from_slice(bytes);
        kernel.last_data = self.world.now;
    }

    pub(crate) fn close_socket(&mut self, id: u64) {
        self.sockets.get(id).kernel.closed_by_client = Some(self.world.now);
    }

    /// Closes a node's client port, and returns whether its connections have ended (rule L2, shutdown).
    pub(crate) fn drain_sockets(&self, host: usize) -> bool {
        if let Some(process) = self.nodes.process(host).filter(|process| process.port.admits()) {
            process.port.close();
        }
        self.sockets.open.values().all(|socket| socket.host != host || socket.connection.is_none())
    }

    fn schedule_sockets(&mut self, after: u64) {
        if !std::mem::replace(&mut self.sockets.is_run_scheduled, true) {
            self.world.schedule(self.world.now + after, Event::ServeSockets);
        }
    }

    /// Takes the replies to real connections out of `effects`.
    pub(super) fn reply_to_sockets(&mut self, host: usize, effects: &mut Effects) {
        let whole = effects.replies.extract_if(.., |(id, _)| is_of_socket(*id));
        let long = effects.long_replies.extract_if(.., |(id, _)| is_of_socket(*id));
        let whole = whole.map(|(id, reply)| (id, LateReply::Whole(reply)));
        let replies: Vec<_> = whole.chain(long.map(|(id, reply)| (id, LateReply::Long(reply)))).collect();
        for (id, reply) in replies {
            let is_long = matches!(reply, LateReply::Long(_));
            if let Some(socket) = self.sockets.open.get_mut(&id.connection).filter(|socket| !socket.has_ended) {
                socket.late_replies.push((id, reply));
            } else if let Some(node) = self.nodes.node(host).filter(|_| is_long) {
                node.requests().connection_closed(id.connection, effects);
            }
        }
    }

    /// Lets every connection do what it can. Repeats every millisecond while there is a socket.
    pub(super) fn serve_sockets(&mut self) {
        self.sockets.is_run_scheduled = false;
        let now = self.world.now;
        for id in self.sockets.open.keys().copied().collect::<Vec<_>>() {
            let socket = self.sockets.get(id);
            let host = socket.host;
            match self.nodes.generation(host, socket.generation) {
                None => socket.end(),
                Some(process) if process.is_paused || socket.has_ended => {}
                Some(process) if socket.connection.is_none() && !process.port.admits() => {
                    socket.is_closed_in_order = true;
                    socket.end();
                }
                Some(process) => {
                    process.host.state().clock = process.clock.read(now);
                    socket.serve(id, process, now);
                    self.apply_effects_of_sessions(host);
                }
            }
        }
        self.sockets.open.retain(|_, socket| !socket.has_ended || socket.kernel.closed_by_client.is_none());
        if !self.sockets.open.is_empty() {
            self.schedule_sockets(1);
        }
    }

    fn apply_effects_of_sessions(&mut self, host: usize) {
        let Some(process) = self.nodes.process(host) else { return };
        let mut state = process.host.state();
        let (effects, signals) = (std::mem::take(&mut state.effects), std::mem::take(&mut state.signals));
        drop(state);
        for (connection, signal) in signals {
            if let Some(socket) = self.sockets.open.get_mut(&connection) {
                socket.late_replies.push((RequestId { connection, request: 0, part: 0 }, signal));
            }
        }
        for effects in effects {
            self.apply_effects(host, effects);
        }
    }
}

impl Socket {
    fn end(&mut self) {
        self.connection = None;
        self.has_ended = true;
        self.kernel.is_closed_by_node = true;
    }

    /// Takes the connection's steps until it has to wait.
    fn serve(&mut self, id: u64, process: &Process, now: u64) {
        (self.kernel.now, self.last_served) = (now, now);
        let mut connection = self.connection.take().unwrap_or_else(|| self.accept(id, process, now));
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
                Step::ShutDown { .. } => (self.kernel.is_closed_by_node, self.is_closed_in_order) = (true, true),
                Step::Fail(_) => self.fail(&mut connection),
                Step::Close => {
                    drop(connection);
                    process.node.backend().call(|node, _, _, effects| node.requests().connection_closed(id, effects));
                    return self.end();
                }
            }
        }
        self.connection = Some(connection);
    }

    fn accept(&self, id: u64, process: &Process, now: u64) -> Connection {
        let accepted = process.clock.read(now).now;
        let opened = process.clock.read(self.kernel.opened).now;
        let queued_during = process.pulse.recent_standstill(accepted).filter(|standstill| opened <= standstill.ended);
        let address = SocketAddr::from(([10, 0, 0, 1], 3320));
        let ends = Ends { peer: address, local: address, transport: Transport::Plain };
        Connection::new(process.port.clone(), id, ends, LateInput::new(process.pulse.clone(), queued_during, accepted))
    }

    /// Reports the first event that the connection waits for, in the server's order. Returns false if there is none.
    fn end_wait(&mut self, connection: &mut Connection, now: u64) -> bool {
        let Some((wait, until)) = &self.wait else { return true };
        if wait.write && self.kernel.is_writable() {
            self.write(connection);
        } else if !self.late_replies.is_empty() {
            connection.receive_replies(std::mem::take(&mut self.late_replies));
        } else if wait.read > 0 && self.kernel.is_readable() {
            let bytes = self.kernel.to_node.split_to(wait.read.min(self.kernel.to_node.len()));
            connection.buffers().0.reserve(wait.read).extend_from_slice(&bytes);
            connection.received(bytes.len());
        } else if until.is_some_and(|until| now >= until) {
            connection.timed_out();
        } else {
            return false;
        }
        self.wait = None;
        true
    }

    fn write(&mut self, connection: &mut Connection) {
        if self.kernel.closed_by_client.is_some() {
            return self.fail(connection);
        }
        let (_, output) = connection.buffers();
        let count = output.remaining().min(self.kernel.window.saturating_sub(self.kernel.to_client.len()));
        if count > 0 {
            self.kernel.to_client.extend_from_slice(&output.copy_to_bytes(count));
            connection.wrote(count);
        }
    }

    fn fail(&mut self, connection: &mut Connection) {
        self.kernel.is_closed_by_node = true;
        connection.fail();
    }
}
