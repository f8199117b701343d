//! Writes and reads varints and byte strings. A reader checks every length, because its input comes from the network.

use mizuya_store::partition::Partition;

const CONTINUES: u8 = 0x80;

/// Why a compact message can't be decoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Malformed {
    #[error("the message is truncated")]
    Truncated,
    #[error("field '{0}' is out of range")]
    Range(&'static str),
    /// Not a fault: the receiver has dropped the dictionary, or a relay has lost it (rule D2, dictionaries).
    #[error("a value's dictionary is unknown")]
    UnknownDictionary,
}

#[inline]
pub(super) fn put_number(out: &mut Vec<u8>, mut number: u64) {
    while number >= u64::from(CONTINUES) {
        out.push(number as u8 | CONTINUES);
        number >>= 7;
    }
    out.push(number as u8);
}

#[inline]
pub(super) fn put_bytes(out: &mut Vec<u8>, bytes: &[u8]) {
    put_number(out, bytes.len() as u64);
    out.extend_from_slice(bytes);
}

/// Returns `bit` if the condition holds, and otherwise 0.
#[inline]
pub(super) fn flag(bit: u8, condition: bool) -> u8 {
    if condition { bit } else { 0 }
}

pub(super) struct Reader<'a>(pub(super) &'a [u8]);

impl<'a> Reader<'a> {
    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    #[inline]
    pub(super) fn byte(&mut self) -> Result<u8, Malformed> {
        self.0.split_off_first().copied().ok_or(Malformed::Truncated)
    }

    /// Reads a byte in which only the `known` bits may be set.
    #[inline]
    pub(super) fn flags(&mut self, known: u8) -> Result<u8, Malformed> {
        let flags = self.byte()?;
        if flags & !known == 0 { Ok(flags) } else { Err(Malformed::Range("flags")) }
    }

    #[inline]
    pub(super) fn number(&mut self) -> Result<u64, Malformed> {
        let mut byte = self.byte()?;
        let mut number = u64::from(byte & !CONTINUES);
        let mut shift = 0;
        while byte >= CONTINUES {
            byte = self.byte()?;
            shift += 7;
            if shift == u64::BITS - 1 && byte > 1 {
                return Err(Malformed::Range("varint"));
            }
            number |= u64::from(byte & !CONTINUES) << shift;
        }
        Ok(number)
    }

    #[inline]
    pub(super) fn number_if(&mut self, is_present: bool) -> Result<Option<u64>, Malformed> {
        if is_present { self.number().map(Some) } else { Ok(None) }
    }

    #[inline]
    pub(super) fn partition(&mut self) -> Result<Partition, Malformed> {
        u16::try_from(self.number()?).map(Partition).map_err(|_| Malformed::Range("partition"))
    }

    #[inline]
    pub(super) fn bytes(&mut self) -> Result<&'a [u8], Malformed> {
        let length = usize::try_from(self.number()?).unwrap_or(usize::MAX);
        self.0.split_off(..length).ok_or(Malformed::Truncated)
    }
}
