//! Refuses writes to pinned entries, which eviction can't make room for (rule W15, pinned entries).
//!
//! A write needs memory on each copy of its partition, and a replica can't refuse a change. So each confirmation says
//! how full the replica's member is, and the primary refuses for it. One report stops the writes of all partitions with
//! a copy on that member: otherwise each of them would send one more value.
//!
//! A replica that is late reports nothing. So the pinned bytes that a member has not confirmed are limited by a window,
//! and further writes wait. A single write can be larger than that window, and every member may send one at the same
//! moment. So a write is refused if it exceeds its member's share of a copy's free memory ([`Credit::for_burst`]).
//!
//! A member that is away or still building its copies needs more memory than it reports. So the sizes of its partitions
//! are added up, and the memory that they leave free is divided among all members, as their [`Credit`].

use std::{
    collections::BTreeMap,
    sync::atomic::{AtomicI64, AtomicU64, Ordering},
};

use mizuya_store::{
    clock::Millis,
    commands::{Changes, command_table::Command},
    entries::Change,
    partition::Partition,
};
use parking_lot::{MutexGuard, RwLock};

use super::Partitions;
use crate::{
    budget::fullness::{Credit, Fullness, PinnedReport},
    membership::member::MemberId,
    protocol::message::Chunk,
    replica::{PartitionCopy, locks::Attempt},
    topology::memory_map::{IN_FLIGHT_PERCENT, percent_of},
};

/// Pinned entries are reported as a problem from this percentage of their limit.
const REPORTED_PERCENT: u64 = 90;

#[derive(Default)]
pub(super) struct PinnedMemory {
    /// Accounted bytes of the pinned entries in all copies on this member.
    bytes: AtomicU64,
    /// The pinned bytes of all copies that this member holds or will hold. 0 unless a copy is missing or being built.
    bytes_when_complete: AtomicU64,
    /// Locked after a partition.
    replicas: RwLock<PinnedReplicas>,
    /// By how many bytes the pinned entries have grown in the primaries with
    /// [`has_incomplete_member`](PartitionCopy::has_incomplete_member), since the credit was renewed.
    unreplicated_growth: AtomicI64,
    /// The limit of that growth, and when it is renewed. Locked after a partition.
    credit: RwLock<Option<(Credit, Millis)>>,
}

/// The pinned entries on the members that have replicas of this member's primaries.
#[derive(Default)]
pub(crate) struct PinnedReplicas {
    members: BTreeMap<MemberId, PinnedReplica>,
    /// Writes wait while [`PinnedReplica::in_flight`] exceeds this.
    window: i64,
    /// The share of this member's own free memory. The other members' writes take from that memory too.
    own_burst: Option<Credit>,
    /// The pinned bytes that isolated commands will add to this member's primaries when they commit.
    uncommitted: u64,
}

#[derive(Clone, Copy, Default)]
struct PinnedReplica {
    fullness: Fullness,
    /// By how many bytes the changes that the member has not confirmed make its pinned entries grow.
    in_flight: i64,
    /// A write is refused if it takes `in_flight` beyond this. `None` until the member has sent a heartbeat.
    burst: Option<Credit>,
}

impl PinnedReplicas {
    /// Adds the replicas of a primary.
    pub(crate) fn add(&mut self, copy: &mut PartitionCopy) {
        let in_flight = copy.unconfirmed_pinned_growth();
        self.charge(copy, in_flight);
        self.uncommitted += copy.locks_mut().map_or(0, |locks| locks.pinned_growth());
        copy.full_members().for_each(|(member, fullness)| self.report(member, fullness));
    }

    fn charge(&mut self, copy: &PartitionCopy, growth: i64) {
        if growth != 0 {
            copy.replica_members().for_each(|member| self.members.entry(member).or_default().in_flight += growth);
        }
    }

    fn report(&mut self, member: MemberId, fullness: Fullness) {
        let known = &mut self.members.entry(member).or_default().fullness;
        *known = mutant!("full_replica_is_ignored", fullness.max(*known), *known);
    }

    /// Returns how full a partition's copies could be if every member wrote as much as this one, with `more` bytes.
    fn fullness_after_burst(&self, copy: &PartitionCopy, more: u64) -> Fullness {
        // A commit can't be refused, so the steps before it count each other.
        let is_step = copy.is_private() && !mutant!("uncommitted_pinned_bytes_dont_count");
        let more = if is_step { more + self.uncommitted } else { more };
        let fullness = self.of(copy).flat_map(|replica| {
            let credits = replica.burst.into_iter().chain(self.own_burst);
            credits.map(move |credit| credit.fullness(replica.in_flight + more as i64))
        });
        fullness.max().filter(|_| !mutant!("large_pinned_writes_ignore_each_other")).unwrap_or_default()
    }

    fn of<'a>(&'a self, copy: &'a PartitionCopy) -> impl Iterator<Item = &'a PinnedReplica> {
        copy.replica_members().filter_map(|member| self.members.get(&member))
    }
}

/// The memory that a command may use for pinned entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Allowance {
    Normal,
    /// The command is a step of a script or a move that has removed something.
    Reserve,
}

/// Returns the bytes of a change's data, plus the zeros with which a `SETRANGE` pads its string.
fn most_growth(change: &Change<'_>, copy: &PartitionCopy) -> usize {
    let Change::Patch { map, key, patch, .. } = change else { return change.value_len() };
    patch.bytes.len() + patch.offset.saturating_sub(copy.store.string_len(map, key))
}

impl Partitions {
    pub(crate) fn pinned_bytes(&self) -> u64 {
        self.pinned.bytes.load(Ordering::Relaxed)
    }

    /// Runs `change`, and counts the pinned bytes that it adds or frees.
    #[inline]
    pub(crate) fn count_pinned<T>(&self, copy: &mut PartitionCopy, change: impl FnOnce(&mut PartitionCopy) -> T) -> T {
        let before = copy.store.accounting.pinned_bytes();
        let result = change(copy);
        let after = copy.store.accounting.pinned_bytes();
        if after != before {
            self.charge_pinned(copy, after as i64 - before as i64);
        }
        if cfg!(debug_assertions) {
            let at = copy.partition();
            let kinds = [after, copy.store.accounting.protected_bytes(), copy.store.bytes()];
            debug_assert!(kinds.is_sorted(), "rule W4: the pinned, protected and total bytes of {at:?} are {kinds:?}");
            // Other threads change the sum, but none can take this partition's part out of it.
            let sum = self.pinned_bytes() as i64;
            debug_assert!(sum >= after as i64, "rule W15: {at:?} has {after} pinned bytes, and all partitions {sum}");
        }
        result
    }

    fn charge_pinned(&self, copy: &mut PartitionCopy, growth: i64) {
        self.pinned.bytes.fetch_add(growth as u64, Ordering::Relaxed);
        if copy.has_incomplete_member {
            self.pinned.unreplicated_growth.fetch_add(growth, Ordering::Relaxed);
        }
        if let Some(unconfirmed) = copy.pinned_growth_mut() {
            unconfirmed.add(growth);
            self.pinned.replicas.write().charge(copy, growth);
        }
    }

    /// Records the pinned bytes that an attempt's commit will add to one partition.
    pub(crate) fn set_uncommitted_pinned(&self, attempt: &mut Attempt, growth: u64) {
        let former = std::mem::replace(&mut attempt.pinned_growth, growth);
        if growth != former {
            let uncommitted = &mut self.pinned.replicas.write().uncommitted;
            *uncommitted = (*uncommitted + growth).saturating_sub(former);
        }
    }

    /// Whether a member with a replica of this partition has yet to confirm its whole window of pinned bytes.
    #[inline]
    pub(super) fn is_pinned_window_full(&self, copy: &PartitionCopy) -> bool {
        if self.pinned_bytes() == 0 || mutant!("pinned_writes_in_flight_are_unlimited") {
            return false;
        }
        let replicas = self.pinned.replicas.read();
        replicas.of(copy).any(|replica| replica.in_flight > replicas.window)
    }

    /// Locks a partition to take its messages, so that a confirmation reports how full this member is now.
    #[inline]
    pub(crate) fn lock_to_send(&self, partition: Partition) -> MutexGuard<'_, PartitionCopy> {
        let mut copy = self.lock(partition);
        copy.fullness = self.own_fullness(0);
        copy
    }

    #[inline]
    fn own_fullness(&self, more: u64) -> Fullness {
        let bytes = self.pinned_bytes().max(self.pinned.bytes_when_complete.load(Ordering::Relaxed));
        Fullness::of(bytes + more, self.budget())
    }

    pub(crate) fn set_pinned_bytes_when_complete(&self, bytes: u64) {
        self.pinned.bytes_when_complete.store(bytes, Ordering::Relaxed);
    }

    /// Records a confirmation's report. Only [`Partitions::set_pinned_replicas`] takes it back.
    #[inline]
    pub(crate) fn report_fullness(&self, member: MemberId, fullness: Fullness) {
        if fullness != Fullness::Free {
            self.pinned.replicas.write().report(member, fullness);
        }
    }

    /// Replaces the reports by the latest ones, and frees what has been confirmed in each window. Call it in each tick.
    pub(crate) fn set_pinned_replicas(&self, mut replicas: PinnedReplicas, others: &[PinnedReport]) {
        let members = others.len() + 1;
        for other in others {
            replicas.members.entry(other.member).or_default().burst =
                Some(Credit::for_burst(other.pinned_bytes, other.limit, members));
        }
        replicas.own_burst = Some(Credit::for_burst(self.pinned_bytes(), self.budget(), members));
        replicas.window = (percent_of(self.budget(), IN_FLIGHT_PERCENT) / others.len().max(1) as u64) as i64;
        *self.pinned.replicas.write() = replicas;
    }

    /// Updates the credit with the one that the latest sizes allow. Call it in each tick. The credit grows again only
    /// at `next_renewal`, when the other members' heartbeats have reported how they used theirs.
    pub(crate) fn renew_credit(&self, latest: Option<Credit>, now: Millis, next_renewal: Millis) {
        let mut credit = self.pinned.credit.write();
        let growth = &self.pinned.unreplicated_growth;
        *credit = if let (Some((current, renewal)), Some(latest)) = (*credit, latest)
            && now < renewal
        {
            Some((current.limited_by(latest, growth.load(Ordering::Relaxed)), renewal))
        } else {
            growth.store(0, Ordering::Relaxed);
            latest.map(|latest| (latest, next_renewal))
        };
    }

    pub(super) fn has_pinned_entries(&self, chunk: &Chunk) -> bool {
        let rules = self.protection.rules();
        let mut keys = chunk.entries.iter().filter_map(|record| record.op.entry());
        rules.pin_keys() && keys.any(|(map, key)| rules.is_pinned(map, key))
    }

    /// Returns how full the missing copies of a partition would be with `more` bytes.
    fn fullness_of_missing_copies(&self, copy: &PartitionCopy, more: u64) -> Fullness {
        if !copy.has_incomplete_member || mutant!("missing_copies_need_no_memory") {
            return Fullness::Free;
        }
        let growth = self.pinned.unreplicated_growth.load(Ordering::Relaxed) + more as i64;
        self.pinned.credit.read().map_or(Fullness::Free, |(credit, _)| credit.fullness(growth))
    }

    /// Whether a command's changes must be dropped, because a copy of the partition has no memory for them.
    pub(crate) fn refuses_pinned(
        &self,
        copy: &PartitionCopy,
        command: &Command,
        changes: &Changes<'_>,
        allowance: Allowance,
    ) -> bool {
        let is_move = command.moves_data;
        if !is_move && !command.needs_memory() {
            return false;
        }
        let rules = self.protection.rules();
        let quotas = self.protection.quotas();
        let stores = changes.iter().filter(|change| !matches!(change, Change::Remove { .. }));
        let mut bytes = 0;
        let mut fullness = Fullness::Free;
        for change in stores {
            let Some((map, key)) = change.entry().filter(|(map, key)| rules.is_pinned(map, key)) else { continue };
            bytes += (key.len() + most_growth(change, copy)) as u64;
            fullness = fullness.max(quotas.fullness(map, key, bytes));
        }
        if bytes == 0 {
            return false;
        }
        let replicas = self.pinned.replicas.read();
        let is_pinned = |change: &Change<'_>| change.entry().is_some_and(|(map, key)| rules.is_pinned(map, key));
        let is_neutral = is_move && changes.iter().all(is_pinned);
        let of_burst = if is_neutral { Fullness::Free } else { replicas.fullness_after_burst(copy, bytes) };
        let of_replicas = replicas.of(copy).map(|replica| replica.fullness);
        let own = self.own_fullness(bytes);
        let accepted = if is_move || allowance == Allowance::Reserve { Fullness::Full } else { Fullness::Free };
        let missing = self.fullness_of_missing_copies(copy, bytes);
        of_replicas.chain([own, fullness, missing, of_burst]).any(|fullness| fullness > accepted)
    }

    /// Whether pinned entries almost fill this member's budget, or one of their quotas.
    pub(crate) fn is_pinned_memory_short(&self) -> bool {
        let is_short = |bytes: u64, limit: u64| bytes > limit / 100 * REPORTED_PERCENT;
        is_short(self.pinned_bytes(), self.budget())
            || self.protection.quotas().pinned_accounts().any(|account| is_short(account.bytes(), account.budget()))
    }
}
