//! The entries that clients read and write. A value names its key, so that a value of another key is recognised.

use bytes::Bytes;
use mizuya_store::{
    entries::mix,
    partition::{Partition, partition_of},
};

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

    /// A value that compresses a little by itself, and much with a dictionary of its neighbours.
    pub(crate) fn text_value(self, number: u64) -> Bytes {
        [&self.value(number, 0)[..], text(number / 40).as_bytes()].concat().into()
    }

    /// Returns the number in a value, or `None` if the value was not written to this key.
    pub(crate) fn number_in(self, value: &[u8]) -> Option<u64> {
        let mut parts = std::str::from_utf8(value).ok()?.split('/');
        let map = parts.next()?;
        let key = parts.next()?;
        let number = parts.next()?;
        let is_own = map.parse() == Ok(self.map) && key.parse() == Ok(self.key);
        let number = number.parse().ok()?;
        let padding = parts.next()?;
        let is_intact = !padding.starts_with(|first| first != '.') || padding == text(number / 40);
        (is_own && is_intact).then_some(number)
    }
}

/// Returns 128 hexadecimal digits that differ for each kind.
pub(crate) fn text(kind: u64) -> String {
    (0..8).map(|part| format!("{:016x}", mix(kind * 8 + part + 1))).collect::<Vec<_>>().concat()
}
