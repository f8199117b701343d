//! Live changes of many partitions, from their primary to a replica.

use std::sync::Arc;

use bytes::Bytes;
use mizuya_store::{
    clock::Millis,
    compression::{Dictionary, DictionaryId, RuleId},
    partition::Partition,
    version::{PartitionEpoch, Version},
};

use super::{
    record::{FindDictionary, RecordReader, VersionedChange},
    varint::{Malformed, Reader, flag, put_number},
};

const HAS_DIGEST: u8 = 1;
const HAS_READ_GRANT: u8 = 1 << 1;
/// Limits the memory of a decoded append. The longest transaction that is kept together has half as many records.
const MAX_RECORDS: usize = 1 << 18;

/// Precedes the live changes of one partition (rule W3, replication streams).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Append {
    pub partition: Partition,
    /// A replica that knows a higher epoch ignores the changes.
    pub epoch: PartitionEpoch,
    /// Version of the change before the first record.
    pub previous: Version,
    /// The number of records that follow, without a gap.
    pub records: usize,
    /// As in Kafka: all other in-sync copies have the changes up to this sequence, so the replica need not log them,
    /// and may return their values (rule H4, clean hits).
    pub high_watermark: u64,
    /// The barrier that the replica must confirm for quorum reads (rule Q1, confirmed reads), or 0.
    pub read_barrier: u64,
    /// Digest of the primary's entries after these changes. An in-sync replica with another digest is rebuilt.
    pub digest: Option<u64>,
    /// Without a grant, the replica must answer no reads.
    pub read_grant: Option<ReadGrant>,
}

/// A primary's permission for a replica to answer reads (rule H5, read grants).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReadGrant {
    /// The counter of the only topology in which the grant is valid.
    pub topology: u64,
    /// The sequence that the replica must have reached.
    pub from: u64,
}

/// Encoded appends, each followed by its records.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Appends {
    /// The sender's monotonic clock, to which the records' deadlines refer (rule W9, remaining time).
    pub sent: Millis,
    /// The appends and their records in the varint encoding, without long values.
    pub encoded: Bytes,
    /// Long values, in the order of their records.
    pub long_data: Vec<Bytes>,
}

impl Appends {
    /// Returns the bytes of the records and their long values.
    pub fn size(&self) -> usize {
        self.encoded.len() + self.long_data.iter().map(Bytes::len).sum::<usize>()
    }

    /// Begins to decode. Deadlines are converted to the clock that shows `now`.
    pub fn reader<'a>(&'a self, now: Millis, find_dictionary: FindDictionary<'a>) -> AppendsReader<'a> {
        let records = RecordReader {
            input: Reader(&self.encoded),
            encoded: &self.encoded,
            long_data: self.long_data.iter(),
            message_bytes: self.size(),
            sent: self.sent,
            received: now,
            find_dictionary,
        };
        AppendsReader { records, epoch: 0 }
    }

    /// Decodes the whole message, with an allocation for each append. A compressed value gets a placeholder for its
    /// dictionary.
    pub fn decode(&self, now: Millis) -> Result<Vec<(Append, Vec<VersionedChange<'_>>)>, Malformed> {
        let mut reader = self.reader(now, &|DictionaryId(id)| Dictionary::new(RuleId(id), &[]).map(Arc::new));
        let mut appends = Vec::new();
        while !reader.is_at_end() {
            let mut changes = Vec::new();
            appends.push((reader.read(&mut changes)?, changes));
        }
        Ok(appends)
    }
}

#[derive(Debug, Default)]
pub struct AppendsWriter {
    encoded: Vec<u8>,
    long_data: Vec<Bytes>,
    /// Epoch of the previous append.
    epoch: u64,
    expected_bytes: usize,
}

impl AppendsWriter {
    /// Creates a writer whose first append allocates `expected_bytes`.
    pub fn expecting(expected_bytes: usize) -> Self {
        Self { expected_bytes, ..Self::default() }
    }

    /// Adds an append with its encoded records and their long data.
    #[inline]
    pub fn push(&mut self, append: &Append, records: &[u8], long_data: impl IntoIterator<Item = Bytes>) {
        if self.encoded.is_empty() {
            self.encoded.reserve(self.expected_bytes);
        }
        let out = &mut self.encoded;
        out.push(flag(HAS_DIGEST, append.digest.is_some()) | flag(HAS_READ_GRANT, append.read_grant.is_some()));
        put_number(out, append.partition.0.into());
        put_number(out, append.epoch.0 ^ self.epoch);
        put_number(out, append.previous.epoch.0 ^ append.epoch.0);
        put_number(out, append.previous.sequence);
        put_number(out, append.high_watermark ^ append.previous.sequence);
        put_number(out, append.read_barrier);
        if let Some(digest) = append.digest {
            put_number(out, digest);
        }
        if let Some(grant) = append.read_grant {
            put_number(out, grant.topology ^ append.epoch.0);
            put_number(out, grant.from ^ append.previous.sequence);
        }
        put_number(out, append.records as u64);
        out.extend_from_slice(records);
        self.long_data.extend(long_data);
        self.epoch = append.epoch.0;
    }

    /// Returns `None` if no append was added.
    pub fn finish(self, now: Millis) -> Option<Appends> {
        (!self.encoded.is_empty()).then(|| Appends {
            sent: now,
            encoded: self.encoded.into(),
            long_data: self.long_data,
        })
    }
}

pub struct AppendsReader<'a> {
    records: RecordReader<'a>,
    /// Epoch of the previous append.
    epoch: u64,
}

impl<'a> AppendsReader<'a> {
    #[inline]
    pub fn is_at_end(&self) -> bool {
        self.records.input.is_empty()
    }

    /// Reads the next append, and adds its changes to `changes`. After an error the rest of the message is useless.
    #[inline]
    pub fn read(&mut self, changes: &mut Vec<VersionedChange<'a>>) -> Result<Append, Malformed> {
        let input = &mut self.records.input;
        let flags = input.flags(HAS_DIGEST | HAS_READ_GRANT)?;
        let partition = input.partition()?;
        self.epoch ^= input.number()?;
        let previous = Version { epoch: PartitionEpoch(self.epoch ^ input.number()?), sequence: input.number()? };
        let append = Append {
            partition,
            epoch: PartitionEpoch(self.epoch),
            previous,
            high_watermark: previous.sequence ^ input.number()?,
            read_barrier: input.number()?,
            digest: input.number_if(flags & HAS_DIGEST != 0)?,
            read_grant: match input.number_if(flags & HAS_READ_GRANT != 0)? {
                Some(topology) => {
                    Some(ReadGrant { topology: topology ^ self.epoch, from: previous.sequence ^ input.number()? })
                }
                None => None,
            },
            records: usize::try_from(input.number()?).unwrap_or(usize::MAX),
        };
        if append.records > MAX_RECORDS {
            return Err(Malformed::Range("records"));
        }
        let mut version = previous;
        for _ in 0..append.records {
            let change = self.records.read(version)?;
            version = change.version;
            changes.push(change);
        }
        Ok(append)
    }
}
