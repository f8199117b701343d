//! The sizes of all partitions, from their primaries' heartbeats. They decide where copies fit (rule U1, spare copies),
//! and measure transfers and losses (rules U7 and U8, late members).

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use mizuya_store::{clock::Millis, partition::Partition};
use mizuya_wire::admin;

use super::heartbeats::Heartbeats;
use crate::{
    budget::pinned_room::{MemberMemory, Rooms},
    call::Shared,
    membership::member::{Member, MemberName},
    topology::{
        Assignment, Topology,
        memory_map::{MemoryMap, Size},
        saved_state::SnapshotIndex,
    },
};

/// How long a loss is reported after its last partition started empty.
const LOSS_REPORTED_FOR: Duration = Duration::from_hours(1);

/// Partitions that have started empty.
#[derive(Default)]
pub(crate) struct Loss {
    pub(crate) partitions: BTreeSet<usize>,
    /// An estimate, which is 0 if no member has reported a size.
    pub(crate) keys: u64,
    /// Last holders that came back without current entries.
    pub(crate) restarted: BTreeSet<MemberName>,
    /// Last holders that were no longer waited for.
    pub(crate) missing: BTreeSet<MemberName>,
    /// Some member had a snapshot that could not be proven current.
    pub(crate) had_snapshot: bool,
    at: Millis,
}

/// An uninterrupted series of builds.
struct Transfer {
    began: Millis,
    bytes_moved: u64,
}

#[derive(Default)]
pub(crate) struct Inventory {
    sizes: BTreeMap<Partition, Size>,
    transfer: Option<Transfer>,
    loss: Option<Loss>,
    /// The pinned bytes of this member's primaries when their growth last caused a heartbeat.
    reported_pinned_bytes: u64,
}

impl Inventory {
    pub(super) fn record(&mut self, sizes: &[(Partition, Size)]) {
        self.sizes.extend(sizes.iter().copied());
    }

    /// Takes the sizes that no primary has reported yet from the members' snapshots.
    pub(super) fn estimate(&mut self, snapshots: &[&SnapshotIndex]) {
        for saved in snapshots.iter().flat_map(|index| &index.partitions) {
            self.sizes.entry(saved.partition).or_insert(saved.size);
        }
    }

    pub(crate) fn memory_map(&self, topology: &Topology, heartbeats: &Heartbeats, shared: &Shared) -> MemoryMap {
        let budget = |member: &Member| {
            let is_own = member.name == shared.config.identity.name;
            let bytes = if is_own {
                shared.partitions.budget()
            } else {
                heartbeats.get(&member.name)?.report.totals.budget_bytes
            };
            (bytes > 0).then_some((member.id, bytes))
        };
        let mut sizes = self.sizes.clone();
        sizes.extend(shared.primary_sizes().iter().copied());
        MemoryMap::new(sizes, topology.live().filter_map(budget).collect())
    }

    /// Returns by how much each partition's pinned entries may grow (rule W15, pinned entries).
    pub(crate) fn pinned_rooms(&self, topology: &Topology, heartbeats: &Heartbeats, shared: &Shared) -> Rooms {
        let partitions = &shared.partitions;
        let memory = |id| {
            let heartbeat = topology.member(id).and_then(|member| heartbeats.get(&member.name));
            match heartbeat.map(|it| &it.report.totals).filter(|totals| totals.max_bytes > 0) {
                Some(totals) => MemberMemory {
                    max_bytes: totals.max_bytes,
                    budget: totals.budget_bytes,
                    pinned_bytes: if topology.is_live(id) { totals.pinned_bytes } else { 0 },
                },
                None => {
                    MemberMemory { max_bytes: partitions.max_bytes(), budget: partitions.budget(), pinned_bytes: 0 }
                }
            }
        };
        let size = |partition| self.sizes.get(&Partition(partition as u16)).map_or(0, |size| size.pinned_bytes);
        Rooms::new(topology, shared.view.routing().me, size, memory)
    }

    /// Records the sizes of this member's primaries. Returns whether their pinned bytes have changed by so much that
    /// the other members must learn it at once.
    pub(crate) fn record_own(&mut self, sizes: &[(Partition, Size)], max_bytes: u64) -> bool {
        self.record(sizes);
        let pinned_bytes: u64 = sizes.iter().map(|(_, size)| size.pinned_bytes).sum();
        let is_news = pinned_bytes.abs_diff(self.reported_pinned_bytes) > max_bytes / 100;
        if is_news {
            self.reported_pinned_bytes = pinned_bytes;
        }
        is_news && !mutant!("pinned_growth_is_reported_late")
    }

    /// Records the copies that a topology completes, and the partitions that it empties. `snapshots` are those of all
    /// members.
    pub(super) fn observe(
        &mut self,
        before: &Topology,
        topology: &Topology,
        snapshots: &[&SnapshotIndex],
        now: Millis,
    ) {
        let is_building = topology.partitions.iter().any(|assignment| builds(topology, assignment) > 0);
        self.transfer = is_building.then(|| self.transfer.take().unwrap_or(Transfer { began: now, bytes_moved: 0 }));
        self.loss.take_if(|loss| loss.at + LOSS_REPORTED_FOR <= now);
        for (number, (former, assignment)) in before.partitions.iter().zip(&topology.partitions).enumerate() {
            let partition = Partition(number as u16);
            if let Some((transfer, size)) = self.transfer.as_mut().zip(self.sizes.get(&partition)) {
                let was_building = |id| former.copies.iter().any(|copy| copy.member == id && !copy.in_sync());
                let completed = assignment.in_sync().filter(|id| was_building(*id)).count() as u64;
                transfer.bytes_moved = transfer.bytes_moved.saturating_add(size.bytes.saturating_mul(completed));
            }
            if assignment.is_emptied_since(former) && !mutant!("loss_is_not_reported") {
                let saved = snapshots.iter().filter_map(|index| Some(index.get(partition)?.size.keys)).max();
                let loss = self.loss.get_or_insert_default();
                loss.at = now;
                loss.partitions.insert(number);
                loss.keys = loss
                    .keys
                    .saturating_add(self.sizes.remove(&partition).map(|size| size.keys).or(saved).unwrap_or(0));
                loss.had_snapshot |= saved.is_some();
                for holder in before.holders(former) {
                    let runs = topology.named(&holder.name).is_some_and(|member| member.state.is_live());
                    let names = if runs { &mut loss.restarted } else { &mut loss.missing };
                    names.insert(holder.name.clone());
                }
            }
        }
    }

    pub(crate) fn recent_loss(&self, now: Millis) -> Option<&Loss> {
        self.loss.as_ref().filter(|loss| now < loss.at + LOSS_REPORTED_FOR)
    }

    /// Returns `None` unless copies are being built. A copy counts as moved once it is complete.
    pub(crate) fn transfer(&self, topology: &Topology, memory: &MemoryMap, now: Millis) -> Option<admin::Transfer> {
        let Transfer { began, bytes_moved } = *self.transfer.as_ref()?;
        let running = topology
            .partitions
            .iter()
            .enumerate()
            .map(|(number, each)| memory.size(number).bytes.saturating_mul(builds(topology, each)));
        let bytes_left =
            running.fold(memory.mean().bytes.saturating_mul(topology.queued_builds.into()), u64::saturating_add);
        let millis_left = (u128::from(bytes_left) * u128::from(now.since(began))).checked_div(bytes_moved.into());
        Some(admin::Transfer {
            bytes_moved,
            bytes_left,
            seconds_left: millis_left.map(|millis| millis.div_ceil(1000) as u64),
        })
    }
}

fn builds(topology: &Topology, assignment: &Assignment) -> u64 {
    assignment.copies.iter().filter(|copy| !copy.in_sync() && topology.is_live(copy.member)).count() as u64
}
