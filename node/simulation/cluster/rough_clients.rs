//! Clients that are hard on a session. They cut their pipelines at any byte, read slowly, time out, stop sending,
//! leave without waiting, and go on at another node.

use std::{collections::VecDeque, ops::Range};

use bytes::{Bytes, BytesMut};
use mizuya_settings::Isolation;
use mizuya_store::resp::Reply;
use rand::{RngExt, seq::IndexedRandom};

use super::{Caller, Cluster};
use crate::{
    invariants::{
        linearizable, one_topology, planned_changes_lose_nothing, planned_changes_refuse_nothing, strictly_serializable,
    },
    spec::FaultModel,
    workload::{
        resp::{encode, take_reply},
        sessions::{CHANNEL, Request, SessionLoad},
    },
    world::{Cut, Event, Violation},
};

const CLIENTS: usize = 4;
/// A client sends this many requests at a time, and none while more than this are unanswered.
const MAX_BURST: usize = 4;
/// Longest pause of a client between two bursts, in milliseconds.
const MAX_PAUSE: u64 = 400;
/// The longest pause of a client whose node is closing, so that some bursts meet the end of the stream.
const MAX_SHORT_PAUSE: u64 = 15;
/// In milliseconds.
const TIMEOUTS: Range<u64> = 150..1000;
/// Pauses of a node after which its input is late, but which the cluster overlooks.
const SHORT_PAUSES: Range<u64> = 260..360;
/// Bytes that a node can write to a slow reader at a time.
const SMALL_WINDOWS: Range<usize> = 8..60;
/// A delay in milliseconds that costs no lease.
const SLOW_LINK: u64 = 60;
/// How long clients may receive nothing of their last replies, in milliseconds. A slow reader can take longer for all
/// of them: 1,024 errors of an `MGET` have 80 KB.
const ANSWER_TIMEOUT: u64 = 60_000;
/// Fails a history whose replies never end.
const READING_TIMEOUT: u64 = 5 * ANSWER_TIMEOUT;
/// Each script of a client that leaves blocks the next, because its keys are in several partitions.
const LEFT_SCRIPTS: usize = 3;
const COUNT_ALL: &str = "for _, key in ipairs(KEYS) do redis.call('INCR', key) end";

pub(crate) struct RoughClients {
    load: SessionLoad,
    clients: [Option<Client>; CLIENTS],
    /// The socket of each client that has left without waiting, by which its counter is named.
    left: Vec<u64>,
    /// The hosts at both ends, and until when it is slow.
    slow_link: Option<(usize, usize, u64)>,
    /// Likewise, for a link that carries no streams.
    cut: Option<(usize, usize, u64)>,
    is_active: bool,
}

/// A client with its present connection.
struct Client {
    socket: u64,
    unsent: BytesMut,
    received: BytesMut,
    /// Oldest first. `None` stands for `HELLO`.
    requests: VecDeque<Option<Request>>,
    /// The replies to the first commands of the oldest request.
    replies: Vec<Reply>,
    last_reply: Option<u64>,
    /// The oldest request was sent in a way that no closing node may lose (rule L3, closed connections).
    is_owed_a_reply: bool,
    next_burst: u64,
    /// In milliseconds.
    timeout: Option<u64>,
    /// At its timeout, the client closes only its sending side, and reads on.
    reads_on: bool,
}

impl Cluster {
    /// Lets such clients join the others, once those start.
    pub(crate) fn use_rough_clients(&mut self) {
        let load = SessionLoad::new(self.isolation);
        self.rough_clients = Some(RoughClients {
            load,
            clients: Default::default(),
            left: Vec::new(),
            slow_link: None,
            cut: None,
            is_active: true,
        });
    }

    pub(super) fn step_rough_clients(&mut self) {
        let Some(mut all) = self.rough_clients.take() else { return };
        for place in &mut all.clients {
            if place.is_none() && all.is_active {
                *place = self.connect_client();
            }
            let Some(client) = place else { continue };
            if !self.receive(client, &mut all.load) || self.times_out(client, &mut all.load) {
                self.close_socket(client.socket);
                *place = None;
                continue;
            }
            if self.sockets.get(client.socket).kernel.closed_by_client.is_some() {
                continue;
            }
            if all.is_active {
                self.begin_burst(client, &mut all.load);
            }
            self.send_some(client);
        }
        self.mend_links(&mut all, self.world.now);
        if all.is_active {
            self.disturb_clients(&mut all);
        }
        self.rough_clients = Some(all);
        let at = self.world.now + self.world.rng.random_range(1..6);
        self.world.schedule(at, Event::RoughClients);
    }

    /// Cuts an idle client's node from another one for a moment. The client writes all keys in one command, and gives
    /// up while some parts are executed and others are queued (rule C8, not executed).
    fn write_across_a_cut(&mut self, to: usize, all: &mut RoughClients) {
        let now = self.world.now;
        let is_suitable = |client: &&mut Client| self.is_idle(client) && self.sockets.get(client.socket).host != to;
        let Some(client) = all.clients.iter_mut().flatten().find(is_suitable) else { return };
        let from = self.sockets.get(client.socket).host;
        self.world.network.block(from, to, Cut::Streams);
        self.break_stream(from, to);
        all.cut = Some((from, to, now + SHORT_PAUSES.end));
        client.requests.push_back(Some(all.load.write_all(client.socket, now, &mut client.unsent)));
        self.send_bytes(client.socket, &client.unsent.split());
        client.timeout = Some(SHORT_PAUSES.start);
        client.reads_on = true;
    }

    /// Lets the idle clients of `host` write each key in a pipeline, and those of other hosts read each key. They see a
    /// write that overtakes a slow one (rule X11, levels).
    fn write_and_read_each_key(&mut self, host: usize, all: &mut RoughClients) {
        for client in all.clients.iter_mut().flatten().filter(|client| self.is_idle(client)) {
            let writes = self.sockets.get(client.socket).host == host;
            let requests = all.load.use_each_key(writes, client.socket, self.world.now, &mut client.unsent);
            client.requests.extend(requests.into_iter().map(Some));
        }
    }

    /// Ends the slow link and the cut, if they last no longer than `until`.
    fn mend_links(&mut self, all: &mut RoughClients, until: u64) {
        if let Some((from, to, _)) = all.slow_link.take_if(|(_, _, end)| *end <= until) {
            self.world.network.extra_delay[from][to] -= SLOW_LINK;
        }
        if let Some((from, to, _)) = all.cut.take_if(|(_, _, end)| *end <= until) {
            self.unblock(from, to, Cut::Streams);
        }
    }

    /// At times, brings about a case that the cluster's own faults rarely reach.
    fn disturb_clients(&mut self, all: &mut RoughClients) {
        let now = self.world.now;
        let choice = self.world.rng.random_range(0..300);
        let Some(host) = (choice < 5).then(|| self.random_node()).flatten() else { return };
        match choice {
            0 => self.send_and_leave(host, &mut all.left),
            1 if self.fault_model == FaultModel::Linearizable && self.is_calm() => {
                let millis = self.world.rng.random_range(SHORT_PAUSES);
                self.pause(host, millis);
                for client in all.clients.iter_mut().flatten().filter(|it| self.sockets.get(it.socket).host == host) {
                    client.next_burst = now;
                    client.timeout = client.timeout.map(|_| TIMEOUTS.start);
                }
            }
            // Only one node's commands for one primary are slow, so that its other commands could overtake them.
            2 | 3 if all.slow_link.is_none() => {
                let Some(to) = self.random_node().filter(|to| self.world.network.extra_delay[host][*to] == 0) else {
                    return;
                };
                self.world.network.extra_delay[host][to] += SLOW_LINK;
                all.slow_link = Some((host, to, now + 10 * SLOW_LINK));
                if self.isolation == Isolation::Strict {
                    self.write_and_read_each_key(host, all);
                }
            }
            4 if self.fault_model == FaultModel::Linearizable && all.cut.is_none() && self.is_calm() => {
                self.write_across_a_cut(host, all)
            }
            _ => {}
        }
    }

    fn connect_client(&mut self) -> Option<Client> {
        let rng = &mut self.world.rng;
        let host = *self.nodes.running().choose(rng)?;
        let timeout = rng.random_bool(0.5).then(|| rng.random_range(TIMEOUTS));
        let reads_on = rng.random_bool(0.5);
        let mut unsent = BytesMut::new();
        let mut requests = VecDeque::new();
        if rng.random_bool(0.6) {
            encode(&["HELLO", "3"], &mut unsent);
            requests.push_back(None);
            if rng.random_bool(0.7) {
                encode(&["SUBSCRIBE", CHANNEL], &mut unsent);
            }
        }
        // A small window makes a slow reader, whose replies are cut at any byte.
        let window = if rng.random_ratio(1, 3) { rng.random_range(SMALL_WINDOWS) } else { 1 << 20 };
        Some(Client {
            socket: self.open_socket(host, window),
            requests,
            unsent,
            received: BytesMut::new(),
            replies: Vec::new(),
            last_reply: None,
            is_owed_a_reply: false,
            next_burst: self.world.now,
            timeout,
            reads_on,
        })
    }

    fn is_closing(&self, client: &Client) -> bool {
        self.nodes.process(self.sockets.get(client.socket).host).is_some_and(|process| process.is_port_closed)
    }

    fn is_idle(&self, client: &Client) -> bool {
        let socket = self.sockets.get(client.socket);
        client.requests.is_empty() && socket.is_usable() && socket.kernel.closed_by_client.is_none()
    }

    fn begin_burst(&mut self, client: &mut Client, load: &mut SessionLoad) {
        let now = self.world.now;
        if self.is_closing(client) {
            // Only a client that waits for its replies is promised one for each command (rule L3, closed connections).
            if client.socket.is_multiple_of(2) && !client.requests.is_empty() {
                return;
            }
            client.next_burst = client.next_burst.min(now + self.world.rng.random_range(0..MAX_SHORT_PAUSE));
        }
        if now < client.next_burst || client.requests.len() > MAX_BURST {
            return;
        }
        let rng = &mut self.world.rng;
        client.next_burst = now + rng.random_range(1..MAX_PAUSE);
        let is_ready = client.requests.is_empty() && client.last_reply.is_some_and(|at| now < at + MAX_PAUSE);
        for _ in 0..rng.random_range(1..=MAX_BURST) {
            client.requests.push_back(Some(load.invoke(client.socket, now, rng, &mut client.unsent)));
        }
        client.is_owed_a_reply |= is_ready && client.requests[0].as_ref().is_some_and(|first| first.commands == 1);
    }

    /// Sends all, some or none of the unsent bytes.
    fn send_some(&mut self, client: &mut Client) {
        let all = client.unsent.len();
        // The end of the stream may arrive between a client's check of its connection and its command.
        let chance = if self.is_closing(client) { 0.3 } else { 0.8 };
        let rng = &mut self.world.rng;
        if all > 0 && rng.random_bool(chance) {
            let bytes = client.unsent.split_to(if rng.random_bool(0.5) { all } else { rng.random_range(1..=all) });
            self.world.log(|| {
                format!("#{} sends {:?}", client.socket, String::from_utf8_lossy(&bytes[..bytes.len().min(500)]))
            });
            self.send_bytes(client.socket, &bytes);
        }
    }

    /// Sends a pipeline and closes at once. The node must execute all of it (rule C9, closed sockets), which is checked
    /// where nothing else can refuse a command.
    fn send_and_leave(&mut self, host: usize, left: &mut Vec<u64>) {
        if !self.refuses_nothing(host) {
            return;
        }
        let socket = self.open_socket(host, 1 << 20);
        let counter = format!("left:{socket}");
        let mut bytes = BytesMut::new();
        encode(&["PING"], &mut bytes);
        for _ in 0..LEFT_SCRIPTS {
            encode(&["EVAL", COUNT_ALL, "3", &counter, &format!("{counter}a"), &format!("{counter}b")], &mut bytes);
        }
        self.world.log(|| format!("#{socket} counts {counter} at node-{host}, and leaves"));
        self.send_bytes(socket, &bytes);
        self.close_socket(socket);
        self.serve(socket);
        left.push(socket);
    }

    /// A broken stream may fail a script that is under way, and so may a second delay on a slow link (rule X8, leases).
    /// Nobody reads its error.
    pub(super) fn excuse_unfinished_pipelines(&mut self) {
        if let Some(all) = &mut self.rough_clients {
            all.left.retain(|socket| !self.sockets.contains(*socket));
        }
    }

    fn refuses_nothing(&self, host: usize) -> bool {
        self.fault_model == FaultModel::PlannedOnly
            && self.spec.read_quorum.max(self.spec.write_quorum) == 1
            && self.nodes.process(host).is_some_and(|process| process.port.admits())
            && self.is_calm()
    }

    fn is_calm(&self) -> bool {
        self.faults.are_over() && self.is_healthy() && self.nodes.processes().all(|process| process.pause.is_none())
    }

    /// Reads replies. Returns false if the connection has ended, or if the client wants another one.
    fn receive(&mut self, client: &mut Client, load: &mut SessionLoad) -> bool {
        let now = self.world.now;
        client.received.unsplit(self.read_bytes(client.socket));
        let host = self.sockets.get(client.socket).host;
        while let Some(reply) = take_reply(&mut client.received) {
            self.world.log(|| format!("#{} receives from node-{host}: {:.300}", client.socket, format!("{reply:?}")));
            if let Reply::Push(items) = &reply {
                // The end of the stream follows the last push, which may not fit into the window of the last reply.
                client.is_owed_a_reply &= self.sockets.get(client.socket).kernel.window >= SMALL_WINDOWS.end;
                let read = load.hear(items, client.socket, now, &mut client.unsent);
                client.requests.extend(read.map(Some));
                continue;
            }
            client.last_reply = Some(now);
            client.is_owed_a_reply = false;
            client.replies.push(reply);
            let oldest = client.requests.front().expect("a request for each reply");
            if client.replies.len() < oldest.as_ref().map_or(1, |request| request.commands) {
                continue;
            }
            let replies = std::mem::take(&mut client.replies);
            let Some(request) = client.requests.pop_front().flatten() else { continue };
            // After a failure, a commit may remain partial.
            if !load.complete(&request, &replies, now) && self.fault_model == FaultModel::PlannedOnly {
                let text = format!("{request:?} sees a part of an isolated write: {replies:?}");
                self.world.report(Some(Violation::new(strictly_serializable::NAME, text)));
            }
            client.requests.extend(load.look_for_overtaken(&request, now, &mut client.unsent).map(Some));
        }
        let socket = self.sockets.get(client.socket);
        if socket.is_closed_in_order {
            // The first command of the oldest request may have its reply, and may have written.
            let is_begun = |request: &Request| !client.replies.is_empty() && request.writes_first();
            let unanswered = client.requests.iter().flatten().enumerate();
            unanswered
                .filter(|(at, request)| *at > 0 || !is_begun(request))
                .for_each(|(_, request)| load.refuse(request));
            if client.is_owed_a_reply && self.fault_model == FaultModel::PlannedOnly {
                let text = format!("node-{host} closes #{} and loses {:?}", client.socket, client.requests[0]);
                self.world.report(Some(Violation::new(planned_changes_refuse_nothing::NAME, text)));
            }
        }
        !socket.kernel.is_closed_by_node && (!client.requests.is_empty() || !self.world.rng.random_ratio(1, 300))
    }

    /// Whether the client gives up. What it has sent to a node that has stood still ever since must not be executed
    /// (rule C10, late writes). The outcome of its other requests is unknown.
    fn times_out(&mut self, client: &mut Client, load: &mut SessionLoad) -> bool {
        let now = self.world.now;
        let requests = || client.requests.iter().flatten();
        let oldest = requests().next().map(|request| request.sent);
        if oldest.zip(client.timeout).is_none_or(|(sent, timeout)| now < sent + timeout) {
            return false;
        }
        self.world.log(|| format!("#{} times out", client.socket));
        if client.reads_on {
            client.timeout = None;
            client.is_owed_a_reply = false;
            self.end_input(client.socket);
            return false;
        }
        let pause = self.nodes.process(self.sockets.get(client.socket).host).and_then(|process| process.pause.clone());
        if let Some(pause) = pause.filter(|pause| pause.end - pause.start >= SHORT_PAUSES.start) {
            requests().filter(|request| request.sent > pause.start).for_each(|request| load.refuse(request));
        }
        true
    }

    /// Returns each client's unanswered requests, and the bytes that it has of its next reply.
    fn reading_positions(&self) -> Vec<(usize, usize)> {
        let clients = self.rough_clients.iter().flat_map(|all| all.clients.iter().flatten());
        clients.map(|client| (client.requests.len(), client.received.len())).collect()
    }

    /// Stops these clients, waits for their replies, and checks them.
    pub(super) fn check_rough_clients(&mut self) {
        let Some(all) = &mut self.rough_clients else { return };
        all.is_active = false;
        all.load.stop();
        let is_idle = |all: &RoughClients| all.clients.iter().flatten().all(|client| client.requests.is_empty());
        let deadline = self.world.now + READING_TIMEOUT;
        let are_idle = loop {
            let before = self.reading_positions();
            let are_idle =
                self.run_until(ANSWER_TIMEOUT, |cluster| cluster.rough_clients.as_ref().is_some_and(is_idle));
            if are_idle || self.reading_positions() == before || self.world.now >= deadline {
                break are_idle;
            }
        };
        let Some(mut all) = self.rough_clients.take() else { return };
        self.mend_links(&mut all, u64::MAX);
        let RoughClients { load, clients, left, .. } = all;
        clients.iter().flatten().for_each(|client| self.close_socket(client.socket));
        if !are_idle {
            let open: Vec<_> = clients.iter().flatten().map(|client| (client.socket, &client.requests)).collect();
            self.world.report(Some(Violation::new(one_topology::NAME, format!("no reply to {open:?}"))));
        } else if !self.monitor.has_amnesia {
            let violation = linearizable::check(&load.into_registers(), &mut self.world.statistics);
            self.world.report(violation);
        }
        self.check_left_pipelines(&left);
    }

    fn check_left_pipelines(&mut self, sockets: &[u64]) {
        let Some(host) = self.random_node().filter(|_| !sockets.is_empty()) else { return };
        self.run_until(ANSWER_TIMEOUT, |cluster| !sockets.iter().any(|socket| cluster.sockets.contains(*socket)));
        let counters = sockets.iter().map(|socket| format!("left:{socket}"));
        let read: Vec<Bytes> = ["MGET".to_owned()].into_iter().chain(counters).map(Bytes::from).collect();
        self.call(host, Caller::Scenario, &[&read]);
        self.run_until(ANSWER_TIMEOUT, |cluster| !cluster.answers.is_empty());
        if self.answers != [Reply::Array(vec![Reply::text(&LEFT_SCRIPTS.to_string()); read.len() - 1])] {
            let errors = self.nodes.processes().flat_map(|process| process.port.traffic().errors);
            let errors: Vec<_> = errors.filter(|(_, count)| *count > 0).collect();
            let text = format!("clients that have left lose commands: {:?}; all errors: {errors:?}", self.answers);
            self.world.report(Some(Violation::new(planned_changes_lose_nothing::NAME, text)));
        }
    }
}
