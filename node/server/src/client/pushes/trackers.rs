//! Connects the [`Tracking`] of this node with its connections' mailboxes and a timer.

use std::{collections::HashMap, sync::Arc};

use bytes::Bytes;
use mizuya_cluster::{
    protocol::event::InterestTicket,
    tracking::{CHECK_INTERVAL, InvalidatedKey, Invalidation, Invalidations, Listener, Tracking},
};
use mizuya_store::resp::Reply;
use parking_lot::Mutex;
use tokio::time::sleep;
use tokio_util::task::AbortOnDropHandle;

use super::mailbox::{Mailbox, PushKind, Wakeups};
use crate::engine::Engine;

#[derive(Default)]
pub(in crate::client) struct Trackers(Mutex<Registry>);

#[derive(Default)]
struct Registry {
    tracking: Tracking,
    /// By connection.
    mailboxes: HashMap<u64, Arc<Mailbox>>,
    /// Runs while a connection tracks keys.
    checker: Option<AbortOnDropHandle<()>>,
}

impl Trackers {
    pub(in crate::client) fn enable(
        self: &Arc<Self>,
        mailbox: Arc<Mailbox>,
        listener: Listener,
        ticket: InterestTicket,
        engine: &Arc<Engine>,
    ) {
        let mut registry = self.0.lock();
        registry.tracking.enable(mailbox.connection, listener, ticket, engine.node(), engine.clock().now);
        registry.mailboxes.insert(mailbox.connection, mailbox);
        let start_checker = || AbortOnDropHandle::new(tokio::spawn(self.clone().keep_checking(engine.clone())));
        registry.checker.get_or_insert_with(start_checker);
    }

    pub(in crate::client) fn disable(&self, connection: u64) {
        let mut registry = self.0.lock();
        registry.tracking.disable(connection);
        registry.mailboxes.remove(&connection);
        if registry.mailboxes.is_empty() {
            registry.checker = None;
        }
    }

    pub(in crate::client) fn connections(&self) -> usize {
        self.0.lock().mailboxes.len()
    }

    async fn keep_checking(self: Arc<Self>, engine: Arc<Engine>) {
        loop {
            sleep(CHECK_INTERVAL).await;
            self.update(|tracking, out| tracking.check(engine.node(), engine.clock().now, out));
        }
    }

    /// Calls the tracking table, and pushes the invalidations that result.
    pub(in crate::client) fn update(&self, call: impl FnOnce(&mut Tracking, &mut Invalidations)) {
        self.update_without_waking(&mut Wakeups::default(), call);
    }

    pub(in crate::client) fn update_without_waking(
        &self,
        wakeups: &mut Wakeups,
        call: impl FnOnce(&mut Tracking, &mut Invalidations),
    ) {
        let mut invalidations = Invalidations::default();
        let mut registry = self.0.lock();
        call(&mut registry.tracking, &mut invalidations);
        let with_mailbox =
            |(connection, invalidation)| Some((registry.mailboxes.get(&connection)?.clone(), invalidation));
        let pushes: Vec<_> = invalidations.0.into_iter().filter_map(with_mailbox).collect();
        drop(registry);
        for (mailbox, invalidation) in pushes {
            push(&mailbox, invalidation, wakeups);
        }
    }

    /// Returns the invalidation that a connection must get before the reply to its own write of `keys`, if any. A key
    /// of `None` stands for all keys.
    pub(in crate::client) fn own_write<'a>(
        &self,
        connection: u64,
        keys: impl Iterator<Item = Option<&'a [u8]>>,
        engine: &Engine,
    ) -> Option<Reply> {
        let mut invalidations = Invalidations::default();
        keys.for_each(|key| self.0.lock().tracking.write(connection, key, engine.node(), &mut invalidations));
        Some(invalidate(match invalidations.0.remove(&connection)? {
            Invalidation::Everything => Reply::Nil,
            Invalidation::Keys { keys, .. } => names(&keys),
        }))
    }
}

fn push(mailbox: &Arc<Mailbox>, invalidation: Invalidation, wakeups: &mut Wakeups) {
    let Invalidation::Keys { keys, .. } = invalidation else {
        return mailbox.push(invalidate(Reply::Nil), PushKind::Invalidation { broadcast_in: None }, wakeups);
    };
    for keys in keys.chunk_by(|one, next| one.broadcast_in == next.broadcast_in) {
        mailbox.push(invalidate(names(keys)), PushKind::Invalidation { broadcast_in: keys[0].broadcast_in }, wakeups);
    }
}

/// Copies the key names, which would otherwise keep their whole peer frame in memory.
fn names(keys: &[InvalidatedKey]) -> Reply {
    Reply::Array(keys.iter().map(|invalidated| Reply::Bulk(Bytes::copy_from_slice(&invalidated.key))).collect())
}

/// Builds an `invalidate` push. `keys` is an array of names, or `Reply::Nil` to invalidate everything.
pub(in crate::client) fn invalidate(keys: Reply) -> Reply {
    Reply::Push(vec![Reply::Bulk(Bytes::from_static(b"invalidate")), keys])
}
