//! `CLIENT NO-TOUCH`: connections whose reads don't count as accesses, so that a tool which reads all keys doesn't
//! distort the eviction order.

use std::{
    collections::BTreeSet,
    sync::atomic::{AtomicBool, Ordering},
};

use parking_lot::Mutex;

use crate::protocol::origin::Origin;

#[derive(Default)]
pub(crate) struct NoTouch {
    connections: Mutex<BTreeSet<u64>>,
    /// Whether any connection has set `NO-TOUCH`. Readable without the lock.
    is_used: AtomicBool,
}

impl NoTouch {
    pub(crate) fn set(&self, connection: u64, is_on: bool) {
        let mut connections = self.connections.lock();
        _ = if is_on { connections.insert(connection) } else { connections.remove(&connection) };
        self.is_used.store(!connections.is_empty(), Ordering::Relaxed);
    }

    #[inline]
    pub(super) fn has(&self, connection: u64) -> bool {
        self.is_used.load(Ordering::Relaxed) && self.connections.lock().contains(&connection)
    }

    #[inline]
    pub(super) fn applies_to(&self, origin: &Origin) -> bool {
        match origin {
            Origin::Client(id) => self.has(id.connection),
            Origin::Node(_) => false,
            Origin::Peer { no_touch, .. } => *no_touch,
        }
    }
}
