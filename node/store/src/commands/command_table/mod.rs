//! The command table: every command with its arity, flags, keys and handler.
//!
//! The fields are those of Redis' `COMMAND`, which the server answers from this table, and have the same values for
//! Redis' own commands. In particular an arity counts the command's name, and a negative one is a minimum: `GET` has 2,
//! `SET` has -3.

mod name_index;

use self::{
    RequestPolicy::{AllPartitions, Channel, Connection, EachKey, OnePartition, Scan, Script, SingleKey},
    name_index::NameIndex,
};
use super::{
    Access, Args,
    call::Handler,
    errors, fill,
    merge::ResponsePolicy::{self, AllOk, InOrder, Lowest, Sum, SumOfChanges},
    olric::{self, TimeUnit},
    redis::{
        bit_fields, bits, combined_scores, dump, elements, expiry, field_expiry, hashes, hyperloglog, keys,
        lists::{self, ListEnd},
        numbers, scan,
        set_options::TimeForm::{Milliseconds, Seconds, UnixMilliseconds, UnixSeconds},
        sets::{
            self,
            Combination::{Difference, Intersection, Union},
        },
        sorted_sets::{self, RangeBy},
        strings,
    },
};
use crate::{
    entries::collection::{
        Kind,
        Order::{Ascending, Descending},
    },
    resp::{Reply, Shape, integer},
};

/// A reply copies values below 4 KiB, so reads with this many arguments copy at most 64 KiB.
pub const FEW_ARGS: usize = 16;

/// A row of the command table.
#[derive(Debug)]
#[expect(clippy::struct_excessive_bools, reason = "independent columns of the table")]
pub struct Command {
    pub id: CommandId,
    /// Name in lower case.
    pub name: &'static str,
    /// Number of arguments, or the minimum if it is negative.
    pub arity: i8,
    /// As in Redis: `write`, `readonly`, `fast`, ...
    pub flags: Flags,
    /// Derived from the flags.
    pub access: Access,
    /// Which arguments are keys.
    pub keys: Keys,
    /// The ACL category of the data that the command works on, without the `@`. [`Command::categories`] returns all.
    category: &'static str,
    /// The valid subcommands. Empty if the command has no subcommands.
    pub subcommands: &'static [Subcommand],
    pub(super) request_policy: RequestPolicy,
    pub cost: Cost,
    key_use: KeyUse,
    dialect: Dialect,
    /// The reply or the effect depends on state that only the primary has, such as exact deadlines.
    needs_primary: bool,
    /// The reply has stored values, as those of all reads and of writes such as `GETEX` do.
    returns_values: bool,
    /// The command stores in one key what it removes from another.
    pub moves_data: bool,
    /// The client's node runs the command in several steps, however its keys are routed.
    pub needs_task: bool,
    /// Even `isolation: strict` splits the command by key. `WATCH` is checked at `EXEC`, and `INVALIDATE` and
    /// `PREFETCH` must not be refused for their size.
    is_always_split: bool,
    /// In the ACL category `@dangerous`, besides its own.
    is_dangerous: bool,
    carries_password: bool,
}

/// The server whose clients a command is meant for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Dialect {
    Redis,
    /// The command has Olric's errors (rule C1, commands of Olric), and names its map.
    Olric,
}

/// How the time and memory of a command relate to the sizes of its request and reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cost {
    /// About proportional.
    Small,
    /// A short request can take long, or store much more than it contains. So such a read is not repeated after its
    /// primary has died (rule F1, repeated commands), and such a write waits for memory (rule M4, growth).
    Large,
}

impl PartialEq for Command {
    fn eq(&self, other: &Self) -> bool {
        self.id == other.id
    }
}

/// Which arguments are keys: `MSET key value [key value ...]` has `{ first: 1, last: -1, step: 2 }`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Keys {
    /// Index of the first key; 0 if there is none.
    pub first: usize,
    /// Index of the last key; -1 is the last argument. [`BY_COUNT`]: the argument before the first key is the number of
    /// keys. [`ONE_AND_BY_COUNT`]: the first key is a destination, followed by the number of source keys and those
    /// keys.
    pub last: i8,
    /// Distance between keys.
    pub step: usize,
}

pub const BY_COUNT: i8 = i8::MIN;
pub const ONE_AND_BY_COUNT: i8 = i8::MIN + 1;

impl Keys {
    /// Returns first key, last key and step as Redis' `COMMAND` reports them: without the keys that follow a count.
    fn in_redis(self) -> [i64; 3] {
        match self.last {
            BY_COUNT => [0, 0, 0],
            ONE_AND_BY_COUNT => [1, 1, 1],
            last => [self.first as i64, last.into(), self.step as i64],
        }
    }
}

/// How a command accesses each of its keys, for locks and for the ACL permissions `%R~` and `%W~`. By default a write
/// also counts as a read, so that a new command that returns data can't leak it.
#[derive(Clone, Copy, Debug)]
struct KeyUse {
    first: KeyAccess,
    others: KeyAccess,
    /// For a write that returns data with some options.
    also_reads_if: Option<fn(&Args<'_>) -> bool>,
}

/// As in Redis, neither a value's type nor its length is data.
const METADATA: KeyAccess = KeyAccess { reads: false, writes: false };
const READS: KeyAccess = KeyAccess { reads: true, writes: false };
const WRITES: KeyAccess = KeyAccess { reads: false, writes: true };
const READS_AND_WRITES: KeyAccess = KeyAccess { reads: true, writes: true };

/// Whether a request reads or writes a key's data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyAccess {
    pub reads: bool,
    pub writes: bool,
}

/// A subcommand, such as `LIST` in `CLIENT LIST`.
#[derive(Debug)]
pub struct Subcommand {
    /// Name in lower case.
    pub name: &'static str,
    /// As [`Command::arity`]; counts both names.
    pub arity: i8,
}

/// Which partitions execute a command, and how.
#[derive(Clone, Copy, Debug)]
pub(super) enum RequestPolicy {
    /// No partition: the command concerns the connection or the server.
    Connection,
    /// The partition of its key.
    SingleKey(Handler),
    /// The partition of all its keys, if they are in one.
    OnePartition(Handler, CrossSlot),
    /// The partitions of its keys.
    EachKey(Handler, ResponsePolicy),
    /// Every partition.
    AllPartitions(Handler, ResponsePolicy),
    /// Each partition in turn, as [`scan`] explains.
    Scan(Handler),
    /// The partition of the script's keys, if it has any. The script runs other commands there.
    Script,
    /// The partition of its channel, which puts the channel's messages in one order (rule P1, order of messages).
    Channel,
}

/// How a command that can't be split by key runs when its keys span partitions (rule C3, several keys).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CrossSlot {
    /// `MSETNX` and `MSETEX`, which must be atomic.
    SetAll,
    /// `SUNION`, `ZINTERSTORE` and the like run on copies of their sources.
    Combine,
    /// `ZRANGESTORE`, which needs only a part of its source.
    StoreRange,
    /// `RENAME` and `RENAMENX`.
    Rename,
    Copy,
    /// `SMOVE`.
    MoveMember,
    /// `LMOVE` and `RPOPLPUSH`.
    MoveItem,
    /// `LMPOP` and `ZMPOP`.
    PopFirst,
}

impl Command {
    /// Whether the client's node can pass a long reply on to the client in pieces, without decoding it. If so, a
    /// forward of the command reserves reply credit. Otherwise the primary sends the reply whole.
    pub fn has_plain_reply(&self) -> bool {
        match self.request_policy {
            SingleKey(_) | OnePartition(..) => true,
            _ => self.category == "string",
        }
    }

    /// Whether the reply depends only on the values of the keys, so that a replica can give it (rule H4, clean hits).
    #[inline]
    pub fn is_plain_read(&self) -> bool {
        self.access == Access::Read && matches!(self.request_policy, SingleKey(_) | EachKey(..)) && !self.needs_primary
    }

    /// Whether a plain read only asks whether or how a key exists, which doesn't count as a use for eviction.
    #[inline]
    pub fn ignores_values(&self) -> bool {
        self.category == "keyspace"
    }

    /// Whether a short request can keep a partition busy, because it goes through a large value or runs a script.
    pub fn may_take_long(&self) -> bool {
        !matches!(self.category, "string" | "keyspace" | "transaction") && !self.flags.contains(&"fast")
    }

    /// Whether nothing is lost if the command doesn't run. `EXEC` and `SCRIPT` always have the row of a read.
    pub fn only_reads(&self) -> bool {
        self.access == Access::Read && !matches!(self.category, "scripting" | "transaction")
    }

    /// Whether the command waits while its node is busy (rule M6, slow lane).
    pub fn may_be_slow(&self) -> bool {
        self.cost == Cost::Large || self.may_take_long()
    }

    /// Counts the arguments for which the reply may copy a value.
    pub fn read_args(&self, args: &[impl AsRef<[u8]>]) -> usize {
        let gets =
            self.id == CommandId::Set && args.iter().skip(3).any(|arg| arg.as_ref().eq_ignore_ascii_case(b"get"));
        if self.returns_values || gets { args.len().saturating_sub(1) } else { 0 }
    }

    /// Whether a call with so many arguments may copy megabytes.
    #[inline]
    pub fn may_copy_much(&self, args: usize) -> bool {
        args > FEW_ARGS && self.returns_values || self.cost == Cost::Large
    }

    /// Whether Redis refuses the command when its memory is full.
    pub fn needs_memory(&self) -> bool {
        self.access == Access::Write && self.flags.contains(&"denyoom")
    }

    /// Whether the command is a write that needs no memory of its own, such as `LPOP`, `DEL` or `LMOVE`.
    pub fn may_free_memory(&self) -> bool {
        self.access == Access::Write && !self.is_publish() && (!self.needs_memory() || self.moves_data)
    }

    /// Whether the command is split into several steps if its keys span partitions: see [`CrossSlot`].
    pub fn spans_slots_in_steps(&self) -> bool {
        matches!(self.request_policy, OnePartition(..)) && self.keys != SECOND_IS_KEY
    }

    /// Whether each key can go to its own partition, as those of `MGET` and `DEL` can.
    pub fn is_split_by_key(&self) -> bool {
        matches!(self.request_policy, EachKey(..))
    }

    /// Whether `isolation: strict` makes the command atomic, although it could be split by key.
    pub fn is_isolated_when_strict(&self) -> bool {
        self.is_split_by_key() && !self.is_always_split
    }

    /// Whether this is `PUBLISH` or `SPUBLISH`.
    #[inline]
    pub fn is_publish(&self) -> bool {
        matches!(self.request_policy, Channel)
    }

    /// Whether this is `SUBSCRIBE`, `UNSUBSCRIBE` or a relative.
    pub fn changes_subscriptions(&self) -> bool {
        use CommandId::{Psubscribe, Ssubscribe, Subscribe};
        matches!(self.id, Subscribe | Psubscribe | Ssubscribe) || self.ends_subscriptions()
    }

    /// Whether this is `UNSUBSCRIBE` or a relative.
    pub fn ends_subscriptions(&self) -> bool {
        matches!(self.id, CommandId::Unsubscribe | CommandId::Punsubscribe | CommandId::Sunsubscribe)
    }

    /// Whether it may change any key, as `FLUSHDB` does.
    #[inline]
    pub fn writes_all_keys(&self) -> bool {
        self.keys.first == 0 && self.access == Access::Write && !self.is_publish()
    }

    /// First key, last key and step for `COMMAND`, where shard channels count as keys.
    pub fn keys_in_redis(&self) -> [i64; 3] {
        match self.id {
            CommandId::Spublish => ONE_KEY.in_redis(),
            CommandId::Ssubscribe | CommandId::Sunsubscribe => ALL_KEYS.in_redis(),
            _ => self.keys.in_redis(),
        }
    }

    /// Whether this is `EVAL` or a relative.
    pub fn is_script(&self) -> bool {
        matches!(self.request_policy, Script)
    }

    /// Whether this is `EVALSHA` or `EVALSHA_RO`.
    pub fn names_script(&self) -> bool {
        matches!(self.id, CommandId::Evalsha | CommandId::EvalshaRo)
    }

    /// Whether a script can run the command on a partition's entries.
    pub fn is_for_scripts(&self) -> bool {
        !matches!(self.request_policy, Connection | Script) && !matches!(self.id, CommandId::Fetch | CommandId::Watch)
    }

    /// Whether the command accesses only the keys in its arguments.
    pub fn concerns_keys(&self) -> bool {
        matches!(self.request_policy, SingleKey(_) | OnePartition(..) | EachKey(..))
    }

    /// Describes the command's behaviour in a cluster, for the documentation.
    pub fn scope(&self) -> &'static str {
        match self.request_policy {
            Connection => "none",
            SingleKey(_) | Channel => "one",
            OnePartition(..) if self.keys == SECOND_IS_KEY => "one",
            OnePartition(..) | EachKey(..) | Script => "any",
            AllPartitions(..) | Scan(_) => "all",
        }
    }

    /// Whether an argument is the name of the map that it works on, as for Olric's `DM.*` commands.
    pub fn names_map(&self) -> bool {
        self.dialect == Dialect::Olric && !matches!(self.request_policy, Connection)
    }

    /// Returns the map that a request names, or `None` if it works on the selected database.
    pub fn map_in<'a, A: AsRef<[u8]>>(&self, args: &'a [A]) -> Option<&'a [u8]> {
        // `DM.SCAN` has a partition number first.
        let index = if matches!(self.request_policy, Scan(_)) { 2 } else { 1 };
        args.get(index).filter(|_| self.names_map()).map(AsRef::as_ref)
    }

    /// Returns the command's index in [`all`].
    #[inline]
    pub fn index(&self) -> usize {
        self.id as usize
    }

    /// The ACL categories of the command, or of this subcommand, without `@`, in the order of Redis.
    pub fn categories(&self, subcommand: &str) -> impl Iterator<Item = &'static str> {
        let has = |flag| self.flags.contains(&flag);
        let is_admin = self.category == "admin" && !matches!(subcommand, "cat" | "help" | "whoami")
            || self.id == CommandId::Client && matches!(subcommand, "kill" | "list" | "no-evict");
        let is_dangerous = is_admin || self.category == "dangerous" || self.is_dangerous;
        let own = |category| self.category == category;
        [
            (own("keyspace"), "keyspace"),
            (has("readonly") && !own("scripting"), "read"),
            (has("write"), "write"),
            (own("set"), "set"),
            (own("sortedset"), "sortedset"),
            (own("list"), "list"),
            (own("hash"), "hash"),
            (own("string"), "string"),
            (own("bitmap"), "bitmap"),
            (own("hyperloglog"), "hyperloglog"),
            (own("pubsub") && subcommand != "help", "pubsub"),
            (is_admin, "admin"),
            (has("fast"), "fast"),
            (!has("fast"), "slow"),
            (has("blocking"), "blocking"),
            (is_dangerous, "dangerous"),
            (own("connection"), "connection"),
            (own("transaction"), "transaction"),
            (own("scripting"), "scripting"),
        ]
        .into_iter()
        .filter_map(|(is_in, category)| is_in.then_some(category))
    }

    /// Whether the command is allowed before authentication.
    pub fn is_for_login(&self) -> bool {
        self.flags.contains(&"no_auth")
    }

    /// Whether the arguments may contain a password, so that logs and monitors must not show them.
    pub fn may_carry_password(&self) -> bool {
        self.is_for_login() || self.carries_password
    }

    /// Each key of a request, with what the request does to its data.
    pub fn key_accesses<'a>(&self, args: &'a Args<'a>) -> impl Iterator<Item = (&'a [u8], KeyAccess)> + use<'a> {
        let KeyUse { first, others, also_reads_if } = self.key_use;
        let also_reads = also_reads_if.is_some_and(|reads| reads(args));
        let accesses = std::iter::once(first).chain(std::iter::repeat(others));
        let accesses = accesses.map(move |access| KeyAccess { reads: access.reads || also_reads, ..access });
        self.keys_in(args).copied().zip(accesses)
    }

    /// The keys among a request's arguments.
    pub fn keys_in<'a, A: AsRef<[u8]>>(&self, args: &'a [A]) -> impl Iterator<Item = &'a A> + use<'a, A> {
        let Keys { first, last, step } = self.keys;
        let (alone, first) = if last == ONE_AND_BY_COUNT { (args.get(first), first + 2) } else { (None, first) };
        let end = match last {
            BY_COUNT | ONE_AND_BY_COUNT => {
                // The handler rejects an invalid count. Until then, any argument could be a key.
                let count = args.get(first - 1).and_then(|count| integer::parse(count.as_ref()));
                let count = count.and_then(|count| usize::try_from(count).ok()).unwrap_or(args.len());
                first.saturating_add(count.saturating_mul(step)).min(args.len())
            }
            last if last < 0 => args.len(),
            last => last as usize + 1,
        };
        let keys = if first == 0 { None } else { args.get(first..end) };
        alone.into_iter().chain(keys.unwrap_or_default().iter().step_by(step.max(1)))
    }

    /// Returns the prefix or tag that selects the keys that a request changes, if any. ACL permission for a key prefix
    /// also covers the tags with that prefix.
    pub fn prefix_in<'a>(&self, args: &Args<'a>) -> Option<&'a [u8]> {
        match self.id {
            CommandId::Invalidateprefix | CommandId::Invalidatetag => args.get(1).copied(),
            CommandId::DmDestroy => Some(b""),
            _ => None,
        }
    }

    /// The keys that a request reads or changes. A single `None` stands for all keys, as for `FLUSHALL`.
    pub fn affected_keys<'a, A: AsRef<[u8]>>(&self, args: &'a [A]) -> impl Iterator<Item = Option<&'a A>> + use<'a, A> {
        let mut keys = self.keys_in(args).map(Some).peekable();
        let all = (keys.peek().is_none() && self.access == Access::Write && !self.is_publish()).then_some(None);
        keys.chain(all)
    }

    /// The first key, if it is in the default map; `DM.*` commands name another map first.
    #[inline]
    pub fn key_of_default_map<'a>(&self, args: &Args<'a>) -> Option<&'a [u8]> {
        if self.keys.first == 1 { args.get(1).copied() } else { None }
    }

    #[inline]
    fn check_arity(&self, args: &Args<'_>) -> Result<(), Reply> {
        if arity_allows(self.arity, args.len()) {
            return Ok(());
        }
        Err(match self.dialect {
            Dialect::Redis => errors::arity(self.name),
            Dialect::Olric => olric::wrong_arity(args),
        })
    }

    #[inline]
    fn check_subcommand(&self, args: &Args<'_>) -> Result<(), Reply> {
        match args.get(1) {
            Some(name) if !self.subcommands.is_empty() => self.check_subcommand_arity(name, args),
            _ => Ok(()),
        }
    }

    fn check_subcommand_arity(&self, name: &[u8], args: &Args<'_>) -> Result<(), Reply> {
        let sub = self.subcommands.iter().find(|sub| name.eq_ignore_ascii_case(sub.name.as_bytes()));
        let sub = sub.ok_or_else(|| errors::unknown_subcommand(self.name, name))?;
        if arity_allows(sub.arity, args.len()) {
            Ok(())
        } else {
            Err(errors::arity(&format!("{}|{}", self.name, sub.name)))
        }
    }
}

#[inline]
fn arity_allows(arity: i8, args: usize) -> bool {
    let count = usize::from(arity.unsigned_abs());
    if arity < 0 { args >= count } else { args == count }
}

/// All commands, sorted by name.
pub fn all() -> &'static [Command] {
    ALL
}

/// The command with this name, in any case.
#[inline]
pub fn find(name: &[u8]) -> Option<&'static Command> {
    NAMES.find(name).and_then(|index| ALL.get(index))
}

impl CommandId {
    /// Returns the command's row.
    #[inline]
    pub fn row(self) -> &'static Command {
        &ALL[self as usize]
    }
}

/// Finds a request's command and checks the number of its arguments. Otherwise returns the error for the client.
#[inline]
pub fn lookup(args: &Args<'_>) -> Result<&'static Command, Reply> {
    let command = args.first().and_then(|name| find(name)).ok_or_else(|| errors::unknown_command(args))?;
    command.check_arity(args)?;
    command.check_subcommand(args)?;
    Ok(command)
}

const NO_KEYS: Keys = Keys { first: 0, last: 0, step: 0 };
const ONE_KEY: Keys = Keys { first: 1, last: 1, step: 1 };
const ALL_KEYS: Keys = Keys { first: 1, last: -1, step: 1 };
const PAIRS: Keys = Keys { first: 1, last: -1, step: 2 };
const SECOND_IS_KEY: Keys = Keys { first: 2, last: 2, step: 1 };
const KEYS_FROM_SECOND: Keys = Keys { first: 2, last: -1, step: 1 };

type Flags = &'static [&'static str];

const COUNTED_KEYS: Keys = Keys { first: 2, last: BY_COUNT, step: 1 };
const ONE_AND_COUNTED_KEYS: Keys = Keys { first: 1, last: ONE_AND_BY_COUNT, step: 1 };
const COUNTED_PAIRS: Keys = Keys { first: 2, last: BY_COUNT, step: 2 };
const TWO_KEYS: Keys = Keys { first: 1, last: 2, step: 1 };
const READ: Flags = &["readonly"];
const READ_FAST: Flags = &["readonly", "fast"];
const WRITE: Flags = &["write"];
const WRITE_FAST: Flags = &["write", "fast"];
const WRITE_MEMORY: Flags = &["write", "denyoom"];
const WRITE_MEMORY_FAST: Flags = &["write", "denyoom", "fast"];
const READ_COUNTED: Flags = &["readonly", "movablekeys"];
const WRITE_COUNTED: Flags = &["write", "movablekeys"];
const STORE_COUNTED: Flags = &["write", "denyoom", "movablekeys"];
const HANDSHAKE: Flags = &["noscript", "loading", "stale", "fast", "no_auth", "allow_busy"];
const INFORMATION: Flags = &["loading", "stale"];
const TRANSACTION: Flags = &["noscript", "loading", "stale", "fast", "allow_busy"];
const EXECUTION: Flags = &["noscript", "loading", "stale", "skip_slowlog"];

/// In this table `write` is always the first flag.
const fn access(flags: &[&str]) -> Access {
    if matches!(flags[0].as_bytes(), [b'w', b'r', b'i', b't', b'e']) { Access::Write } else { Access::Read }
}

const fn connection(name: &'static str, arity: i8, flags: Flags, category: &'static str) -> Command {
    let each_key = if matches!(access(flags), Access::Write) { READS_AND_WRITES } else { READS };
    Command {
        // `commands!` replaces the id.
        id: CommandId::Acl,
        name,
        arity,
        flags,
        access: access(flags),
        keys: NO_KEYS,
        category,
        subcommands: &[],
        request_policy: Connection,
        cost: Cost::Small,
        key_use: KeyUse { first: each_key, others: each_key, also_reads_if: None },
        dialect: Dialect::Redis,
        needs_primary: false,
        returns_values: matches!(access(flags), Access::Read),
        moves_data: false,
        needs_task: false,
        is_always_split: false,
        is_dangerous: false,
        carries_password: false,
    }
}

impl Command {
    /// Marks a row as [`Cost::Large`].
    const fn costly(self) -> Self {
        Self { cost: Cost::Large, ..self }
    }

    const fn of_olric(self) -> Self {
        Self { dialect: Dialect::Olric, ..self.on_primary() }
    }

    const fn on_primary(self) -> Self {
        Self { needs_primary: true, ..self }
    }

    const fn reading(self) -> Self {
        Self { returns_values: true, ..self }
    }

    const fn moving(self) -> Self {
        Self { moves_data: true, ..self }
    }

    const fn in_steps(self) -> Self {
        Self { needs_task: true, ..self }
    }

    const fn split_when_strict(self) -> Self {
        Self { is_always_split: true, ..self }
    }

    const fn dangerous(self) -> Self {
        Self { is_dangerous: true, ..self }
    }

    const fn with_passwords(self) -> Self {
        Self { carries_password: true, ..self }
    }

    const fn with_subcommands(self, subcommands: &'static [Subcommand]) -> Self {
        Self { subcommands, ..self }
    }

    const fn uses(self, each_key: KeyAccess) -> Self {
        self.uses_each(each_key, each_key)
    }

    const fn uses_each(self, first: KeyAccess, others: KeyAccess) -> Self {
        Self { key_use: KeyUse { first, others, also_reads_if: None }, ..self }
    }

    const fn also_reads_if(self, reads: fn(&Args<'_>) -> bool) -> Self {
        Self { key_use: KeyUse { also_reads_if: Some(reads), ..self.key_use }, ..self }
    }
}

/// A command that has subcommands.
const fn parent(name: &'static str, arity: i8, category: &'static str, subcommands: &'static [Subcommand]) -> Command {
    connection(name, arity, INFORMATION, category).with_subcommands(subcommands)
}

const fn string(name: &'static str, arity: i8, flags: Flags, keys: Keys, policy: RequestPolicy) -> Command {
    Command { keys, request_policy: policy, ..connection(name, arity, flags, "string") }
}

/// A command about one key. `category` names the kind of its value, or is `keyspace` for any kind.
const fn of_key(name: &'static str, arity: i8, flags: Flags, category: &'static str, handler: Handler) -> Command {
    let request_policy = SingleKey(handler);
    Command { keys: ONE_KEY, request_policy, ..connection(name, arity, flags, category) }
}

/// A command about several keys that can't be split by key.
const fn of_keys(
    name: &'static str,
    arity: i8,
    flags: Flags,
    category: &'static str,
    keys: Keys,
    handler: Handler,
    cross_slot: CrossSlot,
) -> Command {
    let request_policy = OnePartition(handler, cross_slot);
    Command { keys, request_policy, ..connection(name, arity, flags, category) }
}

/// A command that computes something from its keys. If it writes, its first key is the destination.
const fn combine(
    name: &'static str,
    arity: i8,
    flags: Flags,
    category: &'static str,
    keys: Keys,
    handler: Handler,
) -> Command {
    let first = if matches!(access(flags), Access::Write) { WRITES } else { READS };
    of_keys(name, arity, flags, category, keys, handler, CrossSlot::Combine).costly().uses_each(first, READS)
}

const fn key(name: &'static str, arity: i8, flags: Flags, keys: Keys, policy: RequestPolicy) -> Command {
    Command { keys, request_policy: policy, ..connection(name, arity, flags, "keyspace") }
}

/// A command of Olric about one key: `COMMAND map key ...`.
const fn olric_key(name: &'static str, arity: i8, flags: Flags, category: &'static str, handler: Handler) -> Command {
    Command { keys: SECOND_IS_KEY, ..of_key(name, arity, flags, category, handler) }.of_olric()
}

/// `EVAL` and its variants. A script's effects aren't known in advance, so all but the read-only forms count as writes.
/// Key permissions are checked for each command that the script calls.
const fn script(name: &'static str, access: Access, flags: Flags) -> Command {
    let keys = Keys { first: 3, last: BY_COUNT, step: 1 };
    Command { access, keys, request_policy: Script, ..connection(name, -3, flags, "scripting") }.costly().uses(METADATA)
}

/// Counts as a write, because it must not be repeated (rule F1, repeated commands).
const fn publishing(name: &'static str) -> Command {
    let row = connection(name, 3, &["pubsub", "loading", "stale", "fast"], "pubsub");
    Command { access: Access::Write, request_policy: Channel, ..row }
}

const fn watching(name: &'static str, handler: Handler) -> Command {
    let request_policy = EachKey(handler, InOrder);
    Command { keys: ALL_KEYS, request_policy, ..connection(name, -2, TRANSACTION, "transaction").on_primary() }
}

const fn subscribing(name: &'static str) -> Command {
    connection(name, -2, &["denyoom", "pubsub", "noscript", "loading", "stale"], "pubsub")
}

const fn unsubscribing(name: &'static str) -> Command {
    connection(name, -1, &["pubsub", "noscript", "loading", "stale"], "pubsub")
}

const fn sub(name: &'static str, arity: i8) -> Subcommand {
    Subcommand { name, arity }
}

const ACL: &[Subcommand] = &[
    sub("cat", -2),
    sub("deluser", -3),
    sub("dryrun", -4),
    sub("getuser", 3),
    sub("help", 2),
    sub("list", 2),
    sub("log", -2),
    sub("setuser", -3),
    sub("users", 2),
    sub("whoami", 2),
];
const CLIENT: &[Subcommand] = &[
    sub("caching", 3),
    sub("getname", 2),
    sub("getredir", 2),
    sub("help", 2),
    sub("id", 2),
    sub("info", 2),
    sub("kill", -3),
    sub("list", -2),
    sub("no-evict", 3),
    sub("no-touch", 3),
    sub("setinfo", 4),
    sub("setname", 3),
    sub("tracking", -3),
    sub("trackinginfo", 2),
];
const CLUSTER: &[Subcommand] = &[
    sub("help", 2),
    sub("info", 2),
    sub("keyslot", 3),
    sub("myid", 2),
    sub("nodes", 2),
    sub("shards", 2),
    sub("slots", 2),
];
const COMMAND: &[Subcommand] =
    &[sub("count", 2), sub("docs", -2), sub("getkeys", -4), sub("help", 2), sub("info", -2), sub("list", -2)];
const SCRIPT: &[Subcommand] =
    &[sub("debug", 3), sub("exists", -3), sub("flush", -2), sub("help", 2), sub("kill", 2), sub("load", 3)];
const SCRIPTS: Flags = &["noscript", "stale", "skip_monitor", "no_mandatory_keys", "movablekeys"];
const READING_SCRIPTS: Flags = &["readonly", "noscript", "stale", "skip_monitor", "no_mandatory_keys", "movablekeys"];
const MEMORY: &[Subcommand] = &[sub("help", 2), sub("usage", -3)];
const OBJECT: &[Subcommand] =
    &[sub("encoding", 3), sub("freq", 3), sub("help", 2), sub("idletime", 3), sub("refcount", 3)];
const HOTKEYS: &[Subcommand] = &[sub("get", 2), sub("help", 2), sub("reset", 2), sub("start", -2), sub("stop", 2)];
const LATENCY: &[Subcommand] = &[sub("help", 2), sub("histogram", -2), sub("latest", 2)];
const PUBSUB: &[Subcommand] = &[
    sub("channels", -2),
    sub("help", 2),
    sub("numpat", 2),
    sub("numsub", -2),
    sub("shardchannels", -2),
    sub("shardnumsub", -2),
];
const SLOWLOG: &[Subcommand] = &[sub("get", -2), sub("help", 2), sub("len", 2), sub("reset", 2)];
const CONFIG: &[Subcommand] = &[sub("get", -3), sub("help", 2), sub("set", -4)];

static ALL: &[Command] = COMMANDS;
static NAMES: NameIndex<{ COMMANDS.len() }> = INDEX;
const INDEX: NameIndex<{ COMMANDS.len() }> = {
    let mut names = [""; COMMANDS.len()];
    let mut at = 0;
    while at < names.len() {
        names[at] = COMMANDS[at].name;
        at += 1;
    }
    NameIndex::new(names)
};

/// Defines [`CommandId`] and the table from one list, so that an id is the index of its row.
macro_rules! commands {
    ($($id:ident = $row:expr,)*) => {
        /// Identifies a command. Code that treats one command specially matches on its id, never on its name.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum CommandId {
            $($id,)*
        }

        const COMMANDS: &[Command] = &[$(Command { id: CommandId::$id, ..$row },)*];
    };
}

// Sorted by name.
commands![
    Acl = parent("acl", -2, "admin", ACL).with_passwords(),
    Activity = connection("activity", 1, INFORMATION, "admin"),
    Append = of_key("append", 3, WRITE_MEMORY_FAST, "string", strings::append).costly().uses(WRITES),
    Asking = connection("asking", 1, &["fast"], "connection"),
    Auth = connection("auth", -2, HANDSHAKE, "connection"),
    Bitcount = of_key("bitcount", -2, READ, "bitmap", bits::bitcount).costly(),
    Bitfield =
        of_key("bitfield", -2, WRITE_MEMORY, "bitmap", |call| bit_fields::bitfield(call, Access::Write)).costly(),
    BitfieldRo = of_key("bitfield_ro", -2, READ_FAST, "bitmap", |call| bit_fields::bitfield(call, Access::Read)),
    Bitop = combine("bitop", -4, WRITE_MEMORY, "bitmap", KEYS_FROM_SECOND, bits::bitop),
    Bitpos = of_key("bitpos", -3, READ, "bitmap", bits::bitpos).costly(),
    Client = parent("client", -2, "connection", CLIENT),
    Cluster = parent("cluster", -2, "keyspace", CLUSTER),
    ClusterMembers = connection("cluster.members", 1, INFORMATION, "connection").of_olric(),
    ClusterRoutingtable = connection("cluster.routingtable", 1, INFORMATION, "connection").of_olric(),
    Command = parent("command", -1, "connection", COMMAND),
    Config = parent("config", -2, "admin", CONFIG).with_passwords(),
    Copy = of_keys("copy", -3, WRITE_MEMORY, "keyspace", TWO_KEYS, keys::copy, CrossSlot::Copy)
        .costly()
        .uses_each(READS, WRITES),
    Dbsize = key("dbsize", 1, READ_FAST, NO_KEYS, AllPartitions(keys::dbsize, Sum)),
    Decr = of_key("decr", 2, WRITE_MEMORY_FAST, "string", |call| numbers::add(call, -1)),
    Decrby = of_key("decrby", 3, WRITE_MEMORY_FAST, "string", numbers::decrby),
    Del = key("del", -2, WRITE, ALL_KEYS, EachKey(keys::del, SumOfChanges)).uses(WRITES),
    Delex = of_key("delex", -2, WRITE_FAST, "string", strings::delex),
    Discard = connection("discard", 1, TRANSACTION, "transaction"),
    DmCas = olric_key("dm.cas", -5, WRITE_MEMORY, "string", olric::entries::compare_and_swap),
    DmDecr = olric_key("dm.decr", 4, WRITE_MEMORY_FAST, "string", |call| olric::counters::add(call, -1)),
    DmDel = string("dm.del", -3, WRITE, KEYS_FROM_SECOND, EachKey(olric::entries::del, SumOfChanges))
        .uses(WRITES)
        .of_olric(),
    DmDestroy = key("dm.destroy", 2, WRITE, NO_KEYS, AllPartitions(olric::maps::destroy, AllOk)).of_olric().dangerous(),
    DmExpire =
        olric_key("dm.expire", 4, WRITE_FAST, "keyspace", |call| olric::entries::expire(call, TimeUnit::Seconds))
            .uses(WRITES),
    DmGet = olric_key("dm.get", -3, READ_FAST, "string", olric::entries::get),
    DmGetput = olric_key("dm.getput", -4, WRITE_MEMORY_FAST, "string", olric::entries::get_put).reading(),
    DmIncr = olric_key("dm.incr", 4, WRITE_MEMORY_FAST, "string", |call| olric::counters::add(call, 1)),
    DmIncrbyfloat = olric_key("dm.incrbyfloat", 4, WRITE_MEMORY_FAST, "string", olric::counters::incr_by_float),
    // Not `SingleKey`, because the client's node retries this command while the lock is busy.
    DmLock = of_keys("dm.lock", -4, WRITE_MEMORY, "string", SECOND_IS_KEY, olric::locks::lock, CrossSlot::Combine)
        .of_olric()
        .in_steps(),
    DmLocklease =
        olric_key("dm.locklease", 5, WRITE_FAST, "string", |call| olric::locks::lease(call, TimeUnit::Seconds)),
    DmPexpire =
        olric_key("dm.pexpire", 4, WRITE_FAST, "keyspace", |call| olric::entries::expire(call, TimeUnit::Milliseconds))
            .uses(WRITES),
    DmPlocklease =
        olric_key("dm.plocklease", 5, WRITE_FAST, "string", |call| olric::locks::lease(call, TimeUnit::Milliseconds)),
    DmPut = olric_key("dm.put", -4, WRITE_MEMORY, "string", olric::entries::put).uses(WRITES),
    DmScan = key("dm.scan", -4, READ, NO_KEYS, Scan(olric::maps::scan)).of_olric(),
    DmUnlock = olric_key("dm.unlock", 4, WRITE_FAST, "string", olric::locks::unlock),
    Dump = of_key("dump", 2, READ, "keyspace", dump::dump).costly().on_primary(),
    Echo = connection("echo", 2, &["loading", "stale", "fast"], "connection"),
    Eval = script("eval", Access::Write, SCRIPTS),
    EvalRo = script("eval_ro", Access::Read, READING_SCRIPTS),
    Evalsha = script("evalsha", Access::Write, SCRIPTS),
    EvalshaRo = script("evalsha_ro", Access::Read, READING_SCRIPTS),
    // Redis has the arity 1. The session checks the arity, because a wrong one also discards the transaction.
    Exec = connection("exec", -1, EXECUTION, "transaction"),
    Exists = key("exists", -2, READ_FAST, ALL_KEYS, EachKey(keys::exists, Sum)).uses(METADATA),
    Expire = of_key("expire", -3, WRITE_FAST, "keyspace", |call| expiry::expire(call, Seconds)).uses(WRITES),
    Expireat = of_key("expireat", -3, WRITE_FAST, "keyspace", |call| expiry::expire(call, UnixSeconds)).uses(WRITES),
    Expiretime = of_key("expiretime", 2, READ_FAST, "keyspace", |call| expiry::ttl(call, UnixSeconds)).on_primary(),
    Fetch = of_key("fetch", -2, READ_FAST, "string", fill::fetch).on_primary(),
    Fill = of_key("fill", -4, WRITE_MEMORY_FAST, "string", fill::fill).uses(WRITES),
    Fillrelease = of_key("fillrelease", 3, WRITE_FAST, "string", fill::fillrelease).uses(WRITES),
    Fillrenew = of_key("fillrenew", 4, WRITE_FAST, "string", fill::fillrenew).uses(WRITES),
    Flushall = key("flushall", -1, WRITE, NO_KEYS, AllPartitions(keys::flushall, AllOk)).dangerous(),
    Flushdb = key("flushdb", -1, WRITE, NO_KEYS, AllPartitions(keys::flushdb, AllOk)).dangerous(),
    Get = of_key("get", 2, READ_FAST, "string", strings::get),
    Getbit = of_key("getbit", 3, READ_FAST, "bitmap", bits::getbit),
    Getdel = of_key("getdel", 2, WRITE_FAST, "string", strings::getdel).reading(),
    Getex = of_key("getex", -2, WRITE_FAST, "string", strings::getex).reading(),
    Getrange = of_key("getrange", 4, READ, "string", strings::getrange),
    Getset = of_key("getset", 3, WRITE_MEMORY_FAST, "string", strings::getset).reading(),
    Hdel = of_key("hdel", -3, WRITE_FAST, "hash", |call| elements::remove(call, Kind::Hash)).uses(WRITES),
    Hello = connection("hello", -1, HANDSHAKE, "connection"),
    Hexists = of_key("hexists", 3, READ_FAST, "hash", |call| elements::contains(call, Kind::Hash)).uses(METADATA),
    Hexpire = of_key("hexpire", -6, WRITE_FAST, "hash", |call| field_expiry::expire(call, Seconds)).uses(WRITES),
    Hexpireat =
        of_key("hexpireat", -6, WRITE_FAST, "hash", |call| field_expiry::expire(call, UnixSeconds)).uses(WRITES),
    Hexpiretime = of_key("hexpiretime", -5, READ_FAST, "hash", |call| field_expiry::ttl(call, UnixSeconds)),
    Hget = of_key("hget", 3, READ_FAST, "hash", hashes::hget),
    Hgetall = of_key("hgetall", 2, READ, "hash", |call| call.reply_all_elements(Kind::Hash, Shape::Fields)),
    Hgetdel = of_key("hgetdel", -5, WRITE_FAST, "hash", field_expiry::hgetdel).reading(),
    Hgetex = of_key("hgetex", -5, WRITE_FAST, "hash", field_expiry::hgetex).reading(),
    Hincrby = of_key("hincrby", 4, WRITE_MEMORY_FAST, "hash", hashes::hincrby),
    Hincrbyfloat = of_key("hincrbyfloat", 4, WRITE_MEMORY_FAST, "hash", hashes::hincrbyfloat),
    Hkeys = of_key("hkeys", 2, READ, "hash", |call| call.reply_all_elements(Kind::Hash, Shape::Names)),
    Hlen = of_key("hlen", 2, READ_FAST, "hash", |call| elements::length(call, Kind::Hash)).uses(METADATA),
    Hmget = of_key("hmget", -3, READ_FAST, "hash", hashes::hmget),
    Hmset = of_key("hmset", -4, WRITE_MEMORY_FAST, "hash", hashes::hmset).uses(WRITES),
    Hotkeys = parent("hotkeys", -2, "admin", HOTKEYS),
    Hpersist = of_key("hpersist", -5, WRITE_FAST, "hash", field_expiry::hpersist).uses(WRITES),
    Hpexpire = of_key("hpexpire", -6, WRITE_FAST, "hash", |call| field_expiry::expire(call, Milliseconds)).uses(WRITES),
    Hpexpireat =
        of_key("hpexpireat", -6, WRITE_FAST, "hash", |call| field_expiry::expire(call, UnixMilliseconds)).uses(WRITES),
    Hpexpiretime = of_key("hpexpiretime", -5, READ_FAST, "hash", |call| field_expiry::ttl(call, UnixMilliseconds)),
    Hpttl = of_key("hpttl", -5, READ_FAST, "hash", |call| field_expiry::ttl(call, Milliseconds)),
    Hrandfield = of_key("hrandfield", -2, READ, "hash", hashes::hrandfield).costly(),
    Hscan = of_key("hscan", -3, READ, "hash", hashes::hscan).costly(),
    Hset = of_key("hset", -4, WRITE_MEMORY_FAST, "hash", hashes::hset).uses(WRITES),
    Hsetex = of_key("hsetex", -6, WRITE_MEMORY_FAST, "hash", field_expiry::hsetex).uses(WRITES),
    Hsetnx = of_key("hsetnx", 4, WRITE_MEMORY_FAST, "hash", hashes::hsetnx).uses(WRITES),
    Hstrlen = of_key("hstrlen", 3, READ_FAST, "hash", hashes::hstrlen).uses(METADATA),
    Httl = of_key("httl", -5, READ_FAST, "hash", |call| field_expiry::ttl(call, Seconds)),
    Hvals = of_key("hvals", 2, READ, "hash", |call| call.reply_all_elements(Kind::Hash, Shape::Values)),
    Incr = of_key("incr", 2, WRITE_MEMORY_FAST, "string", |call| numbers::add(call, 1)),
    Incrby = of_key("incrby", 3, WRITE_MEMORY_FAST, "string", numbers::incrby),
    Incrbyfloat = of_key("incrbyfloat", 3, WRITE_MEMORY_FAST, "string", numbers::incrbyfloat),
    Info = connection("info", -1, INFORMATION, "dangerous"),
    Invalidate = key("invalidate", -2, WRITE, ALL_KEYS, EachKey(fill::invalidate, SumOfChanges))
        .uses(WRITES)
        .split_when_strict(),
    Invalidateprefix = key("invalidateprefix", 2, WRITE, NO_KEYS, AllPartitions(fill::invalidateprefix, AllOk)),
    Invalidatetag = key("invalidatetag", 2, WRITE, NO_KEYS, AllPartitions(fill::invalidatetag, AllOk)),
    Keys = key("keys", 2, READ, NO_KEYS, Scan(scan::scan)).dangerous(),
    Latency = parent("latency", -2, "admin", LATENCY),
    Lindex = of_key("lindex", 3, READ, "list", lists::lindex),
    Linsert = of_key("linsert", 5, WRITE_MEMORY, "list", lists::linsert).costly().uses(WRITES),
    Llen = of_key("llen", 2, READ_FAST, "list", |call| elements::length(call, Kind::List)).uses(METADATA),
    Lmove = of_keys("lmove", 5, WRITE_MEMORY, "list", TWO_KEYS, lists::lmove, CrossSlot::MoveItem)
        .uses_each(READS_AND_WRITES, WRITES)
        .moving(),
    Lmpop = of_keys("lmpop", -4, WRITE_COUNTED, "list", COUNTED_KEYS, lists::lmpop, CrossSlot::PopFirst),
    Lpop = of_key("lpop", -2, WRITE_FAST, "list", |call| lists::pop(call, ListEnd::Left)),
    Lpos = of_key("lpos", -3, READ, "list", lists::lpos).costly(),
    Lpush = of_key("lpush", -3, WRITE_MEMORY_FAST, "list", |call| lists::push_items(call, ListEnd::Left)).uses(WRITES),
    Lpushx = of_key("lpushx", -3, WRITE_MEMORY_FAST, "list", |call| lists::push_to_existing(call, ListEnd::Left))
        .uses(WRITES),
    Lrange = of_key("lrange", 4, READ, "list", lists::lrange),
    Lrem = of_key("lrem", 4, WRITE, "list", lists::lrem).uses(WRITES),
    Lset = of_key("lset", 4, WRITE_MEMORY, "list", lists::lset).uses(WRITES),
    Ltrim = of_key("ltrim", 4, WRITE, "list", lists::ltrim).uses(WRITES),
    Memory = of_keys("memory", -2, READ, "", SECOND_IS_KEY, keys::memory, CrossSlot::Combine)
        .uses(METADATA)
        .with_subcommands(MEMORY),
    Mget = string("mget", -2, READ_FAST, ALL_KEYS, EachKey(strings::mget, InOrder)),
    Monitor = connection("monitor", 1, &["admin", "noscript", "loading", "stale"], "admin"),
    Move = of_key("move", 3, WRITE_FAST, "keyspace", keys::r#move).costly().moving(),
    Mset = string("mset", -3, WRITE_MEMORY, PAIRS, EachKey(strings::mset, AllOk)).uses(WRITES),
    Msetex =
        of_keys("msetex", -4, STORE_COUNTED, "string", COUNTED_PAIRS, strings::msetex, CrossSlot::SetAll).uses(WRITES),
    Msetnx = of_keys("msetnx", -3, WRITE_MEMORY, "string", PAIRS, strings::msetnx, CrossSlot::SetAll).uses(WRITES),
    Multi = connection("multi", 1, TRANSACTION, "transaction"),
    Object = of_keys("object", -2, READ, "keyspace", SECOND_IS_KEY, keys::object, CrossSlot::Combine)
        .uses(METADATA)
        .with_subcommands(OBJECT),
    Persist = of_key("persist", 2, WRITE_FAST, "keyspace", expiry::persist).uses(WRITES),
    Pexpire = of_key("pexpire", -3, WRITE_FAST, "keyspace", |call| expiry::expire(call, Milliseconds)).uses(WRITES),
    Pexpireat =
        of_key("pexpireat", -3, WRITE_FAST, "keyspace", |call| expiry::expire(call, UnixMilliseconds)).uses(WRITES),
    Pexpiretime =
        of_key("pexpiretime", 2, READ_FAST, "keyspace", |call| expiry::ttl(call, UnixMilliseconds)).on_primary(),
    Pfadd = of_key("pfadd", -2, WRITE_MEMORY_FAST, "hyperloglog", hyperloglog::pfadd).uses(WRITES),
    Pfcount = combine("pfcount", -2, READ, "hyperloglog", ALL_KEYS, hyperloglog::pfcount),
    Pfmerge = combine("pfmerge", -2, WRITE_MEMORY, "hyperloglog", ALL_KEYS, hyperloglog::pfmerge)
        .uses_each(READS_AND_WRITES, READS),
    Ping = connection("ping", -1, &["fast"], "connection"),
    Prefetch = string("prefetch", -2, READ, ALL_KEYS, EachKey(fill::loader_steps::prefetch, Sum))
        .on_primary()
        .split_when_strict(),
    Psetex = of_key("psetex", 4, WRITE_MEMORY, "string", |call| strings::setex(call, Milliseconds)).uses(WRITES),
    Psubscribe = subscribing("psubscribe"),
    Pttl = of_key("pttl", 2, READ_FAST, "keyspace", |call| expiry::ttl(call, Milliseconds)).on_primary(),
    Publish = publishing("publish"),
    Pubsub = parent("pubsub", -2, "pubsub", PUBSUB),
    Punsubscribe = unsubscribing("punsubscribe"),
    Quit = connection("quit", -1, HANDSHAKE, "connection"),
    Randomkey = key("randomkey", 1, READ, NO_KEYS, AllPartitions(keys::randomkey, Lowest)).costly(),
    Readonly = connection("readonly", 1, &["loading", "stale", "fast"], "connection"),
    Readwrite = connection("readwrite", 1, &["loading", "stale", "fast"], "connection"),
    Rename = of_keys("rename", 3, WRITE, "keyspace", TWO_KEYS, keys::rename, CrossSlot::Rename)
        .costly()
        .uses_each(READS_AND_WRITES, WRITES)
        .moving(),
    Renamenx = of_keys("renamenx", 3, WRITE_FAST, "keyspace", TWO_KEYS, keys::renamenx, CrossSlot::Rename)
        .costly()
        .uses_each(READS_AND_WRITES, WRITES)
        .moving(),
    Reset = connection("reset", 1, HANDSHAKE, "connection"),
    Restore = of_key("restore", -4, WRITE_MEMORY, "keyspace", dump::restore).uses(WRITES).dangerous(),
    Role = connection("role", 1, &["noscript", "loading", "stale", "fast"], "admin"),
    Rpop = of_key("rpop", -2, WRITE_FAST, "list", |call| lists::pop(call, ListEnd::Right)),
    Rpoplpush = of_keys("rpoplpush", 3, WRITE_MEMORY, "list", TWO_KEYS, lists::rpoplpush, CrossSlot::MoveItem)
        .uses_each(READS_AND_WRITES, WRITES)
        .moving(),
    Rpush = of_key("rpush", -3, WRITE_MEMORY_FAST, "list", |call| lists::push_items(call, ListEnd::Right)).uses(WRITES),
    Rpushx = of_key("rpushx", -3, WRITE_MEMORY_FAST, "list", |call| lists::push_to_existing(call, ListEnd::Right))
        .uses(WRITES),
    Sadd = of_key("sadd", -3, WRITE_MEMORY_FAST, "set", sets::sadd).uses(WRITES),
    Scan = key("scan", -2, &["readonly"], NO_KEYS, Scan(scan::scan)),
    Scard = of_key("scard", 2, READ_FAST, "set", |call| elements::length(call, Kind::Set)).uses(METADATA),
    Script = parent("script", -2, "scripting", SCRIPT).in_steps(),
    Sdiff = combine("sdiff", -2, READ, "set", ALL_KEYS, |call| sets::reply(call, Difference)),
    Sdiffstore = combine("sdiffstore", -3, WRITE_MEMORY, "set", ALL_KEYS, |call| sets::store(call, Difference)),
    Select = connection("select", 2, &["loading", "stale", "fast"], "connection"),
    Set = of_key("set", -3, WRITE_MEMORY, "string", strings::set).uses(WRITES).also_reads_if(strings::set_reads),
    Setbit = of_key("setbit", 4, WRITE_MEMORY, "bitmap", bits::setbit).costly(),
    Setex = of_key("setex", 4, WRITE_MEMORY, "string", |call| strings::setex(call, Seconds)).uses(WRITES),
    Setnx = of_key("setnx", 3, WRITE_MEMORY_FAST, "string", strings::setnx).uses(WRITES),
    Setrange = of_key("setrange", 4, WRITE_MEMORY, "string", strings::setrange).costly().uses(WRITES),
    Sinter = combine("sinter", -2, READ, "set", ALL_KEYS, |call| sets::reply(call, Intersection)),
    Sintercard = combine("sintercard", -3, READ_COUNTED, "set", COUNTED_KEYS, sets::sintercard),
    Sinterstore = combine("sinterstore", -3, WRITE_MEMORY, "set", ALL_KEYS, |call| sets::store(call, Intersection)),
    Sismember = of_key("sismember", 3, READ_FAST, "set", |call| elements::contains(call, Kind::Set)).uses(METADATA),
    Slowlog = parent("slowlog", -2, "admin", SLOWLOG),
    Smembers = of_key("smembers", 2, READ, "set", |call| call.reply_all_elements(Kind::Set, Shape::Members)),
    Smismember = of_key("smismember", -3, READ_FAST, "set", sets::smismember),
    Smove = of_keys("smove", 4, WRITE_FAST, "set", TWO_KEYS, sets::smove, CrossSlot::MoveMember)
        .uses_each(READS_AND_WRITES, WRITES)
        .moving(),
    Spop = of_key("spop", -2, WRITE_FAST, "set", sets::spop),
    Spublish = publishing("spublish"),
    Srandmember = of_key("srandmember", -2, READ, "set", sets::srandmember).costly(),
    Srem = of_key("srem", -3, WRITE_FAST, "set", |call| elements::remove(call, Kind::Set)).uses(WRITES),
    Sscan = of_key("sscan", -3, READ, "set", sets::sscan).costly(),
    Ssubscribe = subscribing("ssubscribe"),
    Stats = connection("stats", -1, INFORMATION, "dangerous").of_olric(),
    Strlen = of_key("strlen", 2, READ_FAST, "string", strings::strlen).uses(METADATA),
    Subscribe = subscribing("subscribe"),
    Substr = of_key("substr", 4, READ, "string", strings::getrange),
    Sunion = combine("sunion", -2, READ, "set", ALL_KEYS, |call| sets::reply(call, Union)),
    Sunionstore = combine("sunionstore", -3, WRITE_MEMORY, "set", ALL_KEYS, |call| sets::store(call, Union)),
    Sunsubscribe = unsubscribing("sunsubscribe"),
    Time = connection("time", 1, &["loading", "stale", "fast"], ""),
    Touch = key("touch", -2, READ_FAST, ALL_KEYS, EachKey(keys::touch, Sum)).uses(METADATA).on_primary(),
    Ttl = of_key("ttl", 2, READ_FAST, "keyspace", |call| expiry::ttl(call, Seconds)).on_primary(),
    Type = of_key("type", 2, READ_FAST, "keyspace", keys::r#type).uses(METADATA),
    Unlink = key("unlink", -2, WRITE_FAST, ALL_KEYS, EachKey(keys::del, SumOfChanges)).uses(WRITES),
    Unsubscribe = unsubscribing("unsubscribe"),
    Unwatch = connection("unwatch", 1, TRANSACTION, "transaction"),
    Wait = connection("wait", 3, &["blocking"], "connection"),
    Watch = watching("watch", keys::watch).uses(METADATA).split_when_strict().in_steps(),
    Zadd = of_key("zadd", -4, WRITE_MEMORY_FAST, "sortedset", sorted_sets::zadd).uses(WRITES),
    Zcard = of_key("zcard", 2, READ_FAST, "sortedset", |call| elements::length(call, Kind::SortedSet)).uses(METADATA),
    Zcount = of_key("zcount", 4, READ_FAST, "sortedset", |call| sorted_sets::count(call, RangeBy::Score)),
    Zdiff =
        combine("zdiff", -3, READ_COUNTED, "sortedset", COUNTED_KEYS, |call| combined_scores::reply(call, Difference)),
    Zdiffstore = combine("zdiffstore", -4, STORE_COUNTED, "sortedset", ONE_AND_COUNTED_KEYS, |call| {
        combined_scores::store(call, Difference)
    }),
    Zincrby = of_key("zincrby", 4, WRITE_MEMORY_FAST, "sortedset", sorted_sets::zincrby),
    Zinter = combine("zinter", -3, READ_COUNTED, "sortedset", COUNTED_KEYS, |call| {
        combined_scores::reply(call, Intersection)
    }),
    Zintercard = combine("zintercard", -3, READ_COUNTED, "sortedset", COUNTED_KEYS, combined_scores::zintercard),
    Zinterstore = combine("zinterstore", -4, STORE_COUNTED, "sortedset", ONE_AND_COUNTED_KEYS, |call| {
        combined_scores::store(call, Intersection)
    }),
    Zlexcount = of_key("zlexcount", 4, READ_FAST, "sortedset", |call| sorted_sets::count(call, RangeBy::Name)),
    Zmpop = of_keys("zmpop", -4, WRITE_COUNTED, "sortedset", COUNTED_KEYS, sorted_sets::zmpop, CrossSlot::PopFirst),
    Zmscore = of_key("zmscore", -3, READ_FAST, "sortedset", sorted_sets::zmscore),
    Zpopmax = of_key("zpopmax", -2, WRITE_FAST, "sortedset", |call| sorted_sets::pop(call, Descending)),
    Zpopmin = of_key("zpopmin", -2, WRITE_FAST, "sortedset", |call| sorted_sets::pop(call, Ascending)),
    Zrandmember = of_key("zrandmember", -2, READ, "sortedset", sorted_sets::zrandmember).costly(),
    Zrange = of_key("zrange", -4, READ, "sortedset", sorted_sets::zrange),
    Zrangebylex =
        of_key("zrangebylex", -4, READ, "sortedset", |call| sorted_sets::range(call, RangeBy::Name, Ascending)),
    Zrangebyscore =
        of_key("zrangebyscore", -4, READ, "sortedset", |call| sorted_sets::range(call, RangeBy::Score, Ascending)),
    Zrangestore = of_keys(
        "zrangestore",
        -5,
        WRITE_MEMORY,
        "sortedset",
        TWO_KEYS,
        sorted_sets::zrangestore,
        CrossSlot::StoreRange
    )
    .costly()
    .uses_each(WRITES, READS),
    Zrank = of_key("zrank", -3, READ_FAST, "sortedset", |call| sorted_sets::rank(call, Ascending)),
    Zrem = of_key("zrem", -3, WRITE_FAST, "sortedset", |call| elements::remove(call, Kind::SortedSet)).uses(WRITES),
    Zremrangebylex =
        of_key("zremrangebylex", 4, WRITE, "sortedset", |call| sorted_sets::remove(call, RangeBy::Name)).uses(WRITES),
    Zremrangebyrank =
        of_key("zremrangebyrank", 4, WRITE, "sortedset", |call| sorted_sets::remove(call, RangeBy::Rank)).uses(WRITES),
    Zremrangebyscore =
        of_key("zremrangebyscore", 4, WRITE, "sortedset", |call| sorted_sets::remove(call, RangeBy::Score))
            .uses(WRITES),
    Zrevrange = of_key("zrevrange", -4, READ, "sortedset", sorted_sets::zrevrange),
    Zrevrangebylex =
        of_key("zrevrangebylex", -4, READ, "sortedset", |call| sorted_sets::range(call, RangeBy::Name, Descending)),
    Zrevrangebyscore =
        of_key("zrevrangebyscore", -4, READ, "sortedset", |call| sorted_sets::range(call, RangeBy::Score, Descending)),
    Zrevrank = of_key("zrevrank", -3, READ_FAST, "sortedset", |call| sorted_sets::rank(call, Descending)),
    Zscan = of_key("zscan", -3, READ, "sortedset", sorted_sets::zscan).costly(),
    Zscore = of_key("zscore", 3, READ_FAST, "sortedset", sorted_sets::zscore),
    Zunion = combine("zunion", -3, READ_COUNTED, "sortedset", COUNTED_KEYS, |call| combined_scores::reply(call, Union)),
    Zunionstore = combine("zunionstore", -4, STORE_COUNTED, "sortedset", ONE_AND_COUNTED_KEYS, |call| {
        combined_scores::store(call, Union)
    }),
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_are_sorted_and_found() {
        assert!(COMMANDS.is_sorted_by(|a, b| a.name < b.name));
        for command in all() {
            assert_eq!(find(command.name.to_ascii_uppercase().as_bytes()).map(|found| found.name), Some(command.name));
            assert_eq!(command.id.row().name, command.name);
            assert_eq!(format!("{:?}", command.id).to_lowercase(), command.name.replace(['.', '_'], ""));
            let is_script = command.is_script() && !command.flags.contains(&"readonly");
            let is_write = command.flags.contains(&"write") || is_script || command.is_publish();
            assert_eq!(command.access == Access::Write, is_write, "{}", command.name);
            // There may be no key if another argument counts them, or is a subcommand.
            let has_key = command.keys.last != BY_COUNT && command.subcommands.is_empty();
            let needed = command.keys.first + usize::from(has_key);
            assert!(command.keys.first == 0 || usize::from(command.arity.unsigned_abs()) >= needed, "{}", command.name);
        }
        for other in [&b"nothing"[..], &[b'x'; 300], b"\0get", b"get\0", b"", b"dm\x0eget", b"g\xc5t", b"g%t"] {
            assert!(find(other).is_none(), "{other:?}");
        }
        assert!(find(b"cluster.rXXXingtable").is_none());
        assert_eq!(find(b"gEt").map(|found| found.id), Some(CommandId::Get));
    }
}
