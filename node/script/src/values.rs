//! Converts replies to Lua values and back, following Redis' conversion rules.

use std::{cell::Cell, rc::Rc};

use bytes::Bytes;
use mizuya_store::{
    commands::Args,
    resp::{Protocol, Reply, decode, double},
};
use mlua::{IntoLua, Lua, LuaString, Table, Value};
use smallvec::SmallVec;

use crate::{bits::Items, limits::Watch};

/// Maximum nesting depth of a script's reply. Another node must be able to decode the reply, even inside a
/// transaction's reply.
const MAX_DEPTH: usize = decode::MAX_DEPTH - 1;

/// Maximum number of results of a library function, which is the limit of Lua's stack.
const MAX_RESULTS: usize = 8000;

pub(crate) fn add_result(results: &mut Items, value: Value) -> mlua::Result<()> {
    if results.len() >= MAX_RESULTS {
        return Err(mlua::Error::runtime("too many results"));
    }
    results.push(value);
    Ok(())
}

/// Converts between replies and the values of one interpreter.
pub(crate) struct Conversion {
    /// The RESP version in which the script sees replies, set by `redis.setresp`.
    pub(crate) protocol: Cell<Protocol>,
    pub(crate) watch: Rc<Watch>,
    fields: Fields,
}

/// The field names that mark a table as a special reply type. Cached, so that Lua need not hash them for each reply.
struct Fields {
    ok: LuaString,
    err: LuaString,
    double: LuaString,
    map: LuaString,
    set: LuaString,
}

/// Creates a value when `mlua` is about to store it, so that a list is filled in one pass.
struct Lazy<F>(F);

impl<F: FnOnce(&Lua) -> mlua::Result<Value>> IntoLua for Lazy<F> {
    fn into_lua(self, lua: &Lua) -> mlua::Result<Value> {
        self.0(lua)
    }
}

impl Conversion {
    pub(crate) fn new(lua: &Lua, watch: Rc<Watch>) -> mlua::Result<Self> {
        let fields = Fields {
            ok: lua.create_string("ok")?,
            err: lua.create_string("err")?,
            double: lua.create_string("double")?,
            map: lua.create_string("map")?,
            set: lua.create_string("set")?,
        };
        Ok(Self { protocol: Cell::new(Protocol::Resp2), watch, fields })
    }

    /// Creates `KEYS` or `ARGV`.
    pub(crate) fn strings(&self, lua: &Lua, items: &Args<'_>) -> mlua::Result<Table> {
        lua.create_sequence_from(items.iter().map(|item| {
            Lazy(move |lua: &Lua| {
                self.watch.count_value()?;
                lua.create_string(item).map(Value::String)
            })
        }))
    }

    /// Converts a script's result for its client.
    pub(crate) fn to_reply(&self, value: &Value) -> mlua::Result<Reply> {
        ReplyBuilder { bytes: 0, watch: &self.watch, fields: &self.fields }.reply(value, 0)
    }

    pub(crate) fn to_lua(&self, lua: &Lua, reply: &Reply) -> mlua::Result<Value> {
        self.watch.count_value()?;
        let is_new = self.protocol.get() == Protocol::Resp3;
        match reply {
            Reply::Simple(text) => field(lua, &self.fields.ok, *text),
            Reply::Status(text) => field(lua, &self.fields.ok, &text[..]),
            Reply::Error(error) => field(lua, &self.fields.err, &*error.text()),
            Reply::Integer(number) => Ok(Value::Number(*number as f64)),
            Reply::Bulk(value) => lua.create_string(value).map(Value::String),
            Reply::Compressed(_) => self.to_lua(lua, &reply.clone().expanded()),
            Reply::Verbatim(text) => lua.create_string(text).map(Value::String),
            Reply::Nil | Reply::NilArray if is_new => Ok(Value::Nil),
            Reply::Nil | Reply::NilArray => Ok(Value::Boolean(false)),
            Reply::Double(number) if is_new => field(lua, &self.fields.double, *number),
            Reply::Double(number) => lua.create_string(double(*number)).map(Value::String),
            Reply::Boolean(value) if is_new => Ok(Value::Boolean(*value)),
            Reply::Boolean(value) => Ok(Value::Number(f64::from(u8::from(*value)))),
            Reply::Listing(listing) => self.to_lua(lua, &listing.to_reply()),
            Reply::ArrayHeader(_) => self.list(lua, [].iter()),
            Reply::Set(items) if is_new => {
                let members = lua.create_table()?;
                for item in items {
                    members.raw_set(self.to_lua(lua, item)?, true)?;
                }
                field(lua, &self.fields.set, members)
            }
            Reply::Array(items) | Reply::NextItems(items) | Reply::Set(items) | Reply::Push(items) => {
                self.list(lua, items.iter())
            }
            Reply::Map(pairs) if is_new => {
                let map = lua.create_table()?;
                for (key, value) in pairs {
                    map.raw_set(self.to_lua(lua, key)?, self.to_lua(lua, value)?)?;
                }
                field(lua, &self.fields.map, map)
            }
            Reply::Pairs(pairs) if is_new => {
                let list = lua.create_table()?;
                for (first, second) in pairs {
                    list.raw_push(self.list(lua, [first, second].into_iter())?)?;
                }
                Ok(Value::Table(list))
            }
            Reply::Map(pairs) | Reply::Pairs(pairs) => {
                self.list(lua, pairs.iter().flat_map(|(first, second)| [first, second]))
            }
        }
    }

    fn list<'r>(&self, lua: &Lua, items: impl Iterator<Item = &'r Reply>) -> mlua::Result<Value> {
        if self.protocol.get() == Protocol::Resp2 {
            let items = items.map(|item| Lazy(move |lua: &Lua| self.to_lua(lua, item)));
            return lua.create_sequence_from(items).map(Value::Table);
        }
        // A nil leaves a gap, and the length of a table with gaps depends on how it has grown. In Redis it grows item
        // by item.
        let list = lua.create_table()?;
        for (at, item) in items.enumerate() {
            list.raw_set(at + 1, self.to_lua(lua, item)?)?;
        }
        Ok(Value::Table(list))
    }
}

fn field(lua: &Lua, name: &LuaString, value: impl IntoLua) -> mlua::Result<Value> {
    let table = lua.create_table_with_capacity(0, 1)?;
    table.raw_set(name, value)?;
    Ok(Value::Table(table))
}

/// The concatenated texts of numbers.
pub(crate) type Digits = SmallVec<u8, 64>;

/// Appends a number as Redis 8 formats a command argument: the shortest text that round-trips, with an exponent only
/// for very large or very small magnitudes.
pub(crate) fn write_number(number: f64, out: &mut Digits) {
    #[expect(clippy::float_cmp, reason = "only a whole number stays exactly the same")]
    if number.abs() <= 2_f64.powi(62) && (number as i64) as f64 == number {
        out.extend(itoa::Buffer::new().format(number as i64).as_bytes());
    } else {
        out.extend(double(number).as_bytes());
    }
}

/// Formats a number like C's `%.{digits}g`.
pub(crate) fn shortest_g(number: f64, digits: usize) -> String {
    if !number.is_finite() {
        return number.to_string().to_lowercase();
    }
    if number == 0.0 {
        return "0".to_owned();
    }
    let scientific = format!("{number:.*e}", digits - 1);
    let (mantissa, exponent) = scientific.split_once('e').unwrap_or((&scientific, "0"));
    let exponent: i32 = exponent.parse().unwrap_or(0);
    let trimmed = |text: &str| {
        if text.contains('.') { text.trim_end_matches('0').trim_end_matches('.').to_owned() } else { text.to_owned() }
    };
    if exponent < -4 || exponent >= digits as i32 {
        let sign = if exponent < 0 { '-' } else { '+' };
        return format!("{}e{sign}{:02}", trimmed(mantissa), exponent.abs());
    }
    trimmed(&format!("{number:.*}", (digits as i32 - 1 - exponent).max(0) as usize))
}

struct ReplyBuilder<'a> {
    watch: &'a Watch,
    fields: &'a Fields,
    /// Total bytes converted so far.
    bytes: usize,
}

impl ReplyBuilder<'_> {
    fn reply(&mut self, value: &Value, depth: usize) -> mlua::Result<Reply> {
        self.bytes += size_of::<Reply>();
        self.watch.check_output(self.bytes)?;
        Ok(match value {
            Value::String(text) => {
                let text = text.as_bytes();
                self.bytes += text.len();
                self.watch.check_output(self.bytes)?;
                Reply::Bulk(Bytes::copy_from_slice(&text))
            }
            Value::Integer(number) => Reply::Integer(*number),
            Value::Number(number) => Reply::Integer(*number as i64),
            Value::Boolean(true) => Reply::Integer(1),
            Value::Table(_) if depth >= MAX_DEPTH => Reply::error("ERR reached lua stack limit"),
            Value::Table(table) => self.reply_of_table(table, depth)?,
            _ => Reply::Nil,
        })
    }

    fn text(&mut self, text: &LuaString) -> mlua::Result<String> {
        let text = String::from_utf8_lossy(&text.as_bytes()).into_owned();
        self.bytes += text.len();
        self.watch.check_output(self.bytes).map(|()| text)
    }

    fn reply_of_table(&mut self, table: &Table, depth: usize) -> mlua::Result<Reply> {
        if let Value::String(error) = table.raw_get(&self.fields.err)? {
            return self.text(&error).map(Reply::error);
        }
        if let Value::String(status) = table.raw_get(&self.fields.ok)? {
            return self.text(&status).map(Reply::Status);
        }
        match table.raw_get(&self.fields.double)? {
            Value::Number(number) => return Ok(Reply::Double(number)),
            Value::Integer(number) => return Ok(Reply::Double(number as f64)),
            _ => {}
        }
        if let Value::Table(map) = table.raw_get(&self.fields.map)? {
            let pair = |pair: mlua::Result<(Value, Value)>| {
                let (key, value) = pair?;
                Ok((self.reply(&key, depth + 1)?, self.reply(&value, depth + 1)?))
            };
            return map.pairs().map(pair).collect::<mlua::Result<_>>().map(Reply::Map);
        }
        if let Value::Table(set) = table.raw_get(&self.fields.set)? {
            let member = |pair: mlua::Result<(Value, Value)>| self.reply(&pair?.0, depth + 1);
            return set.pairs().map(member).collect::<mlua::Result<_>>().map(Reply::Set);
        }
        // Growing the list would take up to four times the memory that is counted.
        let length = table.raw_len();
        self.watch.check_output(self.bytes + length * size_of::<Reply>())?;
        let mut items = Vec::with_capacity(length);
        for index in 1.. {
            match table.raw_get(index)? {
                Value::Nil => break,
                item => items.push(self.reply(&item, depth + 1)?),
            }
        }
        self.bytes += length.saturating_sub(items.len()) * size_of::<Reply>();
        Ok(Reply::Array(items))
    }
}
