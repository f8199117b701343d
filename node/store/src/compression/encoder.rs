//! Compresses one value.

use std::{cell::RefCell, sync::Arc};

use zstd::zstd_safe::{CCtx, CDict, CParameter, FrameFormat};

use super::dictionary::{Compressed, Dictionary, MAX_PLAIN_BYTES, plain_length};

/// Zstandard's default. Level 1 takes a quarter less time, and stores 7 % more of JSON rows.
pub const LEVEL: i32 = 3;
/// A shorter value saves too little of its entry.
pub const MIN_PLAIN_BYTES: usize = 64;
/// A value is stored compressed only if that saves this fraction of it, because every read has to expand it.
pub const MIN_SAVED_PART: usize = 8;

thread_local! {
    static CONTEXT: RefCell<CCtx<'static>> = RefCell::new({
        let mut context = CCtx::create();
        for parameter in [
            CParameter::Format(FrameFormat::Magicless),
            CParameter::DictIdFlag(false),
            CParameter::CompressionLevel(LEVEL),
        ] {
            // With another format, `Encoder::frame` recognizes no frame, and values stay plain.
            let _ = context.set_parameter(parameter);
        }
        context
    });
}

/// Whether a value has a length that is compressed, and doesn't look compressed or encrypted already. The test takes a
/// fiftieth of the time of an attempt.
#[inline]
pub(super) fn is_worth_trying(value: &[u8]) -> bool {
    /// Among 64 random bytes, 57 differ on average, and fewer than this in one of 1,000 cases. In text, about 30 do.
    const DISTINCT_IF_RANDOM: u8 = 50;
    if !(MIN_PLAIN_BYTES..=MAX_PLAIN_BYTES).contains(&value.len()) {
        return false;
    }
    let mut seen = [0_u8; 256];
    for start in (0..8).map(|part| part * (value.len() / 8)) {
        value[start..start + 8].iter().for_each(|byte| seen[usize::from(*byte)] = 1);
    }
    seen.iter().sum::<u8>() < DISTINCT_IF_RANDOM
}

/// A dictionary with the tables for compressing, which take three times its own memory.
pub(super) struct Encoder {
    pub(super) dictionary: Arc<Dictionary>,
    tables: Option<CDict<'static>>,
}

impl Encoder {
    pub(super) fn new(dictionary: Arc<Dictionary>) -> Self {
        let content = Some(dictionary.content()).filter(|content| !content.is_empty());
        // Without tables the frames refer to nothing in the dictionary, and are valid all the same.
        Self { tables: content.and_then(|content| CDict::try_create(content, LEVEL)), dictionary }
    }

    /// Returns the memory that the tables take, in bytes.
    pub(super) fn bytes(&self) -> u64 {
        self.tables.as_ref().map_or(0, CDict::sizeof) as u64
    }

    /// Returns `None` if the value is better stored plain.
    pub(super) fn compress(&self, value: &[u8]) -> Option<Compressed> {
        let mut frame = self.frame(value)?;
        // A long frame becomes the entry's own allocation, which is accounted by its length.
        frame.shrink_to_fit();
        Some(Compressed { frame: frame.into(), dictionary: self.dictionary.clone() })
    }

    /// Returns the bytes that an entry would store for the value.
    pub(super) fn stored_length(&self, value: &[u8]) -> usize {
        self.frame(value).map_or(value.len(), |frame| frame.len() + size_of::<Arc<Dictionary>>())
    }

    fn frame(&self, value: &[u8]) -> Option<Vec<u8>> {
        let mut frame = Vec::with_capacity(zstd::zstd_safe::compress_bound(value.len()));
        let length = CONTEXT.with_borrow_mut(|context| match &self.tables {
            Some(tables) => context.compress_with_cdict(&mut frame, value, tables),
            None => context.compress2(&mut frame, value),
        });
        let pays = length.ok()? + size_of::<Arc<Dictionary>>() <= value.len() - value.len() / MIN_SAVED_PART;
        (pays && plain_length(&frame) == value.len()).then_some(frame)
    }
}
