//! Hashes a JSON object so that the order of fields, spaces and escapes don't matter.
//!
//! The hasher builds no tree, which could take a hundred times the body's memory. Numbers count by their text, because
//! `f64` would make different long ids equal.

use std::borrow::Cow;

use serde::de::IgnoredAny;
use sha2::{Digest, Sha256};

/// Limits on the recursion depth, and on the memory for sorting the fields of all open objects.
const MAX_DEPTH: usize = 64;
const MAX_FIELDS: usize = 1024;
const SEPARATORS: &[u8] = b" \t\r\n,:";

/// Hashes a JSON object without its ignored top-level fields. Returns `None` if the body is not an object, or exceeds
/// the limits.
pub(crate) fn of_object(body: &[u8], ignored_fields: &[String]) -> Option<[u8; 32]> {
    serde_json::from_slice::<IgnoredAny>(body).ok()?;
    let mut tokens = Tokens(body);
    tokens.take().filter(|token| *token == b"{")?;
    tokens.hash_object(ignored_fields, 1)
}

/// The unread part of a text that is known to be valid JSON.
struct Tokens<'a>(&'a [u8]);

impl<'a> Tokens<'a> {
    /// Returns a bracket, a string with its quotes, a number, or a literal.
    fn take(&mut self) -> Option<&'a [u8]> {
        let text = &self.0[self.0.iter().position(|byte| !SEPARATORS.contains(byte))?..];
        let length = match text[0] {
            b'{' | b'}' | b'[' | b']' => 1,
            b'"' => string_length(text)?,
            _ => text.iter().position(|byte| SEPARATORS.contains(byte) || b"}]".contains(byte))?,
        };
        self.0 = &text[length..];
        Some(&text[..length])
    }

    /// Hashes an object whose opening brace has been consumed.
    fn hash_object(&mut self, ignored_fields: &[String], depth: usize) -> Option<[u8; 32]> {
        let mut fields = Vec::new();
        while let token @ [b'"', ..] = self.take()? {
            let name = unquoted(token)?;
            let mut value = Sha256::new();
            let first_token = self.take()?;
            self.hash_value(first_token, &mut value, depth)?;
            if !ignored_fields.iter().any(|ignored| ignored.as_bytes() == &*name) {
                fields.push((name, value.finalize()));
            }
            if fields.len() > MAX_FIELDS {
                return None;
            }
        }
        // The sort is stable, because the order of repeated names matters to the origin.
        fields.sort_by(|left, right| left.0.cmp(&right.0));
        let mut hash = Sha256::new();
        for (name, value) in fields {
            add(&mut hash, b'"', &name);
            hash.update(value);
        }
        Some(hash.finalize().into())
    }

    fn hash_value(&mut self, first_token: &[u8], hash: &mut Sha256, depth: usize) -> Option<()> {
        match first_token {
            b"{" | b"[" if depth == MAX_DEPTH => return None,
            b"{" => add(hash, b'{', &self.hash_object(&[], depth + 1)?),
            b"[" => {
                hash.update(b"[");
                while let Some(token) = self.take().filter(|token| *token != b"]") {
                    self.hash_value(token, hash, depth + 1)?;
                }
                hash.update(b"]");
            }
            [b'"', ..] => add(hash, b'"', &unquoted(first_token)?),
            _ => add(hash, b'0', first_token),
        }
        Some(())
    }
}

/// Hashes a value with its kind and length, so that different sequences of values never produce the same input.
fn add(hash: &mut Sha256, kind: u8, content: &[u8]) {
    hash.update([kind]);
    hash.update((content.len() as u32).to_be_bytes());
    hash.update(content);
}

/// The length of the string at the start of `text`, with both quotes.
fn string_length(text: &[u8]) -> Option<usize> {
    let mut at = 1;
    loop {
        match text.get(at)? {
            b'"' => return Some(at + 1),
            b'\\' => at += 2,
            _ => at += 1,
        }
    }
}

fn unquoted(string: &[u8]) -> Option<Cow<'_, [u8]>> {
    if string.contains(&b'\\') {
        serde_json::from_slice::<String>(string).ok().map(|text| text.into_bytes().into())
    } else {
        Some(string[1..string.len() - 1].into())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn hash(body: &str) -> Option<[u8; 32]> {
        of_object(body.as_bytes(), &["trace".to_owned()])
    }

    #[test]
    fn bodies_are_equal_if_only_order_spaces_escapes_and_ignored_fields_differ() {
        let first = hash(r#" {"model": "é\"}", "input": [ {"a": 1, "b": null }, true ], "trace": 1} "#).unwrap();
        assert_eq!(Some(first), hash(r#"{"trace":{"x":[]},"input":[{"b":null,"a":1},true],"m\u006fdel":"\u00e9\"}"}"#));
    }

    #[test]
    fn different_values_have_different_hashes() {
        let values: Vec<&str> = r#"123456789012345678901 123456789012345678902 0.1 0.10000000000000000001 1 1.0 "1" [1] [[1]]
            [1,2] [2,1] [12] [[1],2] [[1,2]] ["a","b"] ["ab"] "\\" "" [] {} null {"trace":1} {"trace":2} {"a":1,"b":2} {"a":2,"b":1}
            {"a":1,"a":2} {"a":2,"a":1}"#
            .split_whitespace()
            .collect();
        let hashes: BTreeSet<_> = values.iter().map(|value| hash(&format!(r#"{{"id":{value}}}"#)).unwrap()).collect();
        assert_eq!(hashes.len(), values.len());
    }

    #[test]
    fn only_valid_objects_within_the_limits_are_hashed() {
        let with_fields = |count: usize| format!("{{{}}}", vec![r#""":0"#; count].join(","));
        let nested = |depth: usize| format!(r#"{{"a":{}{}}}"#, "[".repeat(depth - 1), "]".repeat(depth - 1));
        let long_array = format!(r#"{{"a":[{}]}}"#, vec![with_fields(1); 10 * MAX_FIELDS].join(","));
        for body in [with_fields(MAX_FIELDS), nested(MAX_DEPTH), long_array] {
            assert!(hash(&body).is_some());
        }
        for body in [&with_fields(MAX_FIELDS + 1)[..], &nested(500_000), "[1]", "1", r#"{"a" 1}"#, "{}{}", ""] {
            assert!(hash(body).is_none());
        }
    }
}
