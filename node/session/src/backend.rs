//! The node that executes the commands, and the host that connects it to the outside world.

use std::{
    sync::Arc,
    task::{Wake, Waker},
    time::Duration,
};

use bytes::Bytes;
use mizuya_cluster::{
    BatchContext, Node, RoutedCommand,
    config::Identity,
    effects::{Effects, LongReply},
    protocol::origin::RequestId,
    replica::given_up,
};
use mizuya_settings::{Mode, Settings, Timing};
use mizuya_store::{
    clock::{Clock, Millis},
    commands::{
        Access,
        command_table::{Command, CommandId},
    },
    mutant,
    resp::{Obstacle, Reply},
};
use smallvec::SmallVec;

/// The process in which a node runs.
///
/// Time is not an argument of each call, because most calls don't need it and a command is timed in the middle of one.
/// Effects are not a result, because a connection also causes some when it is dropped.
pub trait Host: Send + Sync {
    /// Returns the time since boot and the wall time.
    fn clock(&self) -> Clock;

    /// Returns the time since any fixed moment, to at least a microsecond.
    fn stopwatch(&self) -> Duration;

    fn random(&self) -> u64;

    /// Returns the `process_id` of `INFO`.
    fn process_id(&self) -> u32;

    /// Carries out the effects of a call of `node`. Their replies reach a connection later, through
    /// [`Connection::receive_replies`](crate::Connection::receive_replies).
    fn apply(&self, node: &Node, effects: Effects);

    /// Sends a connection [`LateReply::Wake`] or [`LateReply::Close`], unless it has closed.
    fn signal(&self, connection: u64, signal: LateReply);
}

/// A message to a connection about a request that was not answered immediately.
#[derive(Debug)]
pub enum LateReply {
    /// The complete reply.
    Whole(Reply),
    /// An event of a reply that another member buffers: its announcement, a piece of it, or its loss.
    Long(LongReply),
    /// Not a reply: the connection must end, because it pins memory and the process is near its limit.
    Close,
    /// Not a reply: the connection has to poll again, for example because pushes wait for it.
    Wake,
}

/// Replies for one connection that became ready together.
pub type LateReplies = SmallVec<(RequestId, LateReply), 1>;

/// A node with its host.
pub struct Backend {
    node: Node,
    settings: Settings,
    host: Arc<dyn Host>,
    started: Millis,
}

/// Commands that arrived together. The clock and the topology are read once for all of them, and their effects are
/// applied once, by [`Backend::finish`].
pub(crate) struct Batch {
    /// The topology and the clock reading that the commands share.
    pub(crate) context: BatchContext,
    pub(crate) effects: Effects,
    /// Whether read-through is configured (`spec.postgres.loads`), so that a miss may have to be loaded from the
    /// database.
    pub(crate) has_loads: bool,
    /// Whether the HTTP cache owns keys, which clients must not write.
    pub(crate) has_origins: bool,
    /// Set if the writes that have not begun are refused.
    pub(crate) lateness: Option<Lateness>,
    /// The commands' buffer, if it is so long that a request or an entry should keep it instead of a copy.
    pub(crate) long_input: Option<Bytes>,
}

/// Why a command that has waited is not executed (rule C10, late writes).
#[derive(Clone, Copy)]
pub(crate) enum Lateness {
    ClientHasClosed,
    NodeWasDown,
    NoLease,
}

impl Lateness {
    /// A late read harms no data. But a slow one wastes time if its client has given it up.
    pub(crate) fn refuses(self, command: &Command) -> bool {
        let is_slow = (command.may_be_slow() || command.id == CommandId::Keys) && !mutant!("late_slow_read_starts");
        command.access == Access::Write || is_slow && matches!(self, Self::ClientHasClosed)
    }

    pub(crate) fn error(self) -> Reply {
        let (obstacle, reason) = match self {
            Self::ClientHasClosed => return given_up(),
            Self::NodeWasDown => {
                (Obstacle::Unavailable, "the node was declared down while the command waited; try again")
            }
            Self::NoLease => {
                (Obstacle::ClusterQuorum, "the command was delayed, and the node may have been declared down")
            }
        };
        Reply::not_executed(obstacle, reason)
    }
}

impl Backend {
    pub fn new(node: Node, settings: Settings, host: Arc<dyn Host>) -> Self {
        Self { node, settings, started: host.clock().now, host }
    }

    /// Returns the protocol's node, for calls without effects, such as reading the topology. Other calls go through
    /// `call`.
    #[inline]
    pub fn node(&self) -> &Node {
        &self.node
    }

    /// Returns the settings that the node was started with. Reloads, `CONFIG` and the admin service don't change them.
    pub fn settings(&self) -> &Settings {
        &self.settings
    }

    /// Name, ports and generation of this member.
    pub fn identity(&self) -> &Identity {
        &self.node.config().identity
    }

    /// How many partitions the cluster has.
    #[inline]
    pub fn partitions(&self) -> u16 {
        self.node.config().partitions
    }

    /// Intervals and timeouts of the settings' `environment`.
    pub fn timing(&self) -> Timing {
        self.node.config().timing
    }

    /// Time since boot when the node was started.
    pub fn started(&self) -> Millis {
        self.started
    }

    /// Time since boot and wall time.
    #[inline]
    pub fn clock(&self) -> Clock {
        self.host.clock()
    }

    pub(crate) fn host(&self) -> &dyn Host {
        &*self.host
    }

    /// Makes a connection poll again.
    pub(crate) fn wake(&self, connection: u64) {
        self.host.signal(connection, LateReply::Wake);
    }

    /// Returns a waker that calls [`Backend::wake`].
    pub(crate) fn waker(&self, connection: u64) -> Waker {
        Arc::new(ConnectionWaker { host: self.host.clone(), connection }).into()
    }

    /// Begins a batch of commands.
    #[allow(clippy::inline_always)] // otherwise each read copies the batch
    #[inline(always)]
    pub(crate) fn batch(&self) -> Batch {
        let rules = self.node.protection().rules();
        Batch {
            context: self.node.requests().begin_batch(self.clock(), self.host.random()),
            effects: Effects::default(),
            has_loads: !rules.loads().is_empty(),
            has_origins: rules.has_origins(),
            lateness: None,
            long_input: None,
        }
    }

    /// Executes or forwards a command of a batch. Returns `None` if the host delivers the reply later.
    #[inline]
    pub(crate) fn submit_in_batch(
        &self,
        batch: &mut Batch,
        request_id: RequestId,
        command: RoutedCommand<'_>,
    ) -> Option<Reply> {
        if self.settings.mode == Mode::Disabled {
            return Some(self.execute_on_empty_store(batch, command));
        }
        self.node.requests().submit_in_batch(&mut batch.context, request_id, command, &mut batch.effects)
    }

    /// Submits a single command in its own batch. Returns `None` if the host delivers the reply later.
    pub fn submit(&self, request_id: RequestId, command: RoutedCommand<'_>) -> Option<Reply> {
        let mut batch = self.batch();
        let reply = self.submit_in_batch(&mut batch, request_id, command);
        self.finish(batch);
        reply
    }

    /// Sends the forwards of a batch, and applies its effects.
    #[allow(clippy::inline_always)] // otherwise each read copies the batch
    #[inline(always)]
    pub(crate) fn finish(&self, mut batch: Batch) {
        self.node.requests().send_forwards(&mut batch.context, &mut batch.effects);
        self.apply(batch.effects);
    }

    /// Requests the next `bytes` of a reply that another member buffers. 0 discards the rest of the reply.
    pub fn fetch_reply(&self, id: u64, bytes: u64) {
        self.call(|node, _, _, effects| node.requests().fetch_reply(id, bytes, effects));
    }

    /// Lets other members discard the replies with these ids.
    #[inline]
    pub(crate) fn discard_replies(&self, ids: Vec<u64>) {
        for id in ids {
            self.fetch_reply(id, 0);
        }
    }

    /// Answers a request that a [`Job`](crate::Job) has executed.
    pub fn answer(&self, request_id: RequestId, reply: Reply) {
        self.apply(Effects { replies: vec![(request_id, reply)], ..Effects::default() });
    }

    /// Mode `disabled`: every command works as on an empty cache, and nothing is kept.
    fn execute_on_empty_store(&self, batch: &Batch, RoutedCommand { args, options, .. }: RoutedCommand<'_>) -> Reply {
        let rules = self.node.protection().shared_rules();
        let mut scratch = self.node.task_resources().scratch(batch.context.clock(), 0, options.database, rules);
        let reply = scratch.answer_command(args);
        self.node.task_resources().count_misses_without_store(scratch.misses);
        reply
    }

    /// Calls the node with the clock and a random number, and applies the effects.
    pub fn call<T>(&self, call: impl FnOnce(&Node, Clock, u64, &mut Effects) -> T) -> T {
        let mut effects = Effects::default();
        let result = call(&self.node, self.clock(), self.host.random(), &mut effects);
        self.apply(effects);
        result
    }

    /// Returns `Ok` if clients should use this node, or else the reason why not (rule O10, readiness).
    pub fn ready(&self) -> Result<(), String> {
        if self.settings.mode == Mode::Disabled { Ok(()) } else { self.node.reports().ready(self.clock()) }
    }

    /// The mode as the settings file spells it.
    pub fn mode(&self) -> &'static str {
        match self.settings.mode {
            Mode::Single => "single",
            Mode::Ha => "ha",
            Mode::Disabled => "disabled",
        }
    }

    /// Lets the host carry out the effects of a call of the node.
    #[inline]
    pub fn apply(&self, effects: Effects) {
        self.host.apply(&self.node, effects);
    }
}

struct ConnectionWaker {
    host: Arc<dyn Host>,
    connection: u64,
}

impl Wake for ConnectionWaker {
    fn wake(self: Arc<Self>) {
        self.host.signal(self.connection, LateReply::Wake);
    }
}
