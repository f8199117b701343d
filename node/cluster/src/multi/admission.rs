//! Makes a task wait for memory (rules M5 and M7) and for its turn among slow tasks (rule M6, slow lane).

use std::{pin::pin, time::Duration};

use mizuya_limits::Claim;
use mizuya_store::{clock::Millis, commands::command_table::FEW_ARGS, entries::MIN_SHARED_VALUE, resp::Reply};

use super::{
    attempt::Failure,
    router::{ABORTED, Router, Stage},
};
use crate::{
    replica::{
        MAX_QUEUE_WAIT,
        errors::{given_up, growing_too_fast, too_busy},
    },
    task_resources::{
        slots::{Permit, Slots},
        slow_tasks::MAX_WAIT,
    },
};

/// Poll interval of a task that waits for memory held by other tasks.
const MEMORY_POLL: Duration = Duration::from_millis(5);
/// How often a task that waits for a slot checks whether it should go on waiting.
const SLOT_POLL: Duration = Duration::from_millis(100);

impl Router {
    /// Waits until the task may hold this many bytes in total. An attempt fails instead of waiting (rule X5, no waiting
    /// with locks).
    pub(super) async fn reserve(&mut self, bytes: usize) -> Result<(), Reply> {
        let has_written = self.mailbox.lock().has_written;
        self.reserve_at(if has_written { Stage::Begun } else { Stage::Refusable }, bytes).await
    }

    /// Waits until the process can take a block of this size (rule M7, room). An attempt fails instead of waiting.
    pub(super) async fn claim(&mut self, stage: Stage, bytes: usize) -> Result<Claim, Reply> {
        let end = self.clock() + if stage == Stage::Refusable { MAX_QUEUE_WAIT } else { MAX_WAIT };
        loop {
            if let Some(claim) = self.task_resources.memory.room.claim(mutant!("tasks_claim_nothing", bytes, 0)) {
                return Ok(claim);
            }
            self.mailbox.lock().is_slow = true;
            if self.attempt.is_some() || self.clock().now >= end {
                self.fail(Failure::NotNow);
                return Err(growing_too_fast());
            }
            self.sleep_until(self.clock() + MEMORY_POLL).await;
        }
    }

    pub(super) async fn reserve_at(&mut self, stage: Stage, bytes: usize) -> Result<(), Reply> {
        if self.try_reserve(bytes) {
            return Ok(());
        }
        if self.attempt.is_some() {
            self.fail(Failure::NeedsMemory(bytes));
            return Err(ABORTED);
        }
        let since = self.clock().now;
        // Only a few tasks poll. One that has memory doesn't queue, because those with a slot may be waiting for it.
        let queues = stage == Stage::Refusable && self.slot.is_none() && self.memory.amount() == 0;
        let _slot = if queues { Some(self.wait_for_slot(&self.task_resources.slow_tasks.slots).await?) } else { None };
        while !self.try_reserve(bytes) {
            self.check_wait(stage, since)?;
            self.sleep_until(self.clock() + MEMORY_POLL).await;
        }
        Ok(())
    }

    fn try_reserve(&mut self, bytes: usize) -> bool {
        self.task_resources.memory.try_grow(&mut self.memory, bytes)
    }

    /// Reserves in advance what the replies to reads with so many arguments may copy.
    pub(super) async fn reserve_for_reads(&mut self, args: usize, copies: usize) -> Result<(), Reply> {
        let is_long = args > FEW_ARGS && !mutant!("reads_are_not_reserved");
        self.reserve(if is_long { args * MIN_SHARED_VALUE * copies } else { 0 }).await
    }

    /// Waits until few other slow tasks run. The task gives up its memory for that, and an attempt fails.
    pub(super) async fn begin_slow_work(&mut self) -> Result<(), Reply> {
        self.mailbox.lock().is_slow = true;
        self.slot = self.slot.take().or_else(|| self.task_resources.slow_tasks.slots.try_acquire());
        if self.slot.is_some() || mutant!("slow_tasks_run_all_at_once") {
            return Ok(());
        }
        if self.attempt.is_some() {
            self.fail(Failure::NeedsSlot);
            return Err(ABORTED);
        }
        self.memory.shrink(0);
        self.slot = Some(self.wait_for_slot(&self.task_resources.slow_tasks.slots).await?);
        Ok(())
    }

    /// Waits until no other `KEYS` of this node runs.
    pub(super) async fn begin_listing(&mut self) -> Result<(), Reply> {
        if !mutant!("listings_run_all_at_once") {
            self.slot = Some(self.wait_for_slot(&self.task_resources.slow_tasks.listing).await?);
        }
        Ok(())
    }

    pub(super) async fn wait_for_slot(&self, slots: &Slots) -> Result<Permit, Reply> {
        self.mailbox.lock().is_slow = true;
        let since = self.clock().now;
        let mut slot = pin!(slots.acquire());
        loop {
            let acquired = self.until(self.clock() + SLOT_POLL, slot.as_mut()).await;
            self.check_wait(Stage::Refusable, since)?;
            if let Some(slot) = acquired {
                return Ok(slot);
            }
        }
    }

    /// Fails if the task should end its wait, which began at `since`.
    fn check_wait(&self, stage: Stage, since: Millis) -> Result<(), Reply> {
        let is_refusable = stage == Stage::Refusable;
        if is_refusable {
            self.check_client()?;
        }
        let now = self.clock().now;
        // A client that has left without waiting would not see the refusal, and could not repeat its write.
        let can_repeat = is_refusable && (self.command.only_reads() || self.mailbox.lock().closed.is_none());
        if now < since + self.task_resources.slow_tasks.patience(can_repeat, now) {
            return Ok(());
        }
        self.task_resources.report.overloaded(&self.command.name.to_uppercase(), now);
        Err(too_busy())
    }

    /// Fails if the client has waited in vain for a task that has had no effect (rule C10, late writes).
    pub(super) fn check_client(&self) -> Result<(), Reply> {
        let mailbox = self.mailbox.lock();
        if !mailbox.is_given_up() || mailbox.has_written || mutant!("slow_task_outlasts_its_client") {
            return Ok(());
        }
        self.task_resources.slow_tasks.record_given_up(mailbox.clock.now);
        Err(given_up())
    }
}
