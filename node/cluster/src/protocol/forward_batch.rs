//! The wire formats of batched commands and of their replies (rule F4, batches).
//!
//! Both are compact: one allocation holds a whole batch, and the receiver reads it in place. Integers are
//! little-endian.
//!
//! ```text
//! command = partition:u16  request:u64  count:u16  (length:u16  argument){count}
//! reply   = id:u64  length:u16  reply in RESP3
//! ```

use super::origin::{FencingToken, RequestOptions};
use bytes::{Buf, Bytes, BytesMut};
use mizuya_store::{
    commands::Args,
    partition::Partition,
    resp::{OutputBuffer, Reply},
};
use smallvec::SmallVec;

/// Maximum bytes of a command or reply in a batch. Longer ones gain nothing from batching, and get their own messages.
pub(crate) const MAX_ITEM_BYTES: usize = 16 << 10;
/// A batch is closed once it has this many bytes.
pub(crate) const FULL_BATCH_BYTES: usize = 32 << 10;
const LENGTH_BYTES: usize = size_of::<u16>();
/// Maximum bytes of a [`ReplyBatch`]. A second batch may be appended to an almost full one.
pub const MAX_REPLY_BATCH_BYTES: usize = 4 * FULL_BATCH_BYTES;
const HEADER_BYTES: usize = 12;
const INITIAL_REPLY_BYTES: usize = 1 << 10;

/// Commands of one connection for one primary. Equivalent to one [`Forward`](super::message::Forward) per command, with
/// consecutive ids.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ForwardBatch {
    pub first_id: u64,
    /// Counter of the sender's topology.
    pub epoch: u64,
    pub options: RequestOptions,
    /// Bytes that the sender has reserved for each reply that it can fetch in pieces (rule M1, long replies).
    pub reply_credit: u32,
    /// Identifies the client's connection in the whole cluster.
    pub connection: u64,
    pub token: FencingToken,
    /// The encoded commands. Decode them with [`BatchedCommand::read`].
    pub commands: Bytes,
}

/// One command of a [`ForwardBatch`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BatchedCommand<'a> {
    pub partition: Partition,
    /// As [`Forward::request`](super::message::Forward::request).
    pub request: u64,
    /// Begins with the command's name.
    pub args: SmallVec<&'a [u8], 5>,
}

impl<'a> BatchedCommand<'a> {
    /// Reads the first command and removes it from `input`. Returns `None` at the end, and for a truncated or empty
    /// command.
    #[inline]
    pub fn read(input: &mut &'a [u8]) -> Option<Self> {
        let partition = Partition(u16::from_le_bytes(read_array(input)?));
        let request = u64::from_le_bytes(read_array(input)?);
        let count = u16::from_le_bytes(read_array(input)?);
        let mut args = SmallVec::new();
        for _ in 0..count {
            args.push(read_item(input)?);
        }
        (count > 0).then_some(Self { partition, request, args })
    }
}

/// Whether a command is short enough for a batch.
#[inline]
pub(crate) fn fits_in_batch(args: &Args<'_>) -> bool {
    encoded_size(args) <= MAX_ITEM_BYTES
}

#[inline]
fn encoded_size(args: &Args<'_>) -> usize {
    args.iter().map(|arg| LENGTH_BYTES + arg.len()).sum()
}

/// Builds [`ForwardBatch::commands`].
pub(crate) struct CommandWriter(Vec<u8>);

impl CommandWriter {
    /// Creates a writer with room for this many commands of the size of `args`.
    pub(crate) fn expecting(commands: usize, args: &Args<'_>) -> Self {
        Self(Vec::with_capacity(FULL_BATCH_BYTES.min(commands * (HEADER_BYTES + encoded_size(args)))))
    }

    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }

    /// `args` must pass [`fits_in_batch`].
    #[inline]
    pub(crate) fn push(&mut self, partition: Partition, request: u64, args: &Args<'_>) {
        debug_assert!(fits_in_batch(args));
        let mut header = [0; HEADER_BYTES];
        header[..2].copy_from_slice(&partition.0.to_le_bytes());
        header[2..10].copy_from_slice(&request.to_le_bytes());
        header[10..].copy_from_slice(&(args.len() as u16).to_le_bytes());
        self.0.extend_from_slice(&header);
        for arg in args {
            self.0.extend_from_slice(&(arg.len() as u16).to_le_bytes());
            self.0.extend_from_slice(arg);
        }
    }

    pub(crate) fn finish(self) -> Bytes {
        self.0.into()
    }
}

/// Short replies to forwards, whether the forwards were batched or not.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplyBatch(pub Bytes);

impl ReplyBatch {
    /// Yields the id of each forward with its reply in RESP3. Stops at a truncated reply.
    pub fn replies(&self) -> impl Iterator<Item = (u64, &[u8])> {
        let mut input = &self.0[..];
        std::iter::from_fn(move || Some((u64::from_le_bytes(read_array(&mut input)?), read_item(&mut input)?)))
    }
}

/// Builds a [`ReplyBatch`].
#[derive(Default)]
pub(crate) struct ReplyBatchWriter(BytesMut);

impl ReplyBatchWriter {
    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Moves the reply out of `encoded`. Returns false, and changes nothing, if the reply is longer than `reply_credit`
    /// or than [`MAX_ITEM_BYTES`].
    #[inline]
    pub(crate) fn push_encoded(&mut self, id: u64, encoded: &mut OutputBuffer, reply_credit: u32) -> bool {
        let length = encoded.remaining();
        let fits = length <= MAX_ITEM_BYTES.min(reply_credit as usize);
        if fits {
            self.begin_reply(id, length);
            encoded.move_to(&mut self.0);
        }
        fits
    }

    /// As [`ReplyBatchWriter::push_encoded`], for a reply that is not encoded yet.
    pub(crate) fn push(&mut self, id: u64, reply: &Reply, reply_credit: u32) -> bool {
        let most = MAX_ITEM_BYTES.min(reply_credit as usize);
        if reply.size_hint() > most {
            return false;
        }
        let before = self.len();
        self.begin_reply(id, 0);
        let start = self.len();
        reply.encode_for_peer(&mut self.0);
        let length = self.len() - start;
        self.0[start - LENGTH_BYTES..start].copy_from_slice(&(length as u16).to_le_bytes());
        if length > most {
            self.0.truncate(before);
        }
        length <= most
    }

    #[inline]
    fn begin_reply(&mut self, id: u64, length: usize) {
        self.reserve(size_of::<u64>() + LENGTH_BYTES + length);
        self.0.extend_from_slice(&id.to_le_bytes());
        self.0.extend_from_slice(&(length as u16).to_le_bytes());
    }

    pub(crate) fn append(&mut self, later: Self) {
        if self.is_empty() {
            *self = later;
            return;
        }
        self.reserve(later.len());
        self.0.extend_from_slice(&later.0);
    }

    #[inline]
    fn reserve(&mut self, bytes: usize) {
        let needed = self.len() + bytes;
        if needed > self.0.capacity() {
            // More replies are likely to follow, and each growth would copy all replies.
            let wanted = (8 * needed).clamp(INITIAL_REPLY_BYTES, FULL_BATCH_BYTES + INITIAL_REPLY_BYTES + bytes);
            self.0.reserve(wanted.max(needed) - self.len());
        }
    }

    pub(crate) fn finish(self) -> ReplyBatch {
        ReplyBatch(self.0.freeze())
    }
}

#[inline]
fn read_array<const N: usize>(input: &mut &[u8]) -> Option<[u8; N]> {
    let (array, rest) = input.split_first_chunk()?;
    *input = rest;
    Some(*array)
}

#[inline]
fn read_item<'a>(input: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = u16::from_le_bytes(read_array(input)?);
    input.split_off(..usize::from(length))
}

#[cfg(test)]
mod tests {
    use mizuya_store::commands::borrow_args;
    use proptest::{collection::vec, prelude::*};

    use super::*;

    fn read_commands(mut input: &[u8]) -> Vec<BatchedCommand<'_>> {
        std::iter::from_fn(|| BatchedCommand::read(&mut input)).collect()
    }

    proptest! {
        #[test]
        fn a_truncated_batch_yields_only_whole_commands(
            commands in vec((any::<u16>(), any::<u64>(), vec(vec(any::<u8>(), 0..40), 1..8)), 0..6),
            cut in 0..400_usize,
        ) {
            let mut writer = CommandWriter::expecting(0, &[]);
            for (partition, request, args) in &commands {
                writer.push(Partition(*partition), *request, &borrow_args(args));
            }
            let bytes = writer.finish();
            let mut expected = Vec::new();
            for (partition, request, args) in &commands {
                let args = args.iter().map(Vec::as_slice).collect();
                expected.push(BatchedCommand { partition: Partition(*partition), request: *request, args });
            }
            prop_assert_eq!(&read_commands(&bytes), &expected);
            prop_assert!(expected.starts_with(&read_commands(&bytes[..cut.min(bytes.len())])));
        }

        #[test]
        fn any_bytes_can_be_read(bytes in vec(prop_oneof![0..4_u8, any::<u8>()], 0..100)) {
            prop_assert!(read_commands(&bytes).iter().all(|command| !command.args.is_empty()));
            let length = bytes.len();
            prop_assert!(ReplyBatch(bytes.into()).replies().all(|(_, reply)| reply.len() < length));
        }
    }

    #[test]
    fn a_reply_that_is_too_long_stays_out_of_the_batch() {
        let value = |length| Reply::Bulk(vec![b'x'; length].into());
        let mut writer = ReplyBatchWriter::default();
        assert!(writer.push(1, &Reply::OK, 100));
        assert!(!writer.push(2, &value(100), 100));
        assert!(!writer.push(3, &value(MAX_ITEM_BYTES), u32::MAX));
        let mut encoded = OutputBuffer::for_peer(0);
        value(5000).encode_for_peer(&mut encoded);
        assert!(!writer.push_encoded(4, &mut encoded, 5000));
        assert!(writer.push_encoded(5, &mut encoded, 6000) && !encoded.has_remaining());
        let expected = [(1, &b"+OK\r\n"[..]), (5, &value(5000).to_resp3())];
        assert_eq!(writer.finish().replies().collect::<Vec<_>>(), expected);
    }
}
