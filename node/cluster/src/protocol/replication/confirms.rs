//! Confirmations of many partitions, from a replica to their primary.

use bytes::Bytes;
use mizuya_store::{
    entries::Victims,
    partition::Partition,
    version::{PartitionEpoch, Version},
};

use super::varint::{Malformed, Reader, flag, put_number};

/// Two bits for [`Confirm::eviction_request`].
const EVICTION_REQUEST: u8 = 0b11;
const GAP: u8 = 1 << 2;
const HAS_ENTRIES: u8 = 1 << 3;
const DIFFERS: u8 = 1 << 4;
const NEEDS_ENTRIES: u8 = 1 << 5;
/// The first allocation of a message: enough for some dozen confirmations.
const FIRST_CAPACITY: usize = 512;

/// A replica's progress in one partition, in reply to appends, chunks and digests.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Confirm {
    pub partition: Partition,
    /// The epoch of the message that it answers.
    pub epoch: PartitionEpoch,
    /// The epoch of the topology that added or demoted this replica, as in `CopyId::since`. The primary ignores a
    /// confirmation with a lower value than it knows, other than 0: it is from an earlier copy on the same member.
    pub since: u64,
    /// Rises with each confirmation that a process sends for the partition (rule W3, replication streams).
    pub number: u64,
    /// The replica's last change.
    pub version: Version,
    /// The replica has received changes that don't continue its log: replay from `version`, or rebuild.
    pub gap: bool,
    /// While the replica is being built: the position from which it needs entries.
    pub needs_from: Option<u64>,
    /// Where the next piece starts, if a large collection is at that position.
    pub needs_piece: u64,
    /// The replica already has entries at `needs_from` that may be current, so the primary sends digests first.
    pub has_entries: bool,
    /// The replica's entries at `needs_from` differ from the primary's.
    pub differs: bool,
    /// The highest read barrier that the replica has seen.
    pub read_barrier: u64,
    /// The replica's member is over its memory budget, and asks the primary to evict this kind of entry (rule W4,
    /// expiry and eviction).
    pub eviction_request: Option<Victims>,
}

/// Encoded confirmations.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Confirms(pub Bytes);

impl Confirms {
    /// No confirmation: the sender is at its memory limit. It wants no new writes, and its confirmations may be late.
    pub const AT_LIMIT: Self = Self(Bytes::new());

    /// Decodes one confirmation after the other. An error is the last item.
    pub fn decode(&self) -> impl Iterator<Item = Result<Confirm, Malformed>> {
        let mut input = Reader(&self.0);
        let mut epoch = 0;
        std::iter::from_fn(move || {
            (!input.is_empty()).then(|| read(&mut input, &mut epoch).inspect_err(|_| input = Reader(&[])))
        })
    }
}

/// Reads one confirmation. `epoch` is that of the previous confirmation, and is updated.
#[inline]
fn read(input: &mut Reader<'_>, epoch: &mut u64) -> Result<Confirm, Malformed> {
    let flags = input.flags(EVICTION_REQUEST | GAP | HAS_ENTRIES | DIFFERS | NEEDS_ENTRIES)?;
    let partition = input.partition()?;
    *epoch ^= input.number()?;
    Ok(Confirm {
        partition,
        epoch: PartitionEpoch(*epoch),
        since: *epoch ^ input.number()?,
        number: input.number()?,
        version: Version { epoch: PartitionEpoch(*epoch ^ input.number()?), sequence: input.number()? },
        read_barrier: input.number()?,
        needs_piece: input.number()?,
        needs_from: input.number_if(flags & NEEDS_ENTRIES != 0)?,
        gap: flags & GAP != 0,
        has_entries: flags & HAS_ENTRIES != 0,
        differs: flags & DIFFERS != 0,
        eviction_request: match flags & EVICTION_REQUEST {
            0 => None,
            1 => Some(Victims::Old),
            2 => Some(Victims::Unprotected),
            _ => Some(Victims::Any),
        },
    })
}

#[derive(Debug, Default)]
pub struct ConfirmsWriter {
    encoded: Vec<u8>,
    /// Epoch of the previous confirmation.
    epoch: u64,
}

impl ConfirmsWriter {
    #[inline]
    pub fn push(&mut self, confirm: &Confirm) {
        if self.encoded.is_empty() {
            self.encoded.reserve(FIRST_CAPACITY);
        }
        let eviction_request = match confirm.eviction_request {
            None => 0,
            Some(Victims::Old) => 1,
            Some(Victims::Unprotected) => 2,
            Some(Victims::Any) => 3,
        };
        let out = &mut self.encoded;
        out.push(
            eviction_request
                | flag(GAP, confirm.gap)
                | flag(HAS_ENTRIES, confirm.has_entries)
                | flag(DIFFERS, confirm.differs)
                | flag(NEEDS_ENTRIES, confirm.needs_from.is_some()),
        );
        let epoch = confirm.epoch.0;
        put_number(out, confirm.partition.0.into());
        put_number(out, epoch ^ self.epoch);
        put_number(out, confirm.since ^ epoch);
        put_number(out, confirm.number);
        put_number(out, confirm.version.epoch.0 ^ epoch);
        put_number(out, confirm.version.sequence);
        put_number(out, confirm.read_barrier);
        put_number(out, confirm.needs_piece);
        if let Some(position) = confirm.needs_from {
            put_number(out, position);
        }
        self.epoch = epoch;
    }

    /// Returns `None` if no confirmation was added.
    pub fn finish(self) -> Option<Confirms> {
        (!self.encoded.is_empty()).then(|| Confirms(self.encoded.into()))
    }
}
