//! What a member knows of its volume: topologies that are to be written, and what an earlier generation left there
//! (rules S1 and S2, volumes).
//!
//! The server does the writing: it is asked by [`Effects::persist`] and [`Effects::erase`], and reports back. Without a volume
//! nothing waits. While a volume can't be written, the member continues as if it had none.

use std::{sync::Arc, time::Duration};

use mizuya_store::clock::Millis;

use crate::{
    effects::{Effects, Level, Persist},
    membership::member::MemberId,
    replica::Recovered,
    topology::{
        Assignment, Topology,
        saved_state::{SavedState, SnapshotIndex},
    },
};

/// How long a write may take before the volume counts as failed. When a member is lost, its keys wait for this long.
const STUCK_AFTER: Duration = Duration::from_secs(3);

#[derive(Default)]
pub(crate) struct Volume {
    works: bool,
    /// Why topologies can't be written. It stays until the newest one is on disk.
    pub(crate) failed: Option<String>,
    /// Why the last snapshot could not be written.
    pub(crate) snapshot_failed: Option<String>,
    /// What an earlier generation left, and can't be used. It stays until there is a new snapshot.
    pub(crate) unreadable: Option<String>,
    /// Number of the last topology that the server was asked to write.
    asked: u64,
    last_asked: Option<Arc<Topology>>,
    /// Since when a topology is being written.
    writing: Option<Millis>,
    /// What an earlier generation left.
    pub(crate) saved: SavedState,
    retired: bool,
}

impl Volume {
    pub(crate) fn new(present: bool) -> Self {
        Self { works: present, ..Self::default() }
    }

    /// A topology must be on disk before it is confirmed. One that took effect late doesn't replace a higher one.
    pub(crate) fn write(&mut self, topology: &Arc<Topology>, now: Millis, effects: &mut Effects) {
        let is_old = |asked: &Arc<Topology>| asked.cluster == topology.cluster && asked.epoch >= topology.epoch;
        if !self.works || self.last_asked.as_ref().is_some_and(is_old) {
            return;
        }
        self.asked += 1;
        self.writing = self.writing.or(Some(now));
        self.last_asked = Some(topology.clone());
        effects.persist = Some(Persist { number: self.asked, topology: topology.clone() });
    }

    /// Returns whether a failure has ended with this.
    pub(crate) fn written(&mut self, number: u64) -> bool {
        if !self.works || number < self.asked {
            return false;
        }
        self.writing = None;
        self.failed.take().is_some()
    }

    pub(crate) fn works(&self) -> bool {
        self.works
    }

    /// Whether an accepted topology is not on disk yet.
    pub(crate) fn is_behind(&self) -> bool {
        self.works && self.writing.is_some() && !mutant!("topology_is_confirmed_before_it_is_on_disk")
    }

    /// Whether a write takes so long that the cluster must not wait for it.
    pub(crate) fn is_stuck(&self, now: Millis) -> bool {
        self.works && self.writing.is_some_and(|since| now >= since + STUCK_AFTER)
    }

    /// Returns whether this is news.
    pub(crate) fn fail(&mut self, why: &str) -> bool {
        self.works = false;
        self.writing = None;
        self.failed.replace(why.to_owned()).is_none()
    }

    /// It can be written again. What was accepted meanwhile is not on disk: the newest topology is written now, and from here on
    /// confirmations wait for the disk.
    pub(crate) fn resume(&mut self, newest: Option<&Arc<Topology>>, now: Millis, effects: &mut Effects) {
        self.works = true;
        self.last_asked = None;
        match newest {
            Some(topology) => self.write(topology, now, effects),
            None => self.failed = None,
        }
    }

    /// This generation writes its last snapshot and accepts no topology any more.
    pub(crate) fn retire(&mut self) {
        self.retired = true;
    }

    pub(crate) fn is_retired(&self) -> bool {
        self.retired
    }

    // ---- what an earlier generation left

    pub(crate) fn recover(&mut self, topology: Option<Topology>, snapshot: SnapshotIndex) {
        self.saved = SavedState { topology: topology.map(Arc::new), snapshot: Arc::new(snapshot) };
    }

    /// What a hello says of it: without the remembered topology, once one is committed.
    pub(crate) fn introduction(&self, is_member: bool) -> SavedState {
        let topology = self.saved.topology.clone().filter(|_| !is_member);
        SavedState { topology, snapshot: self.saved.snapshot.clone() }
    }
}

/// How many partitions came back with a topology.
#[derive(Default)]
pub(crate) struct Restored {
    pub(crate) partitions: u64,
    /// Those whose snapshot was not final.
    pub(crate) lossy: u64,
}

impl Restored {
    /// `recovered`: the entries that waited here for this topology. `former`: who held the partition before it.
    pub(crate) fn count(&mut self, recovered: Option<Recovered>, former: Option<&Assignment>) {
        let Some(recovered) = recovered else { return };
        let held =
            |id: MemberId| former.is_none_or(|former| former.copies.iter().any(|c| c.has_all() && c.member == id));
        self.partitions += 1;
        self.lossy += u64::from(!recovered.final_of.is_some_and(held));
    }

    pub(crate) fn log(&self, effects: &mut Effects) {
        if self.partitions > 0 {
            effects.log(Level::Info, format!("{} partitions are back from the snapshot", self.partitions));
        }
        if self.lossy > 0 {
            let text = "of them came from a snapshot that is not final: what was written later is lost, and keys that \
                        were deleted later are back (restore: lossy)";
            effects.log(Level::Error, format!("{} {text}", self.lossy));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::topology::{ClusterId, Epoch, LiveSettings};

    fn topology(counter: u64) -> Arc<Topology> {
        Arc::new(Topology {
            cluster: ClusterId(1),
            epoch: Epoch { counter, proposer: 1 },
            hash_seed: 0,
            live: LiveSettings::default(),
            quorum: 1,
            next_member: 1,
            members: Vec::new(),
            partitions: Vec::new(),
            closed: false,
        })
    }

    fn asked(effects: &mut Effects) -> Option<(u64, u64)> {
        effects.persist.take().map(|persist| (persist.number, persist.topology.epoch.counter))
    }

    #[test]
    fn a_volume_that_returns_gets_the_newest_topology_and_works_once_that_is_written() {
        let mut volume = Volume::new(true);
        let mut effects = Effects::default();
        volume.write(&topology(1), Millis(0), &mut effects);
        assert_eq!(asked(&mut effects), Some((1, 1)));
        assert!(volume.fail("full") && !volume.fail("still full"), "only the first failure is news");
        assert!(!volume.is_behind(), "nobody waits for a volume that has failed");
        volume.write(&topology(2), Millis(0), &mut effects);
        assert_eq!(asked(&mut effects), None);
        assert!(!volume.written(1), "the file is older than what was accepted");
        assert_eq!(volume.failed.as_deref(), Some("still full"));

        volume.resume(Some(&topology(2)), Millis(0), &mut effects);
        assert_eq!(asked(&mut effects), Some((2, 2)));
        assert!(volume.is_behind() && volume.failed.is_some());
        assert!(volume.written(2));
        assert!(!volume.is_behind() && volume.failed.is_none());
    }

    #[test]
    fn a_topology_that_takes_effect_late_does_not_replace_a_higher_one() {
        let mut volume = Volume::new(true);
        let mut effects = Effects::default();
        for counter in [2, 1] {
            volume.write(&topology(counter), Millis(0), &mut effects);
        }
        assert_eq!(asked(&mut effects), Some((1, 2)));
    }
}
