//! The bytes of a store's entries by their class, from which a node decides what to evict.

use std::sync::Arc;

use super::{
    groups::{Class, Groups},
    window::Window,
};
use crate::{entries::entry::uses::Protection, version::Version};

/// Accounted bytes of a store's entries. Names of maps are counted elsewhere.
#[derive(Default)]
pub struct Accounting {
    pub(in crate::entries) bytes: u64,
    protected_bytes: u64,
    pinned_bytes: u64,
    pub(super) pinned_entries: usize,
    pub(in crate::entries) window: Window,
    pub(in crate::entries) groups: Arc<Groups>,
    group_bytes: Vec<u64>,
}

impl Accounting {
    /// Bytes of the entries that are evicted last or never.
    pub fn protected_bytes(&self) -> u64 {
        self.protected_bytes
    }

    /// Bytes of the entries that are never evicted.
    #[inline]
    pub fn pinned_bytes(&self) -> u64 {
        self.pinned_bytes
    }

    /// Bytes of each group of keys. Empty if there are no groups.
    #[inline]
    pub fn group_bytes(&self) -> &[u64] {
        &self.group_bytes
    }

    /// Whether these groups are already counted. Compares pointers, not rules.
    #[inline]
    pub fn counts(&self, groups: &Arc<Groups>) -> bool {
        Arc::ptr_eq(&self.groups, groups)
    }

    /// Bytes that were written since the last call. Entries that are only copied from another node don't count.
    pub fn take_written(&mut self) -> u64 {
        self.window.take_written()
    }

    /// Moves older entries out of the window of new entries. `written` is the sum of [`Self::take_written`] over all
    /// partitions and all time, and `size` the window's size in bytes.
    pub fn advance_window(&mut self, written: u64, size: u64) {
        self.window.advance(written, size);
    }

    /// Returns the start of the window of new entries: entries with higher versions are new.
    pub fn window_start(&self) -> Version {
        self.window.start()
    }

    /// Zeroes the counts of all classes, before the entries are classified again.
    pub(in crate::entries) fn reset_classes(&mut self) {
        self.group_bytes = vec![0; self.groups.prefixes().count()];
        self.protected_bytes = 0;
        self.pinned_bytes = 0;
        self.pinned_entries = 0;
        self.window.reset_bytes();
    }

    /// Adds an entry's bytes to the counts of its class, or subtracts them if `bytes` is negative.
    #[inline]
    pub(in crate::entries) fn count(&mut self, class: Class, version: Version, bytes: i64) {
        match class.protection {
            Protection::Protected => self.protected_bytes = self.protected_bytes.wrapping_add_signed(bytes),
            Protection::None => self.window.account(version, bytes),
        }
        if class.is_pinned {
            self.pinned_bytes = self.pinned_bytes.wrapping_add_signed(bytes);
            self.pinned_entries = self.pinned_entries.wrapping_add_signed(bytes.signum() as isize);
        }
        if let Some(group) = class.group {
            self.group_bytes[group] = self.group_bytes[group].wrapping_add_signed(bytes);
        }
    }
}
