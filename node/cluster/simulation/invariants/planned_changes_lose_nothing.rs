//! After planned changes every acknowledged write is still there, even with a single copy of each partition. Otherwise
//! nobody could update or resize a cluster without losing data.

use crate::{
    workload::{Entry, Read, Rules},
    world::{EntryKey, Violation},
};

pub(crate) const NAME: &str = "planned_changes_lose_nothing";

pub(crate) fn check(key: EntryKey, entry: &Entry, read: &Read, rules: &Rules) -> Option<Violation> {
    let lost = entry.missed_write(read, rules)?;
    Some(Violation::new(NAME, format!("{key:?} is lost after planned changes: {read:?} must find {lost:?}")))
}

/// For a topology that lets a partition start empty although there were only planned changes.
pub(crate) fn partition_emptied(counter: u64, partition: usize) -> Violation {
    Violation::new(NAME, format!("topology {counter} lets partition {partition} start empty"))
}
