//! The value of `notify-keyspace-events`: which keyspace events are published, in Redis' letters.

use std::{fmt, ops::BitOr, str::FromStr};

/// A set of channel kinds and event classes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct KeyspaceFlags(pub u32);

/// The letter of each bit, in the order in which Redis prints them. Streams (`t`) and modules (`d`) don't exist here,
/// but are part of `A`.
const LETTERS: &str = "g$lshzxetdnKE";

impl KeyspaceFlags {
    /// `g`: commands for any type, such as `DEL` and `EXPIRE`.
    pub const GENERIC: Self = Self(1);
    /// `$`
    pub const STRING: Self = Self(1 << 1);
    /// `l`
    pub const LIST: Self = Self(1 << 2);
    /// `s`
    pub const SET: Self = Self(1 << 3);
    /// `h`
    pub const HASH: Self = Self(1 << 4);
    /// `z`
    pub const SORTED_SET: Self = Self(1 << 5);
    /// `x`
    pub const EXPIRED: Self = Self(1 << 6);
    /// `e`
    pub const EVICTED: Self = Self(1 << 7);
    /// `n`: a key is created.
    pub const NEW: Self = Self(1 << 10);
    /// `K`: publish to `__keyspace@DB__:KEY`.
    pub const KEYSPACE: Self = Self(1 << 11);
    /// `E`: publish to `__keyevent@DB__:EVENT`.
    pub const KEYEVENT: Self = Self(1 << 12);
    /// `A`: every class but `n`.
    const ALL_CLASSES: Self = Self((1 << 10) - 1);

    /// Whether every flag of `other` is set.
    pub fn contains(self, other: Self) -> bool {
        self.0 & other.0 == other.0
    }

    /// Whether a kind of channel is selected. Otherwise the classes have no effect.
    pub fn has_channels(self) -> bool {
        self.contains(Self::KEYSPACE) || self.contains(Self::KEYEVENT)
    }
}

impl BitOr for KeyspaceFlags {
    type Output = Self;

    fn bitor(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }
}

/// An invalid letter in `notify-keyspace-events`.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
pub enum FlagError {
    /// Redis has this class, and this cache doesn't.
    #[error("the event class '{0}' isn't supported; use letters of 'Ag$lshzxetdnKE'")]
    Unsupported(char),
    /// The letter is invalid in Redis too.
    #[error("Invalid event class character. Use 'Ag$lshzxetdnKE'.")]
    Invalid,
}

impl FromStr for KeyspaceFlags {
    type Err = FlagError;

    fn from_str(text: &str) -> Result<Self, FlagError> {
        text.chars().try_fold(Self::default(), |flags, letter| match LETTERS.find(letter) {
            Some(bit) => Ok(flags | Self(1 << bit)),
            None if letter == 'A' => Ok(flags | Self::ALL_CLASSES),
            None if "moc".contains(letter) => Err(FlagError::Unsupported(letter)),
            None => Err(FlagError::Invalid),
        })
    }
}

impl fmt::Display for KeyspaceFlags {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut rest = self.0;
        if self.contains(Self::ALL_CLASSES) {
            rest &= !Self::ALL_CLASSES.0;
            f.write_str("A")?;
        }
        let mut letters = LETTERS.chars().enumerate().filter(|(bit, _)| rest & (1 << bit) != 0);
        letters.try_for_each(|(_, letter)| write!(f, "{letter}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flags_are_printed_as_redis_prints_them() {
        for (given, printed) in [("", ""), ("Egx", "gxE"), ("KEA", "AKE"), ("g$lshzxetdE", "AE"), ("nK$$", "$nK")] {
            assert_eq!(given.parse::<KeyspaceFlags>().unwrap().to_string(), printed);
        }
        assert_eq!("Em".parse::<KeyspaceFlags>(), Err(FlagError::Unsupported('m')));
        assert_eq!("E?".parse::<KeyspaceFlags>(), Err(FlagError::Invalid));
    }
}
