//! The hash function that orders a partition's entries.
//!
//! It is SipHash-1-3 (Aumasson, Bernstein: "`SipHash`: a fast short-input PRF") of the map's name and the key, with the
//! cluster's seed. `SCAN` cursors and the progress of a replica's synchronisation are positions in this order (rule
//! C2, cursors), so the function must never change. Clients can't flood one bucket, because the seed is random and
//! secret (rule T8, fixed settings).
//!
//! The standard library's hasher uses the same function at present, but doesn't promise to keep it.

use std::hash::Hasher;

use siphasher::sip::SipHasher13;

/// Bits of a hash. A `SCAN` cursor has these and 16 for the partition.
pub const HASH_BITS: u32 = 48;

/// Computes positions for the keys of one map. Holds the hash function's state after the map's name.
#[derive(Clone, Copy, Debug)]
pub struct HashOrder(SipHasher13);

impl HashOrder {
    /// The order of a map's keys. `seed` is the cluster's.
    pub fn new(seed: u64, map: &[u8]) -> Self {
        let mut hasher = SipHasher13::new_with_keys(seed, 0x6d69_7a75_7961_0001);
        hasher.write(&(map.len() as u32).to_le_bytes());
        hasher.write(map);
        Self(hasher)
    }

    /// A key's position, of [`HASH_BITS`] bits.
    #[inline]
    pub fn position(&self, key: &[u8]) -> u64 {
        let mut hasher = self.0;
        hasher.write(key);
        hasher.finish() >> (64 - HASH_BITS)
    }
}

/// The increment of `SplitMix64`: 2^64 divided by the golden ratio.
pub(super) const GOLDEN_GAMMA: u64 = 0x9E37_79B9_7F4A_7C15;

/// Mixes a number so that each bit of the result depends on each bit of `seed`: the finaliser of `SplitMix64`. Not a
/// cryptographic hash.
#[inline]
pub fn mix(seed: u64) -> u64 {
    let z = seed.wrapping_add(GOLDEN_GAMMA);
    let z = (z ^ (z >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
    let z = (z ^ (z >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
    z ^ (z >> 31)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn positions_never_change() {
        assert_eq!(HashOrder::new(1, b"map").position(b"key"), 136_286_641_034_261);
        assert_ne!(HashOrder::new(1, b"ma").position(b"pkey"), HashOrder::new(1, b"map").position(b"key"));
    }
}
