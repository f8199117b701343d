//! The protobuf encoding of snapshot sections.

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;
use mizuya_store::{
    clock::{Clock, Millis},
    compression::{Dictionary, DictionaryId, RuleId},
    entries::{Cause, CollectionEdit, Op, Record, Tags, collection::Kind, is_invalidation},
    partition::Partition,
    version::{PartitionEpoch, Version},
};
use mizuya_wire::peer::Dictionary as DictionaryBody;
use prost::Message;

use super::{Coverage, Header, Section};
use crate::{
    membership::member::{Generation, MemberId, MemberName},
    topology::ClusterId,
};

const HEADER: u8 = 1;
const PARTITION: u8 = 2;
const ENTRIES: u8 = 3;
const PARTITION_END: u8 = 4;
const END: u8 = 5;
const DICTIONARY: u8 = 6;
/// Further kinds of [`ENTRIES`] in the formats 1 and 2.
const ENTRIES_WITH_COLLECTIONS: [u8; 2] = [6, 7];

#[derive(Clone, PartialEq, Message)]
struct HeaderBody {
    #[prost(bytes = "bytes", tag = "1")]
    cluster: Bytes,
    #[prost(string, tag = "2")]
    name: String,
    #[prost(fixed64, tag = "3")]
    generation: u64,
    #[prost(uint64, tag = "4")]
    epoch: u64,
    #[prost(uint32, tag = "5")]
    partitions: u32,
    #[prost(uint64, tag = "6")]
    wall: u64,
}

#[derive(Clone, PartialEq, Message)]
struct PartitionBody {
    #[prost(uint32, tag = "1")]
    partition: u32,
    #[prost(uint64, tag = "2")]
    epoch: u64,
    #[prost(uint64, tag = "3")]
    sequence: u64,
    #[prost(uint32, optional, tag = "4")]
    final_of: Option<u32>,
    /// Only in format 1: the partition's coverage is [`Coverage::Changed`].
    #[prost(bool, tag = "5")]
    changed: bool,
}

#[derive(Clone, PartialEq, Message)]
struct PartitionEndBody {
    #[prost(uint64, tag = "1")]
    entries: u64,
    #[prost(enumeration = "Coverage", tag = "2")]
    coverage: i32,
}

#[derive(Clone, PartialEq, Message)]
struct EntriesBody {
    #[prost(message, repeated, tag = "1")]
    entries: Vec<EntryBody>,
}

#[derive(Clone, PartialEq, Message)]
struct EntryBody {
    #[prost(bytes = "bytes", tag = "1")]
    map: Bytes,
    #[prost(bytes = "bytes", tag = "2")]
    key: Bytes,
    #[prost(bytes = "bytes", tag = "3")]
    value: Bytes,
    /// Unix time in milliseconds.
    #[prost(uint64, optional, tag = "4")]
    expires: Option<u64>,
    #[prost(uint64, tag = "5")]
    epoch: u64,
    #[prost(uint64, tag = "6")]
    sequence: u64,
    #[prost(bytes = "bytes", tag = "7")]
    tags: Bytes,
    /// The kind of collection whose packed elements are in `value`, or 0 for a string.
    #[prost(uint32, tag = "8")]
    kind: u32,
    /// Whether this continues the previous entry's collection.
    #[prost(bool, tag = "9")]
    continues: bool,
    /// The id of the dictionary with which `value` is compressed.
    #[prost(fixed64, optional, tag = "10")]
    dictionary: Option<u64>,
}

#[derive(Clone, PartialEq, Message)]
struct CountBody {
    #[prost(uint64, tag = "1")]
    count: u64,
}

/// The earlier contents of a file on which the decoding of a section depends.
#[derive(Default)]
pub(super) struct Context {
    pub(super) format: u16,
    /// Wall time in the header.
    taken: u64,
    dictionaries: BTreeMap<DictionaryId, Arc<Dictionary>>,
    /// [`PartitionBody::changed`] of the open partition.
    has_changed: bool,
}

/// Returns the kind and body of a section.
pub(super) fn encode(section: &Section, clock: Clock) -> (u8, Vec<u8>) {
    match section {
        Section::Header(header) => {
            let body = HeaderBody {
                cluster: Bytes::copy_from_slice(&header.cluster.0.to_le_bytes()),
                name: header.name.to_string(),
                generation: header.generation.0,
                epoch: header.epoch,
                partitions: header.partitions.into(),
                wall: header.wall,
            };
            (HEADER, body.encode_to_vec())
        }
        Section::Partition { partition, last, final_of } => {
            let body = PartitionBody {
                partition: partition.0.into(),
                epoch: last.epoch.0,
                sequence: last.sequence,
                final_of: final_of.map(|id| id.0),
                changed: false,
            };
            (PARTITION, body.encode_to_vec())
        }
        Section::Dictionary(dictionary) => {
            let body = DictionaryBody { rule: dictionary.rule().0, content: dictionary.content().clone() };
            (DICTIONARY, body.encode_to_vec())
        }
        Section::Entries(records) => {
            let entries = records.iter().filter_map(|record| entry(record, clock)).collect();
            (ENTRIES, EntriesBody { entries }.encode_to_vec())
        }
        Section::PartitionEnd { entries, coverage } => {
            (PARTITION_END, PartitionEndBody { entries: *entries, coverage: (*coverage).into() }.encode_to_vec())
        }
        Section::End { partitions } => (END, CountBody { count: (*partitions).into() }.encode_to_vec()),
    }
}

fn entry(record: &Record, clock: Clock) -> Option<EntryBody> {
    let wall = |at: Millis| clock.wall.saturating_add(at.0).saturating_sub(clock.now.0);
    let body = EntryBody { epoch: record.version.epoch.0, sequence: record.version.sequence, ..EntryBody::default() };
    match &record.op {
        Op::Put { map, key, value, dictionary, expires, tags } => Some(EntryBody {
            map: map.clone(),
            key: key.clone(),
            value: value.clone(),
            dictionary: dictionary.as_ref().map(|dictionary| dictionary.id().0),
            expires: expires.map(wall),
            tags: Bytes::copy_from_slice(tags.as_bytes()),
            ..body
        }),
        Op::Edit { map, key, edit, expires } => Some(EntryBody {
            map: map.clone(),
            key: key.clone(),
            value: edit.clone().map_deadlines(|at| wall(Millis(at))).elements,
            expires: expires.map(wall),
            kind: edit.kind as u32,
            continues: edit.base.is_some(),
            ..body
        }),
        Op::Patch { .. } | Op::Remove { .. } | Op::Clear { .. } => None,
    }
}

/// Decodes a section, or returns `None` if it is malformed or of an unknown kind. The number is that of the section's
/// entries in the file, including those that are no longer usable.
pub(super) fn decode(kind: u8, body: Bytes, file: &mut Context, clock: Clock) -> Option<(Section, u64)> {
    let kind = if file.format <= 2 && ENTRIES_WITH_COLLECTIONS.contains(&kind) { ENTRIES } else { kind };
    let section = match kind {
        HEADER => {
            let body = HeaderBody::decode(body).ok()?;
            file.taken = body.wall;
            Section::Header(Header {
                cluster: ClusterId(u128::from_le_bytes(body.cluster.as_ref().try_into().ok()?)),
                name: MemberName::from(body.name.as_str()),
                generation: Generation(body.generation),
                epoch: body.epoch,
                partitions: body.partitions.try_into().ok()?,
                wall: body.wall,
            })
        }
        PARTITION => {
            let body = PartitionBody::decode(body).ok()?;
            file.has_changed = body.changed;
            Section::Partition {
                partition: Partition(body.partition.try_into().ok()?),
                last: Version { epoch: PartitionEpoch(body.epoch), sequence: body.sequence },
                final_of: body.final_of.map(MemberId),
            }
        }
        DICTIONARY => {
            let DictionaryBody { rule, content } = DictionaryBody::decode(body).ok()?;
            let dictionary = Arc::new(Dictionary::new(RuleId(rule), &content)?);
            file.dictionaries.insert(dictionary.id(), dictionary.clone());
            Section::Dictionary(dictionary)
        }
        ENTRIES => {
            let entries = EntriesBody::decode(body).ok()?.entries;
            let count = entries.len() as u64;
            let mut records = Vec::with_capacity(entries.len());
            for entry in entries {
                // An id is a hash of the content, so a damaged dictionary is not found.
                let dictionary = entry.dictionary.map(|id| file.dictionaries.get(&DictionaryId(id)).cloned().ok_or(()));
                records.extend(record(entry, dictionary.transpose().ok()?, file.taken, clock));
            }
            return Some((Section::Entries(records), count));
        }
        PARTITION_END => {
            let body = PartitionEndBody::decode(body).ok()?;
            let coverage = if file.has_changed { Coverage::Changed } else { body.coverage.try_into().ok()? };
            Section::PartitionEnd { entries: body.entries, coverage }
        }
        END => Section::End { partitions: CountBody::decode(body).ok()?.count.try_into().ok()? },
        _ => return None,
    };
    Some((section, 0))
}

/// The deadline of an entry that expired before this member's clock began.
pub(crate) const LONG_AGO: Millis = Millis(1);

/// Converts a stored entry. Drops it if its TTL is unknown because the wall clock went back
/// (rule W9, time left). An invalidation is always kept, because the entries that it covers may still be in the file.
fn record(entry: EntryBody, dictionary: Option<Arc<Dictionary>>, taken: u64, clock: Clock) -> Option<Record> {
    let left = |at: u64| at.checked_sub(clock.wall).filter(|_| clock.wall >= taken);
    let expires = match entry.expires.map(left) {
        None => None,
        Some(None) if is_invalidation(&entry.map) => {
            Some(mutant!("snapshots_forget_old_invalidations", Some(clock.now), None)?)
        }
        Some(None) if clock.wall < taken => return None,
        Some(None) => entry.expires.map(|at| Millis(clock.now.0.saturating_sub(clock.wall - at)).max(LONG_AGO)),
        Some(Some(left)) => Some(Millis(clock.now.0 + left)),
    };
    let version = Version { epoch: PartitionEpoch(entry.epoch), sequence: entry.sequence };
    let EntryBody { map, key, value, .. } = entry;
    let op = if entry.kind == 0 {
        Op::Put { map, key, value, dictionary, expires, tags: Tags::from_bytes(&entry.tags) }
    } else {
        let kind = u8::try_from(entry.kind).ok().and_then(Kind::from_number)?;
        let edit = CollectionEdit { kind, base: entry.continues.then_some(version), elements: value };
        if clock.wall < taken && edit.has_deadlines() {
            // Remove the collection, whose earlier pieces may already be in the store.
            return Some(Record { version, op: Op::Remove { map, key, cause: Cause::Expired } });
        }
        let edit = edit.map_deadlines(|at| left(at).map_or(0, |left| clock.now.0.saturating_add(left)));
        Op::Edit { map, key, edit, expires }
    };
    Some(Record { version, op })
}
