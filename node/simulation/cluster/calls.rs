//! Well-behaved clients: they send whole requests, read at once, and never time out. Most use pooled connections.
//!
//! A transaction is written as one request: `MULTI SET a 1 ; INCR b`.

use std::collections::{BTreeMap, VecDeque};

use bytes::{Bytes, BytesMut};
use mizuya_cluster::protocol::origin::RequestId;
use mizuya_store::{
    commands::{borrow_args, command_table, only_partition},
    partition::Partition,
    resp::{Protocol, Reply},
};

use super::Cluster;
use crate::{
    workload::{
        resp::{encode, take_reply},
        turned_away,
    },
    world::{HOSTS, Send},
};

/// Who gets a reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Caller {
    /// The request of [`Clients`](crate::workload::Clients) with this number.
    Workload(u64),
    /// The `PUBLISH` of this step.
    Publisher(u64),
    /// The reply goes to [`Cluster::answers`].
    Scenario,
    /// `HELLO`, `MULTI`, or a command that is queued.
    Nobody,
}

/// When a node has produced its replies.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Served {
    /// As it read the requests, and from its own copies.
    AtOnce,
    Later,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Usage {
    Pooled,
    /// The connection of a client that pipelines.
    Pipeline,
    /// The subscriber at this index.
    Subscriber(usize),
}

#[derive(Default)]
pub(crate) struct Calls {
    /// By socket.
    ends: BTreeMap<u64, ClientEnd>,
    /// The pooled sockets without a request, by host. The last was used last.
    idle: [Vec<u64>; HOSTS],
    /// The socket of each pipeline of the workload.
    pipelines: BTreeMap<u64, u64>,
}

struct ClientEnd {
    usage: Usage,
    received: BytesMut,
    /// Who waits for each reply, oldest first, and the partition of a command that has only one.
    awaited: VecDeque<(Caller, Option<Partition>)>,
}

impl Cluster {
    pub(super) fn connect_caller(&mut self, host: usize, usage: Usage, protocol: Protocol) -> u64 {
        let socket = self.open_socket(host, usize::MAX);
        self.calls.ends.insert(socket, ClientEnd { usage, received: BytesMut::new(), awaited: VecDeque::new() });
        if protocol == Protocol::Resp3 {
            self.write_request(socket, Caller::Nobody, &["HELLO", "3"].map(Bytes::from));
        }
        socket
    }

    /// Sends requests in one write on a pooled connection, and lets the node read them.
    pub(crate) fn call(&mut self, host: usize, caller: Caller, requests: &[&[Bytes]]) {
        self.calls.idle[host].retain(|socket| self.sockets.get(*socket).is_usable());
        let socket = self.calls.idle[host].pop().unwrap_or_else(|| {
            let is_old = caller != Caller::Scenario && self.calls.ends.len().is_multiple_of(2);
            self.connect_caller(host, Usage::Pooled, if is_old { Protocol::Resp2 } else { Protocol::Resp3 })
        });
        for args in requests {
            self.write_request(socket, caller, args);
        }
        self.serve(socket);
    }

    /// Sends a request of the workload.
    pub(super) fn send_request(&mut self, Send { request, via, pipeline, args }: Send) {
        let (host, generation) = via;
        let caller = Caller::Workload(request);
        if self.nodes.generation_of(host).is_none_or(|running| running.0 != generation) {
            return self.answer(caller, &turned_away());
        }
        let Some(pipeline) = pipeline else { return self.call(host, caller, &[&args]) };
        if !self.calls.pipelines.contains_key(&pipeline) {
            let protocol = if pipeline.is_multiple_of(2) { Protocol::Resp2 } else { Protocol::Resp3 };
            let socket = self.connect_caller(host, Usage::Pipeline, protocol);
            self.calls.pipelines.insert(pipeline, socket);
        }
        let socket = self.calls.pipelines[&pipeline];
        if self.calls.ends.contains_key(&socket) {
            self.write_request(socket, caller, &args);
        } else {
            self.clients.end_pipeline(pipeline);
            self.answer(caller, &turned_away());
        }
    }

    fn write_request(&mut self, socket: u64, caller: Caller, args: &[Bytes]) {
        let awaited = &mut self.calls.ends.get_mut(&socket).expect("an open connection").awaited;
        let mut bytes = BytesMut::new();
        if args[0] == "MULTI" {
            for command in [&args[..1]].into_iter().chain(args[1..].split(|word| word == ";")) {
                encode(command, &mut bytes);
                awaited.push_back((Caller::Nobody, None));
            }
            encode(&["EXEC"], &mut bytes);
            awaited.push_back((caller, None));
        } else {
            encode(args, &mut bytes);
            let args = &borrow_args(args);
            let command = command_table::lookup(args).ok().filter(|command| !command.is_script());
            awaited.push_back((caller, command.and_then(|it| only_partition(it, args, self.spec.partitions))));
        }
        self.send_bytes(socket, &bytes);
    }

    /// Reads what the node has written to a socket, if that is of such a client.
    pub(super) fn read_replies(&mut self, socket: u64, served: Served) {
        let Some(mut end) = self.calls.ends.remove(&socket) else { return };
        end.received.unsplit(self.read_bytes(socket));
        let host = self.sockets.get(socket).host;
        let was_busy = !end.awaited.is_empty();
        while let Some(reply) = take_reply(&mut end.received) {
            match (end.awaited.pop_front(), end.usage) {
                (Some((caller, partition)), _) => {
                    if let Some(partition) = partition.filter(|_| served == Served::AtOnce && !reply.is_error()) {
                        self.check_answer_at_once(host, caller, partition);
                    }
                    self.answer(caller, &reply);
                }
                (None, Usage::Subscriber(index)) => self.deliver_to_subscriber(index, &reply),
                (None, _) => panic!("{reply:?} answers no request"),
            }
        }
        if self.sockets.get(socket).kernel.is_closed_by_node {
            return self.end_calls(socket, &end);
        }
        if was_busy && end.awaited.is_empty() && end.usage == Usage::Pooled {
            self.calls.idle[host].push(socket);
        }
        self.calls.ends.insert(socket, end);
    }

    /// Closes a socket that the node has closed, and fails its requests.
    fn end_calls(&mut self, socket: u64, end: &ClientEnd) {
        let host = self.sockets.get(socket).host;
        let is_in_order = self.sockets.get(socket).is_closed_in_order;
        let error = if is_in_order { turned_away() } else { Reply::outcome_unknown("connection closed") };
        self.close_socket(socket);
        self.calls.idle[host].retain(|idle| *idle != socket);
        let has_crashed = self.nodes.process(host).is_none();
        for (caller, _) in end.awaited.iter().filter(|(caller, _)| *caller != Caller::Scenario || !has_crashed) {
            self.answer(*caller, &error);
        }
        if let (Usage::Subscriber(index), Some(pubsub), false) = (end.usage, &mut self.pubsub, has_crashed) {
            pubsub.subscribers[index].is_closed = true;
            self.world.log(|| format!("node-{host} closes its subscriber"));
        }
    }

    fn answer(&mut self, caller: Caller, reply: &Reply) {
        match caller {
            Caller::Workload(request) => self.answer_client(request, reply),
            Caller::Publisher(step) => self.answer_publisher(step, reply),
            Caller::Scenario => self.answers.push(reply.clone()),
            Caller::Nobody => {}
        }
    }

    /// Returns the caller of a request on a pooled connection, if the request has one partition.
    pub(super) fn caller_of(&self, id: RequestId) -> Option<Caller> {
        let end = self.calls.ends.get(&id.connection).filter(|end| end.usage == Usage::Pooled)?;
        end.awaited.back().and_then(|(caller, partition)| partition.map(|_| *caller))
    }
}
