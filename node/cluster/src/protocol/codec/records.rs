//! Chunks and digests of partitions, and the outcomes of forwarded requests.

use std::time::Duration;

use bytes::Bytes;
use mizuya_store::{
    clock::Millis,
    commands::MAX_VALUE_BYTES,
    compression::DictionaryId,
    entries::{
        BucketUsage, Cause, CollectionEdit, Op, Piece, RangeDigest, Record, StringPatch, Tags,
        collection::Kind as CollectionKind,
    },
    partition::Partition,
    version::PartitionEpoch,
};
use mizuya_wire::peer as wire;

use super::{Malformed, need, partition_in, version_in, version_out};
use crate::protocol::message::{Chunk, Digests, Forwarded, Message};

fn op_out(op: Op, now: Millis) -> wire::Op {
    use wire::op::Kind;
    let kind = match op {
        Op::Put { map, key, value, dictionary, expires, tags } => {
            debug_assert!(dictionary.is_none(), "rule D2: a chunk leaves with {dictionary:?} in place of its id");
            let (left_ms, ended_ms) = deadline_out(expires, now);
            let tags = Bytes::copy_from_slice(tags.as_bytes());
            Kind::Put(wire::Put { map, key, value, left_ms, ended_ms, tags })
        }
        Op::Edit { map, key, edit, expires } => {
            let CollectionEdit { kind, base, elements } = edit.with_times_left(now);
            let (left_ms, ended_ms) = deadline_out(expires, now);
            let base = base.map(version_out);
            Kind::Edit(wire::Edit { map, key, kind: kind as u32, base, elements, left_ms, ended_ms })
        }
        Op::Patch { map, key, patch: StringPatch { base, offset, bytes }, expires } => {
            let (left_ms, ended_ms) = deadline_out(expires, now);
            Kind::Patch(wire::Patch {
                map,
                key,
                base: Some(version_out(base)),
                offset: offset as u32,
                bytes,
                left_ms,
                ended_ms,
            })
        }
        Op::Remove { map, key, cause } => {
            let cause = match cause {
                Cause::Deleted => wire::Cause::Deleted,
                Cause::Expired => wire::Cause::Expired,
                Cause::Evicted => wire::Cause::Evicted,
            };
            Kind::Remove(wire::Remove { map, key, cause: cause.into() })
        }
        Op::Clear { map } => Kind::Clear(wire::Clear { map }),
    };
    wire::Op { kind: Some(kind) }
}

// An unknown kind is an error: a copy that ignored a change would differ from its primary.
fn op_in(op: wire::Op, now: Millis) -> Result<Op, Malformed> {
    use wire::op::Kind;
    Ok(match need(op.kind, "op")? {
        Kind::Put(wire::Put { map, key, value, left_ms, ended_ms, tags }) => {
            let expires = deadline_in(left_ms, ended_ms, now);
            Op::Put { map, key, value, dictionary: None, expires, tags: Tags::from_bytes(&tags) }
        }
        Kind::Edit(wire::Edit { map, key, kind, base, elements, left_ms, ended_ms }) => {
            let number = u8::try_from(kind).ok().and_then(CollectionKind::from_number);
            let kind = number.ok_or(Malformed::Range("kind", kind.into()))?;
            let edit = CollectionEdit { kind, base: base.map(version_in), elements }.with_deadlines(now);
            Op::Edit { map, key, edit, expires: deadline_in(left_ms, ended_ms, now) }
        }
        Kind::Patch(wire::Patch { map, key, base, offset, bytes, left_ms, ended_ms }) => {
            if offset as usize > MAX_VALUE_BYTES {
                return Err(Malformed::Range("offset", offset.into()));
            }
            let patch = StringPatch { base: version_in(need(base, "base")?), offset: offset as usize, bytes };
            Op::Patch { map, key, patch, expires: deadline_in(left_ms, ended_ms, now) }
        }
        Kind::Remove(wire::Remove { map, key, cause }) => {
            // The cause is only for statistics, so one from a newer version may count as a deletion.
            let cause = match wire::Cause::try_from(cause) {
                Ok(wire::Cause::Expired) => Cause::Expired,
                Ok(wire::Cause::Evicted) => Cause::Evicted,
                Ok(wire::Cause::Deleted | wire::Cause::Unspecified) | Err(_) => Cause::Deleted,
            };
            Op::Remove { map, key, cause }
        }
        Kind::Clear(wire::Clear { map }) => Op::Clear { map },
    })
}

/// Converts a deadline to the milliseconds left until it, and the milliseconds since it passed.
fn deadline_out(expires: Option<Millis>, now: Millis) -> (Option<u64>, u64) {
    (expires.map(|deadline| deadline.since(now)), expires.map_or(0, |deadline| now.since(deadline)))
}

fn deadline_in(left_ms: Option<u64>, ended_ms: u64, now: Millis) -> Option<Millis> {
    let left_ms = mutant!("codec_drops_deadlines", left_ms, None);
    left_ms.map(|left| now + Duration::from_millis(left) - Duration::from_millis(ended_ms))
}

fn records_out(records: Vec<Record>, now: Millis) -> Vec<wire::Record> {
    let record =
        |record: Record| wire::Record { version: Some(version_out(record.version)), op: Some(op_out(record.op, now)) };
    records.into_iter().map(record).collect()
}

fn records_in(records: Vec<wire::Record>, now: Millis) -> Result<Vec<Record>, Malformed> {
    let record = |record: wire::Record| {
        let version = version_in(need(record.version, "version")?);
        Ok(Record { version, op: op_in(need(record.op, "op")?, now)? })
    };
    records.into_iter().map(record).collect()
}

pub(super) fn chunk_out(chunk: Chunk, now: Millis) -> wire::Chunk {
    wire::Chunk {
        partition: u32::from(chunk.partition.0),
        epoch: chunk.epoch.0,
        at: Some(version_out(chunk.at)),
        window_start: Some(version_out(chunk.window_start)),
        from: chunk.from,
        next: chunk.next,
        entries: records_out(chunk.entries, now),
        dictionaries: chunk.dictionaries.iter().map(|id| id.0).collect(),
        piece: chunk.piece.map(|Piece { from, next, length }| wire::Piece { from, next, length }),
    }
}

pub(super) fn chunk_in(chunk: wire::Chunk, now: Millis) -> Result<Chunk, Malformed> {
    if ![0, chunk.entries.len()].contains(&chunk.dictionaries.len()) {
        return Err(Malformed::Range("dictionaries", chunk.dictionaries.len() as u64));
    }
    Ok(Chunk {
        partition: partition_in(chunk.partition)?,
        epoch: PartitionEpoch(chunk.epoch),
        at: version_in(need(chunk.at, "at")?),
        window_start: version_in(need(chunk.window_start, "window_start")?),
        from: chunk.from,
        next: chunk.next,
        entries: records_in(chunk.entries, now)?,
        dictionaries: chunk.dictionaries.into_iter().map(DictionaryId).collect(),
        piece: chunk.piece.map(|wire::Piece { from, next, length }| Piece { from, next, length }),
    })
}

pub(super) fn digests_out(digests: Digests) -> wire::Digests {
    let range = |range: RangeDigest| wire::Range { next: range.next, digest: range.digest };
    wire::Digests {
        partition: u32::from(digests.partition.0),
        epoch: digests.epoch.0,
        at: Some(version_out(digests.at)),
        from: digests.from,
        ranges: digests.ranges.into_iter().map(range).collect(),
    }
}

pub(super) fn digests_in(digests: wire::Digests) -> Result<Digests, Malformed> {
    let range = |range: wire::Range| RangeDigest { next: range.next, digest: range.digest };
    Ok(Digests {
        partition: partition_in(digests.partition)?,
        epoch: PartitionEpoch(digests.epoch),
        at: version_in(need(digests.at, "at")?),
        from: digests.from,
        ranges: digests.ranges.into_iter().map(range).collect(),
    })
}

pub(super) fn usage_out(partition: Partition, buckets: Vec<BucketUsage>) -> wire::Usage {
    let bucket = |BucketUsage { hashes, entries, ghosts }| wire::BucketUsage {
        start: hashes.start,
        end: hashes.end,
        entries: entries.into(),
        ghosts: ghosts.into(),
    };
    wire::Usage { partition: u32::from(partition.0), buckets: buckets.into_iter().map(bucket).collect() }
}

pub(super) fn usage_in(usage: wire::Usage) -> Result<Message, Malformed> {
    let bucket = |wire::BucketUsage { start, end, entries, ghosts }| BucketUsage {
        hashes: start..end,
        entries: entries.into(),
        ghosts: ghosts.into(),
    };
    let partition = partition_in(usage.partition)?;
    Ok(Message::Usage { partition, buckets: usage.buckets.into_iter().map(bucket).collect() })
}

pub(super) fn forwarded_out(id: u64, outcome: Forwarded) -> wire::Forwarded {
    use wire::forwarded::Outcome;
    let (outcome, near_cache_ms) = match outcome {
        Forwarded::Reply { bytes, near_cache_ms } => (Outcome::Reply(bytes), near_cache_ms),
        Forwarded::NotExecuted(counter) => (Outcome::NotExecuted(counter), 0),
        Forwarded::Buffered(bytes) => (Outcome::Buffered(bytes), 0),
        Forwarded::Piece(bytes) => (Outcome::Piece(bytes), 0),
    };
    wire::Forwarded { id, outcome: Some(outcome), near_cache_ms }
}

/// Returns `None` for an outcome that only newer versions know.
pub(super) fn forwarded_in(forwarded: wire::Forwarded) -> Option<(u64, Forwarded)> {
    use wire::forwarded::Outcome;
    let outcome = match forwarded.outcome? {
        Outcome::Reply(bytes) => Forwarded::Reply { bytes, near_cache_ms: forwarded.near_cache_ms },
        Outcome::NotExecuted(counter) => Forwarded::NotExecuted(counter),
        Outcome::Buffered(bytes) => Forwarded::Buffered(bytes),
        Outcome::Piece(bytes) => Forwarded::Piece(bytes),
    };
    Some((forwarded.id, outcome))
}
