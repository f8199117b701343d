//! Decides which keys `SCAN`, `KEYS`, `RANDOMKEY` and `DM.SCAN` may show to a user. Redis shows all keys to every user
//! who may run these commands, which leaks key names between tenants.

use mizuya_settings::permissions::{self, Rule};

use super::glob;

/// The key patterns that a user may read.
pub struct ReadableKeys {
    patterns: Vec<String>,
}

impl ReadableKeys {
    /// Parses a user's ACL rules. Returns `None` if the user may read every key. Invalid rules allow nothing.
    pub fn of(rules: &[u8]) -> Option<Self> {
        let mut patterns = Vec::new();
        for rule in permissions::parse("", &String::from_utf8_lossy(rules)).unwrap_or_default() {
            match rule {
                Rule::Keys { pattern, reads: true, .. } => patterns.push(pattern),
                Rule::ResetKeys => patterns.clear(),
                _ => {}
            }
        }
        patterns.iter().all(|pattern| pattern != "*").then_some(Self { patterns })
    }

    /// Whether the user may read a key. `named_map` is the key's map, or `None` for a numbered database.
    pub fn contains(&self, named_map: Option<&[u8]>, key: &[u8]) -> bool {
        let name = acl_name(named_map, key);
        self.patterns.iter().any(|pattern| glob::matches(pattern.as_bytes(), &name))
    }
}

/// Returns the name by which ACL patterns match a key: `map/key` in a named map, so that a pattern for Redis keys
/// doesn't allow it.
pub fn acl_name(named_map: Option<&[u8]>, key: &[u8]) -> Vec<u8> {
    named_map.map_or_else(|| key.to_vec(), |map| [map, b"/", key].concat())
}
