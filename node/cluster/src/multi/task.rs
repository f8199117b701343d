//! A command with several steps, and the loop that drives it.

use std::{
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, Wake, Waker},
};

use mizuya_settings::Isolation;
use mizuya_store::{
    clock::Millis,
    commands::{
        Args, Route, borrow_args,
        command_table::{Command, CommandId},
        copy_args,
        olric::lock_timeout,
        only_partition,
        request::{Request, footprint},
        transaction::{CommandQueue, MAX_ATOMIC_ARGS},
    },
    entries::mix,
    partition::Partition,
    resp::Reply,
};
use parking_lot::Mutex;

use super::{
    commands,
    keys::{self, Scatter},
    mailbox::{Mailbox, Outgoing, TaskProgress, WAKE_UP},
    olric_lock,
    router::{Router, TaskContext},
    transaction::{self, Pipeline, Watched},
};
use crate::{
    call::CallContext,
    effects::LongReply,
    protocol::origin::{RequestId, RequestOptions},
    requests::{Requests, quorum_error},
    task_resources::TaskResources,
};

/// Estimated CPU time in nanoseconds per request, and per argument.
const REQUEST_WORK: usize = 2000;
const ARG_WORK: usize = 300;

/// A command with several steps. Give it to [`RequestsApi::advance`](crate::api::RequestsApi::advance) until it is
/// done, or else to [`RequestsApi::abandon`](crate::api::RequestsApi::abandon).
pub struct Task {
    future: Pin<Box<dyn Future<Output = Option<Reply>> + Send>>,
    command: &'static Command,
    mailbox: Arc<Mutex<Mailbox>>,
    waker: Waker,
    id: RequestId,
    options: RequestOptions,
    random: u64,
    /// The task's partition, if the task is expected to send just one request there, immediately. Later commands of the
    /// pipeline then need not wait for the task.
    pub pipelined_to: Option<Partition>,
    /// Bytes of the client's request that the task keeps in memory.
    pub request_bytes: usize,
    /// The task may wait for other clients, until its own timeout or [`Task::interrupt`].
    pub is_interruptible: bool,
    /// The task runs `EVAL` or a variant.
    pub is_script: bool,
}

/// Wakes a task through a dummy reply, which is delivered when any task is next advanced or abandoned.
struct WakeByReply(Arc<TaskResources>, RequestId);

impl Wake for WakeByReply {
    fn wake(self: Arc<Self>) {
        self.0.woken.lock().push(self.1);
    }
}

impl Task {
    fn new<F, R: Into<Option<Reply>>>(
        context: TaskContext,
        command: &'static Command,
        request_bytes: usize,
        run: impl FnOnce(Router) -> F + Send + 'static,
    ) -> Self
    where
        F: Future<Output = Result<R, Reply>> + Send + 'static,
    {
        let TaskContext { id, options, random, .. } = context;
        let waker = Arc::new(WakeByReply(context.task_resources.clone(), RequestId { part: WAKE_UP, ..id })).into();
        let mailbox = Arc::new(Mutex::new(Mailbox::default()));
        let router = Router::new(context, command, mailbox.clone());
        let future = Box::pin(async move { run(router).await.map_or_else(Some, Into::into) });
        Self {
            future,
            command,
            mailbox,
            waker,
            id,
            options,
            random,
            pipelined_to: None,
            request_bytes,
            is_interruptible: false,
            is_script: false,
        }
    }

    /// Creates the task for any command that its connection doesn't answer itself. `route` must be the route of `args`.
    pub fn command(context: TaskContext, command: &'static Command, args: &Args<'_>, route: Route<'_>) -> Self {
        let bytes = footprint(args);
        let database = context.options.database;
        let route = match route {
            Route::Split(split) if command.id != CommandId::Watch => {
                let scatter = Scatter::split(split, database);
                return Self::new(context, command, bytes, async move |mut router| {
                    Ok(scatter.execute(&mut router).await)
                });
            }
            route => route,
        };
        let owned = copy_args(args);
        if let Some(timeout) = lock_timeout(args).filter(|_| command.id == CommandId::DmLock) {
            let acquire = async move |mut router| olric_lock::acquire(&mut router, &borrow_args(&owned), timeout).await;
            return Self { is_interruptible: true, ..Self::new(context, command, bytes, acquire) };
        }
        match route {
            Route::Script => {
                let known = context.task_resources.known_scripts.called_by(command, args);
                // Any script may need another partition after all, and later commands would then overtake it.
                let stays = context.isolation != Isolation::Strict
                    && known.as_ref().is_some_and(|known| known.stays_in_its_partition());
                let pipelined_to = only_partition(command, args, context.task_resources.partitions).filter(|_| stays);
                let eval = async move |mut router| commands::eval(&mut router, database, command, &owned, known).await;
                Self { pipelined_to, is_script: true, ..Self::new(context, command, bytes, eval) }
            }
            Route::Connection => Self::new(context, command, bytes, async move |mut router| {
                commands::control_scripts(&mut router, &borrow_args(&owned)).await
            }),
            Route::CrossSlot(kind) => Self::new(context, command, bytes, async move |mut router| {
                commands::cross_slot(&mut router, database, command, kind, &owned).await
            }),
            _ if command.id == CommandId::Watch => Self::new(context, command, bytes, async move |mut router| {
                commands::watch(&mut router, database, command, &owned).await
            }),
            _ => Self::new(context, command, bytes, async move |mut router| {
                if command.id == CommandId::Keys {
                    router.begin_listing().await?;
                }
                keys::execute(&mut router, database, command, &owned).await
            }),
        }
    }

    /// Creates the task that runs `MGET`, `MSET`, `DEL` or a relative atomically.
    pub fn isolated(context: TaskContext, command: &'static Command, args: &Args<'_>) -> Self {
        let database = context.options.database;
        let owned = (command.keys_in(args).count() <= MAX_ATOMIC_ARGS).then(|| copy_args(args));
        Self::new(context, command, footprint(args), async move |mut router| {
            commands::several_keys(&mut router, database, command, owned.as_deref()).await
        })
    }

    /// Creates the task for `EXEC`.
    pub fn transaction(context: TaskContext, queue: CommandQueue, watched: Watched) -> Self {
        let database = context.options.database;
        let bytes = queue.bytes() + watched.iter().map(|watched| watched.key.len()).sum::<usize>();
        let pipelined_to =
            queue.partition_of_short_writes(context.task_resources.partitions).filter(|_| watched.is_empty());
        let pipeline = if pipelined_to.is_some() { Pipeline::Continues } else { Pipeline::Waits };
        let exec = async move |mut router| transaction::exec(&mut router, database, queue, watched, pipeline).await;
        Self { pipelined_to, ..Self::new(context, CommandId::Exec.row(), bytes, exec) }
    }

    /// Returns the field `request` that all of the task's [`RequestId`]s share.
    pub fn number(&self) -> u64 {
        self.id.request
    }

    /// Returns the bytes of the replies that the task emits one by one, as its client reads.
    pub fn reply_bytes(&self) -> usize {
        self.mailbox.lock().reply_bytes
    }

    /// Makes an interruptible task end soon, with an error.
    pub fn interrupt(&self) {
        self.mailbox.lock().is_interrupted = true;
    }

    /// Whether the task may end sooner, or wait longer, if its client closes the connection.
    pub fn depends_on_client(&self) -> bool {
        self.is_interruptible || self.is_script || self.mailbox.lock().is_slow
    }

    /// Lets a slow task end if its client has waited in vain until this time, and it has had no effect.
    pub fn record_close(&self, closed: Millis) {
        self.mailbox.lock().closed.get_or_insert(closed);
    }

    /// Whether its client has waited in vain, and then closed the connection.
    pub fn is_given_up(&self) -> bool {
        self.mailbox.lock().is_given_up()
    }

    /// Lets a slow read end, because nobody can receive its reply.
    pub fn discard_reply(&self) {
        if self.command.only_reads() {
            self.mailbox.lock().closed = Some(Millis(u64::MAX));
        }
    }

    /// Stores the reply to one of the task's requests. The task continues only when it is advanced again.
    pub fn receive(&mut self, part: u32, reply: Reply) {
        if part != WAKE_UP {
            self.mailbox.lock().receive(part, reply);
        }
    }

    pub fn receive_long(&mut self, part: u32, reply: LongReply) {
        self.mailbox.lock().receive_long(part, reply);
    }

    pub(crate) fn advance(&mut self, requests: &Requests, cx: &mut CallContext<'_>) -> TaskProgress {
        let mut mailbox = self.mailbox.lock();
        mailbox.clock = cx.clock;
        mailbox.began.get_or_insert(cx.now());
        mailbox.member = cx.shared.view.routing().me;
        mailbox.quorum_error = quorum_error(cx);
        drop(mailbox);
        let progress = loop {
            let poll = self.future.as_mut().poll(&mut Context::from_waker(&self.waker));
            if self.send_commit(requests, cx) {
                continue;
            }
            let is_answered = self.submit(requests, cx);
            let mut mailbox = self.mailbox.lock();
            cx.effects.work += std::mem::take(&mut mailbox.work);
            break match (poll, mailbox.intent.take()) {
                // The error of one step is not that of the whole request (rule C8, not executed).
                (Poll::Ready(reply), _)
                    if mailbox.has_written && !mutant!("task_that_has_written_says_not_executed") =>
                {
                    TaskProgress::Done(reply.map(Reply::after_writes))
                }
                (Poll::Ready(reply), _) => TaskProgress::Done(reply),
                (_, Some(progress)) => progress,
                (_, None) if !mailbox.unsent.is_empty() || is_answered && cx.effects.exceeds_time_slice() => {
                    TaskProgress::Yield
                }
                (_, None) if is_answered => continue,
                (_, None) => TaskProgress::Wait(None),
            };
        };
        wake_others(cx);
        progress
    }

    /// Continues the commit that the future waits for, if any. Returns true if it has just ended.
    fn send_commit(&self, requests: &Requests, cx: &mut CallContext<'_>) -> bool {
        let Some(commit) = self.mailbox.lock().commit.take() else { return false };
        let earlier = cx.effects.replies.len();
        requests.send_commit(&commit, cx);
        // The task is awake, and needs no dummy replies from this node's partitions.
        let wake_up = RequestId { part: WAKE_UP, ..self.id };
        cx.effects.replies.extract_if(earlier.., |(id, _)| *id == wake_up).for_each(drop);
        let has_ended = commit.outcome().is_some();
        let mut mailbox = self.mailbox.lock();
        if has_ended {
            mailbox.intent = None;
        } else {
            mailbox.commit = Some(commit);
        }
        has_ended
    }

    /// Submits requests until the time slice is used up. Returns true if it submitted any, and the whole round is
    /// already answered.
    fn submit(&mut self, requests: &Requests, cx: &mut CallContext<'_>) -> bool {
        let mut mailbox = self.mailbox.lock();
        for (id, bytes) in mailbox.fetches.drain(..) {
            requests.fetch_reply(id, bytes, cx.shared, cx.effects);
        }
        let mut has_sent = false;
        while let Some((part, next)) = mailbox.unsent.pop_front() {
            // Releases are all sent in one call, because the task may end with it.
            if has_sent && cx.effects.exceeds_time_slice() && !matches!(next.request, Request::Call(_)) {
                mailbox.unsent.push_front((part, next));
                break;
            }
            let Outgoing { partition, database, request } = next;
            has_sent = true;
            cx.effects.work +=
                REQUEST_WORK + if let Request::Command(args) = &request { ARG_WORK * args.len() } else { 0 };
            self.random = mix(self.random.wrapping_add(1));
            cx.random = self.random;
            if let Some(reply) = requests.submit_request(
                RequestId { part, ..self.id },
                partition,
                self.options.in_database(database),
                request,
                cx,
            ) {
                mailbox.receive(part, reply);
            }
        }
        has_sent && mailbox.pending == 0
    }

    pub(crate) fn abandon(mut self, requests: &Requests, cx: &mut CallContext<'_>) {
        let mut mailbox = self.mailbox.lock();
        mailbox.unsent.clear();
        mailbox.release_locks();
        drop(mailbox);
        self.submit(requests, cx);
        drop(self);
        wake_others(cx);
    }
}

fn wake_others(cx: &mut CallContext<'_>) {
    cx.effects.replies.extend(cx.shared.task_resources.woken.lock().drain(..).map(|id| (id, Reply::OK)));
}
