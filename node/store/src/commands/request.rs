//! The requests that a node sends to the primary of a partition.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::{
    Access, Args, Database, borrow_args,
    command_table::{self, Command, Cost},
};
use crate::{resp::Reply, version::PartitionEpoch};

/// Maximum keys in one part of a request. A part runs without interruption, so other clients wait for it.
pub const MAX_KEYS_AT_ONCE: usize = 1024;
/// A request of this size is the only unanswered one of its connection, or the last (rule M7, room).
pub const LONG_REQUEST: usize = crate::entries::MIN_ADOPTED_VALUE;

/// A request for one partition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Request {
    /// A command's name and arguments.
    Command(Vec<Bytes>),
    /// Runs under the partition's lock, and is rolled back if it needs another partition (rule C6, scripts).
    Script(Box<Script>),
    /// Runs under the partition's lock (rule C3, several keys).
    Transaction(Box<Transaction>),
    /// One step of a command that is isolated across partitions (rules X1 to X4, isolation).
    Call(Box<Call>),
    /// Packed keys of the default map, in any partitions of one member (rule F6, gathered reads). The reply is a bulk
    /// string with their packed values.
    Keys(Bytes),
    /// `SCRIPT KILL`. It concerns the primary's node, not the partition.
    KillScripts,
}

/// One call of a Lua script.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Script {
    pub source: Bytes,
    pub keys: Vec<Bytes>,
    pub args: Vec<Bytes>,
    /// [`Access::Read`] for `EVAL_RO`, and with the flag `no-writes`.
    pub access: Access,
    /// The caller's ACL rules. None: everything is allowed.
    pub permissions: Option<Bytes>,
}

/// Commands that run atomically. The reply is an array with a reply for each step, or a nil array if a watched key has
/// changed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Transaction {
    pub watched: Vec<WatchedKey>,
    pub steps: Vec<Step>,
    pub at_limit: AtLimit,
    /// The steps belong to a script or a move that has removed something (rule W15, pinned entries).
    pub uses_reserve: bool,
}

/// How a transaction is handled when it exceeds the limits on reads, writes or work.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum AtLimit {
    /// The whole transaction is rolled back and declined.
    #[default]
    Undo,
    /// The executed steps keep their effects, and each further step is declined.
    Stop,
}

/// A key that must not change before `EXEC`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WatchedKey {
    pub database: Database,
    pub key: Bytes,
    /// As [`version::watched`](crate::version::watched) writes it.
    pub version: Bytes,
}

/// A part of a [`Transaction`], with the database that it uses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    Command(Database, Vec<Bytes>),
    Script(Database, Script),
}

/// Names one attempt of an isolated command in the whole cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct AttemptId {
    /// The ID of the member that coordinates the command.
    pub owner: u32,
    pub number: u64,
}

/// One step of a command that is isolated across partitions, such as a transaction: it locks keys, executes commands,
/// commits or aborts on one partition's primary (rules X1 to X4, isolation).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Call {
    pub attempt: AttemptId,
    pub action: CallAction,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CallAction {
    /// The attempt's first [`CallAction::Run`] in this partition, which starts its lease.
    Begin(Transaction),
    /// Locks the keys of these commands and executes them on private copies, or is declined without waiting. The reply
    /// is a [`RunReply`].
    Run(Transaction),
    /// Locks these keys, and waits for them if necessary.
    Lock(KeySet),
    /// Applies the attempt's changes, and unlocks.
    Commit {
        /// Set if an earlier `Commit` may have been applied, by the primary of this epoch.
        repeats: Option<PartitionEpoch>,
    },
    /// Drops the attempt's changes, and unlocks.
    Release,
}

/// The reply to a [`CallAction::Run`] that was executed.
#[derive(Clone, Debug, PartialEq)]
pub struct RunReply {
    /// Milliseconds for which the attempt's locks are guaranteed to last (rule X8, leases).
    pub lease: u64,
    /// The primary's epoch, if the attempt has executed a write in this partition, or has changed something.
    pub needs_commit: Option<PartitionEpoch>,
    /// As for a [`Transaction`].
    pub reply: Reply,
}

impl RunReply {
    pub fn into_reply(self) -> Reply {
        let epoch = self.needs_commit.map_or(Reply::Nil, |epoch| Reply::Integer(epoch.0 as i64));
        Reply::Array(vec![Reply::Integer(self.lease as i64), epoch, self.reply])
    }

    /// The reverse of [`Self::into_reply`].
    ///
    /// # Errors
    /// The reply itself, if the call was declined or has failed.
    pub fn from_reply(reply: Reply) -> Result<Self, Reply> {
        let Reply::Array(items) = reply else { return Err(reply) };
        match <[Reply; 3]>::try_from(items) {
            Ok([Reply::Integer(lease @ 0..), epoch, reply]) => {
                let needs_commit =
                    if let Reply::Integer(epoch) = epoch { Some(PartitionEpoch(epoch as u64)) } else { None };
                Ok(Self { lease: lease as u64, needs_commit, reply })
            }
            _ => Err(unexpected_reply()),
        }
    }
}

pub fn unexpected_reply() -> Reply {
    Reply::error("ERR unexpected reply from a partition")
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum LockMode {
    Shared,
    Exclusive,
}

/// Keys by name, in all databases, with the lock that each needs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeySet {
    pub keys: BTreeMap<Bytes, LockMode>,
    /// All keys of the partition are written, as by `FLUSHDB`.
    pub is_everything: bool,
}

impl KeySet {
    pub fn of(command: &Command, args: &Args<'_>) -> Self {
        let mut set = Self::default();
        set.add_command(command, args);
        set
    }

    fn add_command(&mut self, command: &Command, args: &Args<'_>) {
        self.is_everything |= command.writes_all_keys();
        for (key, access) in command.key_accesses(args) {
            self.add(key, if access.writes { LockMode::Exclusive } else { LockMode::Shared });
        }
    }

    fn add(&mut self, key: &[u8], mode: LockMode) {
        match self.keys.get_mut(key) {
            Some(known) => *known = mode.max(*known),
            None => drop(self.keys.insert(Bytes::copy_from_slice(key), mode)),
        }
    }

    /// Adds the keys of `other`. A key that is in both sets gets the stronger mode.
    pub fn extend(&mut self, other: &Self) {
        self.is_everything |= other.is_everything;
        other.keys.iter().for_each(|(key, mode)| self.add(key, *mode));
    }

    /// The keys for which `held` has no lock, or a weaker one.
    #[must_use]
    pub fn without(mut self, held: &Self) -> Self {
        self.keys.retain(|key, mode| held.keys.get(key) < Some(mode));
        self
    }

    pub fn is_empty(&self) -> bool {
        self.keys.is_empty() && !self.is_everything
    }

    /// Whether both have a key that at least one of them writes.
    pub fn conflicts_with(&self, other: &Self) -> bool {
        if self.is_everything || other.is_everything {
            return !self.is_empty() && !other.is_empty();
        }
        let [few, many] = if self.keys.len() <= other.keys.len() { [self, other] } else { [other, self] };
        few.keys.iter().any(|(key, mode)| many.keys.get(key).is_some_and(|its| *mode.max(its) == LockMode::Exclusive))
    }
}

impl Script {
    fn words(&self) -> impl Iterator<Item = &Bytes> {
        std::iter::once(&self.source).chain(&self.keys).chain(&self.args)
    }
}

impl Step {
    /// Returns `None` for a script, and for a command that this node doesn't know.
    fn command(&self) -> Option<&'static Command> {
        if let Self::Command(_, args) = self { command_of(args) } else { None }
    }

    pub fn access(&self) -> Access {
        match self {
            Self::Script(_, script) => script.access,
            Self::Command(..) => self.command().map_or(Access::Read, |command| command.access),
        }
    }
}

impl Transaction {
    /// Returns the keys of the commands and the watched keys. The keys of scripts are known only at run time, and are
    /// not included.
    pub fn keys(&self) -> KeySet {
        let mut set = KeySet::default();
        self.watched.iter().for_each(|watched| set.add(&watched.key, LockMode::Shared));
        for step in &self.steps {
            if let (Step::Command(_, args), Some(command)) = (step, step.command()) {
                set.add_command(command, &borrow_args(args));
            }
        }
        set
    }

    /// Returns the sum of [`Command::read_args`], without scripts.
    pub fn read_args(&self) -> usize {
        let args =
            self.steps.iter().filter_map(|step| if let Step::Command(_, args) = step { Some(args) } else { None });
        args.filter_map(|args| Some(command_of(args)?.read_args(args))).sum()
    }

    fn cost(&self) -> Cost {
        let is_small = |step: &Step| step.command().is_some_and(|command| command.cost == Cost::Small);
        if self.steps.iter().all(is_small) { Cost::Small } else { Cost::Large }
    }

    pub fn access(&self) -> Access {
        if self.steps.iter().any(|step| step.access() == Access::Write) { Access::Write } else { Access::Read }
    }

    /// Returns all command names, keys and values.
    pub fn words(&self) -> Vec<&[u8]> {
        let mut words: Vec<&[u8]> = self.watched.iter().map(|watched| &watched.key[..]).collect();
        for step in &self.steps {
            match step {
                Step::Command(_, args) => words.extend(args.iter().map(Bytes::as_ref)),
                Step::Script(_, script) => words.extend(script.words().map(Bytes::as_ref)),
            }
        }
        words
    }
}

impl Call {
    /// The commands of a `Run`.
    pub fn commands(&self) -> Option<&Transaction> {
        if let CallAction::Begin(commands) | CallAction::Run(commands) = &self.action { Some(commands) } else { None }
    }
}

impl Request {
    /// Whether it can change the partition. An unknown command counts as a read, because it only gets an error.
    pub fn access(&self) -> Access {
        match self {
            Self::Command(args) => command_of(args).map_or(Access::Read, |command| command.access),
            Self::Script(script) => script.access,
            Self::Transaction(transaction) => transaction.access(),
            Self::Call(call) if matches!(call.action, CallAction::Commit { .. }) => Access::Write,
            Self::Call(_) | Self::Keys(_) | Self::KillScripts => Access::Read,
        }
    }

    pub fn cost(&self) -> Cost {
        match self {
            Self::Command(args) => command_of(args).map_or(Cost::Large, |command| command.cost),
            Self::Script(_) => Cost::Large,
            Self::Transaction(transaction) => transaction.cost(),
            Self::Call(call) => call.commands().map_or(Cost::Small, Transaction::cost),
            Self::Keys(_) | Self::KillScripts => Cost::Small,
        }
    }

    /// Whether it is a script, or a transaction with a step that [may be slow](Command::may_be_slow).
    pub fn may_be_slow(&self) -> bool {
        match self {
            Self::Transaction(it) => it.steps.iter().any(|step| step.command().is_none_or(Command::may_be_slow)),
            _ => matches!(self, Self::Script(_)),
        }
    }

    /// Returns all command names, keys and values.
    pub fn words(&self) -> Vec<&[u8]> {
        match self {
            Self::Command(args) => args.iter().map(Bytes::as_ref).collect(),
            Self::Script(script) => script.words().map(Bytes::as_ref).collect(),
            Self::Transaction(transaction) => transaction.words(),
            Self::Call(call) => match &call.action {
                CallAction::Begin(transaction) | CallAction::Run(transaction) => transaction.words(),
                CallAction::Lock(set) => set.keys.keys().map(Bytes::as_ref).collect(),
                CallAction::Commit { .. } | CallAction::Release => Vec::new(),
            },
            Self::Keys(keys) => vec![keys],
            Self::KillScripts => Vec::new(),
        }
    }

    /// The [`footprint`] of its [words](Self::words).
    pub fn footprint(&self) -> usize {
        match self {
            Self::Command(args) => footprint(args),
            Self::Script(script) => self.size() + overhead_of_args(script.keys.len() + script.args.len()),
            _ => self.size(),
        }
    }

    /// Whether it has [`LONG_REQUEST`] bytes without the sources of its scripts, which its client may not have sent.
    pub fn is_long(&self) -> bool {
        let source = |step: &Step| if let Step::Script(_, script) = step { script.source.len() } else { 0 };
        let sources = match self {
            Self::Script(script) => script.source.len(),
            Self::Transaction(transaction) => transaction.steps.iter().map(source).sum(),
            _ => 0,
        };
        self.footprint() - sources >= LONG_REQUEST
    }

    /// Bytes of its [words](Self::words).
    pub fn size(&self) -> usize {
        match self {
            Self::Command(args) => size_of_args(args),
            Self::Keys(keys) => keys.len(),
            _ => size_of_args(&self.words()),
        }
    }
}

/// The sum of the arguments' lengths, in bytes.
#[inline]
pub fn size_of_args(args: &[impl AsRef<[u8]>]) -> usize {
    args.iter().map(|arg| arg.as_ref().len()).sum()
}

/// Estimates the memory that a node needs for a copy of arguments.
#[inline]
pub fn footprint(args: &[impl AsRef<[u8]>]) -> usize {
    size_of_args(args) + overhead_of_args(args.len())
}

/// Returns the bytes of the lists that refer to so many arguments. Those of an ordinary command don't count.
#[inline]
pub fn overhead_of_args(count: usize) -> usize {
    const BYTES_PER_ARG: usize = 128;
    count.saturating_sub(MAX_KEYS_AT_ONCE) * BYTES_PER_ARG
}

fn command_of(args: &[Bytes]) -> Option<&'static Command> {
    command_table::find(args.first()?)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn keys(line: &str) -> KeySet {
        let args: Vec<&[u8]> = line.split(' ').map(str::as_bytes).collect();
        KeySet::of(command_table::lookup(&args).unwrap(), &args)
    }

    #[test]
    fn commands_conflict_if_one_writes_a_key_of_the_other() {
        for (one, other, conflicts) in [
            ("GET a", "MGET b a", false),
            ("GET a", "INCR a", true),
            ("SET a 1", "SET b 1", false),
            ("SUNIONSTORE c a b", "SMEMBERS a", false),
            ("SUNIONSTORE c a b", "SMEMBERS c", true),
            ("COPY a b", "EXISTS a", false),
            ("RENAME a b", "EXISTS a", true),
            ("FLUSHDB", "GET a", true),
            ("INVALIDATETAG t", "GET a", true),
            ("DBSIZE", "SET a 1", false),
        ] {
            assert_eq!(keys(one).conflicts_with(&keys(other)), conflicts, "{one}; {other}");
            assert_eq!(keys(other).conflicts_with(&keys(one)), conflicts, "{other}; {one}");
        }
        assert_eq!(keys("MSET a 1 b 2").without(&keys("COPY a b")), keys("DEL a"));
    }
}
