//! Formats replies: for a terminal, for a pipe, and as JSON.

use redis::Value;
use serde_json::json;

use crate::{output::printable, replies::error_text};

/// Returns the elements of an aggregate. RESP3 has further kinds, which appear after `HELLO 3`.
fn elements(reply: &Value) -> Option<Vec<&Value>> {
    match reply {
        Value::Array(items) | Value::Set(items) => Some(items.iter().collect()),
        Value::Map(pairs) => Some(pairs.iter().flat_map(|(key, value)| [key, value]).collect()),
        _ => None,
    }
}

/// Escapes control characters, and the bytes that are not UTF-8.
fn escaped(bytes: &[u8]) -> String {
    bytes.utf8_chunks().map(|chunk| printable(chunk.valid()) + &chunk.invalid().escape_ascii().to_string()).collect()
}

pub(super) fn pretty(reply: &Value) -> Vec<String> {
    let Some(items) = elements(reply) else {
        return match reply {
            Value::Nil => vec!["(nil)".to_owned()],
            Value::Int(number) => vec![format!("(integer) {number}")],
            Value::ServerError(error) => vec![format!("(error) {}", printable(&error_text(error)))],
            // Reports such as INFO and CLIENT LIST.
            Value::BulkString(bytes)
                if bytes.ends_with(b"\n") && (bytes.starts_with(b"# ") || bytes.starts_with(b"id=")) =>
            {
                String::from_utf8_lossy(bytes).lines().map(printable).collect()
            }
            Value::BulkString(bytes) => vec![format!("\"{}\"", escaped(bytes))],
            _ => vec![escaped(raw(reply).trim_ascii_end())],
        };
    };
    if items.is_empty() {
        return vec!["(empty array)".to_owned()];
    }
    let width = items.len().to_string().len();
    let mut lines = Vec::new();
    for (index, item) in items.into_iter().enumerate() {
        let mut label = format!("{:width$}) ", index + 1);
        for line in pretty(item) {
            lines.push(format!("{label}{line}"));
            label = " ".repeat(label.len());
        }
    }
    lines
}

/// Returns each value unchanged, followed by a newline.
pub(super) fn raw(reply: &Value) -> Vec<u8> {
    if let Some(items) = elements(reply) {
        return items.into_iter().flat_map(raw).collect();
    }
    let mut bytes = match (reply, json(reply)) {
        (Value::BulkString(bytes), _) => bytes.clone(),
        (Value::ServerError(error), _) => error_text(error).into_bytes(),
        (_, serde_json::Value::Null) => Vec::new(),
        (_, serde_json::Value::String(text)) => text.into_bytes(),
        (_, other) => other.to_string().into_bytes(),
    };
    bytes.push(b'\n');
    bytes
}

/// Converts a reply to JSON. A non-UTF-8 string becomes an object, so that no program mistakes its escaped form for the
/// value.
pub(super) fn json(reply: &Value) -> serde_json::Value {
    match reply {
        Value::Nil => serde_json::Value::Null,
        Value::Okay => json!("OK"),
        Value::Int(number) => json!(number),
        Value::Double(number) => json!(number.to_string()),
        Value::Boolean(value) => json!(value),
        Value::SimpleString(text) | Value::VerbatimString { text, .. } => json!(text),
        Value::BulkString(bytes) => match str::from_utf8(bytes) {
            Ok(text) => json!(text),
            Err(_) => json!({ "escaped": bytes.escape_ascii().to_string() }),
        },
        Value::ServerError(error) => json!({ "error": error_text(error) }),
        _ => elements(reply).map_or_else(|| json!(format!("{reply:?}")), |items| items.into_iter().map(json).collect()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_terminal_gets_escaped_values_and_a_pipe_gets_them_unchanged() {
        let reply = redis::parse_redis_value(b"*4\r\n+OK\r\n*2\r\n:7\r\n$3\r\n\x1b\xffa\r\n$-1\r\n*0\r\n").unwrap();
        let expected = ["1) OK", "2) 1) (integer) 7", r#"   2) "\u{1b}\xffa""#, "3) (nil)", "4) (empty array)"];
        assert_eq!(pretty(&reply), expected);
        assert_eq!(raw(&reply), b"OK\n7\n\x1b\xffa\n\n");
        assert_eq!(json(&reply), json!(["OK", [7, { "escaped": r"\x1b\xffa" }], null, []]));
    }
}
