//! Builds the single-flight commands (`FETCH`, `FILLRENEW`, `FILL`) that all modes share.

use std::{iter, time::Duration};

use bytes::Bytes;
use mizuya_store::commands::command_table::{self, position};

/// Positions in the command table.
const FETCH: usize = position("fetch");
const FILL: usize = position("fill");
const FILL_RENEW: usize = position("fillrenew");

pub(crate) struct FillCommand<'a> {
    /// Position in the command table.
    pub(crate) position: usize,
    key: &'a str,
    after_key: Vec<Bytes>,
}

impl<'a> FillCommand<'a> {
    pub(crate) fn fetch(key: &'a str, lease: Duration) -> Self {
        Self { position: FETCH, key, after_key: vec!["LEASE".into(), lease.as_millis().to_string().into()] }
    }

    pub(crate) fn renew(key: &'a str, token: &Bytes, lease: Duration) -> Self {
        Self { position: FILL_RENEW, key, after_key: vec![token.clone(), lease.as_millis().to_string().into()] }
    }

    pub(crate) fn fill(key: &'a str, token: &Bytes, value: Option<Bytes>, ttl: Duration) -> Self {
        let after_key = match value {
            // The cache's rules decide how long a negative result is kept.
            None => vec![token.clone(), Bytes::new(), "ABSENT".into()],
            Some(value) if ttl.is_zero() => vec![token.clone(), value],
            Some(value) => vec![token.clone(), value, "PX".into(), ttl.as_millis().max(1).to_string().into()],
        };
        Self { position: FILL, key, after_key }
    }

    /// Releases a lease by filling the key with an already expired negative entry.
    pub(crate) fn release(key: &'a str, token: &Bytes) -> Self {
        let after_key = vec![token.clone(), Bytes::new(), "ABSENT".into(), "PXAT".into(), "1".into()];
        Self { position: FILL, key, after_key }
    }

    /// Returns the name and the arguments.
    pub(crate) fn words(&self) -> Vec<&[u8]> {
        let name = command_table::all()[self.position].name;
        let arguments = iter::once(self.key.as_bytes()).chain(self.after_key.iter().map(|argument| &argument[..]));
        iter::once(name.as_bytes()).chain(arguments).collect()
    }
}
