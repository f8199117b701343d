//! The entries that clients read and write. A value names its key, so that a value of another key is recognised.

use bytes::Bytes;
use mizuya_store::partition::{Partition, partition_of};

pub(crate) const PARTITIONS: u16 = 6;
/// Maps that clients use, the default one first.
pub(crate) const MAPS: [&str; 2] = ["cc-relay", "other"];

/// An entry: the index of its map in [`MAPS`], and the number in its key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct EntryKey {
    pub(crate) map: u8,
    pub(crate) key: u32,
}

impl EntryKey {
    pub(crate) fn text(self) -> Bytes {
        Bytes::from(format!("key:{}", self.key))
    }

    pub(crate) fn partition(self) -> Partition {
        partition_of(&self.text(), PARTITIONS)
    }

    /// A value of at least this many bytes.
    pub(crate) fn value(self, number: u64, bytes: usize) -> Bytes {
        let mut value = format!("{}/{}/{number}/", self.map, self.key).into_bytes();
        value.resize(value.len().max(bytes), b'.');
        Bytes::from(value)
    }

    /// Returns the number in a value, or `None` if the value was not written to this key.
    pub(crate) fn number_in(self, value: &[u8]) -> Option<u64> {
        let mut parts = std::str::from_utf8(value).ok()?.split('/');
        let map = parts.next()?;
        let key = parts.next()?;
        let number = parts.next()?;
        let is_own = map.parse() == Ok(self.map) && key.parse() == Ok(self.key);
        is_own.then(|| number.parse().ok()).flatten()
    }
}
