//! Drives commands that take several steps: see [`Walk`].

use mizuya_cluster::{RoutedCommand, origin::RequestId};
use mizuya_store::{
    commands::{Args, Database, borrow_args},
    resp::Reply,
};

use super::{Outcome, Session, transactions::TransactionPart};
use crate::{
    client::{
        cross_slot, script_thread,
        step::{Step, StepKind},
        walk::Walk,
    },
    engine::Batch,
};

/// Whether later commands wait for the newest one.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Barrier {
    #[default]
    None,
    /// It waits for replies.
    Waiting,
    /// It continues after other clients of this thread.
    Paused,
}

impl Session {
    pub(super) fn may_begin_walk(&self) -> bool {
        self.replies.awaited().is_empty()
    }

    pub(super) fn begin_walk(&mut self, batch: &mut Batch, walk: Walk) -> Outcome {
        if !self.may_begin_walk() {
            return Outcome::MustWait;
        }
        self.backlog.barrier = Barrier::Waiting;
        let request = self.replies.push_walk(walk, self.database, self.protocol);
        self.take_steps(batch, request);
        Outcome::Accepted
    }

    pub(super) fn resume_paused_walk(&mut self, batch: &mut Batch) {
        if self.backlog.barrier == Barrier::Paused {
            self.backlog.barrier = Barrier::Waiting;
            self.take_steps(batch, self.replies.next_request() - 1);
        }
    }

    pub(super) fn continue_walk(&mut self, request: u64, replies: Vec<Reply>) {
        if self.needs_more_steps(request, replies) {
            let mut batch = self.port.engine.batch();
            self.take_steps(&mut batch, request);
            self.port.engine.apply(batch.effects);
        }
    }

    /// Takes one step after the other, until the command is complete or a partition answers later.
    fn take_steps(&mut self, batch: &mut Batch, request: u64) {
        while let Some(walking) = self.replies.walking(request) {
            let database = walking.database;
            let steps = (walking.step..).zip(walking.walk.next_steps(self.port.engine.partitions()));
            let take = |(part, step): (u32, Step)| {
                let request_id = RequestId { connection: self.client.id, request, part };
                (step.partition, self.take_step(batch, request_id, database, step))
            };
            let sent = steps.map(take).collect();
            let replies = self.replies.set_steps_sent(request, sent, batch.context.epoch());
            if !replies.is_some_and(|replies| self.needs_more_steps(request, replies)) {
                return;
            }
        }
    }

    /// Gives a command the replies to its steps. Returns whether it takes the next ones now.
    fn needs_more_steps(&mut self, request: u64, replies: Vec<Reply>) -> bool {
        let Some(walking) = self.replies.walking(request) else { return false };
        let Some(reply) = walking.walk.on_replies(replies, &self.port.clients.scripts) else {
            if walking.walk.pauses() {
                self.backlog.barrier = Barrier::Paused;
            }
            return self.backlog.barrier != Barrier::Paused;
        };
        self.backlog.barrier = Barrier::None;
        match self.replies.finish_walk(request, reply, &mut self.output) {
            Some(Walk::Watch(steps)) => self.transaction.add_watched(self.database, steps.keys),
            Some(Walk::Transaction(part)) => self.backlog.held = TransactionPart::OneOf(part.remaining).next(),
            _ => {}
        }
        false
    }

    /// None: the reply comes later.
    fn take_step(&self, batch: &mut Batch, request_id: RequestId, database: Database, step: Step) -> Option<Reply> {
        let Step { command, partition, args, kind } = step;
        let database = match kind {
            StepKind::ScriptThread => {
                script_thread::run(self.port.clone(), request_id, command, args, database);
                return None;
            }
            StepKind::CrossSlot => {
                cross_slot::spawn(self.port.clone(), request_id, command, args, database);
                return None;
            }
            StepKind::AboutScripts => Database::SCRIPTS,
            StepKind::Command => database,
        };
        let args: &Args<'_> = &borrow_args(&args);
        let request = RoutedCommand { command, partition, database, args, hint: None, may_use_mirror: false };
        self.port.engine.submit_in(batch, request_id, request, None)
    }
}
