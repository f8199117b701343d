//! The RESP of the simulated clients, which shares no code with the node's.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use mizuya_store::resp::{Obstacle, Reply};

/// The prefixes of the errors after which clients repeat a request (rule C8, not executed).
const NOT_EXECUTED: [(&str, Obstacle); 7] = [
    ("LOADING", Obstacle::Loading),
    ("CLUSTERQUORUM", Obstacle::ClusterQuorum),
    ("UNAVAILABLE", Obstacle::Unavailable),
    ("WRITEQUORUM", Obstacle::WriteQuorum),
    ("READQUORUM", Obstacle::ReadQuorum),
    ("OVERLOADED", Obstacle::Overloaded),
    ("CROSSSLOT", Obstacle::CrossSlot),
];

/// Appends a command to `out`.
pub(crate) fn encode<W: AsRef<[u8]>>(words: &[W], out: &mut BytesMut) {
    header(b'*', words.len(), out);
    for word in words.iter().map(AsRef::as_ref) {
        header(b'$', word.len(), out);
        out.put_slice(word);
        out.put_slice(b"\r\n");
    }
}

fn header(kind: u8, length: usize, out: &mut BytesMut) {
    out.put_u8(kind);
    out.put_slice(length.to_string().as_bytes());
    out.put_slice(b"\r\n");
}

/// Takes a reply in RESP2 or RESP3 from the front of `received`. Returns `None` if it is incomplete. An error gets the
/// outcome that its prefix promises.
pub(crate) fn take_reply(received: &mut BytesMut) -> Option<Reply> {
    let mut rest = &received[..];
    let reply = decode(&mut rest)?;
    received.advance(received.len() - rest.len());
    Some(reply)
}

fn decode(bytes: &mut &[u8]) -> Option<Reply> {
    let end = bytes.iter().position(|byte| *byte == b'\n')?;
    let kind = bytes[0];
    let text = std::str::from_utf8(&bytes[1..end - 1]).expect("a line of text");
    *bytes = &bytes[end + 1..];
    let length = || text.parse::<usize>().expect("a length");
    Some(match kind {
        b'+' if text == "OK" => Reply::OK,
        b'+' => Reply::Status(text.to_owned()),
        b'-' => error(text),
        b':' => Reply::Integer(text.parse().expect("a number")),
        b',' => Reply::Double(text.parse().expect("a number")),
        b'_' => Reply::Nil,
        b'$' | b'*' if text == "-1" => Reply::Nil,
        b'$' | b'=' => {
            let value = bytes.split_off(..length() + 2)?.strip_suffix(b"\r\n").expect("the end of a value");
            Reply::Bulk(Bytes::copy_from_slice(value))
        }
        b'*' => Reply::Array(items(length(), bytes)?),
        b'~' => Reply::Set(items(length(), bytes)?),
        b'>' => Reply::Push(items(length(), bytes)?),
        b'%' => Reply::Map((0..length()).map(|_| decode(bytes).zip(decode(bytes))).collect::<Option<_>>()?),
        _ => panic!("no reply begins with {:?}{text}", char::from(kind)),
    })
}

fn items(count: usize, bytes: &mut &[u8]) -> Option<Vec<Reply>> {
    let items: Vec<_> = (0..count).map(|_| decode(bytes)).collect::<Option<_>>()?;
    assert!(!items.iter().any(|item| matches!(item, Reply::Push(_))), "rule E7: a push is an item of a reply");
    Some(items)
}

fn error(text: &str) -> Reply {
    if let Some(reason) = text.strip_prefix("OUTCOMEUNKNOWN ") {
        return Reply::outcome_unknown(reason.to_owned());
    }
    let Some((prefix, reason)) = text.split_once(" not executed: ") else { return Reply::error(text) };
    match NOT_EXECUTED.iter().find(|(known, _)| *known == prefix) {
        Some((_, obstacle)) => Reply::not_executed(*obstacle, reason.to_owned()),
        None => Reply::error(text),
    }
}
