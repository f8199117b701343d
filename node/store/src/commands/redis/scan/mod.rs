//! `SCAN` over all partitions.
//!
//! A cursor holds a partition and a position in the hash order of that partition's entries (rule C2, cursors). No node
//! keeps state for it, so a client may continue on any node, at any time, and a position stays valid while the hash
//! table grows and shrinks.
//!
//! [`ClusterScan`] serves a client's `SCAN`. It sends a `SCAN` with the bare position to one partition after the other
//! until it has `COUNT` keys; the handler `scan` executes these. For example, with cursor 0 and three keys in partition
//! 0:
//!
//! ```text
//! client: SCAN 0 COUNT 10  →  partition 0: SCAN 0 COUNT 10  →  [0, 3 keys, 3]    0 is the end of the partition
//!                             partition 1: SCAN 0 COUNT 10  →  [p, 9 keys, 10]   10 entries were examined
//! reply:  [partition 1 and p, 12 keys]
//! ```

mod all_keys;

use std::ops::ControlFlow;

use bytes::Bytes;

pub use self::all_keys::AllKeys;
use super::elements::parse_cursor;
use crate::{
    commands::{
        Args,
        call::{CommandCall, CommandResult},
        copy_args, errors,
        glob::Matcher,
    },
    entries::{Entry, HASH_BITS, Listed, SCAN_STEP_BITS, Value, mix},
    partition::Partition,
    resp::{Reply, integer},
};

/// Redis' default for `COUNT`.
pub(crate) const DEFAULT_COUNT: usize = 10;
/// Maximum entries that a partition examines for one request, whatever `COUNT` says, because the partition is locked
/// meanwhile.
const MAX_COUNT: usize = 10_000;
/// Longest pattern, in bytes. Each partition gets a copy.
pub(crate) const MAX_PATTERN: usize = 1 << 10;
/// A partition returns its cursor once it has found keys with this many bytes.
const MAX_PAGE_BYTES: usize = 512 << 10;
/// Most arguments after the cursor. Each option may be repeated.
const MAX_OPTIONS: usize = 12;
/// A `SCAN` ends after it has examined this many entries, also if it has found no key: other connections wait for it.
const MAX_EXAMINED: usize = MAX_COUNT;
/// Maximum partitions that are queried concurrently. Each query may be a round trip to another node, and delays the
/// commands behind it on that stream.
const MAX_WIDTH: u16 = 32;
/// While too few keys match, each request examines this many times as many entries as the one before, up to a limit.
const STEP_GROWTH: usize = 4;
const MAX_GROWN_STEP: usize = 1000;
/// Most requests to partitions for one `SCAN`, which otherwise could visit thousands of empty ones.
const MAX_REQUESTS: usize = 256;

/// Bits of a cursor for the position, without those that are always zero. The partition is above them.
const POSITION_BITS: u32 = HASH_BITS - SCAN_STEP_BITS;

/// Where a scan continues. As a number it is below 2^53, up to which JavaScript's numbers are exact.
#[derive(Clone, Copy, Debug, PartialEq)]
struct Cursor {
    partition: u16,
    position: u64,
}

impl Cursor {
    fn parse(text: &[u8]) -> Result<Self, Reply> {
        parse_cursor(text).map(Self::decode).ok_or_else(|| Reply::error("ERR invalid cursor"))
    }

    fn decode(cursor: u64) -> Self {
        let partition = u16::try_from(cursor >> POSITION_BITS).unwrap_or(u16::MAX);
        Self { partition, position: (cursor & ((1 << POSITION_BITS) - 1)) << SCAN_STEP_BITS }
    }

    fn encode(self) -> u64 {
        u64::from(self.partition) << POSITION_BITS | self.position >> SCAN_STEP_BITS
    }
}

/// The arguments after the cursor.
struct Options<'a> {
    count: usize,
    pattern: Option<&'a [u8]>,
    kind: Option<&'a [u8]>,
    with_stale: bool,
}

impl<'a> Options<'a> {
    fn parse(args: &Args<'a>) -> Result<Self, Reply> {
        let mut options = Self { count: DEFAULT_COUNT, pattern: None, kind: None, with_stale: false };
        if args.len() > MAX_OPTIONS {
            return Err(errors::syntax());
        }
        let mut words = args.iter().copied();
        while let Some(name) = words.next() {
            if name.eq_ignore_ascii_case(b"WITHSTALE") {
                options.with_stale = true;
                continue;
            }
            let value = words.next().ok_or_else(errors::syntax)?;
            match &name.to_ascii_uppercase()[..] {
                b"COUNT" => {
                    let count = integer::parse(value).ok_or_else(errors::not_an_integer)?;
                    let count = usize::try_from(count).ok().filter(|count| *count > 0).ok_or_else(errors::syntax)?;
                    options.count =
                        mutant!("scan_looks_at_as_many_entries_as_a_client_says", count.min(MAX_COUNT), count);
                }
                b"MATCH" if value.len() > MAX_PATTERN => {
                    return Err(Reply::error(format!("ERR the pattern has more than {MAX_PATTERN} bytes")));
                }
                b"MATCH" => options.pattern = Some(value),
                b"TYPE" if value.len() <= MAX_PATTERN => options.kind = Some(value),
                _ => return Err(errors::syntax()),
            }
        }
        Ok(options)
    }

    /// Whether an entry passes `TYPE`.
    fn accepts(&self, entry: &Entry<'_>) -> bool {
        let is_of = |kind: &&[u8]| match entry.value() {
            Value::Collection(collection) => kind.eq_ignore_ascii_case(collection.kind().name().as_bytes()),
            Value::Embedded(_) | Value::Shared(_) | Value::Compressed(_) => kind.eq_ignore_ascii_case(b"string"),
        };
        self.kind.as_ref().is_none_or(is_of)
    }
}

/// One `SCAN` of a client. Execute what [`ClusterScan::next_requests`] returns and pass the replies to
/// [`ClusterScan::on_replies`], until that returns the client's reply.
#[derive(Clone, Debug, PartialEq)]
pub struct ClusterScan {
    partition: u16,
    partitions: u16,
    position: u64,
    /// The arguments of each request before the position, starting with the command's name.
    request: Vec<Bytes>,
    /// The arguments after the cursor, without `COUNT`.
    options: Vec<Bytes>,
    /// Keys that the client wants.
    count: usize,
    /// Entries that a partition examines for the next request.
    step: usize,
    keys: Vec<Reply>,
    requests: usize,
    examined: usize,
    purpose: ScanMode,
    /// The number of partitions to query concurrently in the next step.
    width: u16,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ScanMode {
    /// The reply has some keys, and a cursor for more.
    Page,
    /// The reply has the first keys that are found, however long that takes.
    FirstKeys,
}

/// A scan yields to the thread's other clients after examining this many entries.
const PAUSE_AFTER: usize = MAX_COUNT;

impl ClusterScan {
    /// Returns two scans that together cover all keys, and each end at their first keys: one from a random cursor to
    /// the end, and one for the keys before that cursor.
    pub fn from_random_place(random: u64, partitions: u16) -> [Self; 2] {
        let partition = (mix(random) % u64::from(partitions.max(1))) as u16;
        let scan = |cursor, partitions| Self {
            purpose: ScanMode::FirstKeys,
            ..Self::new(vec![Bytes::from_static(b"SCAN")], cursor, DEFAULT_COUNT, partitions)
        };
        let place = Cursor { partition, ..Cursor::decode(random) };
        [scan(place, partitions), scan(Cursor::decode(0), partition + 1)]
    }

    /// Parses a client's `SCAN`.
    pub(crate) fn begin(args: &Args<'_>, partitions: u16) -> Result<Self, Reply> {
        let cursor = Cursor::parse(args[1])?;
        let Options { count, pattern, kind, with_stale } = Options::parse(&args[2..])?;
        let filters = [pattern.map(|pattern| [&b"MATCH"[..], pattern]), kind.map(|kind| [&b"TYPE"[..], kind])];
        let mut options: Vec<_> = filters.iter().flatten().flat_map(|option| copy_args(option)).collect();
        options.extend(with_stale.then_some(Bytes::from_static(b"WITHSTALE")));
        Ok(Self { options, ..Self::new(vec![Bytes::from_static(b"SCAN")], cursor, count, partitions) })
    }

    /// Begins one page of a scan command other than `SCAN`. Partitions get `request`, followed by the position and
    /// `COUNT`.
    pub(crate) fn page(request: Vec<Bytes>, cursor: &[u8], count: usize, partitions: u16) -> Result<Self, Reply> {
        Ok(Self::new(request, Cursor::parse(cursor)?, count.min(MAX_COUNT), partitions))
    }

    fn new(request: Vec<Bytes>, cursor: Cursor, count: usize, partitions: u16) -> Self {
        Self {
            partition: cursor.partition,
            partitions,
            position: cursor.position,
            request,
            options: Vec::new(),
            count,
            step: count,
            keys: Vec::new(),
            requests: 0,
            examined: 0,
            purpose: ScanMode::Page,
            width: 1,
        }
    }

    /// Returns the next partitions with their requests, which may be sent concurrently. Empty if the client's cursor is
    /// beyond the last partition; then call [`ClusterScan::reply`].
    pub fn next_requests(&self) -> Vec<(Partition, Vec<Bytes>)> {
        let end = self.partition.saturating_add(self.width).min(self.partitions);
        let request = |partition: u16| {
            let position = if partition == self.partition { self.position } else { 0 };
            let mut args = self.request.clone();
            args.push(Bytes::from(position.to_string()));
            args.extend_from_slice(&self.options);
            args.extend([Bytes::from_static(b"COUNT"), Bytes::from(self.step.to_string())]);
            (Partition(partition), args)
        };
        (self.partition..end).map(request).collect()
    }

    /// Adds the replies to the last requests, in their order, without the keys that `is_shown` rejects. Returns the
    /// client's reply once it is complete.
    pub fn on_replies(&mut self, replies: Vec<Reply>, is_shown: impl Fn(&[u8]) -> bool) -> Option<Reply> {
        let keys = self.keys.len();
        for reply in replies {
            let partition = self.partition;
            let done = self.on_reply(reply, &is_shown);
            if done.is_some() {
                return done;
            }
            if self.partition == partition {
                // The partition has more entries, and too few keys match. Later partitions are queried again.
                self.step = (STEP_GROWTH * self.step).min(MAX_GROWN_STEP).max(self.step);
                self.width = 1;
                return None;
            }
        }
        self.width = if self.keys.len() == keys { (2 * self.width).min(MAX_WIDTH) } else { 1 };
        None
    }

    /// Adds a partition's reply. Returns the client's reply once it is complete.
    fn on_reply(&mut self, reply: Reply, is_shown: impl Fn(&[u8]) -> bool) -> Option<Reply> {
        let Page { next, mut keys, examined } = match parse_page(reply, is_shown) {
            Ok(page) => page,
            Err(error) => return Some(error),
        };
        self.keys.append(&mut keys);
        self.requests += 1;
        self.examined += examined;
        self.partition += u16::from(next.is_none());
        self.position = next.unwrap_or(0);
        let end = self.partition >= self.partitions;
        let is_enough = match self.purpose {
            ScanMode::Page => self.is_long_enough(),
            ScanMode::FirstKeys => !self.keys.is_empty(),
        };
        (end || is_enough).then(|| self.reply())
    }

    /// Whether the caller should yield to other clients before the next step. Returning true resets the count.
    pub fn pauses(&mut self) -> bool {
        let is_due = self.purpose != ScanMode::Page && self.examined >= PAUSE_AFTER;
        if is_due {
            self.examined = 0;
        }
        is_due
    }

    fn is_long_enough(&self) -> bool {
        self.keys.len() >= self.count || self.examined >= MAX_EXAMINED || self.requests >= MAX_REQUESTS
    }

    /// Returns the client's reply: takes the keys found so far, and adds the cursor to continue with.
    pub fn reply(&mut self) -> Reply {
        let end = self.partition >= self.partitions;
        let next = Cursor { partition: self.partition, position: self.position };
        let cursor = if end { 0 } else { next.encode() };
        let keys = Reply::Array(std::mem::take(&mut self.keys));
        match self.purpose {
            ScanMode::Page => Reply::Array(vec![Reply::text(&cursor.to_string()), keys]),
            ScanMode::FirstKeys => keys,
        }
    }
}

/// One partition's reply.
struct Page {
    /// The position to continue at. `None` at the end of the partition.
    next: Option<u64>,
    keys: Vec<Reply>,
    examined: usize,
}

/// Leaves out the keys that `is_shown` rejects.
fn parse_page(reply: Reply, is_shown: impl Fn(&[u8]) -> bool) -> Result<Page, Reply> {
    let unexpected = || Reply::error("ERR unexpected reply to SCAN from a partition");
    let items = match reply {
        _ if reply.is_error() => return Err(reply),
        Reply::Array(items) => items,
        _ => return Err(unexpected()),
    };
    let Ok([Reply::Bulk(next), Reply::Array(mut keys), Reply::Integer(examined)]) = <[Reply; 3]>::try_from(items)
    else {
        return Err(unexpected());
    };
    keys.retain(|key| matches!(key, Reply::Bulk(key) if is_shown(key)));
    let next = integer::parse(&next).and_then(|next| u64::try_from(next).ok()).ok_or_else(unexpected)?;
    Ok(Page { next: (next > 0).then_some(next), keys, examined: usize::try_from(examined).unwrap_or(MAX_EXAMINED) })
}

/// `SCAN position [MATCH pattern] [COUNT n] [TYPE type] [WITHSTALE]`, in one partition. Replies with position 0 at its
/// end, and with the number of entries that were examined.
pub(crate) fn scan(call: &mut CommandCall<'_, '_>) -> CommandResult {
    scan_partition(call, &call.args[1..])
}

/// Scans the call's map. `args` begin with the position.
pub(crate) fn scan_partition(call: &mut CommandCall<'_, '_>, args: &Args<'_>) -> CommandResult {
    let position = integer::parse(args[0]).and_then(|position| u64::try_from(position).ok());
    let position = position.ok_or_else(|| Reply::error("ERR invalid cursor"))?;
    let options = Options::parse(&args[1..])?;
    let mut matcher = Matcher::new(options.pattern.unwrap_or(b"*"));
    let mut keys = Vec::new();
    let mut bytes = 0;
    let listed = if options.with_stale { Listed::Stored } else { Listed::LiveAt(call.now()) };
    let (next, examined) = call.store.scan(call.map, position, options.count, listed, |key, entry| {
        if options.accepts(entry) && matcher.matches(key) {
            bytes += key.len();
            keys.push(Bytes::copy_from_slice(key));
        }
        if matcher.has_done_enough() || bytes > MAX_PAGE_BYTES {
            ControlFlow::Break(())
        } else {
            ControlFlow::Continue(())
        }
    });
    call.count_matching(&matcher)?;
    let next = Reply::text(itoa::Buffer::new().format(next.unwrap_or(0)));
    let keys = Reply::Array(keys.into_iter().map(Reply::Bulk).collect());
    Ok(Reply::Array(vec![next, keys, Reply::Integer(examined as i64)]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cursor_is_exact_in_javascript() {
        let last = (1 << HASH_BITS) - (1 << SCAN_STEP_BITS);
        for (partition, position) in [(0, 1 << SCAN_STEP_BITS), (1, 0), (270, 77 << SCAN_STEP_BITS), (16_383, last)] {
            let encoded = Cursor { partition, position }.encode();
            let decoded = Cursor::decode(encoded);
            assert_eq!((decoded.partition, decoded.position), (partition, position));
            assert!(encoded < 1 << 53);
        }
        let start = Cursor::decode(0);
        assert_eq!((start.partition, start.position), (0, 0));
    }
}
