//! The invariants that must hold under any faults, one per file, each with the reason why it matters. Some are checked
//! on every reply and message during a history, others once the cluster has recovered.

pub(crate) mod copies_are_equal;
pub(crate) mod copies_are_restored;
pub(crate) mod former_primary_is_silent;
pub(crate) mod linearizable;
pub(crate) mod memory_and_queues_are_bounded;
pub(crate) mod messages_arrive_unchanged;
pub(crate) mod monotonic_reads;
pub(crate) mod no_acknowledged_write_lost;
pub(crate) mod no_foreign_value;
pub(crate) mod no_needless_loss;
pub(crate) mod no_stale_read;
pub(crate) mod one_primary_per_epoch;
pub(crate) mod one_topology;
pub(crate) mod planned_changes_hide_no_key;
pub(crate) mod planned_changes_lose_nothing;
pub(crate) mod planned_changes_refuse_nothing;
pub(crate) mod strictly_serializable;
pub(crate) mod subscribers_miss_nothing;

mod monitor;

pub(crate) use self::monitor::Monitor;
use crate::{
    spec::FaultModel,
    workload::{Entry, Read, Rules},
    world::{EntryKey, Violation},
};

/// Checks a client's read against the history of its key.
///
/// `reunited` is set for a cluster that split or forgot its topology. Before that time each side had its own valid
/// history, so earlier reads are only checked for foreign values.
pub(crate) fn check_read(
    key: EntryKey,
    entry: &Entry,
    read: &Read,
    fault_model: FaultModel,
    reunited: Option<u64>,
    rules: &Rules,
) -> Option<Violation> {
    if let Some(violation) = no_foreign_value::check(key, entry, read) {
        return Some(violation);
    }
    if let Some(since) = reunited {
        return monotonic_reads::check(key, entry, read, since, rules);
    }
    let lost = match fault_model {
        FaultModel::PlannedOnly if read.is_final => planned_changes_lose_nothing::check(key, entry, read, rules),
        FaultModel::PlannedOnly => planned_changes_hide_no_key::check(key, entry, read, rules),
        _ => no_acknowledged_write_lost::check(key, entry, read, rules),
    };
    lost.or_else(|| no_stale_read::check(key, entry, read, rules))
        .or_else(|| monotonic_reads::check(key, entry, read, 0, rules))
}
