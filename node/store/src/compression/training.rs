//! Chooses a rule's dictionary for a round's samples.

use std::{fmt, sync::Arc};

use super::{
    compressor::{Compressor, Samples},
    dictionary::{Dictionary, MAX_CONTENT_BYTES},
    encoder::Encoder,
    table::Dictionaries,
};

/// One in this many samples is left out of the training, to judge the dictionaries by.
pub const JUDGED_ONE_IN: usize = 4;
/// A dictionary replaces another one only if it stores 1/20 less, because each takes memory on every node.
const CLEARLY_BETTER: usize = 20;

/// About 100 ms of work, which the server runs on a thread that serves no client.
pub struct Training {
    pub(super) compressor: Arc<Compressor>,
    pub(super) samples: Samples,
    pub(super) generation: u64,
    /// The rule's dictionaries that entries on this node use, the most used first.
    pub(super) known: Vec<Arc<Dictionary>>,
    /// Whether there is memory for another dictionary.
    pub(super) has_room: bool,
    pub(super) dictionaries: Arc<Dictionaries>,
}

impl Training {
    /// Gives the rule the best of the known dictionaries and a new one. A new node therefore goes on with the
    /// dictionary of the entries that it has received, and nodes tend to agree on few.
    pub fn run(self) {
        let mut training = Samples::default();
        let mut judged = Vec::new();
        for (number, sample) in self.samples.iter().enumerate() {
            if number % JUDGED_ONE_IN == 1 { judged.push(sample) } else { training.push(sample) }
        }
        let judge = |dictionary: Arc<Dictionary>| {
            let encoder = Encoder::new(dictionary);
            (judged.iter().map(|sample| encoder.stored_length(sample)).sum::<usize>(), encoder)
        };
        let empty = &self.compressor.untrained.dictionary;
        let new = self.has_room.then(|| Dictionary::new(empty.rule(), &content_for(training))).flatten();
        let candidates = self.known.iter().cloned().chain(new.map(Arc::new)).map(judge);
        let (_, mut best) =
            candidates.fold(
                judge(empty.clone()),
                |best, next| {
                    if next.0 < best.0 - best.0 / CLEARLY_BETTER { next } else { best }
                },
            );
        best.dictionary = self.dictionaries.add(best.dictionary);
        self.compressor.install(best, self.generation);
    }
}

/// Trains a dictionary with Zstandard's algorithm "fast cover". Samples that fit into one need no selection.
fn content_for(samples: Samples) -> Vec<u8> {
    if samples.bytes.len() <= MAX_CONTENT_BYTES {
        return samples.bytes;
    }
    zstd::dict::from_continuous(&samples.bytes, &samples.lengths, MAX_CONTENT_BYTES).unwrap_or_default()
}

impl fmt::Debug for Training {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Training({:?})", self.compressor)
    }
}
