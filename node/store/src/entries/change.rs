//! Changes of a partition's entries: what commands return, the primary's log stores, and replicas apply.
//!
//! There are two forms of the same change. A [`Change`] borrows key and value, mostly from the buffer that a client's
//! request was read into, so a `SET` is applied without allocating them first. An [`Op`] owns them, for snapshots, new
//! replicas and uncommitted transactions. A [`Record`] is an `Op` with its version.

use std::{ops::Deref, sync::Arc};

use bytes::Bytes;

use super::{
    allocation::allocated_size,
    collection::{Edit, Element, Elements, Kind, pack},
    key::Key,
    tags::Tags,
};
use crate::{
    clock::Millis,
    compression::{Dictionary, plain_length},
    version::Version,
};

/// Why an entry is removed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cause {
    /// A client deleted it.
    Deleted,
    /// Its deadline passed.
    Expired,
    /// Memory was needed for other entries.
    Evicted,
}

/// A change of the elements of a collection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CollectionEdit {
    pub kind: Kind,
    /// The version that the collection had before this change. A copy with any other version must not apply the change.
    /// `None` creates a new collection, which replaces any value of the key.
    pub base: Option<Version>,
    /// Packed: see [`collection`](super::collection).
    pub elements: Bytes,
}

impl CollectionEdit {
    /// Whether the edit gives any field of a hash a deadline.
    pub fn has_deadlines(&self) -> bool {
        self.kind == Kind::Hash && Elements::new(&self.elements).any(|field| field.rank.is_some())
    }

    /// Converts the deadlines of fields, which mean nothing without this node's clock (rule W9, time left).
    pub fn map_deadlines(self, convert: impl Fn(u64) -> u64) -> Self {
        if !self.has_deadlines() {
            return self;
        }
        let mut edits = Elements::new(&self.elements);
        let converted = std::iter::from_fn(|| edits.next_edit()).map(|edit| match edit {
            Edit::Put(field) => Edit::Put(Element { rank: field.rank.map(&convert), ..field }),
            removal @ Edit::Remove(_) => removal,
        });
        Self { elements: pack(converted).into(), ..self }
    }

    /// Prepares the edit for another node: each field deadline becomes the remaining milliseconds plus one, or 0 if the
    /// field has expired.
    pub fn with_times_left(self, now: Millis) -> Self {
        self.map_deadlines(|deadline| deadline.saturating_add(1).saturating_sub(now.0))
    }

    /// The reverse of [`Self::with_times_left`].
    pub fn with_deadlines(self, now: Millis) -> Self {
        self.map_deadlines(|left| now.0.saturating_add(left).saturating_sub(1))
    }
}

/// A change that owns its data.
pub type Op = ChangeOf<Bytes, Bytes, Bytes>;

/// A change that borrows its data.
pub type Change<'a> = ChangeOf<&'a [u8], Key<'a>, NewValue<'a>>;

/// A change, with the types of its map's name, its key and its value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ChangeOf<M, K, V> {
    /// Creates or replaces an entry.
    Put {
        /// Name of its map.
        map: M,
        /// Unique in the map.
        key: K,
        /// Replaces the old value.
        value: V,
        /// If set, `value` is a frame that was compressed with this dictionary.
        dictionary: Option<Arc<Dictionary>>,
        /// Deadline by this node's monotonic clock. None: the entry never expires.
        expires: Option<Millis>,
        /// Labels for invalidation by tag.
        tags: Tags,
    },
    /// Changes elements of a collection (rule W10, changes of elements).
    Edit {
        /// Name of its map.
        map: M,
        /// Unique in the map.
        key: K,
        edit: CollectionEdit,
        /// Deadline of the whole collection, by this node's monotonic clock.
        expires: Option<Millis>,
    },
    /// Changes a part of a long string, or only the deadline of a string (rule W10, changes of elements).
    Patch {
        /// Name of its map.
        map: M,
        /// Unique in the map.
        key: K,
        patch: StringPatch,
        /// Deadline by this node's monotonic clock.
        expires: Option<Millis>,
    },
    /// Removes an entry, if it exists.
    Remove {
        /// Name of its map.
        map: M,
        /// Unique in the map.
        key: K,
        /// The reason, which replicas need too.
        cause: Cause,
    },
    /// Removes all entries of a map, or of all maps.
    Clear {
        /// None stands for all maps.
        map: Option<M>,
    },
}

/// A write of `bytes` at `offset` of a string. A shorter string is padded with zeros up to the offset.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StringPatch {
    /// The version that the string had before this change. A copy with any other version must not apply the change.
    pub base: Version,
    pub offset: usize,
    pub bytes: Bytes,
}

/// Writes `bytes` at `offset`. The value grows in place up to the size that it is accounted with.
pub(crate) fn overwritten(mut value: Vec<u8>, offset: usize, bytes: &[u8]) -> Bytes {
    let end = offset + bytes.len();
    if end > value.capacity() {
        value.reserve_exact(allocated_size(end) as usize - value.len());
    }
    value.resize(value.len().max(end), 0);
    value[offset..end].copy_from_slice(bytes);
    value.into()
}

impl<M, K, V> ChangeOf<M, K, V> {
    /// Returns the map and key of the changed entry, or `None` for `Clear`.
    #[inline]
    pub fn entry(&self) -> Option<(&M, &K)> {
        match self {
            Self::Put { map, key, .. }
            | Self::Edit { map, key, .. }
            | Self::Patch { map, key, .. }
            | Self::Remove { map, key, .. } => Some((map, key)),
            Self::Clear { .. } => None,
        }
    }
}

impl<'a> Change<'a> {
    /// As [`ChangeOf::entry`], to give the key a lookup hint.
    #[inline]
    pub fn entry_mut(&mut self) -> Option<(&'a [u8], &mut Key<'a>)> {
        match self {
            Self::Put { map, key, .. }
            | Self::Edit { map, key, .. }
            | Self::Patch { map, key, .. }
            | Self::Remove { map, key, .. } => Some((map, key)),
            Self::Clear { .. } => None,
        }
    }

    /// Returns the length of the value, elements or patch. 0 for a removal.
    #[inline]
    pub fn value_len(&self) -> usize {
        match self {
            Self::Put { value, .. } => value.len(),
            Self::Edit { edit, .. } => edit.elements.len(),
            Self::Patch { patch, .. } => patch.bytes.len(),
            Self::Remove { .. } | Self::Clear { .. } => 0,
        }
    }

    /// As [`Change::value_len`], but a compressed value counts as long as clients see it.
    #[inline]
    pub fn plain_len(&self) -> usize {
        if let Self::Put { value, dictionary: Some(_), .. } = self { plain_length(value) } else { self.value_len() }
    }

    /// Returns the bytes that the store copies when it applies the change.
    pub fn copied_len(&self) -> usize {
        match self {
            Self::Put { value: NewValue::Owned(_), .. } => 0,
            // A member is stored by its name, and by its score.
            Self::Edit { edit, .. } if edit.kind == Kind::SortedSet => 2 * self.value_len(),
            _ => self.value_len(),
        }
    }

    /// Copies key and value, so that the read buffer can be freed. `last` caches the previous call's map name, so that
    /// consecutive changes of one map share an allocation.
    pub fn to_op(&self, last: &mut Bytes) -> Op {
        let mut shared = |map: &[u8]| {
            if *last != *map {
                *last = copy(map);
            }
            last.clone()
        };
        match self {
            Self::Put { map, key, value, dictionary, expires, tags } => Op::Put {
                map: shared(map),
                key: copy(key),
                value: value.to_bytes(),
                dictionary: dictionary.clone(),
                expires: *expires,
                tags: tags.clone(),
            },
            Self::Edit { map, key, edit, expires } => {
                Op::Edit { map: shared(map), key: copy(key), edit: edit.clone(), expires: *expires }
            }
            Self::Patch { map, key, patch, expires } => {
                Op::Patch { map: shared(map), key: copy(key), patch: patch.clone(), expires: *expires }
            }
            Self::Remove { map, key, cause } => Op::Remove { map: shared(map), key: copy(key), cause: *cause },
            Self::Clear { map } => Op::Clear { map: map.map(shared) },
        }
    }
}

impl Op {
    /// Returns the total length of the map name, key, data and tags.
    pub fn size(&self) -> usize {
        match self {
            Self::Put { map, key, value, tags, .. } => map.len() + key.len() + value.len() + tags.as_bytes().len(),
            Self::Edit { map, key, edit, .. } => map.len() + key.len() + edit.elements.len(),
            Self::Patch { map, key, patch, .. } => map.len() + key.len() + patch.bytes.len(),
            Self::Remove { map, key, .. } => map.len() + key.len(),
            Self::Clear { map } => map.as_ref().map_or(0, Bytes::len),
        }
    }

    /// Returns the dictionary of a compressed value.
    pub fn dictionary(&self) -> Option<&Arc<Dictionary>> {
        if let Self::Put { dictionary, .. } = self { dictionary.as_ref() } else { None }
    }

    /// Returns the place for the dictionary of a string. `None` for any other change.
    pub fn dictionary_mut(&mut self) -> Option<&mut Option<Arc<Dictionary>>> {
        if let Self::Put { dictionary, .. } = self { Some(dictionary) } else { None }
    }

    /// As [`Op::change`], but the store shares a long value instead of copying it. The value must not be a part of a
    /// larger buffer.
    pub fn shared_change(&self) -> Change<'_> {
        let mut change = self.change();
        if let (Change::Put { value, .. }, Self::Put { value: own, .. }) = (&mut change, self) {
            *value = NewValue::Owned(own.clone());
        }
        change
    }

    /// Borrows this change's data.
    pub fn change(&self) -> Change<'_> {
        match self {
            Self::Put { map, key, value, dictionary, expires, tags } => Change::Put {
                map,
                key: key[..].into(),
                value: NewValue::Borrowed(value),
                dictionary: dictionary.clone(),
                expires: *expires,
                tags: tags.clone(),
            },
            Self::Edit { map, key, edit, expires } => {
                Change::Edit { map, key: key[..].into(), edit: edit.clone(), expires: *expires }
            }
            Self::Patch { map, key, patch, expires } => {
                Change::Patch { map, key: key[..].into(), patch: patch.clone(), expires: *expires }
            }
            Self::Remove { map, key, cause } => Change::Remove { map, key: key[..].into(), cause: *cause },
            Self::Clear { map } => Change::Clear { map: map.as_deref() },
        }
    }
}

fn copy(bytes: &[u8]) -> Bytes {
    Bytes::copy_from_slice(bytes)
}

/// From this length on, a value may stay in the buffer in which it has arrived: see [`NewValue::adopt`].
pub const MIN_ADOPTED_VALUE: usize = 4 << 20;

/// Whether so many bytes should keep the buffer that they are in: a copy would strain the headroom, and they keep
/// little else alive.
#[inline]
pub fn fills_buffer(bytes: usize, buffer_bytes: usize) -> bool {
    bytes >= MIN_ADOPTED_VALUE && bytes >= buffer_bytes - buffer_bytes / 64
}

/// The value to store: like a `Cow`, but an owned value can be shared.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NewValue<'a> {
    /// Is copied into the entry.
    Borrowed(&'a [u8]),
    /// Is shared with the entry if it has at least [`MIN_SHARED_VALUE`](super::MIN_SHARED_VALUE) bytes.
    Owned(Bytes),
}

impl NewValue<'_> {
    /// Copies a borrowed value and shares an owned one.
    pub fn to_bytes(&self) -> Bytes {
        match self {
            Self::Borrowed(value) => copy(value),
            Self::Owned(value) => value.clone(),
        }
    }

    /// Shares a borrowed value with `owner`, a part of a buffer of `buffer_bytes`, if it [fills](fills_buffer) that.
    #[cold]
    pub fn adopt(&mut self, owner: &Bytes, buffer_bytes: usize) {
        if let Self::Borrowed(value) = *self
            && fills_buffer(value.len(), buffer_bytes)
            && owner.as_ptr_range().contains(&value.as_ptr())
        {
            *self = Self::Owned(owner.slice_ref(value));
        }
    }
}

impl Deref for NewValue<'_> {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        match self {
            Self::Borrowed(value) => value,
            Self::Owned(value) => value,
        }
    }
}

impl<'a> From<&'a [u8]> for NewValue<'a> {
    fn from(value: &'a [u8]) -> Self {
        Self::Borrowed(value)
    }
}

impl From<Bytes> for NewValue<'_> {
    fn from(value: Bytes) -> Self {
        Self::Owned(value)
    }
}

/// A change with its version.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    /// Replicas apply changes in the order of their versions.
    pub version: Version,
    /// Deadlines use this node's clock. They are sent to other nodes as remaining TTLs (rule W9, time left).
    pub op: Op,
}
