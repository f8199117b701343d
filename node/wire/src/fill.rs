//! Single-flight with `FETCH` and `FILL` (rule R1, refills): the reply of `FETCH`.

use bytes::Bytes;

/// The decoded reply of `FETCH`.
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

impl Fetched {
    /// Decodes state, role, token and value, each `None` if it is nil. Returns `None` for anything but a reply of
    /// `FETCH`.
    pub fn decode(parts: [Option<Bytes>; 4]) -> Option<Self> {
        let [state, role, token, value] = parts;
        Some(match (state.as_deref()?, role.as_deref()?, value) {
            (_, b"refresh", old) => Self::Refresh { old, token },
            (_, b"wait", _) => Self::Wait,
            (b"negative", ..) => Self::Absent,
            (_, _, value) => Self::Value(value?),
        })
    }
}
