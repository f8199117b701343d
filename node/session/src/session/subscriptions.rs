//! `SUBSCRIBE`, `UNSUBSCRIBE` and their relatives for patterns and shard channels (rules P1 to P7, pub/sub).

use std::{
    collections::BTreeSet,
    sync::{Arc, atomic::Ordering},
};

use bytes::Bytes;
use mizuya_cluster::protocol::event::{Interest, InterestKind, InterestTicket};
use mizuya_store::{
    commands::{
        Args,
        command_table::{Command, CommandId},
        redis::pubsub::check_name,
    },
    resp::{Protocol, Reply},
};

use super::{confirmation::InterestReply, transactions::TransactionState};
use crate::{
    backend::{Backend, Batch},
    port::Port,
    pushes::Mailbox,
};

/// Limit on channels or patterns per command, because each gets its own reply.
const MAX_NAMES: usize = 1 << 16;
/// A `PUBLISH` counts as one more request in flight for this many steps of pattern matching.
const STEPS_PER_REQUEST: usize = 500;
const KINDS: [InterestKind; 3] = [InterestKind::Channel, InterestKind::Pattern, InterestKind::ShardChannel];

/// One connection's subscribed names: a set for each of [`KINDS`].
#[derive(Default)]
pub(super) struct Subscriptions([BTreeSet<Bytes>; KINDS.len()]);

impl Subscriptions {
    pub(super) fn contains(&self, interest: &Interest) -> bool {
        self.0[interest.kind as usize].contains(&interest.name)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.iter().all(BTreeSet::is_empty)
    }

    fn of(&self, kind: InterestKind) -> impl Iterator<Item = Interest> {
        self.0[kind as usize].iter().map(move |name| Interest { kind, name: name.clone() })
    }

    /// The reply for one name. As in Redis, shard channels are counted apart from the others.
    fn acknowledge(&self, command: &'static Command, name: Reply) -> Reply {
        let [channels, patterns, shard_channels] = self.0.each_ref().map(BTreeSet::len);
        let count = if kind_of(command) == InterestKind::ShardChannel { shard_channels } else { channels + patterns };
        Reply::Push(vec![Reply::Bulk(Bytes::from_static(command.name.as_bytes())), name, Reply::Integer(count as i64)])
    }

    /// Returns the number of names of each kind, for `CLIENT LIST`.
    pub(super) fn counts(&self) -> [u32; KINDS.len()] {
        self.0.each_ref().map(|names| names.len() as u32)
    }

    /// Subscribes or unsubscribes. The reply waits until all members know of the change, so that a later `PUBLISH`
    /// through any node follows it (rule E2, confirmed interests).
    pub(super) fn change(
        &mut self,
        port: &Port,
        mailbox: &Arc<Mailbox>,
        batch: &mut Batch,
        command: &'static Command,
        interests: Vec<Interest>,
    ) -> InterestReply {
        let was_subscribed = !self.is_empty();
        let changed = if command.ends_subscriptions() {
            Ok(self.unsubscribe(port, mailbox.connection, batch, command, interests))
        } else {
            self.subscribe(port, mailbox, batch, command, interests)
        };
        match (was_subscribed, !self.is_empty()) {
            (false, true) => _ = port.pushes.subscribers.fetch_add(1, Ordering::Relaxed),
            (true, false) => _ = port.pushes.subscribers.fetch_sub(1, Ordering::Relaxed),
            _ => {}
        }
        changed.map(|(replies, ticket)| (Reply::NextItems(replies), Some(ticket)))
    }

    fn subscribe(
        &mut self,
        port: &Port,
        mailbox: &Arc<Mailbox>,
        batch: &mut Batch,
        command: &'static Command,
        interests: Vec<Interest>,
    ) -> Result<(Vec<Reply>, InterestTicket), Reply> {
        let node = port.backend.node();
        let new: BTreeSet<_> = interests.iter().filter(|interest| !self.contains(interest)).collect();
        let new: Vec<_> = new.into_iter().cloned().collect();
        port.pushes.subscribe(mailbox, &new, node.memory().max_bytes())?;
        let ticket = node
            .subscriptions()
            .add_interests(&new, batch.context.clock(), &mut batch.effects)
            .inspect_err(|_| port.pushes.unsubscribe(mailbox.connection, &new))?;
        let acknowledge = |Interest { kind, name }| {
            self.0[kind as usize].insert(name.clone());
            self.acknowledge(command, Reply::Bulk(name))
        };
        Ok((interests.into_iter().map(acknowledge).collect(), ticket))
    }

    /// Without `interests`, ends all subscriptions of the command's kind.
    fn unsubscribe(
        &mut self,
        port: &Port,
        connection: u64,
        batch: &mut Batch,
        command: &'static Command,
        mut interests: Vec<Interest>,
    ) -> (Vec<Reply>, InterestTicket) {
        if interests.is_empty() {
            interests.extend(self.of(kind_of(command)));
        }
        let mut replies = Vec::new();
        let mut ended = Vec::new();
        for interest in interests {
            let was_subscribed = self.0[interest.kind as usize].remove(&interest.name);
            replies.push(self.acknowledge(command, Reply::Bulk(interest.name.clone())));
            ended.extend(was_subscribed.then_some(interest));
        }
        if replies.is_empty() {
            replies.push(self.acknowledge(command, Reply::Nil));
        }
        if ended.is_empty() {
            return (replies, InterestTicket::default());
        }
        port.pushes.unsubscribe(connection, &ended);
        let subscriptions = port.backend.node().subscriptions();
        (replies, subscriptions.remove_interests(&ended, batch.context.clock(), &mut batch.effects))
    }

    /// Ends all subscriptions without a reply. There must be at least one.
    pub(super) fn end(&mut self, port: &Port, connection: u64) {
        let subscriptions = std::mem::take(self);
        let ended: Vec<_> = KINDS.into_iter().flat_map(|kind| subscriptions.of(kind)).collect();
        port.pushes.unsubscribe(connection, &ended);
        port.backend.call(|node, clock, _, effects| node.subscriptions().remove_interests(&ended, clock, effects));
        port.pushes.subscribers.fetch_sub(1, Ordering::Relaxed);
    }
}

fn kind_of(command: &Command) -> InterestKind {
    match command.id {
        CommandId::Psubscribe | CommandId::Punsubscribe => InterestKind::Pattern,
        CommandId::Ssubscribe | CommandId::Sunsubscribe => InterestKind::ShardChannel,
        _ => InterestKind::Channel,
    }
}

/// Validates the names in a command that changes subscriptions.
pub(super) fn parse_interests(command: &Command, args: &Args<'_>) -> Result<Vec<Interest>, Reply> {
    let names = &args[1..];
    if names.len() > MAX_NAMES {
        return Err(Reply::error(format!(
            "ERR too many channels: the limit is {MAX_NAMES} per command; split the command"
        )));
    }
    names.iter().try_for_each(|name| check_name(name))?;
    Ok(names.iter().map(|name| Interest::new(kind_of(command), name)).collect())
}

/// Returns the number of requests in flight that a `PUBLISH` counts as. The primary executes a member's forwards in
/// order, so a long pipeline of costly ones would delay those of other clients (rule P4, limits of pub/sub).
#[cold]
pub(super) fn publish_weight(backend: &Backend, command: &Command, args: &Args<'_>) -> u32 {
    if command.id == CommandId::Spublish {
        return 1;
    }
    1 + (backend.node().events().matching_work(args[1]) / STEPS_PER_REQUEST) as u32
}

/// Returns the reply to `SUBSCRIBE` within `MULTI`, and to the commands that behave differently or are refused for a
/// RESP2 subscriber. Returns `None` for a command that runs as usual.
pub(super) fn reply_for_subscriber(
    is_subscribed: bool,
    protocol: Protocol,
    transaction: &TransactionState,
    command: &Command,
    args: &Args<'_>,
) -> Option<Reply> {
    let reply = match (command.id, args) {
        _ if command.changes_subscriptions() && transaction.is_open() => {
            Reply::error("ERR Command not allowed inside a transaction")
        }
        _ if protocol == Protocol::Resp3 || !is_subscribed || command.changes_subscriptions() => {
            return None;
        }
        (CommandId::Ping, [_] | [_, _]) => {
            let text = args.get(1).map_or_default(|text| Bytes::copy_from_slice(text));
            Reply::Array(vec![Reply::text("pong"), Reply::Bulk(text)])
        }
        (CommandId::Ping | CommandId::Quit | CommandId::Reset, _) => return None,
        _ => {
            let name = command.name;
            let subcommand = args.get(1).filter(|_| !command.subcommands.is_empty());
            let subcommand = subcommand.map(|sub| format!("|{}", String::from_utf8_lossy(sub).to_lowercase()));
            Reply::error(format!(
                "ERR Can't execute '{name}{}': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / RESET are \
                 allowed in this context",
                subcommand.unwrap_or_default()
            ))
        }
    };
    Some(reply)
}
