//! Dictionaries, and the values that were compressed with them.
//!
//! A compressed value is a *frame* of Zstandard (RFC 8878) without the magic number, the dictionary's number and a
//! checksum, which would add a twentieth to a short value.

use std::{
    cell::{Cell, RefCell},
    fmt,
    hash::Hasher,
    sync::{
        Arc,
        atomic::{AtomicI64, Ordering},
    },
};

use bytes::Bytes;
use siphasher::sip::SipHasher13;
use zstd::zstd_safe::{DCtx, DDict, DParameter, FrameFormat};

/// Longest value that is compressed. A command expands a value in one step (rule M3, short work).
pub const MAX_PLAIN_BYTES: usize = 256 << 10;
/// Twice as much would save 2 % more of JSON rows, and half as much 4 % less.
pub const MAX_CONTENT_BYTES: usize = 64 << 10;
/// Estimated nanoseconds to expand a byte.
const WORK_OF_EXPANDED_BYTE: usize = 2;

thread_local! {
    static CONTEXT: RefCell<DCtx<'static>> = RefCell::new({
        let mut context = DCtx::create();
        // A context that refused the format would expand nothing, which every test notices.
        let _ = context.set_parameter(DParameter::Format(FrameFormat::Magicless));
        context
    });
    static WORK: Cell<usize> = const { Cell::new(0) };
}

/// Returns the estimated nanoseconds that this thread has spent on expanding values. Only differences mean something.
#[inline]
pub(crate) fn expansion_work() -> usize {
    WORK.get()
}

/// A hash of a dictionary's rule and content. Never 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct DictionaryId(pub u64);

/// A hash of a rule's map, database and prefix.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RuleId(pub u64);

impl RuleId {
    pub(crate) fn new(map: &[u8], database: Option<u8>, prefix: &str) -> Self {
        Self(hash(&[map, database.as_slice(), prefix.as_bytes()]))
    }
}

fn hash(parts: &[&[u8]]) -> u64 {
    let mut hasher = SipHasher13::new();
    for part in parts {
        hasher.write(&(part.len() as u64).to_le_bytes());
        hasher.write(part);
    }
    hasher.finish().max(1)
}

/// A Zstandard dictionary for the values of one rule. Its content has fragments of these values, and is user data.
pub struct Dictionary {
    id: DictionaryId,
    rule: RuleId,
    /// Empty for the values that are compressed before any training.
    content: Bytes,
    decoder: Option<DDict<'static>>,
    /// The entries on this node that use the dictionary, and the accounted bytes that they would take more without it.
    entries: AtomicI64,
    saved_bytes: AtomicI64,
}

impl Dictionary {
    /// Copies `content`. Returns `None` if it is too long or damaged.
    pub fn new(rule: RuleId, content: &[u8]) -> Option<Self> {
        if content.is_empty() {
            return Some(Self::empty(rule));
        }
        let decoder = Some(content).filter(|it| it.len() <= MAX_CONTENT_BYTES).and_then(DDict::try_create)?;
        Some(Self::with_decoder(rule, content, Some(decoder)))
    }

    pub(super) fn empty(rule: RuleId) -> Self {
        Self::with_decoder(rule, &[], None)
    }

    fn with_decoder(rule: RuleId, content: &[u8], decoder: Option<DDict<'static>>) -> Self {
        Self {
            id: DictionaryId(hash(&[&rule.0.to_le_bytes(), mutant!("dictionaries_share_an_id", content, &[])])),
            rule,
            content: Bytes::copy_from_slice(content),
            decoder,
            entries: AtomicI64::new(0),
            saved_bytes: AtomicI64::new(0),
        }
    }

    #[inline]
    pub fn id(&self) -> DictionaryId {
        self.id
    }

    pub fn rule(&self) -> RuleId {
        self.rule
    }

    pub fn content(&self) -> &Bytes {
        &self.content
    }

    /// Returns the memory that the dictionary takes, in bytes.
    pub(super) fn bytes(&self) -> u64 {
        self.decoder.as_ref().map_or(0, |decoder| decoder.sizeof() + self.content.len()) as u64
    }

    /// Returns the plain value, or `None` if the frame is damaged.
    pub fn expand(&self, frame: &[u8]) -> Option<Vec<u8>> {
        let length = plain_length(frame);
        WORK.set(WORK.get().wrapping_add(length * WORK_OF_EXPANDED_BYTE));
        let mut plain = Vec::with_capacity(length);
        let expanded = CONTEXT.with_borrow_mut(|context| match &self.decoder {
            Some(decoder) => context.decompress_using_ddict(&mut plain, frame, decoder),
            None => context.decompress(&mut plain, frame),
        });
        (length > 0 && expanded == Ok(length)).then_some(plain)
    }

    /// Counts an entry that is created, with a `sign` of 1, or freed, with -1.
    pub(crate) fn count_entry(&self, sign: i64, saved_bytes: u64) {
        self.entries.fetch_add(sign, Ordering::Relaxed);
        self.saved_bytes.fetch_add(sign * saved_bytes as i64, Ordering::Relaxed);
    }

    pub(super) fn entries(&self) -> u64 {
        self.entries.load(Ordering::Relaxed).max(0) as u64
    }

    pub(super) fn saved_bytes(&self) -> u64 {
        self.saved_bytes.load(Ordering::Relaxed).max(0) as u64
    }
}

impl PartialEq for Dictionary {
    fn eq(&self, other: &Self) -> bool {
        self.id == other.id
    }
}

impl Eq for Dictionary {}

/// Leaves out the content, which must not reach a log.
impl fmt::Debug for Dictionary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Dictionary({:016x})", self.id.0)
    }
}

/// Returns the length of a frame's value without expanding it, or 0 if the header is not one that a node writes: that
/// of a single segment (RFC 8878, 3.1.1.1).
#[inline]
pub(crate) fn plain_length(frame: &[u8]) -> usize {
    let length = match *frame {
        [0x20, length, ..] => length.into(),
        [0x60, low, high, ..] => usize::from(u16::from_le_bytes([low, high])) + 256,
        [0xa0, a, b, c, d, ..] => u32::from_le_bytes([a, b, c, d]) as usize,
        _ => 0,
    };
    if length <= MAX_PLAIN_BYTES { length } else { 0 }
}

/// A compressed string outside of its entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Compressed {
    pub frame: Bytes,
    pub dictionary: Arc<Dictionary>,
}

impl Compressed {
    pub fn plain_length(&self) -> usize {
        plain_length(&self.frame)
    }

    /// Returns the plain value, or `None` if the frame is damaged.
    pub fn expand(&self) -> Option<Bytes> {
        self.dictionary.expand(&self.frame).map(Bytes::from)
    }
}
