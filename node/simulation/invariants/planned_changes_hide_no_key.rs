//! While members join, leave, drain and restart as planned, a read never misses a key that is there. A cache that seems
//! empty during every rollout sends all of its load to the database behind it.

use crate::{
    workload::{Entry, Read, Rules},
    world::{EntryKey, Violation},
};

pub(crate) const NAME: &str = "planned_changes_hide_no_key";

pub(crate) fn check(key: EntryKey, entry: &Entry, read: &Read, rules: &Rules) -> Option<Violation> {
    let missed = entry.missed_write(read, rules)?;
    Some(Violation::new(NAME, format!("{key:?} is missed during a planned change: {read:?} must find {missed:?}")))
}
