//! Executes commands for this process itself: for a program that embeds the node, and for the admin service.

use std::{
    collections::HashMap,
    iter,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::{Bytes, BytesMut};
use futures::{StreamExt, future::join_all, stream};
use mizuya_cluster::{
    ReadSource, RoutedCommand,
    effects::LongReply,
    protocol::origin::{RequestId, RequestOptions},
};
use mizuya_session::LateReply;
use mizuya_store::{
    commands::{
        borrow_args,
        command_table::{self, CommandId},
    },
    partition::{Partition, partition_of},
    resp::Reply,
};
use parking_lot::Mutex;
use smallvec::SmallVec;
use tokio::{sync::oneshot, time::timeout};
use tokio_util::task::AbortOnDropHandle;

use super::Engine;

/// How long a call waits for its reply. Only a safety net: the node's own timeouts are much shorter.
const REPLY_TIMEOUT: Duration = Duration::from_secs(15);

/// Calls that wait for their reply, by request number.
type Waiting = Arc<Mutex<HashMap<u64, Call>>>;

struct Call {
    sender: oneshot::Sender<Reply>,
    /// The pieces so far of a reply that another member buffers, and its whole length.
    long_reply: (BytesMut, usize),
}

impl Call {
    /// Returns the reply once it is complete.
    fn receive(&mut self, reply: LateReply) -> Option<Reply> {
        let (received, length) = &mut self.long_reply;
        match reply {
            LateReply::Whole(reply) => return Some(reply),
            LateReply::Long(LongReply::Remote { bytes, .. }) => {
                self.long_reply = (BytesMut::with_capacity(bytes as usize), bytes as usize)
            }
            LateReply::Long(LongReply::Piece { bytes, .. }) => {
                received.extend_from_slice(&bytes);
                let reply = (received.len() >= *length).then(|| Reply::from_resp3(&received.split().freeze()))?;
                return Some(reply.unwrap_or_else(|error| Reply::error(format!("ERR {error}"))));
            }
            LateReply::Long(LongReply::Lost { error, .. }) => return Some(error),
            LateReply::Close | LateReply::Wake => {}
        }
        None
    }
}

/// A connection without a socket.
pub struct LocalClient {
    engine: Arc<Engine>,
    connection: u64,
    requests: AtomicU64,
    waiting: Waiting,
    _receiver: AbortOnDropHandle<()>,
}

impl LocalClient {
    /// Must be called in a Tokio runtime.
    pub fn new(engine: Arc<Engine>) -> Self {
        let (connection, inbox) = engine.replies().open();
        let mut replies = stream::poll_fn(move |cx| inbox.poll(cx, 1).map(Some)).flat_map(stream::iter);
        let waiting = Waiting::default();
        let calls = waiting.clone();
        let answering = engine.clone();
        let receive = engine.poison().guard_task(async move {
            while let Some((id, reply)) = replies.next().await {
                // Also for a call that has timed out, or the other member would keep the reply.
                if let LateReply::Long(LongReply::Remote { id, bytes }) = reply {
                    answering.fetch_reply(id, bytes);
                }
                let mut calls = calls.lock();
                if let Some(reply) = calls.get_mut(&id.request).and_then(|call| call.receive(reply))
                    && let Some(call) = calls.remove(&id.request)
                {
                    let _ = call.sender.send(reply);
                }
            }
        });
        let receive = engine.poison().stop_token().run_until_cancelled_owned(receive);
        let unanswered = waiting.clone();
        let receiver = tokio::spawn(async move {
            receive.await;
            unanswered.lock().clear();
        });
        Self { engine, connection, requests: AtomicU64::new(0), waiting, _receiver: AbortOnDropHandle::new(receiver) }
    }

    /// Executes a command. `args` excludes the command's name, and must begin with the key that selects the partition.
    pub async fn call(&self, command: CommandId, args: &[&[u8]]) -> Reply {
        self.call_partition(command, partition_of(args[0], self.engine.partitions()), args).await
    }

    /// Executes a command like [`LocalClient::call`], but on the given partition.
    pub(crate) async fn call_partition(&self, command: CommandId, partition: Partition, args: &[&[u8]]) -> Reply {
        let command = command.row();
        let with_name: SmallVec<&[u8], 4> = iter::once(command.name.as_bytes()).chain(args.iter().copied()).collect();
        let request = self.requests.fetch_add(1, Ordering::Relaxed);
        let (sender, receiver) = oneshot::channel();
        self.waiting.lock().insert(request, Call { sender, long_reply: Default::default() });
        let options = RequestOptions::default();
        let routed = RoutedCommand {
            source: ReadSource::NearCache,
            ..RoutedCommand::new(command, partition, options, &with_name)
        };
        let request_id = RequestId { connection: self.connection, request, part: 0 };
        let submit = || self.engine.poison().guard(|| self.engine.submit(request_id, routed));
        // The caller may be the main thread of a program that embeds the node, which a panic would end.
        let submitted = catch_unwind(AssertUnwindSafe(submit));
        let reply = match submitted.unwrap_or_else(|_| Some(Reply::outcome_unknown("the node has panicked"))) {
            Some(reply) => reply,
            None => match timeout(REPLY_TIMEOUT, receiver).await {
                Ok(Ok(reply)) => reply,
                Ok(Err(_)) => Reply::outcome_unknown("the node was closed"),
                Err(_) => Reply::outcome_unknown("the node did not answer"),
            },
        };
        self.waiting.lock().remove(&request);
        reply.without_loading().expanded()
    }

    /// Executes an encoded command of [`mizuya_wire::fill`]: its name, a key and further arguments.
    pub async fn call_encoded(&self, words: &[Bytes]) -> Reply {
        let words = borrow_args(words);
        match command_table::lookup(&words) {
            Ok(command) => self.call(command.id, &words[1..]).await,
            Err(error) => error,
        }
    }

    /// Executes `INVALIDATEPREFIX` on all partitions. Returns the first error, or `OK`.
    pub(crate) async fn invalidate_prefix(&self, prefix: &[u8]) -> Reply {
        let args = [prefix];
        let partitions = (0..self.engine.partitions()).map(Partition);
        let replies =
            join_all(partitions.map(|partition| self.call_partition(CommandId::Invalidateprefix, partition, &args)))
                .await;
        replies.into_iter().find(Reply::is_error).unwrap_or(Reply::OK)
    }

    /// Closes the connection. Pending calls return an `OUTCOMEUNKNOWN` error.
    pub fn close(&self) {
        self.engine.close_connection(self.connection);
        self.waiting.lock().clear();
    }
}

impl Drop for LocalClient {
    fn drop(&mut self) {
        self.close();
    }
}
