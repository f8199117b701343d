//! Encodes a frame without copying its long values, so that sending a value takes no memory of its size.

#![allow(unsafe_code)] // `BufMut` is an unsafe trait

use std::mem;

use bytes::{Buf, BufMut, Bytes, BytesMut, buf::UninitSlice};
use mizuya_wire::peer::Frame;
use prost::Message;

use super::FRAME_BYTES;

/// Returns the bytes of a frame, with its length, in pieces of less than twice [`FRAME_BYTES`].
pub(super) fn pieces_of(frame: &Frame) -> impl Iterator<Item = Bytes> + use<> {
    let mut pieces = Pieces::default();
    pieces.put_u32(frame.encoded_len() as u32);
    frame.encode_raw(&mut pieces);
    pieces.complete.into_iter().chain([pieces.last.freeze()])
}

#[derive(Default)]
struct Pieces {
    complete: Vec<Bytes>,
    last: BytesMut,
}

// SAFETY: the three required methods are those of `last`.
unsafe impl BufMut for Pieces {
    fn remaining_mut(&self) -> usize {
        self.last.remaining_mut()
    }

    fn chunk_mut(&mut self) -> &mut UninitSlice {
        self.last.chunk_mut()
    }

    unsafe fn advance_mut(&mut self, count: usize) {
        // SAFETY: the caller has initialized that much of `chunk_mut`.
        unsafe { self.last.advance_mut(count) };
    }

    /// prost calls this with each field of type `Bytes`, of which `copy_to_bytes` returns a shared slice.
    fn put<T: Buf>(&mut self, mut field: T) {
        if self.last.len() + field.remaining() >= FRAME_BYTES {
            self.complete.push(mem::take(&mut self.last).freeze());
        }
        while field.remaining() >= FRAME_BYTES {
            self.complete.push(field.copy_to_bytes(FRAME_BYTES));
        }
        self.last.put(field);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_pieces_are_the_frame_and_share_its_long_fields() {
        let long: Bytes = (0..5 * FRAME_BYTES / 2).map(|at| (at % 251) as u8).collect();
        let mut datagrams = vec![long.slice(..FRAME_BYTES / 3); 8];
        datagrams.insert(1, long.clone());
        let frame = Frame { datagrams, ..Frame::default() };
        let pieces: Vec<_> = pieces_of(&frame).collect();
        let body = frame.encode_to_vec();
        assert!(pieces.concat() == [&(body.len() as u32).to_be_bytes(), &body[..]].concat());
        assert!(pieces.iter().all(|piece| piece.len() < 2 * FRAME_BYTES));
        assert_eq!(pieces.iter().filter(|piece| long.as_ptr_range().contains(&piece.as_ptr())).count(), 2);
    }
}
