//! Collects the partitions' messages for one peer. All appends go into one message, and all confirmations into another.

use std::sync::Arc;

use mizuya_store::{clock::Millis, compression::Dictionary};

use super::log::{Log, Span};
use crate::protocol::{
    message::{Chunk, Message},
    replication::{Append, AppendsWriter, Confirm, ConfirmsWriter},
};

/// The weight of an append without records, or of a confirmation. It exceeds their size, because each takes work to
/// apply.
const HEADER_WEIGHT: usize = 48;
/// Enough for a dozen small changes.
const BYTES_PER_PARTITION: usize = 2 << 10;

#[derive(Debug, Default)]
pub struct Outgoing {
    appends: AppendsWriter,
    confirms: ConfirmsWriter,
    /// Chunks, digests and usage.
    others: Vec<Message>,
    weight: usize,
    /// The dictionaries that the messages name.
    dictionaries: Vec<Arc<Dictionary>>,
}

impl Outgoing {
    /// Sizes the message of appends for this many partitions, so that it is rarely reallocated.
    pub fn for_partitions(partitions: usize, max_bytes: usize) -> Self {
        Self { appends: AppendsWriter::expecting(max_bytes.min(partitions * BYTES_PER_PARTITION)), ..Self::default() }
    }

    /// The bytes that count for the limit of a frame.
    pub fn weight(&self) -> usize {
        self.weight
    }

    /// Returns the dictionaries that the peer must have before it gets the messages (rule D2, dictionaries).
    pub fn dictionaries(&self) -> &[Arc<Dictionary>] {
        &self.dictionaries
    }

    fn needs(&mut self, dictionary: &Arc<Dictionary>) {
        if !self.dictionaries.contains(dictionary) {
            self.dictionaries.push(dictionary.clone());
        }
    }

    /// Yields the messages. Appends come first, because a chunk requires the replica to be at their last version.
    pub fn into_messages(self, now: Millis) -> impl Iterator<Item = Message> {
        let appends = self.appends.finish(now).map(Message::Appends);
        appends.into_iter().chain(self.confirms.finish().map(Message::Confirms)).chain(self.others)
    }

    #[inline]
    pub(super) fn append(&mut self, append: &Append, log: &Log, span: Span) {
        log.write(append, span, &mut self.appends);
        self.weight += HEADER_WEIGHT + span.bytes;
        if span.records > 0 && !mutant!("append_lacks_its_dictionaries") {
            log.dictionaries_after(span.previous.sequence).for_each(|dictionary| self.needs(dictionary));
        }
    }

    pub(super) fn chunk(&mut self, mut chunk: Chunk) {
        for dictionary in chunk.detach_dictionaries().iter().filter(|_| !mutant!("chunk_lacks_its_dictionaries")) {
            self.needs(dictionary);
        }
        self.push(Message::Chunk(chunk));
    }

    #[inline]
    pub(super) fn confirm(&mut self, confirm: &Confirm) {
        self.confirms.push(confirm);
        self.weight += HEADER_WEIGHT;
    }

    pub(super) fn push(&mut self, message: Message) {
        self.weight += message.weight();
        self.others.push(message);
    }
}
