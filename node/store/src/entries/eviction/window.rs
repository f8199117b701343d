//! The window of new entries: an entry is not evicted until 5 % of its node's memory was written after it.
//!
//! Without a window, LFU evicts new entries first, because they have no uses yet: a lock or a login token would be
//! gone within moments. The idea is that of W-TinyLFU (Einziger, Friedman, Manes: "TinyLFU: a highly efficient cache
//! admission policy"), but no list is kept. Versions rise with each write, so the window is a range of versions, cut
//! into a few generations that leave it one after the other.

use std::collections::VecDeque;

use crate::version::Version;

/// A node's memory divided by this number is the window's size.
pub const WINDOW_SHARE: u64 = 20;
/// A generation is closed after `1 / WINDOW_GENERATIONS` of the window's size was written, so entries stay in the
/// window at most a quarter longer than intended.
pub const WINDOW_GENERATIONS: u64 = 4;

/// A partition's part of the window.
pub(crate) struct Window {
    /// The oldest first. Never empty: the last generation is open.
    generations: VecDeque<Generation>,
    /// Entries up to this version are old.
    start: Version,
    /// The highest version that was written.
    newest: Version,
    /// Bytes written since [`Window::take_written`].
    written: u64,
    /// The node's count of written bytes when the last generation was opened.
    opened_at: u64,
}

struct Generation {
    /// The generation's entries have higher versions than this.
    after: Version,
    /// Accounted bytes of the generation's unprotected entries that still exist.
    bytes: u64,
    /// The node's count of written bytes when the generation was closed; `u64::MAX` while it is open.
    closed_at: u64,
}

impl Generation {
    fn open(after: Version) -> Self {
        Self { after, bytes: 0, closed_at: u64::MAX }
    }
}

impl Default for Window {
    fn default() -> Self {
        Self::new(Version::default(), Version::default())
    }
}

impl Window {
    /// Entries up to `start` are old. Entries up to `newest` were written earlier, and are only being copied.
    pub(crate) fn new(start: Version, newest: Version) -> Self {
        Self { generations: VecDeque::from([Generation::open(start)]), start, newest, written: 0, opened_at: 0 }
    }

    pub(crate) fn start(&self) -> Version {
        self.start
    }

    #[inline]
    pub(crate) fn contains(&self, version: Version) -> bool {
        version > self.start
    }

    /// Bytes of the unprotected entries in the window.
    pub(crate) fn bytes(&self) -> u64 {
        self.generations.iter().map(|generation| generation.bytes).sum()
    }

    /// Adds the bytes of an unprotected entry, or subtracts them if `bytes` is negative.
    #[inline]
    pub(crate) fn account(&mut self, version: Version, bytes: i64) {
        if self.contains(version)
            && let Some(generation) = self.generations.iter_mut().rfind(|generation| version > generation.after)
        {
            generation.bytes = generation.bytes.wrapping_add_signed(bytes);
        }
    }

    /// Call this before all entries are [accounted](Self::account) again.
    pub(crate) fn reset_bytes(&mut self) {
        self.generations.iter_mut().for_each(|generation| generation.bytes = 0);
    }

    #[inline]
    pub(crate) fn count_write(&mut self, version: Version, bytes: u64) {
        if version > self.newest {
            self.newest = version;
            self.written += bytes;
        }
    }

    /// Notes an entry that was there before the window. No generation may be closed below its version.
    pub(crate) fn include(&mut self, version: Version) {
        self.newest = self.newest.max(version);
    }

    pub(crate) fn take_written(&mut self) -> u64 {
        std::mem::take(&mut self.written)
    }

    /// Moves the window on. `written` counts the bytes that the node has written to all partitions, and `size` is the
    /// window's size in bytes.
    pub(super) fn advance(&mut self, written: u64, size: u64) {
        let is_due = written.saturating_sub(self.opened_at) >= size / WINDOW_GENERATIONS;
        if let Some(open) = self.generations.back_mut().filter(|open| is_due && self.newest > open.after) {
            open.closed_at = written;
            self.opened_at = written;
            self.generations.push_back(Generation::open(self.newest));
        }
        while self.generations[0].closed_at.saturating_add(size) <= written {
            self.generations.pop_front();
        }
        self.start = self.generations[0].after;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_entry_stays_for_the_size_of_the_window_and_at_most_a_quarter_longer() {
        const SIZE: u64 = 100;
        let version = |sequence| Version { sequence, ..Version::default() };
        let mut window = Window::new(version(0), version(0));
        let mut written = 0;
        for sequence in 1..1000 {
            window.account(version(sequence), 1);
            window.count_write(version(sequence), 1);
            written += window.take_written();
            window.advance(written, SIZE);
            let new = (1..=sequence).filter(|sequence| window.contains(version(*sequence))).count() as u64;
            assert_eq!(window.bytes(), new);
            assert!((SIZE.min(sequence)..=SIZE + SIZE / WINDOW_GENERATIONS).contains(&new), "{new} at {sequence}");
        }
    }

    #[test]
    fn copied_entries_do_not_count_as_written() {
        let version = |sequence| Version { sequence, ..Version::default() };
        let mut window = Window::new(version(5), version(9));
        (1..=10).for_each(|sequence| window.count_write(version(sequence), 1));
        assert_eq!(window.take_written(), 1);
    }
}
