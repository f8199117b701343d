//! The primary's side of loading a row: `FETCH key LOADER step …`, which uses the same fill leases as clients do
//! (rules G8 to G11, loads).

use std::time::Duration;

use bytes::Bytes;
use mizuya_wire::fill::{FetchReply, KeyState, ReaderRole};

use super::{Marker, OldValue, Role, decode_fetch_reply, fetch_reply, parse_lease};
use crate::{
    commands::{
        Args,
        call::{CommandCall, CommandResult},
        errors,
    },
    loaded_keys::Template,
    resp::Reply,
    rules::Visibility,
};

/// Most keys of one `PREFETCH`.
const MAX_PREFETCHED: usize = 1000;
/// Longer values are only returned by [`LoaderStep::PeekLarge`], so that the replies to a batch of steps take little
/// memory.
pub const MAX_SMALL_ROW: usize = 16 << 10;
pub(in crate::commands) const LOADER: &[u8] = b"loader";

/// A request of a node's loader to a key's primary. Clients can't send it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LoaderStep {
    /// Returns the fresh row, or else a token with this lease.
    Claim(Duration),
    /// Returns a token for a fresh row, whose `FILL` compares the two (rule R5, samples).
    Compare(Duration),
    /// Returns the fresh or stale row, and never a token.
    Peek,
    PeekLarge,
}

impl LoaderStep {
    /// Returns the command's name and its arguments.
    pub fn encode(self, key: Bytes) -> Vec<Bytes> {
        let millis = |lease: Duration| Bytes::from(lease.as_millis().to_string());
        let (name, argument) = match self {
            Self::Claim(lease) => ("claim", Some(millis(lease))),
            Self::Compare(lease) => ("compare", Some(millis(lease))),
            Self::Peek => ("peek", None),
            Self::PeekLarge => ("peeklarge", None),
        };
        ["fetch".into(), key, LOADER.into(), name.into()].into_iter().chain(argument).collect()
    }

    pub(in crate::commands) fn parse(args: &Args<'_>) -> Result<Self, Reply> {
        Ok(match args {
            [b"claim", lease] => Self::Claim(parse_lease(lease)?),
            [b"compare", lease] => Self::Compare(parse_lease(lease)?),
            [b"peek"] => Self::Peek,
            [b"peeklarge"] => Self::PeekLarge,
            _ => return Err(errors::syntax()),
        })
    }
}

/// The primary's answer to a [`LoaderStep`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LoaderReply {
    Fresh(Bytes),
    Stale(Bytes),
    /// The row has more than [`MAX_SMALL_ROW`] bytes.
    Large,
    /// The database is known to have no such row.
    NoRow,
    /// The loader queries the database. Without a token it must not store the result.
    Query(Option<Bytes>),
    /// Nothing to return or to do now. After [`LoaderStep::Claim`], another loader holds the token.
    Wait,
}

impl LoaderReply {
    /// Decodes the reply to a step. `Err` holds any other reply, such as an error.
    pub fn decode(reply: Reply) -> Result<Self, Reply> {
        let Some(FetchReply { state, role, token, value }) = decode_fetch_reply(&reply) else { return Err(reply) };
        Ok(match (role, state) {
            (ReaderRole::Refresh, _) => Self::Query(token),
            (_, KeyState::Fresh) => value.map_or(Self::Large, Self::Fresh),
            (_, KeyState::Stale) => value.map_or(Self::Large, Self::Stale),
            (_, KeyState::Negative) => Self::NoRow,
            (_, KeyState::Absent) => Self::Wait,
        })
    }
}

/// Returns a client's reply to `FETCH` of a loaded key, which never has a token.
pub(in crate::commands) fn served_fetch_reply(row: Option<Reply>) -> Reply {
    fetch_reply(if row.is_some() { KeyState::Fresh } else { KeyState::Negative }, ReaderRole::Serve, None, row)
}

/// `PREFETCH key [key ...]`: loads the rows that are missing, and replies how many of the keys have a row.
pub(in crate::commands) fn prefetch(call: &mut CommandCall<'_, '_>) -> CommandResult {
    let keys = &call.args[1..];
    check_prefetch(keys, |key| call.template_of(key).is_some())?;
    Ok(Reply::Integer(keys.iter().filter(|key| call.cached_row(key).is_some()).count() as i64))
}

pub(in crate::commands) fn check_prefetch(keys: &Args<'_>, is_loadable: impl Fn(&[u8]) -> bool) -> Result<(), Reply> {
    if keys.len() > MAX_PREFETCHED {
        return Err(Reply::error(format!("ERR PREFETCH takes at most {MAX_PREFETCHED} keys; send them in parts")));
    }
    if !keys.iter().all(|key| is_loadable(key)) {
        return Err(Reply::error("ERR PREFETCH takes only keys that match a template of 'loads', in database 0"));
    }
    Ok(())
}

impl<'a> CommandCall<'a, '_> {
    pub(in crate::commands) fn template_of(&self, key: &[u8]) -> Option<&'a Template> {
        self.context.rules.loads().find(key).filter(|_| self.map == self.context.default_map)
    }

    /// Returns the length of a key's fresh row.
    fn cached_row(&self, key: &'a [u8]) -> Option<usize> {
        self.store.peek(self.map, self.key(key), self.now())?.string_len()
    }

    /// Whether readers get the row, or nil because there is none, without a query.
    pub(in crate::commands) fn has_answer(&self, key: &'a [u8]) -> bool {
        self.context.rules.visibility(self.map, key) == Visibility::Visible
            && (self.cached_row(key).is_some() || matches!(self.marker(key), Some(Marker::Absent)))
    }

    pub(in crate::commands) fn loader_step(&mut self, step: LoaderStep) -> CommandResult {
        let key = self.arg(1);
        let template = self.template_of(key);
        if template.is_some_and(Template::is_refused) {
            return Err(Reply::error(
                "LOADFAILED cannot track changes to this table; see the cache's status for the fix",
            ));
        }
        let usable = template.filter(|template| self.now() < template.usable_until());
        let is_visible = self.context.rules.visibility(self.map, key) == Visibility::Visible;
        Ok(match (step, usable) {
            (LoaderStep::Claim(lease), Some(_)) => self.claim_row(key, lease),
            (LoaderStep::Claim(_), None) => {
                self.count(false);
                query_reply(None)
            }
            (LoaderStep::Compare(lease), Some(_)) if is_visible && self.cached_row(key).is_some() => {
                match self.claim(key, OldValue::Served, Some(lease)) {
                    Role::Refresh(Some(token)) => query_reply(Some(token)),
                    Role::Refresh(None) | Role::Wait => nothing_reply(),
                }
            }
            (LoaderStep::Peek, Some(template)) if is_visible => self.peek_row(key, template, MAX_SMALL_ROW),
            (LoaderStep::PeekLarge, Some(template)) if is_visible => self.peek_row(key, template, usize::MAX),
            _ => nothing_reply(),
        })
    }

    fn claim_row(&mut self, key: &'a [u8], lease: Duration) -> Reply {
        let visibility = self.visibility(key);
        if visibility != Visibility::Visible {
            // Every reader queries the database, and one of them stores the row if there is none.
            let may_store = visibility != Visibility::Off && self.cached_row(key).is_none();
            let role = may_store.then(|| self.claim(key, OldValue::Missing, Some(lease)));
            return query_reply(if let Some(Role::Refresh(token)) = role { token } else { None });
        }
        if let Some(reply) = self.fresh_reply(key, MAX_SMALL_ROW) {
            return reply;
        }
        match self.claim(key, OldValue::Missing, Some(lease)) {
            Role::Refresh(token) => {
                // Counts the miss, also for the statistics of keys.
                self.lookup_read(key);
                query_reply(token)
            }
            Role::Wait => super::wait_reply(),
        }
    }

    fn fresh_reply(&mut self, key: &'a [u8], max_bytes: usize) -> Option<Reply> {
        let Some(length) = self.cached_row(key) else {
            return matches!(self.marker(key), Some(Marker::Absent)).then(|| served_fetch_reply(None));
        };
        let found = (length <= max_bytes).then(|| self.lookup_read(key)).flatten();
        Some(fetch_reply(KeyState::Fresh, ReaderRole::Serve, None, found.and_then(|found| found.to_reply().ok())))
    }

    fn peek_row(&mut self, key: &'a [u8], template: &Template, max_bytes: usize) -> Reply {
        if let Some(reply) = self.fresh_reply(key, max_bytes) {
            return reply;
        }
        // A stale row has no bound on its age, so it is not served if a maximum age is configured.
        let Some(row) = self.stale_value(key).filter(|_| !template.promises_age()) else { return nothing_reply() };
        let row = row.to_reply().ok().filter(|_| row.string_len().is_ok_and(|length| length <= max_bytes));
        self.outcome.stale += u32::from(row.is_some());
        fetch_reply(KeyState::Stale, ReaderRole::Serve, None, row)
    }
}

fn query_reply(token: Option<u64>) -> Reply {
    fetch_reply(KeyState::Absent, ReaderRole::Refresh, token, None)
}

/// Decodes as [`LoaderReply::Wait`]. The role is `serve`, because a reply with the role `wait` is sent before the
/// step's changes have reached the replicas.
fn nothing_reply() -> Reply {
    fetch_reply(KeyState::Absent, ReaderRole::Serve, None, None)
}
