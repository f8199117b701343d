//! Passes a long reply of another node on to a client while it arrives, in the client's protocol version (rule M1, long
//! replies).

use bytes::{Buf, Bytes, BytesMut};

use super::{
    Protocol, Reply, Sink,
    encode::{Aggregate, begin_pair},
    integer,
};

/// The parser state of a reply that is being passed on.
#[derive(Debug, Default)]
pub struct Transcoder {
    /// The aggregates that have begun, the innermost last, each with the number of items to come.
    open: Vec<(Aggregate, usize)>,
    /// Bytes of the current string that were not written yet, including its CRLF.
    string_left: usize,
}

impl Transcoder {
    /// Moves the received part of one reply to `out`. Returns whether the reply is complete.
    pub fn pass_on(&mut self, received: &mut BytesMut, protocol: Protocol, out: &mut impl Sink) -> bool {
        loop {
            if self.string_left == 0 {
                let Some(end) = memchr::memchr(b'\n', received) else { return false };
                self.begin_item(&received[..=end], protocol, out);
                received.advance(end + 1);
            }
            let bytes = received.split_to(self.string_left.min(received.len())).freeze();
            self.string_left -= bytes.len();
            out.put_value(&bytes);
            if self.string_left > 0 {
                return false;
            }
            while self.open.pop_if(|(_, left)| *left == 0).is_some() {}
            if self.open.is_empty() {
                return true;
            }
        }
    }

    /// Returns the bytes that the current string still lacks, or 0 before its length is known.
    pub fn missing_bytes(&self) -> usize {
        self.string_left
    }

    fn begin_item(&mut self, line: &[u8], protocol: Protocol, out: &mut impl Sink) {
        if let Some((kind, left)) = self.open.last_mut() {
            if *kind == Aggregate::Pairs && left.is_multiple_of(2) {
                begin_pair(protocol.into(), out);
            }
            *left -= 1;
        }
        let text = line[1..].trim_ascii_end();
        let length = integer::parse(text).and_then(|length| u32::try_from(length).ok());
        let mut begin = |kind: Aggregate, length: u32, items_in_each: usize| {
            kind.begin(length as usize, protocol.into(), out);
            self.open.push((kind, length as usize * items_in_each));
        };
        match (line[0], length) {
            (b'*', Some(length)) => begin(Aggregate::Array, length, 1),
            (b'~', Some(length)) => begin(Aggregate::Set, length, 1),
            (b'%', Some(length)) => begin(Aggregate::Map, length, 2),
            (b'>', Some(length)) => begin(Aggregate::Pairs, length, 2),
            (b'$', Some(length)) => {
                out.put(line);
                self.string_left = length as usize + 2;
            }
            (b',', _) if protocol == Protocol::Resp2 => out.put_string(text),
            (b',' | b':' | b'+' | b'-', _) => out.put(line),
            _ => Reply::from_resp3(&Bytes::copy_from_slice(line)).unwrap_or(Reply::Nil).encode(protocol, out),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_client_gets_the_same_bytes_however_the_reply_is_cut() {
        let pairs = vec![(Reply::text("a\r\nb"), Reply::Double(1.5)), (Reply::text(""), Reply::Set(Vec::new()))];
        let scalars = vec![
            Reply::Nil,
            Reply::NilArray,
            Reply::OK,
            Reply::Integer(3),
            Reply::Boolean(true),
            Reply::error("ERR x"),
        ];
        let reply = Reply::Array(vec![Reply::Pairs(pairs.clone()), Reply::Set(scalars), Reply::Map(pairs)]);
        for protocol in [Protocol::Resp2, Protocol::Resp3] {
            let mut expected = BytesMut::new();
            reply.encode(protocol, &mut expected);
            for length in [1, 2, 7, 1000] {
                let mut transcoder = Transcoder::default();
                let mut received = BytesMut::new();
                let mut out = BytesMut::new();
                let mut has_ended = false;
                for piece in reply.to_resp3().chunks(length) {
                    assert!(!has_ended);
                    received.extend_from_slice(piece);
                    has_ended = transcoder.pass_on(&mut received, protocol, &mut out);
                }
                assert!(has_ended);
                assert_eq!(out, expected);
            }
        }
    }
}
