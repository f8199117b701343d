//! An incremental snapshot parser that validates checksums and the order of sections.

use bytes::{Buf, Bytes, BytesMut};
use mizuya_store::{
    clock::Clock,
    entries::{Op, Record},
    partition::Partition,
};

use super::{
    CRC, FORMAT, FRAME_BYTES, MAGIC, MAX_BODY_BYTES, Section,
    body::{self, Context},
};

/// Why a file can't be used as a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Unreadable {
    #[error("the file is not a snapshot")]
    NoSnapshot,
    #[error("the file has format {0}, and this release reads up to format {FORMAT}")]
    NewerFormat(u16),
    #[error("the file is damaged before byte {0}")]
    Damaged(u64),
    #[error("the section before byte {0} is out of order")]
    OutOfOrder(u64),
    #[error("the file is truncated after {0} bytes")]
    Torn(u64),
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum At {
    #[default]
    Start,
    Header,
    BetweenPartitions,
    InPartition {
        entries: u64,
    },
    End,
}

/// Takes the bytes of a file in order, and returns its sections. They may be used only once [`Reader::finish`] has
/// found the file to be complete.
#[derive(Default)]
pub struct Reader {
    clock: Clock,
    input: BytesMut,
    consumed: u64,
    at: At,
    context: Context,
    partitions: u16,
    last: Option<Partition>,
    seen: u16,
    expands_values: bool,
}

impl Reader {
    /// Creates a reader that converts expiry times to `clock`.
    pub fn new(clock: Clock) -> Self {
        Self { clock, ..Self::default() }
    }

    /// As [`Reader::new`], for a file that has not been read before: a value that can't be expanded is damage too.
    pub fn checking(clock: Clock) -> Self {
        Self { expands_values: true, ..Self::new(clock) }
    }

    pub fn push(&mut self, bytes: &[u8]) {
        self.input.extend_from_slice(bytes);
    }

    /// Returns the next section, or `None` if more bytes are needed.
    pub fn next_section(&mut self) -> Result<Option<Section>, Unreadable> {
        if self.at == At::Start && !self.start()? {
            return Ok(None);
        }
        let Some((kind, body)) = self.frame()? else { return Ok(None) };
        let damaged = Unreadable::Damaged(self.consumed);
        let (section, count) = body::decode(kind, body, &mut self.context, self.clock).ok_or(damaged)?;
        self.check(&section, count).ok_or(Unreadable::OutOfOrder(self.consumed))?;
        match section {
            Section::Entries(records) if self.expands_values && records.iter().any(is_damaged) => Err(damaged),
            section => Ok(Some(section)),
        }
    }

    /// Checks at the end of the file that the snapshot was complete.
    pub fn finish(self) -> Result<(), Unreadable> {
        let whole = self.at == At::End && self.input.is_empty();
        if whole { Ok(()) } else { Err(Unreadable::Torn(self.consumed + self.input.len() as u64)) }
    }

    fn start(&mut self) -> Result<bool, Unreadable> {
        let known = self.input.len().min(MAGIC.len());
        if self.input[..known] != MAGIC[..known] {
            return Err(Unreadable::NoSnapshot);
        }
        if self.input.len() < MAGIC.len() + 2 {
            return Ok(false);
        }
        self.input.advance(MAGIC.len());
        self.context.format = self.input.get_u16_le();
        self.consumed += MAGIC.len() as u64 + 2;
        self.at = At::Header;
        match self.context.format {
            0 => Err(Unreadable::Damaged(self.consumed)),
            1..=FORMAT => Ok(true),
            newer => Err(Unreadable::NewerFormat(newer)),
        }
    }

    /// Returns the kind and body of the next section, if it has been pushed completely.
    fn frame(&mut self) -> Result<Option<(u8, Bytes)>, Unreadable> {
        const BEFORE: usize = 5;
        let Some(length) = self.input.get(1..BEFORE) else { return Ok(None) };
        let length = length.iter().rev().fold(0, |length, byte| length << 8 | usize::from(*byte));
        if length > MAX_BODY_BYTES {
            return Err(Unreadable::Damaged(self.consumed + BEFORE as u64));
        }
        if self.input.len() < length + FRAME_BYTES {
            self.input.reserve(length + FRAME_BYTES - self.input.len());
            return Ok(None);
        }
        let mut section = self.input.split_to(length + FRAME_BYTES).freeze();
        self.consumed += section.len() as u64;
        let sum = CRC.checksum(&section[..length + BEFORE]);
        let kind = section.get_u8();
        section.advance(BEFORE - 1);
        let body = section.split_to(length);
        if section.get_u32_le() == sum || mutant!("checksum_of_snapshots_is_ignored") {
            Ok(Some((kind, body)))
        } else {
            Err(Unreadable::Damaged(self.consumed))
        }
    }

    /// Advances the parser's state. Returns `None` if the section is out of order.
    fn check(&mut self, section: &Section, count: u64) -> Option<()> {
        self.at = match (self.at, section) {
            (At::Header, Section::Header(header)) => {
                self.partitions = header.partitions;
                At::BetweenPartitions
            }
            (At::BetweenPartitions, Section::Partition { partition, .. })
                if partition.0 < self.partitions && self.last.is_none_or(|last| last < *partition) =>
            {
                self.last = Some(*partition);
                self.seen += 1;
                At::InPartition { entries: 0 }
            }
            (At::InPartition { .. }, Section::Dictionary(_)) => self.at,
            (At::InPartition { entries }, Section::Entries(_)) => {
                At::InPartition { entries: entries.checked_add(count)? }
            }
            (At::InPartition { entries }, Section::PartitionEnd { entries: wanted, .. }) if entries == *wanted => {
                At::BetweenPartitions
            }
            (At::BetweenPartitions, Section::End { partitions }) if *partitions == self.seen => At::End,
            _ => return None,
        };
        Some(())
    }
}

fn is_damaged(record: &Record) -> bool {
    matches!(&record.op, Op::Put { value, dictionary: Some(dictionary), .. } if dictionary.expand(value).is_none())
}
