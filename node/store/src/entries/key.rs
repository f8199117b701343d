//! Keys for lookups, with a hint if the key was hashed before.
//!
//! Commands of a batch are prefetched before they run (see [`Store::prefetch_bucket`](super::Store::prefetch_bucket)).
//! Prefetching hashes the key and finds its entry, and a [`LookupHint`] saves the command from repeating that.

use std::ops::Deref;

use super::HASH_BITS;

/// A key, with a hint where to find its entry.
#[derive(Clone, Copy, Debug)]
pub struct Key<'a> {
    bytes: &'a [u8],
    pub(super) hint: Option<LookupHint>,
}

/// Where to find a key's entry: its position in hash order ([`HashOrder::position`]), which never changes, and the
/// index in its bucket where it was last seen, which is only a guess.
///
/// [`HashOrder::position`]: super::HashOrder::position
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LookupHint(u64);

impl LookupHint {
    /// A hint with a position only.
    #[inline]
    pub fn new(position: u64) -> Self {
        Self(position)
    }

    /// The position in hash order.
    #[inline]
    pub fn position(self) -> u64 {
        self.0 & ((1 << HASH_BITS) - 1)
    }

    #[inline]
    pub(super) fn seen_at(self, index: usize) -> Self {
        // No bucket is so long that the index overflows, and a wrong one would only cost a search.
        Self(self.position() | (index as u64 + 1) << HASH_BITS)
    }

    #[inline]
    pub(super) fn index(self) -> Option<usize> {
        (self.0 >> HASH_BITS).checked_sub(1).map(|index| index as usize)
    }
}

impl<'a> Key<'a> {
    /// A key with a hint, which must be for this key in the map where it is looked up.
    #[inline]
    pub fn at(bytes: &'a [u8], hint: impl Into<Option<LookupHint>>) -> Self {
        Self { bytes, hint: hint.into() }
    }

    /// Lets prefetching set the hint. As in [`Key::at`], a hint must be for this key in its map.
    #[inline]
    pub fn hint_mut(&mut self) -> &mut Option<LookupHint> {
        &mut self.hint
    }
}

impl<'a> From<&'a [u8]> for Key<'a> {
    #[inline]
    fn from(bytes: &'a [u8]) -> Self {
        Self { bytes, hint: None }
    }
}

impl<'a, const N: usize> From<&'a [u8; N]> for Key<'a> {
    fn from(bytes: &'a [u8; N]) -> Self {
        Self::from(&bytes[..])
    }
}

impl Deref for Key<'_> {
    type Target = [u8];

    #[inline]
    fn deref(&self) -> &[u8] {
        self.bytes
    }
}

/// Ignores hints.
impl PartialEq for Key<'_> {
    fn eq(&self, other: &Self) -> bool {
        self.bytes == other.bytes
    }
}

impl Eq for Key<'_> {}

/// Compares two strings of the same length, eight bytes at a time. Most keys are so short that a call of `memcmp` would
/// cost more. The last eight bytes may overlap the ones before.
#[inline]
pub(super) fn bytes_equal(one: &[u8], other: &[u8]) -> bool {
    let (words, _) = one.as_chunks::<8>();
    let (others, _) = other.as_chunks::<8>();
    match (one.last_chunk::<8>(), one.first_chunk::<4>()) {
        (Some(last), _) => {
            Some(last) == other.last_chunk() && words.iter().zip(others).all(|(word, other)| word == other)
        }
        (None, Some(first)) => Some(first) == other.first_chunk() && one.last_chunk::<4>() == other.last_chunk(),
        (None, None) => one.iter().zip(other).all(|(byte, other)| byte == other),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn strings_that_differ_in_any_byte_are_not_equal() {
        for length in 0..40 {
            let name: Vec<u8> = (0..length).collect();
            assert!(bytes_equal(&name, &name.clone()));
            for at in 0..name.len() {
                let mut other = name.clone();
                other[at] ^= 0x80;
                assert!(!bytes_equal(&name, &other), "{length} bytes, the one at {at}");
            }
        }
    }
}
