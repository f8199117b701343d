//! Connects the [`Tracking`] of this node with its connections' mailboxes.

use std::{collections::HashMap, sync::Arc};

use bytes::Bytes;
use mizuya_cluster::{
    protocol::event::InterestTicket,
    tracking::{InvalidatedKey, Invalidation, Invalidations, Listener, Tracking},
};
use mizuya_store::resp::Reply;
use parking_lot::Mutex;

use super::mailbox::{Mailbox, PushKind, Wakeups};
use crate::backend::Backend;

#[derive(Default)]
pub(crate) struct Trackers(Mutex<Registry>);

#[derive(Default)]
struct Registry {
    tracking: Tracking,
    /// By connection.
    mailboxes: HashMap<u64, Arc<Mailbox>>,
}

impl Trackers {
    pub(crate) fn enable(&self, mailbox: Arc<Mailbox>, listener: Listener, ticket: InterestTicket, backend: &Backend) {
        let mut registry = self.0.lock();
        registry.tracking.enable(mailbox.connection, listener, ticket, backend.node(), backend.clock().now);
        registry.mailboxes.insert(mailbox.connection, mailbox);
    }

    pub(crate) fn disable(&self, connection: u64) {
        let mut registry = self.0.lock();
        registry.tracking.disable(connection);
        registry.mailboxes.remove(&connection);
    }

    pub(crate) fn connections(&self) -> usize {
        self.0.lock().mailboxes.len()
    }

    /// Calls the tracking table, and pushes the invalidations that result.
    pub(crate) fn update(&self, call: impl FnOnce(&mut Tracking, &mut Invalidations)) {
        self.update_without_waking(&mut Wakeups::default(), call);
    }

    pub(crate) fn update_without_waking(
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
    pub(crate) fn own_write<'a>(
        &self,
        connection: u64,
        keys: impl Iterator<Item = Option<&'a [u8]>>,
        backend: &Backend,
    ) -> Option<Reply> {
        let mut invalidations = Invalidations::default();
        keys.for_each(|key| self.0.lock().tracking.write(connection, key, backend.node(), &mut invalidations));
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
pub(crate) fn invalidate(keys: Reply) -> Reply {
    Reply::Push(vec![Reply::Bulk(Bytes::from_static(b"invalidate")), keys])
}
