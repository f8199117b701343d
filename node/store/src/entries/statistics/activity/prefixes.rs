//! Discovers the prefixes of keys, and keeps counters for a bounded number of them.
//!
//! A prefix ends with the first `:`, or with the second if the segment before it is a word: `user:42:cart` has the
//! prefix `user:`, and `views:product:42` has `views:product:`. Segments that look like words may still be identifiers,
//! as in `user:alice:cart`. So if too many two-segment prefixes share their first segment, they are collapsed into it.

use std::collections::BTreeMap;

use mizuya_wire::admin::PrefixStatistics;

/// Maximum number of prefixes. Keys with further prefixes are counted under their first segment if that has a row,
/// otherwise under the empty prefix.
const MAX_PREFIXES: usize = 256;
/// The most prefixes of two segments that begin with the same segment.
const MAX_CHILDREN: usize = 16;
/// A longer segment is taken for an identifier.
const MAX_SEGMENT_BYTES: usize = 31;

#[derive(Default)]
pub(super) struct Prefixes {
    rows: BTreeMap<Box<[u8]>, Row>,
}

#[derive(Default)]
struct Row {
    /// The field `prefix` stays empty, because the prefix is the row's key in the table.
    counts: PrefixStatistics,
    /// Keys with longer prefixes count here.
    is_collapsed: bool,
    /// A key has counted here since the last [`Prefixes::drop_unused`].
    is_used: bool,
}

/// The prefixes of a key with one and with up to two segments. Both are empty if the key has none.
fn candidates(key: &[u8]) -> [&[u8]; 2] {
    let segment = |start: usize| key[start..].iter().take(MAX_SEGMENT_BYTES + 1).position(|byte| *byte == b':');
    let is_number = |length: &usize| *length > 0 && key[..*length].iter().all(u8::is_ascii_digit);
    let Some(first) = segment(0).filter(|length| !is_number(length)) else { return [&[], &[]] };
    let short = &key[..=first];
    // Django's keys begin with `:1:`.
    let is_word = |length: &usize| first == 0 || !key[short.len()..][..*length].iter().any(u8::is_ascii_digit);
    [short, segment(short.len()).filter(is_word).map_or(short, |second| &key[..=short.len() + second])]
}

impl Prefixes {
    /// Returns the counters of a key's prefix. Creates the row if necessary, and marks it as used.
    pub(super) fn of(&mut self, key: &[u8]) -> &mut PrefixStatistics {
        let [short, long] = candidates(key);
        let prefix = if self.rows.contains_key(long) { long } else { self.add(short, long) };
        #[expect(clippy::expect_used, reason = "`entry` would allocate the prefix for each key")]
        let row = self.rows.get_mut(prefix).expect("the row was found or added");
        row.is_used = true;
        &mut row.counts
    }

    /// Finds or creates the row for a key whose prefix `long` has no row yet, and returns that row's prefix.
    fn add<'a>(&mut self, short: &'a [u8], long: &'a [u8]) -> &'a [u8] {
        if self.rows.get(short).is_some_and(|row| row.is_collapsed) {
            return short;
        }
        let is_child = |prefix: &[u8]| prefix.len() > short.len() && prefix.starts_with(short);
        let prefix = if self.rows.len() >= MAX_PREFIXES {
            if self.rows.contains_key(short) { short } else { &[] }
        } else if long != short && self.rows.keys().filter(|prefix| is_child(prefix)).count() >= MAX_CHILDREN {
            self.merge_into(short, |prefix, _| is_child(prefix)).is_collapsed = true;
            short
        } else {
            long
        };
        if !self.rows.contains_key(prefix) {
            self.rows.insert(prefix.into(), Row::default());
        }
        prefix
    }

    fn merge_into(&mut self, target: &[u8], is_merged: impl Fn(&[u8], &Row) -> bool) -> &mut Row {
        let merged: Vec<_> = self.rows.extract_if(.., |prefix, row| is_merged(prefix, row)).collect();
        let row = self.rows.entry(target.into()).or_default();
        for (_, merged) in &merged {
            row.counts.add(&merged.counts);
        }
        row
    }

    /// If the table is full, frees the rows that were not used since the last call.
    pub(super) fn drop_unused(&mut self) {
        if self.rows.len() >= MAX_PREFIXES {
            self.merge_into(&[], |_, row| !row.is_used);
        }
        self.rows.values_mut().for_each(|row| row.is_used = false);
    }

    pub(super) fn iter_mut(&mut self) -> impl Iterator<Item = (&[u8], &mut PrefixStatistics)> {
        self.rows.iter_mut().map(|(prefix, row)| (&prefix[..], &mut row.counts))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hits(prefixes: &mut Prefixes) -> Vec<(String, u64)> {
        prefixes.iter_mut().map(|(prefix, counts)| (prefix.escape_ascii().to_string(), counts.hits)).collect()
    }

    #[test]
    fn a_prefix_has_one_or_two_segments_and_no_identifier() {
        for (key, prefix) in [
            ("user:42:cart", "user:"),
            ("views:product:42:en", "views:product:"),
            ("session:abc", "session:"),
            (":1:django.contrib.sessions", ":1:"),
            ("v2:user:7", "v2:user:"),
            ("plain", ""),
            ("42:cart", ""),
            ("550e8400-e29b-41d4-a716-446655440000:cart", ""),
        ] {
            assert_eq!(candidates(key.as_bytes())[1], prefix.as_bytes(), "{key}");
        }
    }

    #[test]
    fn second_segments_that_are_names_collapse_into_the_first() {
        let mut prefixes = Prefixes::default();
        for letter in 'a'..='z' {
            prefixes.of(format!("user:{letter}:cart").as_bytes()).hits += 1;
        }
        prefixes.of(b"views:product:1").hits += 1;
        assert_eq!(hits(&mut prefixes), [("user:".to_owned(), 26), ("views:product:".to_owned(), 1)]);
    }

    #[test]
    fn a_flood_of_prefixes_is_bounded_and_leaves_room_for_later_ones() {
        let mut prefixes = Prefixes::default();
        (0..10_000).for_each(|number| prefixes.of(format!("t{number}:key").as_bytes()).hits += 1);
        assert_eq!(prefixes.rows.len(), MAX_PREFIXES + 1);
        prefixes.drop_unused();
        prefixes.drop_unused();
        prefixes.of(b"page:1").hits += 1;
        assert_eq!(hits(&mut prefixes), [(String::new(), 10_000), ("page:".to_owned(), 1)]);
    }
}
