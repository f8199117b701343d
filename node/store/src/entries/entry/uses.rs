//! The use count of an entry, in four bits. Two of the sixteen values mark protected entries, so eviction can skip
//! those without reading their blocks.

/// 0 to 13: the use count of an ordinary entry. 14 and 15: a protected entry that is unused or used.
///
/// The order is that of LFU eviction: lower values go first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Uses(u8);

impl Uses {
    pub(crate) const MASK: u8 = 15;
    pub(crate) const NONE: Self = Self(0);
    /// The count of an ordinary entry saturates here.
    pub(crate) const MAX: Self = Self(13);
    pub(super) const PROTECTED: Self = Self(14);

    /// Ignores all but the lowest four bits.
    #[inline]
    pub(crate) fn from_bits(bits: u8) -> Self {
        Self(bits & Self::MASK)
    }

    #[inline]
    pub(crate) fn bits(self) -> u8 {
        self.0
    }

    #[inline]
    pub(crate) fn is_protected(self) -> bool {
        self >= Self::PROTECTED
    }

    /// 0 to 13; at most 1 for a protected entry.
    pub(crate) fn count(self) -> u8 {
        if self.is_protected() { self.0 - Self::PROTECTED.0 } else { self.0 }
    }

    pub(crate) fn is_unused(self) -> bool {
        self == Self::NONE || self == Self::PROTECTED
    }

    #[inline]
    pub(crate) fn incremented(self) -> Self {
        // 13 and 15 differ in one bit.
        Self(self.0 + u8::from(self.0 | 2 != Self::MASK))
    }

    pub(crate) fn halved(self) -> Self {
        if self.is_protected() { Self::PROTECTED } else { Self(self.0 / 2) }
    }

    /// Keeps the count unless the protection changes.
    #[inline]
    pub(crate) fn with_protection(self, protection: Protection) -> Self {
        match (protection, self.is_protected()) {
            (Protection::Protected, false) => Self::PROTECTED,
            (Protection::None, true) => Self::NONE,
            _ => self,
        }
    }

    pub(crate) fn protection(self) -> Protection {
        if self.is_protected() { Protection::Protected } else { Protection::None }
    }
}

/// Whether an entry is evicted only after all unprotected entries of its node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Protection {
    None,
    Protected,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counting_saturates_and_never_changes_the_protection() {
        for uses in (0..=Uses::MASK).map(Uses::from_bits) {
            let is_highest = uses == Uses::MAX || uses.bits() == Uses::MASK;
            assert_eq!(uses.incremented().bits(), uses.bits() + u8::from(!is_highest));
            assert_eq!([uses.incremented().protection(), uses.halved().protection()], [uses.protection(); 2]);
        }
    }
}
