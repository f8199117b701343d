//! The RESP of the simulated clients, which shares no code with the node's.

use std::fmt::Write;

use bytes::Bytes;
use mizuya_store::resp::Reply;

pub(crate) fn encode<S: AsRef<str>>(words: &[S]) -> String {
    let mut text = format!("*{}\r\n", words.len());
    for word in words.iter().map(AsRef::as_ref) {
        write!(text, "${}\r\n{word}\r\n", word.len()).unwrap();
    }
    text
}

/// Takes a reply in RESP2 or RESP3 from the front of `bytes`. Returns `None` if it is incomplete. Errors have only
/// their text, and a map becomes an array.
pub(crate) fn decode(bytes: &mut &[u8]) -> Option<Reply> {
    let end = bytes.windows(2).position(|pair| pair == b"\r\n")?;
    let (kind, text) = (bytes[0], String::from_utf8_lossy(&bytes[1..end]).into_owned());
    *bytes = &bytes[end + 2..];
    let length = || text.parse::<usize>().expect("a length");
    Some(match kind {
        b'+' if text == "OK" => Reply::OK,
        b'+' => Reply::Status(text),
        b'-' => Reply::error(text),
        b':' => Reply::Integer(text.parse().expect("a number")),
        b'_' => Reply::Nil,
        b'$' | b'*' if text == "-1" => Reply::Nil,
        b'$' => {
            let value = bytes.split_off(..length() + 2)?.strip_suffix(b"\r\n").expect("the end of a value");
            Reply::Bulk(Bytes::copy_from_slice(value))
        }
        b'*' | b'%' => {
            let count = if kind == b'%' { 2 * length() } else { length() };
            Reply::Array((0..count).map(|_| decode(bytes)).collect::<Option<_>>()?)
        }
        _ => panic!("no reply begins with {:?}{text}", char::from(kind)),
    })
}
