//! Compresses the values that a node writes under one rule, and collects samples of them.

use std::{
    fmt,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use parking_lot::{Mutex, RwLock};

use super::{
    dictionary::{Compressed, Dictionary},
    encoder::{Encoder, is_worth_trying},
};
use crate::clock::Millis;

/// Estimated nanoseconds to compress a byte.
const WORK_OF_COMPRESSED_BYTE: usize = 6;
/// A dictionary helps mostly with the start of a long value, and a round needs many different samples.
const MAX_SAMPLE_BYTES: usize = 8 << 10;

/// How many values a node looks at before it chooses a dictionary, and how often.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Sampling {
    /// Bytes of the samples of one round.
    pub bytes: usize,
    /// The time over which each round but the first spreads its samples, so that no burst of writes decides alone.
    pub interval: Duration,
}

impl Default for Sampling {
    fn default() -> Self {
        Self { bytes: 1 << 20, interval: Duration::from_mins(1) }
    }
}

/// Values in one buffer.
#[derive(Default)]
pub(super) struct Samples {
    pub(super) bytes: Vec<u8>,
    pub(super) lengths: Vec<usize>,
}

impl Samples {
    pub(super) fn push(&mut self, value: &[u8]) {
        self.bytes.extend_from_slice(value);
        self.lengths.push(value.len());
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &[u8]> {
        let mut rest = &self.bytes[..];
        self.lengths.iter().filter_map(move |length| rest.split_off(..*length))
    }
}

/// The collection of samples for the next training.
#[derive(Default)]
struct Round {
    samples: Samples,
    /// The bytes that the samples may have by now.
    due_bytes: usize,
    /// `None` in the first round.
    began: Option<Millis>,
    /// Counts the calls of [`Compressor::forget`].
    generation: u64,
}

/// One rule's state on this node.
pub struct Compressor {
    pub(super) prefix: String,
    pub(super) untrained: Encoder,
    trained: RwLock<Option<Encoder>>,
    /// Locked before `trained`.
    round: Mutex<Round>,
    /// Spares most writes the lock of `round`.
    wants_samples: AtomicBool,
    /// Plain bytes of all values that this node has written under the rule.
    pub(super) written_bytes: AtomicU64,
}

impl Compressor {
    pub(super) fn new(prefix: &str, empty: Arc<Dictionary>) -> Self {
        Self {
            prefix: prefix.to_owned(),
            untrained: Encoder::new(empty),
            trained: RwLock::default(),
            round: Mutex::default(),
            wants_samples: AtomicBool::new(false),
            written_bytes: AtomicU64::new(0),
        }
    }

    /// Returns `None` if the value is better stored plain. Adds the estimated nanoseconds of an attempt to `work`.
    pub(crate) fn compress(&self, value: &[u8], work: &mut usize) -> Option<Compressed> {
        self.written_bytes.fetch_add(value.len() as u64, Ordering::Relaxed);
        if !is_worth_trying(value) {
            return None;
        }
        if self.wants_samples.load(Ordering::Relaxed) {
            let mut round = self.round.lock();
            round.samples.push(&value[..value.len().min(MAX_SAMPLE_BYTES)]);
            self.wants_samples.store(round.samples.bytes.len() < round.due_bytes, Ordering::Relaxed);
        }
        *work += value.len() * WORK_OF_COMPRESSED_BYTE;
        self.trained.read().as_ref().unwrap_or(&self.untrained).compress(value)
    }

    /// Asks for the samples that are due. Once they are complete and `may_end`, returns them with the generation to
    /// pass to [`Self::install`], and begins the next round.
    pub(super) fn advance_round(&self, sampling: Sampling, may_end: bool, now: Millis) -> Option<(Samples, u64)> {
        let mut round = self.round.lock();
        let interval = sampling.interval.as_millis() as u64;
        let passed = round.began.map_or(interval, |began| now.since(began).min(interval));
        round.due_bytes = (sampling.bytes as u64 * passed / interval) as usize;
        self.wants_samples.store(round.samples.bytes.len() < round.due_bytes, Ordering::Relaxed);
        (may_end && passed == interval && round.samples.bytes.len() >= sampling.bytes).then(|| {
            round.began = Some(now);
            (std::mem::take(&mut round.samples), round.generation)
        })
    }

    /// Compresses with this encoder from now on, unless its samples were forgotten meanwhile.
    pub(super) fn install(&self, encoder: Encoder, generation: u64) {
        let round = self.round.lock();
        if round.generation == generation || mutant!("training_outlives_a_flush") {
            *self.trained.write() = Some(encoder);
        }
    }

    /// Drops everything that has fragments of values, and begins the first round again.
    pub(super) fn forget(&self) {
        let mut round = self.round.lock();
        *round = Round { generation: round.generation + 1, due_bytes: round.due_bytes, ..Round::default() };
        *self.trained.write() = None;
    }

    pub(super) fn trained_dictionary(&self) -> Option<Arc<Dictionary>> {
        self.trained.read().as_ref().map(|encoder| encoder.dictionary.clone())
    }

    /// Returns the memory of the samples and the encoder's tables, in bytes.
    pub(super) fn bytes(&self) -> u64 {
        let samples = self.round.lock().samples.bytes.len() as u64;
        samples + self.trained.read().as_ref().map_or(0, Encoder::bytes)
    }
}

/// A node has one compressor for each rule.
impl PartialEq for Compressor {
    fn eq(&self, other: &Self) -> bool {
        self.untrained.dictionary == other.untrained.dictionary
    }
}

impl Eq for Compressor {}

impl fmt::Debug for Compressor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Compressor({:?})", self.prefix)
    }
}
