//! The cache keys of an origin. Requests with the same key get the same response.
//!
//! | key | value |
//! |---|---|
//! | `http:NAME:/path` | the response's head, or its `Vary`; empty during a miss |
//! | `…#vID`, for a `POST` with `#HASH` | the same, if the URL's key has a [version](super::url_version) |
//! | `…#ID:HASH` | one variant, by `Vary`, the public address and the [keyed](HeaderRules::keyed) headers |
//! | `…#body:ID` | a body |
//! | `…#fill` | the fill lease of a response or a variant, and after a failed fill the error |
//! | `…#fill#rejected` | empty: the origin has just answered a fill with status 4xx |
//! | `http-tag:NAME:TAG` | the current version of a tag |

use bytes::Bytes;
use hyper::{
    HeaderMap, Method,
    header::{self, HeaderName},
    http::request::Parts,
};
use mizuya_settings::{Origin, TAG_PREFIX};
use sha2::{Digest, Sha256};

use super::{
    base_url::path_and_query,
    forwarded::{self, PUBLIC_ADDRESS, is_forwarding},
    freshness::has_directive,
    request_headers::{HeaderRules, is_credential},
    stored::Variants,
};

/// The proxy doesn't evaluate ranges, upgrades and these preconditions, so requests with them bypass the cache.
const UNSUPPORTED: [HeaderName; 5] =
    [header::RANGE, header::UPGRADE, header::IF_MATCH, header::IF_UNMODIFIED_SINCE, header::IF_RANGE];
/// These describe the transfer or address the cache, and don't affect the response to a `POST`.
const TRANSFER: [HeaderName; 4] = [header::CONTENT_LENGTH, header::EXPECT, header::CACHE_CONTROL, header::PRAGMA];

/// Whether the request's own headers let it use the cache.
pub(crate) fn allows_caching(headers: &HeaderMap) -> bool {
    !UNSUPPORTED.iter().any(|name| headers.contains_key(name)) && !has_directive(headers, "no-store")
}

/// Returns the key of a `GET` or `HEAD` without credentials, and `None` for all other requests.
pub(crate) fn of_read(origin: &str, parts: &Parts, rules: &HeaderRules) -> Option<Bytes> {
    let is_read = matches!(parts.method, Method::GET | Method::HEAD);
    (is_read && !rules.is_personal(&parts.headers)).then(|| of_path(origin, parts))
}

/// The key of a `GET` of the request's URL.
pub(crate) fn of_path(origin: &str, parts: &Parts) -> Bytes {
    of_target(origin, &path_and_query(&parts.uri))
}

/// The key of a `GET` of a path with an optional query and fragment.
pub(crate) fn of_target(origin: &str, target: &str) -> Bytes {
    let path = target.split_once('#').map_or(target, |(path, _)| path);
    Bytes::from(Origin::key_prefix(origin) + path)
}

/// Returns the key of a `POST`. Such origins rarely send `Vary`, so the key covers every header that is not known to be
/// irrelevant.
pub(crate) fn of_post(origin: &str, parts: &Parts, body_hash: &[u8], rules: &HeaderRules) -> Bytes {
    let is_relevant = |name: &&str| !rules.is_ignored(name) && (is_credential(name) || !is_forwarding(name));
    let names = parts.headers.keys().filter(|name| !TRANSFER.contains(name)).map(HeaderName::as_str);
    let mut names: Vec<&str> = names.filter(is_relevant).collect();
    names.sort_unstable();
    let mut hash = header_hash(&parts.headers, &names);
    let mut shared = parts.headers.clone();
    forwarded::hide_client(&mut shared);
    let mut addresses = rules.keyed(&shared);
    addresses.retain(|name| forwarded::is_client_address(name));
    hash.update(fingerprint(&shared, &addresses));
    hash.update(body_hash);
    with_suffix(&of_path(origin, parts), &hex(hash))
}

/// Returns the beginning of a key that names its URL.
pub(crate) fn url_of(key: &Bytes) -> Bytes {
    key.slice(..key.iter().position(|byte| *byte == b'#').unwrap_or(key.len()))
}

pub(crate) fn of_tag(origin: &str, tag: &str) -> Bytes {
    Bytes::from(format!("{TAG_PREFIX}{origin}:{tag}"))
}

pub(crate) fn of_fill(key: &Bytes) -> Bytes {
    with_suffix(key, "fill")
}

pub(crate) fn of_rejection(fill: &Bytes) -> Bytes {
    with_suffix(fill, "rejected")
}

pub(crate) fn of_body(key: &Bytes, id: u64) -> Bytes {
    with_suffix(key, &format!("body:{id:x}"))
}

pub(crate) fn of_variant(key: &Bytes, variants: &Variants, fingerprint: &str) -> Bytes {
    with_suffix(key, &format!("{:x}:{fingerprint}", variants.id))
}

/// Hashes the request's public address and its values of the named headers.
pub(crate) fn fingerprint(request: &HeaderMap, names: &[String]) -> String {
    let names: Vec<&str> = names.iter().map(String::as_str).chain(PUBLIC_ADDRESS).collect();
    hex(header_hash(request, &names))
}

fn with_suffix(key: &Bytes, suffix: &str) -> Bytes {
    Bytes::from([key, &b"#"[..], suffix.as_bytes()].concat())
}

/// The separators are unambiguous, because neither names nor values can contain a line break or a zero byte.
fn header_hash(headers: &HeaderMap, names: &[&str]) -> Sha256 {
    let mut hash = Sha256::new();
    for name in names.iter().copied() {
        hash.update(name);
        for value in headers.get_all(name) {
            hash.update(b"\0");
            hash.update(value.as_bytes());
        }
        hash.update(b"\n");
    }
    hash.update(b"\n");
    hash
}

fn hex(hash: Sha256) -> String {
    let number = hash.finalize().iter().take(16).fold(0_u128, |number, byte| number << 8 | u128::from(*byte));
    format!("{number:032x}")
}

#[cfg(test)]
mod tests {
    use hyper::Request;

    use super::*;

    fn request(method: &str, headers: &[(&str, &str)]) -> Parts {
        let mut request = Request::builder().method(method).uri("/a?b=1");
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        request.body(()).unwrap().into_parts().0
    }

    #[test]
    fn only_reads_without_credentials_share_a_response() {
        let key = |method, header| {
            let parts = request(method, &[(header, "x")]);
            of_read("shop", &parts, &HeaderRules::new(&[])).filter(|_| allows_caching(&parts.headers))
        };
        assert_eq!(key("GET", "user-agent").unwrap(), "http:shop:/a?b=1");
        assert!(key("HEAD", "accept").is_some() && key("POST", "accept").is_none());
        for header in ["authorization", "cookie", "x-api-key", "x-forwarded-user", "range", "if-match"] {
            assert!(key("GET", header).is_none(), "{header}");
        }
        for header in ["accept_language", "accept.language", "x_forwarded_host", "x-b3-a_b", "x-http-method-override"] {
            assert!(key("GET", header).is_none(), "{header} would poison the cache");
        }
    }

    #[test]
    fn the_key_of_a_post_depends_on_every_value_of_a_header_but_not_on_the_order_of_headers() {
        let key = |headers| of_post("llm", &request("POST", headers), b"{}", &HeaderRules::new(&[]));
        assert_eq!(key(&[("a", "1"), ("b", "2")]), key(&[("b", "2"), ("a", "1")]));
        assert_eq!(key(&[("x-forwarded-for", "::1")]), key(&[("x-forwarded-for", "::2")]));
        assert_ne!(key(&[("x-forwarded-for", "::1")]), key(&[]));
        assert_ne!(key(&[("a", "1"), ("a", "2")]), key(&[("a", "1"), ("a", "3")]));
        assert_ne!(key(&[("x-forwarded-host", "a")]), key(&[("x-forwarded-host", "b")]));
        assert_eq!(key(&[("forwarded", "for=a;host=c")]), key(&[("forwarded", "for=b;host=c")]));
        assert_ne!(key(&[("a", "")]), key(&[]));
        assert_ne!(key(&[("x-forwarded-user", "a")]), key(&[("x-forwarded-user", "b")]));
    }
}
