//! Sets: `SADD`, `SMEMBERS` and the like.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::elements::{bulk, distinct, parse_count, parse_pop_count, parse_signed_count, random_elements, scan};
use crate::{
    commands::{
        call::{CommandCall, CommandResult, check_elements_at_once},
        errors,
    },
    entries::collection::{CollectionView, Edit, Element, Kind, pack},
    resp::Reply,
};

/// Bytes of members that one command hashes or compares, at most.
const MAX_COMBINED_BYTES: usize = 128 << 20;

fn member(name: &[u8]) -> Element<'_> {
    Element { name, rank: None, data: &[] }
}

/// `SADD key member [member ...]`
pub(crate) fn sadd(call: &mut CommandCall<'_, '_>) -> CommandResult {
    let key = call.arg(1);
    let names = &call.args[2..];
    let found = call.collection_to_change(key, Kind::Set)?;
    let is_new = |name: &&[u8]| found.as_ref().is_none_or(|found| found.elements.get(name).is_none());
    let added = distinct(names.iter().copied().filter(is_new));
    let state = found.map(|found| found.state);
    if !added.is_empty() {
        let edits = pack(added.iter().map(|name| Edit::Put(member(name))));
        call.edit(key, Kind::Set, state, edits)?;
    }
    Ok(Reply::Integer(added.len() as i64))
}

/// `SMISMEMBER key member [member ...]`
pub(crate) fn smismember(call: &mut CommandCall<'_, '_>) -> CommandResult {
    let names = &call.args[2..];
    let found = call.read_collection(call.arg(1), Kind::Set)?;
    let is_member = |name: &&[u8]| found.is_some_and(|members| members.get(name).is_some());
    Ok(Reply::Array(names.iter().map(|name| Reply::Integer(is_member(name).into())).collect()))
}

/// `SPOP key [count]`
pub(crate) fn spop(call: &mut CommandCall<'_, '_>) -> CommandResult {
    let key = call.arg(1);
    let count = parse_pop_count(call.args)?;
    let context = call.context;
    let found = call.collection_to_change(key, Kind::Set)?;
    let chosen = random_elements(found.map(|found| found.elements), count.unwrap_or(1) as i64, context)?;
    let names: Vec<Bytes> = chosen.iter().map(|member| Bytes::copy_from_slice(member.name)).collect();
    let borrowed: Vec<&[u8]> = names.iter().map(|name| &name[..]).collect();
    call.remove_elements(key, Kind::Set, &borrowed)?;
    let mut popped = names.into_iter().map(Reply::Bulk);
    Ok(if count.is_some() { Reply::Set(popped.collect()) } else { popped.next().unwrap_or(Reply::Nil) })
}

/// `SRANDMEMBER key [count]`
pub(crate) fn srandmember(call: &mut CommandCall<'_, '_>) -> CommandResult {
    let count = match call.args {
        [_, _] => None,
        [_, _, count] => Some(parse_signed_count(count)?),
        _ => return Err(errors::syntax()),
    };
    let context = call.context;
    let found = call.read_collection(call.arg(1), Kind::Set)?;
    let chosen = random_elements(found, count.unwrap_or(1), context)?;
    let mut chosen = chosen.iter().map(|member| bulk(member.name));
    Ok(if count.is_some() { Reply::Array(chosen.collect()) } else { chosen.next().unwrap_or(Reply::Nil) })
}

/// `SSCAN key cursor [MATCH pattern] [COUNT count]`
pub(crate) fn sscan(call: &mut CommandCall<'_, '_>) -> CommandResult {
    scan(call, Kind::Set, None, |member, _, out| out.push(bulk(member.name)))
}

/// How sets are combined.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Combination {
    Union,
    Intersection,
    /// The first without the others.
    Difference,
}

impl Combination {
    /// Fails if combining these sets would exceed the limit on elements or bytes.
    pub(super) fn check_sizes(self, sets: &[Option<CollectionView<'_>>]) -> Result<(), Reply> {
        let length = |set: &Option<CollectionView<'_>>| set.map_or(0, CollectionView::len);
        let size = |set: &Option<CollectionView<'_>>| set.map_or(0, CollectionView::size);
        // Each member of this set is looked up in all others.
        let read = if self == Self::Intersection { sets.iter().min_by_key(|set| length(set)) } else { sets.first() };
        let total = |of: &dyn Fn(&Option<CollectionView<'_>>) -> usize| match self {
            Self::Union => sets.iter().map(of).sum(),
            Self::Intersection | Self::Difference => read.map_or(0, of) * sets.len(),
        };
        check_elements_at_once(total(&length))?;
        // A few members may be long, and a key may be named many times.
        if total(&size) > MAX_COMBINED_BYTES {
            return Err(Reply::error(format!(
                "ERR a command combines at most {} MiB of members; split the command",
                MAX_COMBINED_BYTES >> 20
            )));
        }
        Ok(())
    }
}

/// `SINTERCARD numkeys key [key ...] [LIMIT limit]`
pub(crate) fn sintercard(call: &mut CommandCall<'_, '_>) -> CommandResult {
    let count = parse_count(call.arg(1), 1, "ERR numkeys should be greater than 0")?;
    let too_many = || Reply::error("ERR Number of keys can't be greater than number of args");
    let (keys, options) = call.args[2..].split_at_checked(count).ok_or_else(too_many)?;
    let mut limit = 0;
    for option in options.chunks(2) {
        limit = match option {
            [name, count] if name.eq_ignore_ascii_case(b"limit") => {
                parse_count(count, 0, "ERR LIMIT can't be negative")?
            }
            _ => return Err(errors::syntax()),
        };
    }
    let common = combined(call, keys, Combination::Intersection)?.len();
    Ok(Reply::Integer(if limit == 0 { common } else { common.min(limit) } as i64))
}

/// `SUNION`, `SINTER` and `SDIFF`: `key [key ...]`
pub(crate) fn reply(call: &mut CommandCall<'_, '_>, how: Combination) -> CommandResult {
    let members = combined(call, &call.args[1..], how)?;
    Ok(Reply::Set(members.into_iter().map(bulk).collect()))
}

fn combined<'s, 'a>(
    call: &'s mut CommandCall<'a, '_>,
    keys: &[&'a [u8]],
    how: Combination,
) -> Result<Vec<&'s [u8]>, Reply> {
    let sets = call.read_collections(keys, &[Kind::Set])?;
    how.check_sizes(&sets)?;
    let contains = |set: &Option<CollectionView<'_>>, name| set.is_some_and(|set| set.get(name).is_some());
    let names =
        |set: Option<CollectionView<'s>>| set.into_iter().flat_map(CollectionView::elements).map(|member| member.name);
    Ok(match how {
        Combination::Union => {
            let all: BTreeSet<&[u8]> = sets.iter().copied().flat_map(names).collect();
            all.into_iter().collect()
        }
        Combination::Intersection => {
            let smallest = sets.iter().min_by_key(|set| set.map_or(0, CollectionView::len)).copied().flatten();
            names(smallest).filter(|name| sets.iter().all(|set| contains(set, name))).collect()
        }
        Combination::Difference => {
            let (first, others) = sets.split_first().ok_or_else(errors::syntax)?;
            names(*first).filter(|name| !others.iter().any(|set| contains(set, name))).collect()
        }
    })
}

/// `SUNIONSTORE`, `SINTERSTORE` and `SDIFFSTORE`: `destination key [key ...]`
pub(crate) fn store(call: &mut CommandCall<'_, '_>, how: Combination) -> CommandResult {
    let key = call.arg(1);
    let members = combined(call, &call.args[2..], how)?;
    let count = members.len();
    let edits = pack(members.into_iter().map(|name| Edit::Put(member(name))));
    call.store_elements(key, Kind::Set, count, edits)
}

/// `SMOVE source destination member`
pub(crate) fn smove(call: &mut CommandCall<'_, '_>) -> CommandResult {
    let source = call.arg(1);
    let destination = call.arg(2);
    let name = call.arg(3);
    let Some(found) = call.collection_to_change(source, Kind::Set)? else { return Ok(Reply::Integer(0)) };
    let is_there = found.elements.get(name).is_some();
    let target = call.collection_to_change(destination, Kind::Set)?;
    let is_new = target.as_ref().is_none_or(|target| target.elements.get(name).is_none());
    let state = target.map(|target| target.state);
    if !is_there || source == destination {
        return Ok(Reply::Integer(is_there.into()));
    }
    call.remove_elements(source, Kind::Set, &[name])?;
    if is_new {
        call.edit(destination, Kind::Set, state, pack([Edit::Put(member(name))]))?;
    }
    Ok(Reply::Integer(1))
}
