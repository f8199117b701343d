//! Clients on sockets. They cut their pipelines at any byte, read slowly, time out, close, and go on at another node.

use std::collections::VecDeque;

use bytes::{Buf, BytesMut};
use mizuya_store::resp::Reply;
use rand::{RngExt, seq::IndexedRandom};

use super::Cluster;
use crate::{
    invariants::{linearizable, one_topology, strictly_serializable},
    spec::FaultModel,
    workload::{
        resp::{decode, encode},
        sessions::{Request, SessionLoad},
    },
    world::{Event, Violation},
};

const CLIENTS: usize = 4;
/// A client sends this many requests at a time, and none while more than this are unanswered.
const MAX_BURST: usize = 4;
/// Longest pause of a client between two bursts, in milliseconds.
const MAX_PAUSE: u64 = 400;
/// The shortest timeout of a client, which exceeds the time after which input is late.
const MIN_TIMEOUT: u64 = 300;
/// How long clients may wait for their last replies, in milliseconds.
const ANSWER_TIMEOUT: u64 = 60_000;

pub(crate) struct RespClients {
    load: SessionLoad,
    clients: [Option<Client>; CLIENTS],
    is_active: bool,
}

/// A client with its present connection.
struct Client {
    socket: u64,
    unsent: BytesMut,
    received: BytesMut,
    /// Oldest first. `None` stands for `HELLO`.
    requests: VecDeque<Option<Request>>,
    next_burst: u64,
    /// In milliseconds.
    timeout: Option<u64>,
}

impl Cluster {
    /// Lets such clients join the others, once those start.
    pub(crate) fn use_resp_clients(&mut self) {
        self.resp_clients =
            Some(RespClients { load: SessionLoad::new(self.isolation), clients: Default::default(), is_active: true });
    }

    pub(super) fn step_resp_clients(&mut self) {
        let Some(mut all) = self.resp_clients.take() else { return };
        for place in &mut all.clients {
            if place.is_none() && all.is_active {
                *place = self.connect_client();
            }
            let Some(client) = place else { continue };
            if !self.receive(client, &mut all.load) || self.times_out(client, &mut all.load) {
                self.close_socket(client.socket);
                *place = None;
            } else {
                self.send(client, &mut all.load, all.is_active);
            }
        }
        self.resp_clients = Some(all);
        let at = self.world.now + self.world.rng.random_range(1..6);
        self.world.schedule(at, Event::RespClients);
    }

    fn connect_client(&mut self) -> Option<Client> {
        let rng = &mut self.world.rng;
        let host = *self.nodes.running().choose(rng)?;
        let timeout = rng.random_bool(0.5).then(|| rng.random_range(MIN_TIMEOUT..1000));
        let hello = rng.random_bool(0.5).then(|| encode(&["HELLO", "3"]));
        // A small window makes a slow reader, whose replies are cut at any byte.
        let window = if rng.random_ratio(1, 3) { rng.random_range(8..40) } else { 1 << 20 };
        Some(Client {
            socket: self.open_socket(host, window),
            requests: hello.iter().map(|_| None).collect(),
            unsent: hello.unwrap_or_default().as_bytes().into(),
            received: BytesMut::new(),
            next_burst: self.world.now,
            timeout,
        })
    }

    fn send(&mut self, client: &mut Client, load: &mut SessionLoad, is_active: bool) {
        let (now, rng) = (self.world.now, &mut self.world.rng);
        if is_active && now >= client.next_burst && client.requests.len() <= MAX_BURST {
            client.next_burst = now + rng.random_range(1..MAX_PAUSE);
            for _ in 0..rng.random_range(1..=MAX_BURST) {
                let (request, bytes) = load.invoke(client.socket, now, rng);
                client.unsent.extend_from_slice(bytes.as_bytes());
                client.requests.push_back(Some(request));
            }
        }
        if !client.unsent.is_empty() {
            let all = client.unsent.len();
            let bytes = client.unsent.split_to(if rng.random_bool(0.5) { all } else { rng.random_range(1..=all) });
            self.world.log(|| format!("#{} sends {:?}", client.socket, String::from_utf8_lossy(&bytes)));
            self.send_bytes(client.socket, &bytes);
        }
    }

    /// Reads replies. Returns false if the connection has ended, or if the client wants another one.
    fn receive(&mut self, client: &mut Client, load: &mut SessionLoad) -> bool {
        let socket = self.sockets.get(client.socket);
        let (host, is_closed) = (socket.host, socket.kernel.is_closed_by_node);
        client.received.extend_from_slice(&socket.kernel.to_client.split());
        let mut rest = &client.received[..];
        while let Some(reply) = decode(&mut rest) {
            client.received.advance(client.received.len() - rest.len());
            rest = &client.received[..];
            self.world.log(|| format!("#{} receives from node-{host}: {reply:?}", client.socket));
            match client.requests.pop_front().expect("a request for each reply") {
                None => assert!(matches!(reply, Reply::Array(_)), "{reply:?} is no reply to HELLO"),
                Some(mut request) if request.replies_before > 0 => {
                    assert!(matches!(reply, Reply::Simple(_) | Reply::Status(_)), "{reply:?} within {request:?}");
                    request.replies_before -= 1;
                    client.requests.push_front(Some(request));
                }
                Some(request) => {
                    let is_whole = load.complete(&request, &reply, self.world.now);
                    // After a failure, a commit may remain partial.
                    if !is_whole && self.fault_model == FaultModel::PlannedOnly {
                        let text = format!("{request:?} sees a part of an isolated write: {reply:?}");
                        self.world.report(Some(Violation::new(strictly_serializable::NAME, text)));
                    }
                }
            }
        }
        if self.sockets.get(client.socket).is_closed_in_order {
            client.requests.iter().flatten().for_each(|request| load.refuse(request));
        }
        !is_closed && (!client.requests.is_empty() || !self.world.rng.random_ratio(1, 300))
    }

    /// Whether the client gives up. What it has sent to a node that has stood still ever since must not be executed
    /// (rule C10, late writes). The outcome of its other requests is unknown.
    fn times_out(&mut self, client: &Client, load: &mut SessionLoad) -> bool {
        let now = self.world.now;
        let requests = || client.requests.iter().flatten();
        let oldest = requests().next().map(|request| request.sent);
        if oldest.zip(client.timeout).is_none_or(|(sent, timeout)| now < sent + timeout) {
            return false;
        }
        self.world.log(|| format!("#{} times out", client.socket));
        let socket = self.sockets.get(client.socket);
        if self.nodes.is_paused(socket.host) && socket.last_served + MIN_TIMEOUT <= now {
            requests().filter(|request| request.sent > socket.last_served).for_each(|request| load.refuse(request));
        }
        true
    }

    /// Stops these clients, waits for their replies, and checks them.
    pub(super) fn check_resp_clients(&mut self) {
        let Some(all) = &mut self.resp_clients else { return };
        all.is_active = false;
        let is_idle = |all: &RespClients| all.clients.iter().flatten().all(|client| client.requests.is_empty());
        let are_idle = self.run_until(ANSWER_TIMEOUT, |cluster| cluster.resp_clients.as_ref().is_some_and(is_idle));
        let Some(mut all) = self.resp_clients.take() else { return };
        all.load.drop_unseen_writes();
        let clients = || all.clients.iter().flatten();
        clients().for_each(|client| self.close_socket(client.socket));
        if !are_idle {
            let open: Vec<_> = clients().map(|client| (client.socket, &client.requests)).collect();
            self.world.report(Some(Violation::new(one_topology::NAME, format!("no reply to {open:?}"))));
        } else if !self.monitor.has_amnesia {
            let violation = linearizable::check(&all.load.registers, &mut self.world.statistics);
            self.world.report(violation);
        }
    }
}
