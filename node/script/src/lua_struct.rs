//! The library `struct`: packs and unpacks binary data according to a format string, such as `>I2s`.

use std::rc::Rc;

use mlua::{Error, Lua, LuaString, Table, Value};

use crate::{
    bits::Items,
    limits::Watch,
    values::{Digits, add_result, write_number},
};

const MAX_INTEGER: usize = 32;

#[derive(Clone, Copy)]
enum Item {
    Integer {
        bytes: usize,
        is_signed: bool,
    },
    Float,
    Double,
    /// A zero-terminated string.
    Text,
    /// A string of this many bytes. With 0, the preceding number is the length.
    Fixed(usize),
    Padding,
}

/// Parses a format string. Calls `each` with every item, whether it is little-endian, and the maximum alignment.
fn items(format: &[u8], mut each: impl FnMut(Item, bool, usize) -> mlua::Result<()>) -> mlua::Result<()> {
    let mut at = 0;
    let mut is_little = cfg!(target_endian = "little");
    let mut align = 1;
    while let Some(kind) = format.get(at) {
        at += 1;
        let digits = format[at..].iter().take_while(|byte| byte.is_ascii_digit()).count();
        let number = std::str::from_utf8(&format[at..at + digits]).ok().and_then(|digits| digits.parse::<usize>().ok());
        at += digits;
        // Redis has the same limit (CVE-2020-14147). It keeps sums of sizes from overflowing.
        if digits > 0 && number.is_none_or(|number| i32::try_from(number).is_err()) {
            return Err(Error::runtime("integral size overflow"));
        }
        let integer = |bytes: usize, is_signed| Item::Integer { bytes, is_signed };
        let item = match kind {
            b'b' | b'B' => integer(1, *kind == b'b'),
            b'h' | b'H' => integer(2, *kind == b'h'),
            b'i' | b'I' => integer(number.unwrap_or(4), *kind == b'i'),
            b'l' | b'L' | b'T' => integer(8, *kind == b'l'),
            b'f' => Item::Float,
            b'd' | b'n' => Item::Double,
            b's' => Item::Text,
            b'c' => Item::Fixed(number.unwrap_or(1)),
            b'x' => Item::Padding,
            b'<' | b'>' => {
                is_little = *kind == b'<';
                continue;
            }
            b' ' | b'=' => continue,
            b'!' => {
                align = number.unwrap_or(8);
                if !align.is_power_of_two() {
                    return Err(Error::runtime("alignment is not a power of 2"));
                }
                continue;
            }
            _ => return Err(Error::runtime(format!("invalid format option '{}'", kind.escape_ascii()))),
        };
        if matches!(item, Item::Integer { bytes, .. } if bytes == 0 || bytes > MAX_INTEGER) {
            return Err(Error::runtime(format!("integral size {} is larger than limit of 32", number.unwrap_or(0))));
        }
        each(item, is_little, align)?;
    }
    Ok(())
}

fn size(item: Item) -> usize {
    match item {
        Item::Float => 4,
        Item::Double => 8,
        Item::Integer { bytes, .. } | Item::Fixed(bytes) => bytes,
        Item::Padding => 1,
        Item::Text => 0,
    }
}

/// Returns the padding from `at` to the item's alignment.
fn gap(item: Item, at: usize, align: usize) -> usize {
    let wanted = match item {
        Item::Integer { .. } | Item::Float | Item::Double => size(item).min(align),
        _ => 1,
    };
    if wanted.is_power_of_two() { at.next_multiple_of(wanted) - at } else { 0 }
}

pub(crate) fn library(lua: &Lua, watch: &Rc<Watch>) -> mlua::Result<Table> {
    let library = lua.create_table()?;
    let watch = watch.clone();
    let pack = move |lua: &Lua, (format, values): (LuaString, Items)| {
        lua.create_string(pack(&format.as_bytes(), &values, &watch)?)
    };
    library.set("pack", lua.create_function(pack)?)?;
    let unpack = |lua: &Lua, (format, data, position): (LuaString, LuaString, Option<usize>)| {
        unpack(lua, &format.as_bytes(), &data.as_bytes(), position.unwrap_or(1).saturating_sub(1))
    };
    library.set("unpack", lua.create_function(unpack)?)?;
    let total_size = |_: &Lua, format: LuaString| {
        let mut total = 0;
        items(&format.as_bytes(), |item, _, align| {
            if matches!(item, Item::Text | Item::Fixed(0)) {
                return Err(Error::runtime("variable-size format in 'size'"));
            }
            total += gap(item, total, align) + size(item);
            Ok(())
        })?;
        Ok(total)
    };
    library.set("size", lua.create_function(total_size)?)?;
    Ok(library)
}

fn pack(format: &[u8], values: &Items, watch: &Watch) -> mlua::Result<Vec<u8>> {
    let mut out = Vec::new();
    let mut values = values.iter();
    items(format, |item, is_little, align| {
        watch.check_output(out.len())?;
        out.resize(out.len() + gap(item, out.len(), align), 0);
        if let Item::Padding = item {
            out.push(0);
            return Ok(());
        }
        let value = values.next().ok_or_else(|| Error::runtime("bad argument to 'pack' (no value)"))?;
        let not_a_number =
            || Error::runtime(format!("bad argument to 'pack' (number expected, got {})", value.type_name()));
        let number = || match value {
            Value::Integer(number) => Ok(*number as f64),
            Value::Number(number) => Ok(*number),
            Value::String(text) => text.to_str().ok().and_then(|text| text.parse().ok()).ok_or_else(not_a_number),
            _ => Err(not_a_number()),
        };
        let mut put = |mut bytes: Vec<u8>| {
            if !is_little {
                bytes.reverse();
            }
            out.extend(bytes);
        };
        match item {
            Item::Integer { bytes, .. } => {
                let number = number()?;
                let wide = if number < 0.0 { (number as i64).to_le_bytes() } else { (number as u64).to_le_bytes() };
                let sign = if number < 0.0 { 0xff } else { 0 };
                put((0..bytes).map(|at| wide.get(at).copied().unwrap_or(sign)).collect());
            }
            Item::Float => put((number()? as f32).to_le_bytes().to_vec()),
            Item::Double => put(number()?.to_le_bytes().to_vec()),
            Item::Text | Item::Fixed(_) => {
                let mut text = match value {
                    Value::String(text) => text.as_bytes().to_vec(),
                    Value::Integer(_) | Value::Number(_) => {
                        let mut digits = Digits::new();
                        write_number(number()?, &mut digits);
                        digits.into_vec()
                    }
                    _ => return Err(Error::runtime("bad argument to 'pack' (string expected)")),
                };
                match item {
                    Item::Fixed(length) if length > text.len() => {
                        return Err(Error::runtime("bad argument to 'pack' (string too short)"));
                    }
                    Item::Fixed(0) => {}
                    Item::Fixed(length) => text.truncate(length),
                    _ => text.push(0),
                }
                out.extend(text);
            }
            Item::Padding => {}
        }
        Ok(())
    })?;
    Ok(out)
}

/// Returns the values, and the position after them.
fn unpack(lua: &Lua, format: &[u8], data: &[u8], mut at: usize) -> mlua::Result<Items> {
    let mut values = Items::new();
    let too_short = || Error::runtime("bad argument #2 to 'unpack' (data string too short)");
    items(format, |item, is_little, align| {
        at += gap(item, at, align);
        if let Item::Text = item {
            let rest = data.get(at..).ok_or_else(too_short)?;
            let length = rest.iter().position(|byte| *byte == 0);
            let length = length.ok_or_else(|| Error::runtime("unfinished string in data"))?;
            add_result(&mut values, Value::String(lua.create_string(&rest[..length])?))?;
            at += length + 1;
            return Ok(());
        }
        let length = match item {
            // The preceding number is the length.
            Item::Fixed(0) => match values.pop() {
                Some(Value::Number(length)) if length >= 0.0 => length as usize,
                _ => return Err(Error::runtime("format 'c0' needs a previous size")),
            },
            item => size(item),
        };
        let mut bytes = at.checked_add(length).and_then(|end| data.get(at..end)).ok_or_else(too_short)?.to_vec();
        at += length;
        if let Item::Fixed(_) = item {
            return add_result(&mut values, Value::String(lua.create_string(bytes)?));
        }
        if !is_little {
            bytes.reverse();
        }
        let low: [u8; 8] = std::array::from_fn(|at| bytes.get(at).copied().unwrap_or(0));
        let number = match item {
            Item::Integer { bytes: length, is_signed: true } => {
                let unused = 64 - 8 * length.min(8) as u32;
                ((u64::from_le_bytes(low) << unused) as i64 >> unused) as f64
            }
            Item::Integer { .. } => u64::from_le_bytes(low) as f64,
            Item::Float => f32::from_bits(u64::from_le_bytes(low) as u32).into(),
            Item::Double => f64::from_le_bytes(low),
            _ => return Ok(()),
        };
        add_result(&mut values, Value::Number(number))
    })?;
    add_result(&mut values, Value::Number((at + 1) as f64))?;
    Ok(values)
}
