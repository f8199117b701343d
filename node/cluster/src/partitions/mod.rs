//! This member's copies of all partitions, and their shared memory accounting.
//!
//! Each partition has its own lock. The bytes that a change adds or frees are charged to the [`Account`]. A primary
//! that would exceed the budget evicts first (rule W4, expiry and eviction): see [`eviction`]. Replicas never evict by
//! themselves: they ask their primary.
//!
//! A tick visits only the partitions that are *due*: those that were locked for a change, have unfinished work, or hold
//! an entry that dies. The others *rest*, for at most a second.

pub(crate) mod eviction;
mod expiry;
pub(crate) mod pinned;
mod stand_ins;

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use mizuya_limits::{Claim, Room};
use mizuya_settings::memory::{COLLECTION, SHARE, VALUE, pinned_reserve_end};
use mizuya_store::{
    clock::Millis,
    commands::{
        Args, Database,
        command_table::{Command, Cost},
    },
    entries::{
        Discarded, HashOrder, Key, LookupHint, Victims,
        statistics::{
            activity::{KeyStatistics, ReportScope},
            miniatures::{Capacity, Miniatures, Scale},
        },
    },
    partition::Partition,
};
use mizuya_wire::admin::{DatabaseSize, Histogram, KeyActivity};
use parking_lot::{Mutex, MutexGuard};

use crate::{
    budget::{account::Account, plan::EvictionState},
    config::Config,
    effects::Effects,
    events::Events,
    membership::member::MemberName,
    protection::Protection,
    protocol::message::Chunk,
    replica::{MAX_LOG_BYTES, PartitionCopy},
    topology::{Topology, memory_map::Size},
};

/// The limit of each partition's log while the logs together exceed their share.
const MIN_LOG_BYTES: usize = 64 << 10;
/// Fewer bytes don't count as growth: the next write evicts about as much beyond its own needs.
const MIN_GROWTH: usize = 16 << 10;
/// A member may exceed its budget by 1/64 before it evicts protected entries, or declines chunks.
const TOLERANCE: u64 = 64;
/// After this many entries, a tick stops counting partitions for new quotas, and stops searching for entries to evict.
pub(crate) const MAX_ENTRIES_PER_TICK: usize = 20_000;
/// Milliseconds between the ticks that visit all partitions, for the comparison of their copies.
const MAX_REST: u64 = 1000;
/// The interval at which sampled accesses are collected.
const SAMPLES_EVERY: Duration = Duration::from_millis(100);

pub(crate) struct Partitions {
    replicas: Box<[Mutex<PartitionCopy>]>,
    /// For each partition, the end of its rest in [`Millis`], or 0 if it is not resting. Changes under its lock.
    rests: Box<[AtomicU64]>,
    /// When the samples are collected next.
    next_samples: Mutex<Millis>,
    /// The map for commands that don't name a map, such as `GET`.
    pub(crate) default_map: Bytes,
    pub(crate) protection: Protection,
    pub(crate) events: Arc<Events>,
    /// Computes the position of the default map's keys in the hash order.
    order: HashOrder,
    account: Account,
    /// `max_memory`; the budget may be less for a while.
    max_bytes: AtomicU64,
    /// `max_memory` was lowered, and the entries may not fit yet.
    is_shrinking: AtomicBool,
    pub(crate) eviction: EvictionState,
    expendable: stand_ins::Expendable,
    pinned: pinned::PinnedMemory,
    /// The part of the account for collections whose pieces are still arriving.
    incoming: AtomicU64,
    /// Locked before a partition, never after one.
    pub(crate) miniatures: Mutex<Miniatures>,
    /// Locked after `miniatures` and before a partition.
    key_statistics: Mutex<KeyStatistics>,
    expiry: expiry::ExpiryState,
    /// Entries that were dropped in bulk. The server frees them in small steps.
    discarded: Mutex<Vec<Discarded>>,
    /// Bytes that the logs of all partitions took at the last tick.
    log_bytes: AtomicUsize,
    /// Bytes that costly commands have allocated since memory was last within its limits (rule M4, growth).
    growth: AtomicUsize,
    pub(crate) room: Arc<Room>,
    /// A long reply of a costly command has found the room full, and no tick has found it otherwise since.
    has_filled_room: AtomicBool,
    /// Bytes of large changes that wait for their commit (rule X2, private copies).
    pub(crate) uncommitted: Arc<AtomicUsize>,
}

/// Sums the bytes of several changes, and charges them once on drop, because all threads contend for the account.
pub(crate) struct DeferredCharge<'a> {
    partitions: &'a Partitions,
    bytes: i64,
}

impl DeferredCharge<'_> {
    /// Runs `change` on a locked partition, and adds the bytes that it stored or freed to the pending charge.
    #[inline]
    pub(crate) fn change<T>(&mut self, copy: &mut PartitionCopy, change: impl FnOnce(&mut PartitionCopy) -> T) -> T {
        let before = copy.store.bytes();
        let result = self.partitions.charge_rules(copy, change);
        self.partitions.collect_discarded(copy);
        self.bytes += copy.store.bytes() as i64 - before as i64;
        result
    }
}

impl Drop for DeferredCharge<'_> {
    fn drop(&mut self) {
        self.partitions.account.charge(self.bytes);
    }
}

impl Partitions {
    pub(crate) fn new(config: &Config, room: Arc<Room>) -> Self {
        room.set_share(SHARE.of(config.max_bytes));
        let seed = config.hash_seed;
        let default_map = Bytes::copy_from_slice(config.identity.default_map.as_bytes());
        let events = Arc::<Events>::default();
        let replica = |number| {
            Mutex::new(PartitionCopy::new(Partition(number), seed).with_events(events.clone(), default_map.clone()))
        };
        Self {
            replicas: (0..config.partitions).map(replica).collect(),
            rests: (0..config.partitions).map(|_| AtomicU64::new(0)).collect(),
            next_samples: Mutex::default(),
            events,
            order: HashOrder::new(seed, &default_map),
            protection: Protection::new(&default_map, config.eviction, config.sampling),
            default_map,
            account: Account::new(config.max_bytes),
            max_bytes: AtomicU64::new(config.max_bytes),
            is_shrinking: AtomicBool::new(false),
            eviction: EvictionState::new(config),
            expendable: stand_ins::Expendable::default(),
            pinned: pinned::PinnedMemory::default(),
            incoming: AtomicU64::new(0),
            miniatures: Mutex::new(Miniatures::new(config.eviction)),
            key_statistics: Mutex::default(),
            expiry: expiry::ExpiryState::default(),
            discarded: Mutex::default(),
            log_bytes: AtomicUsize::new(0),
            growth: AtomicUsize::new(0),
            room,
            has_filled_room: AtomicBool::new(false),
            uncommitted: Arc::default(),
        }
    }

    /// Locks a partition, and makes it due.
    #[inline]
    pub(crate) fn lock(&self, partition: Partition) -> MutexGuard<'_, PartitionCopy> {
        let copy = self.lock_to_read(partition);
        self.end_rest(&copy);
        copy
    }

    /// Locks a partition for a caller that leaves a tick nothing to do.
    #[inline]
    pub(crate) fn lock_to_read(&self, partition: Partition) -> MutexGuard<'_, PartitionCopy> {
        self.replicas[partition.index()].lock()
    }

    /// As [`Partitions::lock`], for a number from another member. Returns `None` if the partition doesn't exist.
    pub(crate) fn get(&self, partition: Partition) -> Option<MutexGuard<'_, PartitionCopy>> {
        self.has(partition).then(|| self.lock(partition))
    }

    pub(crate) fn has(&self, partition: Partition) -> bool {
        partition.index() < self.replicas.len()
    }

    /// Locks one partition after the other, like [`Partitions::lock_to_read`].
    pub(crate) fn iter(&self) -> impl Iterator<Item = MutexGuard<'_, PartitionCopy>> {
        self.replicas.iter().map(Mutex::lock)
    }

    /// Returns all partitions, beginning at `first` modulo their number.
    pub(crate) fn all_from(&self, first: u64) -> impl Iterator<Item = Partition> + use<> {
        let count = self.replicas.len() as u16;
        let first = (first % u64::from(count)) as u16;
        (first..count).chain(0..first).map(Partition)
    }

    /// Makes the next tick send a peer whatever it has not confirmed, because messages were lost.
    pub(crate) fn send_again_to(&self, peer: &MemberName) {
        self.all_from(0).for_each(|partition| self.lock(partition).stream_broke(peer));
    }

    // ---- rests

    #[inline]
    pub(crate) fn end_rest(&self, copy: &PartitionCopy) {
        let rest = &self.rests[copy.partition().index()];
        // A store would take the cache line from the other threads.
        if rest.load(Ordering::Relaxed) != 0 && !mutant!("change_leaves_its_partition_resting") {
            rest.store(0, Ordering::Relaxed);
        }
    }

    pub(crate) fn is_due(&self, partition: Partition, now: Millis) -> bool {
        self.rests[partition.index()].load(Ordering::Relaxed) <= now.0
    }

    /// Locks a partition for a tick's visit, which ends with [`Partitions::rest_if_settled`].
    pub(crate) fn visit(&self, partition: Partition) -> MutexGuard<'_, PartitionCopy> {
        let copy = self.lock_to_read(partition);
        let has_rested = self.rests[partition.index()].swap(0, Ordering::Relaxed) != 0;
        debug_assert!(!has_rested || copy.is_settled(), "{partition:?} has rested with unfinished work");
        copy
    }

    pub(crate) fn rest_if_settled(&self, copy: &mut PartitionCopy, now: Millis) {
        copy.has_rested = copy.is_settled() && self.protection.quotas().are_counted_by(&copy.store);
        if copy.has_rested {
            let death = copy.store.first_death().filter(|_| copy.is_primary());
            let end = death.into_iter().fold(Millis((now.0 + 1).next_multiple_of(MAX_REST)), Millis::min);
            self.rests[copy.partition().index()].store(end.0, Ordering::Relaxed);
        }
    }

    // ---- lookups

    /// Returns the lookup hint for the command's first argument, if that is a key of the default map.
    pub(crate) fn hint_for(&self, command: &Command, database: Database, args: &Args<'_>) -> Option<LookupHint> {
        let key = command.key_of_default_map(args).filter(|_| database.is_default());
        key.map(|key| self.hint(key))
    }

    /// Returns the position of a key of the default map in the hash order.
    #[inline]
    pub(crate) fn hint(&self, key: &[u8]) -> LookupHint {
        LookupHint::new(self.order.position(key))
    }

    /// Loads a partition's lock into the CPU cache. Unlike the locking itself, several such loads overlap.
    #[inline]
    pub(crate) fn prefetch_lock(&self, partition: Partition) {
        std::hint::black_box(self.replicas[partition.index()].is_locked());
    }

    /// Prefetches into the CPU cache what the lookups of these keys will read. The first pass loads the hash buckets
    /// and the second the entries, so that the CPU cache misses of many lookups overlap.
    ///
    /// `key_of` returns an item's partition, which must exist, and its hint. The hint is updated with the entry's
    /// position.
    pub(crate) fn prefetch<T>(&self, items: &mut [T], key_of: impl Fn(&mut T) -> Option<(Partition, &mut LookupHint)>) {
        items.iter_mut().filter_map(&key_of).for_each(|(partition, _)| self.prefetch_lock(partition));
        for (partition, hint) in items.iter_mut().filter_map(&key_of) {
            self.lock_to_read(partition).store.prefetch_bucket(*hint);
        }
        for (partition, hint) in items.iter_mut().filter_map(&key_of) {
            *hint = self.lock_to_read(partition).store.prefetch_entry(*hint);
        }
    }

    // ---- memory

    /// Accounted bytes of all entries.
    pub(crate) fn bytes(&self) -> u64 {
        self.account.bytes()
    }

    pub(crate) fn budget(&self) -> u64 {
        self.account.budget()
    }

    pub(crate) fn set_budget(&self, bytes: u64) {
        self.account.set_budget(bytes.min(self.max_bytes()));
    }

    #[inline]
    pub(crate) fn max_bytes(&self) -> u64 {
        self.max_bytes.load(Ordering::Relaxed)
    }

    /// Changes `max_memory`. A lower value cuts the budget immediately. The budget rises only through
    /// [`Partitions::set_budget`].
    pub(crate) fn set_max_bytes(&self, bytes: u64) {
        let former = self.max_bytes.swap(bytes, Ordering::Relaxed);
        self.room.set_share(SHARE.of(bytes));
        self.set_budget(self.budget());
        self.is_shrinking.fetch_or(bytes < former, Ordering::Relaxed);
    }

    #[inline]
    pub(crate) fn max_value(&self) -> usize {
        VALUE.of(self.max_bytes())
    }

    #[inline]
    pub(crate) fn max_collection(&self) -> usize {
        COLLECTION.of(self.max_bytes())
    }

    /// Whether the budget is exceeded by so much that protected entries are evicted if there are no others. If entries
    /// that can't be evicted exceed the budget, only the rest counts.
    pub(crate) fn far_over_budget(&self) -> bool {
        self.bytes() > self.tolerated(self.unevictable_bytes())
    }

    /// Returns the most bytes that count as within the budget, if `unevictable` of them have to stay.
    fn tolerated(&self, unevictable: u64) -> u64 {
        self.budget().max(unevictable).saturating_add(self.budget() / TOLERANCE)
    }

    fn unevictable_bytes(&self) -> u64 {
        self.pinned_bytes() + self.incoming.load(Ordering::Relaxed)
    }

    /// Applies a chunk, or declines it while eviction has to catch up (rule U7, transfers). Returns whether the primary
    /// needs a confirmation.
    pub(crate) fn receive_chunk(&self, chunk: &Chunk) -> bool {
        let is_pinned = self.has_pinned_entries(chunk);
        let most_unevictable = match chunk.piece {
            _ if is_pinned => pinned_reserve_end(self.budget()),
            // A collection can't be evicted before its last piece has arrived.
            Some(_) => self.tolerated(self.pinned_bytes()),
            None => u64::MAX,
        };
        let is_over_budget = self.far_over_budget()
            || mutant!("chunks_wait_for_the_eviction_of_pinned_entries") && self.bytes() > self.tolerated(0);
        let is_full =
            (is_over_budget || self.unevictable_bytes() > most_unevictable) && !mutant!("full_member_takes_chunks");
        self.change(chunk.partition, |copy| {
            if is_full && !is_pinned && chunk.piece.is_some() && self.unevictable_bytes() > self.budget() {
                // This member can't complete the collection, so its primary has to evict it.
                copy.request_eviction(Victims::Any);
            }
            let needs_confirm = is_full && copy.decline_chunk(chunk) || copy.apply_chunk(chunk);
            self.charge_incoming(copy);
            needs_confirm
        })
    }

    /// Charges the pieces of a collection that is not in the store yet, or takes that charge back. Call it in each
    /// tick too, because a new role drops the pieces.
    pub(crate) fn charge_incoming(&self, copy: &mut PartitionCopy) {
        let delta = copy.take_incoming_delta();
        if delta != 0 {
            self.incoming.fetch_add(delta as u64, Ordering::Relaxed);
            self.account.charge(delta);
        }
    }

    /// Charges the memory of dictionaries and samples, and asks for a training if one is due (rule D3, training).
    pub(crate) fn tick_compression(&self, now: Millis, effects: &mut Effects) {
        let bytes_of = |prefix: &str| self.protection.quotas().bytes_of(prefix);
        let tick = self.protection.compression.tick(self.max_bytes(), bytes_of, now);
        self.account.charge(tick.growth);
        effects.training = tick.training.map(Box::new);
    }

    /// Runs `change`, and charges the bytes that it adds or frees to the quotas and to the pinned memory.
    #[inline]
    fn charge_rules<T>(&self, copy: &mut PartitionCopy, change: impl FnOnce(&mut PartitionCopy) -> T) -> T {
        self.count_pinned(copy, |copy| self.protection.charged(copy, change))
    }

    /// Classifies a partition's entries by the current rules, unless that is done. Returns the entries visited.
    pub(crate) fn apply_rules(&self, copy: &mut PartitionCopy) -> usize {
        self.count_pinned(copy, |copy| self.protection.quotas().enter(&mut copy.store))
    }

    /// Records the bytes of all logs, and resets the growth counter if memory is within its limits. Call it in each
    /// tick.
    pub(crate) fn set_log_bytes(&self, bytes: usize) {
        self.log_bytes.store(bytes, Ordering::Relaxed);
        self.has_filled_room.fetch_and(self.room.is_full(), Ordering::Relaxed);
        if bytes <= self.room.share() && !self.far_over_budget() {
            self.growth.store(0, Ordering::Relaxed);
        }
    }

    /// Records that a command has allocated this many bytes without evicting for them in advance.
    pub(crate) fn count_growth(&self, bytes: usize) {
        if bytes > MIN_GROWTH {
            self.growth.fetch_add(bytes, Ordering::Relaxed);
        }
    }

    /// Records that a costly command has made a reply of this many bytes.
    pub(crate) fn count_reply(&self, bytes: usize) {
        if bytes > MIN_GROWTH && self.room.is_full() && !mutant!("costly_replies_ignore_a_full_room") {
            self.has_filled_room.store(true, Ordering::Relaxed);
        }
    }

    /// Whether commands that may allocate much must wait until memory is freed (rule M7, room). A list was admitted by
    /// its client's node. What a costly command needs shows only afterwards, and most need little.
    #[inline]
    pub(crate) fn is_out_of_room(&self, cost: Cost) -> bool {
        let is_filled = || {
            self.room.is_full() && (self.has_filled_room.load(Ordering::Relaxed) || !self.room.fits(self.max_value()))
        };
        (self.room.is_exhausted() || cost == Cost::Large && is_filled()) && !mutant!("costly_command_runs_without_room")
    }

    #[inline]
    pub(crate) fn claim(&self, bytes: usize) -> Option<Claim> {
        self.room.claim(mutant!("copies_are_not_claimed", bytes, 0))
    }

    /// Whether costly writes must wait until eviction and replication have caught up (rule M4, growth).
    pub(crate) fn is_growing_too_fast(&self) -> bool {
        self.growth.load(Ordering::Relaxed) > self.max_value() / 2
            && !mutant!("large_values_are_written_without_waiting")
    }

    pub(crate) fn log_bytes(&self) -> usize {
        self.log_bytes.load(Ordering::Relaxed)
    }

    /// Returns the current limit of one partition's log, in bytes. It is much lower while the logs together exceed
    /// their share.
    pub(crate) fn log_limit(&self) -> usize {
        let most = self.room.share();
        if self.log_bytes() > most { MIN_LOG_BYTES } else { MAX_LOG_BYTES.min(most / 2) }
    }

    /// Whether writes to a partition must wait for its replicas (rule W12, backpressure; rule W15, pinned entries).
    #[inline]
    pub(crate) fn are_replicas_behind(&self, copy: &mut PartitionCopy) -> bool {
        !copy.has_log_capacity(self.log_limit()) || self.is_pinned_share_used(copy)
    }

    /// Locks a partition, changes it, and charges the bytes that this added or freed.
    pub(crate) fn change<T>(&self, partition: Partition, change: impl FnOnce(&mut PartitionCopy) -> T) -> T {
        self.accounted(&mut self.lock(partition), change)
    }

    /// As [`Partitions::change`], for a partition that is locked already.
    pub(crate) fn accounted<T>(&self, copy: &mut PartitionCopy, change: impl FnOnce(&mut PartitionCopy) -> T) -> T {
        self.deferred_charge().change(copy, change)
    }

    pub(crate) fn deferred_charge(&self) -> DeferredCharge<'_> {
        DeferredCharge { partitions: self, bytes: 0 }
    }

    fn collect_discarded(&self, copy: &mut PartitionCopy) {
        let discarded = copy.store.take_discarded();
        if !discarded.is_empty() {
            self.discarded.lock().extend(discarded);
        }
    }

    /// Moves the entries that were dropped in bulk to `effects`, for the server to free.
    pub(crate) fn take_discarded(&self, effects: &mut Effects) {
        effects.discarded.append(&mut self.discarded.lock());
    }

    // ---- the miss-ratio curve and the statistics of keys

    /// Replays the sampled accesses (rule Z1, miniatures), adopts the policy that misses less, and updates the
    /// statistics of keys. Call it in each tick.
    pub(crate) fn process_samples(&self, topology: &Topology, max_nodes: u32, now: Millis) {
        let mut next = self.next_samples.lock();
        if now < *next {
            return;
        }
        *next = now + SAMPLES_EVERY;
        let (entries, bytes) = self
            .primaries()
            .fold((0, 0), |(entries, bytes), copy| (entries + copy.store.len(), bytes + copy.store.bytes()));
        let nodes = topology.data_members().count() as u32;
        let factor = topology.live.factor;
        let share = match self.bytes() {
            0 => 1.0 / f64::from(factor.min(nodes).max(1)),
            held => (bytes as f64 / held as f64).min(1.0),
        };
        let bytes = (self.budget() as f64 * share) as u64;
        let mut miniatures = self.miniatures.lock();
        miniatures.prepare(Capacity { scale: Scale { nodes, max_nodes }, factor, bytes, entries }, now);
        let mut key_statistics = self.key_statistics.lock();
        for mut copy in self.iter() {
            if copy.is_primary() {
                miniatures.collect(copy.partition(), &mut copy.store);
                key_statistics.collect(&mut copy.store);
            } else {
                miniatures.exclude(copy.partition(), &mut copy.store);
                KeyStatistics::exclude(&mut copy.store);
            }
        }
        key_statistics.update(&self.protection.quotas().groups(), now);
        drop(key_statistics);
        miniatures.replay(now);
        self.eviction.set_policy(miniatures.policy());
    }

    /// Counts `weight` reads of a key of the default map that the near cache has answered with `bytes` each.
    pub(crate) fn record_near_cache_hits(&self, key: &[u8], bytes: usize, weight: u64) {
        let key = Key::at(key, self.hint(key));
        self.key_statistics.lock().record_near_cache_hits(&self.default_map, key, bytes, weight);
    }

    pub(crate) fn evicted_ages(&self) -> Histogram {
        self.key_statistics.lock().evicted_ages()
    }

    /// Yields the partitions of which this member is the primary, locking each in turn.
    fn primaries(&self) -> impl Iterator<Item = MutexGuard<'_, PartitionCopy>> {
        self.iter().filter(|copy| copy.is_primary())
    }

    pub(crate) fn primary_sizes(&self) -> Arc<[(Partition, Size)]> {
        self.primaries().map(|copy| (copy.partition(), Size::of(&copy.store))).collect()
    }

    pub(crate) fn key_activity(&self, now: Millis) -> KeyActivity {
        let entries = self.primaries().map(|copy| copy.store.len()).sum();
        let rules = self.protection.quotas().groups();
        let scope = ReportScope { rules: &rules, default_map: &self.default_map, entries, now };
        let stores = self.primaries().map(|copy| MutexGuard::map(copy, |copy| &mut copy.store));
        self.key_statistics.lock().report(stores, scope)
    }

    pub(crate) fn map_sizes(&self) -> BTreeMap<Bytes, u64> {
        /// Clients can create a map with each write.
        const MAX_MAPS: usize = 1000;
        let mut sizes = BTreeMap::new();
        for copy in self.primaries() {
            for (name, keys) in copy.store.map_sizes().take(MAX_MAPS) {
                *sizes.entry(name.clone()).or_default() += keys as u64;
                if sizes.len() > MAX_MAPS {
                    sizes.pop_last();
                }
            }
        }
        sizes
    }

    pub(crate) fn database_sizes(&self, now: Millis) -> Vec<DatabaseSize> {
        let mut sizes = Vec::new();
        self.primaries().for_each(|copy| sizes.extend(copy.store.database_sizes(&self.default_map, now)));
        DatabaseSize::merged(sizes)
    }
}
