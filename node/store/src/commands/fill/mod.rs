//! Single-flight fills (rule R1, refills): `FETCH` and `FILL`, and the stale values that `GET` and `MGET` return.
//!
//! When a value expires, all clients would miss simultaneously and query the database. Instead, one client gets the
//! fill lease. The others get the stale value, if a rule allows it, or are told to wait. For every other command the
//! key is gone.
//!
//! `INVALIDATE` expires values early, with the same protection.
//!
//! A fill lease is an entry in the map [`Database::refills`]. So the lease is replicated before the reader gets its
//! reply, moves with the partition, and expires unless `FILLRENEW` extends it. `FILLRELEASE` or any change of the key
//! ends the lease, and a later `FILL` is refused.

pub(super) mod budget;
pub(super) mod loader_steps;
pub(super) mod samples;

use std::{collections::BTreeSet, time::Duration};

use bytes::{BufMut, Bytes, BytesMut};
use mizuya_settings::{DEFAULT_LEASE, MAX_LEASE, invalidation::MAX_PREFIX};
use mizuya_wire::fill::{FetchReply, Fetched, KeyState, ReaderRole};
use smallvec::SmallVec;

use self::budget::Fill;
use super::{
    Args,
    call::{CommandCall, CommandResult, Served, StoredValue},
    errors,
    redis::set_options::{Expiry, Options, OptionsOf},
};
use crate::{
    clock::Millis,
    entries::{
        Cause, Change, DELETED, DELETIONS, Database, FLUSHES, INVALIDATED, INVALIDATED_TAGS, INVALIDATIONS, Tags,
        invalidation, mix,
    },
    resp::{Obstacle, Reply},
    rules::{CRC, Visibility},
    version::{PartitionEpoch, Version},
};

/// TTL of a negative entry if neither `FILL` nor a rule sets one.
const ABSENT_TTL: Duration = Duration::from_secs(5);
/// Deletions that a partition tracks individually. Further deletions count as a deletion of all keys.
const MAX_DELETIONS: usize = 1000;
/// Upper bound on the difference between the copies of one deadline on different members.
const DEADLINES_DIFFER: Duration = Duration::from_secs(1);
/// How long one `FETCH` or `FILLRENEW` holds a `maxConcurrentFills` permit, unless the rule's `fillTimeout` is longer.
/// Only this timeout frees the permit of a dead client once its key is flushed or its partition has moved.
const MAX_PLACE_TIME: Duration = Duration::from_mins(1);
/// Most bytes of prefixes whose invalidations a partition remembers: several hundred prefixes.
const MAX_INVALIDATIONS: usize = 64 << 10;

/// The period after a key's deletion or invalidation in which written values may be outdated.
pub(super) struct FillWindow {
    pub(super) end: Millis,
    /// The change that deleted the key, whose old value must no longer be served. `None` after an invalidation.
    deleted: Option<Version>,
}

/// A key's entry in [`Database::refills`].
enum Marker {
    /// The backing database has no such value.
    Absent,
    Refill(Refill),
}

impl Marker {
    fn decode(value: &[u8]) -> Self {
        let ([by, token, rest @ ..], []) = value.as_chunks::<8>() else { return Self::Absent };
        let number = |bytes: &[u8; 8]| u64::from_be_bytes(*bytes);
        let begun = match rest {
            [epoch, sequence] => Some(Version { epoch: PartitionEpoch(number(epoch)), sequence: number(sequence) }),
            _ => None,
        };
        Self::Refill(Refill { by: number(by), token: number(token), begun })
    }
}

#[derive(Clone, Copy)]
struct Refill {
    /// The request that holds the lease: [`Context::reader`](super::Context::reader).
    by: u64,
    /// The token that `FILL` must present.
    token: u64,
    /// The change that issued the token. `None` until the first renewal, because it equals the marker's own version.
    begun: Option<Version>,
}

impl Refill {
    fn encode(self) -> Bytes {
        let mut marker = BytesMut::with_capacity(32);
        marker.put_u64(self.by);
        marker.put_u64(self.token);
        if let Some(begun) = self.begun {
            marker.put_u64(begun.epoch.0);
            marker.put_u64(begun.sequence);
        }
        marker.freeze()
    }
}

/// Whether other readers get a stale value during a fill.
#[derive(Clone, Copy, PartialEq, Eq)]
enum OldValue {
    Served,
    Missing,
}

enum Role {
    /// This reader fills the key, with this token. `None`: the value can't be stored now.
    Refresh(Option<u64>),
    /// Another reader is filling the key, or `maxConcurrentFills` is reached.
    Wait,
}

/// The options of `FETCH`.
#[derive(Default)]
struct FetchOptions {
    wait: Option<Duration>,
    lease: Option<Duration>,
}

impl FetchOptions {
    fn parse(args: &Args<'_>) -> Result<Self, Reply> {
        let mut options = Self::default();
        for pair in args.get(2..).unwrap_or_default().chunks(2) {
            match pair {
                [name, time] if name.eq_ignore_ascii_case(b"wait") && options.wait.is_none() => {
                    options.wait = Some(parse_milliseconds(time).ok_or_else(errors::syntax)?);
                }
                [name, time] if name.eq_ignore_ascii_case(b"lease") && options.lease.is_none() => {
                    options.lease = Some(parse_lease(time)?);
                }
                _ => return Err(errors::syntax()),
            }
        }
        Ok(options)
    }
}

fn parse_milliseconds(text: &[u8]) -> Option<Duration> {
    str::from_utf8(text).ok()?.parse().ok().map(Duration::from_millis)
}

fn parse_lease(text: &[u8]) -> Result<Duration, Reply> {
    parse_milliseconds(text).filter(|lease| !lease.is_zero() && *lease <= MAX_LEASE).ok_or_else(|| {
        let most = MAX_LEASE.as_millis();
        Reply::error(format!("ERR a lease must be 1 to {most} milliseconds; extend a longer fill with FILLRENEW"))
    })
}

fn parse_token(text: &[u8]) -> Option<u64> {
    u64::from_str_radix(str::from_utf8(text).ok()?, 16).ok()
}

/// Returns the `WAIT` option of a `FETCH`. `None` if it is missing, or if the options are invalid.
pub fn fetch_wait_time(args: &Args<'_>) -> Option<Duration> {
    FetchOptions::parse(args).ok()?.wait
}

/// Whether a `FETCH` requests more than the default lease. Its client could block the key for an hour, so the client
/// needs the permission for `FILL`.
pub fn asks_for_long_lease(args: &Args<'_>) -> bool {
    FetchOptions::parse(args).is_ok_and(|options| options.lease.is_some_and(|lease| lease > DEFAULT_LEASE))
}

/// Decodes a reply of `FETCH`. Returns `None` for any other reply, such as an error.
pub fn decode_fetched(reply: &Reply) -> Option<Fetched> {
    decode_fetch_reply(reply)?.into_fetched()
}

fn decode_fetch_reply(reply: &Reply) -> Option<FetchReply> {
    let Reply::Array(parts) = reply else { return None };
    FetchReply::decode(std::array::from_fn(|at| match parts.get(at) {
        Some(Reply::Bulk(part)) => Some(part.clone()),
        Some(Reply::Compressed(part)) => part.expand(),
        _ => None,
    }))
}

/// Whether the reply to `FILL`, `FILLRENEW` or `FILLRELEASE` says that the lease was still valid.
pub fn was_lease_valid(reply: &Reply) -> bool {
    matches!(reply, Reply::Simple(_) | Reply::Status(_) | Reply::Integer(1))
}

fn fetch_reply(state: KeyState, role: ReaderRole, token: Option<u64>, value: Option<Reply>) -> Reply {
    let token = token.map(|token| Bytes::from(format!("{token:016x}")));
    let text = |text: &'static str| Reply::Bulk(Bytes::from_static(text.as_bytes()));
    let token = token.map_or(Reply::Nil, Reply::Bulk);
    Reply::Array(vec![text(state.into()), text(role.into()), token, value.unwrap_or(Reply::Nil)])
}

/// Returns the reply of `FETCH` while another client fills a key that has no stale value.
pub fn wait_reply() -> Reply {
    fetch_reply(KeyState::Absent, ReaderRole::Wait, None, None)
}

/// Whether this reply of `FETCH` is [`wait_reply`].
#[inline]
pub fn is_wait_reply(reply: &Reply) -> bool {
    matches!(reply, Reply::Array(parts) if matches!(&parts[..], [_, Reply::Bulk(role), ..] if **role == *b"wait"))
}

/// `FETCH key [WAIT milliseconds] [LEASE milliseconds]`: replies with state, role, token and value. The cluster crate
/// implements `WAIT`.
pub(super) fn fetch(call: &mut CommandCall<'_, '_>) -> CommandResult {
    let lease = FetchOptions::parse(call.args)?.lease;
    let key = call.arg(1);
    let reply = |state, role, token, value| Ok(fetch_reply(state, role, token, value));
    let visibility = call.visibility(key);
    if visibility != Visibility::Visible {
        // Every reader queries the database, and one of them stores the value if the key has none.
        let may_write = visibility != Visibility::Off && call.lookup_write(key).is_none();
        let role = may_write.then(|| call.claim(key, OldValue::Missing, lease));
        let token = if let Some(Role::Refresh(token)) = role { token } else { None };
        return reply(KeyState::Absent, ReaderRole::Refresh, token, None);
    }
    if let Some(found) = call.lookup_sampled(key) {
        let value = found.to_reply()?;
        call.outcome.hits += 1;
        let token = call.begin_comparison(key, lease);
        return reply(
            KeyState::Fresh,
            if token.is_some() { ReaderRole::Refresh } else { ReaderRole::Serve },
            token,
            Some(value),
        );
    }
    if let Some(found) = call.stale_value(key) {
        let value = found.to_reply()?;
        let role = call.claim(key, OldValue::Served, lease);
        let is_served = !matches!(role, Role::Refresh(Some(_)));
        call.count(is_served);
        call.outcome.stale += u32::from(is_served);
        return match role {
            Role::Refresh(Some(token)) => reply(KeyState::Stale, ReaderRole::Refresh, Some(token), Some(value)),
            Role::Refresh(None) | Role::Wait => reply(KeyState::Stale, ReaderRole::Serve, None, Some(value)),
        };
    }
    call.outcome.misses += 1;
    if matches!(call.marker(key), Some(Marker::Absent)) {
        return reply(KeyState::Negative, ReaderRole::Serve, None, None);
    }
    match call.claim(key, OldValue::Missing, lease) {
        Role::Refresh(token) => reply(KeyState::Absent, ReaderRole::Refresh, token, None),
        Role::Wait => Ok(wait_reply()),
    }
}

/// `FILL key token value [EX s | PX ms | EXAT unix-s | PXAT unix-ms] [ABSENT] [TAGS tag ...]`
pub(super) fn fill(call: &mut CommandCall<'_, '_>) -> CommandResult {
    let key = call.arg(1);
    let token = parse_token(call.arg(2));
    let value = call.arg(3);
    let options = Options::parse(&call.args[4..], OptionsOf::Fill)?;
    let unix = match &options.expiry {
        Expiry::At(time) => Some(time.to_unix(call)?),
        _ => None,
    };
    // The client's query has finished, even if the `FILL` is refused.
    if let (Some(fills), Some(token)) = (call.context.fills, token) {
        fills.end(token);
    }
    let is_current = |refill: u64| Some(refill) == token || mutant!("fill_with_an_old_token_is_accepted");
    if !matches!(call.marker(key), Some(Marker::Refill(refill)) if is_current(refill.token)) {
        return Ok(Reply::Nil);
    }
    if call.was_overtaken(key, &options.tags) {
        // The next reader queries the backing database again.
        call.end_refill(key);
        return Ok(Reply::Nil);
    }
    call.tags = options.tags.clone();
    // The key has a value only if this fill is a sampled comparison.
    if let Some(cached) = call.lookup_write(key) {
        let is_equal = !options.absent && cached.string().is_ok_and(|cached| *cached == value);
        call.context.samples.compare(key, cached.tags, is_equal, call.now());
    }
    // The client has read the backing database after the last deletion.
    call.is_up_to_date = true;
    if options.absent {
        if call.store.get_including_expired(call.map, key).is_some() {
            call.delete(key);
        }
        let ttl = call.context.rules.negative_ttl(call.map, key).unwrap_or(ABSENT_TTL);
        match unix.map_or(Some(call.now() + ttl), |unix| call.deadline(key, unix)) {
            Some(deadline) => call.mark(key, options.tags, Bytes::new(), deadline),
            // The negative entry has already expired.
            None => call.end_refill(key),
        }
    } else {
        match unix {
            Some(unix) => super::redis::strings::set_until(call, key, value, unix),
            None => call.set(key, value, None),
        }
    }
    Ok(Reply::OK)
}

/// `FILLRENEW key token milliseconds`: extends the fill lease to this time from now. Replies 0 if the lease has expired
/// or was revoked.
pub(super) fn fillrenew(call: &mut CommandCall<'_, '_>) -> CommandResult {
    let key = call.arg(1);
    let token = parse_token(call.arg(2));
    let ends = call.now() + parse_lease(call.arg(3))?;
    let Some(refill) = call.lease_with(key, token) else { return Ok(Reply::Integer(0)) };
    if let Some(fills) = call.context.fills {
        fills.extend(refill.token, call.place_ends(key, ends), call.context.rules.fill_limit(key));
    }
    let begun = call.refill_begun(key).filter(|_| !mutant!("renewal_forgets_when_the_fill_began"));
    call.mark(key, Tags::default(), Refill { begun, ..refill }.encode(), ends);
    Ok(Reply::Integer(1))
}

/// `FILLRELEASE key token`: ends the fill lease, so that another client can fill the key. A stale value stays. Replies
/// 0 if the lease has expired or was revoked.
pub(super) fn fillrelease(call: &mut CommandCall<'_, '_>) -> CommandResult {
    let key = call.arg(1);
    let token = parse_token(call.arg(2));
    if let (Some(fills), Some(token)) = (call.context.fills, token) {
        fills.end(token);
    }
    let is_held = call.lease_with(key, token).is_some();
    if is_held {
        // The key doesn't change, so its sampled comparisons stay valid.
        call.is_up_to_date = true;
        call.end_refill(key);
    }
    Ok(Reply::Integer(is_held.into()))
}

/// `INVALIDATE key [key ...]`: expires the keys now, in all databases. Rules may allow serving the stale values until
/// the keys are filled.
pub(super) fn invalidate(call: &mut CommandCall<'_, '_>) -> CommandResult {
    let mut ended = 0;
    for database in Database::all() {
        call.select_database(database);
        if call.store.map_len(call.map) > 0 || call.has_refills() {
            ended += invalidate_in_database(call);
        }
    }
    call.select_database(Database::default());
    for key in &call.args[1..] {
        call.begin_fill_window(key, INVALIDATED);
    }
    Ok(Reply::Integer(ended as i64))
}

/// Returns how many of the keys had a value.
fn invalidate_in_database(call: &mut CommandCall<'_, '_>) -> usize {
    let mut ended = BTreeSet::new();
    for key in &call.args[1..] {
        let found = call.lookup_write(key);
        let a_moment_ago = call.now() - Duration::from_millis(1);
        let is_served = call.context.rules.stale_until(call.map, key, a_moment_ago) > call.now();
        match found {
            Some(_) if !ended.insert(key) => {}
            // Within a deletion's fill window this may be the deleted value, which must not be served stale.
            Some(_)
                if !is_served
                    || call.fill_windows(key).any(|window| window.deleted.is_some() && window.end > call.now()) =>
            {
                call.delete(key);
            }
            Some(found) => call.set_deadline(key, found, Some(a_moment_ago)),
            None if call.stale_value(key).is_none() => call.delete_expired(key),
            None => call.end_refill(key),
        }
    }
    ended.len()
}

/// `INVALIDATEPREFIX prefix`: as `INVALIDATE`, for all keys with this prefix. It takes as long for a million keys as
/// for one.
pub(super) fn invalidateprefix(call: &mut CommandCall<'_, '_>) -> CommandResult {
    invalidate_all(call, INVALIDATIONS)
}

/// `INVALIDATETAG tag`: as `INVALIDATE`, for all keys with this tag.
pub(super) fn invalidatetag(call: &mut CommandCall<'_, '_>) -> CommandResult {
    invalidate_all(call, INVALIDATED_TAGS)
}

fn invalidate_all(call: &mut CommandCall<'_, '_>, kind: &'static [u8]) -> CommandResult {
    // A `FILL` in progress may bring any tag, so tag invalidations are kept for at least the default lease. For
    // fills that take longer, see `entries/invalidations/retired_tags.rs`.
    let least = if kind == INVALIDATED_TAGS { DEFAULT_LEASE } else { Duration::ZERO };
    let name = call.arg(1);
    let lasts = call.context.rules.invalidation_retention().max(least);
    if name.len() > MAX_PREFIX {
        return Err(Reply::error(format!("ERR the prefix or tag is longer than {MAX_PREFIX} bytes")));
    }
    let first = call.store.invalidated.began(kind, name);
    // The change stream falls back on these prefixes, so no client may crowd them out. The settings limit their number.
    let is_reserved = kind == INVALIDATIONS && call.context.rules.names_prefix(name);
    if first.is_none() && !is_reserved && !call.store.invalidated.has_capacity(kind, name, MAX_INVALIDATIONS) {
        return Err(Reply::not_executed(
            Obstacle::Overloaded,
            format!(
                "too many prefixes or tags were invalidated in the last {} seconds; try again later, with fewer \
             or shorter prefixes and tags",
                lasts.as_secs() + 1
            ),
        ));
    }
    if kind == INVALIDATED_TAGS {
        call.context.samples.invalidated_tag(name);
    } else {
        call.context.samples.invalidated_prefix(name);
    }
    call.outcome.changes.push(invalidation(kind, name, call.context.default_map, first, call.now(), lasts));
    Ok(Reply::OK)
}

impl<'a> CommandCall<'a, '_> {
    /// Whether fill leases and deletions are tracked for this map: true for numbered databases, false for the named
    /// maps of `DM.*` commands.
    pub(super) fn tracks_refills(&self) -> bool {
        self.database != Database::SCRIPTS && self.map == self.database.map(self.context.default_map)
    }

    /// Whether a fill is in progress in this map.
    #[inline]
    pub(super) fn has_refills(&self) -> bool {
        self.store.map_len(self.database.refills()) > 0 && self.tracks_refills()
    }

    /// Looks up the value that `GET` returns, and counts the hit or miss. An expired value may be served stale, or
    /// grant this reader the fill lease.
    pub(super) fn lookup_served(&mut self, key: &'a [u8]) -> Served {
        if self.visibility(key) != Visibility::Visible {
            return Served::Nothing;
        }
        let found = match self.lookup_sampled(key) {
            Some(found) => found.to_reply().map_or(Served::WrongKind, Served::Value),
            None => self.lookup_stale(key).map_or(Served::Nothing, Served::Value),
        };
        self.count(!matches!(found, Served::Nothing));
        found
    }

    /// Returns the key's stale value, unless this reader gets the fill lease.
    fn lookup_stale(&mut self, key: &'a [u8]) -> Option<Reply> {
        // A reader of a loaded key must not take its token (rule G9, fresh or loaded).
        let value = self.stale_value(key).filter(|_| self.template_of(key).is_none())?.to_reply().ok()?;
        let is_served = !matches!(self.claim(key, OldValue::Served, None), Role::Refresh(Some(_)));
        self.outcome.stale += u32::from(is_served);
        is_served.then_some(value)
    }

    /// Returns whether the key is visible to readers. For a hidden key, counts the hit or miss that the read would have
    /// been.
    pub(super) fn visibility(&mut self, key: &'a [u8]) -> Visibility {
        let visibility = self.context.rules.visibility(self.map, key);
        if matches!(visibility, Visibility::Shadow | Visibility::Drill) {
            let is_there = self.lookup_write(key).is_some();
            self.outcome.drilled += u32::from(is_there && visibility == Visibility::Drill);
            self.outcome.shadow_hits += u32::from(is_there);
            self.outcome.shadow_misses += u32::from(!is_there);
        }
        visibility
    }

    /// The string of a key that has expired, if a rule lets it be served.
    fn stale_value(&mut self, key: &'a [u8]) -> Option<StoredValue> {
        let rules = self.context.rules;
        let now = self.now();
        if !rules.any_serves_stale() {
            return None;
        }
        let windows: SmallVec<FillWindow, 4> = self.fill_windows(key).collect();
        let (entry, ended) = self.store.get_including_expired(self.map, self.key(key))?;
        let ended = ended?;
        // A value written just after a deletion may be the deleted value.
        let is_doubtful = |window: &FillWindow| {
            window.deleted.is_some_and(|deleted| entry.version() > deleted) && ended <= window.end + DEADLINES_DIFFER
        };
        let is_served = !windows.iter().any(is_doubtful) && now < rules.stale_until(self.map, key, ended);
        (is_served && entry.string_len().is_some()).then(|| StoredValue::of(entry))
    }

    /// Samples readers of a fresh value to query the database too, for comparison. Returns the sampled reader's token.
    fn begin_comparison(&mut self, key: &'a [u8], lease: Option<Duration>) -> Option<u64> {
        let one_in = u64::from(self.context.rules.compare_one_in(self.map, key));
        if one_in == 0 || !mix(self.context.random).is_multiple_of(one_in) {
            return None;
        }
        if let Role::Refresh(token) = self.claim(key, OldValue::Served, lease) { token } else { None }
    }

    /// Grants this reader the key's fill lease, unless another reader holds it or the fill limit is reached. The lease
    /// duration defaults to the rule's.
    fn claim(&mut self, key: &'a [u8], old_value: OldValue, lease: Option<Duration>) -> Role {
        let by = self.context.reader;
        let token = mix(self.context.random ^ u64::from(CRC.checksum(key)));
        match self.marker(key) {
            // The holder is retrying because its reply was lost.
            Some(Marker::Refill(refill)) if refill.by == by => Role::Refresh(Some(refill.token)),
            Some(Marker::Refill(_)) => Role::Wait,
            _ => {
                let Some(fills) = self.context.fills else { return Role::Refresh(None) };
                if self.has_refills() {
                    self.free_place(key);
                }
                let ends = self.now() + lease.unwrap_or_else(|| self.context.rules.fill_timeout(self.map, key));
                let has_old_value = old_value == OldValue::Served;
                let fill = Fill { token, has_old_value, begins: self.now(), ends: self.place_ends(key, ends) };
                // Loaded keys are limited by `maxConnections` instead (rule G2, connections).
                let limit = if self.template_of(key).is_some() { 0 } else { self.context.rules.fill_limit(key) };
                if !fills.begin(fill, limit) {
                    self.outcome.delayed_fills += 1;
                    return Role::Wait;
                }
                self.mark(key, Tags::default(), Refill { by, token, begun: None }.encode(), ends);
                Role::Refresh(Some(token))
            }
        }
    }

    /// Returns when a fill's `maxConcurrentFills` permit times out.
    fn place_ends(&self, key: &[u8], lease_ends: Millis) -> Millis {
        lease_ends.min(self.now() + self.context.rules.fill_timeout(self.map, key).max(MAX_PLACE_TIME))
    }

    /// Releases the permit of the key's former lease holder. Returns false if the key has no marker.
    fn free_place(&mut self, key: &'a [u8]) -> bool {
        let Some((entry, _)) = self.store.get_including_expired(self.database.refills(), key) else { return false };
        if let (Some(fills), Marker::Refill(refill)) =
            (self.context.fills, Marker::decode(entry.plain_string().unwrap_or_default()))
        {
            fills.end(refill.token);
        }
        true
    }

    /// Whether one of these tags was invalidated after the key's fill began.
    fn was_overtaken(&self, key: &[u8], tags: &Tags) -> bool {
        self.store.invalidated.has_tag_overtaken_fill(tags, self.refill_begun(key).unwrap_or_default())
    }

    /// Returns the change that issued the key's current token.
    fn refill_begun(&self, key: &[u8]) -> Option<Version> {
        let entry = self.store.peek(self.database.refills(), key, self.now())?;
        match Marker::decode(entry.plain_string()?) {
            Marker::Refill(refill) => Some(refill.begun.unwrap_or_else(|| entry.version())),
            Marker::Absent => None,
        }
    }

    /// Returns the key's fill lease, if it has this token.
    fn lease_with(&self, key: &[u8], token: Option<u64>) -> Option<Refill> {
        let Marker::Refill(refill) = self.marker(key)? else { return None };
        (Some(refill.token) == token).then_some(refill)
    }

    fn marker(&self, key: &[u8]) -> Option<Marker> {
        if !self.has_refills() {
            return None;
        }
        Some(Marker::decode(self.store.peek(self.database.refills(), key, self.now())?.plain_string()?))
    }

    /// Requests a write of the key's marker: a fill lease, or a negative entry if `marker` is empty.
    fn mark(&mut self, key: &'a [u8], tags: Tags, marker: Bytes, expires: Millis) {
        let value = marker.into();
        let expires = Some(expires);
        let change =
            Change::Put { map: self.database.refills(), key: key.into(), value, dictionary: None, expires, tags };
        self.outcome.changes.push(change);
    }

    /// Opens a fill window for a deleted or invalidated key: a client may have read the old row earlier and write it
    /// now.
    pub(super) fn begin_fill_window(&mut self, key: &'a [u8], kind: &'static [u8]) {
        if self.context.rules.fill_window(self.map, key).is_zero() {
            return;
        }
        if self.store.map_len(DELETIONS) < MAX_DELETIONS {
            self.remember_deletion(DELETIONS, key, kind);
        } else {
            self.remember_deletion(FLUSHES, b"", kind);
        }
    }

    /// Opens a fill window for all keys of a map. The empty name stands for all databases.
    pub(super) fn begin_fill_window_of_all(&mut self, map: &'a [u8]) {
        self.context.samples.invalidated_prefix(b"");
        if self.tracks_refills() && !self.context.rules.deletion_retention().is_zero() {
            self.remember_deletion(FLUSHES, map, DELETED);
        }
    }

    fn remember_deletion(&mut self, map: &'static [u8], key: &'a [u8], kind: &'static [u8]) {
        let expires = Some(self.now() + self.context.rules.deletion_retention());
        self.outcome.changes.push(Change::Put {
            map,
            key: key.into(),
            value: kind.into(),
            dictionary: None,
            expires,
            tags: Tags::default(),
        });
    }

    /// Returns the key's fill windows, in which written values are short-lived because of a recent deletion or
    /// invalidation. Some windows may have ended.
    pub(super) fn fill_windows(&self, key: &'a [u8]) -> impl Iterator<Item = FillWindow> {
        let rules = self.context.rules;
        let now = self.now();
        let store = &*self.store;
        let is_remembered = store.has_deletions() && self.tracks_refills();
        let lasts = if is_remembered { rules.fill_window(self.map, key) } else { Duration::ZERO };
        let deleted = move |map: &[u8], key: &[u8]| {
            let entry = store.peek(map, key, now)?;
            let is_deletion = entry.plain_string() == Some(DELETED);
            Some((entry.expires()? - rules.deletion_retention(), is_deletion.then(|| entry.version())))
        };
        let markers =
            (!lasts.is_zero()).then(|| [deleted(DELETIONS, key), deleted(FLUSHES, b""), deleted(FLUSHES, self.map)]);
        let prefixes =
            (!lasts.is_zero()).then(|| store.invalidated.times_of_prefixes(self.map, key).map(|at| (at, None)));
        let all = markers.into_iter().flatten().flatten().chain(prefixes.into_iter().flatten());
        all.map(move |(start, deleted)| FillWindow { end: start + lasts, deleted })
    }

    /// Returns the end of the fill window opened by the latest invalidation of one of these tags.
    pub(super) fn fill_window_of_tags(&self, key: &[u8], tags: &Tags) -> Option<Millis> {
        let (at, _) = self.store.invalidated.last_of_tags(tags)?;
        let lasts = self.context.rules.tag_window(self.map, key);
        (!lasts.is_zero()).then_some(at + lasts)
    }

    /// Revokes the fill lease or negative entry of a key that is changing.
    pub(super) fn end_refill(&mut self, key: &'a [u8]) {
        if !self.is_up_to_date {
            self.context.samples.invalidated(key);
        }
        if self.has_refills() && self.free_place(key) {
            self.outcome.changes.push(Change::Remove {
                map: self.database.refills(),
                key: key.into(),
                cause: Cause::Deleted,
            });
        }
    }
}
