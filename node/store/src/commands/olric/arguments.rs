//! Parses the arguments that Olric's commands have in common: map, key, times and options.

use crate::{
    commands::{Args, call::CommandCall, errors},
    entries::Database,
    resp::{Reply, integer},
};

/// Olric's binary form of an entry has one byte for the key's length.
const MAX_KEY_BYTES: usize = 255;
/// `DM.DEL`, `DM.SCAN` and `DM.DESTROY` send a copy of the name to each partition.
const MAX_MAP_NAME_BYTES: usize = 1 << 10;

/// Olric's error repeats all arguments, in lower case.
pub(in crate::commands) fn wrong_arity(args: &Args<'_>) -> Reply {
    let all = args.iter().flat_map(|arg| [&b" "[..], &arg[..]]).flatten().skip(1).take(errors::MAX_REPEATED);
    errors::arity(&errors::printable(&all.map(u8::to_ascii_lowercase).collect::<Vec<_>>()))
}

pub(super) fn invalid_argument(arg: &[u8]) -> Reply {
    let shown = errors::printable(&arg[..arg.len().min(errors::MAX_REPEATED)]);
    Reply::error(format!("INVALIDARGUMENT invalid argument: {shown}"))
}

pub(super) fn check_map_name(map: &[u8]) -> Result<(), Reply> {
    // The cache's internal maps have such names.
    if map.first() == Some(&0) {
        return Err(Reply::error("INVALIDARGUMENT the name of a map can't begin with a zero byte"));
    }
    if map.len() > MAX_MAP_NAME_BYTES {
        return Err(Reply::error(format!(
            "INVALIDARGUMENT the name of a map can have at most {MAX_MAP_NAME_BYTES} bytes"
        )));
    }
    // Otherwise `DM.*` commands could bypass the permissions for databases.
    if Database::reserves(map) {
        return Err(Reply::error(
            "INVALIDARGUMENT the names db1 to db15 are reserved for databases; use SELECT, or another name",
        ));
    }
    Ok(())
}

/// Makes all lookups and changes of a call use this map, whichever database the connection has selected.
pub(super) fn select_map<'a>(call: &mut CommandCall<'a, '_>, map: &'a [u8]) -> Result<(), Reply> {
    check_map_name(map)?;
    call.select_database(Database::default());
    call.select_map(map);
    Ok(())
}

/// Selects the map of `COMMAND map key ...`, and returns the key.
pub(super) fn select_key<'a>(call: &mut CommandCall<'a, '_>) -> Result<&'a [u8], Reply> {
    select_map(call, call.arg(1))?;
    let key = call.arg(2);
    if key.len() > MAX_KEY_BYTES { Err(Reply::error("KEYTOOLARGE key too large")) } else { Ok(key) }
}

pub(super) fn parse_float(text: &[u8]) -> Result<f64, Reply> {
    let number = str::from_utf8(text).ok().and_then(|text| text.parse::<f64>().ok());
    number.filter(|number| number.is_finite()).ok_or_else(errors::not_a_float)
}

#[derive(Clone, Copy)]
pub(in crate::commands) enum TimeUnit {
    /// May have decimals.
    Seconds,
    Milliseconds,
}

impl TimeUnit {
    /// Returns milliseconds. Only zero becomes zero, because zero means "no TTL".
    pub(super) fn parse(self, arg: &[u8]) -> Result<i64, Reply> {
        match self {
            Self::Milliseconds => integer::parse(arg).ok_or_else(errors::not_an_integer),
            Self::Seconds => {
                let milliseconds = parse_float(arg)? * 1000.0;
                let is_tiny = milliseconds != 0.0 && milliseconds.abs() < 1.0;
                Ok(if is_tiny { milliseconds.signum() } else { milliseconds.round() } as i64)
            }
        }
    }
}

/// The options of `DM.PUT`, of which `DM.CAS` and `DM.LOCK` accept a part.
#[derive(Default)]
pub(super) struct WriteOptions {
    /// `NX`.
    pub(super) only_if_absent: bool,
    /// `XX`.
    pub(super) only_if_present: bool,
    /// Unix time in milliseconds.
    pub(super) expires_at: Option<i64>,
}

impl WriteOptions {
    /// A time of zero counts as not given. Of several times, `EX` wins, then `PX`, `EXAT` and `PXAT`. `NX` wins over
    /// `XX`.
    pub(super) fn parse(args: &Args<'_>, accepted: &[&str], unix_now: i64) -> Result<Self, Reply> {
        let mut options = Self::default();
        let mut times = [None; 4];
        let mut args = args.iter();
        while let Some(arg) = args.next() {
            let name = accepted.iter().find(|name| arg.eq_ignore_ascii_case(name.as_bytes()));
            let (rank, unit, since) = match name.copied() {
                Some("NX") => {
                    options.only_if_absent = true;
                    continue;
                }
                Some("XX") => {
                    options.only_if_present = true;
                    continue;
                }
                Some("EX") => (0, TimeUnit::Seconds, unix_now),
                Some("PX") => (1, TimeUnit::Milliseconds, unix_now),
                Some("EXAT") => (2, TimeUnit::Seconds, 0),
                Some("PXAT") => (3, TimeUnit::Milliseconds, 0),
                _ => return Err(errors::syntax()),
            };
            let milliseconds = unit.parse(args.next().ok_or_else(errors::syntax)?)?;
            times[rank] = (milliseconds != 0).then(|| milliseconds.saturating_add(since));
        }
        options.only_if_present &= !options.only_if_absent;
        options.expires_at = times.into_iter().flatten().next();
        Ok(options)
    }
}
