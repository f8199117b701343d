//! Names the keyspace events of a change as Redis does (rule Y1, keyspace events).
//!
//! Events are derived from a command and the changes that it returned, so commands know nothing of them. `LPOP` that
//! removes the last item returns one change, the removal of the key, which is the events `lpop` and `del`.

use mizuya_settings::keyspace_flags::KeyspaceFlags as Class;
use smallvec::SmallVec;

pub use super::call::STEP_OF;
use super::{
    Args,
    command_table::{Command, CommandId as Id},
};
use crate::{
    clock::Millis,
    entries::{Cause, Change, Store},
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyspaceEvent {
    pub class: Class,
    pub name: &'static str,
}

pub type KeyspaceEvents = SmallVec<KeyspaceEvent, 4>;

const fn event(class: Class, name: &'static str) -> KeyspaceEvent {
    KeyspaceEvent { class, name }
}

const DEL: KeyspaceEvent = event(Class::GENERIC, "del");
const EXPIRE: KeyspaceEvent = event(Class::GENERIC, "expire");
pub const EXPIRED: KeyspaceEvent = event(Class::EXPIRED, "expired");
const NEW: KeyspaceEvent = event(Class::NEW, "new");
const SET: KeyspaceEvent = event(Class::STRING, "set");
pub const EVICTED: KeyspaceEvent = event(Class::EVICTED, "evicted");

/// Returns the events of a change that removes expired fields of a hash.
pub fn of_expired_fields(change: &Change<'_>) -> KeyspaceEvents {
    let deletion = matches!(change, Change::Remove { .. }).then_some(DEL);
    [event(Class::HASH, "hexpired")].into_iter().chain(deletion).collect()
}

/// Returns the events of a change that a command is about to make in `store`.
pub fn of_command(
    command: &Command,
    args: &Args<'_>,
    change: &Change<'_>,
    store: &Store,
    now: Millis,
) -> KeyspaceEvents {
    let mut events = KeyspaceEvents::new();
    let Some((map, key)) = change.entry() else { return events };
    let is_removal = matches!(change, Change::Remove { cause: Cause::Deleted, .. });
    let id = step_of(command, args).unwrap_or(command.id);
    if store.peek(map, &key[..], now).is_none() {
        // The command replaces an expired value before active expiry finds it, so the `expired` event is emitted here.
        events.extend(store.stored_version(map, key).map(|_| EXPIRED));
        if is_removal {
            return events;
        }
        events.push(NEW);
    } else if !is_removal && matches!(id, Id::Rename | Id::Copy | Id::Restore) {
        // Redis deletes the key that these commands replace.
        events.push(NEW);
    }
    let call = Call { id, args, key, is_removal };
    events.extend(
        call.of_generic_command()
            .or_else(|| call.of_string_command())
            .or_else(|| call.of_collection_command())
            .unwrap_or_default(),
    );
    if is_removal && !matches!(id, Id::Rename | Id::Renamenx | Id::Move) {
        events.push(DEL);
    }
    events
}

fn step_of(command: &Command, args: &Args<'_>) -> Option<Id> {
    let [_, _, .., option, name] = args else { return None };
    let is_step = matches!(command.id, Id::Restore | Id::Delex) && *option == STEP_OF;
    super::command_table::find(name).filter(|_| is_step).map(|command| command.id)
}

/// One change of a command. Its methods return the events before a final `del`, or none for a command of another kind.
struct Call<'a> {
    id: Id,
    args: &'a Args<'a>,
    key: &'a [u8],
    is_removal: bool,
}

impl Call<'_> {
    fn name(&self) -> &'static str {
        self.id.row().name
    }

    /// Whether one of these words is among the arguments from `first` on, before the list of tags or fields.
    fn has_option(&self, first: usize, words: &[&str]) -> bool {
        let is = |arg: &[u8], word: &str| arg.eq_ignore_ascii_case(word.as_bytes());
        let mut options = self.args.iter().skip(first).take_while(|arg| !is(arg, "tags") && !is(arg, "fields"));
        options.any(|arg| words.iter().any(|word| is(arg, word)))
    }

    fn has_ttl(&self, first: usize) -> bool {
        self.has_option(first, &["ex", "px", "exat", "pxat"])
    }

    fn is_key(&self, index: usize) -> bool {
        self.args.get(index) == Some(&self.key)
    }

    fn of_generic_command(&self) -> Option<KeyspaceEvents> {
        let name = match self.id {
            Id::Rename | Id::Renamenx if self.is_removal => "rename_from",
            Id::Rename | Id::Renamenx => "rename_to",
            Id::Move if self.is_removal => "move_from",
            Id::Move => "move_to",
            _ if self.is_removal => return None,
            Id::Copy => "copy_to",
            Id::Restore => "restore",
            Id::Persist => "persist",
            Id::Getex if self.has_option(2, &["persist"]) => "persist",
            Id::Getex
            | Id::Expire
            | Id::Expireat
            | Id::Pexpire
            | Id::Pexpireat
            | Id::DmExpire
            | Id::DmPexpire
            | Id::DmLocklease
            | Id::DmPlocklease => "expire",
            _ => return None,
        };
        Some([event(Class::GENERIC, name)].into())
    }

    fn of_string_command(&self) -> Option<KeyspaceEvents> {
        let name = match self.id {
            _ if self.is_removal => return None,
            Id::Setex | Id::Psetex => return Some([SET, EXPIRE].into()),
            Id::Set if self.has_ttl(3) => return Some([SET, EXPIRE].into()),
            Id::Fill | Id::DmPut if self.has_ttl(4) => return Some([SET, EXPIRE].into()),
            Id::Msetex if self.has_ttl(self.args.len().saturating_sub(3)) => return Some([EXPIRE, SET].into()),
            Id::Set
            | Id::Setnx
            | Id::Getset
            | Id::Mset
            | Id::Msetnx
            | Id::Msetex
            | Id::Bitop
            | Id::Fill
            | Id::DmPut
            | Id::DmGetput
            | Id::DmCas
            | Id::DmLock => "set",
            Id::Incr | Id::Incrby | Id::Decr | Id::Decrby | Id::DmIncr | Id::DmDecr => "incrby",
            Id::Incrbyfloat | Id::DmIncrbyfloat => "incrbyfloat",
            Id::Setbit | Id::Bitfield => "setbit",
            Id::Pfadd | Id::Pfmerge => "pfadd",
            Id::Append | Id::Setrange => self.name(),
            _ => return None,
        };
        Some([event(Class::STRING, name)].into())
    }

    fn of_collection_command(&self) -> Option<KeyspaceEvents> {
        let hash = |name| event(Class::HASH, name);
        let list = |name| event(Class::LIST, name);
        let set = |name| event(Class::SET, name);
        let sorted_set = |name| event(Class::SORTED_SET, name);
        let is_left = |index: usize| self.args.get(index).is_some_and(|end| end.eq_ignore_ascii_case(b"left"));
        // The end or order of `LMPOP` and `ZMPOP` comes before an optional `COUNT n`.
        let has_count = self.args.iter().nth_back(1).is_some_and(|word| word.eq_ignore_ascii_case(b"count"));
        let choice = self.args.len().saturating_sub(if has_count { 3 } else { 1 });
        let single = match self.id {
            Id::Lmove | Id::Rpoplpush => {
                let push = list(if self.id == Id::Rpoplpush || is_left(4) { "lpush" } else { "rpush" });
                let pop = list(if is_left(3) { "lpop" } else { "rpop" });
                return Some(self.is_key(2).then_some(push).into_iter().chain(self.is_key(1).then_some(pop)).collect());
            }
            Id::Hsetex if self.has_ttl(2) && !self.is_removal => return Some([hash("hset"), hash("hexpire")].into()),
            Id::Hset | Id::Hmset | Id::Hsetnx | Id::Hsetex if !self.is_removal => hash("hset"),
            Id::Hincrby | Id::Hincrbyfloat | Id::Hdel | Id::Hpersist => hash(self.name()),
            Id::Hgetdel => hash("hdel"),
            Id::Hgetex if self.has_option(2, &["persist"]) => hash("hpersist"),
            Id::Hgetex | Id::Hexpire | Id::Hexpireat | Id::Hpexpire | Id::Hpexpireat => {
                hash(if self.is_removal { "hdel" } else { "hexpire" })
            }
            Id::Lpush | Id::Lpushx => list("lpush"),
            Id::Rpush | Id::Rpushx => list("rpush"),
            Id::Lpop | Id::Rpop | Id::Linsert | Id::Lset | Id::Lrem | Id::Ltrim => list(self.name()),
            Id::Lmpop => list(if is_left(choice) { "lpop" } else { "rpop" }),
            Id::Sadd | Id::Srem | Id::Spop => set(self.name()),
            Id::Smove => set(if self.is_key(1) { "srem" } else { "sadd" }),
            Id::Sinterstore | Id::Sunionstore | Id::Sdiffstore if !self.is_removal => set(self.name()),
            Id::Zadd if self.args.iter().skip(2).take(5).any(|arg| arg.eq_ignore_ascii_case(b"incr")) => {
                sorted_set("zincr")
            }
            Id::Zincrby => sorted_set("zincr"),
            Id::Zadd
            | Id::Zrem
            | Id::Zremrangebylex
            | Id::Zremrangebyrank
            | Id::Zremrangebyscore
            | Id::Zpopmin
            | Id::Zpopmax => sorted_set(self.name()),
            Id::Zmpop => sorted_set(if self.has_option(choice, &["min"]) { "zpopmin" } else { "zpopmax" }),
            Id::Zinterstore | Id::Zunionstore | Id::Zdiffstore | Id::Zrangestore if !self.is_removal => {
                sorted_set(self.name())
            }
            _ => return None,
        };
        Some([single].into())
    }
}
