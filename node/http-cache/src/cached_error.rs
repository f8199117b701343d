//! Negative caching of the error that ended a fill.
//!
//! The error is stored in the fill key, where the waiting requests find it. The response's own key is left alone, so an
//! error never replaces a stale response that `stale-if-error` still allows.

use bytes::Bytes;
use hyper::{Response, header};
use serde::{Deserialize, Serialize};

use super::freshness::{forbids_sharing, vary};

/// Errors with a longer body are not cached.
pub(crate) const MAX_ERROR_BODY: usize = 32 << 10;

/// Stored as one line of JSON, followed by the body.
#[derive(Serialize, Deserialize)]
struct Head {
    status: u16,
    headers: Vec<(String, String)>,
    /// The request headers that the error depends on, and the fingerprint of their values.
    vary: Vec<String>,
    fingerprint: String,
}

/// Encodes an error for sharing. Returns `None` if the origin forbids that, or if the error sets a cookie and may be
/// meant for one user. `fingerprint` hashes the request for a `Vary`.
pub(crate) fn encode(error: &Response<Bytes>, fingerprint: impl FnOnce(&[String]) -> String) -> Option<Bytes> {
    let vary = vary(error.headers());
    let sets_cookie = error.headers().contains_key(header::SET_COOKIE);
    if sets_cookie || forbids_sharing(error.headers()) {
        return None;
    }
    let headers = error.headers().iter();
    let headers = headers.filter_map(|(name, value)| Some((name.to_string(), value.to_str().ok()?.to_owned())));
    let fingerprint = fingerprint(&vary);
    let head = Head { status: error.status().as_u16(), headers: headers.collect(), vary, fingerprint };
    Some([&serde_json::to_vec(&head).ok()?[..], b"\n", error.body()].concat().into())
}

/// Decodes a cached error. Returns `None` if the value holds no error that matches this request's headers.
pub(crate) fn decode(value: &Bytes, fingerprint: impl FnOnce(&[String]) -> String) -> Option<Response<Bytes>> {
    let end = value.iter().position(|byte| *byte == b'\n')?;
    let head: Head = serde_json::from_slice(&value[..end]).ok()?;
    if head.fingerprint != fingerprint(&head.vary) {
        return None;
    }
    let mut error = Response::builder().status(head.status);
    for (name, value) in head.headers {
        error = error.header(name, value);
    }
    error.body(value.slice(end + 1..)).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_is_shared_only_if_it_sets_no_cookie_and_only_with_requests_that_it_fits() {
        let accepting = |encoding: &'static str| move |vary: &[String]| format!("{}={encoding}", vary.concat());
        let encoded = |name, value| {
            let error = Response::builder().status(503).header(name, value);
            encode(&error.body(Bytes::from("a\nb")).unwrap(), accepting("gzip"))
        };
        let value = encoded("content-encoding", "gzip").unwrap();
        let shared = decode(&value, accepting("gzip")).unwrap();
        assert_eq!((shared.status().as_u16(), &shared.body()[..]), (503, &b"a\nb"[..]));
        assert!(decode(&value, accepting("identity")).is_none());
        assert_eq!(
            [encoded("cache-control", "No-Store"), encoded("vary", "*"), encoded("set-cookie", "id=1")],
            [None, None, None]
        );
    }
}
