//! One entry, packed into one block of memory.
//!
//! # Pointer
//!
//! The hash table holds an [`EntryBox`] for each entry: eight bytes that own the entry's block, as a `Box` does. An
//! address needs only 44 of them, because it has 48 bits and is a multiple of 16. The others hold 16 bits of the key's
//! hash (the tag) and the use count:
//!
//! ```text
//! tag 16 | address 44 | uses 4
//! ```
//!
//! So most keys that don't match are ruled out by their tags, without access to their blocks.
//!
//! # Block
//!
//! ```text
//! flags 1 | map 1-5 | key length 1-5 | value length 1-5 | epoch 0-8 | sequence 2-8 | deadline 0-8 | key | value
//! ```
//!
//! These are bytes. The first three numbers are varints, and the flags have the sizes of the other three, so each takes
//! only what it needs: a key of 16 bytes and a value of 100 without a deadline have 11 bytes before them.
//!
//! A value of [`MIN_SHARED_VALUE`] bytes or more isn't in the block but in a `Bytes`, so that replies share it instead
//! of copying it. The block then starts with the handle to it, and the rest follows without the value:
//!
//! ```text
//! flags 1 | unused 7 | handle 32 | flags 1 | map 1-5 | ... | key
//! ```
//!
//! [`Tags`](super::Tags) follow the key and count as a part of it. The flag [`TAGGED`] says that there are some.
//!
//! A [compressed](crate::compression) string has [`COMPRESSED`] in the lowest bit of the map's number, because the
//! flags are full. Its frame takes the place of the value, and a pointer to its dictionary follows the tags. The
//! pointer counts as a part of the key too.
//!
//! A [collection](super::collection) has [`COLLECTION`] in its flags, in place of the size of its deadline, which
//! always has eight bytes there. A small one is packed in the place of the value. A large one has an `Arc` in the place
//! of the handle, and its accounted bytes in that of the value's length.
//!
//! # Safety
//!
//! All `unsafe` code of this crate is in this file. It relies on five facts, which the `SAFETY` comments cite by
//! number:
//! 1. An `EntryBox` made by [`EntryBox::new`] owns a block of `block_size` bytes, aligned to [`ALIGN`], all of them
//!    written.
//! 2. Its address fits into 48 bits, as all addresses do on the supported systems unless a process explicitly requests
//!    higher ones.
//! 3. The lengths in the header are those that were written, because nothing else writes to the block.
//! 4. There is a handle at [`HANDLE_OFFSET`] exactly if the flag [`SHARED_VALUE`] is set: an `Arc<Collection>` if the
//!    flags also have [`COLLECTION`], otherwise a `Bytes`.
//! 5. The key ends with an unaligned pointer from `Arc::<Dictionary>::into_raw` exactly if [`COMPRESSED`] is set. The
//!    block owns that reference.

#![allow(unsafe_code)] // an owner of eight bytes for a block whose size is in the block: no safe type is that small

pub(super) mod uses;

use std::{
    alloc::{Layout, alloc, dealloc, handle_alloc_error},
    ptr,
    sync::Arc,
};

use bytes::Bytes;

use self::uses::Uses;
use super::{
    allocation::allocated_size,
    change::NewValue,
    collection::{Collection, CollectionView, Edited, Kind, edit_packed},
    hash::{HashOrder, mix},
    key::bytes_equal,
    maps::MapId,
    tags,
};
use crate::{
    clock::Millis,
    compression::{Compressed, Dictionary, plain_length},
    version::{PartitionEpoch, Version},
};

/// From this length on, a value is shared with replies instead of copied.
pub const MIN_SHARED_VALUE: usize = 4 << 10;
/// Accounted bytes of an entry in the hash table: eight for its `EntryBox`, and its share of the bucket, the bucket's
/// spare capacity and ghosts of evicted entries.
pub const SLOT_BYTES: u64 = 16;
/// Accounted bytes of an entry in the ordered set of deadlines, if it has one.
pub const DEADLINE_BYTES: u64 = 20;
/// The deadline of an entry that never expires.
pub(super) const NEVER: u64 = u64::MAX;

const ALIGN: usize = 16;
const _: () = assert!(usize::BITS == 64, "addresses are taken apart as those of 64-bit systems");
/// Bits of an [`EntryBox`].
const USES: usize = Uses::MASK as usize;
const ADDRESS: usize = ((1 << TAG_SHIFT) - 1) & !USES;
const TAG_SHIFT: u32 = 48;

const SHARED_VALUE: u8 = 1;
/// Both bits of the deadline's size. No deadline needs this fourth size, so it marks a collection.
const COLLECTION: u8 = 3 << DEADLINE.shift;
const TAGGED: u8 = 1 << 7;
/// In the number that has the map in its other bits.
const COMPRESSED: u32 = 1;
const POINTER_BYTES: usize = size_of::<*const Dictionary>();
/// The offset of a shared value's handle. The header follows the handle.
const HANDLE_OFFSET: usize = 8;
const HANDLE_END: usize = HANDLE_OFFSET + size_of::<Bytes>();
/// Bytes of a header that are read together: the flags and three varints of at most five bytes.
const HEADER_READ: usize = 16;
/// A `Bytes` allocates a reference count of this size when it is shared for the first time.
const SHARED_COUNT_BYTES: u64 = 32;

/// Where the flags have a number's size, in two bits, and the four sizes to choose from.
#[derive(Clone, Copy)]
struct SizeBits {
    shift: u32,
    choices: [usize; 4],
}

const DEADLINE: SizeBits = SizeBits { shift: 1, choices: [0, 6, 8, 8] };
const EPOCH: SizeBits = SizeBits { shift: 3, choices: [0, 4, 5, 8] };
const SEQUENCE: SizeBits = SizeBits { shift: 5, choices: [2, 3, 4, 8] };
/// The ends of epoch, sequence and deadline, relative to the start of the epoch, for all flags without
/// [`SHARED_VALUE`].
static FIELD_ENDS: [[u8; 3]; 128] = {
    let mut ends = [[0; 3]; 128];
    let mut at = 0;
    while at < ends.len() {
        let flags = (at as u8) << FIELD_ENDS_SHIFT;
        let epoch = field_length(flags, EPOCH);
        let sequence = epoch + field_length(flags, SEQUENCE);
        ends[at] = [epoch as u8, sequence as u8, (sequence + field_length(flags, DEADLINE)) as u8];
        at += 1;
    }
    ends
};
const FIELD_ENDS_SHIFT: u32 = 1;

/// A reference to an entry. Fields are read from the block only when they are asked for.
#[derive(Clone, Copy)]
pub struct Entry<'a> {
    entry: &'a EntryBox,
    header: ParsedHeader,
}

impl<'a> Entry<'a> {
    /// The value, without a copy.
    #[inline]
    pub fn value(&self) -> Value<'a> {
        self.entry.value_at(&self.header)
    }

    /// The value, if it is a string that is not compressed, as those of hidden maps never are.
    pub fn plain_string(&self) -> Option<&'a [u8]> {
        match self.value() {
            Value::Embedded(value) => Some(value),
            Value::Shared(value) => Some(value),
            Value::Compressed(_) | Value::Collection(_) => None,
        }
    }

    /// The length that clients see, if the value is a string.
    pub fn string_len(&self) -> Option<usize> {
        match self.value() {
            Value::Compressed(value) => Some(value.plain_length()),
            _ => self.plain_string().map(<[u8]>::len),
        }
    }

    /// The deadline, or none if it never expires.
    #[inline]
    pub fn expires(&self) -> Option<Millis> {
        deadline(self.entry.expires_at(&self.header))
    }

    /// The version of the change that wrote it last.
    #[inline]
    pub fn version(&self) -> Version {
        self.entry.version_at(&self.header)
    }

    /// Returns the entry's accounted bytes.
    pub(crate) fn bytes(&self) -> u64 {
        self.entry.bytes()
    }

    /// Whether the value is a collection that is too large to be packed into the entry's block.
    pub(crate) fn is_large_collection(&self) -> bool {
        self.entry.large_collection().is_some()
    }

    pub(super) fn key(&self) -> &'a [u8] {
        self.entry.key_and_tags(&self.header).0
    }

    /// See [`Tags`](super::Tags).
    #[inline]
    pub(crate) fn tags(&self) -> &'a [u8] {
        self.entry.key_and_tags(&self.header).1
    }
}

/// A reference to an entry's value.
#[derive(Clone, Copy)]
pub enum Value<'a> {
    /// A short string, in the entry's block. Replies copy it.
    Embedded(&'a [u8]),
    /// A string of at least [`MIN_SHARED_VALUE`] bytes. Replies share it.
    Shared(&'a Bytes),
    Compressed(CompressedView<'a>),
    /// A hash, set, sorted set or list.
    Collection(CollectionView<'a>),
}

/// A reference to a compressed string.
#[derive(Clone, Copy)]
pub struct CompressedView<'a>(&'a EntryBox);

impl<'a> CompressedView<'a> {
    pub fn plain_length(self) -> usize {
        plain_length(self.frame())
    }

    /// Returns the plain value, or `None` if the frame is damaged.
    pub fn expand(self) -> Option<Vec<u8>> {
        self.dictionary().expand(self.frame())
    }

    /// Copies a short frame, and shares a long one.
    pub fn to_owned(self) -> Compressed {
        let frame = self.0.long_string().cloned().unwrap_or_else(|| Bytes::copy_from_slice(self.frame()));
        // SAFETY: the block keeps its reference (5), and the new `Arc` takes the one that is added here.
        let dictionary = unsafe {
            Arc::increment_strong_count(self.pointer());
            Arc::from_raw(self.pointer())
        };
        Compressed { frame, dictionary }
    }

    fn frame(self) -> &'a [u8] {
        self.0.long_string().map_or_else(|| self.0.embedded(&self.0.header()), Bytes::as_ref)
    }

    fn dictionary(self) -> &'a Dictionary {
        // SAFETY: the block keeps the dictionary alive (5), and is borrowed.
        unsafe { &*self.pointer() }
    }

    fn pointer(self) -> *const Dictionary {
        let header = self.0.header();
        let offset = header.key + header.key_length - POINTER_BYTES;
        // SAFETY: a view exists only of an entry with `COMPRESSED` (5).
        unsafe { self.0.block().add(offset).cast::<*const Dictionary>().read_unaligned() }
    }

    /// Tells the dictionary that the entry is created, with a `sign` of 1, or freed, with -1.
    fn count(self, sign: i64) {
        let header = self.0.header();
        let key_end = header.key + header.key_length - header_start(header.flags) - POINTER_BYTES;
        let flags = if self.plain_length() < MIN_SHARED_VALUE { 0 } else { SHARED_VALUE };
        let plain_bytes = accounted_bytes(flags, header_start(flags) + key_end, self.plain_length(), false);
        self.dictionary().count_entry(sign, plain_bytes.saturating_sub(header.bytes(false)));
    }
}

const CACHE_LINE: usize = 64;
/// Most entries fit into this many cache lines.
const PREFETCHED_LINES: usize = 3;

/// Starts to load these items into the processor's cache.
#[inline]
pub(super) fn prefetch_all<T>(items: &[T]) {
    let start = items.as_ptr().cast::<u8>();
    (0..size_of_val(items)).step_by(CACHE_LINE).for_each(|at| prefetch(start.wrapping_add(at)));
}

#[inline]
fn prefetch(address: *const u8) {
    #[cfg(all(target_arch = "x86_64", not(miri)))]
    // SAFETY: a prefetch reads nothing, so any address is allowed, and every x86-64 processor has the instruction.
    unsafe {
        use std::arch::x86_64::{_MM_HINT_T0, _mm_prefetch};
        _mm_prefetch::<_MM_HINT_T0>(address.cast());
    }
    #[cfg(not(all(target_arch = "x86_64", not(miri))))]
    let _ = address;
}

/// The contents for an [`EntryBox`].
pub(super) struct NewEntry<'a> {
    pub(super) map: MapId,
    pub(super) key: &'a [u8],
    /// [`Tags::as_bytes`](super::Tags::as_bytes)
    pub(super) tags: &'a [u8],
    pub(super) value: EntryValue<'a>,
    /// A deadline or [`NEVER`].
    pub(super) expires: u64,
    pub(super) version: Version,
}

/// The value for an [`EntryBox`].
#[derive(Clone, Debug)]
pub(super) enum EntryValue<'a> {
    String(NewValue<'a>),
    /// A frame, and its dictionary.
    Compressed(NewValue<'a>, Arc<Dictionary>),
    Collection(Edited),
}

impl<'a> EntryValue<'a> {
    /// Takes the fields of a [`Change::Put`](super::Change::Put).
    #[inline]
    pub(super) fn of_put(value: NewValue<'a>, dictionary: Option<&Arc<Dictionary>>) -> Self {
        match dictionary {
            Some(dictionary) => Self::Compressed(value, dictionary.clone()),
            None => Self::String(value),
        }
    }

    /// Returns the length to store in the header.
    fn length(&self) -> usize {
        match self {
            Self::String(value) | Self::Compressed(value, _) => value.len(),
            Self::Collection(Edited::Packed(elements)) => elements.len(),
            Self::Collection(Edited::Large(collection)) => collection.bytes(),
        }
    }

    /// Returns the bytes to store in the entry's block.
    fn embedded(&self) -> &[u8] {
        match self {
            Self::String(value) | Self::Compressed(value, _) if value.len() < MIN_SHARED_VALUE => value,
            Self::Collection(Edited::Packed(elements)) => elements,
            _ => &[],
        }
    }
}

/// An entry's contribution to its store's totals.
#[derive(Debug, PartialEq)]
pub(super) struct EntryStats {
    /// Accounted bytes.
    pub(super) bytes: u64,
    /// A deadline or [`NEVER`].
    pub(super) expires: u64,
    pub(super) is_collection: bool,
    pub(super) version: Version,
    /// See [`digest`](super::digest). Nodes of different versions compare it, so it must never be computed differently.
    pub(super) digest: u64,
}

impl EntryStats {
    fn new(hash: u64, version: Version, expires: u64, flags: u8, bytes: u64) -> Self {
        let digest = mix(mix(mix(hash << 1 | u64::from(expires != NEVER)) ^ version.epoch.0) ^ version.sequence);
        Self { bytes, expires, is_collection: is_collection(flags), version, digest }
    }
}

/// Owns an entry's block. The bits are explained at the top of this module.
pub(super) struct EntryBox(*mut u8);

// SAFETY: an entry owns its block alone and has no cell in it; a `Bytes` and a `Dictionary` may be sent and shared.
unsafe impl Send for EntryBox {}
// SAFETY: as above; `&EntryBox` only reads.
unsafe impl Sync for EntryBox {}

impl EntryBox {
    pub(super) fn new(hash: u64, contents: &NewEntry<'_>) -> Self {
        let header = NewHeader::new(contents);
        let block = allocate(header.layout());
        if header.flags() & SHARED_VALUE != 0 {
            // SAFETY: the block was made for these contents; such a header begins after the handle (4).
            unsafe {
                match &contents.value {
                    EntryValue::String(value) | EntryValue::Compressed(value, _) => {
                        handle(block).write(value.to_bytes());
                    }
                    EntryValue::Collection(Edited::Large(collection)) => {
                        collection_handle(block).write(collection.clone());
                    }
                    EntryValue::Collection(Edited::Packed(_)) => {}
                }
            }
        }
        // SAFETY: the block was made for these contents.
        unsafe { header.write(contents, block) };
        let entry = Self(block.map_addr(|address| address | (hash as u16 as usize) << TAG_SHIFT));
        if header.is_compressed {
            CompressedView(&entry).count(1);
        }
        entry
    }

    /// Replaces the contents by others with the same map and key. The use count stays. Returns the former and the new
    /// stats.
    pub(super) fn replace(&mut self, hash: u64, contents: &NewEntry<'_>) -> (EntryStats, EntryStats) {
        let old = self.header();
        let new = NewHeader::new(contents);
        let stats = (self.stats_at(&old, hash), new.stats(hash, contents));
        let owns_more = (new.flags() | old.flags) & SHARED_VALUE != 0 || new.is_compressed || old.is_compressed();
        if !owns_more && new.layout() == old.layout() {
            // SAFETY: the block has the size that these contents need, and they are borrowed from elsewhere,
            // because `self` is borrowed mutably.
            unsafe { new.write(contents, self.block()) };
        } else {
            let uses = self.uses();
            *self = Self::new(hash, contents);
            self.set_uses(uses);
        }
        stats
    }

    /// The lowest 16 bits of the key's hash.
    #[inline]
    pub(super) fn tag(&self) -> u16 {
        (self.0.addr() >> TAG_SHIFT) as u16
    }

    #[inline]
    pub(super) fn uses(&self) -> Uses {
        Uses::from_bits(self.0.addr() as u8)
    }

    #[inline]
    pub(super) fn set_uses(&mut self, uses: Uses) {
        self.0 = self.0.map_addr(|address| address & !USES | usize::from(uses.bits()));
    }

    pub(super) fn map(&self) -> MapId {
        MapId(self.header().map >> 1)
    }

    pub(super) fn key(&self) -> &[u8] {
        self.key_and_tags(&self.header()).0
    }

    pub(super) fn tags(&self) -> &[u8] {
        self.key_and_tags(&self.header()).1
    }

    #[inline]
    fn key_and_tags(&self, header: &ParsedHeader) -> (&[u8], &[u8]) {
        let both = self.slice(header.key, header.key_length - usize::from(header.is_compressed()) * POINTER_BYTES);
        let tags = if header.flags & TAGGED == 0 { 0 } else { tags::length_at_end(both) };
        both.split_at(both.len() - tags)
    }

    /// Whether this entry has this map and key.
    #[inline]
    pub(super) fn is(&self, map: MapId, key: &[u8]) -> bool {
        let header = self.header();
        if header.flags & TAGGED != 0 || header.map != map.0 << 1 {
            return header.map >> 1 == map.0 && self.key_and_tags(&header).0 == key;
        }
        header.key_length == key.len() && bytes_equal(self.slice(header.key, key.len()), key)
    }

    pub(super) fn value(&self) -> Value<'_> {
        self.value_at(&self.header())
    }

    #[inline]
    fn value_at(&self, header: &ParsedHeader) -> Value<'_> {
        if header.is_compressed() {
            return Value::Compressed(CompressedView(self));
        }
        if header.flags & SHARED_VALUE == 0 {
            let value = self.embedded(header);
            return if is_collection(header.flags) {
                Value::Collection(CollectionView::packed(value))
            } else {
                Value::Embedded(value)
            };
        }
        if is_collection(header.flags) {
            // SAFETY: (4); the handle is as good as borrowed, because `self` is.
            return Value::Collection(CollectionView::large(unsafe { &*collection_handle(self.block()) }));
        }
        // SAFETY: as above.
        Value::Shared(unsafe { &*handle(self.block()) })
    }

    /// Takes out a plain string of at least [`MIN_SHARED_VALUE`] bytes. The caller then has to [`EntryBox::replace`]
    /// the contents.
    pub(super) fn take_long_string(&mut self) -> Option<Bytes> {
        let is_plain = !self.header().is_compressed();
        self.long_string_mut().filter(|_| is_plain).map(std::mem::take)
    }

    /// The string or frame, if it is not in the block.
    fn long_string(&self) -> Option<&Bytes> {
        is_long_string(self.first_bytes()[0]).then(|| {
            // SAFETY: (4); the handle is as good as borrowed, because `self` is.
            unsafe { &*handle(self.block()) }
        })
    }

    pub(super) fn long_string_mut(&mut self) -> Option<&mut Bytes> {
        is_long_string(self.first_bytes()[0]).then(|| {
            // SAFETY: (4); the handle is as good as borrowed mutably, because `self` is.
            unsafe { &mut *handle(self.block()) }
        })
    }

    pub(super) fn large_collection_mut(&mut self) -> Option<&mut Arc<Collection>> {
        is_large_collection(self.first_bytes()[0]).then(|| {
            // SAFETY: (4); the handle is as good as borrowed mutably, because `self` is.
            unsafe { &mut *collection_handle(self.block()) }
        })
    }

    /// Returns the address and the size of the block.
    pub(super) fn allocation(&self) -> (usize, usize) {
        (self.block().addr(), self.header().layout().size())
    }

    /// Moves the block to a new allocation, and returns the new address.
    pub(super) fn reallocate(&mut self) -> usize {
        let layout = self.header().layout();
        let block = allocate(layout);
        // SAFETY: both blocks have this layout (1, 3). A handle or a dictionary's reference moves with its bytes, so
        // the old block is freed without dropping it (4, 5).
        unsafe {
            ptr::copy_nonoverlapping(self.block(), block, layout.size());
            dealloc(self.block(), layout);
        }
        let tag_and_uses = self.0.addr() & !ADDRESS;
        self.0 = block.map_addr(|address| address | tag_and_uses);
        block.addr()
    }

    /// Applies edits to the collection, and returns the result for [`EntryBox::replace`]. A large collection is changed
    /// in place.
    pub(super) fn edited(&mut self, kind: Kind, edits: &[u8], order: HashOrder) -> Edited {
        let header = self.header();
        if is_large_collection(header.flags) {
            // SAFETY: (4); the handle is as good as borrowed mutably, because `self` is.
            let collection = unsafe { &mut *collection_handle(self.block()) };
            Arc::make_mut(collection).apply(edits);
            return Edited::Large(collection.clone());
        }
        let packed = if is_collection(header.flags) { self.embedded(&header) } else { &[] };
        edit_packed(kind, packed, edits, order)
    }

    #[inline]
    pub(super) fn large_collection(&self) -> Option<&Arc<Collection>> {
        is_large_collection(self.first_bytes()[0]).then(|| {
            // SAFETY: (4); the handle is as good as borrowed, because `self` is.
            unsafe { &*collection_handle(self.block()) }
        })
    }

    /// Returns an owned value. An embedded value is copied, and any other is shared.
    pub(super) fn clone_value(&self) -> EntryValue<'static> {
        match (self.value(), self.large_collection()) {
            (Value::Embedded(value), _) => EntryValue::String(Bytes::copy_from_slice(value).into()),
            (Value::Shared(value), _) => EntryValue::String(value.clone().into()),
            (Value::Compressed(value), _) => {
                let Compressed { frame, dictionary } = value.to_owned();
                EntryValue::Compressed(frame.into(), dictionary)
            }
            (Value::Collection(_), Some(large)) => EntryValue::Collection(Edited::Large(large.clone())),
            (Value::Collection(_), None) => {
                EntryValue::Collection(Edited::Packed(self.embedded(&self.header()).to_vec()))
            }
        }
    }

    /// The value, if it is in the block.
    #[inline]
    fn embedded(&self, header: &ParsedHeader) -> &[u8] {
        let length = if header.flags & SHARED_VALUE == 0 { header.value_length } else { 0 };
        self.slice(header.key + header.key_length, length)
    }

    pub(super) fn version(&self) -> Version {
        self.version_at(&self.header())
    }

    #[inline]
    fn version_at(&self, header: &ParsedHeader) -> Version {
        let epoch = self.number(header.epoch, header.sequence - header.epoch);
        let sequence = self.number(header.sequence, header.deadline - header.sequence);
        Version { epoch: PartitionEpoch(epoch), sequence }
    }

    /// The deadline or [`NEVER`].
    pub(super) fn expires(&self) -> u64 {
        self.expires_at(&self.header())
    }

    #[inline]
    fn expires_at(&self, header: &ParsedHeader) -> u64 {
        match header.key - header.deadline {
            0 => NEVER,
            bytes => self.number(header.deadline, bytes),
        }
    }

    /// `hash` is the hash of its key.
    pub(super) fn stats(&self, hash: u64) -> EntryStats {
        self.stats_at(&self.header(), hash)
    }

    fn stats_at(&self, header: &ParsedHeader, hash: u64) -> EntryStats {
        let expires = self.expires_at(header);
        EntryStats::new(hash, self.version_at(header), expires, header.flags, header.bytes(expires != NEVER))
    }

    pub(super) fn deadline(&self) -> Option<Millis> {
        deadline(self.expires())
    }

    /// A reference to the entry, unless it has expired.
    #[inline]
    pub(super) fn view(&self, now: Millis) -> Option<Entry<'_>> {
        let header = self.header();
        let is_live = is_live(now, self.expires_at(&header))
            && !(is_collection(header.flags) && self.all_fields_have_expired(now));
        is_live.then_some(Entry { entry: self, header })
    }

    /// A hash expires with its last field (rule C11, field expiry).
    #[inline(never)]
    fn all_fields_have_expired(&self, now: Millis) -> bool {
        self.fields().is_some_and(|fields| fields.at(now).is_empty())
    }

    /// The value, if it is a hash.
    pub(super) fn fields(&self) -> Option<CollectionView<'_>> {
        match self.value() {
            Value::Collection(fields) if fields.kind() == Kind::Hash => Some(fields),
            _ => None,
        }
    }

    /// Accounted bytes: what the allocator uses for the block and a shared value, [`SLOT_BYTES`], and
    /// [`DEADLINE_BYTES`] if it has a deadline.
    pub(super) fn bytes(&self) -> u64 {
        let header = self.header();
        header.bytes(self.expires_at(&header) != NEVER)
    }

    #[inline]
    pub(super) fn prefetch_head(&self) {
        prefetch(self.block());
    }

    /// Prefetches the start of the block, which covers most entries completely.
    #[inline]
    pub(super) fn prefetch(&self) {
        let block = self.block();
        (0..PREFETCHED_LINES).for_each(|line| prefetch(block.wrapping_add(line * CACHE_LINE)));
    }

    #[inline]
    fn block(&self) -> *mut u8 {
        self.0.map_addr(|address| address & ADDRESS)
    }

    #[inline]
    fn slice(&self, start: usize, length: usize) -> &[u8] {
        // SAFETY: callers pass ranges from the block's header (1, 3); the block lives as long as `self` and is written
        // through `&mut self` only.
        unsafe { std::slice::from_raw_parts(self.block().add(start), length) }
    }

    /// The first bytes of the block, which is never shorter: the header, or the flags and a part of the handle.
    #[inline]
    fn first_bytes(&self) -> &[u8] {
        self.slice(0, HEADER_READ)
    }

    #[inline]
    fn number(&self, start: usize, length: usize) -> u64 {
        // The usual sizes are cases of their own, so that each takes a single load.
        match *self.slice(start, length) {
            [] => 0,
            [a, b] => u16::from_le_bytes([a, b]).into(),
            [a, b, c, d] => u32::from_le_bytes([a, b, c, d]).into(),
            ref bytes => bytes.iter().rev().fold(0, |number, byte| number << 8 | u64::from(*byte)),
        }
    }

    #[inline]
    fn header(&self) -> ParsedHeader {
        let flags = self.first_bytes()[0];
        let start = header_start(flags);
        let head = if start == 0 { self.first_bytes() } else { self.slice(start, HEADER_READ) };
        if let [_, map, key, value, ..] = *head
            && (map | key | value) < 0x80
        {
            // The usual case: each number has one byte.
            return ParsedHeader::new(flags, map.into(), key.into(), value.into(), start + 4);
        }
        let mut at = 1;
        let map = varint(head, &mut at);
        let key_length = varint(head, &mut at) as usize;
        let value_length = varint(head, &mut at) as usize;
        ParsedHeader::new(flags, map, key_length, value_length, start + at)
    }
}

impl Drop for EntryBox {
    fn drop(&mut self) {
        let header = self.header();
        if header.is_compressed() {
            let value = CompressedView(self);
            value.count(-1);
            // SAFETY: the block owns this reference (5), and nothing reads the pointer afterwards.
            drop(unsafe { Arc::from_raw(value.pointer()) });
        }
        // SAFETY: this entry owns the block (1) and the handle in it (4); the layout is the one that the block was
        // allocated with, because it follows from the header (3).
        unsafe {
            if header.flags & SHARED_VALUE != 0 {
                if is_collection(header.flags) {
                    ptr::drop_in_place(collection_handle(self.block()));
                } else {
                    ptr::drop_in_place(handle(self.block()));
                }
            }
            dealloc(self.block(), header.layout());
        }
    }
}

/// A header that was read from a block.
#[derive(Clone, Copy)]
struct ParsedHeader {
    flags: u8,
    /// The map's number, shifted to make room for [`COMPRESSED`].
    map: u32,
    key_length: usize,
    value_length: usize,
    /// Offsets in the block. Each field ends where the next one starts.
    epoch: usize,
    sequence: usize,
    deadline: usize,
    key: usize,
}

impl ParsedHeader {
    #[inline]
    fn new(flags: u8, map: u32, key_length: usize, value_length: usize, epoch: usize) -> Self {
        let [sequence, deadline, key] =
            FIELD_ENDS[usize::from(flags >> FIELD_ENDS_SHIFT)].map(|end| epoch + usize::from(end));
        Self { flags, map, key_length, value_length, epoch, sequence, deadline, key }
    }

    #[inline]
    fn is_compressed(&self) -> bool {
        self.map & COMPRESSED != 0
    }

    fn layout(&self) -> Layout {
        block_layout(self.flags, self.key + self.key_length, self.value_length)
    }

    fn bytes(&self, has_deadline: bool) -> u64 {
        accounted_bytes(self.flags, self.key + self.key_length, self.value_length, has_deadline)
    }
}

/// A header that is built for a new block, and what follows from it: the block's layout and size.
struct NewHeader {
    bytes: [u8; HEADER_READ + 3 * 8],
    length: usize,
    key_length: usize,
    value_length: usize,
    is_compressed: bool,
}

impl NewHeader {
    fn new(contents: &NewEntry<'_>) -> Self {
        let is_compressed = matches!(contents.value, EntryValue::Compressed(..));
        let key_length = contents.key.len() + contents.tags.len() + usize::from(is_compressed) * POINTER_BYTES;
        let value_length = contents.value.length();
        let mut header = Self { bytes: [0; HEADER_READ + 3 * 8], length: 1, key_length, value_length, is_compressed };
        for number in [(contents.map.0 as usize) << 1 | usize::from(is_compressed), key_length, value_length] {
            header.push_varint(u32::try_from(number).unwrap_or_else(|_| panic!("a key or value of {number} bytes")));
        }
        let Version { epoch, sequence } = contents.version;
        header.push(EPOCH, epoch.0, significant_bytes(epoch.0));
        header.push(SEQUENCE, sequence, significant_bytes(sequence));
        let is_shared = match &contents.value {
            EntryValue::String(_) | EntryValue::Compressed(..) => value_length >= MIN_SHARED_VALUE,
            EntryValue::Collection(collection) => matches!(collection, Edited::Large(_)),
        };
        if matches!(contents.value, EntryValue::Collection(_)) {
            header.push(DEADLINE, contents.expires, size_of::<u64>());
            header.bytes[0] |= COLLECTION;
        } else if contents.expires != NEVER {
            // At least one byte, since none means that it never expires.
            header.push(DEADLINE, contents.expires, significant_bytes(contents.expires).max(1));
        }
        header.bytes[0] |= if is_shared { SHARED_VALUE } else { 0 };
        header.bytes[0] |= if contents.tags.is_empty() { 0 } else { TAGGED };
        header
    }

    fn flags(&self) -> u8 {
        self.bytes[0]
    }

    fn layout(&self) -> Layout {
        block_layout(self.flags(), self.key_end(), self.value_length)
    }

    /// The [`EntryBox::stats`] of the entry with these contents.
    fn stats(&self, hash: u64, contents: &NewEntry<'_>) -> EntryStats {
        EntryStats::new(
            hash,
            contents.version,
            contents.expires,
            self.flags(),
            accounted_bytes(self.flags(), self.key_end(), self.value_length, contents.expires != NEVER),
        )
    }

    fn key_end(&self) -> usize {
        header_start(self.flags()) + self.length + self.key_length
    }

    fn push_varint(&mut self, mut number: u32) {
        while number >= 0x80 {
            self.push_byte(number as u8 | 0x80);
            number >>= 7;
        }
        self.push_byte(number as u8);
    }

    /// Appends a number that needs `bytes` in the smallest sufficient size, and notes the size in the flags.
    fn push(&mut self, SizeBits { shift, choices }: SizeBits, number: u64, bytes: usize) {
        let choice = choices[..3].iter().filter(|choice| **choice < bytes).count();
        self.bytes[0] |= (choice as u8) << shift;
        // Copying a constant eight bytes takes no loop. The next number overwrites the surplus, and after the last one
        // only `length` bytes are used.
        self.bytes[self.length..][..8].copy_from_slice(&number.to_le_bytes());
        self.length += choices[choice];
    }

    fn push_byte(&mut self, byte: u8) {
        self.bytes[self.length] = byte;
        self.length += 1;
    }

    /// Fills a block, except for the handle.
    ///
    /// # Safety
    /// The block has this header's layout, is writable and holds none of the contents.
    unsafe fn write(&self, contents: &NewEntry<'_>, block: *mut u8) {
        let start = header_start(self.flags());
        let embedded = contents.value.embedded();
        let mut at = start;
        // SAFETY: the caller's promise; the pieces' lengths are those from which the layout follows.
        unsafe {
            if start > 0 {
                ptr::write_bytes(block, 0, HANDLE_OFFSET);
                block.write(self.flags());
            }
            for piece in [&self.bytes[..self.length], contents.key, contents.tags] {
                ptr::copy_nonoverlapping(piece.as_ptr(), block.add(at), piece.len());
                at += piece.len();
            }
            if let EntryValue::Compressed(_, dictionary) = &contents.value {
                block.add(at).cast::<*const Dictionary>().write_unaligned(Arc::into_raw(dictionary.clone()));
                at += POINTER_BYTES;
            }
            ptr::copy_nonoverlapping(embedded.as_ptr(), block.add(at), embedded.len());
            at += embedded.len();
            ptr::write_bytes(block.add(at), 0, self.layout().size() - at);
        }
    }
}

/// Allocates a block with a layout from [`block_layout`].
#[inline]
fn allocate(layout: Layout) -> *mut u8 {
    // SAFETY: the size of a block is not zero.
    let block = unsafe { alloc(layout) };
    if block.is_null() {
        handle_alloc_error(layout);
    }
    assert_eq!(block.addr() & !ADDRESS, 0, "an address of more than 48 bits");
    block
}

/// The handle to a shared value, in a block that has one. [`HANDLE_OFFSET`] is a multiple of its alignment.
fn handle(block: *mut u8) -> *mut Bytes {
    const { assert!(HANDLE_OFFSET.is_multiple_of(align_of::<Bytes>())) };
    #[allow(clippy::cast_ptr_alignment)] // the block is aligned to 16 bytes
    block.wrapping_add(HANDLE_OFFSET).cast()
}

/// As [`handle`], for a large collection.
fn collection_handle(block: *mut u8) -> *mut Arc<Collection> {
    const { assert!(HANDLE_OFFSET.is_multiple_of(align_of::<Arc<Collection>>())) };
    const { assert!(size_of::<Arc<Collection>>() <= size_of::<Bytes>()) };
    #[allow(clippy::cast_ptr_alignment)] // the block is aligned to 16 bytes
    block.wrapping_add(HANDLE_OFFSET).cast()
}

#[inline]
fn is_collection(flags: u8) -> bool {
    flags & COLLECTION == COLLECTION
}

#[inline]
fn is_long_string(flags: u8) -> bool {
    flags & SHARED_VALUE != 0 && !is_collection(flags)
}

#[inline]
fn is_large_collection(flags: u8) -> bool {
    flags & SHARED_VALUE != 0 && is_collection(flags)
}

/// The offset of the header.
#[inline]
fn header_start(flags: u8) -> usize {
    if flags & SHARED_VALUE == 0 { 0 } else { HANDLE_END }
}

/// Accounted bytes of an entry whose key ends at `key_end` in its block.
fn accounted_bytes(flags: u8, key_end: usize, value_length: usize, has_deadline: bool) -> u64 {
    let deadline = if has_deadline { DEADLINE_BYTES } else { 0 };
    let shared = match (flags & SHARED_VALUE != 0, is_collection(flags)) {
        (false, _) => 0,
        (true, false) => allocated_size(value_length) + SHARED_COUNT_BYTES,
        (true, true) => value_length as u64,
    };
    allocated_size(block_size(flags, key_end, value_length)) + SLOT_BYTES + deadline + shared
}

/// Returns the size of a block whose key ends at `key_end`. At least `HEADER_READ` bytes follow the header's start.
fn block_size(flags: u8, key_end: usize, value_length: usize) -> usize {
    let end = if flags & SHARED_VALUE == 0 { key_end + value_length } else { key_end };
    end.max(header_start(flags) + HEADER_READ).next_multiple_of(ALIGN)
}

fn block_layout(flags: u8, key_end: usize, value_length: usize) -> Layout {
    let size = block_size(flags, key_end, value_length);
    Layout::from_size_align(size, ALIGN).unwrap_or_else(|_| panic!("a block of {size} bytes"))
}

#[inline]
pub(super) fn deadline(expires: u64) -> Option<Millis> {
    Some(expires).filter(|at| *at != NEVER).map(Millis)
}

/// As in Redis, an entry still exists in the millisecond of its deadline.
#[inline]
fn is_live(now: Millis, expires: u64) -> bool {
    expires >= now.0
}

const fn field_length(flags: u8, SizeBits { shift, choices }: SizeBits) -> usize {
    choices[(flags >> shift & 3) as usize]
}

/// How many bytes a number needs.
fn significant_bytes(number: u64) -> usize {
    number.bit_width().div_ceil(u8::BITS) as usize
}

/// Reads a varint: seven bits in each byte, the lowest first. Moves `at` behind it.
#[inline]
fn varint(bytes: &[u8], at: &mut usize) -> u32 {
    let mut number = 0;
    let mut shift = 0;
    while let Some(byte) = bytes.get(*at) {
        *at += 1;
        number |= u32::from(byte & 0x7f) << shift;
        shift += 7;
        if *byte < 0x80 {
            break;
        }
    }
    number
}

#[cfg(test)]
mod tests;
