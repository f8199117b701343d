//! `BITFIELD`: integers of any width at any bit of a string. Libraries build Bloom filters and compact counters with
//! it.

use bytes::BytesMut;

use super::bits::{self, is_set};
use crate::{
    commands::{
        Access, Args,
        call::{CommandCall, CommandResult, StoredValue},
        errors,
    },
    resp::{Reply, integer},
};

/// An integer in a string, such as `u8` at bit 16.
#[derive(Clone, Copy)]
struct Field {
    offset: usize,
    width: usize,
    is_signed: bool,
}

impl Field {
    fn parse(encoding: &[u8], offset: &[u8]) -> Result<Self, Reply> {
        let (sign, width) = encoding.split_first().unwrap_or((&0, b""));
        let (is_signed, width) = match (sign, integer::parse(width)) {
            (b'i', Some(width @ 1..=64)) => (true, width as usize),
            (b'u', Some(width @ 1..=63)) => (false, width as usize),
            _ => {
                return Err(Reply::error(
                    "ERR Invalid bitfield type. Use something like i16 u8. Note that u64 is not supported but i64 is.",
                ));
            }
        };
        // `#2` is the third field of this width.
        let offset = match offset.strip_prefix(b"#") {
            Some(index) => bits::offset(index)? * width,
            None => bits::offset(offset)?,
        };
        Ok(Self { offset, width, is_signed })
    }

    fn read(self, value: &[u8]) -> i128 {
        let bits = self.offset..self.offset + self.width;
        self.wrap(bits.fold(0, |number, bit| number << 1 | i128::from(is_set(value, bit))))
    }

    fn write(self, value: &mut [u8], number: i128) {
        for (shift, bit) in (self.offset..self.offset + self.width).rev().enumerate() {
            let mask = 0x80 >> (bit % 8);
            value[bit / 8] = value[bit / 8] & !mask | if number >> shift & 1 == 1 { mask } else { 0 };
        }
    }

    fn min(self) -> i128 {
        if self.is_signed { -(1 << (self.width - 1)) } else { 0 }
    }

    fn wrap(self, number: i128) -> i128 {
        (number - self.min()).rem_euclid(1 << self.width) + self.min()
    }

    /// Returns the value to store after overflow handling, or `None` if `OVERFLOW FAIL` rejects the number.
    fn fit(self, number: i128, overflow: Overflow) -> Option<i128> {
        let nearest = number.clamp(self.min(), self.min() + (1 << self.width) - 1);
        match overflow {
            Overflow::Wrap => Some(self.wrap(number)),
            Overflow::Saturate => Some(nearest),
            Overflow::Fail => (nearest == number).then_some(number),
        }
    }
}

#[derive(Clone, Copy)]
enum Overflow {
    Wrap,
    Saturate,
    Fail,
}

#[derive(Clone, Copy)]
enum Operation {
    Get,
    Set(i64, Overflow),
    IncrBy(i64, Overflow),
}

fn parse(mut args: &Args<'_>, access: Access) -> Result<Vec<(Field, Operation)>, Reply> {
    let mut operations = Vec::new();
    let mut overflow = Overflow::Wrap;
    while let [name, after @ ..] = args {
        let name = name.to_ascii_lowercase();
        args = match (&name[..], after) {
            (b"get", [encoding, offset, rest @ ..]) => {
                operations.push((Field::parse(encoding, offset)?, Operation::Get));
                rest
            }
            (b"set" | b"incrby", [encoding, offset, number, rest @ ..]) => {
                let field = Field::parse(encoding, offset)?;
                let number = integer::parse(number).ok_or_else(errors::not_an_integer)?;
                let operation = if name == b"set" { Operation::Set } else { Operation::IncrBy };
                operations.push((field, operation(number, overflow)));
                rest
            }
            (b"overflow", [how, rest @ ..]) => {
                overflow = match &how.to_ascii_lowercase()[..] {
                    b"wrap" => Overflow::Wrap,
                    b"sat" => Overflow::Saturate,
                    b"fail" => Overflow::Fail,
                    _ => return Err(Reply::error("ERR Invalid OVERFLOW type specified")),
                };
                rest
            }
            _ => return Err(errors::syntax()),
        };
    }
    if access == Access::Read && operations.iter().any(|(_, operation)| !matches!(operation, Operation::Get)) {
        return Err(Reply::error("ERR BITFIELD_RO only supports the GET subcommand"));
    }
    Ok(operations)
}

/// `BITFIELD key [GET encoding offset | OVERFLOW WRAP | SAT | FAIL | SET encoding offset value | INCRBY encoding offset
/// increment ...]` and `BITFIELD_RO key [GET encoding offset ...]`
pub(crate) fn bitfield(call: &mut CommandCall<'_, '_>, access: Access) -> CommandResult {
    let key = call.arg(1);
    let operations = parse(&call.args[2..], access)?;
    let written = operations.iter().filter(|(_, operation)| !matches!(operation, Operation::Get));
    let length = written.map(|(field, _)| (field.offset + field.width).div_ceil(8)).max();
    let found = if length.is_some() { call.lookup_write(key) } else { call.lookup_read(key) };
    let old = found.as_ref().map(StoredValue::string).transpose()?.map_or(&b""[..], |value| value);
    let reply = |number: Option<i128>| number.map_or(Reply::Nil, |number| Reply::Integer(number as i64));
    let Some(length) = length else {
        return Ok(Reply::Array(operations.iter().map(|(field, _)| reply(Some(field.read(old)))).collect()));
    };
    if length > call.context.max_value {
        return Err(errors::value_too_long());
    }
    let mut value = BytesMut::from(old);
    value.resize(old.len().max(length), 0);
    let mut replies = Vec::with_capacity(operations.len());
    for (field, operation) in operations {
        let before = field.read(&value);
        let after = match operation {
            Operation::Get => Some(before),
            Operation::Set(number, overflow) if field.is_signed => field.fit(number.into(), overflow),
            // As in Redis, a negative number wraps around to a very large unsigned one.
            Operation::Set(number, overflow) => field.fit((number as u64).into(), overflow),
            Operation::IncrBy(number, overflow) => field.fit(before + i128::from(number), overflow),
        };
        if let Some(after) = after.filter(|after| *after != before) {
            field.write(&mut value, after);
        }
        replies.push(reply(if let Operation::Set(..) = operation { after.and(Some(before)) } else { after }));
    }
    if value != old {
        // Replicate only the bytes that changed.
        let first = value.iter().zip(old).position(|(new, old)| new != old).unwrap_or(old.len());
        let same_at_end = || value.iter().rev().zip(old.iter().rev()).take_while(|(new, old)| new == old).count();
        let end = value.len() - if value.len() == old.len() { same_at_end() } else { 0 };
        call.overwrite(key, found.as_ref(), first, &value[first..end]);
    }
    Ok(Reply::Array(replies))
}
