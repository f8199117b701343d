//! The bytes that a connection has read and not processed yet.

use std::{cell::Cell, ops::RangeInclusive};

use bytes::{Buf, Bytes, BytesMut};
use mizuya_store::entries::{MIN_ADOPTED_VALUE, fills_buffer};

/// Bytes per read: starts with the minimum and doubles while reads fill it.
pub const READ_BYTES: RangeInclusive<usize> = (4 << 10)..=(64 << 10);

thread_local! {
    /// The read buffer of the next connection that this thread serves. Reusing one keeps it in the core's cache.
    static READ_BUFFER: Cell<Option<Box<BytesMut>>> = const { Cell::new(None) };
}

/// Bytes that were read and not processed yet.
#[derive(Default)]
pub struct Input {
    bytes: Option<Box<BytesMut>>,
    /// The bytes are in a buffer that had exactly their size.
    is_compact: bool,
    /// The most bytes that the buffer has held. It keeps their memory however few remain.
    peak: u32,
    /// How often the size of a read is doubled.
    doublings: u8,
}

impl Input {
    pub(super) fn len(&self) -> usize {
        self.bytes.as_ref().map_or(0, |bytes| bytes.len())
    }

    /// Removes as many bytes from the front as `process` returns. If they fill a long buffer, it also gets their owner,
    /// and may keep that.
    #[inline]
    pub(super) fn process(&mut self, process: impl FnOnce(&[u8], Option<&Bytes>) -> usize) {
        self.peak = self.peak.max(self.len() as u32);
        let fills = |bytes: &&mut Box<BytesMut>| fills_buffer(bytes.len(), bytes.capacity().max(self.peak as usize));
        let owner = self.bytes.as_mut().filter(fills).map(|bytes| std::mem::take(&mut **bytes).freeze());
        let bytes = owner.as_deref().or(self.bytes.as_deref().map(|bytes| &bytes[..]));
        let taken = process(bytes.unwrap_or_default(), owner.as_ref());
        match (&mut self.bytes, owner) {
            (Some(bytes), None) => bytes.advance(taken),
            (Some(bytes), Some(mut owner)) => {
                owner.advance(taken);
                // This copies the rest only if the buffer was kept.
                **bytes = owner.into();
            }
            (None, _) => {}
        }
        if self.len() == 0 {
            self.release_buffer();
        } else if self.peak as usize > 2 * self.len().max(*READ_BYTES.end()) {
            // Only the remaining bytes are reserved, so they must not keep the buffer of a long command.
            self.bytes = self.bytes.as_deref().map(|bytes| Box::new(BytesMut::from(&bytes[..])));
            self.peak = 0;
        }
    }

    /// Removes all bytes, and returns their number.
    pub(super) fn discard(&mut self) -> usize {
        let length = self.len();
        self.release_buffer();
        length
    }

    pub(super) fn read_size(&self) -> usize {
        *READ_BYTES.start() << self.doublings
    }

    /// Doubles the size after a read that filled the buffer, and halves it after one that used less than a quarter.
    pub(super) fn adapt_read_size(&mut self, count: usize) {
        let size = self.read_size();
        if count >= size && size < *READ_BYTES.end() {
            self.doublings += 1;
        } else if count < size / 4 {
            self.doublings = self.doublings.saturating_sub(1);
        }
    }

    /// Estimates the buffer's memory. Bytes that are too many to be compacted keep a whole read buffer.
    pub(super) fn held_bytes(&self) -> usize {
        match self.len() {
            length if self.is_compact => length.max(self.peak as usize),
            length if length <= *READ_BYTES.start() => length,
            length => length.max(*READ_BYTES.end()),
        }
    }

    /// Returns the buffer with space for about `wanted` more bytes. A large buffer doubles.
    pub fn reserve(&mut self, wanted: usize) -> &mut BytesMut {
        let compact = if std::mem::take(&mut self.is_compact) { self.bytes.take() } else { None };
        let bytes = self.bytes.get_or_insert_with(|| READ_BUFFER.take().unwrap_or_default());
        if let Some(compact) = compact {
            bytes.extend_from_slice(&compact);
        }
        if bytes.capacity() - bytes.len() < wanted / 2 + 1 {
            let more = if bytes.len() > *READ_BYTES.end() { wanted.max(bytes.len()) } else { wanted };
            bytes.reserve(more);
        }
        bytes
    }

    /// Makes the buffer end shortly after a long argument that lacks `missing` bytes, instead of doubling beyond it.
    /// A quarter of the argument must have arrived, because its client may never send the rest. And the buffer must
    /// grow by half, or each of many arguments would copy it.
    pub(super) fn fit(&mut self, missing: usize) {
        /// Room for the options after a value, and for the read that brings them.
        const SLACK: usize = 40 << 10;
        let Some(bytes) = self.bytes.as_deref_mut() else { return };
        let end = bytes.len() + missing;
        if end >= MIN_ADOPTED_VALUE && end > bytes.capacity() && (bytes.len() / 2..=3 * bytes.len()).contains(&missing)
        {
            let mut fitting = BytesMut::with_capacity(end + SLACK);
            fitting.extend_from_slice(bytes);
            (*bytes, self.peak) = (fitting, 0);
        }
    }

    /// Releases the buffer while there is nothing to read. A few remaining bytes are copied to a small one.
    pub fn compact(&mut self) {
        self.compact_up_to(*READ_BYTES.start());
    }

    /// As [`Self::compact`], but copies as much as a whole read, because memory is short.
    pub(super) fn compact_tightly(&mut self) {
        self.compact_up_to(*READ_BYTES.end());
    }

    fn compact_up_to(&mut self, most: usize) {
        match self.len() {
            0 => self.release_buffer(),
            length if length <= most && (!self.is_compact || length < self.peak as usize / 2) => {
                let bytes = self.bytes.as_deref().map(|bytes| Box::new(BytesMut::from(&bytes[..])));
                self.release_buffer();
                self.bytes = bytes;
                self.is_compact = true;
            }
            _ => {}
        }
    }

    fn release_buffer(&mut self) {
        self.peak = 0;
        self.is_compact = false;
        if let Some(mut bytes) = self.bytes.take() {
            bytes.clear();
            // A larger buffer is freed, because other connections don't need that much.
            if !bytes.try_reclaim(2 * *READ_BYTES.end()) {
                // The next read begins at the start again, which is in the cache.
                _ = bytes.try_reclaim(bytes.capacity() + 1);
                READ_BUFFER.set(Some(bytes));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::BufMut;

    use super::*;

    #[test]
    fn the_start_of_a_command_does_not_keep_the_buffer_of_a_long_one() {
        const LONG: usize = 1 << 20;
        let mut input = Input::default();
        input.reserve(LONG).put_bytes(b'x', LONG + 5000);
        input.process(|_, _| LONG);
        assert_eq!(input.len(), 5000);
        assert!(!input.bytes.unwrap().try_reclaim(LONG / 2));
    }

    #[test]
    fn a_long_argument_can_keep_its_buffer_and_the_bytes_after_it_stay() {
        const LONG: usize = MIN_ADOPTED_VALUE + 1;
        let mut input = Input::default();
        while let missing @ 1.. = LONG - input.len() {
            input.fit(missing);
            input.reserve(missing.min(100_000)).put_bytes(b'x', missing.min(50_000));
            input.process(|_, _| 0);
        }
        input.reserve(*READ_BYTES.end()).put_slice(b"PING");
        let mut kept = None;
        input.process(|_, owner| kept.insert(owner.unwrap().slice(..LONG)).len());
        assert!(kept.unwrap().is_unique());
        assert_eq!(&input.bytes.unwrap()[..], b"PING");
    }
}
