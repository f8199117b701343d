//! Buffers encoded replies until a client or another node reads them.
//!
//! Short values are copied into one buffer, so that most replies need a single write. Long values are shared with the
//! store. While the backlog is large, every value that the store can share is shared. The elements of a large
//! collection are encoded only when they reach the front of the buffer, and a long compressed value is expanded only
//! then.

use std::{collections::VecDeque, io::IoSlice, ops::RangeInclusive};

use bytes::{Buf, Bytes, BytesMut};

use super::{
    Sink,
    encode::{ItemEncoder, MIN_SHARED_BYTES, put_expanded, string_size},
};
use crate::{compression::Compressed, entries::MIN_SHARED_VALUE};

/// From this backlog on, in bytes, no value that the store can share is copied.
const MUCH: usize = 64 << 10;
/// A longer buffer becomes a segment. Growing it would copy it, and leave free blocks of every smaller size behind.
const FULL: usize = MUCH - 2 * MIN_SHARED_VALUE;
/// A larger buffer is freed when it is empty, so that an idle connection takes little memory.
const KEPT_BYTES: usize = 128;
/// The capacity of a new buffer: as much as was written last, within these limits.
const CAPACITY: RangeInclusive<usize> = KEPT_BYTES..=(64 << 10);

/// Replies in the order in which they go out.
#[derive(Debug, Default)]
pub struct OutputBuffer {
    /// The segments that are sent before `tail`. No encoded segment is empty. The first segment is encoded, except
    /// that a peer's value stays compressed until the peer fetches it.
    queue: VecDeque<Segment>,
    queued: usize,
    tail: BytesMut,
    /// Size of the last write that emptied the buffer.
    last: u32,
    /// The most bytes that were waiting before a read, since the buffer was last empty.
    peak: u32,
    /// The bytes that have moved from `tail` to `queue`.
    sealed: u32,
    /// The sum of the segments' `surplus`.
    surplus: usize,
    is_for_peer: bool,
}

#[derive(Debug)]
enum Segment {
    Encoded(Bytes),
    Items {
        items: Box<ItemEncoder>,
        /// Bytes by which the shared pages exceed the reply, such as the values of a hash in the reply to `HKEYS`.
        surplus: usize,
    },
    Compressed(Compressed),
}

impl Segment {
    fn encoded(&self) -> Option<&[u8]> {
        if let Self::Encoded(bytes) = self { Some(bytes) } else { None }
    }
}

/// Encoded items, whose long values are shared.
struct Pieces {
    complete: Vec<Bytes>,
    last: BytesMut,
}

impl Sink for Pieces {
    fn put(&mut self, bytes: &[u8]) {
        self.last.put(bytes);
    }

    fn put_string(&mut self, string: &[u8]) {
        self.last.put_string(string);
    }

    fn put_value(&mut self, value: &Bytes) {
        self.complete.extend([self.last.split().freeze(), value.clone()]);
    }
}

impl OutputBuffer {
    /// Creates a buffer for a reply that another node may be slow to fetch, so every value that the store can share is
    /// shared. `bytes` is the initial capacity for copied data.
    pub fn for_peer(bytes: usize) -> Self {
        Self { tail: BytesMut::with_capacity(bytes), is_for_peer: true, ..Self::default() }
    }

    fn tail(&mut self) -> &mut BytesMut {
        if self.tail.len() > FULL {
            self.seal_tail();
            self.tail = BytesMut::with_capacity(MUCH);
        } else if self.tail.capacity() == 0 {
            self.tail = BytesMut::with_capacity((self.last as usize).clamp(*CAPACITY.start(), *CAPACITY.end()));
        }
        &mut self.tail
    }

    /// Whether all bytes are in [`Buf::chunk`].
    pub fn is_one_chunk(&self) -> bool {
        self.chunk().len() == self.remaining()
    }

    /// Estimates the memory that the buffer keeps alive. A value, a collection or the buffer's own allocation is freed
    /// only with its last byte, so this doesn't fall while a reply is read.
    #[inline]
    pub fn held_bytes(&self) -> usize {
        self.remaining().max(self.peak as usize) + self.surplus
    }

    /// Returns the bytes that are not shared with the store. Valid until the first read.
    pub fn copied_bytes(&self) -> usize {
        self.sealed as usize + self.tail.len()
    }

    /// Updates `peak` before `count` bytes are removed.
    #[inline]
    fn record_read(&mut self, count: usize) {
        let waiting = self.remaining();
        self.peak = if count < waiting { self.peak.max(u32::try_from(waiting).unwrap_or(u32::MAX)) } else { 0 };
    }

    /// Removes up to `max` bytes from the front, without copying them. Stops at the end of a contiguous segment.
    pub fn take_chunk(&mut self, max: usize) -> Bytes {
        self.expand_front();
        self.record_read(max.min(self.chunk().len()));
        let Some(Segment::Encoded(first)) = self.queue.front_mut() else {
            return self.tail.split_to(max.min(self.tail.len())).freeze();
        };
        let chunk = first.split_to(max.min(first.len()));
        self.queued -= chunk.len();
        if first.is_empty() {
            self.queue.pop_front();
            self.encode_front();
        }
        chunk
    }

    fn encode_front(&mut self) {
        while let Some(Segment::Items { items, surplus }) = self.queue.front_mut() {
            let mut encoded =
                Pieces { complete: Vec::new(), last: BytesMut::with_capacity(items.size_hint().min(MUCH)) };
            let mut has_more = true;
            while has_more && encoded.complete.is_empty() && encoded.last.len() < MUCH - MIN_SHARED_BYTES {
                has_more = items.write_page(&mut encoded);
            }
            if !has_more {
                self.surplus -= *surplus;
                self.queue.pop_front();
            }
            let pieces = encoded.complete.into_iter().chain([encoded.last.freeze()]);
            for piece in pieces.rev().filter(|piece| !piece.is_empty()) {
                self.queue.push_front(Segment::Encoded(piece));
            }
        }
        if !self.is_for_peer {
            self.expand_front();
        }
    }

    /// Expands the values at the front, enough of them for one write.
    fn expand_front(&mut self) {
        if !matches!(self.queue.front(), Some(Segment::Compressed(_))) {
            return;
        }
        let mut ready = 0;
        for segment in &mut self.queue {
            if let Segment::Compressed(value) = segment {
                let mut encoded = BytesMut::new();
                put_expanded(value, &mut encoded);
                *segment = Segment::Encoded(encoded.freeze());
            }
            ready += segment.encoded().map_or(MUCH, <[u8]>::len);
            if ready >= MUCH {
                break;
            }
        }
    }

    /// Whether a value of this size is shared instead of copied.
    fn shares(&self, bytes: usize) -> bool {
        let shares_all = self.is_for_peer || self.remaining() >= MUCH;
        bytes >= if shares_all { MIN_SHARED_VALUE } else { MIN_SHARED_BYTES }
    }

    fn seal_tail(&mut self) {
        self.queued += self.tail.len();
        self.sealed = self.sealed.saturating_add(self.tail.len() as u32);
        if !self.tail.is_empty() {
            self.queue.push_back(Segment::Encoded(self.tail.split().freeze()));
        }
    }

    fn push(&mut self, bytes: usize, segment: Segment) {
        self.seal_tail();
        self.queued += bytes;
        self.queue.push_back(segment);
        self.encode_front();
    }

    /// Appends all bytes to `target`. Unlike [`Buf::advance`], it keeps the capacity for the next reply.
    #[inline]
    pub fn move_to(&mut self, target: &mut BytesMut) {
        while !self.queue.is_empty() {
            target.extend_from_slice(&self.take_chunk(usize::MAX));
        }
        target.extend_from_slice(&self.tail);
        self.tail.clear();
        self.peak = 0;
    }

    /// All bytes in one piece.
    pub fn into_bytes(mut self) -> Bytes {
        if self.queue.is_empty() {
            return self.tail.freeze();
        }
        let mut all = BytesMut::with_capacity(self.remaining());
        self.move_to(&mut all);
        all.freeze()
    }
}

impl Sink for OutputBuffer {
    fn put(&mut self, bytes: &[u8]) {
        self.tail().put(bytes);
    }

    fn put_string(&mut self, string: &[u8]) {
        self.tail().put_string(string);
    }

    fn put_value(&mut self, value: &Bytes) {
        if self.shares(value.len()) {
            self.push(value.len(), Segment::Encoded(value.clone()));
        } else {
            self.tail().put(value);
        }
    }

    fn put_items(&mut self, items: ItemEncoder) {
        if self.shares(items.size_hint()) {
            let size = items.size();
            let surplus = items.size_hint().saturating_sub(size);
            self.surplus += surplus;
            self.push(size, Segment::Items { items: Box::new(items), surplus });
        } else {
            self.tail().put_items(items);
        }
    }

    fn put_compressed(&mut self, value: &Compressed) {
        if self.shares(value.plain_length()) {
            self.push(string_size(value.plain_length()), Segment::Compressed(value.clone()));
        } else {
            put_expanded(value, self.tail());
        }
    }
}

impl Buf for OutputBuffer {
    fn remaining(&self) -> usize {
        self.queued + self.tail.len()
    }

    fn chunk(&self) -> &[u8] {
        self.queue.front().and_then(Segment::encoded).unwrap_or(&self.tail)
    }

    fn chunks_vectored<'a>(&'a self, slices: &mut [IoSlice<'a>]) -> usize {
        let chunks = self
            .queue
            .iter()
            .map(Segment::encoded)
            .chain([Some(&self.tail[..])])
            .map_while(|chunk| chunk)
            .filter(|chunk| !chunk.is_empty());
        slices.iter_mut().zip(chunks).map(|(slice, chunk)| *slice = IoSlice::new(chunk)).count()
    }

    fn advance(&mut self, mut count: usize) {
        while !self.queue.is_empty() {
            if count == 0 {
                return;
            }
            count -= self.take_chunk(count).len();
        }
        self.record_read(count);
        self.tail.advance(count);
        if self.tail.is_empty() {
            self.last = u32::try_from(count).unwrap_or(u32::MAX);
            if self.tail.capacity().max(count) > KEPT_BYTES || self.queue.capacity() > 0 {
                (self.queue, self.tail) = Default::default();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn bytes_go_out_in_order(pieces in prop::collection::vec((any::<bool>(), 0..40_000_usize), 0..12), step in 1..30_000_usize) {
            let mut output = OutputBuffer::default();
            let mut expected = Vec::new();
            for (i, (value, length)) in pieces.into_iter().enumerate() {
                let bytes = Bytes::from(vec![i as u8; length]);
                expected.extend_from_slice(&bytes);
                if value { output.put_value(&bytes) } else { output.put(&bytes) }
            }
            prop_assert_eq!(output.remaining(), expected.len());
            let mut written = Vec::new();
            while output.has_remaining() {
                let mut slices = [IoSlice::new(&[]); 3];
                let count = output.chunks_vectored(&mut slices);
                prop_assert!(count > 0);
                let all = slices[..count].iter().flat_map(|slice| slice.iter().copied()).collect::<Vec<u8>>();
                let taken = step.min(all.len());
                written.extend_from_slice(&all[..taken]);
                output.advance(taken);
            }
            prop_assert!(written == expected);
        }
    }

    #[test]
    fn chunks_are_taken_in_order_without_copying() {
        let value = Bytes::from(vec![1; MIN_SHARED_BYTES]);
        let mut output = OutputBuffer::default();
        output.put(b"$");
        output.put_value(&value);
        output.put(b"end");
        let sizes: Vec<usize> =
            std::iter::from_fn(|| Some(output.take_chunk(10_000).len()).filter(|size| *size > 0)).collect();
        assert_eq!((sizes, output.remaining()), (vec![1, 10_000, MIN_SHARED_BYTES - 10_000, 3], 0));
    }

    #[test]
    fn a_value_is_held_until_its_last_byte_is_read() {
        for length in [MIN_SHARED_BYTES - 1, MUCH] {
            let mut output = OutputBuffer::default();
            output.put_value(&Bytes::from(vec![1; length]));
            output.advance(length - 1);
            assert_eq!(output.held_bytes(), length);
            output.advance(1);
            assert_eq!(output.held_bytes(), 0);
        }
    }

    #[test]
    fn many_short_values_take_no_large_block() {
        let mut output = OutputBuffer::for_peer(0);
        (0..1000).for_each(|_| output.put_string(&[1; MIN_SHARED_VALUE - 1]));
        assert_eq!(output.copied_bytes(), output.remaining());
        while output.has_remaining() {
            assert!(output.take_chunk(usize::MAX).len() <= MUCH);
        }
    }

    #[test]
    fn long_values_are_not_copied() {
        let value = Bytes::from(vec![1; MIN_SHARED_BYTES]);
        let mut output = OutputBuffer::default();
        output.put(b"$");
        output.put_value(&value);
        assert_eq!(output.queue[1].encoded().unwrap().as_ptr(), value.as_ptr());
    }

    #[test]
    fn short_values_are_copied_however_much_waits() {
        let mut output = OutputBuffer::for_peer(16);
        for _ in 0..MUCH {
            output.put_value(&Bytes::from_static(b"ab"));
        }
        assert_eq!((output.copied_bytes(), output.queue.len()), (2 * MUCH, 2));
    }

    #[test]
    fn a_list_that_names_a_value_often_takes_little_memory() {
        let value = Bytes::from(vec![1; MIN_SHARED_BYTES - 1]);
        for (mut output, most) in [(OutputBuffer::default(), 2 * MUCH), (OutputBuffer::for_peer(16), MUCH)] {
            for _ in 0..1000 {
                output.put(b"$16383\r\n");
                output.put_value(&value);
            }
            let is_copy = |bytes: &&[u8]| bytes.as_ptr() != value.as_ptr();
            assert!(
                output.queue.iter().filter_map(Segment::encoded).filter(is_copy).map(<[u8]>::len).sum::<usize>() < most
            );
        }
    }
}
