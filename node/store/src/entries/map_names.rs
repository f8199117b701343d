//! Reserved map names: Redis' numbered databases, and the hidden maps that hold metadata about entries.

/// A hidden map: recently deleted keys of all databases (rule R2, writes after deletions).
pub const DELETIONS: &[u8] = b"\0deletions";
/// The value in [`DELETIONS`] says whether the key was deleted or invalidated.
pub const DELETED: &[u8] = b"";
pub const INVALIDATED: &[u8] = b"i";
/// A hidden map: recently flushed databases, by their maps' names. The empty name stands for all.
pub const FLUSHES: &[u8] = b"\0flushes";
/// A hidden map: prefixes whose keys were invalidated (rule R3, groups of keys).
pub const INVALIDATIONS: &[u8] = b"\0invalidations";
/// A hidden map: tags whose keys were invalidated (rule R3, groups of keys).
pub const INVALIDATED_TAGS: &[u8] = b"\0invalidated-tags";
/// A hidden map: the sources of scripts.
pub const SCRIPTS: &[u8] = b"\0scripts";
/// Hidden maps, one per database: the fill leases by key (rule R1, refills).
const REFILLS: [&str; COUNT] = [
    "\0refills",
    "\0refills1",
    "\0refills2",
    "\0refills3",
    "\0refills4",
    "\0refills5",
    "\0refills6",
    "\0refills7",
    "\0refills8",
    "\0refills9",
    "\0refills10",
    "\0refills11",
    "\0refills12",
    "\0refills13",
    "\0refills14",
    "\0refills15",
];
/// The maps of the databases from 1 on. Number 0 is the default map, whose name is a setting.
const NUMBERED: [&str; COUNT - 1] =
    ["db1", "db2", "db3", "db4", "db5", "db6", "db7", "db8", "db9", "db10", "db11", "db12", "db13", "db14", "db15"];
const COUNT: usize = Database::COUNT as usize;

/// The number that `SELECT` takes (rule C7, databases).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Database(u8);

impl Database {
    /// The hidden database of script sources, keyed by the SHA that `EVALSHA` uses. As entries, scripts are replicated
    /// and survive restarts.
    pub const SCRIPTS: Self = Self(u8::MAX);

    /// As many as Redis has by default.
    pub const COUNT: u8 = 16;

    /// Returns the database with this number, if clients can select it.
    pub fn new(number: u8) -> Option<Self> {
        (number < Self::COUNT).then_some(Self(number))
    }

    /// Returns all databases that clients can select.
    pub fn all() -> impl Iterator<Item = Self> {
        (0..Self::COUNT).map(Self)
    }

    /// As [`Database::new`], for a number sent by another member: also accepts the hidden database of scripts.
    pub fn of_member(number: u8) -> Option<Self> {
        if number == Self::SCRIPTS.0 { Some(Self::SCRIPTS) } else { Self::new(number) }
    }

    pub fn number(self) -> u8 {
        self.0
    }

    /// Whether this is database 0, which every connection starts with.
    #[inline]
    pub fn is_default(self) -> bool {
        self.0 == 0
    }

    /// Returns the name of the map that holds this database's keys.
    #[inline]
    pub fn map(self, default_map: &[u8]) -> &[u8] {
        let numbered = |index: u8| NUMBERED.get(usize::from(index)).map_or(SCRIPTS, |name| name.as_bytes());
        self.0.checked_sub(1).map_or(default_map, numbered)
    }

    /// The reverse of [`Database::map`]. None for hidden maps, and for the named maps of `DM.*` commands.
    pub fn of_map(map: &[u8], default_map: &[u8]) -> Option<Self> {
        Self::all().find(|database| database.map(default_map) == map)
    }

    /// Whether this is the map of one of the databases 1 to 15. Named maps can't have these names.
    pub(crate) fn reserves(map: &[u8]) -> bool {
        NUMBERED.iter().any(|name| name.as_bytes() == map)
    }

    /// Returns the hidden map with this database's fill leases.
    #[inline]
    pub fn refills(self) -> &'static [u8] {
        REFILLS[usize::from(self.0) % COUNT].as_bytes()
    }
}

#[inline]
pub fn is_hidden(map: &[u8]) -> bool {
    map.first() == Some(&0)
}

pub fn is_refills(map: &[u8]) -> bool {
    map.starts_with(REFILLS[0].as_bytes())
}

/// Whether this is the hidden map of prefix invalidations or of tag invalidations.
pub fn is_invalidation(map: &[u8]) -> bool {
    map == INVALIDATIONS || map == INVALIDATED_TAGS
}
