//! One step of a command that takes several.

use bytes::Bytes;
use mizuya_store::{commands::command_table::Command, partition::Partition};

/// What is to be done in one partition.
pub(super) struct Step {
    pub(super) command: &'static Command,
    pub(super) partition: Partition,
    pub(super) args: Vec<Bytes>,
    pub(super) kind: StepKind,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum StepKind {
    /// In the client's database.
    Command,
    /// In the hidden one with the texts of scripts.
    AboutScripts,
    /// A script, on a thread of its own.
    ScriptThread,
    /// A command about several partitions, in a task of its own.
    CrossSlot,
}
