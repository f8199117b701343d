//! `DUMP` and `RESTORE`: serialize a value of any type. The format differs from that of Redis.
//!
//! ```text
//! "MZ" format 1 | kind 1 | length of the tags 2 | tags | the string, or packed elements | CRC-32 of all of it 4
//! ```
//!
//! Fields of a hash have their remaining TTLs instead of their deadlines.

use bytes::{BufMut, BytesMut};

use crate::{
    commands::{
        call::{CommandCall, CommandResult, STEP_OF, StoredData, check_bytes_at_once, check_elements_at_once},
        errors,
    },
    entries::{
        CollectionEdit, Tags,
        collection::{Edit, Elements, Kind, pack},
    },
    resp::{Reply, integer},
    rules::CRC,
};

const MAGIC: &[u8] = b"MZ\x01";
/// Bytes of a payload besides its tags and data.
const FRAMING_BYTES: usize = MAGIC.len() + 1 + 2 + 4;
/// The kind byte of a string.
const STRING: u8 = 0;

/// `DUMP key`
pub(crate) fn dump(call: &mut CommandCall<'_, '_>) -> CommandResult {
    let key = call.arg(1);
    let Some(found) = call.lookup_read(key) else { return Ok(Reply::Nil) };
    let (kind, data) = match found.data {
        StoredData::String(_) | StoredData::Compressed(..) => (STRING, found.string()?.clone()),
        StoredData::Collection { kind, .. } => {
            let collection = call.collection_to_change(key, kind)?;
            check_bytes_at_once(collection.as_ref().map_or(0, |collection| collection.elements.size()))?;
            let elements = collection.map_or_default(|collection| collection.elements.to_packed());
            (kind as u8, CollectionEdit { kind, base: None, elements }.with_times_left(call.now()).elements)
        }
    };
    let tags = found.tags.as_bytes();
    // Reserves the full size: growing the buffer for the checksum would copy a long value again.
    let mut payload = BytesMut::with_capacity(FRAMING_BYTES + tags.len() + data.len());
    payload.put_slice(MAGIC);
    payload.put_u8(kind);
    payload.put_u16(tags.len() as u16);
    payload.put_slice(tags);
    payload.put_slice(&data);
    call.outcome.work += payload.len();
    payload.put_u32(CRC.checksum(&payload));
    Ok(Reply::Bulk(payload.freeze()))
}

/// Recognizes the footer of Redis and Valkey: an RDB version of 16 bits in little-endian order, and a CRC-64.
fn is_redis_payload(payload: &[u8]) -> bool {
    !payload.starts_with(MAGIC) && matches!(payload.last_chunk::<10>(), Some([1..=u8::MAX, 0, ..]))
}

/// `RESTORE key ttl payload [REPLACE] [ABSTTL] [IDLETIME seconds | FREQ frequency]`
///
/// The last two are hints for eviction, and Redis ignores the one that its policy doesn't use. Here both are only
/// checked: a restored key counts as new, like any written key.
pub(crate) fn restore(call: &mut CommandCall<'_, '_>) -> CommandResult {
    let key = call.arg(1);
    let ttl = integer::parse(call.arg(2)).ok_or_else(errors::not_an_integer)?;
    let mut replaces = false;
    let mut is_absolute = false;
    let options = match call.args.get(4..).unwrap_or_default() {
        [options @ .., STEP_OF, _] | options => options,
    };
    let mut has_idle_time = false;
    let mut has_frequency = false;
    let mut options = options.iter();
    while let Some(option) = options.next() {
        let mut number =
            || integer::parse(options.next().ok_or_else(errors::syntax)?).ok_or_else(errors::not_an_integer);
        match &option.to_ascii_lowercase()[..] {
            b"replace" => replaces = true,
            b"absttl" => is_absolute = true,
            b"idletime" if !has_frequency => {
                has_idle_time = true;
                if number()? < 0 {
                    return Err(Reply::error("ERR Invalid IDLETIME value, must be >= 0"));
                }
            }
            b"freq" if !has_idle_time => {
                has_frequency = true;
                if u8::try_from(number()?).is_err() {
                    return Err(Reply::error("ERR Invalid FREQ value, must be >= 0 and <= 255"));
                }
            }
            _ => return Err(errors::syntax()),
        }
    }
    if ttl < 0 {
        return Err(Reply::error("ERR Invalid TTL value, must be >= 0"));
    }
    if !replaces && call.lookup_write(key).is_some() {
        return Err(errors::key_exists());
    }
    if is_redis_payload(call.arg(3)) {
        return Err(Reply::error(
            "ERR Redis' DUMP payloads aren't supported; use `kubectl mizuya migrate` to copy keys from or to Redis",
        ));
    }
    let wrong = || Reply::error("ERR DUMP payload version or checksum are wrong");
    let (body, sum) = call.arg(3).split_last_chunk().ok_or_else(wrong)?;
    let [kind, high, low, data @ ..] = body.strip_prefix(MAGIC).ok_or_else(wrong)? else { return Err(wrong()) };
    let (tags, data) = data.split_at_checked(u16::from_be_bytes([*high, *low]).into()).ok_or_else(wrong)?;
    if CRC.checksum(body) != u32::from_be_bytes(*sum) {
        return Err(wrong());
    }
    let unix = if is_absolute { ttl } else { call.unix_now().saturating_add(ttl) };
    let expires = if ttl == 0 { None } else { call.deadline(key, unix) };
    if ttl != 0 && expires.is_none() {
        // The deadline has passed.
        call.delete_existing(&[key]);
        return Ok(Reply::OK);
    }
    if *kind == STRING {
        call.put(key, Tags::from_bytes(tags), data, expires);
    } else {
        let kind = Kind::from_number(*kind).ok_or_else(wrong)?;
        check_elements_at_once(Elements::new(data).count())?;
        let elements = pack(Elements::new(data).filter(|element| kind.allows(element)).map(Edit::Put));
        if elements.is_empty() || elements != data {
            return Err(Reply::error("ERR Bad data format"));
        }
        let edit = CollectionEdit { kind, base: None, elements: elements.into() };
        call.edit_until(key, edit.with_deadlines(call.now()), expires);
    }
    Ok(Reply::OK)
}
