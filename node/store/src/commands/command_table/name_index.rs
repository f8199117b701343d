//! Finds a command by its name, in any case, without a loop over bytes or names: every request does this.
//!
//! Nearly every name has at most 16 bytes, so it fits two integers, and eight bytes are made lower case by a few
//! instructions. The two integers are hashed by one multiplication. The compiler tries multipliers until no two
//! commands hash to the same slot (a perfect hash), so one comparison decides: `gEt` → `get` → slot 417 → command 45,
//! whose name is `get`.

/// Of a longer name, only the first and the last eight bytes are packed.
const MAX_PACKED: usize = 2 * size_of::<u64>();
const SLOT_BITS: u32 = 13;
const EMPTY: u8 = u8::MAX;

/// An index of `N` names.
pub(super) struct NameIndex<const N: usize> {
    multiplier: u64,
    /// For each hash, the index of its name, or `EMPTY`.
    slots: [u8; 1 << SLOT_BITS],
    names: [PackedName; N],
    texts: [&'static str; N],
}

impl<const N: usize> NameIndex<N> {
    /// Searches for a multiplier. Runs in the compiler.
    pub(crate) const fn new(texts: [&'static str; N]) -> Self {
        assert!(N < EMPTY as usize);
        let mut names = [PackedName::new(b""); N];
        let mut at = 0;
        while at < N {
            names[at] = PackedName::new(texts[at].as_bytes());
            at += 1;
        }
        let mut multiplier = 0x9e37_79b9_7f4a_7c15;
        loop {
            let mut slots = [EMPTY; 1 << SLOT_BITS];
            let mut at = 0;
            while at < N {
                let slot = names[at].slot(multiplier);
                if slots[slot] != EMPTY {
                    break;
                }
                slots[slot] = at as u8;
                at += 1;
            }
            if at == N {
                return Self { multiplier, slots, names, texts };
            }
            multiplier = multiplier.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1) | 1;
        }
    }

    /// The position of a name in the list that the index was made of.
    #[inline]
    pub(crate) const fn find(&self, name: &[u8]) -> Option<usize> {
        let packed = PackedName::new(name);
        let at = self.slots[packed.slot(self.multiplier)] as usize;
        let is_found = at < N
            && self.names[at].equals(packed)
            && (name.len() <= MAX_PACKED || name.eq_ignore_ascii_case(self.texts[at].as_bytes()));
        if is_found { Some(at) } else { None }
    }
}

/// A name in lower case.
#[derive(Clone, Copy)]
struct PackedName {
    /// Up to [`MAX_PACKED`] of its bytes, some of them twice.
    bytes: [u64; 2],
    length: usize,
}

impl PackedName {
    #[inline]
    const fn new(name: &[u8]) -> Self {
        Self { bytes: pack(name), length: name.len() }
    }

    #[inline]
    const fn slot(self, multiplier: u64) -> usize {
        let [first, last] = self.bytes;
        ((first ^ last.rotate_left(1)).wrapping_mul(multiplier) >> (u64::BITS - SLOT_BITS)) as usize
    }

    #[inline]
    const fn equals(self, other: Self) -> bool {
        self.bytes[0] == other.bytes[0] && self.bytes[1] == other.bytes[1] && self.length == other.length
    }
}

/// Names of the same length, up to [`MAX_PACKED`], are equal exactly if these integers are. Short ones are read by
/// overlapping loads, which need no loop.
#[inline]
const fn pack(name: &[u8]) -> [u64; 2] {
    if let (Some(first), Some(last)) = (name.first_chunk(), name.last_chunk()) {
        return [to_lowercase(u64::from_le_bytes(*first)), to_lowercase(u64::from_le_bytes(*last))];
    }
    if let (Some(first), Some(last)) = (name.first_chunk(), name.last_chunk()) {
        return [to_lowercase(u32::from_le_bytes(*first) as u64 | (u32::from_le_bytes(*last) as u64) << 32), 0];
    }
    let [first, middle, last] = match *name {
        [first, middle, last] => [first, middle, last],
        [first, last] => [first, 0, last],
        [only] => [only, 0, 0],
        _ => [0; 3],
    };
    [to_lowercase(u32::from_le_bytes([first, middle, last, 0]) as u64), 0]
}

/// Converts eight ASCII bytes in parallel.
#[inline]
const fn to_lowercase(bytes: u64) -> u64 {
    const EACH: u64 = u64::MAX / 0xff;
    // Adding to the low seven bits sets the eighth if the letter is at least `A`, or beyond `Z`. It can't carry into
    // the next byte.
    let low = bytes & (EACH * 0x7f);
    let from_a = low + EACH * (0x80 - b'A' as u64);
    let beyond_z = low + EACH * (0x7f - b'Z' as u64);
    bytes | (from_a & !beyond_z & !bytes & (EACH * 0x80)) >> 2
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_byte_becomes_lower_case_whatever_is_beside_it() {
        for byte in 0..=u8::MAX {
            for at in 0..8 {
                let mut bytes = [0xda; 8];
                bytes[at] = byte;
                let lower = to_lowercase(u64::from_le_bytes(bytes)).to_le_bytes();
                assert_eq!(lower, bytes.map(|byte| byte.to_ascii_lowercase()));
            }
        }
    }
}
