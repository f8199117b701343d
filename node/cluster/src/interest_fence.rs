//! Delays the confirmation of new interests until the earlier changes are clean (rule H8, new interests).
//!
//! A change that was made before an interest has no event. So a client that has subscribed must not find the value
//! before that change on a replica.

use mizuya_store::partition::Partition;
use parking_lot::Mutex;

use crate::{call::Shared, effects::Effects, events::InterestVersions};

#[derive(Default)]
pub(crate) struct InterestFence {
    /// Locked before a partition.
    waiting: Mutex<Option<Waiting>>,
}

struct Waiting {
    versions: InterestVersions,
    /// The last change of each partition that was dirty after these versions had taken effect.
    dirty: Vec<(Partition, u64)>,
}

impl InterestFence {
    /// Settles all interests whose earlier changes are clean. Call it without a partition's lock.
    pub(crate) fn advance(&self, shared: &Shared, effects: &mut Effects) {
        let partitions = &shared.partitions;
        if !partitions.events.has_unsettled_interests() {
            return;
        }
        let mut waiting = self.waiting.lock();
        while partitions.events.has_unsettled_interests() {
            let Waiting { versions, dirty } = waiting.get_or_insert_with(|| Waiting {
                versions: partitions.events.interest_versions(),
                dirty: dirty_partitions(shared),
            });
            dirty.retain(|(partition, sequence)| !partitions.lock(*partition).is_clean_up_to(*sequence));
            if !dirty.is_empty() {
                return;
            }
            partitions.events.settle_interests(versions, effects);
            *waiting = None;
        }
    }
}

fn dirty_partitions(shared: &Shared) -> Vec<(Partition, u64)> {
    if !shared.view.routing().reads_from_replicas || mutant!("interest_is_confirmed_before_changes_are_clean") {
        return Vec::new();
    }
    let dirty = shared.partitions.iter().filter(|it| !it.is_clean_up_to(it.last().sequence));
    dirty.map(|copy| (copy.partition(), copy.last().sequence)).collect()
}
