//! Parses a client's next commands, looks each up once, and prefetches their entries.

use std::{cell::OnceCell, ops::Range};

use bytes::Bytes;
use mizuya_cluster::{BatchContext, MIN_PREFETCH_BATCH};
use mizuya_settings::memory::REQUEST;
use mizuya_store::{
    commands::{
        self, Args,
        command_table::{self, Command, CommandId},
        request::overhead_of_args,
    },
    entries::LookupHint,
    partition::Partition,
    resp::{Limits, ProtocolError, Reply, Request, RequestParser},
};
use smallvec::SmallVec;

use crate::{access::Login, backend::Backend, port::Port};

/// Maximum number of commands in a group. The next constant is its approximate limit in bytes.
const GROUP: usize = 16;
const GROUP_BYTES: usize = 64 << 10;
/// Input up to this size is one group as long as it has only reads, so that they can be [gathered](super::gather).
const READ_GROUP_BYTES: usize = 8 << 10;
/// The parser's limits for unauthenticated clients.
const BEFORE_LOGIN: Limits = Limits { arg: 16 << 10, args: 10, request: 16 << 10, inline: 16 << 10 };
/// The argument limit is the request size limit divided by this, and at most `MAX_ARGS`, because each argument has a
/// memory overhead.
const BYTES_PER_ARG: usize = 12;
const MAX_ARGS: usize = 2 << 20;

pub(super) fn limits(login: &Login, port: &Port) -> Limits {
    if !login.is_authenticated() {
        return BEFORE_LOGIN;
    }
    let arg = port.backend.node().max_value();
    let request = REQUEST.of(port.backend.node().memory().max_bytes());
    Limits { arg, args: (request / BYTES_PER_ARG).min(MAX_ARGS), request, ..Limits::default() }
}

/// A group of commands that were parsed and are not executed yet.
#[derive(Default)]
pub(super) struct CommandGroup<'a> {
    pub(super) commands: SmallVec<ParsedCommand, GROUP>,
    /// The arguments of all commands, one after the other.
    pub(super) args: SmallVec<&'a [u8], { 3 * GROUP }>,
    /// Bytes of the input that the `GET` and `MGET` commands take.
    pub(super) read_bytes: usize,
}

pub(super) struct ParsedCommand {
    pub(super) kind: ParsedKind,
    /// Length of the command in the input, in bytes.
    pub(super) length: usize,
}

impl ParsedCommand {
    /// Estimates the memory that a copy of the command takes.
    #[inline]
    pub(super) fn footprint(&self) -> usize {
        self.length + if let ParsedKind::Valid { args, .. } = &self.kind { overhead_of_args(args.len()) } else { 0 }
    }

    /// Returns the command's table entry, or `None` if its name is unknown.
    #[inline]
    pub(super) fn command(&self) -> Option<&'static Command> {
        match self.kind {
            ParsedKind::Valid { command, .. } => Some(command),
            ParsedKind::Invalid(_, command) => command,
            ParsedKind::Empty | ParsedKind::ProtocolError(_) => None,
        }
    }
}

pub(super) enum ParsedKind {
    Valid {
        command: &'static Command,
        /// Where the arguments are in [`CommandGroup::args`].
        args: Range<usize>,
        /// `None` unless the command has exactly one key.
        partition: Option<Partition>,
        /// Where that key is in its partition; only for keys of the default map that this node will probably read.
        hint: Option<LookupHint>,
    },
    /// An unknown command or a wrong number of arguments. Holds the error, and the command if its name is known.
    Invalid(Box<Reply>, Option<&'static Command>),
    Empty,
    /// The rest of the input cannot be parsed.
    ProtocolError(ProtocolError),
}

impl<'a> CommandGroup<'a> {
    /// Adds the first commands in `buffer`, at most `max_commands` of them. An inline command ends the group, and
    /// `inline` keeps its arguments.
    #[inline]
    pub(super) fn parse(
        &mut self,
        parser: &mut RequestParser,
        buffer: &'a [u8],
        inline: &'a OnceCell<Vec<Bytes>>,
        max_commands: usize,
        backend: &Backend,
        batch: &BatchContext,
    ) {
        let mut at = 0;
        while self.commands.len() < max_commands
            && (self.commands.len() < GROUP || self.read_bytes == at && buffer.len() <= READ_GROUP_BYTES)
            && at < GROUP_BYTES.min(buffer.len())
            && inline.get().is_none()
        {
            let first = self.args.len();
            let (kind, length) = match parser.next(&buffer[at..], |arg| self.args.push(arg)) {
                Ok(None) => break,
                Ok(Some((Request::Empty, length))) => (ParsedKind::Empty, length),
                Ok(Some((request, length))) => {
                    if let Request::Inline(words) = request {
                        self.args.extend(inline.get_or_init(|| words).iter().map(|word| &word[..]));
                    }
                    (look_up(&self.args[first..], first..self.args.len(), backend, batch), length)
                }
                Err(error) => {
                    return self.commands.push(ParsedCommand { kind: ParsedKind::ProtocolError(error), length: 0 });
                }
            };
            if matches!(kind, ParsedKind::Valid { command, .. } if matches!(command.id, CommandId::Get | CommandId::Mget))
            {
                self.read_bytes += length;
            }
            self.commands.push(ParsedCommand { kind, length });
            at += length;
        }
    }

    #[inline]
    pub(super) fn prefetch(&mut self, backend: &Backend) {
        if self.commands.len() < MIN_PREFETCH_BATCH {
            return;
        }
        backend.node().requests().prefetch(&mut self.commands, |parsed| match &mut parsed.kind {
            ParsedKind::Valid { partition: Some(partition), hint: Some(hint), .. } => Some((*partition, hint)),
            _ => None,
        });
    }

    /// Returns a command's table entry and arguments, unless the command is invalid.
    #[inline]
    pub(super) fn resolve(&self, parsed: &ParsedCommand) -> Option<(&'static Command, &Args<'a>)> {
        let ParsedKind::Valid { command, args, .. } = &parsed.kind else { return None };
        Some((*command, &self.args[args.clone()]))
    }
}

/// Finds a command in the command table, and its partition if it has exactly one key. Reads no entry. `range` is the
/// position of `args` in `CommandGroup::args`.
#[inline]
fn look_up(args: &Args<'_>, range: Range<usize>, backend: &Backend, batch: &BatchContext) -> ParsedKind {
    let command = match command_table::lookup(args) {
        Ok(command) => command,
        Err(error) => return invalid(error, args),
    };
    let partition = commands::partition_of_only_key(command, args, backend.partitions());
    let is_local = partition.is_some_and(|partition| batch.executes_here(command, partition));
    let key = command.key_of_default_map(args).filter(|_| is_local);
    let hint = key.map(|key| backend.node().requests().lookup_hint(key));
    ParsedKind::Valid { command, args: range, partition, hint }
}

#[cold]
fn invalid(error: Reply, args: &Args<'_>) -> ParsedKind {
    ParsedKind::Invalid(Box::new(error), args.first().and_then(|name| command_table::find(name)))
}
