//! The snapshot file format (rules S1 and S2, volumes).
//!
//! ```text
//! "MIZUYASN" format:u16  section*
//! section = kind:u8 length:u32 body crc:u32      integers little-endian, CRC-32C over kind, length and body
//! sections: Header (Partition (Dictionary* Entries)* PartitionEnd)* End
//! ```
//!
//! A file is used entirely or not at all: one corrupt, missing or misplaced section invalidates it. Bodies are
//! protobuf, so that later versions can add fields; a different order of sections needs a new format number.
//!
//! Every earlier format stays readable, and `node/server/tests/volumes` has files of each:
//!
//! | format | difference from the next one |
//! |---|---|
//! | 1 | `Partition` says whether the partition changed while it was read, instead of `PartitionEnd` |
//! | 2 | has no `Dictionary`; sections of the kinds 6 and 7 are `Entries` with collections |

mod body;
mod reader;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use bytes::{BufMut, BytesMut};
use crc::{CRC_32_ISCSI, Crc, Table};
use mizuya_store::{clock::Clock, compression::Dictionary, entries::Record, partition::Partition, version::Version};

pub(crate) use self::body::LONG_AGO;
pub use self::reader::{Reader, Unreadable};
use crate::{
    membership::member::{Generation, MemberId, MemberName},
    topology::ClusterId,
};

/// The first bytes of every snapshot.
pub const MAGIC: &[u8; 8] = b"MIZUYASN";
/// The format that this program writes, and the newest that it reads.
pub const FORMAT: u16 = 3;
/// Maximum size of a section's body: enough for one entry with the largest value.
pub const MAX_BODY_BYTES: usize = 72 << 20;
/// Framing overhead of a section: kind, length and CRC.
const FRAME_BYTES: usize = 1 + 4 + 4;

static CRC: Crc<u32, Table<16>> = Crc::<u32, Table<16>>::new(&CRC_32_ISCSI);

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Header {
    /// The cluster that the snapshot belongs to. If this member joins another cluster, the entries are dropped.
    pub cluster: ClusterId,
    pub name: MemberName,
    pub generation: Generation,
    /// Counter of the committed topology when the snapshot was taken.
    pub epoch: u64,
    pub partitions: u16,
    /// Unix time in milliseconds.
    pub wall: u64,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Section {
    Header(Header),
    Partition {
        partition: Partition,
        /// The version of the last change that the snapshot certainly contains.
        last: Version,
        /// The member whose final state this is, if it had every acknowledged write (rule S1, restored snapshots).
        /// `None` if later changes may be missing.
        final_of: Option<MemberId>,
    },
    /// Precedes the first entry of the file that uses it (rule D2, dictionaries).
    Dictionary(Arc<Dictionary>),
    /// Some entries of the partition. Deadlines are in monotonic time here, and in wall time in the file.
    Entries(Vec<Record>),
    PartitionEnd {
        /// Number of the partition's entries in the file.
        entries: u64,
        coverage: Coverage,
    },
    /// The file is complete.
    End {
        /// Number of partitions in the file.
        partitions: u16,
    },
}

/// The completeness of a partition in a snapshot, which the writer knows only after the last page.
#[derive(Clone, Copy, Debug, PartialEq, Eq, prost::Enumeration)]
pub enum Coverage {
    /// Exactly the changes up to `last`.
    Exact = 0,
    /// The entries equal no version, for example because the partition changed while it was read.
    Changed = 1,
    /// The member lost its copy while it was read. The entries are not used.
    Partial = 2,
}

/// Appends the magic bytes and the format number, which precede the first section.
pub fn write_start(out: &mut BytesMut) {
    out.put_slice(MAGIC);
    out.put_u16_le(FORMAT);
}

/// Appends a section.
pub fn write(section: &Section, clock: Clock, out: &mut BytesMut) {
    let start = out.len();
    let (kind, body) = body::encode(section, clock);
    out.put_u8(kind);
    out.put_u32_le(body.len() as u32);
    out.put_slice(&body);
    out.put_u32_le(CRC.checksum(&out[start..]));
}
