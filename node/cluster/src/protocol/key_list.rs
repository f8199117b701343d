//! The wire format of a [list of keys](mizuya_store::commands::request::Request::Keys), and of their values (rule F6,
//! gathered reads).
//!
//! ```text
//! item = length:u32  bytes        The length is little-endian. `u32::MAX` stands for a missing key.
//! ```

use bytes::Bytes;
use mizuya_store::{compression::Compressed, resp::ValueWriter};

const LENGTH_BYTES: usize = size_of::<u32>();
const MISSING: u32 = u32::MAX;

#[inline]
pub(crate) fn push_item(list: &mut Vec<u8>, item: &[u8]) {
    list.extend_from_slice(&(item.len() as u32).to_le_bytes());
    list.extend_from_slice(item);
}

/// Yields the items of a list, with `None` for a missing key. Stops at a truncated item.
#[derive(Clone)]
pub(crate) struct Items<'a>(pub(crate) &'a [u8]);

impl<'a> Iterator for Items<'a> {
    type Item = Option<&'a [u8]>;

    #[inline]
    fn next(&mut self) -> Option<Self::Item> {
        let (length, rest) = self.0.split_first_chunk()?;
        self.0 = rest;
        match u32::from_le_bytes(*length) {
            MISSING => Some(None),
            length => self.0.split_off(..length as usize).map(Some),
        }
    }
}

/// Builds a list of values that has at most `max_bytes`.
pub(crate) struct ValueList {
    /// `None` once a value didn't fit, or wasn't a string.
    encoded: Option<Vec<u8>>,
    values: usize,
    max_bytes: usize,
}

impl ValueList {
    pub(crate) fn new(max_bytes: usize) -> Self {
        Self { encoded: Some(Vec::new()), values: 0, max_bytes }
    }

    /// Returns `None` if a value is left out.
    pub(crate) fn finish(self) -> Option<Bytes> {
        self.encoded.map(Bytes::from)
    }

    /// Returns the list if it has room for a value of this length.
    #[inline]
    fn with_room_for(&mut self, length: usize) -> Option<&mut Vec<u8>> {
        let bytes = LENGTH_BYTES + length;
        self.encoded.take_if(|encoded| encoded.len() + bytes > self.max_bytes);
        let encoded = self.encoded.as_mut()?;
        if encoded.capacity() - encoded.len() < bytes {
            // The values of a list tend to be alike, and each growth would copy them.
            encoded.reserve(self.max_bytes.min(bytes * self.values));
        }
        Some(encoded)
    }
}

impl ValueWriter for ValueList {
    fn array(&mut self, length: usize) {
        self.values = length;
    }

    #[inline]
    fn bulk(&mut self, value: &[u8]) {
        if let Some(encoded) = self.with_room_for(value.len()) {
            push_item(encoded, value);
        }
    }

    fn shared_bulk(&mut self, value: &Bytes) {
        self.bulk(value);
    }

    fn compressed(&mut self, value: Compressed) {
        match self.with_room_for(value.plain_length()).and_then(|_| value.expand()) {
            Some(plain) => self.bulk(&plain),
            None => self.encoded = None,
        }
    }

    fn nil(&mut self) {
        if let Some(encoded) = self.with_room_for(0) {
            encoded.extend_from_slice(&MISSING.to_le_bytes());
        }
    }

    /// `GET` and `MGET` answer differently for a collection.
    fn collection(&mut self) {
        self.encoded = None;
    }
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, option, prelude::*};

    use super::*;

    proptest! {
        #[test]
        fn a_list_has_all_values_or_none(values in vec(option::of(vec(any::<u8>(), 0..40)), 0..8), most in 0..200_usize) {
            let mut list = ValueList::new(most);
            list.array(values.len());
            for value in &values {
                if let Some(value) = value { list.bulk(value) } else { list.nil() }
            }
            let bytes: usize = values.iter().map(|value| LENGTH_BYTES + value.as_ref().map_or(0, Vec::len)).sum();
            let list = list.finish();
            prop_assert_eq!(list.is_some(), bytes <= most);
            if let Some(list) = list {
                prop_assert!(Items(&list).eq(values.iter().map(Option::as_deref)));
                prop_assert!(list.is_empty() || Items(&list[..bytes - 1]).count() < values.len());
            }
        }
    }
}
