//! The state of a member's volume: pending topology writes, snapshots, and what the previous generation left there
//! (rules S1 and S2, volumes).
//!
//! The server does the IO: it receives [`Effects::persist`] and [`Effects::erase`], and reports back. Without a volume
//! nothing waits. While a volume can't be written, the member continues as if it had none.

use std::{sync::Arc, time::Duration};

use mizuya_store::{
    clock::{Clock, Millis},
    partition::Partition,
    version::Version,
};

use crate::{
    call::{CallContext, Shared},
    effects::{Effects, Level, Persist},
    membership::member::{Intent, Member, MemberId, MemberState},
    protocol::snapshot::Header,
    replica::{Loaded, PartitionCopy, ReadyReply},
    topology::{
        Assignment, Topology,
        saved_state::{SavedPartition, SavedState, SnapshotIndex},
    },
};

/// Timeout of a write, after which the volume counts as failed. A failover can be delayed by this long.
const STUCK_AFTER: Duration = Duration::from_secs(3);

#[derive(Default)]
pub(crate) struct Volume {
    /// False if the node has no volume, or if the volume has failed.
    pub(crate) works: bool,
    /// Why topologies can't be written. Cleared when the newest topology is on disk.
    pub(crate) failed: Option<String>,
    /// Why the last snapshot could not be written.
    pub(crate) snapshot_failed: Option<String>,
    /// Why the previous generation's files are unusable. Cleared by a new snapshot.
    pub(crate) unreadable: Option<String>,
    /// Sequence number of the last requested topology write.
    asked: u64,
    last_asked: Option<Arc<Topology>>,
    /// When the pending topology write began.
    writing: Option<Millis>,
    /// The snapshot is being read, so `saved` is not known yet.
    pub(crate) is_loading: bool,
    /// The state that the previous generation saved on the volume, or the entries that this one kept when it was
    /// declared down.
    pub(crate) saved: SavedState,
    /// The topology of a loaded snapshot that the server has yet to keep (rule U8, reported losses).
    pub(crate) unserved: Option<Arc<Topology>>,
    /// This generation is writing its last snapshot, and accepts no further topology.
    pub(super) retired: bool,
}

impl Volume {
    pub(crate) fn new(present: bool) -> Self {
        Self { works: present, ..Self::default() }
    }

    /// Requests a topology write, which must finish before the topology is acknowledged. An older topology never
    /// overwrites a newer one.
    pub(crate) fn write(&mut self, topology: &Arc<Topology>, now: Millis, effects: &mut Effects) {
        let is_old = |asked: &Arc<Topology>| asked.cluster == topology.cluster && asked.recency() >= topology.recency();
        if !self.works || self.last_asked.as_ref().is_some_and(is_old) {
            return;
        }
        self.asked += 1;
        self.writing = self.writing.or(Some(now));
        self.last_asked = Some(topology.clone());
        effects.persist = Some(Persist { number: self.asked, topology: topology.clone() });
    }

    /// Writes a closed topology again, with the versions at which primaries have stopped (rule V6, closed clusters).
    pub(super) fn write_last_versions(
        &mut self,
        topology: &Topology,
        versions: &[(Partition, Version)],
        cx: &mut CallContext<'_>,
    ) {
        if topology.closed && !mutant!("last_versions_are_not_saved") {
            self.write(&Arc::new(topology.with_last_versions(versions)), cx.now(), cx.effects);
        }
    }

    /// Records a completed write, unless a later write is pending. Returns whether the write ends a failure of the
    /// volume.
    pub(crate) fn written(&mut self, number: u64) -> bool {
        if !self.works || number < self.asked {
            return false;
        }
        self.writing = None;
        self.failed.take().is_some()
    }

    /// Whether an accepted topology is not on disk yet.
    pub(crate) fn is_behind(&self) -> bool {
        self.works && self.writing.is_some() && !mutant!("topology_is_confirmed_before_it_is_on_disk")
    }

    /// Whether a write takes so long that the cluster must not wait for it.
    pub(crate) fn is_stuck(&self, now: Millis) -> bool {
        self.works && self.writing.is_some_and(|since| now >= since + STUCK_AFTER)
    }

    /// Marks the volume as failed. Returns whether the failure is new.
    pub(crate) fn fail(&mut self, why: &str) -> bool {
        self.works = false;
        self.writing = None;
        self.failed.replace(why.to_owned()).is_none()
    }

    /// Resumes after a failure: writes the newest topology, and makes acknowledgements wait for the disk again.
    pub(crate) fn resume(&mut self, newest: Option<&Arc<Topology>>, now: Millis, effects: &mut Effects) {
        self.works = true;
        self.last_asked = None;
        match newest {
            Some(topology) => self.write(topology, now, effects),
            None => self.failed = None,
        }
    }

    // ---- snapshots

    /// Ends this member's role in every partition, so that its last snapshot is final. It executes and confirms nothing
    /// afterwards. Returns the replies for commands that can no longer complete.
    pub(super) fn retire(&mut self, topology: Option<&Arc<Topology>>, shared: &Shared) -> Vec<ReadyReply> {
        let mut due = Vec::new();
        if let Some(topology) = topology
            && let Some(me) = shared.config.identity.in_topology(topology)
        {
            self.retired = true;
            for (partition, assignment) in shared.partitions.all_from(0).zip(&topology.partitions) {
                shared.partitions.lock(partition).retire(me.id, assignment, &mut due);
            }
        }
        due
    }

    /// Turns the entries of a member that was declared down into a final snapshot in memory (rule U2, rejoining). After
    /// a split brain, both sides may have used the same versions, so only the partitions that the winning side has not
    /// served are kept.
    pub(super) fn keep_in_memory(
        &mut self,
        me: MemberId,
        before: Option<&Topology>,
        topology: &Topology,
        cx: &mut CallContext<'_>,
    ) {
        let was_split = before.is_some_and(|before| {
            let went_on_without = |member: &Member| before.named(&member.name).is_some_and(|it| !it.state.is_live());
            !(before.needs_majority() && topology.needs_majority()) && topology.live().any(went_on_without)
        });
        let _interrupt = cx.shared.task_resources.interrupt.request();
        let mut due = Vec::new();
        let mut partitions = Vec::new();
        for (partition, assignment) in cx.shared.partitions.all_from(0).zip(&topology.partitions) {
            let mut copy = cx.shared.partitions.lock(partition);
            copy.retire(me, assignment, &mut due);
            let is_awaited = |saved: &SavedPartition| saved.final_of.is_some_and(|id| assignment.vouches_for(id));
            match copy.saved().filter(is_awaited).filter(|_| !mutant!("member_that_was_down_offers_nothing")) {
                Some(saved) => partitions.push(saved),
                None if was_split => cx.shared.partitions.accounted(&mut copy, PartitionCopy::drop_loaded),
                None => {}
            }
        }
        self.saved =
            SavedState { topology: None, snapshot: Arc::new(SnapshotIndex { cluster: topology.cluster, partitions }) };
        cx.reply_all(due);
    }

    /// Asks the server to keep the loaded snapshot if a topology empties one of its partitions (rule U8, reported
    /// losses). Call this before the partitions get their roles.
    pub(super) fn keep_if_unserved(&mut self, topology: &Topology, cx: &mut CallContext<'_>) {
        let is_unserved = |saved: &SavedPartition| {
            saved.size.keys > 0
                && saved.last.epoch.0 < topology.assignment(saved.partition).empty_since
                && cx.shared.partitions.lock(saved.partition).loaded().is_some()
        };
        if self.saved.topology.is_some() && self.saved.snapshot.partitions.iter().any(is_unserved) {
            self.unserved = self.saved.topology.take();
            cx.effects.has_unserved = true;
        }
    }

    /// Returns the header for a snapshot, or `None` if none should be written now. A periodic snapshot waits until all
    /// loaded partitions have a role. A departing member writes one only if it still holds partitions.
    pub(super) fn snapshot_header(
        &self,
        topology: &Topology,
        loading_partitions: usize,
        shared: &Shared,
        clock: Clock,
    ) -> Option<Header> {
        let identity = &shared.config.identity;
        let me = identity.in_topology(topology)?;
        let departs = me.state == MemberState::Leaving(Intent::Depart);
        let holds = topology.partitions.iter().any(|assignment| assignment.holds(me.id));
        if departs && !(self.retired && holds) || !self.retired && loading_partitions > 0 {
            return None;
        }
        Some(Header {
            cluster: topology.cluster,
            name: identity.name.clone(),
            generation: identity.generation,
            epoch: topology.ballot.counter,
            partitions: shared.config.partitions,
            wall: clock.wall,
        })
    }

    // ---- what an earlier generation left

    /// Stores the topology and the snapshot index that the previous generation left on the volume.
    pub(crate) fn load(&mut self, topology: Option<Topology>, snapshot: SnapshotIndex) {
        self.is_loading = false;
        self.saved = SavedState { topology: topology.map(Arc::new), snapshot: Arc::new(snapshot) };
    }

    /// Drops loaded entries if their snapshot belongs to another cluster.
    pub(super) fn drop_foreign_entries(&mut self, topology: &Topology, cx: &mut CallContext<'_>) {
        let snapshot = &self.saved.snapshot;
        if snapshot.partitions.is_empty() || snapshot.cluster.is_same_cluster(topology.cluster) {
            return;
        }
        cx.log(Level::Warn, "the snapshot on the volume belongs to another cluster and is not used");
        cx.effects.has_unserved = true;
        self.unserved = Some(self.saved.topology.clone().unwrap_or_else(|| Arc::new(topology.clone())));
        for kept in &snapshot.partitions {
            cx.shared.partitions.change(kept.partition, PartitionCopy::drop_loaded);
        }
        self.saved.snapshot = Arc::default();
    }
}

/// Counts the partitions that a topology restores from the snapshot.
#[derive(Default)]
pub(crate) struct Restored {
    pub(crate) partitions: u64,
    /// Number of partitions whose snapshot was not final.
    pub(crate) lossy: u64,
}

impl Restored {
    /// Counts one partition, unless `loaded` is `None`. `loaded` describes its entries from the snapshot, and
    /// `former` is its previous assignment.
    pub(crate) fn count(&mut self, loaded: Option<Loaded>, former: Option<&Assignment>) {
        let Some(Loaded { last, final_of, exact }) = loaded else { return };
        let is_final = former.map_or(final_of.is_some(), |it| it.accepts_as_final(final_of, exact.then_some(last)));
        let lacks_role = || former.zip(final_of).is_some_and(|(former, id)| !former.vouches_for(id));
        self.partitions += 1;
        self.lossy += u64::from(!is_final || mutant!("complete_snapshot_is_reported_as_lossy") && lacks_role());
    }

    pub(crate) fn log(&self, effects: &mut Effects) {
        if self.partitions > 0 {
            effects.log(Level::Info, format!("restored {} partitions from the snapshot", self.partitions));
        }
        if self.lossy > 0 {
            let text = "partitions were restored from a snapshot that is not final: later writes are lost, and keys \
                        that were deleted later have reappeared (restore: lossy)";
            effects.log(Level::Error, format!("{} {text}", self.lossy));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::topology::{Ballot, ClusterId, LiveSettings};

    fn topology(counter: u64) -> Arc<Topology> {
        Arc::new(Topology {
            cluster: ClusterId(1),
            ballot: Ballot { counter, proposer: 1 },
            hash_seed: 0,
            live: LiveSettings::default(),
            quorum: 1,
            next_member: 1,
            members: Vec::new(),
            partitions: Vec::new(),
            closed: false,
            queued_builds: 0,
        })
    }

    fn asked(effects: &mut Effects) -> Option<(u64, u64)> {
        effects.persist.take().map(|persist| (persist.number, persist.topology.ballot.counter))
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
