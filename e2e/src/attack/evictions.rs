//! Checks that an attack evicts no more than the keys that it stores need.

use super::{Fullness, Target};
use anyhow::{Result, ensure};
use std::sync::atomic::Ordering;

/// The percentage of the keys that may be evicted beyond that.
const TOLERATED: f64 = 1.0;

/// Counts evictions. The number of keys doesn't tell, because the checked load adds and deletes keys.
pub(super) struct Evictions {
    keys: usize,
    before: usize,
}

impl Evictions {
    pub(super) async fn begin(target: &Target) -> Result<Self> {
        Ok(Self { keys: target.count_keys().await?.max(1), before: target.info("evicted_keys").await? })
    }

    /// Returns the percentage of the keys that were evicted since the beginning.
    pub(super) async fn percent(&self, target: &Target) -> Result<f64> {
        Ok(100.0 * target.info::<usize>("evicted_keys").await?.saturating_sub(self.before) as f64 / self.keys as f64)
    }
}

/// Records connections that stay open, and therefore displace entries. Each takes 2 KiB of a pod's process, and 4 KiB
/// of the kernel.
pub(super) fn record_connections(target: &Target, count: usize) {
    // A stored byte stands for two copies, each of which may evict twice its size.
    target.stored_bytes.fetch_max(count * (6 << 10) / 4, Ordering::Relaxed);
}

/// Returns the percentage of the keys that the stored keys of the last attack may have displaced.
pub(super) fn take_displaced(target: &Target) -> f64 {
    // Three pods with two copies hold half as much again as one. Each copy of a large value may evict for itself.
    100.0 * 2.0 * target.stored_bytes.swap(0, Ordering::Relaxed) as f64 / (1.5 * target.max_bytes as f64)
}

/// Fails if an empty cache has evicted at all, or a full one has lost more than was `displaced`. Both are percentages.
pub(super) fn check(target: &Target, evicted: f64, displaced: f64) -> Result<()> {
    let most = if target.fullness == Fullness::Full { displaced + TOLERATED } else { 0.0 };
    ensure!(evicted <= most, "{evicted:.1} % of the keys were evicted, instead of at most {most:.1} %");
    Ok(())
}
