//! Estimates the miss-ratio curve: how many reads would miss if the cluster had fewer or more nodes (rule Z1,
//! miniatures).
//!
//! A node replays a sample of its primaries' accesses in small caches, one for each of six cluster sizes (Waldspurger
//! and others: "Cache modeling and optimization using miniature simulations"). If the sample has 1 % of the keys, each
//! miniature gets 1 % of the memory that the primaries would have at its size, and each of its misses counts as 100.
//!
//! Only differences between miniatures are meaningful. One hot key in or out of the sample would decide a miniature's
//! own hit ratio, but that key hits in all of them.
//!
//! Under the policy `auto` a seventh miniature has the present size and the other policy. The node switches when that
//! one misses less. Both see the same keys, so the comparison is paired.

mod miniature;
#[cfg(test)]
mod tests;

use std::{collections::BTreeSet, time::Duration};

use mizuya_settings::Eviction;

use self::miniature::Miniature;
use super::sampler::{Access, CoarseTime, Contents, KEPT_CAPACITY, Sample, Sampler};
use crate::{
    clock::Millis,
    entries::{
        Store,
        entry::uses::Uses,
        eviction::Policy,
        hash::{HASH_BITS, mix},
    },
    partition::Partition,
};

/// The number of cluster sizes that are simulated.
pub const SIZES: usize = 6;
/// The index of the present size among them.
pub const PRESENT: usize = 2;
/// Entries of all miniatures together. They take less than 1 MiB.
const MAX_ENTRIES: usize = 28_000;
/// Maximum accesses that are replayed per second.
const MAX_RATE: usize = 5000;
/// The threshold that samples all keys, and the lowest one.
const ALL_KEYS: u64 = 1 << HASH_BITS;
const MIN_THRESHOLD: u64 = ALL_KEYS >> 24;
/// The sample grows at most this often.
const GROWTH_INTERVAL: Duration = Duration::from_secs(10);
/// Each miniature drops its expired entries this often.
const EXPIRY_INTERVAL: Duration = Duration::from_millis(500);
/// `auto` switches when the other policy has had this many fewer misses. The current policy's lead is capped at the
/// same value.
const SWITCH_LEAD: i32 = 128;

/// Determines which cluster sizes are simulated.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Scale {
    /// Nodes of the cluster.
    pub nodes: u32,
    /// The most nodes that an autoscaler may choose; 0 without a limit.
    pub max_nodes: u32,
}

impl Scale {
    /// A cluster without a limit.
    pub fn of(nodes: u32) -> Self {
        Self { nodes, max_nodes: 0 }
    }

    /// Returns the simulated sizes in ascending order, with duplicates in small clusters. The autoscaler compares with
    /// `max_nodes`, so that size replaces the next larger one instead of being interpolated.
    pub fn sizes(self) -> [u32; SIZES] {
        let nodes = self.nodes.max(1);
        let step = nodes.div_ceil(8);
        let mut sizes = [nodes.div_ceil(2), (nodes - step).max(1), nodes, nodes + step, 2 * nodes, 4 * nodes];
        if self.max_nodes > nodes + step
            && let Some(size) = sizes.iter_mut().find(|size| **size >= self.max_nodes)
        {
            *size = self.max_nodes;
        }
        sizes
    }
}

/// The part of `amount` that belongs to the keys below a threshold.
fn sampled(amount: u64, threshold: u64) -> u64 {
    ((u128::from(amount) * u128::from(threshold)) >> HASH_BITS) as u64
}

/// Counters since the node's start. They wrap around.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    /// The sizes that are simulated now.
    pub scale: Scale,
    /// Reads that were replayed.
    pub sampled_reads: u64,
    /// The misses of each miniature, scaled up to all keys.
    pub misses: [u64; SIZES],
    /// The variance of the difference between each miniature's misses and those at the [`PRESENT`] size.
    pub variances: [u64; SIZES],
}

/// The inputs for the miniatures' memory budgets.
#[derive(Clone, Copy, Debug)]
pub struct Capacity {
    pub scale: Scale,
    /// The configured number of copies of each key.
    pub factor: u32,
    /// Bytes that this node's primaries may take.
    pub bytes: u64,
    /// Entries that this node's primaries have.
    pub entries: usize,
}

/// All miniatures of a node. About ten times a second, call [`Miniatures::prepare`], then [`Miniatures::collect`] or
/// [`Miniatures::exclude`] for each partition, and then [`Miniatures::replay`].
pub struct Miniatures {
    by_size: [Miniature; SIZES],
    /// Under `auto`: the present size with the other policy.
    challenger: Option<Miniature>,
    /// Misses of the present policy minus those of the challenger.
    challenger_lead: i32,
    /// Keys with lower hashes are sampled.
    threshold: u64,
    /// The partitions whose entries the miniatures have.
    partitions: BTreeSet<Partition>,
    /// Partitions whose entries must be dropped, followed by the entries to add and the accesses to replay.
    outdated: BTreeSet<Partition>,
    seeds: Vec<Seed>,
    samples: Vec<(Partition, Sample)>,
    rate: Rate,
    next_growth: Millis,
    next_expiry: Millis,
    counts: Counts,
}

struct Seed {
    partition: Partition,
    hash: u64,
    contents: Contents,
    uses: Uses,
}

/// Accesses that were replayed in the present second and in the one before.
#[derive(Default)]
struct Rate {
    second: u64,
    present: usize,
    previous: usize,
}

impl Miniatures {
    pub fn new(eviction: Eviction) -> Self {
        Self {
            by_size: std::array::from_fn(|_| Miniature::new(Policy::initial(eviction))),
            challenger: (eviction == Eviction::Auto).then(|| Miniature::new(Policy::Lru)),
            challenger_lead: 0,
            threshold: ALL_KEYS,
            partitions: BTreeSet::new(),
            outdated: BTreeSet::new(),
            seeds: Vec::new(),
            samples: Vec::new(),
            rate: Rate::default(),
            next_growth: Millis(0),
            next_expiry: Millis(0),
            counts: Counts::default(),
        }
    }

    /// The policy by which the node should evict now.
    pub fn policy(&self) -> Policy {
        self.by_size[PRESENT].policy
    }

    pub fn counts(&self) -> Counts {
        self.counts
    }

    fn all(&mut self) -> impl Iterator<Item = &mut Miniature> {
        self.by_size.iter_mut().chain(&mut self.challenger)
    }

    /// Adapts the sample and the budgets to the node.
    pub fn prepare(&mut self, capacity: Capacity, now: Millis) {
        if capacity.scale != self.counts.scale {
            let former = self.counts.scale.sizes();
            let next_larger = |size| former.iter().position(|former| *former >= size).unwrap_or(SIZES - 1);
            self.by_size = capacity.scale.sizes().map(|size| self.by_size[next_larger(size)].clone());
            self.counts.scale = capacity.scale;
        }
        if self.rate.second != now.0 / 1000 {
            self.rate = Rate { second: now.0 / 1000, present: 0, previous: self.rate.present };
        }
        let entries: usize = self.all().map(|miniature| miniature.len()).sum();
        let mut threshold = self.threshold;
        if entries > MAX_ENTRIES {
            threshold -= threshold / 8;
        } else if entries < MAX_ENTRIES / 4 && self.rate.previous < MAX_RATE / 4 && now >= self.next_growth {
            threshold *= 2;
        }
        // A new primary may bring millions of entries, and each miniature gets those in the sample.
        while sampled(capacity.entries as u64, threshold) as usize * (SIZES + 1) > MAX_ENTRIES {
            threshold -= threshold / 8;
        }
        self.set_threshold(threshold, now);
        // With fewer nodes than copies, a further node takes a further copy.
        let memory = |nodes: u32| f64::from(nodes) / f64::from(capacity.factor.clamp(1, nodes));
        let present = sampled(capacity.bytes, self.threshold) as f64;
        for (miniature, size) in self.by_size.iter_mut().zip(capacity.scale.sizes()) {
            miniature.budget = (present * memory(size) / memory(capacity.scale.nodes.max(1))) as u64;
        }
        self.challenger.iter_mut().for_each(|challenger| challenger.budget = present as u64);
    }

    fn set_threshold(&mut self, threshold: u64, now: Millis) {
        let threshold = threshold.clamp(MIN_THRESHOLD, ALL_KEYS);
        if threshold < self.threshold {
            self.all().for_each(|miniature| miniature.retain(|_, hash, _| hash < threshold));
        }
        if threshold != self.threshold {
            self.next_growth = now + GROWTH_INTERVAL;
        }
        self.threshold = threshold;
    }

    /// Takes the accesses that a primary has recorded. Also reads its entries that are new to the sample.
    #[inline]
    pub fn collect(&mut self, partition: Partition, store: &mut Store) {
        if !store.statistics.sampler.samples.is_empty() || store.statistics.sampler.threshold != self.threshold {
            self.collect_news(partition, store);
        }
    }

    fn collect_news(&mut self, partition: Partition, store: &mut Store) {
        let known = std::mem::replace(&mut store.statistics.sampler.threshold, self.threshold);
        if known == 0 && !self.partitions.insert(partition) {
            self.outdated.insert(partition);
        }
        if known < self.threshold && !store.is_empty() {
            let new = store.from(known).take_while(|(hash, _)| *hash < self.threshold);
            // The partition may have arrived after `prepare` has counted the entries.
            let new = new.take((2 * MAX_ENTRIES / SIZES).saturating_sub(self.seeds.len()));
            self.seeds.extend(new.map(|(hash, entry)| Seed {
                partition,
                hash,
                contents: Contents::of(entry),
                uses: entry.uses(),
            }));
        }
        self.samples.extend(store.statistics.sampler.samples.drain(..).map(|sample| (partition, sample)));
        store.statistics.sampler.samples.shrink_to(KEPT_CAPACITY);
    }

    /// Stops sampling a partition of which this node is not the primary. The next replay drops its entries.
    pub fn exclude(&mut self, partition: Partition, store: &mut Store) {
        store.statistics.sampler = Sampler::default();
        if self.partitions.remove(&partition) {
            self.outdated.insert(partition);
        }
    }

    /// Replays what was collected.
    pub fn replay(&mut self, now: Millis) {
        let time = CoarseTime::of(now);
        let outdated = std::mem::take(&mut self.outdated);
        if !outdated.is_empty() {
            self.all().for_each(|miniature| miniature.retain(|partition, _, _| !outdated.contains(&partition)));
        }
        if now >= self.next_expiry {
            self.next_expiry = now + EXPIRY_INTERVAL;
            self.all().for_each(|miniature| miniature.expire(time));
        }
        for Seed { partition, hash, contents, uses } in std::mem::take(&mut self.seeds) {
            self.all().for_each(|miniature| miniature.seed(partition, hash, contents, uses));
        }
        self.all().for_each(Miniature::evict);
        let mut samples = std::mem::take(&mut self.samples);
        samples.retain(|(_, sample)| sample.hash < self.threshold);
        self.rate.present += samples.len();
        // One call may bring far more than a second's worth of accesses. The excess is not replayed.
        for (partition, sample) in samples.iter().take(MAX_RATE) {
            self.replay_sample(*partition, *sample, time);
        }
        if self.rate.present > MAX_RATE && !samples.is_empty() {
            // The median hash as the threshold halves the rate. If one hot key causes the rate, that key leaves the
            // sample.
            let middle = samples.len() / 2;
            let (_, (_, median), _) = samples.select_nth_unstable_by_key(middle, |(_, sample)| sample.hash);
            self.set_threshold(median.hash, now);
            self.rate.present = 0;
        }
    }

    fn replay_sample(&mut self, partition: Partition, sample: Sample, now: CoarseTime) {
        let missed = self.by_size.each_mut().map(|miniature| miniature.replay(partition, sample, now));
        let challenger_missed = self.challenger.as_mut().map(|challenger| challenger.replay(partition, sample, now));
        if !matches!(sample.access, Access::Read(_)) {
            return;
        }
        let counts = &mut self.counts;
        counts.sampled_reads += 1;
        // Stochastic rounding preserves the mean of a fractional weight such as 1.14.
        let weight = (ALL_KEYS + mix(counts.sampled_reads) % self.threshold) / self.threshold;
        for size in 0..SIZES {
            counts.misses[size] = counts.misses[size].wrapping_add(u64::from(missed[size]) * weight);
            let differs = u64::from(missed[size] != missed[PRESENT]);
            counts.variances[size] = counts.variances[size].wrapping_add(differs * weight * weight);
        }
        let Some(challenger_missed) = challenger_missed else { return };
        let lead = self.challenger_lead + i32::from(missed[PRESENT]) - i32::from(challenger_missed);
        self.challenger_lead = lead.max(-SWITCH_LEAD);
        if lead >= SWITCH_LEAD {
            self.switch_policy();
        }
    }

    fn switch_policy(&mut self) {
        let Some(challenger) = &mut self.challenger else { return };
        std::mem::swap(challenger, &mut self.by_size[PRESENT]);
        let policy = self.policy();
        self.by_size.iter_mut().for_each(|miniature| miniature.policy = policy);
        self.challenger_lead = 0;
    }
}
