//! Headers that describe one connection, and are not forwarded (RFC 9110, 7.6.1).

use hyper::{
    HeaderMap,
    header::{self, HeaderName, HeaderValue},
};

use super::cache_control::{has_member, members};

const HOP_BY_HOP: [&str; 10] = [
    "connection",
    "keep-alive",
    "proxy-authenticate",
    "proxy-authentication-info",
    "proxy-authorization",
    "proxy-connection",
    "te",
    "trailer",
    "transfer-encoding",
    "upgrade",
];
/// In a tunnel with one of these protocols, a client could request any path of the origin.
const CARRIES_HTTP: [&[u8]; 3] = [b"h2", b"http", b"tls"];

pub(crate) fn remove(headers: &mut HeaderMap) {
    if headers.contains_key(header::TRANSFER_ENCODING) {
        headers.remove(header::CONTENT_LENGTH);
    }
    let named: Vec<_> = members(headers, header::CONNECTION).flat_map(HeaderName::from_bytes).collect();
    for name in named.iter().map(HeaderName::as_str).chain(HOP_BY_HOP) {
        headers.remove(name);
    }
}

/// Like [`remove`], but keeps an upgrade that may be tunneled, such as to a WebSocket.
pub(crate) fn remove_except_upgrade(headers: &mut HeaderMap) {
    let carries_http = |name: &[u8]| CARRIES_HTTP.iter().any(|http| name.to_ascii_lowercase().starts_with(http));
    let mut protocols = headers.get_all(header::UPGRADE).iter().flat_map(|line| line.as_bytes().split(|b| *b == b','));
    let is_tunneled =
        has_member(headers, header::CONNECTION, "upgrade") && !protocols.any(|name| carries_http(name.trim_ascii()));
    let upgrade = headers.get(header::UPGRADE).filter(|_| is_tunneled).cloned();
    remove(headers);
    if let Some(upgrade) = upgrade {
        headers.insert(header::CONNECTION, HeaderValue::from_static("Upgrade"));
        headers.insert(header::UPGRADE, upgrade);
    }
}
