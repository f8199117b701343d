//! Topologies and snapshots on this member's volume (rules S1 and S2, volumes).

use std::{collections::BTreeMap, sync::Arc};

use mizuya_store::clock::Clock;
use mizuya_wire::settings::Restore;

use super::Control;
use crate::{
    call::{CallContext, Shared},
    config::Config,
    effects::Level,
    membership::member::{Intent, MemberState},
    replica::{ReadyReply, Replica},
    snapshot::Header,
    topology::{Assignment, Topology, next_topology::Restoring},
};

impl Control {
    /// Handles a completed topology write. Returns false if the volume has been marked as failed in the meantime.
    pub(crate) fn topology_written(&mut self, number: u64, cx: &mut CallContext<'_>) -> bool {
        if self.volume.written(number) {
            cx.log(Level::Info, "the volume is writable again and has the latest topology");
        }
        self.confirm_accepted(cx);
        self.handle_own_messages(cx);
        self.volume.works()
    }

    /// Resumes persistence after the volume has become writable again.
    pub(crate) fn volume_returned(&mut self, cx: &mut CallContext<'_>) {
        self.volume.resume(self.voter.accepted(), cx.now(), cx.effects);
    }

    /// Continues without a volume, because topologies can't be written.
    pub(crate) fn volume_failed(&mut self, why: &str, cx: &mut CallContext<'_>) {
        if self.volume.fail(why) {
            cx.log(Level::Error, format!("the volume can't be written, so this node runs without persistence: {why}"));
        }
        self.confirm_accepted(cx);
        self.handle_own_messages(cx);
    }

    /// Ends this member's role in every partition, so that its last snapshot is final. It executes and confirms nothing
    /// afterwards. Returns the replies for commands that can no longer complete.
    pub(crate) fn retire(&mut self, shared: &Shared) -> Vec<ReadyReply> {
        let mut due = Vec::new();
        let own = self.voter.committed().and_then(|topology| shared.config.identity.in_topology(topology));
        if let Some(me) = own.map(|member| member.id) {
            self.volume.retire();
            for replica in shared.partitions.iter() {
                replica.lock().retire(me, &mut due);
            }
        }
        due
    }

    /// Returns the header for a snapshot, or `None` if none should be written now. A periodic snapshot waits until all
    /// recovered partitions have a role. A departing member writes one only if it still holds partitions.
    pub(crate) fn snapshot_header(
        &self,
        recovering_partitions: usize,
        shared: &Shared,
        clock: Clock,
    ) -> Option<Header> {
        let identity = &shared.config.identity;
        let topology = self.voter.committed()?;
        let me = identity.in_topology(topology)?;
        let departs = me.state == MemberState::Leaving(Intent::Depart);
        let holds = topology.partitions.iter().any(|assignment| assignment.holds(me.id));
        let retired = self.volume.is_retired();
        if departs && !(retired && holds) || !retired && recovering_partitions > 0 {
            return None;
        }
        Some(Header {
            cluster: topology.cluster,
            name: identity.name.clone(),
            generation: identity.generation,
            epoch: topology.epoch.counter,
            partitions: shared.config.partitions,
            wall: clock.wall,
        })
    }

    /// Drops recovered entries if their snapshot belongs to another cluster.
    pub(super) fn drop_foreign_entries(&mut self, topology: &Topology, cx: &mut CallContext<'_>) {
        let snapshot = &self.volume.saved.snapshot;
        if snapshot.partitions.is_empty() || snapshot.cluster.is_same_cluster(topology.cluster) {
            return;
        }
        cx.log(Level::Warn, "the snapshot on the volume belongs to another cluster and is not used");
        for kept in &snapshot.partitions {
            cx.shared.partitions.change(kept.partition, Replica::drop_recovered);
        }
        self.volume.saved.snapshot = Arc::default();
    }

    /// Collects the snapshot indexes of the live members, but only while some partition has no live copy.
    pub(super) fn restoring(&self, topology: &Topology, config: &Config) -> Option<Restoring> {
        let restore = config.restore?;
        let is_held = |assignment: &Assignment| assignment.copies.iter().any(|copy| topology.is_live(copy.member));
        let mut returned = BTreeMap::new();
        if !topology.partitions.iter().all(is_held) {
            for member in topology.live() {
                let own = member.name == config.identity.name;
                let received = self.handshakes.of(member).map(|received| &received.hello.saved.snapshot);
                if let Some(snapshot) = if own { Some(&self.volume.saved.snapshot) } else { received } {
                    returned.insert(member.id, snapshot.clone());
                }
            }
        }
        Some(Restoring { lossy: restore == Restore::Lossy, returned })
    }
}
