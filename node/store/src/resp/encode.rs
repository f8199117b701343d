//! Writes replies in the protocol version of the client.
//!
//! Usually a command returns a [`Reply`], which is encoded afterwards. `GET` and `MGET` instead write values with a
//! [`ReplyWriter`], from the entry to the connection's output, because that saves a copy of each value.

use bytes::{Bytes, BytesMut};

use super::{
    Error, Reply,
    listing::{Listing, Shape},
    reply::DAMAGED_VALUE,
};
use crate::{
    compression::Compressed,
    entries::{MIN_SHARED_VALUE, collection::Measure},
};

/// Longest line with a number, such as `$5\r\n`: the type, a sign, 19 digits and the line's end, rounded up.
const LONGEST_HEADER: usize = 24;
/// Floating-point integers up to this are exact.
const EXACT: f64 = 9_007_199_254_740_992.0;
/// Values of this size and above are not copied.
pub(super) const MIN_SHARED_BYTES: usize = 16 << 10;

/// The output that a reply is written to.
pub trait Sink {
    /// Appends bytes as they are.
    fn put(&mut self, bytes: &[u8]);
    /// Appends a whole bulk string: the line with its length, the string and the line's end.
    fn put_string(&mut self, string: &[u8]);
    /// Appends a bulk string's content only. A sink may share it instead of copying it.
    fn put_value(&mut self, value: &Bytes);
    /// Appends the items of a listing. A sink may encode them later.
    fn put_items(&mut self, mut items: ItemEncoder) {
        while items.write_page(self) {}
    }
    /// Appends a whole bulk string. A sink may expand it later.
    fn put_compressed(&mut self, value: &Compressed) {
        put_expanded(value, self);
    }
}

/// Writes a compressed value as a bulk string, or an error of the same size, which may have been announced already.
pub(super) fn put_expanded(value: &Compressed, out: &mut (impl Sink + ?Sized)) {
    let padding = string_size(value.plain_length()).saturating_sub("-\r\n".len() + DAMAGED_VALUE.len());
    match value.dictionary.expand(&value.frame) {
        Some(plain) => out.put_string(&plain),
        None => line(b'-', &(DAMAGED_VALUE.to_owned() + &" ".repeat(padding)), out),
    }
}

/// Returns the encoded size of a bulk string with this length.
pub(super) fn string_size(length: usize) -> usize {
    "$\r\n\r\n".len() + (length as u32 | 1).ilog10() as usize + 1 + length
}

impl Sink for BytesMut {
    fn put(&mut self, bytes: &[u8]) {
        self.extend_from_slice(bytes);
    }

    fn put_string(&mut self, string: &[u8]) {
        self.reserve(LONGEST_HEADER + string.len() + 2);
        if let Some((line, length)) = short_header(b'$', string.len() as i64) {
            let end = self.len() + length;
            // Copies a constant number of bytes, which takes no call, and drops the surplus.
            self.extend_from_slice(&line);
            self.truncate(end);
        } else {
            header(b'$', string.len() as i64, self);
        }
        self.extend_from_slice(string);
        self.extend_from_slice(b"\r\n");
    }

    fn put_value(&mut self, value: &Bytes) {
        self.extend_from_slice(value);
    }
}

/// The protocol version of a connection.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Protocol {
    /// The version that every connection starts with.
    #[default]
    Resp2,
    /// After `HELLO 3`.
    Resp3,
}

/// Determines how reply types are encoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Dialect {
    Resp2,
    Resp3,
    /// For another node: RESP3, but with `*-1` for [`Reply::NilArray`]. The node needs it if its client uses RESP2.
    Peer,
}

impl From<Protocol> for Dialect {
    fn from(protocol: Protocol) -> Self {
        if protocol == Protocol::Resp3 { Self::Resp3 } else { Self::Resp2 }
    }
}

/// The items of a [`Listing`] that are not written yet.
#[derive(Clone, Debug)]
pub struct ItemEncoder {
    listing: Listing,
    dialect: Dialect,
}

impl ItemEncoder {
    pub(super) fn size_hint(&self) -> usize {
        self.listing.size_hint
    }

    /// Returns the exact encoded size of all items. It comes from cached sums, because a pipeline of `HGETALL`s that
    /// each visit every element would block the stream from another node for seconds.
    pub(super) fn size(&self) -> usize {
        let Listing { elements, shape, .. } = &self.listing;
        let names = || elements.sum(Measure::EncodedNames, |element| count(|out| out.put_string(element.name)));
        let values = || elements.sum(Measure::EncodedValues, |element| count(|out| out.put_string(element.data)));
        match shape {
            Shape::Names | Shape::Members => names(),
            Shape::Values => values(),
            Shape::Fields => names() + values(),
            Shape::Scores => {
                let dialect = self.dialect;
                let measure = if dialect == Dialect::Resp2 { Measure::Resp2Scores } else { Measure::Resp3Scores };
                let scores = elements.sum(measure, |element| count(|out| write_double(element.score(), dialect, out)));
                elements.length() * count(|out| begin_pair(dialect, out)) + names() + scores
            }
        }
    }

    /// Writes the items of the next page. Returns whether more pages remain.
    pub(super) fn write_page(&mut self, out: &mut (impl Sink + ?Sized)) -> bool {
        let Listing { elements, shape, .. } = &mut self.listing;
        elements.read_page(|element, page| match shape {
            Shape::Names | Shape::Members => put_part(element.name, page, out),
            Shape::Values => put_part(element.data, page, out),
            Shape::Fields => {
                put_part(element.name, page, out);
                put_part(element.data, page, out);
            }
            Shape::Scores => {
                begin_pair(self.dialect, out);
                put_part(element.name, page, out);
                write_double(element.score(), self.dialect, out);
            }
        })
    }
}

/// Writes a part of a page as a bulk string. The sink may share a long one.
#[inline]
fn put_part(part: &[u8], page: &Bytes, out: &mut (impl Sink + ?Sized)) {
    if part.len() < MIN_SHARED_BYTES {
        return out.put_string(part);
    }
    header(b'$', part.len() as i64, out);
    out.put_value(&page.slice_ref(part));
    out.put(b"\r\n");
}

/// Returns the number of bytes that `write` writes.
fn count(write: impl FnOnce(&mut ByteCounter)) -> usize {
    let mut counter = ByteCounter(0);
    write(&mut counter);
    counter.0
}

struct ByteCounter(usize);

impl Sink for ByteCounter {
    fn put(&mut self, bytes: &[u8]) {
        self.0 += bytes.len();
    }

    fn put_string(&mut self, string: &[u8]) {
        self.0 += string_size(string.len());
    }

    fn put_value(&mut self, value: &Bytes) {
        self.put(value);
    }
}

/// A reply type that contains other replies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Aggregate {
    Array,
    Set,
    Map,
    Pairs,
}

impl Aggregate {
    /// Writes the aggregate's header. `length` counts pairs for `Map` and `Pairs`, and otherwise items.
    pub(super) fn begin(self, length: usize, dialect: Dialect, out: &mut (impl Sink + ?Sized)) {
        let length = length as i64;
        match (self, dialect) {
            (Self::Array, _) | (Self::Set, Dialect::Resp2) | (Self::Pairs, Dialect::Resp3) => header(b'*', length, out),
            (Self::Map | Self::Pairs, Dialect::Resp2) => header(b'*', length * 2, out),
            (Self::Set, _) => header(b'~', length, out),
            (Self::Map, _) => header(b'%', length, out),
            // Nodes never send each other pushes, so the push type marks `Pairs`.
            (Self::Pairs, Dialect::Peer) => header(b'>', length, out),
        }
    }
}

/// Writes the header of one pair of [`Reply::Pairs`].
pub(super) fn begin_pair(dialect: Dialect, out: &mut (impl Sink + ?Sized)) {
    if dialect == Dialect::Resp3 {
        out.put(b"*2\r\n");
    }
}

/// Takes the values of a read straight from their entries.
pub trait ValueWriter {
    /// Starts an array. Exactly `length` values must follow.
    fn array(&mut self, length: usize);
    /// Copies a bulk string.
    fn bulk(&mut self, value: &[u8]);
    /// Adds a bulk string that may be shared.
    fn shared_bulk(&mut self, value: &Bytes);
    /// Adds a bulk string that may be expanded later.
    fn compressed(&mut self, value: Compressed);
    /// Adds the reply for a key that doesn't exist.
    fn nil(&mut self);
    /// Adds the item of a list for a key that holds a collection.
    fn collection(&mut self) {
        self.nil();
    }
}

/// Writes values to a connection's output without building a [`Reply`].
pub struct ReplyWriter<'a> {
    /// The connection's output, to which the reply is appended.
    pub sink: &'a mut (dyn Sink + 'static),
    /// Decides how nil is written.
    pub protocol: Protocol,
}

impl ValueWriter for ReplyWriter<'_> {
    #[inline]
    fn array(&mut self, length: usize) {
        header(b'*', length as i64, self.sink);
    }

    #[inline]
    fn bulk(&mut self, value: &[u8]) {
        self.sink.put_string(value);
    }

    #[inline]
    fn shared_bulk(&mut self, value: &Bytes) {
        header(b'$', value.len() as i64, self.sink);
        self.sink.put_value(value);
        self.sink.put(b"\r\n");
    }

    fn compressed(&mut self, value: Compressed) {
        self.sink.put_compressed(&value);
    }

    #[inline]
    fn nil(&mut self) {
        self.sink.put(if self.protocol == Protocol::Resp3 { b"_\r\n" } else { b"$-1\r\n" });
    }
}

/// Builds a reply that has to wait for earlier ones. Start with [`Reply::Nil`]. An array of one value becomes that
/// value, as [`ResponsePolicy::InOrder`](crate::commands::ResponsePolicy::InOrder) allows.
impl ValueWriter for Reply {
    fn array(&mut self, length: usize) {
        if length != 1 {
            *self = Self::Array(Vec::with_capacity(length));
        }
    }

    fn bulk(&mut self, value: &[u8]) {
        self.add_value(Self::Bulk(Bytes::copy_from_slice(value)));
    }

    fn shared_bulk(&mut self, value: &Bytes) {
        self.add_value(Self::Bulk(value.clone()));
    }

    fn compressed(&mut self, value: Compressed) {
        self.add_value(Self::Compressed(Box::new(value)));
    }

    fn nil(&mut self) {
        self.add_value(Self::Nil);
    }
}

impl Reply {
    #[inline]
    fn add_value(&mut self, value: Self) {
        if let Self::Array(items) = self { items.push(value) } else { *self = value }
    }

    /// Appends the reply in a client's protocol version.
    pub fn encode(&self, protocol: Protocol, out: &mut (impl Sink + ?Sized)) {
        write(self, protocol.into(), out);
    }

    /// Encodes the reply for another node, which decodes it by [`Reply::from_resp3`].
    pub fn to_resp3(&self) -> Bytes {
        if *self == Self::OK {
            return Bytes::from_static(b"+OK\r\n");
        }
        let mut out = BytesMut::with_capacity(self.size_hint());
        self.encode_for_peer(&mut out);
        out.freeze()
    }

    /// As [`Reply::to_resp3`], to an output that may share long values.
    pub fn encode_for_peer(&self, out: &mut (impl Sink + ?Sized)) {
        write(self, Dialect::Peer, out);
    }

    /// Estimates the length of the encoded reply.
    #[inline]
    pub fn size_hint(&self) -> usize {
        if let Self::Bulk(value) = self { value.len() + 16 } else { self.size_of_other() }
    }

    fn size_of_other(&self) -> usize {
        match self {
            Self::Compressed(value) => value.plain_length() + 16,
            Self::Verbatim(text) => text.len() + 20,
            Self::Status(text) => text.len() + 3,
            Self::Error(error) => error.size_hint() + 3,
            Self::Array(items) | Self::Set(items) | Self::NextItems(items) | Self::Push(items) => {
                16 + items.iter().map(Self::size_hint).sum::<usize>()
            }
            Self::Map(pairs) | Self::Pairs(pairs) => {
                16 + pairs.iter().map(|(key, value)| key.size_hint() + value.size_hint()).sum::<usize>()
            }
            Self::Listing(listing) => listing.size_hint,
            _ => 24,
        }
    }
}

fn write(reply: &Reply, dialect: Dialect, out: &mut (impl Sink + ?Sized)) {
    match reply {
        // The most frequent reply is written in one piece.
        Reply::Simple("OK") => out.put(b"+OK\r\n"),
        Reply::Simple(text) => line(b'+', text, out),
        Reply::Status(text) => line(b'+', text, out),
        Reply::Error(error) => write_error(error, dialect, out),
        Reply::Integer(n) => header(b':', *n, out),
        Reply::Bulk(value) if value.len() < MIN_SHARED_VALUE => out.put_string(value),
        Reply::Bulk(value) => {
            header(b'$', value.len() as i64, out);
            out.put_value(value);
            out.put(b"\r\n");
        }
        Reply::Compressed(value) => out.put_compressed(value),
        Reply::Verbatim(text) if dialect == Dialect::Resp2 => out.put_string(text.as_bytes()),
        Reply::Verbatim(text) => {
            header(b'=', text.len() as i64 + 4, out);
            out.put(b"txt:");
            out.put(text.as_bytes());
            out.put(b"\r\n");
        }
        Reply::Nil if dialect == Dialect::Resp2 => out.put(b"$-1\r\n"),
        Reply::NilArray if dialect != Dialect::Resp3 => out.put(b"*-1\r\n"),
        Reply::Nil | Reply::NilArray => out.put(b"_\r\n"),
        Reply::Double(n) => write_double(*n, dialect, out),
        Reply::Boolean(b) if dialect == Dialect::Resp2 => header(b':', i64::from(*b), out),
        Reply::Boolean(b) => out.put(if *b { b"#t\r\n" } else { b"#f\r\n" }),
        Reply::Push(items) if dialect == Dialect::Resp3 => {
            header(b'>', items.len() as i64, out);
            for item in items {
                write(item, dialect, out);
            }
        }
        Reply::Array(items) | Reply::Push(items) => list(Aggregate::Array, items, dialect, out),
        Reply::ArrayHeader(length) => header(b'*', *length as i64, out),
        Reply::NextItems(items) => items.iter().for_each(|item| write(item, dialect, out)),
        Reply::Set(items) => list(Aggregate::Set, items, dialect, out),
        Reply::Map(items) => pairs(Aggregate::Map, items, dialect, out),
        Reply::Pairs(items) => pairs(Aggregate::Pairs, items, dialect, out),
        Reply::Listing(listing) => write_listing(listing, dialect, out),
    }
}

#[cold]
fn write_error(error: &Error, dialect: Dialect, out: &mut (impl Sink + ?Sized)) {
    let (kind, text) = if dialect == Dialect::Peer { error.for_peer() } else { (b'-', error.text()) };
    line(kind, &text, out);
}

#[inline(never)]
fn write_listing(listing: &Listing, dialect: Dialect, out: &mut (impl Sink + ?Sized)) {
    let kind = match listing.shape {
        Shape::Names | Shape::Values => Aggregate::Array,
        Shape::Members => Aggregate::Set,
        Shape::Fields => Aggregate::Map,
        Shape::Scores => Aggregate::Pairs,
    };
    kind.begin(listing.elements.length(), dialect, out);
    out.put_items(ItemEncoder { listing: listing.clone(), dialect });
}

fn write_double(n: f64, dialect: Dialect, out: &mut (impl Sink + ?Sized)) {
    let mut digits = itoa::Buffer::new();
    // Most scores are whole numbers, which are much faster to write.
    let is_whole = n.abs() < EXACT && (n as i64 as f64).to_bits() == n.to_bits();
    let text = if is_whole { digits.format(n as i64) } else { &double(n) };
    if dialect == Dialect::Resp2 { out.put_string(text.as_bytes()) } else { line(b',', text, out) }
}

fn pairs(kind: Aggregate, items: &[(Reply, Reply)], dialect: Dialect, out: &mut (impl Sink + ?Sized)) {
    kind.begin(items.len(), dialect, out);
    for (first, second) in items {
        if kind == Aggregate::Pairs {
            begin_pair(dialect, out);
        }
        write(first, dialect, out);
        write(second, dialect, out);
    }
}

fn list(kind: Aggregate, items: &[Reply], dialect: Dialect, out: &mut (impl Sink + ?Sized)) {
    kind.begin(items.len(), dialect, out);
    for item in items {
        write(item, dialect, out);
    }
}

/// Writes a line with a number, such as `$5\r\n` or `:-1\r\n`.
fn header(kind: u8, n: i64, out: &mut (impl Sink + ?Sized)) {
    if let Some((line, length)) = short_header(kind, n) {
        return out.put(&line[..length]);
    }
    let mut text = itoa::Buffer::new();
    let digits = text.format(n).as_bytes();
    let mut line = [kind; LONGEST_HEADER];
    line[1..=digits.len()].copy_from_slice(digits);
    line[digits.len() + 1..][..2].copy_from_slice(b"\r\n");
    out.put(&line[..digits.len() + 3]);
}

/// As [`header`], for up to three digits: the line, and its length within the eight bytes.
#[inline]
fn short_header(kind: u8, n: i64) -> Option<([u8; 8], usize)> {
    let n = u16::try_from(n).ok()?;
    let digit = |n: u16| b'0' + (n % 10) as u8;
    Some(match n {
        0..=9 => ([kind, digit(n), b'\r', b'\n', 0, 0, 0, 0], 4),
        10..=99 => ([kind, digit(n / 10), digit(n), b'\r', b'\n', 0, 0, 0], 5),
        100..=999 => ([kind, digit(n / 100), digit(n / 10), digit(n), b'\r', b'\n', 0, 0], 6),
        _ => return None,
    })
}

/// Writes a line of text. CR and LF would end it, so they become spaces.
fn line(kind: u8, text: &str, out: &mut (impl Sink + ?Sized)) {
    out.put(&[kind]);
    if text.contains(['\r', '\n']) {
        out.put(text.replace(['\r', '\n'], " ").as_bytes());
    } else {
        out.put(text.as_bytes());
    }
    out.put(b"\r\n");
}

/// Formats a number as Redis does: `inf`, `-inf`, `nan`, or the shortest decimal that parses to the same number, with
/// an exponent if that is much shorter.
pub fn double(n: f64) -> String {
    let is_integer = n.abs() <= 2_f64.powi(62) && n.fract() == 0.0;
    if is_integer {
        return format!("{n:.0}");
    }
    if (1e-3..1e4).contains(&n.abs()) {
        return n.to_string();
    }
    let scientific = format!("{n:e}");
    let Some((digits, Ok(exponent))) =
        scientific.split_once('e').map(|(digits, exponent)| (digits, exponent.parse::<i32>()))
    else {
        return scientific.to_lowercase();
    };
    let count = digits.bytes().filter(u8::is_ascii_digit).count() as i32;
    // The decimal exponent of the last digit.
    let scale = exponent + 1 - count;
    let is_plain = if scale >= 0 { exponent < count + 7 } else { scale > -7 || exponent.abs() < 4 };
    if is_plain { n.to_string() } else { format!("{digits}e{exponent:+}") }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn both(reply: &Reply) -> (String, String) {
        let text = |protocol| {
            let mut out = BytesMut::new();
            reply.encode(protocol, &mut out);
            String::from_utf8(out.to_vec()).unwrap()
        };
        (text(Protocol::Resp2), text(Protocol::Resp3))
    }

    #[test]
    fn lengths_and_integers_are_decimal() {
        let edges = (0..19).map(|digits| 10_i64.pow(digits)).flat_map(|edge| [edge - 1, edge, edge + 1, -edge]);
        for n in edges.chain(0..1200).chain([i64::MIN, i64::MAX]) {
            assert_eq!(both(&Reply::Integer(n)).0, format!(":{n}\r\n"));
        }
        for length in [0, 9, 10, 99, 100, 999, 1000, 12_345] {
            let mut out = BytesMut::from(&b"before"[..]);
            out.put_string(&vec![b'x'; length]);
            assert_eq!(out, format!("before${length}\r\n{}\r\n", "x".repeat(length)));
        }
    }

    #[test]
    fn every_type_is_written_in_both_versions() {
        let key = || Reply::text("k");
        let table = [
            (Reply::OK, "+OK\r\n", "+OK\r\n"),
            (Reply::Status("a\r\nb".into()), "+a  b\r\n", "+a  b\r\n"),
            (Reply::error("ERR no\nway"), "-ERR no way\r\n", "-ERR no way\r\n"),
            (Reply::Integer(-7), ":-7\r\n", ":-7\r\n"),
            (Reply::Bulk(Bytes::from_static(b"")), "$0\r\n\r\n", "$0\r\n\r\n"),
            (Reply::Verbatim("hi".into()), "$2\r\nhi\r\n", "=6\r\ntxt:hi\r\n"),
            (Reply::Nil, "$-1\r\n", "_\r\n"),
            (Reply::NilArray, "*-1\r\n", "_\r\n"),
            (Reply::Double(1.5), "$3\r\n1.5\r\n", ",1.5\r\n"),
            (Reply::Double(f64::NEG_INFINITY), "$4\r\n-inf\r\n", ",-inf\r\n"),
            (Reply::Boolean(true), ":1\r\n", "#t\r\n"),
            (Reply::Boolean(false), ":0\r\n", "#f\r\n"),
            (Reply::Array(vec![key(), Reply::Nil]), "*2\r\n$1\r\nk\r\n$-1\r\n", "*2\r\n$1\r\nk\r\n_\r\n"),
            (Reply::Set(vec![key()]), "*1\r\n$1\r\nk\r\n", "~1\r\n$1\r\nk\r\n"),
            (Reply::Map(vec![(key(), Reply::Integer(1))]), "*2\r\n$1\r\nk\r\n:1\r\n", "%1\r\n$1\r\nk\r\n:1\r\n"),
        ];
        for (reply, resp2, resp3) in table {
            assert_eq!(both(&reply), (resp2.to_owned(), resp3.to_owned()), "{reply:?}");
        }
    }
}
