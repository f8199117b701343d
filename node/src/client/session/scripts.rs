//! Runs scripts: in the partition of their keys, wherever that is.

use mizuya_cluster::RoutedCommand;
use mizuya_script::sha;
use mizuya_store::{
    commands::{
        Args, Database, ReplyMerge,
        command_table::{self, Command},
        copy_args,
        transaction::only_partition,
    },
    partition::Partition,
    resp::Reply,
};

use super::{Outcome, Session};
use crate::{
    client::{
        scripts::{ScriptCall, ScriptControl, Stage, with_text},
        walk::Walk,
    },
    engine::Batch,
};

impl Session {
    /// `EVAL`, `EVALSHA` and their read-only forms.
    pub(super) fn execute_script(&mut self, batch: &mut Batch, command: &'static Command, args: &Args<'_>) -> Outcome {
        let scripts = &self.port.clients.scripts;
        let known = if command.names_script() { scripts.find(args[1]) } else { scripts.find(sha(args[1]).as_bytes()) };
        let partition = only_partition(command, args, self.port.engine.partitions());
        let permissions = self.login.permissions();
        let walk = |stage| {
            Walk::Script(ScriptCall {
                command,
                args: copy_args(args),
                permissions: permissions.map(str::to_owned),
                partition,
                stage,
            })
        };
        // The usual case takes one step, and holds up no later command.
        if let Some(script) = known.as_ref().filter(|script| script.stays_in_its_partition())
            && let Some(partition) = partition.filter(|partition| self.may_send(&[*partition]))
        {
            let reply = with_text(command, args, &script.text, permissions, |command, args| {
                let request = RoutedCommand {
                    command,
                    partition,
                    database: self.database,
                    args,
                    hint: None,
                    may_use_mirror: false,
                };
                self.port.engine.submit_in(batch, self.request_id(0), request, None)
            });
            let Some(reply) = reply else {
                let request = self.replies.push_walk(walk(Stage::Run(script.clone())), self.database, self.protocol);
                self.replies.set_steps_sent(request, vec![(partition, None)], batch.context.epoch());
                return Outcome::Accepted;
            };
            if !script.needs_other_partitions(&reply) {
                self.answer(reply);
                return Outcome::Accepted;
            }
        }
        let stage = match known {
            _ if !self.may_begin_walk() => return Outcome::MustWait,
            Some(script) => Stage::Run(script),
            None if command.names_script() => Stage::Find,
            None => Stage::Store(scripts.remember(args[1])),
        };
        self.begin_walk(batch, walk(stage))
    }

    /// `SCRIPT LOAD | EXISTS | FLUSH | HELP`
    pub(super) fn control_scripts(&mut self, batch: &mut Batch, args: &Args<'_>) -> Outcome {
        let partitions = self.port.engine.partitions();
        match &args[1].to_ascii_lowercase()[..] {
            b"load" => {
                if let Err(error) = mizuya_script::check(args[2]) {
                    self.answer(error);
                    return Outcome::Accepted;
                }
                let script = self.port.clients.scripts.remember(args[2]);
                return self.begin_walk(batch, Walk::ScriptControl(ScriptControl::Load(script)));
            }
            b"exists" => {
                let exists = ScriptControl::Exists { names: copy_args(&args[2..]), found: Vec::new() };
                return self.begin_walk(batch, Walk::ScriptControl(exists));
            }
            b"flush" => {
                self.port.clients.scripts.forget_all();
                let Some(command) = command_table::find(b"flushdb") else { return Outcome::Accepted };
                let all: Vec<_> = (0..partitions).map(Partition).collect();
                let selected = std::mem::replace(&mut self.database, Database::SCRIPTS);
                let outcome = self.execute_in_parts(batch, command, &all, ReplyMerge::AllOk, |_| &[b"flushdb"]);
                self.database = selected;
                return outcome;
            }
            b"kill" => self.answer(Reply::error("NOTBUSY No scripts in execution right now.")),
            b"help" => self.answer(Reply::Array(
                [
                    "SCRIPT <subcommand> [<arg> [value] [opt] ...]. Subcommands are:",
                    "EXISTS <sha1> [<sha1> ...]",
                    "FLUSH",
                    "LOAD <script>",
                ]
                .into_iter()
                .map(Reply::Simple)
                .collect(),
            )),
            _ => self.answer(Reply::error("ERR the debugger isn't available")),
        }
        Outcome::Accepted
    }
}
