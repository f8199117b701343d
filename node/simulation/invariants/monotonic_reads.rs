//! A read that begins after another read has completed never returns an older value. Otherwise a client that reloads a
//! page sees its last change disappear. After a network split in which both sides continued, this holds from the time
//! when the sides have merged.

use crate::{
    workload::{Entry, Found, Read, Rules, Write},
    world::{EntryKey, Violation},
};

pub(crate) const NAME: &str = "monotonic_reads";

/// With a read quorum of 1 a value may be read before it is acknowledged, and then be lost.
fn may_be_lost_after_read(write: &Write, rules: &Rules) -> bool {
    rules.read_quorum <= 1 && write.acknowledged().is_none()
}

/// Reads that were invoked before `since` are ignored.
pub(crate) fn check(key: EntryKey, entry: &Entry, read: &Read, since: u64, rules: &Rules) -> Option<Violation> {
    let earlier = entry.reads.iter().filter(|earlier| earlier.invoked >= since);
    let known = |earlier: &&Read| rules.must_see(read, earlier.completed, earlier.via);
    let earlier = earlier.filter(|earlier| earlier.found != read.found).filter(known);
    for seen in earlier {
        let Found::Value(value) = seen.found else { continue };
        let Some(write) = entry.write(value).filter(|write| !may_be_lost_after_read(write, rules)) else { continue };
        let is_older = match read.found {
            Found::Nothing => !entry.may_be_removed(write, read.completed, rules),
            Found::Value(found) => {
                entry.visible_by(found) < write.invoked || was_read_before(entry, found, seen, rules)
            }
            Found::Foreign => false,
        };
        if is_older {
            return Some(Violation::new(NAME, format!("{key:?} goes back in time: {read:?} after {seen:?}")));
        }
    }
    None
}

/// Whether `value` was read before the read `seen`. If so, it cannot be newer than the result of `seen`.
fn was_read_before(entry: &Entry, value: u64, seen: &Read, rules: &Rules) -> bool {
    let before = |first: &&Read| rules.must_see(seen, first.completed, first.via);
    entry.reads.iter().filter(before).any(|first| first.found == Found::Value(value))
}
