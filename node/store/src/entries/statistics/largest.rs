//! Remembers the largest entries of a partition, which a sample would miss.

/// Entries remembered in each partition. When one is removed, the next large entry that is written takes its slot.
const PLACES: usize = 4;
/// Smaller entries are ignored, so that most writes pay one comparison.
const MIN_BYTES: u64 = 1 << 10;

#[derive(Default)]
pub(crate) struct Largest([Place; PLACES]);

/// A slot for one entry. The slot is free if `bytes` is 0.
#[derive(Clone, Copy, Default)]
struct Place {
    hash: u64,
    bytes: u64,
}

impl Largest {
    /// Notes the sizes of the entry at `hash` before and after a change; 0 stands for no entry.
    #[inline]
    pub(crate) fn resize(&mut self, hash: u64, before: u64, after: u64) {
        if before.max(after) >= MIN_BYTES {
            self.update(hash, if after >= MIN_BYTES { after } else { 0 });
        }
    }

    fn update(&mut self, hash: u64, bytes: u64) {
        if let Some(place) = self.0.iter_mut().find(|place| place.hash == hash) {
            place.bytes = bytes;
        } else if let Some(place) =
            self.0.iter_mut().min_by_key(|place| place.bytes).filter(|place| place.bytes < bytes)
        {
            *place = Place { hash, bytes };
        }
    }

    pub(crate) fn hashes(&self) -> impl Iterator<Item = u64> {
        self.hashes_above(0)
    }

    pub(crate) fn hashes_above(&self, bytes: u64) -> impl Iterator<Item = u64> {
        self.0.iter().filter(move |place| place.bytes > bytes).map(|place| place.hash)
    }
}
