//! One change, as the log stores it and a replica receives it.

use std::sync::Arc;

use bytes::Bytes;
use mizuya_store::{
    clock::Millis,
    commands::MAX_VALUE_BYTES,
    compression::{Dictionary, DictionaryId},
    entries::{Cause, Change, CollectionEdit, MIN_ADOPTED_VALUE, NewValue, StringPatch, Tags, collection::Kind},
    version::{PartitionEpoch, Version},
};

use super::varint::{Malformed, Reader, flag, put_bytes, put_number};

/// A value, patch or list of elements of this many bytes or more stays in a buffer of its own.
pub const LONG_DATA: usize = 1 << 10;

const KIND: u8 = 0b111;
const PUT: u8 = 0;
const EDIT: u8 = 1;
const PATCH: u8 = 2;
const DELETED: u8 = 3;
const EXPIRED: u8 = 4;
const EVICTED: u8 = 5;
const CLEAR_MAP: u8 = 6;
const CLEAR_ALL: u8 = 7;

const HAS_DEADLINE: u8 = 1 << 3;
const HAS_LONG_DATA: u8 = 1 << 4;
const HAS_TAGS: u8 = 1 << 5;
const HAS_BASE: u8 = 1 << 6;
const HAS_DICTIONARY: u8 = 1 << 7;

/// Finds a dictionary by its id.
pub type FindDictionary<'a> = &'a dyn Fn(DictionaryId) -> Option<Arc<Dictionary>>;

/// A decoded record. It borrows from its message, and its deadlines refer to the receiver's clock.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VersionedChange<'a> {
    pub version: Version,
    pub change: Change<'a>,
}

/// Encodes the change that follows the version `previous`. Returns the change's data if it is too long for the record.
///
/// A long borrowed value is converted to an owned one, so that the store can share it.
#[inline]
pub fn write_record(out: &mut Vec<u8>, previous: Version, version: Version, change: &mut Change<'_>) -> Option<Bytes> {
    let is_long = change.value_len() >= LONG_DATA;
    let mut begin = |kind_and_flags: u8, expires: Option<Millis>| {
        out.push(kind_and_flags | flag(HAS_DEADLINE, expires.is_some()) | flag(HAS_LONG_DATA, is_long));
        put_number(out, version.epoch.0 ^ previous.epoch.0);
        if let Some(deadline) = expires {
            put_number(out, deadline.0);
        }
    };
    let data: &Bytes = match change {
        Change::Put { map, key, value, dictionary, expires, tags } => {
            let tags = tags.as_bytes();
            begin(PUT | flag(HAS_TAGS, !tags.is_empty()) | flag(HAS_DICTIONARY, dictionary.is_some()), *expires);
            put_entry_name(out, map, key);
            if let Some(dictionary) = dictionary {
                put_number(out, dictionary.id().0);
            }
            if !tags.is_empty() {
                put_bytes(out, tags);
            }
            if !is_long {
                put_bytes(out, value);
                return None;
            }
            let shared = value.to_bytes();
            *value = NewValue::Owned(shared.clone());
            return Some(shared);
        }
        Change::Edit { map, key, edit, expires } => {
            begin(EDIT | flag(HAS_BASE, edit.base.is_some()), *expires);
            put_entry_name(out, map, key);
            out.push(edit.kind as u8);
            if let Some(base) = edit.base {
                put_base(out, base, version);
            }
            &edit.elements
        }
        Change::Patch { map, key, patch, expires } => {
            begin(PATCH, *expires);
            put_entry_name(out, map, key);
            put_base(out, patch.base, version);
            put_number(out, patch.offset as u64);
            &patch.bytes
        }
        Change::Remove { map, key, cause } => {
            let kind = match cause {
                Cause::Deleted => DELETED,
                Cause::Expired => EXPIRED,
                Cause::Evicted => EVICTED,
            };
            begin(kind, None);
            put_entry_name(out, map, key);
            return None;
        }
        Change::Clear { map } => {
            begin(if map.is_some() { CLEAR_MAP } else { CLEAR_ALL }, None);
            if let Some(map) = map {
                put_bytes(out, map);
            }
            return None;
        }
    };
    if !is_long {
        put_bytes(out, data);
    }
    is_long.then(|| data.clone())
}

#[inline]
fn put_entry_name(out: &mut Vec<u8>, map: &[u8], key: &[u8]) {
    put_bytes(out, map);
    put_bytes(out, key);
}

fn put_base(out: &mut Vec<u8>, base: Version, version: Version) {
    put_number(out, base.epoch.0 ^ version.epoch.0);
    put_number(out, base.sequence);
}

/// Reads the records of one message.
pub(super) struct RecordReader<'a> {
    pub(super) input: Reader<'a>,
    /// The buffer that `input` reads.
    pub(super) encoded: &'a Bytes,
    pub(super) long_data: std::slice::Iter<'a, Bytes>,
    /// The size of `encoded` and all long values.
    pub(super) message_bytes: usize,
    /// The sender's clock when it sent the message.
    pub(super) sent: Millis,
    /// This member's clock when it received the message.
    pub(super) received: Millis,
    pub(super) find_dictionary: FindDictionary<'a>,
}

impl<'a> RecordReader<'a> {
    /// Reads the change that follows the version `previous`.
    #[inline]
    pub(super) fn read(&mut self, previous: Version) -> Result<VersionedChange<'a>, Malformed> {
        let flags = self.input.byte()?;
        let version = Version {
            epoch: PartitionEpoch(previous.epoch.0 ^ self.input.number()?),
            sequence: previous.sequence.checked_add(1).ok_or(Malformed::Range("sequence"))?,
        };
        let expires = self.input.number_if(flags & HAS_DEADLINE != 0)?.map(|at| self.own_deadline(Millis(at)));
        let kind = flags & KIND;
        if kind >= CLEAR_MAP {
            let map = if kind == CLEAR_MAP { Some(self.input.bytes()?) } else { None };
            return Ok(VersionedChange { version, change: Change::Clear { map } });
        }
        let map = self.input.bytes()?;
        let key = self.input.bytes()?.into();
        let change = match kind {
            PUT => {
                let dictionary = if flags & HAS_DICTIONARY == 0 { None } else { self.dictionary()? };
                let tags = if flags & HAS_TAGS == 0 { Tags::default() } else { Tags::from_bytes(self.input.bytes()?) };
                let value = if flags & HAS_LONG_DATA == 0 { self.input.bytes()?.into() } else { self.long_value()? };
                Change::Put { map, key, value, dictionary, expires, tags }
            }
            EDIT => Change::Edit { map, key, edit: self.edit(flags, version)?, expires },
            PATCH => Change::Patch { map, key, patch: self.patch(flags, version)?, expires },
            EXPIRED => Change::Remove { map, key, cause: Cause::Expired },
            EVICTED => Change::Remove { map, key, cause: Cause::Evicted },
            _ => Change::Remove { map, key, cause: Cause::Deleted },
        };
        Ok(VersionedChange { version, change })
    }

    fn dictionary(&mut self) -> Result<Option<Arc<Dictionary>>, Malformed> {
        let found = (self.find_dictionary)(DictionaryId(self.input.number()?));
        mutant!("record_needs_no_dictionary", found.map(Some).ok_or(Malformed::UnknownDictionary), Ok(found))
    }

    fn edit(&mut self, flags: u8, version: Version) -> Result<CollectionEdit, Malformed> {
        let kind = Kind::from_number(self.input.byte()?).ok_or(Malformed::Range("kind"))?;
        let base = if flags & HAS_BASE == 0 { None } else { Some(self.base(version)?) };
        let edit = CollectionEdit { kind, base, elements: self.data(flags)? };
        Ok(edit.map_deadlines(|at| self.own_deadline(Millis(at)).0))
    }

    fn patch(&mut self, flags: u8, version: Version) -> Result<StringPatch, Malformed> {
        let base = self.base(version)?;
        let offset = usize::try_from(self.input.number()?).ok().filter(|offset| *offset <= MAX_VALUE_BYTES);
        Ok(StringPatch { base, offset: offset.ok_or(Malformed::Range("offset"))?, bytes: self.data(flags)? })
    }

    fn base(&mut self, version: Version) -> Result<Version, Malformed> {
        Ok(Version { epoch: PartitionEpoch(version.epoch.0 ^ self.input.number()?), sequence: self.input.number()? })
    }

    fn data(&mut self, flags: u8) -> Result<Bytes, Malformed> {
        if flags & HAS_LONG_DATA == 0 {
            Ok(self.encoded.slice_ref(self.input.bytes()?))
        } else {
            self.next_long().cloned()
        }
    }

    /// Borrows the value, unless it is nearly the whole message: the store must not keep other values alive.
    fn long_value(&mut self) -> Result<NewValue<'a>, Malformed> {
        let owner = self.next_long()?;
        let mut value = NewValue::Borrowed(owner);
        if owner.len() >= MIN_ADOPTED_VALUE {
            value.adopt(owner, self.message_bytes);
        }
        Ok(value)
    }

    fn next_long(&mut self) -> Result<&'a Bytes, Malformed> {
        self.long_data.next().ok_or(Malformed::Truncated)
    }

    /// Converts a deadline from the sender's clock to this member's, keeping the time left (rule W9, time left).
    fn own_deadline(&self, deadline: Millis) -> Millis {
        Millis(self.received.0.saturating_add(deadline.since(self.sent)).saturating_sub(self.sent.since(deadline)))
    }
}
