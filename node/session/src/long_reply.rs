//! Streams a reply, parts of which other members buffer, to the client with backpressure (rule M1, long replies).

use std::vec;

use bytes::{Buf, BytesMut};
use mizuya_store::{
    commands::{ReplyMerge, ResponsePolicy},
    entries::MIN_SHARED_VALUE,
    mutant,
    resp::{OutputBuffer, Protocol, Reply, ReplyWriter, Transcoder, ValueWriter},
};

use crate::reply_scope::ReplyScope;

/// The reply to one part of a request.
#[derive(Debug)]
pub(crate) enum PartReply {
    Here(Reply),
    /// Another member buffers the reply.
    Remote(Box<RemoteReply>),
}

impl PartReply {
    /// Returns a reply of this many bytes that another member buffers under this id.
    pub(crate) fn remote(id: u64, bytes: u64) -> Self {
        Self::Remote(Box::new(RemoteReply { id, to_fetch: bytes, ..RemoteReply::default() }))
    }

    pub(crate) fn local_bytes(&self) -> usize {
        if let Self::Here(reply) = self { reply.size_hint() } else { 0 }
    }

    pub(crate) fn remote_id(&self) -> Option<u64> {
        if let Self::Remote(remote) = self { Some(remote.id) } else { None }
    }

    pub(crate) fn remote_bytes(&self) -> u64 {
        if let Self::Remote(remote) = self { remote.to_fetch } else { 0 }
    }
}

/// A reply that another member buffers, and the pieces received so far.
#[derive(Debug, Default)]
pub(crate) struct RemoteReply {
    id: u64,
    /// Bytes that were not requested yet.
    to_fetch: u64,
    /// Bytes that were requested and have not arrived.
    under_way: u64,
    received: BytesMut,
    /// Bytes that have left `received`, whose buffer may still have their memory.
    passed_on: usize,
    /// The values that are not written completely.
    values_left: usize,
    transcoder: Transcoder,
    /// The list's header has not arrived yet.
    has_list_header: bool,
    /// The client has received a part of the next value.
    is_in_value: bool,
    /// Why the rest will not arrive.
    error: Option<Reply>,
}

impl RemoteReply {
    /// Writes the received part of the next value. Returns whether the value is complete.
    fn write_value(&mut self, protocol: Protocol, out: &mut OutputBuffer) -> bool {
        if self.has_list_header {
            let Some(end) = self.received.iter().position(|byte| *byte == b'\n') else { return false };
            self.received.advance(end + 1);
            self.has_list_header = false;
        }
        let before = self.received.len();
        let is_complete = self.transcoder.pass_on(&mut self.received, protocol, out);
        self.is_in_value = !is_complete && (self.is_in_value || self.received.len() < before);
        self.passed_on += before - self.received.len();
        if is_complete {
            self.values_left -= 1;
            // A list has hundreds of parts, and this one's next turn may be far off.
            if self.passed_on > self.received.len() {
                self.received = BytesMut::from(&self.received[..]);
                self.passed_on = 0;
            }
        }
        is_complete
    }

    /// Returns the next fetch of up to `window` bytes and marks it as in flight, so that data arrives while the client
    /// reads. Returns `None` if a fetch is in flight or nothing is left.
    ///
    /// Later values wait here for those of other parts, so each may take only what its read has reserved.
    fn wants(&mut self, window: u64) -> Option<WriteProgress> {
        if self.to_fetch == 0 || self.under_way > 0 {
            return None;
        }
        let most = match self.values_left {
            ..=1 => window,
            values => window.min((self.transcoder.missing_bytes() + values * MIN_SHARED_VALUE) as u64),
        };
        let bytes = self.to_fetch.min(most);
        self.to_fetch -= bytes;
        self.under_way = bytes;
        Some(WriteProgress::Fetch { id: self.id, bytes })
    }
}

/// The next step for a long reply.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum WriteProgress {
    /// The whole reply is written.
    Done,
    /// Wait for more data from the peer.
    Wait,
    /// Wait for the client to read.
    Full,
    /// Request more bytes from the peer.
    Fetch { id: u64, bytes: u64 },
    /// The rest is lost after the client received a part of a value. Only closing the connection can signal that.
    Broken,
}

#[derive(Debug)]
pub(crate) struct LongReply {
    parts: Vec<Source>,
    /// For each value of the reply, the index of the part that has it. A reply that is not a list has one item.
    order: Vec<usize>,
    is_list: bool,
    /// The number of values written so far.
    written: usize,
    /// Whether part of the reply was already written to the client, so that an error can't replace it.
    pub(crate) is_begun: bool,
}

#[derive(Debug)]
enum Source {
    Here(vec::IntoIter<Reply>),
    Remote(RemoteReply),
    /// The part's error.
    Failed(Reply),
}

impl LongReply {
    /// Builds the reply once all parts are answered. A failed part's error becomes the whole reply. If the client has
    /// already received some of a list, the error takes the place of each of the part's values instead.
    pub(crate) fn new(parts: impl IntoIterator<Item = PartReply>, merge: ReplyMerge) -> Result<Self, Reply> {
        let is_list = !merge.order.is_empty();
        let is_begun = merge.policy == ResponsePolicy::NextItems;
        let mut order = if is_list { merge.order } else { vec![0] };
        if mutant!("long_reply_ignores_the_positions") {
            order.sort_unstable();
        }
        let source = |part| match part {
            PartReply::Here(error) if error.is_error() && is_begun => Ok(Source::Failed(error)),
            PartReply::Here(error) if error.is_error() => Err(error),
            PartReply::Here(Reply::Array(values)) => Ok(Source::Here(values.into_iter())),
            PartReply::Here(value) => Ok(Source::Here(vec![value].into_iter())),
            PartReply::Remote(remote) => Ok(Source::Remote(RemoteReply { has_list_header: is_list, ..*remote })),
        };
        let mut parts: Vec<_> = parts.into_iter().map(source).collect::<Result<_, _>>()?;
        for part in &order {
            if let Source::Remote(remote) = &mut parts[*part] {
                remote.values_left += 1;
            }
        }
        Ok(Self { parts, order, is_list, written: 0, is_begun })
    }

    /// Returns the bytes of the remote parts that are not written yet, whether or not they have been fetched.
    pub(crate) fn remote_bytes(&self) -> u64 {
        let remote = |part: &Source| match part {
            Source::Remote(remote) => remote.to_fetch + remote.under_way + remote.received.len() as u64,
            Source::Here(_) | Source::Failed(_) => 0,
        };
        self.parts.iter().map(remote).sum()
    }

    /// Returns the ids of the parts that other members still buffer.
    pub(crate) fn remote_ids(&self) -> impl Iterator<Item = u64> {
        self.parts.iter().filter_map(|part| match part {
            Source::Remote(remote) if remote.to_fetch + remote.under_way > 0 => Some(remote.id),
            _ => None,
        })
    }

    /// Fails a part, because the member that buffered its reply has dropped it or is gone.
    pub(crate) fn fail(&mut self, part: usize, error: Reply) {
        if let Some(source @ Source::Remote(_)) = self.parts.get_mut(part) {
            *source = Source::Failed(error);
        }
    }

    pub(crate) fn receive(&mut self, id: u64, bytes: &[u8]) {
        if let Some(remote) = self.remote(id) {
            remote.under_way = remote.under_way.saturating_sub(bytes.len() as u64);
            remote.received.extend_from_slice(bytes);
        }
    }

    pub(crate) fn lose(&mut self, id: u64, error: Reply) {
        if let Some(remote) = self.remote(id) {
            remote.error = Some(error);
        }
    }

    fn remote(&mut self, id: u64) -> Option<&mut RemoteReply> {
        self.parts.iter_mut().find_map(|part| match part {
            Source::Remote(remote) if remote.id == id => Some(remote),
            _ => None,
        })
    }

    /// Writes the received data until about `window` bytes are queued for the client.
    pub(crate) fn write(
        &mut self,
        protocol: Protocol,
        scope: ReplyScope,
        out: &mut OutputBuffer,
        window: usize,
    ) -> WriteProgress {
        while let Some(part) = self.order.get(self.written) {
            if out.remaining() >= window {
                return WriteProgress::Full;
            }
            let source = &mut self.parts[*part];
            match source {
                Source::Here(values) => {
                    begin(&mut self.is_begun, self.is_list, self.order.len(), protocol, out);
                    values.next().unwrap_or(Reply::Nil).encode(protocol, out);
                }
                Source::Failed(error) => {
                    scope.restrict(error.clone()).encode(protocol, out);
                    if !self.is_begun {
                        self.order.clear();
                        return WriteProgress::Done;
                    }
                }
                Source::Remote(remote) => {
                    if !remote.received.is_empty() {
                        begin(&mut self.is_begun, self.is_list, self.order.len(), protocol, out);
                    }
                    if !remote.write_value(protocol, out) {
                        let Some(error) = &remote.error else {
                            return remote.wants(window as u64).unwrap_or(WriteProgress::Wait);
                        };
                        if remote.is_in_value {
                            return WriteProgress::Broken;
                        }
                        *source = Source::Failed(error.clone());
                        continue;
                    }
                }
            }
            self.written += 1;
        }
        WriteProgress::Done
    }
}

/// Writes the length of a list before its first value.
fn begin(is_begun: &mut bool, is_list: bool, length: usize, protocol: Protocol, out: &mut OutputBuffer) {
    if !std::mem::replace(is_begun, true) && is_list {
        ReplyWriter { sink: out, protocol }.array(length);
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    fn list(order: &[usize]) -> ReplyMerge {
        ReplyMerge { policy: ResponsePolicy::InOrder, order: order.to_vec() }
    }

    /// Simulates the members that buffer replies, and a client that reads `step` bytes at a time.
    fn read(mut reply: LongReply, remote: &[(u64, Bytes)], protocol: Protocol, step: usize) -> (String, usize) {
        let mut out = OutputBuffer::default();
        let mut read = Vec::new();
        let mut most = 0;
        let mut remote: Vec<(u64, Bytes)> = remote.to_vec();
        loop {
            match reply.write(protocol, ReplyScope::Request, &mut out, 64) {
                WriteProgress::Fetch { id, bytes } => {
                    let (_, rest) = remote.iter_mut().find(|(remote, _)| *remote == id).unwrap();
                    let piece = rest.split_to(bytes as usize);
                    reply.receive(id, &piece);
                }
                WriteProgress::Done if !out.has_remaining() => return (String::from_utf8(read).unwrap(), most),
                WriteProgress::Done | WriteProgress::Wait | WriteProgress::Full => {}
                WriteProgress::Broken => return ("broken".to_owned(), most),
            }
            most = most.max(out.remaining());
            let count = step.min(out.remaining());
            read.extend_from_slice(&out.copy_to_bytes(count));
        }
    }

    fn remote(id: u64, reply: &Reply) -> (PartReply, (u64, Bytes)) {
        let bytes = reply.to_resp3();
        (PartReply::remote(id, bytes.len() as u64), (id, bytes))
    }

    #[test]
    fn a_value_is_fetched_as_fast_as_the_client_reads() {
        let value = Reply::Bulk(Bytes::from(vec![b'x'; 1000]));
        for step in [1, 7, 64, 5000] {
            let (part, there) = remote(1, &value);
            let (read, most) =
                read(LongReply::new([part], ResponsePolicy::Whole.into()).unwrap(), &[there], Protocol::Resp2, step);
            assert_eq!(read, format!("$1000\r\n{}\r\n", "x".repeat(1000)));
            assert!(most <= 3 * 64, "{most} bytes waited");
        }
    }

    #[test]
    fn a_list_is_put_together_from_several_members() {
        let bulk = |text: &str| Reply::Bulk(Bytes::copy_from_slice(text.as_bytes()));
        for (protocol, nil) in [(Protocol::Resp2, "$-1\r\n"), (Protocol::Resp3, "_\r\n")] {
            let (first, one) = remote(1, &Reply::Array(vec![bulk("a"), Reply::Nil]));
            let (third, two) = remote(2, &Reply::Array(vec![bulk(&"d".repeat(100)), bulk("")]));
            let parts = [first, PartReply::Here(Reply::Array(vec![bulk("b")])), third];
            let merge = list(&[0, 1, 0, 2, 2]);
            let reply = LongReply::new(parts, merge).unwrap();
            let expected = format!("*5\r\n$1\r\na\r\n$1\r\nb\r\n{nil}$100\r\n{}\r\n$0\r\n\r\n", "d".repeat(100));
            assert_eq!(read(reply, &[one, two], protocol, 3).0, expected);
        }
    }

    #[test]
    fn a_part_that_waits_for_its_turn_keeps_only_what_was_reserved_for_its_later_values() {
        const WINDOW: usize = 256 << 10;
        let value = Reply::Bulk(Bytes::from(vec![b'x'; 100_000]));
        for values in [1, 2, 3] {
            let (part, (_, mut rest)) = remote(1, &Reply::Array(vec![value.clone(); values]));
            let order = [&[0, 1][..], &vec![0; values - 1]].concat();
            let mut reply = LongReply::new([part, PartReply::remote(2, 100)], list(&order)).unwrap();
            let mut out = OutputBuffer::default();
            while let WriteProgress::Fetch { id: 1, bytes } =
                reply.write(Protocol::Resp2, ReplyScope::Request, &mut out, WINDOW)
            {
                reply.receive(1, &rest.split_to(bytes as usize));
            }
            assert!(out.remaining() > 100_000);
            drop(out);
            let received = &mut reply.remote(1).unwrap().received;
            received.clear();
            assert!(!received.try_reclaim(values * MIN_SHARED_VALUE + 1), "{values} values");
        }
    }

    #[test]
    fn a_lost_reply_is_an_error_before_its_first_byte_and_a_closed_connection_after_it() {
        let begin = |received: &[u8]| {
            let mut reply = LongReply::new([PartReply::remote(1, 100)], ResponsePolicy::Whole.into()).unwrap();
            let mut out = OutputBuffer::default();
            assert_eq!(
                reply.write(Protocol::Resp2, ReplyScope::Request, &mut out, 64),
                WriteProgress::Fetch { id: 1, bytes: 64 }
            );
            reply.receive(1, received);
            reply.write(Protocol::Resp2, ReplyScope::Request, &mut out, 64);
            reply.lose(1, Reply::error("NO"));
            (reply.write(Protocol::Resp2, ReplyScope::Request, &mut out, 64), out.into_bytes())
        };
        assert_eq!(begin(b""), (WriteProgress::Done, Bytes::from_static(b"-NO\r\n")));
        assert_eq!(begin(b"$93\r\nabc"), (WriteProgress::Broken, Bytes::from_static(b"$93\r\nabc")));
    }

    #[test]
    fn a_part_that_is_lost_is_not_taken_for_missing_keys() {
        let orders = [([0, 1, 1], "*3\r\n:1\r\n-NO\r\n-NO\r\n"), ([1, 1, 0], "-NO\r\n")];
        for (order, expected) in orders {
            let here = PartReply::Here(Reply::Array(vec![Reply::Integer(1)]));
            let parts = [here, PartReply::remote(1, 100)];
            let mut reply = LongReply::new(parts, list(&order)).unwrap();
            reply.fail(1, Reply::error("NO"));
            assert_eq!(read(reply, &[], Protocol::Resp2, 64).0, expected);
        }
    }

    #[test]
    fn values_that_are_lost_between_two_items_of_a_list_become_errors() {
        let parts = [PartReply::remote(1, 100)];
        let mut reply = LongReply::new(parts, list(&[0, 0])).unwrap();
        reply.receive(1, b"*2\r\n$1\r\na\r\n$9");
        reply.lose(1, Reply::error("NO"));
        assert_eq!(read(reply, &[], Protocol::Resp2, 64).0, "*2\r\n$1\r\na\r\n-NO\r\n");
    }

    #[test]
    fn an_error_of_one_part_is_the_whole_reply() {
        let error = Reply::error("ERR no");
        let parts = [PartReply::Here(error.clone()), PartReply::remote(1, 100)];
        let merge = list(&[0, 1]);
        assert_eq!(LongReply::new(parts, merge).err(), Some(error));
    }
}
