//! Decodes replies from other nodes: the reverse of [`Reply::to_resp3`].
//!
//! A node that receives a request for another node's partition forwards it, and gets the reply in RESP3. It decodes the
//! reply and encodes it again in its client's protocol version. The input isn't trusted: little is allocated for
//! lengths that it only announces, and nesting is limited.

use bytes::Bytes;

use super::{Error, Reply, integer};

/// Deepest nesting that is accepted. Replies of commands have up to three levels.
pub const MAX_DEPTH: usize = 16;
/// Maximum capacity that is preallocated for an announced length, in items.
const RESERVED_ITEMS: usize = 64;

/// Why bytes from another node aren't exactly one reply.
#[derive(Clone, Copy, Debug, thiserror::Error, PartialEq, Eq)]
pub enum DecodeError {
    /// The input ends within the reply.
    #[error("the reply from another node is truncated")]
    CutOff,
    /// The input isn't RESP3, or has more than one reply.
    #[error("the reply from another node is malformed")]
    Malformed,
    /// The input nests aggregates deeper than [`MAX_DEPTH`].
    #[error("the reply from another node is nested deeper than {MAX_DEPTH} levels")]
    TooDeep,
}

impl Reply {
    /// Decodes exactly one reply. Values share memory with `bytes`.
    pub fn from_resp3(bytes: &Bytes) -> Result<Self, DecodeError> {
        Self::from_resp3_in(bytes, bytes)
    }

    /// As [`Reply::from_resp3`], for a slice of `buffer`.
    ///
    /// # Panics
    /// If `bytes` is not a part of `buffer`.
    #[inline]
    pub fn from_resp3_in(buffer: &Bytes, bytes: &[u8]) -> Result<Self, DecodeError> {
        if let Some(value) = single_value(bytes) {
            return Ok(Self::Bulk(buffer.slice_ref(value)));
        }
        match bytes {
            b"+OK\r\n" => return Ok(Self::OK),
            b"_\r\n" => return Ok(Self::Nil),
            _ => {}
        }
        let mut decoder = Decoder { buffer, rest: bytes };
        let reply = decoder.reply(MAX_DEPTH)?;
        if decoder.rest.is_empty() { Ok(reply) } else { Err(DecodeError::Malformed) }
    }
}

/// How many replies, nested ones included, decoding would create. Each takes more memory than a short value's encoding.
pub fn count_replies(mut bytes: &[u8]) -> usize {
    let mut count = 0;
    while let Some(end) = memchr::memchr(b'\n', bytes) {
        let string = bytes[..end].strip_prefix(b"$").and_then(|line| length(line.strip_suffix(b"\r")?).ok());
        bytes = bytes.get((end + 1).saturating_add(string.map_or(0, |length| length + 2))..).unwrap_or_default();
        count += 1;
    }
    count
}

/// The fast path for the most frequent reply, a single bulk string.
#[inline]
fn single_value(bytes: &[u8]) -> Option<&[u8]> {
    let [b'$', first @ b'1'..=b'9', rest @ ..] = bytes else { return None };
    let (mut length, mut rest) = (usize::from(first - b'0'), rest);
    while let [digit @ b'0'..=b'9', later @ ..] = rest
        && length < rest.len()
    {
        (length, rest) = (length * 10 + usize::from(digit - b'0'), later);
    }
    rest.strip_prefix(b"\r\n")?.strip_suffix(b"\r\n").filter(|value| value.len() == length)
}

struct Decoder<'a> {
    /// Values share its memory.
    buffer: &'a Bytes,
    /// The part of `buffer` that is not decoded yet.
    rest: &'a [u8],
}

impl<'a> Decoder<'a> {
    fn reply(&mut self, depth: usize) -> Result<Reply, DecodeError> {
        let kind = *self.rest.split_off_first().ok_or(DecodeError::CutOff)?;
        let line = self.line()?;
        match kind {
            b'+' => Ok(status(&text(line)?)),
            b'-' => Ok(Reply::error(text(line)?)),
            b':' => Ok(Reply::Integer(number(line)?)),
            b'!' => Error::from_peer(&text(line)?).map(Reply::Error).ok_or(DecodeError::Malformed),
            b'$' => Ok(Reply::Bulk(self.buffer.slice_ref(self.block(line)?))),
            b'=' => Ok(Reply::Verbatim(text(self.block(line)?.strip_prefix(b"txt:").ok_or(DecodeError::Malformed)?)?)),
            b'_' if line.is_empty() => Ok(Reply::Nil),
            b',' => text(line)?.parse().map(Reply::Double).map_err(|_| DecodeError::Malformed),
            b'#' if line == b"t" => Ok(Reply::Boolean(true)),
            b'#' if line == b"f" => Ok(Reply::Boolean(false)),
            b'*' if line == b"-1" => Ok(Reply::NilArray),
            b'*' => self.items(line, depth, Self::reply).map(Reply::Array),
            b'~' => self.items(line, depth, Self::reply).map(Reply::Set),
            b'%' => self.items(line, depth, Self::pair).map(Reply::Map),
            b'>' => self.items(line, depth, Self::pair).map(Reply::Pairs),
            _ => Err(DecodeError::Malformed),
        }
    }

    fn line(&mut self) -> Result<&'a [u8], DecodeError> {
        let end = self.rest.iter().position(|byte| *byte == b'\n').ok_or(DecodeError::CutOff)?;
        self.take_with_line_end(end + 1)
    }

    fn block(&mut self, line: &[u8]) -> Result<&'a [u8], DecodeError> {
        self.take_with_line_end(length(line)?.saturating_add(2))
    }

    /// Removes `count` bytes that end with CRLF, and returns them without it.
    fn take_with_line_end(&mut self, count: usize) -> Result<&'a [u8], DecodeError> {
        let taken = self.rest.split_off(..count).ok_or(DecodeError::CutOff)?;
        taken.strip_suffix(b"\r\n").ok_or(DecodeError::Malformed)
    }

    fn pair(&mut self, depth: usize) -> Result<(Reply, Reply), DecodeError> {
        Ok((self.reply(depth)?, self.reply(depth)?))
    }

    fn items<T>(
        &mut self,
        line: &[u8],
        depth: usize,
        item: impl Fn(&mut Self, usize) -> Result<T, DecodeError>,
    ) -> Result<Vec<T>, DecodeError> {
        let length = length(line)?;
        // An item has at least three bytes.
        if length > self.rest.len() / 3 {
            return Err(DecodeError::CutOff);
        }
        let depth = depth.checked_sub(1).ok_or(DecodeError::TooDeep)?;
        let mut items = Vec::with_capacity(length.min(RESERVED_ITEMS));
        for _ in 0..length {
            items.push(item(self, depth)?);
        }
        Ok(items)
    }
}

fn text(bytes: &[u8]) -> Result<String, DecodeError> {
    std::str::from_utf8(bytes).map(str::to_owned).map_err(|_| DecodeError::Malformed)
}

fn number(line: &[u8]) -> Result<i64, DecodeError> {
    integer::parse(line).ok_or(DecodeError::Malformed)
}

fn length(line: &[u8]) -> Result<usize, DecodeError> {
    usize::try_from(number(line)?).map_err(|_| DecodeError::Malformed)
}

/// Status lines of commands become constants, so that they equal the original reply.
fn status(text: &str) -> Reply {
    match text {
        "OK" => Reply::OK,
        "PONG" => Reply::Simple("PONG"),
        "string" => Reply::Simple("string"),
        "none" => Reply::Simple("none"),
        _ => Reply::Status(text.to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn replies() -> impl Strategy<Value = Reply> {
        let leaf = prop_oneof![
            Just(Reply::OK),
            Just(Reply::Simple("none")),
            "[a-zé ]{5,20}".prop_map(Reply::Status),
            "[A-Z]{1,9} [ -~]{0,20}".prop_map(Reply::error),
            any::<i64>().prop_map(Reply::Integer),
            prop::collection::vec(any::<u8>(), 0..40).prop_map(|value| Reply::Bulk(value.into())),
            ".{0,20}".prop_map(Reply::Verbatim),
            Just(Reply::Nil),
            Just(Reply::NilArray),
            Just(crate::resp::Declined::Conflict.reply()),
            any::<f64>().prop_filter("nan equals nothing", |n| !n.is_nan()).prop_map(Reply::Double),
            any::<bool>().prop_map(Reply::Boolean),
        ];
        leaf.prop_recursive(4, 40, 6, |inner| {
            prop_oneof![
                prop::collection::vec(inner.clone(), 0..6).prop_map(Reply::Array),
                prop::collection::vec(inner.clone(), 0..6).prop_map(Reply::Set),
                prop::collection::vec((inner.clone(), inner), 0..4).prop_map(Reply::Map),
                prop::collection::vec((Just(Reply::Nil), Just(Reply::OK)), 0..4).prop_map(Reply::Pairs),
            ]
        })
    }

    proptest! {
        #[test]
        fn replies_between_nodes_round_trip(reply in replies()) {
            prop_assert!(count_replies(&reply.to_resp3()) > reply.item_count());
            prop_assert_eq!(Reply::from_resp3(&reply.to_resp3()), Ok(reply));
        }

        #[test]
        fn a_reply_that_is_cut_off_is_never_taken_for_whole(reply in replies(), at in any::<prop::sample::Index>()) {
            let bytes = reply.to_resp3();
            prop_assert!(Reply::from_resp3(&bytes.slice(..at.index(bytes.len()))).is_err());
        }

        #[test]
        fn any_bytes_are_answered(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
            let _ = Reply::from_resp3(&bytes.into());
        }
    }

    #[test]
    fn false_lengths_and_deep_nesting_are_refused() {
        let read = |text: &'static str| Reply::from_resp3(&Bytes::from_static(text.as_bytes()));
        assert_eq!(read("*1000000000\r\n"), Err(DecodeError::CutOff));
        assert_eq!(read("%1000000000\r\n"), Err(DecodeError::CutOff));
        assert_eq!(read("$9223372036854775807\r\nx\r\n"), Err(DecodeError::CutOff));
        assert_eq!(read("$-1\r\n"), Err(DecodeError::Malformed));
        assert_eq!(read(":1\r\n:2\r\n"), Err(DecodeError::Malformed));
        let deep = Bytes::from("*1\r\n".repeat(100) + ":1\r\n");
        assert_eq!(Reply::from_resp3(&deep), Err(DecodeError::TooDeep));
    }
}
