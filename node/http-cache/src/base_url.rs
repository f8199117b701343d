//! An origin's `url`, and the mapping between the paths of clients and the URLs of the origin.

use std::fmt;

use hyper::{
    Uri,
    http::{
        self,
        uri::{Authority, Scheme},
    },
};
use percent_encoding::percent_decode;

/// How many layers of percent-encoding are checked. A path with more layers is refused.
const MAX_DECODINGS: usize = 4;
/// Spellings that some servers take for a dot or a separator: IIS's escapes, overlong UTF-8, and full-width forms.
const ALIASES: [(&[u8], u8); 12] = [
    (b"\\", b'/'),
    (b"%u002e", b'.'),
    (b"%u002f", b'/'),
    (b"%u005c", b'/'),
    (b"\xc0\xae", b'.'),
    (b"\xc0\xaf", b'/'),
    (b"\xc1\x9c", b'/'),
    (b"\xe0\x80\xae", b'.'),
    (b"\xe0\x80\xaf", b'/'),
    ("\u{ff0e}".as_bytes(), b'.'),
    ("\u{ff0f}".as_bytes(), b'/'),
    ("\u{ff3c}".as_bytes(), b'/'),
];

/// Doesn't quote the URL, which may contain a password.
#[derive(Debug, thiserror::Error)]
#[error("the URL is invalid; use an address such as http://catalog.default.svc:8080")]
pub(crate) struct InvalidUrl;

/// Keeps no user, password or query, so that it can be logged.
pub(crate) struct BaseUrl {
    scheme: Scheme,
    authority: Authority,
    /// Has no trailing slash.
    path: String,
    /// An `@` follows the host, so the port and path may be parts of a password with an unescaped `/`, `?` or `#`.
    is_ambiguous: bool,
}

impl BaseUrl {
    pub(crate) fn parse(text: &str) -> Result<Self, InvalidUrl> {
        let url: Uri = text.parse().map_err(|_| InvalidUrl)?;
        let authority = url.authority().ok_or(InvalidUrl)?.as_str();
        let base = Self {
            scheme: url.scheme().ok_or(InvalidUrl)?.clone(),
            authority: authority.rsplit('@').next().and_then(|host| host.parse().ok()).ok_or(InvalidUrl)?,
            path: url.path().trim_end_matches('/').to_owned(),
            is_ambiguous: text.matches('@').count() > authority.matches('@').count(),
        };
        if authority.contains('@') {
            tracing::warn!(url = %base, "the user and password in a URL are ignored; let clients send Authorization");
        }
        Ok(base)
    }

    pub(crate) fn is_https(&self) -> bool {
        self.scheme == Scheme::HTTPS
    }

    /// Whether clients may reach only a part of the origin.
    pub(crate) fn has_path(&self) -> bool {
        !self.path.is_empty()
    }

    /// Whether a client's path stays below the base path, however the origin decodes and normalizes paths.
    pub(crate) fn allows(&self, path: &str) -> bool {
        path.starts_with('/') && !(self.has_path() && may_ascend(path))
    }

    /// Appends a request's path and query.
    pub(crate) fn join(&self, asked: &Uri) -> Result<Uri, http::Error> {
        let url = Uri::builder().scheme(self.scheme.clone()).authority(self.authority.clone());
        url.path_and_query(format!("{}{}", self.path, path_and_query(asked))).build()
    }

    /// Reverses [`Self::join`] for a URL or absolute path in a response. Returns `None` if that points elsewhere.
    ///
    /// Accepts both schemes, because frameworks combine their own host with the forwarded scheme.
    pub(crate) fn client_path(&self, location: &str) -> Option<String> {
        let (authority, path) = split_url(location)?;
        below(path, &self.path).filter(|_| authority.is_none_or(|it| self.has_authority(it)))
    }

    pub(crate) fn has_authority(&self, authority: &str) -> bool {
        without_default_port(authority).eq_ignore_ascii_case(without_default_port(self.authority.as_str()))
    }
}

/// Splits a URL or an absolute path into its authority and the rest. Returns `None` for other references.
pub(crate) fn split_url(location: &str) -> Option<(Option<&str>, &str)> {
    let Some(rest) = ["http://", "https://", "//"].iter().find_map(|start| location.strip_prefix(start)) else {
        return location.starts_with('/').then_some((None, location));
    };
    let (authority, path) = rest.split_at(rest.find(['/', '?', '#']).unwrap_or(rest.len()));
    Some((Some(authority), path))
}

/// Removes a prefix of whole segments from a path with an optional query. The result begins with a slash.
pub(crate) fn below(path: &str, prefix: &str) -> Option<String> {
    let rest = path.strip_prefix(prefix)?;
    match rest.chars().next() {
        Some('/') => Some(rest.to_owned()),
        None | Some('?' | '#') => Some(format!("/{rest}")),
        Some(_) => None,
    }
}

impl fmt::Display for BaseUrl {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.is_ambiguous {
            return write!(formatter, "{}://(hidden)", self.scheme);
        }
        write!(formatter, "{}://{}{}", self.scheme, self.authority, self.path)
    }
}

/// Unlike `Uri::path_and_query`, begins with a slash even for `http://host?query`.
pub(crate) fn path_and_query(url: &Uri) -> String {
    url.query().map_or_else(|| url.path().to_owned(), |query| format!("{}?{query}", url.path()))
}

fn without_default_port(authority: &str) -> &str {
    authority.trim_end_matches(":80").trim_end_matches(":443")
}

/// Whether any server could find a `..` segment in the path.
fn may_ascend(path: &str) -> bool {
    let mut path = path.as_bytes().to_vec();
    for _ in 0..=MAX_DECODINGS {
        let decoded = without_aliases(&percent_decode(&path).collect::<Vec<_>>().to_ascii_lowercase());
        if decoded == path {
            return path.split(|byte| *byte == b'/').any(|segment| {
                // Tomcat drops `;parameters`, C ends a string at a zero byte, and URL parsers drop whitespace.
                let name = segment.iter().take_while(|byte| !b";?#\0".contains(byte));
                name.filter(|byte| **byte > b' ').eq(b"..")
            });
        }
        path = decoded;
    }
    true
}

fn without_aliases(mut path: &[u8]) -> Vec<u8> {
    let mut plain = Vec::with_capacity(path.len());
    while let Some(first) = path.first() {
        let alias = ALIASES.iter().find(|(alias, _)| path.starts_with(alias));
        plain.push(alias.map_or(*first, |(_, byte)| *byte));
        path = &path[alias.map_or(1, |(alias, _)| alias.len())..];
    }
    plain
}
