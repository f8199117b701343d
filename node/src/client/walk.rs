//! Commands that take several steps, one after the other. Each is in one partition, or in some at the same time.
//!
//! Nobody knows in advance which partitions they visit. So such a command begins when the earlier ones of its connection are answered, and
//! later ones wait for it (rule F2, order of commands). Otherwise `RENAME a b` and `GET b` in one pipeline would find nothing.

use bytes::Bytes;
use mizuya_store::{
    commands::{
        command_table::{self, Command},
        scan::ClusterScan,
    },
    partition::Partition,
    resp::Reply,
};

use super::{
    scripts::{ScriptCall, ScriptControl, Scripts},
    step::{Step, StepKind},
    transaction_steps::{FirstPart, WatchSteps},
};

/// A command on its way. Each step's reply decides on the next one.
#[derive(Debug)]
pub(super) enum Walk {
    /// `SCAN` and `KEYS`.
    Scan(ClusterScan),
    Script(ScriptCall),
    ScriptControl(ScriptControl),
    Watch(WatchSteps),
    Transaction(FirstPart),
    /// See [`cross_slot`](super::cross_slot).
    CrossSlot(&'static Command, Vec<Bytes>),
}

impl Walk {
    /// What is to be done at the same time.
    pub(super) fn next_steps(&self, partitions: u16) -> Vec<Step> {
        match self {
            Self::Scan(scan) => {
                let step = |(partition, args)| Step {
                    command: command_table::scan(),
                    partition,
                    args,
                    kind: StepKind::Command,
                };
                scan.next_requests().into_iter().map(step).collect()
            }
            Self::Script(call) => vec![call.next_step(partitions)],
            Self::ScriptControl(control) => vec![control.next_step(partitions)],
            Self::Watch(steps) => vec![steps.next_step(partitions)],
            Self::Transaction(part) => vec![part.next_step(partitions)],
            Self::CrossSlot(command, args) => {
                vec![Step { command, partition: Partition(0), args: args.clone(), kind: StepKind::CrossSlot }]
            }
        }
    }

    /// Returns the client's reply once it is complete.
    pub(super) fn on_replies(&mut self, mut replies: Vec<Reply>, scripts: &Scripts) -> Option<Reply> {
        match self {
            Self::Scan(scan) if replies.is_empty() => Some(scan.reply()),
            Self::Scan(scan) => scan.on_replies(replies),
            Self::Script(call) => call.on_reply(replies.pop()?, scripts),
            Self::ScriptControl(control) => control.on_reply(replies.pop()?),
            Self::Watch(steps) => steps.on_reply(replies.pop()?),
            Self::Transaction(part) => part.on_reply(replies.pop()?, scripts),
            Self::CrossSlot(..) => replies.pop(),
        }
    }

    /// Whether other clients should have their turn before the next step.
    pub(super) fn pauses(&mut self) -> bool {
        if let Self::Scan(scan) = self { scan.pauses() } else { false }
    }

    /// About how many bytes of the client's request it keeps.
    pub(super) fn request_bytes(&self) -> usize {
        match self {
            Self::Script(ScriptCall { args, .. }) | Self::CrossSlot(_, args) => args.iter().map(Bytes::len).sum(),
            Self::Transaction(part) => part.remaining.commands.bytes(),
            _ => 0,
        }
    }
}
