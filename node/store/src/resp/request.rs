//! Parses requests, without copying: arguments are slices of the read buffer.
//!
//! A request is an array of bulk strings, which Redis calls multibulk: `GET key` is `*2\r\n$3\r\nGET\r\n$3\r\nkey\r\n`.
//! If only a part of it has arrived, the parser remembers the arguments that are complete and continues behind them, so
//! a large request in many packets isn't parsed from its start each time. It allocates nothing for a length that is
//! only announced.
//!
//! The usual case, short lengths and a complete request, has functions of its own that are inlined. Their `_slow`
//! counterparts handle everything else.

use std::ops::Range;

use bytes::Bytes;

use super::{inline, integer};

/// Longest line with a count or a length. Redis reads up to 64 KiB before it gives up on one.
const MAX_HEADER: usize = 64;

/// Redis' own limit for an argument. A longer argument gets Redis' error text.
const NOBODY_ACCEPTS: i64 = 512 << 20;

/// Limits of one request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Bytes of one argument (Redis' `proto-max-bulk-len`).
    pub arg: usize,
    /// Number of arguments.
    pub args: usize,
    /// Bytes of the whole request.
    pub request: usize,
    /// Bytes of an inline command.
    pub inline: usize,
}

impl Default for Limits {
    fn default() -> Self {
        Self { arg: 64 << 20, args: 1 << 20, request: 128 << 20, inline: 64 << 10 }
    }
}

/// Why a client's input isn't a request. The client gets the text, which is Redis' where it has one, and its connection
/// is closed.
#[derive(Clone, Copy, Debug, thiserror::Error, PartialEq, Eq)]
pub enum ProtocolError {
    /// The line with the number of arguments is too long.
    #[error("too big mbulk count string")]
    LongCount,
    /// The number of arguments isn't a number, or above the limit.
    #[error("invalid multibulk length")]
    BadCount,
    /// The line with an argument's length is too long.
    #[error("too big bulk count string")]
    LongLength,
    /// This byte was found instead of the `$` before an argument's length.
    #[error("expected '$', got '{}'", .0.escape_ascii())]
    NoLength(u8),
    /// An argument's length isn't a number.
    #[error("invalid bulk length")]
    BadLength,
    /// An argument is above the limit.
    #[error("invalid bulk length: {length} bytes exceed the limit of {limit}")]
    LongArg { length: i64, limit: usize },
    /// An argument is longer than its length says.
    #[error("expected CRLF after a word")]
    NoEnd,
    /// The whole request is above the limit.
    #[error("request larger than {0} bytes")]
    LongRequest(usize),
    /// An inline command is above the limit.
    #[error("too big inline request")]
    LongInline,
    /// The quotes of an inline command don't match.
    #[error("unbalanced quotes in request")]
    Unbalanced,
    /// A web page could make a browser send commands in the body of an HTTP request.
    #[error("this port speaks the Redis protocol, not HTTP")]
    Http,
}

/// The request at the start of the buffer.
#[derive(Debug, PartialEq, Eq)]
pub enum Request {
    /// A request as an array of bulk strings. The caller has received its arguments.
    Multibulk,
    /// An inline command with its arguments, which are copies because quotes were removed.
    Inline(Vec<Bytes>),
    /// An empty array or line, which Redis ignores.
    Empty,
}

/// Parses the requests of one connection.
#[derive(Debug, Default)]
pub struct RequestParser {
    limits: Limits,
    /// Boxed, because an idle connection should take little memory.
    partial: Option<Box<Partial>>,
    /// How many bytes of an incomplete inline command were searched for its end.
    searched: usize,
}

/// A multibulk request of which only a part has arrived.
#[derive(Debug)]
struct Partial {
    progress: ParseProgress,
    /// The complete arguments, as ranges of the buffer.
    args: Vec<Range<usize>>,
}

/// How far a multibulk request was parsed.
#[derive(Clone, Copy, Debug)]
struct ParseProgress {
    /// The number of arguments that are not parsed yet.
    missing: usize,
    /// Where to continue in the buffer.
    position: usize,
    /// The length of the argument at `position`, if its line was parsed.
    length: Option<usize>,
}

impl RequestParser {
    /// A parser for a new connection.
    pub fn new(limits: Limits) -> Self {
        Self { limits, ..Self::default() }
    }

    /// Sets the limits for the following requests.
    pub fn set_limits(&mut self, limits: Limits) {
        self.limits = limits;
    }

    /// Parses the request at the start of the buffer. Returns it with its length, which the caller then removes from
    /// the buffer. None if it is incomplete: call again with the same buffer and more bytes at its end. After an error
    /// the rest of the input is meaningless.
    ///
    /// `on_arg` receives the arguments of a multibulk request. Discard what it received if the result is none.
    #[inline]
    pub fn next<'a>(
        &mut self,
        buffer: &'a [u8],
        mut on_arg: impl FnMut(&'a [u8]),
    ) -> Result<Option<(Request, usize)>, ProtocolError> {
        if self.partial.is_none()
            && let [b'*', ..] = buffer
            && let Some((missing, position)) = count(buffer, &self.limits)?
        {
            let start = ParseProgress { missing, position, length: None };
            let mut progress = start;
            if progress.read(buffer, &self.limits, |_, text| on_arg(text))? {
                let request = if missing == 0 { Request::Empty } else { Request::Multibulk };
                return Ok(Some((request, progress.position)));
            }
            self.partial = Some(Box::new(Partial { progress: start, args: Vec::new() }));
        }
        self.next_slow(buffer, on_arg)
    }

    /// As [`RequestParser::next`], for incomplete requests and inline commands.
    fn next_slow<'a>(
        &mut self,
        buffer: &'a [u8],
        on_arg: impl FnMut(&'a [u8]),
    ) -> Result<Option<(Request, usize)>, ProtocolError> {
        match self.partial.as_deref_mut() {
            Some(Partial { progress, args }) => {
                if !progress.read(buffer, &self.limits, |at, text| args.push(at..at + text.len()))? {
                    return Ok(None);
                }
                args.iter().map(|range| &buffer[range.clone()]).for_each(on_arg);
                let end = progress.position;
                self.partial = None;
                Ok(Some((Request::Multibulk, end)))
            }
            None if matches!(buffer, [] | [b'*', ..]) => Ok(None),
            None => self.inline(buffer),
        }
    }

    /// Discards an incomplete request. The next buffer must start with a new request.
    pub fn reset(&mut self) {
        self.partial = None;
        self.searched = 0;
    }

    /// Returns how many more bytes the current argument of an incomplete request needs, so that the caller can reserve
    /// them. `buffered` is the length of the buffer.
    pub fn missing_bytes(&self, buffered: usize) -> usize {
        let end = |Partial { progress, .. }: &Partial| progress.length.map(|length| progress.position + length + 2);
        self.partial.as_deref().and_then(end).map_or(0, |end| end.saturating_sub(buffered))
    }

    /// Returns how many arguments of an incomplete request are not parsed yet.
    pub fn missing_args(&self) -> Option<usize> {
        self.partial.as_ref().map(|partial| partial.progress.missing)
    }

    /// Returns how many arguments of an incomplete request are parsed.
    #[inline]
    pub fn parsed_args(&self) -> usize {
        self.partial.as_ref().map_or(0, |partial| partial.args.len())
    }

    /// Returns the memory for the positions of an incomplete request's arguments. It exceeds short arguments' own size.
    #[inline]
    pub fn allocated_bytes(&self) -> usize {
        self.partial.as_ref().map_or(0, |partial| partial.args.capacity() * size_of::<Range<usize>>())
    }

    /// Parses an inline command.
    fn inline(&mut self, buffer: &[u8]) -> Result<Option<(Request, usize)>, ProtocolError> {
        let Some(end) = memchr::memchr(b'\n', &buffer[self.searched..]).map(|at| self.searched + at) else {
            self.searched = buffer.len();
            return if buffer.len() > self.limits.inline { Err(ProtocolError::LongInline) } else { Ok(None) };
        };
        self.searched = 0;
        if end > self.limits.inline {
            return Err(ProtocolError::LongInline);
        }
        let args = inline::split(&buffer[..=end]).map_err(|_| ProtocolError::Unbalanced)?;
        match args.first() {
            None => Ok(Some((Request::Empty, end + 1))),
            Some(word) if word.eq_ignore_ascii_case(b"post") || word.eq_ignore_ascii_case(b"host:") => {
                Err(ProtocolError::Http)
            }
            Some(_) => Ok(Some((Request::Inline(args), end + 1))),
        }
    }
}

/// Parses the line `*n`. Returns the number of arguments, 0 if it is negative, and where the next line starts. None if
/// the line is incomplete.
#[inline]
fn count(buffer: &[u8], limits: &Limits) -> Result<Option<(usize, usize)>, ProtocolError> {
    match buffer.get(1..).and_then(short) {
        Some((number, length)) if number <= limits.args => Ok(Some((number, 1 + length))),
        _ => count_slow(buffer, limits),
    }
}

#[inline(never)]
fn count_slow(buffer: &[u8], limits: &Limits) -> Result<Option<(usize, usize)>, ProtocolError> {
    let line = header(buffer, 0).map_err(|()| ProtocolError::LongCount)?;
    let Some((number, end)) = line else { return Ok(None) };
    let count = number.filter(|n| *n <= limits.args as i64).ok_or(ProtocolError::BadCount)?;
    Ok(Some((usize::try_from(count).unwrap_or(0), end)))
}

impl ParseProgress {
    /// Parses arguments and passes each to `on_arg`, with its position. Returns false if some are incomplete.
    #[inline]
    fn read<'a>(
        &mut self,
        buffer: &'a [u8],
        limits: &Limits,
        mut on_arg: impl FnMut(usize, &'a [u8]),
    ) -> Result<bool, ProtocolError> {
        while self.missing > 0 {
            let (start, length) = match (self.length, buffer.get(self.position..).and_then(bulk_length)) {
                (Some(length), _) => (self.position, length),
                // The usual case.
                (None, Some((length, end)))
                    if length <= limits.arg && self.position + end + length <= limits.request =>
                {
                    (self.position + end, length)
                }
                _ => match self.bulk_length_slow(buffer, limits)? {
                    Some(length) => (self.position, length),
                    None => return Ok(false),
                },
            };
            match buffer.get(start..).and_then(|rest| rest.split_at_checked(length)) {
                Some((text, [b'\r', b'\n', ..])) => on_arg(start, text),
                Some((_, [_, _, ..])) => return Err(ProtocolError::NoEnd),
                _ => {
                    self.position = start;
                    self.length = Some(length);
                    return Ok(false);
                }
            }
            self.position = start + length + 2;
            self.length = None;
            self.missing -= 1;
        }
        Ok(true)
    }

    /// As [`bulk_length`]. Moves `position` behind the line. None if the line is incomplete.
    #[inline(never)]
    fn bulk_length_slow(&mut self, buffer: &[u8], limits: &Limits) -> Result<Option<usize>, ProtocolError> {
        match buffer.get(self.position) {
            None => return Ok(None),
            Some(b'$') => {}
            Some(other) => return Err(ProtocolError::NoLength(*other)),
        }
        let line = header(buffer, self.position).map_err(|()| ProtocolError::LongLength)?;
        let Some((number, end)) = line else { return Ok(None) };
        let length = number.filter(|length| *length >= 0).ok_or(ProtocolError::BadLength)?;
        if length > NOBODY_ACCEPTS {
            return Err(ProtocolError::BadLength);
        }
        if length > limits.arg as i64 {
            return Err(ProtocolError::LongArg { length, limit: limits.arg });
        }
        let length = length as usize;
        if end + length > limits.request {
            return Err(ProtocolError::LongRequest(limits.request));
        }
        self.position = end;
        Ok(Some(length))
    }
}

/// Parses a line at `start` that has a number after its first byte. Returns the number, if it is one, and where the
/// next line starts; none if the line is incomplete, and an error if it is too long.
fn header(buffer: &[u8], start: usize) -> Result<Option<(Option<i64>, usize)>, ()> {
    let window = &buffer[start..buffer.len().min(start + MAX_HEADER)];
    match memchr::memchr(b'\n', window) {
        Some(at) if at > 0 && window[at - 1] == b'\r' => Ok(Some((integer::parse(&window[1..at - 1]), start + at + 1))),
        Some(_) => Err(()),
        None if window.len() == MAX_HEADER => Err(()),
        None => Ok(None),
    }
}

/// Parses the line `$n`. Returns the number and the length of the line.
#[inline]
fn bulk_length(rest: &[u8]) -> Option<(usize, usize)> {
    let [b'$', line @ ..] = rest else { return None };
    short(line).map(|(number, end)| (number, end + 1))
}

/// Parses a line with up to three digits. Returns the number and the length of the line.
#[inline]
fn short(line: &[u8]) -> Option<(usize, usize)> {
    let digit = |byte: u8| usize::from(byte - b'0');
    match *line {
        [a @ b'0'..=b'9', b'\r', b'\n', ..] => Some((digit(a), 3)),
        [a @ b'1'..=b'9', b @ b'0'..=b'9', b'\r', b'\n', ..] => Some((digit(a) * 10 + digit(b), 4)),
        [a @ b'1'..=b'9', b @ b'0'..=b'9', c @ b'0'..=b'9', b'\r', b'\n', ..] => {
            Some((digit(a) * 100 + digit(b) * 10 + digit(c), 5))
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn all(input: &[u8]) -> (Vec<Vec<Bytes>>, Option<ProtocolError>) {
        torn(&[input])
    }

    /// Parses after each piece, as if each came in its own packet.
    fn torn(pieces: &[&[u8]]) -> (Vec<Vec<Bytes>>, Option<ProtocolError>) {
        let limits = Limits { arg: 1000, args: 100, request: 5000, inline: 300 };
        let mut parser = RequestParser::new(limits);
        let mut buffer = Vec::new();
        let mut commands = Vec::new();
        for piece in pieces {
            buffer.extend_from_slice(piece);
            loop {
                let mut args = Vec::new();
                match parser.next(&buffer, |on_arg| args.push(Bytes::copy_from_slice(on_arg))) {
                    Ok(Some((request, length))) => {
                        match request {
                            Request::Multibulk => commands.push(args),
                            Request::Inline(args) => commands.push(args),
                            Request::Empty => {}
                        }
                        buffer.drain(..length);
                    }
                    Ok(None) => break,
                    Err(error) => return (commands, Some(error)),
                }
            }
        }
        (commands, None)
    }

    fn frame(args: &[Vec<u8>]) -> Vec<u8> {
        let mut out = format!("*{}\r\n", args.len()).into_bytes();
        for word in args {
            out.extend(format!("${}\r\n", word.len()).into_bytes());
            out.extend(word);
            out.extend(b"\r\n");
        }
        out
    }

    fn commands() -> impl Strategy<Value = Vec<Vec<Vec<u8>>>> {
        let word = prop::collection::vec(prop_oneof![any::<u8>(), Just(b'\r'), Just(b'\n'), Just(b'$')], 0..30);
        prop::collection::vec(prop::collection::vec(word, 1..6), 1..6)
    }

    proptest! {
        #[test]
        fn a_stream_torn_anywhere_gives_the_same_commands(commands in commands()) {
            let stream: Vec<u8> = commands.iter().flat_map(|args| frame(args)).collect();
            let expected: Vec<Vec<Bytes>> =
                commands.into_iter().map(|args| args.into_iter().map(Bytes::from).collect()).collect();
            for at in 0..=stream.len() {
                prop_assert_eq!(torn(&[&stream[..at], &stream[at..]]), (expected.clone(), None));
            }
            let bytes: Vec<&[u8]> = stream.chunks(1).collect();
            prop_assert_eq!(torn(&bytes), (expected, None));
        }

        #[test]
        fn any_bytes_give_the_same_result_whole_and_torn(stream in prop::collection::vec(
            prop_oneof![any::<u8>(), Just(b'*'), Just(b'$'), Just(b'\r'), Just(b'\n'), b'0'..=b'9', Just(b'"')], 0..120))
        {
            let bytes: Vec<&[u8]> = stream.chunks(1).collect();
            prop_assert_eq!(torn(&bytes), all(&stream));
        }
    }

    #[test]
    fn inline_commands_and_empty_ones() {
        let (commands, error) = all(b"PING\r\n\r\n  \n*0\r\n*-1\r\nset k \"a b\"\n*1\r\n$4\r\nPING\r\n");
        assert_eq!(error, None);
        let texts: Vec<Vec<&[u8]>> = commands.iter().map(|args| args.iter().map(|w| &w[..]).collect()).collect();
        assert_eq!(texts, [vec![&b"PING"[..]], vec![b"set", b"k", b"a b"], vec![b"PING"]]);
    }

    #[test]
    fn invalid_requests_have_the_errors_of_redis() {
        let table: [(&[u8], ProtocolError); 16] = [
            (b"*x\r\n", ProtocolError::BadCount),
            (b"*101\r\n", ProtocolError::BadCount),
            (b"*+1\r\n", ProtocolError::BadCount),
            (b"*99999999999999999999\r\n", ProtocolError::BadCount),
            (b"*1\n", ProtocolError::LongCount),
            (b"*1\r\n:1\r\n", ProtocolError::NoLength(b':')),
            (b"*1\r\n$-1\r\n", ProtocolError::BadLength),
            (b"*1\r\n$01\r\nx\r\n", ProtocolError::BadLength),
            (b"*1\r\n$1001\r\n", ProtocolError::LongArg { length: 1001, limit: 1000 }),
            (b"*1\r\n$1\n", ProtocolError::LongLength),
            (b"*1\r\n$1\r\nabc", ProtocolError::NoEnd),
            (b"set 'k\r\n", ProtocolError::Unbalanced),
            (&[b'a'; 301], ProtocolError::LongInline),
            (&[b'*'; 64], ProtocolError::LongCount),
            (
                b"*1\r\n$1234567890123456789012345678901234567890123456789012345678901234567890",
                ProtocolError::LongLength,
            ),
            (b"*1\r\n$9223372036854775807\r\n", ProtocolError::BadLength),
        ];
        for (bytes, expected) in table {
            assert_eq!(all(bytes), (vec![], Some(expected)), "{:?}", bytes.escape_ascii().to_string());
        }
        assert_eq!(ProtocolError::NoLength(b':').to_string(), "expected '$', got ':'");
    }

    #[test]
    fn requests_have_a_limit() {
        let args = vec![vec![b'x'; 900]; 6];
        assert_eq!(all(&frame(&args)), (vec![], Some(ProtocolError::LongRequest(5000))));
    }

    #[test]
    fn announced_lengths_reserve_nothing() {
        let mut parser = RequestParser::default();
        let buffer = b"*1048576\r\n$67108864\r\n";
        assert_eq!(parser.next(buffer, |_| panic!("no on_arg is there")), Ok(None));
        assert_eq!(parser.partial.as_ref().map(|partial| partial.args.capacity()), Some(0));
        assert_eq!(parser.missing_bytes(buffer.len()), (64 << 20) + 2);
    }

    #[test]
    fn an_incomplete_request_can_be_forgotten() {
        let mut parser = RequestParser::default();
        let mut args = Vec::new();
        assert_eq!(parser.next(b"*2\r\n$3\r\nGET\r\n$1", |_| {}), Ok(None));
        parser.reset();
        assert_eq!(
            parser.next(b"*1\r\n$4\r\nPING\r\n", |on_arg| args.push(on_arg)),
            Ok(Some((Request::Multibulk, 14)))
        );
        assert_eq!(args, [b"PING"]);
    }
}
