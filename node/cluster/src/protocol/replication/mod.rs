//! The compact encoding of the two hot messages of replication: [`Appends`] and [`Confirms`] (rule W14, compact
//! batches).
//!
//! With random keys nearly every change belongs to another partition. So one message carries the appends of all
//! partitions, and one the confirmations. A change is encoded when it enters the primary's log, and the same bytes are
//! copied into the message for each replica.
//!
//! Numbers are LEB128 varints, and byte strings follow their length. `a ^ b` is the XOR of two numbers that are mostly
//! equal or close, which takes one byte. Fields in brackets are present if a flag says so.
//!
//! - **Append:** flags, partition, epoch ^ epoch of the append before, previous epoch ^ epoch, previous sequence, high
//!   watermark ^ previous sequence, read barrier, (digest), (read grant's topology ^ epoch, its sequence ^ previous
//!   sequence), number of records, the records.
//! - **Record:** kind and flags, epoch ^ epoch of the record before, (deadline), (map), (key), the fields of its kind,
//!   (data). A compressed value names its dictionary by its id.
//! - **Confirmation:** flags, partition, epoch ^ epoch of the confirmation before, since ^ epoch, number, version's
//!   epoch ^ epoch, version's sequence, read barrier, needed piece, (needed position).
//!
//! A record has no sequence, because the log has no gaps. Data of [`LONG_DATA`] bytes or more is not part of the
//! record: it is sent separately from the compact bytes, so that log and message share it instead of copying it.
//!
//! A decoder cannot skip unknown fields, so any change to the encoding needs a new protocol version (rule T12, protocol
//! versions).

mod appends;
mod confirms;
mod record;
#[cfg(test)]
mod tests;
mod varint;

pub use self::{
    appends::{Append, Appends, AppendsReader, AppendsWriter, ReadGrant},
    confirms::{Confirm, Confirms, ConfirmsWriter},
    record::{FindDictionary, LONG_DATA, VersionedChange, write_record},
    varint::Malformed,
};
