//! `SUBSCRIBE`, `UNSUBSCRIBE` and their relatives for patterns and shard channels (rules P1 to P7, pub/sub).

use std::{collections::BTreeSet, sync::atomic::Ordering};

use bytes::Bytes;
use mizuya_cluster::event::{Interest, InterestKind, InterestTicket};
use mizuya_store::{
    commands::{Args, command_table::Command, pubsub::check_name},
    resp::{Protocol, Reply},
};

use super::Session;
use crate::engine::Batch;

/// Each name gets a reply of its own.
const MAX_NAMES: usize = 1 << 16;
/// A `PUBLISH` counts as one more request in flight for this many steps of pattern matching.
const STEPS_PER_REQUEST: usize = 500;
const KINDS: [InterestKind; 3] = [InterestKind::Channel, InterestKind::Pattern, InterestKind::ShardChannel];

/// One connection's names of each of [`KINDS`].
#[derive(Default)]
pub(super) struct Subscriptions([BTreeSet<Bytes>; KINDS.len()]);

impl Subscriptions {
    pub(super) fn contains(&self, interest: &Interest) -> bool {
        self.0[interest.kind as usize].contains(&interest.name)
    }

    fn is_empty(&self) -> bool {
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
}

fn kind_of(command: &Command) -> InterestKind {
    match command.name {
        "psubscribe" | "punsubscribe" => InterestKind::Pattern,
        "ssubscribe" | "sunsubscribe" => InterestKind::ShardChannel,
        _ => InterestKind::Channel,
    }
}

impl Session {
    pub(super) fn is_subscribed(&self) -> bool {
        self.deferred.pushes.as_ref().is_some_and(|state| !state.subscriptions.is_empty())
    }

    /// Returns the number of requests in flight that a `PUBLISH` counts as. The primary executes a member's forwards in
    /// order, so a long pipeline of costly ones would delay those of other clients (rule P4, limits of pub/sub).
    #[cold]
    pub(super) fn publish_weight(&self, command: &Command, args: &Args<'_>) -> u32 {
        if command.name == "spublish" {
            return 1;
        }
        1 + (self.port.engine.node().events().matching_work(args[1]) / STEPS_PER_REQUEST) as u32
    }

    /// Answers `SUBSCRIBE` within `MULTI`, and the commands that behave differently or are refused for a RESP2
    /// subscriber.
    pub(super) fn answer_for_subscriber(&mut self, command: &Command, args: &Args<'_>) -> bool {
        let reply = match (command.name, args) {
            _ if command.changes_subscriptions() && self.is_in_transaction() => {
                Reply::error("ERR Command not allowed inside a transaction")
            }
            _ if self.protocol == Protocol::Resp3 || !self.is_subscribed() || command.changes_subscriptions() => {
                return false;
            }
            ("ping", [_] | [_, _]) => {
                let text = args.get(1).map(|text| Bytes::copy_from_slice(text)).unwrap_or_default();
                Reply::Array(vec![Reply::text("pong"), Reply::Bulk(text)])
            }
            ("ping" | "quit" | "reset", _) => return false,
            (name, _) => {
                let subcommand = args.get(1).filter(|_| !command.subcommands.is_empty());
                let subcommand = subcommand.map(|sub| format!("|{}", String::from_utf8_lossy(sub).to_lowercase()));
                Reply::error(format!(
                    "ERR Can't execute '{name}{}': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / RESET are allowed in this \
                     context",
                    subcommand.unwrap_or_default()
                ))
            }
        };
        self.answer(reply);
        true
    }

    /// Answers when all members know of the change, so that a later `PUBLISH` through any node follows it (rule E2,
    /// confirmed interests).
    pub(super) fn change_subscriptions(&mut self, batch: &mut Batch, command: &'static Command, args: &Args<'_>) {
        let names = &args[1..];
        if names.len() > MAX_NAMES {
            return self.answer(Reply::error(format!(
                "ERR too many channels: the limit is {MAX_NAMES} per command; split the command"
            )));
        }
        if let Err(error) = names.iter().try_for_each(|name| check_name(name)) {
            return self.answer(error);
        }
        let interests = names.iter().map(|name| Interest::new(kind_of(command), name)).collect();
        let was_subscribed = self.is_subscribed();
        let changed = if command.name.ends_with("unsubscribe") {
            Ok(self.unsubscribe(batch, command, interests))
        } else {
            self.subscribe(batch, command, interests)
        };
        match (was_subscribed, self.is_subscribed()) {
            (false, true) => _ = self.port.pushes.subscribers.fetch_add(1, Ordering::Relaxed),
            (true, false) => _ = self.port.pushes.subscribers.fetch_sub(1, Ordering::Relaxed),
            _ => {}
        }
        self.update_client_list();
        match changed {
            Ok((replies, ticket)) => {
                self.answer_when_confirmed(Reply::NextItems(replies), ticket);
            }
            Err(error) => self.answer(error),
        }
    }

    fn subscribe(
        &mut self,
        batch: &mut Batch,
        command: &'static Command,
        interests: Vec<Interest>,
    ) -> Result<(Vec<Reply>, InterestTicket), Reply> {
        let port = self.port.clone();
        let node = port.engine.node();
        let state = self.push_state();
        let new: BTreeSet<_> = interests.iter().filter(|interest| !state.subscriptions.contains(interest)).collect();
        let new: Vec<_> = new.into_iter().cloned().collect();
        port.pushes.subscribe(&state.mailbox, &new, node.memory().max_bytes())?;
        let ticket = node
            .subscriptions()
            .add_interests(&new, batch.context.clock(), &mut batch.effects)
            .inspect_err(|_| port.pushes.unsubscribe(state.mailbox.connection, &new))?;
        let acknowledge = |Interest { kind, name }| {
            state.subscriptions.0[kind as usize].insert(name.clone());
            state.subscriptions.acknowledge(command, Reply::Bulk(name))
        };
        Ok((interests.into_iter().map(acknowledge).collect(), ticket))
    }

    /// Without `interests`, ends all subscriptions of the command's kind.
    fn unsubscribe(
        &mut self,
        batch: &mut Batch,
        command: &'static Command,
        mut interests: Vec<Interest>,
    ) -> (Vec<Reply>, InterestTicket) {
        let subscriptions = &mut self.push_state().subscriptions;
        if interests.is_empty() {
            interests.extend(subscriptions.of(kind_of(command)));
        }
        let mut replies = Vec::new();
        let mut ended = Vec::new();
        for interest in interests {
            let was_subscribed = subscriptions.0[interest.kind as usize].remove(&interest.name);
            replies.push(subscriptions.acknowledge(command, Reply::Bulk(interest.name.clone())));
            ended.extend(was_subscribed.then_some(interest));
        }
        if replies.is_empty() {
            replies.push(subscriptions.acknowledge(command, Reply::Nil));
        }
        if ended.is_empty() {
            return (replies, InterestTicket::default());
        }
        self.port.pushes.unsubscribe(self.client.id, &ended);
        (
            replies,
            self.port.engine.node().subscriptions().remove_interests(&ended, batch.context.clock(), &mut batch.effects),
        )
    }

    pub(super) fn end_subscriptions(&mut self) {
        if !self.is_subscribed() {
            return;
        }
        let subscriptions = std::mem::take(&mut self.push_state().subscriptions);
        let ended: Vec<_> = KINDS.into_iter().flat_map(|kind| subscriptions.of(kind)).collect();
        self.port.pushes.unsubscribe(self.client.id, &ended);
        self.port.engine.call(|node, clock, _, effects| node.subscriptions().remove_interests(&ended, clock, effects));
        self.port.pushes.subscribers.fetch_sub(1, Ordering::Relaxed);
        self.update_client_list();
    }

    fn update_client_list(&mut self) {
        let counts = self.push_state().subscriptions.0.each_ref().map(|names| names.len() as u32);
        self.client.labels.lock().subscriptions = counts;
    }
}
