//! The library `cjson`.

use std::{cell::Cell, rc::Rc};

use mlua::{Lua, Table, Value};

use crate::{limits::Watch, values::shortest_g};

const MAX_DEPTH: usize = 1000;
const NUMBER_DIGITS: usize = 14;

/// Settings that a script can change.
#[derive(Default)]
pub(crate) struct Options {
    /// The `(convert, ratio, safe)` of `cjson.encode_sparse_array`. An array is too sparse if its highest index exceeds
    /// both `safe` and `ratio` times its number of items. It is then encoded as an object if `convert` is set, and
    /// rejected otherwise.
    sparse: Cell<(bool, f64, f64)>,
    encode_depth: Cell<usize>,
    decode_depth: Cell<usize>,
    digits: Cell<usize>,
    pub(crate) watch: Rc<Watch>,
}

impl Options {
    /// Restores the defaults, so that one script's settings don't affect the next script, which may be another user's.
    pub(crate) fn reset(&self) {
        self.sparse.set((false, 2.0, 10.0));
        self.encode_depth.set(MAX_DEPTH);
        self.decode_depth.set(MAX_DEPTH);
        self.digits.set(NUMBER_DIGITS);
    }
}

pub(crate) fn library(lua: &Lua, options: &Rc<Options>) -> mlua::Result<Table> {
    let cjson = lua.create_table()?;
    cjson.set("null", Value::NULL)?;
    cjson.set("_NAME", "cjson")?;
    cjson.set("_VERSION", "2.1.0")?;
    let chosen = options.clone();
    let to_json = move |lua: &Lua, value: Value| {
        let mut text = Vec::new();
        encode(&value, &chosen, 1, &mut text)?;
        lua.create_string(text)
    };
    cjson.set("encode", lua.create_function(to_json)?)?;
    let chosen = options.clone();
    let from_json = move |lua: &Lua, text: mlua::LuaString| {
        Parser { lua, text: &text.as_bytes(), at: 0, depth: chosen.decode_depth.get(), watch: &chosen.watch }.document()
    };
    cjson.set("decode", lua.create_function(from_json)?)?;
    let chosen = options.clone();
    let sparse = move |_: &Lua, (convert, ratio, safe): (Option<bool>, Option<f64>, Option<f64>)| {
        let (old_convert, old_ratio, old_safe) = chosen.sparse.get();
        let new = (convert.unwrap_or(old_convert), ratio.unwrap_or(old_ratio), safe.unwrap_or(old_safe));
        chosen.sparse.set(new);
        Ok(new)
    };
    cjson.set("encode_sparse_array", lua.create_function(sparse)?)?;
    let number = |name: &str, place: fn(&Options) -> &Cell<usize>| -> mlua::Result<()> {
        let chosen = options.clone();
        let set = move |_: &Lua, new: Option<usize>| {
            let place = place(&chosen);
            place.set(new.unwrap_or(place.get()).clamp(1, MAX_DEPTH));
            Ok(place.get())
        };
        cjson.set(name, lua.create_function(set)?)
    };
    number("encode_max_depth", |options| &options.encode_depth)?;
    number("decode_max_depth", |options| &options.decode_depth)?;
    number("encode_number_precision", |options| &options.digits)?;
    for name in ["encode_keep_buffer", "encode_invalid_numbers", "decode_invalid_numbers"] {
        cjson.set(name, lua.create_function(|_, value: Option<bool>| Ok(value.unwrap_or(false)))?)?;
    }
    Ok(cjson)
}

fn failure(text: impl std::fmt::Display) -> mlua::Error {
    mlua::Error::runtime(text)
}

fn encode(value: &Value, options: &Options, depth: usize, out: &mut Vec<u8>) -> mlua::Result<()> {
    options.watch.check_output(out.len())?;
    match value {
        Value::Nil => out.extend_from_slice(b"null"),
        Value::LightUserData(pointer) if pointer.0.is_null() => out.extend_from_slice(b"null"),
        Value::Boolean(value) => out.extend_from_slice(if *value { b"true" } else { b"false" }),
        Value::Integer(number) => out.extend_from_slice(number.to_string().as_bytes()),
        Value::Number(number) if !number.is_finite() => {
            return Err(failure("Cannot serialise number: must not be NaN or Inf"));
        }
        Value::Number(number) => out.extend_from_slice(shortest_g(*number, options.digits.get()).as_bytes()),
        Value::String(text) => encode_text(&text.as_bytes(), out),
        Value::Table(_) if depth > options.encode_depth.get() => {
            return Err(failure(format!("Cannot serialise, excessive depth ({depth})")));
        }
        Value::Table(table) => match list_length(table, options)? {
            Some(length) => {
                out.push(b'[');
                for index in 1..=length {
                    if index > 1 {
                        out.push(b',');
                    }
                    encode(&table.raw_get(index)?, options, depth + 1, out)?;
                }
                out.push(b']');
            }
            None => encode_object(table, options, depth, out)?,
        },
        other => return Err(failure(format!("Cannot serialise {}: type not supported", other.type_name()))),
    }
    Ok(())
}

fn encode_object(table: &Table, options: &Options, depth: usize, out: &mut Vec<u8>) -> mlua::Result<()> {
    out.push(b'{');
    for (index, pair) in table.pairs::<Value, Value>().enumerate() {
        let (key, value) = pair?;
        if index > 0 {
            out.push(b',');
        }
        match key {
            Value::String(name) => encode_text(&name.as_bytes(), out),
            Value::Integer(number) => out.extend_from_slice(format!("\"{number}\"").as_bytes()),
            Value::Number(number) => {
                out.extend_from_slice(format!("\"{}\"", shortest_g(number, options.digits.get())).as_bytes());
            }
            _ => return Err(failure("Cannot serialise table: table key must be a number or string")),
        }
        out.push(b':');
        encode(&value, options, depth + 1, out)?;
    }
    out.push(b'}');
    Ok(())
}

/// Returns `None` if the table is encoded as an object, as an empty table is.
fn list_length(table: &Table, options: &Options) -> mlua::Result<Option<usize>> {
    let mut highest = 0.0_f64;
    let mut count = 0.0;
    for pair in table.pairs::<Value, Value>() {
        let index = match pair?.0 {
            Value::Integer(index) => index as f64,
            Value::Number(index) => index,
            _ => return Ok(None),
        };
        if index < 1.0 || index.fract() != 0.0 {
            return Ok(None);
        }
        highest = highest.max(index);
        count += 1.0;
    }
    let (converts, ratio, safe) = options.sparse.get();
    if ratio > 0.0 && highest > count * ratio && highest > safe {
        return if converts { Ok(None) } else { Err(failure("Cannot serialise table: excessively sparse array")) };
    }
    Ok(Some(highest as usize).filter(|length| *length > 0))
}

fn encode_text(text: &[u8], out: &mut Vec<u8>) {
    out.push(b'"');
    for byte in text {
        match byte {
            b'"' | b'\\' | b'/' => out.extend_from_slice(&[b'\\', *byte]),
            8 => out.extend_from_slice(b"\\b"),
            9 => out.extend_from_slice(b"\\t"),
            10 => out.extend_from_slice(b"\\n"),
            12 => out.extend_from_slice(b"\\f"),
            13 => out.extend_from_slice(b"\\r"),
            0..32 | 127 => out.extend_from_slice(format!("\\u{byte:04x}").as_bytes()),
            _ => out.push(*byte),
        }
    }
    out.push(b'"');
}

struct Parser<'a> {
    lua: &'a Lua,
    text: &'a [u8],
    at: usize,
    depth: usize,
    watch: &'a Watch,
}

impl Parser<'_> {
    fn document(&mut self) -> mlua::Result<Value> {
        let value = self.value()?;
        self.skip_space();
        if self.at < self.text.len() { Err(self.unexpected("the end")) } else { Ok(value) }
    }

    fn unexpected(&self, wanted: &str) -> mlua::Error {
        let found = match self.text.get(self.at) {
            None => "T_END".to_owned(),
            Some(byte) => format!("'{}'", byte.escape_ascii()),
        };
        failure(format!("Expected {wanted} but found {found} at character {}", self.at + 1))
    }

    fn skip_space(&mut self) {
        while self.text.get(self.at).is_some_and(u8::is_ascii_whitespace) {
            self.at += 1;
        }
    }

    /// Skips whitespace, and consumes the next byte if it equals `byte`.
    fn skips(&mut self, byte: u8) -> bool {
        self.skip_space();
        let is_next = self.text.get(self.at) == Some(&byte);
        self.at += usize::from(is_next);
        is_next
    }

    fn value(&mut self) -> mlua::Result<Value> {
        self.watch.count_value()?;
        self.skip_space();
        let rest = &self.text[self.at..];
        for (word, value) in
            [(&b"null"[..], Value::NULL), (b"true", Value::Boolean(true)), (b"false", Value::Boolean(false))]
        {
            if rest.starts_with(word) {
                self.at += word.len();
                return Ok(value);
            }
        }
        match rest.first() {
            Some(b'"') => self.string().and_then(|text| self.lua.create_string(text)).map(Value::String),
            Some(b'[') => self.nested(Self::list),
            Some(b'{') => self.nested(Self::object),
            Some(b'-' | b'0'..=b'9') => self.number(),
            _ => Err(self.unexpected("value")),
        }
    }

    fn nested(&mut self, parse: fn(&mut Self) -> mlua::Result<Value>) -> mlua::Result<Value> {
        self.depth = self.depth.checked_sub(1).ok_or_else(|| failure("Found too many nested data structures"))?;
        self.at += 1;
        let value = parse(self);
        self.depth += 1;
        value
    }

    fn list(&mut self) -> mlua::Result<Value> {
        let list = self.lua.create_table()?;
        if self.skips(b']') {
            return Ok(Value::Table(list));
        }
        for index in 1.. {
            list.raw_set(index, self.value()?)?;
            if self.skips(b']') {
                break;
            }
            if !self.skips(b',') {
                return Err(self.unexpected("comma or array end"));
            }
        }
        Ok(Value::Table(list))
    }

    fn object(&mut self) -> mlua::Result<Value> {
        let object = self.lua.create_table()?;
        if self.skips(b'}') {
            return Ok(Value::Table(object));
        }
        loop {
            self.skip_space();
            if self.text.get(self.at) != Some(&b'"') {
                return Err(self.unexpected("object key string"));
            }
            let name = self.string()?;
            if !self.skips(b':') {
                return Err(self.unexpected("colon"));
            }
            object.raw_set(self.lua.create_string(name)?, self.value()?)?;
            if self.skips(b'}') {
                return Ok(Value::Table(object));
            }
            if !self.skips(b',') {
                return Err(self.unexpected("comma or object end"));
            }
        }
    }

    fn number(&mut self) -> mlua::Result<Value> {
        let is_part = |byte: &&u8| matches!(byte, b'-' | b'+' | b'.' | b'0'..=b'9' | b'e' | b'E');
        let length = self.text[self.at..].iter().take_while(is_part).count();
        let text = std::str::from_utf8(&self.text[self.at..self.at + length]).unwrap_or_default();
        let number = text.parse().map_err(|_| self.unexpected("value"))?;
        self.at += length;
        Ok(Value::Number(number))
    }

    fn string(&mut self) -> mlua::Result<Vec<u8>> {
        self.at += 1;
        let mut text = Vec::new();
        loop {
            let byte = *self.text.get(self.at).ok_or_else(|| self.unexpected("unescaped string end"))?;
            self.at += 1;
            match byte {
                b'"' => return Ok(text),
                b'\\' => self.escape(&mut text)?,
                _ => text.push(byte),
            }
        }
    }

    fn escape(&mut self, text: &mut Vec<u8>) -> mlua::Result<()> {
        let byte = *self.text.get(self.at).ok_or_else(|| self.unexpected("escape code"))?;
        self.at += 1;
        match byte {
            b'"' | b'\\' | b'/' => text.push(byte),
            b'b' => text.push(8),
            b'f' => text.push(12),
            b'n' => text.push(b'\n'),
            b'r' => text.push(b'\r'),
            b't' => text.push(b'\t'),
            b'u' => {
                let first = self.code_unit()?;
                let mut units = vec![first];
                if (0xd800..0xdc00).contains(&first) && self.text[self.at..].starts_with(b"\\u") {
                    self.at += 2;
                    units.push(self.code_unit()?);
                }
                text.extend_from_slice(String::from_utf16_lossy(&units).as_bytes());
            }
            _ => return Err(self.unexpected("escape code")),
        }
        Ok(())
    }

    fn code_unit(&mut self) -> mlua::Result<u16> {
        let digits = self.text.get(self.at..self.at + 4).and_then(|digits| std::str::from_utf8(digits).ok());
        let unit = digits.and_then(|digits| u16::from_str_radix(digits, 16).ok());
        self.at += 4;
        unit.ok_or_else(|| failure("Invalid unicode escape code"))
    }
}
