//! The elements of a collection, packed one after the other. Entries, changes and messages all have them in this form:
//!
//! ```text
//! length of the name × 4 + flags 1-5 | rank 0 or 8 | name | length of the data 1-5 | data
//! ```
//!
//! A removal, which only changes have, ends with the name.

use std::ops::Range;

use bytes::Bytes;

use crate::clock::Millis;

const RANKED: u32 = 2;
const REMOVED: u32 = 1;
const FLAG_BITS: u32 = 2;
const SIGN: u64 = 1 << 63;

/// One element of a collection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Element<'a> {
    /// The field of a hash or the member of a set. Items of a list have none.
    pub name: &'a [u8],
    /// The sort key: a member's score, an item's position, or a field's deadline.
    pub rank: Option<u64>,
    /// The value of a field or an item.
    pub data: &'a [u8],
}

impl Element<'_> {
    /// The rank for a score: a number that sorts like it.
    pub fn rank_of(score: f64) -> u64 {
        // Zero has two forms, which are equal.
        let bits = (score + 0.0).to_bits();
        if bits & SIGN == 0 { bits | SIGN } else { !bits }
    }

    /// Returns the score of a sorted set's member.
    pub fn score(&self) -> f64 {
        let rank = self.rank.unwrap_or(SIGN);
        f64::from_bits(if rank & SIGN == 0 { !rank } else { rank & !SIGN })
    }

    /// Returns the element's packed size in bytes.
    pub fn size(&self) -> usize {
        let varint = |number: usize| (number | 1).ilog2() as usize / 7 + 1;
        let rank = if self.rank.is_some() { size_of::<u64>() } else { 0 };
        varint(self.name.len() << FLAG_BITS) + rank + self.name.len() + varint(self.data.len()) + self.data.len()
    }

    /// Compares the last byte first: names in one collection mostly differ at their ends, which saves a `memcmp`.
    #[inline]
    pub(super) fn is_named(&self, name: &[u8]) -> bool {
        self.name.last() == name.last() && self.name == name
    }

    /// Whether a field of a hash has not expired. As with keys, it still exists in the millisecond of its deadline.
    #[inline]
    pub(super) fn is_live(&self, now: Millis) -> bool {
        self.rank.is_none_or(|deadline| deadline >= now.0)
    }
}

/// A change of one element.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Edit<'a> {
    /// Adds or replaces the element.
    Put(Element<'a>),
    /// Removes the element with this name or, in a list, with this rank.
    Remove(Element<'a>),
}

/// Packs one edit, and appends it to `out`.
pub fn push(edit: Edit<'_>, out: &mut Vec<u8>) {
    let (element, removed) = match edit {
        Edit::Put(element) => (element, 0),
        Edit::Remove(element) => (element, REMOVED),
    };
    out.reserve(element.size());
    let ranked = if element.rank.is_some() { RANKED } else { 0 };
    push_varint((element.name.len() as u32) << FLAG_BITS | ranked | removed, out);
    if let Some(rank) = element.rank {
        out.extend_from_slice(&rank.to_be_bytes());
    }
    out.extend_from_slice(element.name);
    if removed == 0 {
        push_varint(element.data.len() as u32, out);
        out.extend_from_slice(element.data);
    }
}

/// Packs changes of a collection.
pub fn pack<'a>(edits: impl IntoIterator<Item = Edit<'a>>) -> Vec<u8> {
    let mut packed = Vec::new();
    for edit in edits {
        push(edit, &mut packed);
    }
    packed
}

/// Iterates over packed elements. Stops at malformed input.
#[derive(Clone, Debug)]
pub struct Elements<'a> {
    bytes: &'a [u8],
    at: usize,
}

impl<'a> Elements<'a> {
    pub fn new(bytes: &'a [u8]) -> Self {
        Self { bytes, at: 0 }
    }

    /// Returns the next edit. Unlike `next`, it doesn't skip removals.
    #[allow(clippy::inline_always)] // each lookup loops over it, and needs only a part of what it returns
    #[inline(always)]
    pub fn next_edit(&mut self) -> Option<Edit<'a>> {
        let (head, mut at) = varint(self.bytes, self.at)?;
        let mut rank = None;
        if head & RANKED != 0 {
            rank = Some(u64::from_be_bytes(*self.bytes.get(at..)?.first_chunk()?));
            at += size_of::<u64>();
        }
        let name = self.bytes.get(at..at + (head >> FLAG_BITS) as usize)?;
        at += name.len();
        if head & REMOVED != 0 {
            self.at = at;
            return Some(Edit::Remove(Element { name, rank, data: &[] }));
        }
        let (length, start) = varint(self.bytes, at)?;
        let data = self.bytes.get(start..start + length as usize)?;
        self.at = start + data.len();
        Some(Edit::Put(Element { name, rank, data }))
    }

    /// How many changes there are, removals included.
    pub fn count_edits(mut self) -> usize {
        std::iter::from_fn(|| self.next_edit()).count()
    }

    /// Returns the next edit and its packed bytes.
    pub(super) fn next_with_bytes(&mut self) -> Option<(Edit<'a>, &'a [u8])> {
        let start = self.at;
        self.next_edit().map(|edit| (edit, &self.bytes[start..self.at]))
    }

    /// Returns the byte range and the contents of the first element that `is_it` accepts.
    #[inline]
    pub(super) fn locate(mut self, is_it: impl Fn(&Element<'a>) -> bool) -> Option<(Range<usize>, Element<'a>)> {
        loop {
            let start = self.at;
            let element = self.next()?;
            if is_it(&element) {
                return Some((start..self.at, element));
            }
        }
    }

    /// Returns the byte offset of the first element that `is_it` accepts, or the total length if there is none.
    pub(super) fn place(self, is_it: impl Fn(&Element<'a>) -> bool) -> usize {
        let end = self.bytes.len();
        self.locate(is_it).map_or(end, |(range, _)| range.start)
    }
}

impl<'a> Iterator for Elements<'a> {
    type Item = Element<'a>;

    #[inline]
    fn next(&mut self) -> Option<Element<'a>> {
        loop {
            if let Edit::Put(element) = self.next_edit()? {
                return Some(element);
            }
        }
    }
}

/// A copy of packed elements with one part replaced.
pub(super) fn spliced(bytes: &[u8], replaced: Range<usize>, by: Option<Element<'_>>) -> Bytes {
    let more = by.map_or(0, |element| element.size());
    let mut new = Vec::with_capacity(bytes.len() - replaced.len() + more);
    new.extend_from_slice(&bytes[..replaced.start]);
    if let Some(element) = by {
        push(Edit::Put(element), &mut new);
    }
    new.extend_from_slice(&bytes[replaced.end..]);
    new.into()
}

fn push_varint(mut number: u32, out: &mut Vec<u8>) {
    while number >= 0x80 {
        out.push(number as u8 | 0x80);
        number >>= 7;
    }
    out.push(number as u8);
}

/// Decodes a varint (seven bits per byte, the lowest first). Returns its value and the offset after it.
#[inline]
fn varint(bytes: &[u8], mut at: usize) -> Option<(u32, usize)> {
    if let Some(byte @ ..0x80) = bytes.get(at) {
        return Some(((*byte).into(), at + 1));
    }
    let mut number = 0;
    let mut shift = 0;
    loop {
        let byte = *bytes.get(at)?;
        at += 1;
        number |= u32::from(byte & 0x7f).checked_shl(shift)?;
        if byte < 0x80 {
            return Some((number, at));
        }
        shift += 7;
    }
}
