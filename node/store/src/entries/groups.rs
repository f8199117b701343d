//! Groups of keys that are evicted by rules of their own.

use bytes::Bytes;

use super::map_names::is_hidden;

/// How the keys of some maps that begin with a prefix are evicted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupRule {
    pub maps: Vec<Bytes>,
    pub prefix: Bytes,
    /// Their memory has a limit, so it is counted.
    pub is_limited: bool,
    /// Others go first.
    pub evict_last: bool,
}

/// The rules, of which one at most holds for a key.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Groups {
    /// Those with longer prefixes first, and the number of the group whose bytes are counted.
    rules: Vec<(GroupRule, Option<usize>)>,
    any_is_last: bool,
}

impl Groups {
    /// Longer prefixes come first.
    pub fn new(rules: impl IntoIterator<Item = GroupRule>) -> Self {
        let mut groups = 0..;
        let numbered = |rule: GroupRule| {
            let group = if rule.is_limited { groups.next() } else { None };
            (rule, group)
        };
        let rules: Vec<_> = rules.into_iter().map(numbered).collect();
        let any_is_last = rules.iter().any(|(rule, _)| rule.evict_last);
        // Without an effect, they need not be looked at.
        if any_is_last || rules.iter().any(|(rule, _)| rule.is_limited) {
            Self { rules, any_is_last }
        } else {
            Self::default()
        }
    }

    /// The prefixes of those whose bytes are counted, in the order of their numbers.
    pub fn prefixes(&self) -> impl Iterator<Item = &Bytes> {
        self.rules.iter().filter(|(_, group)| group.is_some()).map(|(rule, _)| &rule.prefix)
    }

    pub(super) fn of(&self, map: &[u8], key: &[u8]) -> Option<usize> {
        self.find(map, key)?.1
    }

    /// Whether [`Self::evicts_last`] has to be asked.
    #[inline]
    pub(super) fn any_is_last(&self) -> bool {
        self.any_is_last
    }

    /// Hidden maps say how to treat entries, so they stay as long as those.
    pub(super) fn evicts_last(&self, map: &[u8], key: &[u8]) -> bool {
        is_hidden(map) || self.find(map, key).is_some_and(|(rule, _)| rule.evict_last)
    }

    fn find(&self, map: &[u8], key: &[u8]) -> Option<&(GroupRule, Option<usize>)> {
        self.rules.iter().find(|(rule, _)| key.starts_with(&rule.prefix) && rule.maps.iter().any(|name| name == map))
    }
}
