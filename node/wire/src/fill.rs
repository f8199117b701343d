//! The requests and replies of single-flight fills (rule R1, refills). The library, the HTTP cache and the loader all
//! encode and decode them here.

use std::time::Duration;

use bytes::Bytes;
use strum::{EnumString, IntoStaticStr};

/// Returns the name and the arguments of a `FETCH` that asks for a lease of this duration.
pub fn encode_fetch(key: &[u8], lease: Duration) -> Vec<Bytes> {
    vec!["fetch".into(), Bytes::copy_from_slice(key), "LEASE".into(), milliseconds(lease)]
}

/// A command of a fill lease's holder. The reply is nil or 0 if the lease has already ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LeaseCommand {
    /// Extends the lease to this time from now.
    Renew(Duration),
    /// Stores the value. A zero `ttl` sets none.
    Fill { value: Bytes, ttl: Duration },
    /// Stores a negative entry, for as long as the cache's rules say.
    FillAbsent,
    /// Ends the lease, and keeps the stale value.
    Release,
}

impl LeaseCommand {
    /// Returns the command's name and its arguments.
    pub fn encode(self, key: &[u8], token: &Bytes) -> Vec<Bytes> {
        let (name, options) = match self {
            Self::Renew(lease) => ("fillrenew", vec![milliseconds(lease)]),
            Self::Fill { value, ttl } if ttl.is_zero() => ("fill", vec![value]),
            Self::Fill { value, ttl } => ("fill", vec![value, "PX".into(), milliseconds(ttl)]),
            Self::FillAbsent => ("fill", vec![Bytes::new(), "ABSENT".into()]),
            Self::Release => ("fillrelease", Vec::new()),
        };
        [name.into(), Bytes::copy_from_slice(key), token.clone()].into_iter().chain(options).collect()
    }
}

/// Rounds a positive time up to a millisecond at least.
fn milliseconds(time: Duration) -> Bytes {
    time.as_millis().max(u128::from(!time.is_zero())).to_string().into()
}

/// The first item of the reply to `FETCH`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, EnumString, IntoStaticStr)]
#[strum(serialize_all = "lowercase")]
pub enum KeyState {
    Fresh,
    Stale,
    /// The database is known to have no value.
    Negative,
    Absent,
}

/// The second item of the reply to `FETCH`: the client's next step.
#[derive(Clone, Copy, Debug, PartialEq, Eq, EnumString, IntoStaticStr)]
#[strum(serialize_all = "lowercase")]
pub enum ReaderRole {
    Serve,
    Refresh,
    Wait,
}

/// The four items of the reply to `FETCH`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FetchReply {
    pub state: KeyState,
    pub role: ReaderRole,
    pub token: Option<Bytes>,
    pub value: Option<Bytes>,
}

impl FetchReply {
    /// Decodes the items, each `None` if it is nil. Returns `None` for anything but a reply of `FETCH`.
    pub fn decode([state, role, token, value]: [Option<Bytes>; 4]) -> Option<Self> {
        let state = str::from_utf8(&state?).ok()?.parse().ok()?;
        let role = str::from_utf8(&role?).ok()?.parse().ok()?;
        Some(Self { state, role, token, value })
    }

    /// Returns what a client has to do, or `None` if a hit lacks its value.
    pub fn into_fetched(self) -> Option<Fetched> {
        Some(match (self.role, self.state) {
            (ReaderRole::Refresh, _) => Fetched::Refresh { old: self.value, token: self.token },
            (ReaderRole::Wait, _) => Fetched::Wait,
            (ReaderRole::Serve, KeyState::Negative) => Fetched::Absent,
            (ReaderRole::Serve, _) => Fetched::Value(self.value?),
        })
    }
}

/// The outcome of `FETCH` for its caller.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Fetched {
    /// A hit: use this value.
    Value(Bytes),
    /// A cached negative result: the database has no value.
    Absent,
    /// The caller reads the database, and then stores the result with `FILL`.
    Refresh {
        /// The cached value, if it may still be used.
        old: Option<Bytes>,
        /// Authorizes the `FILL`. `None` if the cache can't store the result now, so the caller skips the `FILL`.
        token: Option<Bytes>,
    },
    /// Another caller holds the lease. Try again a little later.
    Wait,
}
