//! Scripts by name: `EVALSHA` and `SCRIPT`.
//!
//! Scripts are entries of a hidden map, where every node finds them: behind one address, a client's next command may reach another node.
//! Each node also remembers those that its clients use.

use std::{
    collections::HashMap,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use bytes::Bytes;
use mizuya_script::sha;
use mizuya_store::{
    commands::{
        Access, Args, borrow_args,
        command_table::{self, Command},
        copy_args, script,
    },
    partition::{Partition, partition_of},
    resp::Reply,
};
use parking_lot::Mutex;
use smallvec::SmallVec;

use super::step::{Step, StepKind};

/// Bytes of scripts that a node remembers. Then it forgets all of them, and finds them in the hidden map again.
const MAX_REMEMBERED: usize = 8 << 20;
/// Bytes of each beside its text.
const SCRIPT_OVERHEAD: usize = 200;
/// For how many seconds the hidden map has a script that came with `EVAL`. Some applications make a new one for each call.
const EVAL_TTL: &[u8] = b"3600";
const GET: usize = command_table::position("get");
const SET: usize = command_table::position("set");
const EXISTS: usize = command_table::position("exists");
const EVAL: usize = command_table::position("eval");
const EVAL_RO: usize = command_table::position("eval_ro");

#[derive(Debug)]
pub(super) struct Script {
    pub(super) name: Bytes,
    pub(super) text: Bytes,
    has_stayed: AtomicBool,
    has_left: AtomicBool,
}

impl Script {
    /// Whether it has always stayed in the partition of its keys. Then later commands of a pipeline need not wait for it.
    pub(super) fn stays_in_its_partition(&self) -> bool {
        self.has_stayed.load(Ordering::Relaxed) && !self.has_left.load(Ordering::Relaxed)
    }

    /// Learns from the reply of that partition. Returns whether the script has to run again, on a thread of its own.
    pub(super) fn needs_other_partitions(&self, reply: &Reply) -> bool {
        let needs_others = script::is_elsewhere(reply);
        if needs_others {
            self.has_left.store(true, Ordering::Relaxed);
        } else if !reply.is_error() {
            self.has_stayed.store(true, Ordering::Relaxed);
        }
        needs_others
    }
}

/// The scripts that this node remembers.
#[derive(Debug, Default)]
pub(super) struct Scripts(Mutex<Remembered>);

#[derive(Debug, Default)]
struct Remembered {
    by_name: HashMap<Bytes, Arc<Script>>,
    bytes: usize,
}

impl Scripts {
    pub(super) fn remember(&self, text: &[u8]) -> Arc<Script> {
        let name = Bytes::from(sha(text));
        let mut remembered = self.0.lock();
        if remembered.bytes > MAX_REMEMBERED {
            *remembered = Remembered::default();
        }
        let Remembered { by_name, bytes } = &mut *remembered;
        let new = || {
            *bytes += text.len() + SCRIPT_OVERHEAD;
            Arc::new(Script {
                name: name.clone(),
                text: Bytes::copy_from_slice(text),
                has_stayed: false.into(),
                has_left: false.into(),
            })
        };
        by_name.entry(name.clone()).or_insert_with(new).clone()
    }

    pub(super) fn find(&self, name: &[u8]) -> Option<Arc<Script>> {
        self.0.lock().by_name.get(&name.to_ascii_lowercase()[..]).cloned()
    }

    pub(super) fn forget_all(&self) {
        *self.0.lock() = Remembered::default();
    }
}

/// Gives `send` a client's call of a script as a partition takes it: with the text, and with the permissions of a user who may not do
/// everything.
pub(super) fn with_text<T>(
    command: &Command,
    args: &Args<'_>,
    text: &[u8],
    permissions: Option<&str>,
    send: impl FnOnce(&'static Command, &Args<'_>) -> T,
) -> T {
    let command = &command_table::all()[if command.access == Access::Read { EVAL_RO } else { EVAL }];
    let restricted = permissions.map(|permissions| script::restricted(text, permissions));
    let mut args = SmallVec::<[&[u8]; 8]>::from_slice(args);
    args[0] = command.name.as_bytes();
    args[1] = restricted.as_deref().unwrap_or(text);
    send(command, &args)
}

/// The step that reads a script's text from the hidden map.
pub(super) fn find_text(name: &[u8], partitions: u16) -> Step {
    in_hidden_map(GET, name, &[], partitions)
}

fn in_hidden_map(command: usize, name: &[u8], more: &Args<'_>, partitions: u16) -> Step {
    let command = &command_table::all()[command];
    let name = name.to_ascii_lowercase();
    let args = copy_args(&[&[command.name.as_bytes(), &name], more].concat());
    Step { command, partition: partition_of(&name, partitions), args, kind: StepKind::AboutScripts }
}

/// `SCRIPT LOAD` and `SCRIPT EXISTS`.
#[derive(Debug)]
pub(super) enum ScriptControl {
    Load(Arc<Script>),
    Exists { names: Vec<Bytes>, found: Vec<Reply> },
}

impl ScriptControl {
    pub(super) fn next_step(&self, partitions: u16) -> Step {
        match self {
            Self::Load(script) => in_hidden_map(SET, &script.name, &[&script.text], partitions),
            Self::Exists { names, found } => in_hidden_map(EXISTS, &names[found.len()], &[], partitions),
        }
    }

    pub(super) fn on_reply(&mut self, reply: Reply) -> Option<Reply> {
        match self {
            _ if reply.is_error() => Some(reply),
            Self::Load(script) => Some(Reply::Bulk(script.name.clone())),
            Self::Exists { names, found } => {
                found.push(reply);
                (found.len() == names.len()).then(|| Reply::Array(std::mem::take(found)))
            }
        }
    }
}

/// `EVAL` or a relative, on its way.
#[derive(Debug)]
pub(super) struct ScriptCall {
    pub(super) command: &'static Command,
    pub(super) args: Vec<Bytes>,
    pub(super) permissions: Option<String>,
    /// Of all its keys. None: it runs on a thread of its own.
    pub(super) partition: Option<Partition>,
    pub(super) stage: Stage,
}

#[derive(Debug)]
pub(super) enum Stage {
    /// This node doesn't know the name.
    Find,
    /// This node didn't know the text, so the others may not either.
    Store(Arc<Script>),
    Run(Arc<Script>),
}

impl ScriptCall {
    pub(super) fn next_step(&self, partitions: u16) -> Step {
        match &self.stage {
            Stage::Find => find_text(&self.args[1], partitions),
            Stage::Store(script) => {
                in_hidden_map(SET, &script.name, &[&script.text, b"NX", b"EX", EVAL_TTL], partitions)
            }
            Stage::Run(script) => {
                let kind = if self.partition.is_some() { StepKind::Command } else { StepKind::ScriptThread };
                let partition = self.partition.unwrap_or(Partition(0));
                with_text(
                    self.command,
                    &borrow_args(&self.args),
                    &script.text,
                    self.permissions.as_deref(),
                    |command, args| Step { command, partition, args: copy_args(args), kind },
                )
            }
        }
    }

    pub(super) fn on_reply(&mut self, reply: Reply, scripts: &Scripts) -> Option<Reply> {
        match (&self.stage, reply) {
            (Stage::Find, Reply::Bulk(text)) => self.stage = Stage::Run(scripts.remember(&text)),
            (Stage::Find, Reply::Nil) => return Some(script::no_script()),
            // If that has failed, a client sends the text again when it needs to.
            (Stage::Store(script), _) => self.stage = Stage::Run(script.clone()),
            (Stage::Run(script), reply) if self.partition.is_some() && script.needs_other_partitions(&reply) => {
                self.partition = None
            }
            (_, reply) => return Some(reply),
        }
        None
    }
}
