//! The pushes that wait for one connection (rule E8, limits of pushes).

use std::{
    collections::VecDeque,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU64, Ordering},
    },
};

use bytes::{Bytes, BytesMut};
use mizuya_cluster::protocol::event::Interest;
use mizuya_store::{
    commands::Database,
    resp::{Protocol, Reply},
};
use parking_lot::Mutex;

use crate::{backend::Backend, memory::ClientMemory};

/// Accounted bytes of a push in addition to its encoding. The next constant is for its slot in one mailbox.
const PUSH_OVERHEAD: usize = 256;
const SLOT_BYTES: usize = 16;
/// A larger push is not encoded in advance: connections share its long values instead of copying them.
const MAX_ENCODED_BYTES: usize = 16 << 10;

/// Decides what the session checks before it writes a push.
#[derive(Clone, Copy)]
pub(crate) enum PushKind {
    Message,
    /// With `BCAST`, the user must be allowed to read the keys in this database.
    Invalidation {
        broadcast_in: Option<Database>,
    },
    /// An error is the last line.
    MonitorLine,
}

/// A push that many mailboxes may share. Its memory is charged once.
pub(crate) struct Push {
    /// [`Reply::NextItems`] for several messages of one subscription.
    pub(crate) reply: Reply,
    pub(crate) kind: PushKind,
    /// The subscription that a message is for.
    pub(crate) interest: Option<Interest>,
    /// The key of a keyspace event.
    pub(crate) key: Option<(Database, Bytes)>,
    /// The encoding for RESP2 and for RESP3, each computed by the first connection that needs it.
    encoded: [OnceLock<BytesMut>; 2],
    bytes: usize,
    memory: Arc<ClientMemory>,
}

impl Push {
    pub(crate) fn new(reply: Reply, memory: &Arc<ClientMemory>) -> Self {
        let count = if let Reply::NextItems(messages) = &reply { messages.len() } else { 1 };
        let bytes = reply.size_hint() + count * PUSH_OVERHEAD;
        memory.replies.add(bytes);
        let encoded = Default::default();
        Self { reply, kind: PushKind::Message, interest: None, key: None, encoded, bytes, memory: memory.clone() }
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the bytes for the socket, unless the push is large.
    pub(crate) fn encoded(&self, protocol: Protocol) -> Option<&[u8]> {
        let cell = &self.encoded[usize::from(protocol == Protocol::Resp3)];
        if let Some(encoded) = cell.get() {
            return Some(encoded);
        }
        let size = self.reply.size_hint();
        let encode = || {
            let mut encoded = BytesMut::with_capacity(size);
            self.reply.encode(protocol, &mut encoded);
            self.memory.replies.add(encoded.len());
            encoded
        };
        (size <= MAX_ENCODED_BYTES).then(|| &cell.get_or_init(encode)[..])
    }
}

impl Drop for Push {
    fn drop(&mut self) {
        let encoded: usize = self.encoded.iter().filter_map(OnceLock::get).map(BytesMut::len).sum();
        self.memory.replies.subtract(self.bytes + encoded);
    }
}

pub(crate) struct Mailbox {
    pub(crate) connection: u64,
    queue: Mutex<PushQueue>,
    backend: Arc<Backend>,
    memory: Arc<ClientMemory>,
    /// The node-wide count of connections that were closed as too slow.
    closed_slow: Arc<AtomicU64>,
}

#[derive(Default)]
struct PushQueue {
    pushes: VecDeque<Arc<Push>>,
    bytes: usize,
    is_closed: bool,
}

impl Mailbox {
    pub(crate) fn new(
        connection: u64,
        backend: Arc<Backend>,
        memory: Arc<ClientMemory>,
        closed_slow: Arc<AtomicU64>,
    ) -> Self {
        Self { connection, queue: Mutex::default(), backend, memory, closed_slow }
    }

    /// Queues a push that only this connection gets; see [`Mailbox::push_shared`].
    pub(crate) fn push(self: &Arc<Self>, reply: Reply, kind: PushKind, wakeups: &mut Wakeups) {
        let mut push = Push::new(reply, &self.memory);
        push.kind = kind;
        wakeups.unshared_bytes += push.bytes;
        self.push_shared(&Arc::new(push), wakeups);
    }

    /// Queues a push without waiting. If the client is too far behind, closes its connection instead.
    pub(crate) fn push_shared(self: &Arc<Self>, push: &Arc<Push>, wakeups: &mut Wakeups) {
        let mut queue = self.queue.lock();
        if queue.is_closed {
            return;
        }
        if queue.bytes > self.memory.push_limit() {
            drop(queue);
            return self.close_as_slow();
        }
        self.memory.replies.add(SLOT_BYTES);
        queue.bytes += push.bytes;
        queue.pushes.push_back(push.clone());
        if queue.pushes.len() == 1 {
            wakeups.mailboxes.push_back(self.clone());
        }
    }

    pub(crate) fn has_invalidation(&self) -> bool {
        self.queue.lock().pushes.iter().any(|push| matches!(push.kind, PushKind::Invalidation { .. }))
    }

    pub(crate) fn pop(&self) -> Option<Arc<Push>> {
        const KEPT_CAPACITY: usize = 16;
        let mut queue = self.queue.lock();
        let push = queue.pushes.pop_front()?;
        queue.bytes -= push.bytes;
        if queue.pushes.is_empty() {
            queue.pushes.shrink_to(KEPT_CAPACITY);
        }
        self.memory.replies.subtract(SLOT_BYTES);
        Some(push)
    }

    pub(crate) fn queued_bytes(&self) -> usize {
        self.queue.lock().bytes
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.queue.lock().is_closed
    }

    /// Drops all pushes, and ends the connection if it still uses this mailbox.
    pub(crate) fn close(&self) {
        let former = std::mem::replace(&mut *self.queue.lock(), PushQueue { is_closed: true, ..PushQueue::default() });
        self.memory.replies.subtract(former.pushes.len() * SLOT_BYTES);
        if !former.is_closed {
            self.backend.wake(self.connection);
        }
    }

    pub(crate) fn close_as_slow(&self) {
        self.closed_slow.fetch_add((!self.is_closed()).into(), Ordering::Relaxed);
        self.close();
    }
}

/// The mailboxes that have received their first push, and whose connections are not woken yet. Dropping it wakes them
/// all.
#[derive(Default)]
pub(crate) struct Wakeups {
    mailboxes: VecDeque<Arc<Mailbox>>,
    unshared_bytes: usize,
}

impl Wakeups {
    /// Returns the bytes of single-connection pushes that were queued since the last wakeup.
    pub(crate) fn unshared_bytes(&self) -> usize {
        self.unshared_bytes
    }

    /// Wakes the next connection. Returns false if none was left.
    pub(crate) fn wake_next(&mut self) -> bool {
        self.unshared_bytes = 0;
        self.mailboxes.pop_front().inspect(|mailbox| mailbox.backend.wake(mailbox.connection)).is_some()
    }
}

impl Drop for Wakeups {
    fn drop(&mut self) {
        while self.wake_next() {}
    }
}
