//! Delivers late replies, which had to wait for another member or a replica, to their connections.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    task::{Context, Poll, Waker},
};

use hashbrown::HashMap;
use mizuya_cluster::{effects::Effects, protocol::origin::RequestId};
use mizuya_session::{LateReplies, LateReply};
use parking_lot::{Mutex, RwLock};

/// One connection's late replies. `MAX_IN_FLIGHT` limits their number. Unlike a channel, an inbox allocates nothing for
/// a single reply, and hands over all replies at once.
#[derive(Default)]
pub struct Inbox(Mutex<Waiting>);

#[derive(Default)]
struct Waiting {
    replies: LateReplies,
    waker: Option<Waker>,
    /// The number of whole replies that wake the connection.
    enough: usize,
}

impl Inbox {
    /// Takes all replies, if there are any. The last caller is woken by `enough` whole replies, or by another message.
    pub fn poll(&self, cx: &mut Context<'_>, enough: usize) -> Poll<LateReplies> {
        let waiting = &mut *self.0.lock();
        waiting.waker.get_or_insert_with(|| cx.waker().clone()).clone_from(cx.waker());
        waiting.enough = enough;
        if waiting.replies.is_empty() { Poll::Pending } else { Poll::Ready(std::mem::take(&mut waiting.replies)) }
    }

    fn add(&self, new: impl IntoIterator<Item = (RequestId, LateReply)>) {
        let Waiting { replies, waker, enough } = &mut *self.0.lock();
        replies.extend(new);
        if replies.len() >= *enough || !matches!(replies.last(), Some((_, LateReply::Whole(_)))) {
            waker.iter().for_each(Waker::wake_by_ref);
        }
    }
}

/// The open connections by number.
#[derive(Default)]
pub struct ReplyRouter {
    connections: RwLock<HashMap<u64, Arc<Inbox>>>,
    /// The most recently assigned connection number.
    last: AtomicU64,
}

impl ReplyRouter {
    /// Registers a connection and returns its number, which its [`RequestId`]s carry.
    pub fn open(&self) -> (u64, Arc<Inbox>) {
        let id = self.last.fetch_add(1, Ordering::Relaxed) + 1;
        (id, self.connections.write().entry(id).or_default().clone())
    }

    /// Forgets a connection. Replies for it are dropped from now on.
    pub fn close(&self, id: u64) {
        self.connections.write().remove(&id);
    }

    /// Returns false if the connection is closed.
    pub(super) fn send(&self, id: RequestId, reply: LateReply) -> bool {
        self.connections.read().get(&id.connection).map(|inbox| inbox.add([(id, reply)])).is_some()
    }

    /// Takes the complete replies out of `effects`, and sends them to their connections.
    pub(super) fn deliver(&self, effects: &mut Effects) {
        let connections = self.connections.read();
        let mut replies = effects.replies.drain(..);
        while let Some(connection) = replies.as_slice().first().map(|(request_id, _)| request_id.connection) {
            let count = replies.as_slice().iter().take_while(|(id, _)| id.connection == connection).count();
            let own = replies.by_ref().take(count).map(|(id, reply)| (id, LateReply::Whole(reply)));
            match connections.get(&connection) {
                Some(inbox) => inbox.add(own),
                None => own.for_each(drop),
            }
        }
    }
}
