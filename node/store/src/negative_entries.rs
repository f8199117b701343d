//! Recognizes negative entries: the values by which applications and frameworks cache "no such row". `negativeTtl`
//! shortens their TTL.

use mizuya_settings::KeyRule;

const SPRING: &[u8] = b"\xac\xed\0\x05sr\0+org.springframework.cache.support.NullValue\0\0\0\0\0\0\0\x01\x02\0\0xp";

pub(crate) fn is_negative_entry(value: &[u8]) -> bool {
    if value.len() > KeyRule::MAX_NEGATIVE_ENTRY_BYTES {
        return false;
    }
    let between = |start: &[u8], end: &[u8]| value.strip_prefix(start)?.strip_suffix(end);
    // An empty value, JSON, PHP's `serialize` and igbinary, and Spring.
    matches!(value, b"" | b"null" | b"N;" | b"\0\0\0\x02\0" | SPRING)
        // Python's pickle: Django's, Flask-Caching's after one more byte, and dogpile's after its metadata.
        || matches!(value, [before @ .., 0x80, 2..=5, b'N', b'.'] if matches!(before, [] | [b'!'] | [b'{', .., b'}', b'|']))
        // Keyv, with or without a deadline.
        || value == br#"{"value":null}"#
        || between(br#"{"value":null,"expires":"#, b"}").is_some_and(|time| time == b"null" || time.iter().all(u8::is_ascii_digit))
        // Symfony wraps a value in an array whose key has the deadline.
        || between(b"a:1:{s:10:\"\x9d", b"_\";N;}").is_some_and(|times| times.len() == 8)
        || between(b"\0\0\0\x02\x14\x01\x11\n\x9d", b"_\0").is_some_and(|times| times.len() == 8)
        // Rails up to 6.1, and from 7.1 on.
        || between(b"\x04\x08o: ActiveSupport::Cache::Entry", b"").is_some_and(|fields| matches!(fields, [_, rest @ ..] if rest.starts_with(b":\x0b@value0")))
        || between(b"\0\x11\x01", b"\x04\x080").is_some()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_frameworks_store_for_nothing_is_told_from_values() {
        let cases: [(&[u8], &[u8]); 6] = [
            (b"\x80\x05N.", b"\x80\x05KN."),
            (b"!\x80\x04N.", b"!\x80\x04\x89."),
            (b"{\"ct\": 1.5, \"v\": 2}|\x80\x04N.", b"{\"ct\": 1.5, \"v\": 2}|\x80\x04KN."),
            (br#"{"value":null,"expires":1798165051555}"#, br#"{"value":0,"expires":1798165051555}"#),
            (b"a:1:{s:10:\"\x9d\xbf\xea!\x10\0\0\0\x04_\";N;}", b"a:1:{s:10:\"\x9d\xbf\xea!\x10\0\0\0\x04_\";i:1;}"),
            (
                b"\x04\x08o: ActiveSupport::Cache::Entry\t:\x0b@value0:",
                b"\x04\x08o: ActiveSupport::Cache::Entry\t:\x0b@valueT:",
            ),
        ];
        for (nothing, something) in cases {
            assert!(is_negative_entry(nothing) && !is_negative_entry(something), "{}", nothing.escape_ascii());
        }
    }
}
