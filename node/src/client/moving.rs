//! `RENAME`, `RENAMENX` and `COPY` between partitions (rule C3, commands with several keys).
//!
//! ```text
//! read the value and its version → write it to the other key → delete the first key, if it still has that version
//! ```
//!
//! If it has changed meanwhile, all begins again. So a value is never lost; for a moment, both keys have it.

use bytes::Bytes;
use mizuya_store::{
    commands::{
        MAX_KEY_BYTES, command_table,
        transaction::{self, WatchedKey},
    },
    partition::partition_of,
    resp::Reply,
};

use super::step::{Step, StepKind};

/// How often it begins again.
const MAX_ATTEMPTS: u32 = 100;
const RESTORE: usize = command_table::position("restore");

#[derive(Debug)]
pub(super) struct MoveSteps {
    source: Bytes,
    target: Bytes,
    keeps_source: bool,
    replaces: bool,
    /// `RENAME` replies with `OK`, the others with a number.
    is_rename: bool,
    stage: Stage,
    attempts: u32,
}

#[derive(Debug)]
enum Stage {
    Read,
    Write { version: Bytes, payload: Bytes, ttl: i64 },
    Delete { version: Bytes },
}

impl MoveSteps {
    /// None: its arguments are wrong.
    pub(super) fn parse(args: &[&[u8]]) -> Option<Self> {
        let [name, source, target, options @ ..] = args else { return None };
        let is_rename = name.eq_ignore_ascii_case(b"rename");
        let keeps_source = name.eq_ignore_ascii_case(b"copy");
        let replaces = match options {
            [] => is_rename,
            _ if keeps_source && options.iter().all(|option| option.eq_ignore_ascii_case(b"replace")) => true,
            _ => return None,
        };
        if source.len().max(target.len()) > MAX_KEY_BYTES {
            return None;
        }
        let source = Bytes::copy_from_slice(source);
        let target = Bytes::copy_from_slice(target);
        Some(Self { source, target, keeps_source, replaces, is_rename, stage: Stage::Read, attempts: 0 })
    }

    pub(super) fn next_step(&self, partitions: u16) -> Step {
        let of_source = |args| {
            let partition = partition_of(&self.source, partitions);
            Step { command: command_table::exec(), partition, args, kind: StepKind::Command }
        };
        let source = &self.source[..];
        match &self.stage {
            Stage::Read => {
                let commands: [&[&[u8]]; 3] = [&[b"watch", source], &[b"pttl", source], &[b"dump", source]];
                of_source(transaction::request_for(&[], &commands))
            }
            Stage::Write { payload, ttl, .. } => {
                let mut args = vec![Bytes::from_static(b"restore"), self.target.clone()];
                args.extend([Bytes::from(ttl.to_string()), payload.clone()]);
                args.extend(self.replaces.then(|| Bytes::from_static(b"replace")));
                let partition = partition_of(&self.target, partitions);
                Step { command: &command_table::all()[RESTORE], partition, args, kind: StepKind::Command }
            }
            Stage::Delete { version } => {
                let watched = WatchedKey { key: self.source.clone(), version: version.clone() };
                of_source(transaction::request_for(&[watched], &[&[b"del", source]]))
            }
        }
    }

    pub(super) fn on_reply(&mut self, reply: Reply) -> Option<Reply> {
        let done = if self.is_rename { Reply::OK } else { Reply::Integer(1) };
        match (&mut self.stage, reply) {
            (_, Reply::Error(text)) if text.starts_with("BUSYKEY") => Some(Reply::Integer(0)),
            (_, reply @ Reply::Error(_)) => Some(reply),
            (Stage::Read, Reply::Array(found)) => {
                let Ok([Reply::Array(mut versions), Reply::Integer(ttl), payload]) = <[Reply; 3]>::try_from(found)
                else {
                    return Some(Reply::error("ERR unexpected reply from a partition"));
                };
                let (Some(Reply::Bulk(version)), Reply::Bulk(payload)) = (versions.pop(), payload) else {
                    return Some(if self.keeps_source { Reply::Integer(0) } else { Reply::error("ERR no such key") });
                };
                // `RESTORE` takes 0 for no deadline, and `PTTL` has that in the last millisecond.
                let ttl = if ttl < 0 { 0 } else { ttl.max(1) };
                self.stage = Stage::Write { version, payload, ttl };
                None
            }
            (Stage::Write { .. }, _) if self.keeps_source => Some(done),
            (Stage::Write { version, .. }, _) => {
                self.stage = Stage::Delete { version: std::mem::take(version) };
                None
            }
            // It has changed. The target has the old value, which is replaced now.
            (Stage::Delete { .. }, Reply::NilArray | Reply::Nil) => {
                self.replaces = true;
                self.stage = Stage::Read;
                self.attempts += 1;
                (self.attempts == MAX_ATTEMPTS).then(|| Reply::error("ERR the key changes too often to be renamed, and was only copied; give both keys a common {hash tag}"))
            }
            (Stage::Delete { .. }, _) => Some(done),
            (Stage::Read, _) => Some(Reply::error("ERR unexpected reply from a partition")),
        }
    }
}
