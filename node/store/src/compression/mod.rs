//! Compression of the strings under a rule with `compress` (rules D1 to D3, compression).
//!
//! The primary compresses a value once, and every copy stores the result. Whatever holds a compressed value also holds
//! an `Arc` of its [`Dictionary`], so no node has a value that it can't expand, and a dictionary goes with its last
//! value.
//!
//! Each node chooses its dictionaries by itself. A rule's [`Compressor`] collects samples of the values that the node
//! writes. When a round of samples is complete, [`Compression::tick`] returns a [`Training`] for the server to run.

mod compressor;
mod dictionary;
mod encoder;
mod table;
#[cfg(test)]
mod tests;
mod training;

use std::sync::{Arc, atomic::Ordering};

use mizuya_settings::memory::DICTIONARIES;
use mizuya_wire::admin::RuleCompression;
use parking_lot::Mutex;

pub(crate) use self::dictionary::{expansion_work, plain_length};
pub use self::{
    compressor::{Compressor, Sampling},
    dictionary::{Compressed, Dictionary, DictionaryId, MAX_CONTENT_BYTES, MAX_PLAIN_BYTES, RuleId},
    encoder::{LEVEL, MIN_PLAIN_BYTES, MIN_SAVED_PART},
    table::Dictionaries,
    training::{JUDGED_ONE_IN, Training},
};
use crate::clock::Millis;

/// Estimated nanoseconds of compression after which a command, or a transaction or script, stores its further values
/// plain (rule M3, short work).
pub const MAX_COMPRESSION_WORK: usize = 10_000_000;
/// How many of a rule's known dictionaries a training judges.
const CANDIDATES: usize = 4;
/// The memory of a trained dictionary with its decoder, rounded up.
const DICTIONARY_BYTES: u64 = 160 << 10;
/// Samples take at most this fraction of the budget for each rule.
const SAMPLES_PART: u64 = 64;

/// A node's dictionaries and compressors.
pub struct Compression {
    dictionaries: Arc<Dictionaries>,
    sampling: Sampling,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    compressors: Vec<Arc<Compressor>>,
    /// The dictionaries have reached their limit, so none is trained.
    is_full: bool,
    bytes: u64,
}

/// The result of [`Compression::tick`].
#[derive(Debug, Default)]
pub struct Tick {
    pub training: Option<Training>,
    /// By how many bytes the memory of dictionaries, encoders and samples has grown since the last tick.
    pub growth: i64,
}

impl Compression {
    pub fn new(sampling: Sampling) -> Self {
        Self { dictionaries: Arc::default(), sampling, state: Mutex::default() }
    }

    #[inline]
    pub fn dictionaries(&self) -> &Dictionaries {
        &self.dictionaries
    }

    /// Returns a compressor for each of these rules, given with its prefix. A rule that had one keeps it, and the
    /// compressors of all other rules are dropped.
    pub(crate) fn set_rules<'a>(&self, rules: impl Iterator<Item = (RuleId, &'a str)>) -> Vec<Arc<Compressor>> {
        let mut state = self.state.lock();
        let compressor = |(rule, prefix)| {
            let former = state.compressors.iter().find(|former| former.untrained.dictionary.rule() == rule);
            let empty = || self.dictionaries.add(Arc::new(Dictionary::empty(rule)));
            former.cloned().unwrap_or_else(|| Arc::new(Compressor::new(prefix, empty())))
        };
        state.compressors = rules.map(compressor).collect();
        state.compressors.clone()
    }

    /// Makes sure that no further value uses a dictionary or a sample from before now, as after a `FLUSHALL`.
    pub fn forget(&self) {
        self.dictionaries.retire_all();
        self.state.lock().compressors.iter().for_each(|compressor| compressor.forget());
    }

    /// Drops what is no longer needed, and advances the rounds. `max_bytes` is the budget of the entries, and
    /// `bytes_of` returns the accounted bytes of this node's entries under the rules with a prefix.
    pub fn tick(&self, max_bytes: u64, bytes_of: impl Fn(&str) -> u64, now: Millis) -> Tick {
        let mut state = self.state.lock();
        let mut bytes = self.dictionaries.sweep(now);
        state.is_full = bytes + DICTIONARY_BYTES > DICTIONARIES.of(max_bytes) as u64;
        let sampling =
            Sampling { bytes: self.sampling.bytes.min((max_bytes / SAMPLES_PART) as usize), ..self.sampling };
        let mut training = None;
        for compressor in &state.compressors {
            let rule = compressor.untrained.dictionary.rule();
            // The bytes are 0 for a moment after the rules have changed.
            if bytes_of(&compressor.prefix) == 0 && self.dictionaries.sum(rule, Dictionary::entries) == 0 {
                compressor.forget();
            }
            // Each training holds a reference to the table, and one runs at a time.
            let is_idle = Arc::strong_count(&self.dictionaries) == 1;
            if let Some((samples, generation)) = compressor.advance_round(sampling, is_idle, now) {
                let mut known = self.dictionaries.most_used(rule, CANDIDATES);
                known.extend(compressor.trained_dictionary().filter(|current| !known.contains(current)));
                let (compressor, dictionaries) = (compressor.clone(), self.dictionaries.clone());
                let has_room = !state.is_full;
                training = Some(Training { compressor, samples, generation, known, has_room, dictionaries });
            }
            bytes += compressor.bytes();
        }
        Tick { training, growth: bytes as i64 - std::mem::replace(&mut state.bytes, bytes) as i64 }
    }

    /// Returns the figures of this node for each prefix. `bytes_of` is as for [`Compression::tick`].
    pub fn report(&self, bytes_of: impl Fn(&str) -> u64) -> Vec<RuleCompression> {
        let state = self.state.lock();
        let report = |compressor: &Arc<Compressor>| RuleCompression {
            prefix: compressor.prefix.clone(),
            bytes: 0,
            saved_bytes: self.dictionaries.sum(compressor.untrained.dictionary.rule(), Dictionary::saved_bytes),
            written_bytes: compressor.written_bytes.load(Ordering::Relaxed),
            is_at_limit: state.is_full,
        };
        let rules = RuleCompression::merged(&state.compressors.iter().map(report).collect::<Vec<_>>());
        rules.into_iter().map(|rule| RuleCompression { bytes: bytes_of(&rule.prefix), ..rule }).collect()
    }

    /// Returns the memory of dictionaries, encoders and samples at the last tick, in bytes.
    pub fn bytes(&self) -> u64 {
        self.state.lock().bytes
    }
}
