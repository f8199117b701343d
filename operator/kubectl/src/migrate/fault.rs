//! Why a key of the target doesn't equal the source's.

use std::{collections::BTreeMap, fmt};

use crate::output::{printable, units};

/// Limits the memory of a list of faults. Further faults are only counted.
const MAX_BYTES: usize = 4 << 20;
/// The memory of a fault besides its key: an error message, and a part of the map.
const FAULT_BYTES: usize = 256;
const MAX_SHOWN_KEY_BYTES: usize = 200;

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Fault {
    /// A stream, or a type of a module.
    #[error("the type {} is not supported", printable(.0))]
    Type(String),
    #[error("the value is larger than {}", units::bytes(*.limit))]
    TooLarge { limit: u64 },
    /// The key exists, but a read of its elements misses or finds another type.
    #[error("a rule such as shadow hides the elements, or the key keeps changing")]
    Unreadable,
    /// An error reply, with the side that has sent it.
    #[error("{}", printable(.0))]
    Rejected(String),
    #[error("the target has no such database")]
    NoDatabase,
    #[error("missing in the target")]
    Missing,
    #[error("exists only in the target")]
    Extra,
    #[error("the values differ")]
    Value,
    #[error("the TTLs differ")]
    Ttl,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Location {
    /// The number of the database in the source.
    pub(super) database: u32,
    pub(super) key: Vec<u8>,
}

impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let shown = self.key.get(..MAX_SHOWN_KEY_BYTES).unwrap_or(&self.key);
        let rest = if shown.len() < self.key.len() { "…" } else { "" };
        write!(f, "{}{rest} in database {}", shown.escape_ascii(), self.database)
    }
}

#[derive(Default)]
pub(super) struct Faults {
    listed: BTreeMap<Location, Fault>,
    bytes: usize,
    /// Faults beyond `MAX_BYTES`. They can't be cleared one by one.
    pub(super) unlisted: u64,
}

impl Faults {
    /// Records the latest result for a key. `None` clears its fault.
    pub(super) fn set(&mut self, location: Location, fault: Option<Fault>) {
        let bytes = location.key.len() + FAULT_BYTES;
        if self.listed.remove(&location).is_some() {
            self.bytes -= bytes;
        }
        let Some(fault) = fault else { return };
        if self.bytes + bytes > MAX_BYTES {
            self.unlisted += 1;
        } else {
            self.bytes += bytes;
            self.listed.insert(location, fault);
        }
    }

    pub(super) fn get(&self, location: &Location) -> Option<&Fault> {
        self.listed.get(location)
    }

    pub(super) fn listed(&self) -> impl Iterator<Item = (&Location, &Fault)> {
        self.listed.iter()
    }

    pub(super) fn count(&self) -> u64 {
        self.listed.len() as u64 + self.unlisted
    }

    /// Groups the listed keys by database.
    pub(super) fn keys(&self) -> BTreeMap<u32, Vec<Vec<u8>>> {
        let mut keys = BTreeMap::<u32, Vec<_>>::new();
        for location in self.listed.keys() {
            keys.entry(location.database).or_default().push(location.key.clone());
        }
        keys
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn faults_beyond_the_limit_are_counted_and_a_cleared_fault_frees_its_space() {
        let location = |database| Location { database, key: vec![b'k'; MAX_BYTES / 3] };
        let mut faults = Faults::default();
        (0..3).for_each(|database| faults.set(location(database), Some(Fault::Missing)));
        assert_eq!((faults.listed().count(), faults.count()), (2, 3));
        faults.set(location(0), None);
        faults.set(location(3), Some(Fault::Ttl));
        assert_eq!((faults.get(&location(3)), faults.count()), (Some(&Fault::Ttl), 3));
    }
}
