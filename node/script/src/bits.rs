//! The library `bit`: operations on integers of 32 bits.

use mlua::{Lua, Table, Value, Variadic};

/// Wraps a number to 32 bits, as the `bit` library in Redis does.
fn wrapped(number: f64) -> i32 {
    if number.is_finite() { number.rem_euclid(4_294_967_296.0).round_ties_even() as u64 as u32 as i32 } else { 0 }
}

pub(crate) fn library(lua: &Lua) -> mlua::Result<Table> {
    let bit = lua.create_table()?;
    let unary = |operation: fn(i32) -> i32| {
        lua.create_function(move |_, number: f64| Ok(f64::from(operation(wrapped(number)))))
    };
    let shift = |operation: fn(i32, u32) -> i32| {
        let shifted =
            move |_: &Lua, (number, by): (f64, f64)| Ok(f64::from(operation(wrapped(number), wrapped(by) as u32 & 31)));
        lua.create_function(shifted)
    };
    let fold = |operation: fn(i32, i32) -> i32| {
        lua.create_function(move |_, numbers: Variadic<f64>| {
            let all = numbers.iter().map(|number| wrapped(*number)).reduce(operation);
            all.map(f64::from).ok_or_else(|| mlua::Error::runtime("bad argument #1 (number expected, got no value)"))
        })
    };
    bit.set("tobit", unary(|number| number)?)?;
    bit.set("bnot", unary(|number| !number)?)?;
    bit.set("bswap", unary(i32::swap_bytes)?)?;
    bit.set("band", fold(|a, b| a & b)?)?;
    bit.set("bor", fold(|a, b| a | b)?)?;
    bit.set("bxor", fold(|a, b| a ^ b)?)?;
    bit.set("lshift", shift(|number, by| number << by)?)?;
    bit.set("rshift", shift(|number, by| (number as u32 >> by) as i32)?)?;
    bit.set("arshift", shift(|number, by| number >> by)?)?;
    bit.set("rol", shift(i32::rotate_left)?)?;
    bit.set("ror", shift(i32::rotate_right)?)?;
    let to_hex = |_: &Lua, (number, digits): (f64, Option<f64>)| {
        let digits = digits.unwrap_or(8.0) as i32;
        let width = digits.unsigned_abs().min(8) as usize;
        let text = format!("{:08x}", wrapped(number));
        let text = &text[8 - width..];
        Ok(if digits < 0 { text.to_uppercase() } else { text.to_owned() })
    };
    bit.set("tohex", lua.create_function(to_hex)?)?;
    Ok(bit)
}

/// The arguments or results of a variadic library function.
pub(crate) type Items = Variadic<Value>;
