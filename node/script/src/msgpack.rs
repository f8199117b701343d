//! The library `cmsgpack` (github.com/msgpack/msgpack/blob/master/spec.md has the format).

use std::rc::Rc;

use mlua::{Lua, LuaString, Table, Value};

use crate::{bits::Items, limits::Watch, values::add_result};

/// Deeper tables are packed as nil, as in Redis.
const MAX_DEPTH: usize = 16;

pub(crate) fn library(lua: &Lua, watch: &Rc<Watch>) -> mlua::Result<Table> {
    let cmsgpack = lua.create_table()?;
    let timed = watch.clone();
    let pack_all = move |lua: &Lua, values: Items| {
        if values.is_empty() {
            return Err(mlua::Error::runtime("bad argument #0 to 'pack' (MessagePack pack needs input.)"));
        }
        let mut packed = Vec::new();
        for value in values.iter() {
            pack(value, 0, &mut packed, &timed)?;
        }
        lua.create_string(packed)
    };
    cmsgpack.set("pack", lua.create_function(pack_all)?)?;
    let timed = watch.clone();
    let unpack = move |lua: &Lua, text: LuaString| Ok(unpack_some(lua, &timed, &text, 0, usize::MAX)?.0);
    cmsgpack.set("unpack", lua.create_function(unpack)?)?;
    let timed = watch.clone();
    let unpack_one = move |lua: &Lua, (text, offset): (LuaString, Option<usize>)| {
        unpack_with_offset(lua, &timed, &text, offset.unwrap_or(0), 1)
    };
    cmsgpack.set("unpack_one", lua.create_function(unpack_one)?)?;
    let timed = watch.clone();
    let unpack_limit = move |lua: &Lua, (text, limit, offset): (LuaString, usize, Option<usize>)| {
        unpack_with_offset(lua, &timed, &text, offset.unwrap_or(0), limit)
    };
    cmsgpack.set("unpack_limit", lua.create_function(unpack_limit)?)?;
    Ok(cmsgpack)
}

/// Unpacks up to `limit` values. The first result is the offset of the next value, or -1 at the end of the input.
fn unpack_with_offset(lua: &Lua, watch: &Watch, text: &LuaString, from: usize, limit: usize) -> mlua::Result<Items> {
    let (mut values, next) = unpack_some(lua, watch, text, from, limit)?;
    values.insert(0, Value::Number(next.map_or(-1.0, |next| next as f64)));
    Ok(values)
}

fn unpack_some(
    lua: &Lua,
    watch: &Watch,
    text: &LuaString,
    from: usize,
    limit: usize,
) -> mlua::Result<(Items, Option<usize>)> {
    let text = text.as_bytes();
    if from > text.len() {
        let error = format!("Start offset {from} greater than input length {}.", text.len());
        return Err(mlua::Error::runtime(error));
    }
    let mut reader = Reader { lua, watch, rest: &text[from..] };
    let mut values = Items::new();
    while !reader.rest.is_empty() && values.len() < limit {
        add_result(&mut values, reader.value(0)?)?;
    }
    let next = text.len() - reader.rest.len();
    Ok((values, (next < text.len()).then_some(next)))
}

fn pack(value: &Value, depth: usize, out: &mut Vec<u8>, watch: &Watch) -> mlua::Result<()> {
    watch.check_output(out.len())?;
    match value {
        Value::Boolean(value) => out.push(if *value { 0xc3 } else { 0xc2 }),
        Value::Integer(number) => pack_integer(*number, out),
        Value::Number(number) if number.fract() == 0.0 && number.abs() < 9.2e18 => pack_integer(*number as i64, out),
        Value::Number(number) if f64::from(*number as f32).to_bits() == number.to_bits() => {
            out.push(0xca);
            out.extend_from_slice(&(*number as f32).to_be_bytes());
        }
        Value::Number(number) => {
            out.push(0xcb);
            out.extend_from_slice(&number.to_be_bytes());
        }
        Value::String(text) => {
            let text = text.as_bytes();
            pack_length(text.len(), 0xa0..0xc0, [Some(0xd9), Some(0xda), Some(0xdb)], out);
            out.extend_from_slice(&text);
        }
        Value::Table(table) if depth < MAX_DEPTH => pack_table(table, depth, out, watch)?,
        _ => out.push(0xc0),
    }
    Ok(())
}

fn pack_table(table: &Table, depth: usize, out: &mut Vec<u8>, watch: &Watch) -> mlua::Result<()> {
    let length = table.raw_len();
    // Count the pairs without collecting them: Rust can hold only about 8,000 references to Lua values at a time.
    let count = table.pairs::<Value, Value>().count();
    if length == count && length > 0 {
        pack_length(length, 0x90..0xa0, [None, Some(0xdc), Some(0xdd)], out);
        return (1..=length).try_for_each(|index| pack(&table.raw_get(index)?, depth + 1, out, watch));
    }
    pack_length(count, 0x80..0x90, [None, Some(0xde), Some(0xdf)], out);
    table.pairs().try_for_each(|pair| {
        let (key, value) = pair?;
        pack(&key, depth + 1, out, watch)?;
        pack(&value, depth + 1, out, watch)
    })
}

/// Writes a length header. `short` is the range of type bytes that embed the length. `longer` has the type bytes that
/// precede a length of one, two and four bytes.
fn pack_length(length: usize, short: std::ops::Range<u8>, longer: [Option<u8>; 3], out: &mut Vec<u8>) {
    let [one, two, four] = longer;
    match length {
        _ if length < short.len() => out.push(short.start + length as u8),
        0..=0xff if one.is_some() => out.extend([one.unwrap_or_default(), length as u8]),
        0..=0xffff => {
            out.extend(two);
            out.extend((length as u16).to_be_bytes());
        }
        _ => {
            out.extend(four);
            out.extend((length as u32).to_be_bytes());
        }
    }
}

fn pack_integer(number: i64, out: &mut Vec<u8>) {
    let mut put = |kind: u8, bytes: &[u8]| {
        out.push(kind);
        out.extend_from_slice(bytes);
    };
    match number {
        -32..128 => out.push(number as u8),
        128..256 => put(0xcc, &[number as u8]),
        256..0x1_0000 => put(0xcd, &(number as u16).to_be_bytes()),
        0x1_0000..0x1_0000_0000 => put(0xce, &(number as u32).to_be_bytes()),
        0x1_0000_0000.. => put(0xcf, &number.to_be_bytes()),
        -128..-32 => put(0xd0, &[number as u8]),
        -0x8000..-128 => put(0xd1, &(number as i16).to_be_bytes()),
        -0x8000_0000..-0x8000 => put(0xd2, &(number as i32).to_be_bytes()),
        _ => put(0xd3, &number.to_be_bytes()),
    }
}

struct Reader<'a> {
    lua: &'a Lua,
    watch: &'a Watch,
    rest: &'a [u8],
}

impl Reader<'_> {
    fn take(&mut self, count: usize) -> mlua::Result<&[u8]> {
        let (taken, rest) =
            self.rest.split_at_checked(count).ok_or_else(|| mlua::Error::runtime("Missing bytes in input."))?;
        self.rest = rest;
        Ok(taken)
    }

    fn unsigned(&mut self, bytes: usize) -> mlua::Result<u64> {
        Ok(self.take(bytes)?.iter().fold(0, |number, byte| number << 8 | u64::from(*byte)))
    }

    fn signed(&mut self, bytes: usize) -> mlua::Result<Value> {
        let unused = 64 - 8 * bytes as u32;
        Ok(Value::Number(((self.unsigned(bytes)? << unused) as i64 >> unused) as f64))
    }

    fn string(&mut self, length: usize) -> mlua::Result<Value> {
        let lua = self.lua;
        lua.create_string(self.take(length)?).map(Value::String)
    }

    fn value(&mut self, depth: usize) -> mlua::Result<Value> {
        self.watch.count_value()?;
        if depth > 100 {
            return Err(mlua::Error::runtime("Bad data format in input."));
        }
        let kind = self.take(1)?[0];
        Ok(match kind {
            0..0x80 => Value::Number(kind.into()),
            0xe0.. => Value::Number((kind as i8).into()),
            0x80..0x90 => self.map((kind & 15).into(), depth)?,
            0x90..0xa0 => self.list((kind & 15).into(), depth)?,
            0xa0..0xc0 => self.string((kind & 31).into())?,
            0xc0 => Value::Nil,
            0xc2 | 0xc3 => Value::Boolean(kind == 0xc3),
            0xca => Value::Number(f32::from_bits(self.unsigned(4)? as u32).into()),
            0xcb => Value::Number(f64::from_bits(self.unsigned(8)?)),
            0xcc..=0xcf => Value::Number(self.unsigned(1 << (kind - 0xcc))? as f64),
            0xd0..=0xd3 => self.signed(1 << (kind - 0xd0))?,
            0xc4..=0xc6 => self.unsigned(1 << (kind - 0xc4)).and_then(|length| self.string(length as usize))?,
            0xd9..=0xdb => self.unsigned(1 << (kind - 0xd9)).and_then(|length| self.string(length as usize))?,
            0xdc | 0xdd => self.unsigned(2 << (kind - 0xdc)).and_then(|length| self.list(length, depth))?,
            0xde | 0xdf => self.unsigned(2 << (kind - 0xde)).and_then(|length| self.map(length, depth))?,
            _ => return Err(mlua::Error::runtime("Bad data format in input.")),
        })
    }

    fn list(&mut self, length: u64, depth: usize) -> mlua::Result<Value> {
        let list = self.lua.create_table()?;
        for index in 1..=length {
            list.raw_set(index, self.value(depth + 1)?)?;
        }
        Ok(Value::Table(list))
    }

    fn map(&mut self, length: u64, depth: usize) -> mlua::Result<Value> {
        let map = self.lua.create_table()?;
        for _ in 0..length {
            let key = self.value(depth + 1)?;
            map.raw_set(key, self.value(depth + 1)?)?;
        }
        Ok(Value::Table(map))
    }
}
