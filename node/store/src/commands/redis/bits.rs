//! Strings as arrays of bits, of which the first is the highest one of the first byte: `SETBIT`, `BITCOUNT` and the
//! like.

use std::ops::Range;

use bytes::{Bytes, BytesMut};

use crate::{
    commands::{
        call::{CommandCall, CommandResult, StoredValue},
        errors,
    },
    resp::{Reply, integer},
};

/// Redis' highest bit offset: strings have at most 512 MiB.
const MAX_OFFSET: usize = u32::MAX as usize;
/// Limit on the longest `BITOP` operand times the number of keys. The command blocks the node while it runs.
const MAX_COMBINED_BYTES: usize = 256 << 20;
/// See [`CommandOutcome::work`](crate::commands::CommandOutcome::work).
const BITS_PER_WORK: usize = 32;

pub(crate) fn offset(arg: &[u8]) -> Result<usize, Reply> {
    let offset = integer::parse(arg).and_then(|offset| usize::try_from(offset).ok());
    let error = || Reply::error("ERR bit offset is not an integer or out of range");
    offset.filter(|offset| *offset <= MAX_OFFSET).ok_or_else(error)
}

pub(super) fn is_set(value: &[u8], bit: usize) -> bool {
    value.get(bit / 8).is_some_and(|byte| byte & (0x80 >> (bit % 8)) != 0)
}

/// `GETBIT key offset`
pub(crate) fn getbit(call: &mut CommandCall<'_, '_>) -> CommandResult {
    let bit = offset(call.arg(2))?;
    let found = call.lookup_read(call.arg(1));
    let value = found.as_ref().map(StoredValue::string).transpose()?;
    Ok(Reply::Integer(value.is_some_and(|value| is_set(value, bit)).into()))
}

/// `SETBIT key offset value`
pub(crate) fn setbit(call: &mut CommandCall<'_, '_>) -> CommandResult {
    let key = call.arg(1);
    let bit = offset(call.arg(2))?;
    let new = match integer::parse(call.arg(3)) {
        Some(0) => false,
        Some(1) => true,
        _ => return Err(Reply::error("ERR bit is not an integer or out of range")),
    };
    let found = call.lookup_write(key);
    let old = found.as_ref().map(StoredValue::string).transpose()?.map_or(&b""[..], |value| value);
    let at = bit / 8;
    if at >= call.context.max_value {
        return Err(errors::value_too_long());
    }
    let was_set = is_set(old, bit);
    if was_set != new || at >= old.len() {
        let byte = old.get(at).copied().unwrap_or(0);
        let mask = 0x80 >> (bit % 8);
        call.overwrite(key, found.as_ref(), at, &[if new { byte | mask } else { byte & !mask }]);
    }
    Ok(Reply::Integer(was_set.into()))
}

/// The unit of a range's start and end.
#[derive(Clone, Copy)]
enum Unit {
    Byte,
    Bit,
}

impl Unit {
    fn parse(arg: Option<&&[u8]>) -> Result<Self, Reply> {
        match arg.map(|arg| arg.to_ascii_lowercase()).as_deref() {
            None | Some(b"byte") => Ok(Self::Byte),
            Some(b"bit") => Ok(Self::Bit),
            Some(_) => Err(errors::syntax()),
        }
    }

    /// The bits from `start` to `end`, inclusive, of a value with this many bytes. Negative numbers count from its end.
    fn bits(self, bytes: usize, start: i64, end: i64) -> Range<usize> {
        let bits_in_unit = if let Self::Byte = self { 8 } else { 1 };
        let length = (bytes * 8 / bits_in_unit) as i64;
        let place = |index: i64| if index < 0 { (index + length).max(0) } else { index };
        let start = place(start);
        let end = place(end).min(length - 1);
        if start > end { 0..0 } else { start as usize * bits_in_unit..(end as usize + 1) * bits_in_unit }
    }
}

/// `BITCOUNT key [start end [BYTE | BIT]]`
pub(crate) fn bitcount(call: &mut CommandCall<'_, '_>) -> CommandResult {
    let (start, end) = match call.args.len() {
        2 => (0, -1),
        4 | 5 => (call.integer(2)?, call.integer(3)?),
        _ => return Err(errors::syntax()),
    };
    let unit = Unit::parse(call.args.get(4))?;
    let found = call.lookup_read(call.arg(1));
    let Some(value) = found.as_ref().map(StoredValue::string).transpose()? else { return Ok(Reply::Integer(0)) };
    if end < start && start < 0 {
        return Ok(Reply::Integer(0));
    }
    let bits = unit.bits(value.len(), start, end);
    call.outcome.work += bits.len() / BITS_PER_WORK;
    Ok(Reply::Integer(ones(value, bits)))
}

/// How many bits of this range are set.
fn ones(value: &[u8], bits: Range<usize>) -> i64 {
    let bytes = value.get(bits.start / 8..bits.end.div_ceil(8)).unwrap_or_default();
    let (Some(first), Some(last)) = (bytes.first(), bytes.last()) else { return 0 };
    let (words, rest) = bytes.as_chunks();
    let in_words = words.iter().map(|word| u64::from_ne_bytes(*word).count_ones());
    let in_bytes: u32 = in_words.chain(rest.iter().map(|byte| byte.count_ones())).sum();
    let before = u16::from(*first) >> (8 - bits.start % 8);
    let behind = if bits.end.is_multiple_of(8) { 0 } else { last & (0xff >> (bits.end % 8)) };
    i64::from(in_bytes) - i64::from(before.count_ones()) - i64::from(behind.count_ones())
}

/// `BITPOS key bit [start [end [BYTE | BIT]]]`
pub(crate) fn bitpos(call: &mut CommandCall<'_, '_>) -> CommandResult {
    let wanted = match call.integer(2)? {
        0 => false,
        1 => true,
        _ => return Err(Reply::error("ERR The bit argument must be 1 or 0.")),
    };
    if call.args.len() > 6 {
        return Err(errors::syntax());
    }
    let start = if call.args.len() > 3 { call.integer(3)? } else { 0 };
    let unit = Unit::parse(call.args.get(5))?;
    let has_end = call.args.len() > 4;
    let end = if has_end { call.integer(4)? } else { -1 };
    let found = call.lookup_read(call.arg(1));
    let Some(value) = found.as_ref().map(StoredValue::string).transpose()? else {
        return Ok(Reply::Integer(if wanted { -1 } else { 0 }));
    };
    let bits = unit.bits(value.len(), start, end);
    call.outcome.work += bits.len() / BITS_PER_WORK;
    let behind = bits.end;
    Ok(Reply::Integer(match find(value, bits.clone(), wanted) {
        Some(position) => position as i64,
        // If no end is given, the value counts as padded with zeros.
        None if !wanted && !has_end && !bits.is_empty() => behind as i64,
        None => -1,
    }))
}

fn find(value: &[u8], bits: Range<usize>, wanted: bool) -> Option<usize> {
    let without = if wanted { 0 } else { 0xff };
    let mut bit = bits.start;
    while bit < bits.end {
        if bit.is_multiple_of(8) {
            let skipped = value.get(bit / 8..)?.iter().take_while(|byte| **byte == without).count();
            bit += skipped * 8;
        }
        if bit < bits.end && is_set(value, bit) == wanted {
            return Some(bit);
        }
        bit += 1;
    }
    None
}

/// `BITOP AND | OR | XOR | NOT destination key [key ...]`
pub(crate) fn bitop(call: &mut CommandCall<'_, '_>) -> CommandResult {
    let operation = call.arg(1).to_ascii_lowercase();
    let combine: fn(u8, u8) -> u8 = match &operation[..] {
        b"and" => |a, b| a & b,
        b"or" => |a, b| a | b,
        b"xor" => |a, b| a ^ b,
        b"not" if call.args.len() > 4 => {
            return Err(Reply::error("ERR BITOP NOT must be called with a single source key."));
        }
        b"not" => |a, _| a,
        _ => return Err(errors::syntax()),
    };
    let target = call.arg(2);
    let sources: Vec<_> = call.args[3..].iter().map(|key| call.lookup_read(key)).collect();
    let length = sources.iter().flatten().try_fold(0, |length, found| found.string_len().map(|own| own.max(length)))?;
    if length * sources.len() > MAX_COMBINED_BYTES {
        return Err(Reply::error(format!(
            "ERR BITOP combines at most {} MiB; split the command",
            MAX_COMBINED_BYTES >> 20
        )));
    }
    call.outcome.work += length * sources.len();
    if length == 0 {
        call.delete_existing(&[target]);
        return Ok(Reply::Integer(0));
    }
    // Only one source at a time is expanded.
    let mut values = sources.into_iter().map(|found| found.map_or(Ok(Bytes::new()), |found| found.string().cloned()));
    let mut result = BytesMut::from(&values.next().transpose()?.unwrap_or_default()[..]);
    result.resize(length, 0);
    if operation == b"not" {
        result.iter_mut().for_each(|byte| *byte = !*byte);
    }
    for other in values {
        let other = other?;
        for (at, byte) in result.iter_mut().enumerate() {
            *byte = combine(*byte, other.get(at).copied().unwrap_or(0));
        }
    }
    call.set(target, result.freeze(), None);
    Ok(Reply::Integer(length as i64))
}
