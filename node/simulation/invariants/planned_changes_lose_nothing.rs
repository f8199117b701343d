//! After planned changes every acknowledged write is still there, even with a single copy of each partition. Otherwise
//! upgrading or resizing a cluster would lose data.

use crate::{
    workload::{Entry, Read, Rules},
    world::{EntryKey, Violation},
};

pub(crate) const NAME: &str = "planned_changes_lose_nothing";

pub(crate) fn check(key: EntryKey, entry: &Entry, read: &Read, rules: &Rules) -> Option<Violation> {
    let lost = entry.missed_write(read, rules)?;
    Some(Violation::new(NAME, format!("{key:?} is lost after planned changes: {read:?} must find {lost:?}")))
}

/// Reports a topology in which a partition starts empty, although there were only planned changes.
pub(crate) fn partition_emptied(counter: u64, partition: usize) -> Violation {
    Violation::new(NAME, format!("topology {counter} lets partition {partition} start empty"))
}
