//! The operations available to a multi-step command: send requests to partitions, wait, and emit output to the
//! connection.
//!
//! During an [`Attempt`], [`Router::scatter`] sends commands as `Run`s, which lock their keys. So a command's
//! implementation is the same with and without isolation.

use std::{collections::BTreeMap, future::poll_fn, pin::pin, sync::Arc, task::Poll, time::Duration};

use bytes::{Bytes, BytesMut};
use mizuya_limits::Reservation;
use mizuya_settings::Isolation;
use mizuya_store::{
    clock::{Clock, Millis},
    commands::{
        Access, Args, Database, borrow_args,
        command_table::{self, Command},
        copy_args, partition,
        readable_keys::ReadableKeys,
        request::{Request, Step, Transaction, WatchedKey, unexpected_reply},
        scratch::Scratch,
    },
    entries::mix,
    partition::Partition,
    resp::{Declined, Obstacle, Reply, count_replies},
    rules::Rules,
};
use parking_lot::Mutex;

use super::{
    attempt::{Attempt, Failure, Limit, Read},
    mailbox::{Mailbox, Outgoing, Output, Slot, TaskProgress, WAKE_UP},
};
use crate::{
    partitions::pinned::takes_from_pinned,
    protocol::origin::{RequestId, RequestOptions},
    task_resources::{
        TaskResources,
        attempts::{Commit, CommitOutcome},
        slots::Permit,
        stepwise::StepwiseOperation,
    },
};

/// How long a client waits for a commit. The commit continues afterwards.
const MAX_COMMIT_WAIT: Duration = Duration::from_secs(6);
/// The replies of one round are limited to twice the maximum value size, plus this many bytes.
const MAX_ROUND_BYTES: usize = 16 << 20;
/// The reply to every command of an attempt that has failed.
pub(super) const ABORTED: Reply = Declined::Aborted.reply();

/// The reply, or an error reply.
pub(super) type CommandResult = Result<Reply, Reply>;

/// The node's state that a task needs. Created by [`RequestsApi::task_context`](crate::api::RequestsApi::task_context).
pub struct TaskContext {
    pub(crate) options: RequestOptions,
    pub(crate) task_resources: Arc<TaskResources>,
    pub(crate) rules: Arc<Rules>,
    pub(crate) id: RequestId,
    pub(crate) random: u64,
    /// The user's ACL rules. `None` if everything is allowed.
    pub(crate) permissions: Option<Bytes>,
    pub(crate) isolation: Isolation,
    pub(crate) has_keyspace_events: bool,
}

/// A command for one partition.
pub(super) struct Part {
    pub(super) partition: Partition,
    pub(super) database: Database,
    pub(super) args: Vec<Bytes>,
}

/// Whether a task that waits can still fail without any effect.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Stage {
    Refusable,
    Begun,
}

pub(super) struct Router {
    /// The client's command.
    pub(super) command: &'static Command,
    pub(super) task_resources: Arc<TaskResources>,
    pub(super) mailbox: Arc<Mutex<Mailbox>>,
    pub(super) attempt: Option<Attempt>,
    /// The level when the task was created. A change in the middle could refuse a command that has written.
    pub(super) isolation: Isolation,
    /// A write that a script had not waited for has failed, so later attempts wait for each (rule C6, scripts).
    pub(super) awaits_each_write: bool,
    /// The reads of an attempt that took too many round trips, which later attempts prefetch.
    pub(super) scouted: Vec<Read>,
    /// The script or move has taken from a pinned key, so it may use the reserve (rule W15, pinned entries).
    pub(super) uses_reserve: bool,
    pub(super) has_keyspace_events: bool,
    pub(super) rules: Arc<Rules>,
    pub(super) permissions: Option<Bytes>,
    pub(super) memory: Reservation,
    /// Held by a slow task.
    pub(super) slot: Option<Permit>,
    /// The whole time slices for which a script has computed without a command.
    pub(super) script_slices: u32,
    stepwise: Option<StepwiseOperation>,
    id: RequestId,
    random: u64,
}

impl Router {
    pub(super) fn new(context: TaskContext, command: &'static Command, mailbox: Arc<Mutex<Mailbox>>) -> Self {
        let TaskContext { task_resources, rules, random, permissions, isolation, has_keyspace_events, id, .. } =
            context;
        let memory = task_resources.memory.pool.empty();
        Self {
            command,
            task_resources,
            mailbox,
            attempt: None,
            isolation,
            awaits_each_write: false,
            scouted: Vec::new(),
            uses_reserve: false,
            has_keyspace_events,
            rules,
            permissions,
            memory,
            slot: None,
            script_slices: 0,
            stepwise: None,
            id,
            random,
        }
    }

    pub(super) fn clock(&self) -> Clock {
        self.mailbox.lock().clock
    }

    pub(super) fn random(&mut self) -> u64 {
        self.random = mix(self.random.wrapping_add(1));
        self.random
    }

    /// Returns the keys that the user's ACL allows reading, or `None` if it allows all keys.
    pub(super) fn readable_keys(&self) -> Option<ReadableKeys> {
        ReadableKeys::of(self.permissions.as_ref()?)
    }

    /// An empty store on which commands run as they would in a partition.
    pub(super) fn scratch(&mut self, database: Database) -> Scratch {
        let random = self.random();
        self.task_resources.scratch(self.clock(), random, database, self.rules.clone())
    }

    // ---- commands

    /// Builds the `Part` that sends a single-key command to its key's partition.
    pub(super) fn part(&self, database: Database, args: &Args<'_>) -> Result<Part, Reply> {
        let key = command_table::lookup(args)?.keys_in(args).next().ok_or_else(unexpected_reply)?;
        Ok(Part { partition: partition(key, self.task_resources.partitions)?, database, args: copy_args(args) })
    }

    /// Executes a single-key command. An error reply becomes `Err`.
    pub(super) async fn call(&mut self, database: Database, args: &Args<'_>) -> CommandResult {
        let part = self.part(database, args)?;
        self.scatter(vec![part]).await.pop().ok_or_else(unexpected_reply)?.into_result()
    }

    pub(super) fn takes_from_pinned(&self, database: Database, command: &Command, args: &[impl AsRef<[u8]>]) -> bool {
        takes_from_pinned(&self.rules, command, database.map(&self.task_resources.default_map), args)
    }

    /// Executes commands concurrently, keeping their order within each partition. Returns a reply for each.
    pub(super) async fn scatter(&mut self, parts: Vec<Part>) -> Vec<Reply> {
        if self.attempt.is_some() {
            return self.scatter_in_attempt(parts, Vec::new()).await;
        }
        if self.uses_reserve && self.rules.pin_keys() {
            return self.scatter_with_reserve(parts).await;
        }
        let request =
            |Part { partition, database, args }| Outgoing { partition, database, request: Request::Command(args) };
        self.exchange(parts.into_iter().map(request).collect()).await
    }

    /// Sends each command that needs memory as a transaction of one step, because a plain command can't ask for the
    /// reserve.
    async fn scatter_with_reserve(&mut self, parts: Vec<Part>) -> Vec<Reply> {
        let needs_memory =
            |part: &Part| command_table::lookup(&borrow_args(&part.args)).is_ok_and(Command::needs_memory);
        let wrapped: Vec<bool> = parts.iter().map(needs_memory).collect();
        let request = |(Part { partition, database, args }, is_wrapped): (Part, &bool)| {
            let request = if *is_wrapped {
                let steps = vec![Step::Command(database, args)];
                Request::Transaction(Box::new(Transaction { steps, uses_reserve: true, ..Transaction::default() }))
            } else {
                Request::Command(args)
            };
            Outgoing { partition, database, request }
        };
        let replies = self.exchange(parts.into_iter().zip(&wrapped).map(request).collect()).await;
        let unwrap = |(reply, is_wrapped)| match reply {
            Reply::Array(mut steps) if is_wrapped => steps.pop().unwrap_or_else(unexpected_reply),
            reply => reply,
        };
        replies.into_iter().zip(wrapped).map(unwrap).collect()
    }

    /// Sends one `Run` to each partition (rule X1, locks). The attempt ends with a nil array if a watched key has
    /// changed.
    pub(super) async fn scatter_in_attempt(
        &mut self,
        parts: Vec<Part>,
        watched: Vec<(Partition, WatchedKey)>,
    ) -> Vec<Reply> {
        let mut replies = vec![ABORTED; parts.len()];
        let mut runs: BTreeMap<Partition, (Transaction, Vec<usize>)> = BTreeMap::new();
        for (position, Part { partition, database, args }) in parts.into_iter().enumerate() {
            let (commands, positions) = runs.entry(partition).or_default();
            commands.steps.push(Step::Command(database, args));
            commands.uses_reserve = self.uses_reserve;
            positions.push(position);
        }
        for (partition, key) in watched {
            runs.entry(partition).or_default().0.watched.push(key);
        }
        let (runs, positions): (Vec<_>, Vec<_>) =
            runs.into_iter().map(|(partition, (commands, positions))| ((partition, commands), positions)).unzip();
        for (reply, positions) in self.run(runs).await.into_iter().zip(positions) {
            match reply {
                Reply::Array(items) => positions.into_iter().zip(items).for_each(|(at, item)| replies[at] = item),
                Reply::NilArray => self.fail(Failure::Final(Reply::NilArray)),
                _ => {}
            }
        }
        if self.has_failed() {
            replies.fill(ABORTED);
        }
        replies
    }

    /// Sends these `Run`s of the attempt, and returns the replies to their commands. Sends nothing and returns no
    /// replies if the attempt has already failed.
    pub(super) async fn run(&mut self, runs: Vec<(Partition, Transaction)>) -> Vec<Reply> {
        let reads = runs.iter().map(|(_, run)| run.read_args()).sum();
        let Ok(()) = self.reserve_for_reads(reads, 1).await else { return Vec::new() };
        let sent = self.clock().now;
        let Some(calls) = self.attempt.as_mut().and_then(|it| it.prepare(runs, sent)) else { return Vec::new() };
        let (calls, keys): (Vec<_>, Vec<_>) = calls.into_iter().unzip();
        let partitions: Vec<_> = calls.iter().map(|call| call.partition).collect();
        for partition in &partitions {
            self.may_lock(*partition);
        }
        let replies = self.exchange(calls).await;
        let now = self.clock().now;
        let Some(attempt) = &mut self.attempt else { return Vec::new() };
        let answered = partitions.into_iter().zip(keys).zip(replies);
        let replies =
            answered.map(|((partition, keys), reply)| attempt.on_reply(partition, keys, sent, reply)).collect();
        attempt.end_round(now);
        replies
    }

    /// Decides to commit the attempt, and waits for the outcome (rule X4, commits).
    pub(super) async fn commit(&mut self) -> CommitOutcome {
        let Some(attempt) = &self.attempt else { return CommitOutcome::NotApplied };
        if cfg!(debug_assertions) {
            let mailbox = self.mailbox.lock();
            attempt.check_commit(&mailbox.locked, mailbox.clock.now);
        }
        let parts = attempt.commit_parts();
        let writes = !parts.is_empty();
        let commit = Arc::new(Commit::new(attempt.id, RequestId { part: WAKE_UP, ..self.id }, parts, self.clock().now));
        if !self.task_resources.attempts.decide(&commit) {
            return CommitOutcome::NotApplied;
        }
        {
            // Nothing more is read, so the locks in partitions without writes are released immediately.
            let mut mailbox = self.mailbox.lock();
            mailbox.locked.retain(|(partition, _)| !attempt.has_written_in(*partition));
            mailbox.release_locks();
            mailbox.commit = Some(commit.clone());
        }
        let has_ended = poll_fn(|_| commit.outcome().map_or(Poll::Pending, Poll::Ready));
        let outcome = self.until(self.clock() + MAX_COMMIT_WAIT, has_ended).await;
        self.mailbox.lock().commit = None;
        commit.failed_partitions().into_iter().for_each(|partition| self.may_lock(partition));
        let outcome = outcome.unwrap_or(CommitOutcome::Unknown);
        debug_assert!(
            outcome != CommitOutcome::NotApplied || commit.failed_partitions().len() == attempt.commit_parts().len(),
            "rule X4: {:?} is retried, although a partition has applied it",
            attempt.id
        );
        self.mailbox.lock().has_written |= writes && outcome != CommitOutcome::NotApplied;
        outcome
    }

    /// Remembers that this partition needs a `Release` or a `Commit`.
    pub(super) fn may_lock(&self, partition: Partition) {
        let mut mailbox = self.mailbox.lock();
        if let Some(attempt) =
            self.attempt.as_ref().filter(|attempt| !mailbox.locked.contains(&(partition, attempt.id)))
        {
            mailbox.locked.push((partition, attempt.id));
        }
    }

    pub(super) fn fail(&mut self, failure: Failure) {
        if let Some(attempt) = &mut self.attempt {
            attempt.fail(failure);
        }
    }

    pub(super) fn has_failed(&self) -> bool {
        self.attempt.as_ref().is_some_and(|attempt| attempt.failure.is_some())
    }

    /// Reports that the next step exceeds a limit of isolation. Fails the current attempt, and does nothing outside of
    /// one.
    pub(super) fn exceed(&mut self, limit: Limit) -> Result<(), Reply> {
        self.fail(Failure::TooLarge(limit));
        if self.has_failed() { Err(ABORTED) } else { Ok(()) }
    }

    /// Keeps the cluster from closing until the task ends. Call this before writes that are not one commit. Fails if
    /// the cluster is already closing (rule V6, closed clusters).
    pub(super) fn begin_steps(&mut self) -> Result<(), Reply> {
        self.stepwise = self.task_resources.stepwise.begin(self.id.connection);
        if self.stepwise.is_none() {
            return Err(Reply::not_executed(
                Obstacle::Unavailable,
                "all nodes of the cache are stopping; try again later",
            ));
        }
        Ok(())
    }

    // ---- requests

    fn answer_without_store(&mut self, outgoing: &Outgoing) -> Reply {
        let mut scratch = self.scratch(outgoing.database);
        let reply = scratch.answer(&outgoing.request);
        self.task_resources.count_misses_without_store(scratch.misses);
        reply
    }

    /// Sends one request through [`Router::exchange`], and returns its reply.
    pub(super) async fn request(&mut self, partition: Partition, database: Database, request: Request) -> Reply {
        self.exchange(vec![Outgoing { partition, database, request }]).await.pop().unwrap_or_else(unexpected_reply)
    }

    /// Sends requests, and returns a reply for each. A read whose reply doesn't fit in memory is
    /// [`Declined::TooLarge`].
    pub(super) async fn exchange(&mut self, requests: Vec<Outgoing>) -> Vec<Reply> {
        if self.task_resources.is_disabled {
            return requests.iter().map(|outgoing| self.answer_without_store(outgoing)).collect();
        }
        if requests.is_empty() {
            return Vec::new();
        }
        debug_assert!(
            self.attempt.is_none() || requests.iter().all(|outgoing| matches!(outgoing.request, Request::Call(_))),
            "rule X1: an attempt sends a request that takes no locks"
        );
        let accesses: Vec<_> = requests.iter().map(|outgoing| outgoing.request.access()).collect();
        // Storing a script is no effect of the command that calls it.
        let has_effects = requests.iter().any(|outgoing| outgoing.database != Database::SCRIPTS);
        self.mailbox.lock().send(requests);
        let max_bytes = 2 * self.task_resources.max_value() + MAX_ROUND_BYTES;
        self.wait_for_round().await;
        let mut bytes = self.drop_replies_beyond(max_bytes, &accesses);
        bytes += self.attempt.as_ref().map_or(0, |attempt| attempt.bytes);
        if self.reserve_at(Stage::Begun, bytes).await.is_err() {
            self.drop_replies_beyond(0, &accesses);
        }
        self.fetch_remote_replies(&accesses).await;
        let mut mailbox = self.mailbox.lock();
        let round = mailbox.round.iter_mut().map(|slot| std::mem::replace(slot, Slot::Here(Reply::Nil)));
        let replies: Vec<_> =
            round.zip(&accesses).map(|(slot, access)| decode(slot, *access, max_bytes).without_loading()).collect();
        let has_written = |(reply, access): (&Reply, &Access)| {
            *access == Access::Write && !reply.promises_no_effect() && reply.declined().is_none()
        };
        mailbox.has_written |= has_effects && replies.iter().zip(&accesses).any(has_written);
        replies
    }

    /// Drops replies beyond `max_bytes`, and returns the total size of the remaining replies.
    fn drop_replies_beyond(&self, max_bytes: usize, accesses: &[Access]) -> usize {
        /// Replies up to this size, such as `OK`, numbers and errors, are never dropped.
        const ALWAYS_KEPT: usize = 1 << 10;
        let mut mailbox = self.mailbox.lock();
        let Mailbox { round, fetches, .. } = &mut *mailbox;
        let mut bytes = 0;
        for (slot, access) in round.iter_mut().zip(accesses) {
            if slot.bytes() <= ALWAYS_KEPT || bytes + slot.bytes() <= max_bytes {
                bytes += slot.bytes();
            } else if let Slot::Remote { id, .. } = std::mem::replace(slot, Slot::Here(too_long(*access))) {
                fetches.push((id, 0));
            }
        }
        bytes
    }

    /// Fetches the replies that primaries hold. Only reads are refused soon for a lack of memory, because the reply to
    /// a write may have the only copy of a value.
    async fn fetch_remote_replies(&mut self, accesses: &[Access]) {
        let is_remote = |slot: &&Slot| matches!(slot, Slot::Remote { .. });
        let bytes = self.mailbox.lock().round.iter().filter(is_remote).map(Slot::bytes).sum();
        if bytes == 0 {
            return;
        }
        let stage = if accesses.contains(&Access::Write) { Stage::Begun } else { Stage::Refusable };
        let claim = self.claim(stage, bytes).await;
        {
            let mut mailbox = self.mailbox.lock();
            let Mailbox { round, fetches, pending, .. } = &mut *mailbox;
            for (slot, access) in round.iter_mut().zip(accesses) {
                let Slot::Remote { id, bytes } = *slot else { continue };
                fetches.push((id, if claim.is_ok() { bytes as u64 } else { 0 }));
                *pending += usize::from(claim.is_ok());
                *slot = match (&claim, access) {
                    (Ok(_), _) => Slot::Fetching { id, bytes, received: BytesMut::with_capacity(bytes) },
                    (Err(error), Access::Read) => Slot::Here(error.clone()),
                    (Err(_), Access::Write) => Slot::Here(too_long(Access::Write)),
                };
            }
        }
        self.wait_for_round().await;
    }

    async fn wait_for_round(&self) {
        poll_fn(|_| if self.mailbox.lock().pending == 0 { Poll::Ready(()) } else { Poll::Pending }).await;
    }

    // ---- time

    pub(super) async fn sleep_until(&self, time: Millis) {
        debug_assert!(self.mailbox.lock().locked.is_empty(), "rule X5: task {:?} sleeps with locks", self.id);
        self.until(time, std::future::pending::<()>()).await;
    }

    /// Awaits `future`. Returns `None` if `time` is reached first.
    pub(super) async fn until<T>(&self, time: Millis, future: impl Future<Output = T>) -> Option<T> {
        let mut future = pin!(future);
        poll_fn(|context| {
            let poll = future.as_mut().poll(context).map(Some);
            let mut mailbox = self.mailbox.lock();
            if poll.is_ready() {
                return poll;
            }
            if mailbox.clock.now >= time {
                return Poll::Ready(None);
            }
            mailbox.intent = Some(TaskProgress::Wait(Some(time)));
            Poll::Pending
        })
        .await
    }

    /// Yields to the thread's other clients.
    pub(super) async fn pause(&self) {
        self.suspend(TaskProgress::Yield).await;
    }

    /// Runs `job` on a thread that serves no clients.
    pub(super) async fn compute<T: Send + 'static>(
        &self,
        job: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Reply> {
        let result = Arc::new(Mutex::new(None));
        let shared = result.clone();
        let part = self.mailbox.lock().begin_round(1);
        self.suspend(TaskProgress::Compute(
            RequestId { part, ..self.id },
            Box::new(move || *shared.lock() = Some(job())),
        ))
        .await;
        self.wait_for_round().await;
        result.lock().take().ok_or_else(|| Reply::error("ERR the command failed"))
    }

    /// Emits output and waits until the connection can take more. That may depend on the client, so the task's memory
    /// is accounted to the connection.
    pub(super) async fn emit(&mut self, output: Output) {
        self.memory.shrink(0);
        self.slot = None;
        self.suspend(TaskProgress::Emit(output)).await;
    }

    /// Resets `has_written` and releases the reserved memory, before a command that had no effect runs again.
    pub(super) fn start_over(&mut self) {
        self.mailbox.lock().has_written = false;
        self.memory.shrink(0);
    }

    async fn suspend(&self, intent: TaskProgress) {
        let mut intent = Some(intent);
        poll_fn(|_| match intent.take() {
            None => Poll::Ready(()),
            intent => {
                self.mailbox.lock().intent = intent;
                Poll::Pending
            }
        })
        .await;
    }
}

fn decode(slot: Slot, access: Access, max_bytes: usize) -> Reply {
    match slot {
        Slot::Here(reply) => reply,
        Slot::Fetching { received, .. } if count_replies(&received) * size_of::<Reply>() > max_bytes => {
            too_long(access)
        }
        Slot::Fetching { received, .. } => Reply::from_resp3(&received.freeze()).unwrap_or_else(|_| unexpected_reply()),
        Slot::Unanswered | Slot::Remote { .. } => unexpected_reply(),
    }
}

fn too_long(access: Access) -> Reply {
    match access {
        Access::Read => Declined::TooLarge.reply(),
        Access::Write => Reply::error("ERR executed, but the reply is too long for the available memory"),
    }
}
