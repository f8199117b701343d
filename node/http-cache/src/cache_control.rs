//! Parses `Cache-Control` (RFC 9111, 5.2) and other comma-separated headers.

use std::time::Duration;

use hyper::{
    HeaderMap,
    header::{self, HeaderName},
};

/// Greater numbers of seconds count as this one (RFC 9111, 1.2.2).
const MAX_SECONDS: u64 = 1 << 31;

pub(crate) struct CacheControl<'a> {
    directives: Vec<Directive<'a>>,
    /// A part could not be parsed, as in `max-age=60; private`.
    is_malformed: bool,
}

struct Directive<'a> {
    name: &'a str,
    value: Option<&'a str>,
}

impl<'a> CacheControl<'a> {
    pub(crate) fn of(headers: &'a HeaderMap) -> Self {
        let mut control = Self { directives: Vec::new(), is_malformed: false };
        for member in members(headers, header::CACHE_CONTROL) {
            match Directive::parse(member) {
                Some(directive) => control.directives.push(directive),
                None => control.is_malformed = true,
            }
        }
        control
    }

    /// Whether the directive is present, with or without a value.
    pub(crate) fn has(&self, name: &str) -> bool {
        self.directives.iter().any(|directive| directive.name.eq_ignore_ascii_case(name))
    }

    /// Returns the directive's value, or the least value if the directive is repeated.
    pub(crate) fn seconds(&self, name: &str) -> Option<Duration> {
        let named = self.directives.iter().filter(|directive| directive.name.eq_ignore_ascii_case(name));
        named.filter_map(|directive| parse_seconds(directive.value?.as_bytes())).min()
    }

    /// Whether a response is for one client only. A malformed header counts, because it may have meant `private`.
    pub(crate) fn forbids_sharing(&self) -> bool {
        self.is_malformed || self.has("no-store") || self.has("private")
    }
}

impl<'a> Directive<'a> {
    fn parse(member: &'a [u8]) -> Option<Self> {
        let member = str::from_utf8(member).ok()?;
        let (name, value) = match member.split_once('=') {
            None => (member, None),
            Some((name, value)) if is_token(value) => (name, Some(value)),
            Some((name, value)) => (name, Some(unquote(value)?)),
        };
        let needs_number = ["max-age", "s-maxage"].iter().any(|lifetime| name.eq_ignore_ascii_case(lifetime));
        let has_number = value.is_some_and(|value| parse_seconds(value.as_bytes()).is_some());
        (is_token(name) && (has_number || !needs_number)).then_some(Self { name, value })
    }
}

fn is_token(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"!#$%&'*+-.^_`|~".contains(&byte))
}

/// Returns the content of exactly one quoted string, with its escapes.
fn unquote(text: &str) -> Option<&str> {
    let content = text.strip_prefix('"')?.strip_suffix('"')?;
    let mut bytes = content.bytes();
    while let Some(byte) = bytes.next() {
        if byte == b'"' || byte == b'\\' && bytes.next().is_none() {
            return None;
        }
    }
    Some(content)
}

pub(crate) fn parse_seconds(digits: &[u8]) -> Option<Duration> {
    let append = |number: u64, digit: &u8| MAX_SECONDS.min(number * 10 + u64::from(digit - b'0'));
    let is_number = !digits.is_empty() && digits.iter().all(u8::is_ascii_digit);
    is_number.then(|| Duration::from_secs(digits.iter().fold(0, append)))
}

/// Splits all lines of a header at the commas outside of quoted strings.
pub(crate) fn members(headers: &HeaderMap, name: HeaderName) -> impl Iterator<Item = &[u8]> {
    let parts = headers.get_all(name).into_iter().flat_map(|line| {
        let mut is_quoted = false;
        let mut is_escaped = false;
        line.as_bytes().split(move |byte| {
            is_quoted ^= *byte == b'"' && !is_escaped;
            is_escaped = is_quoted && *byte == b'\\' && !is_escaped;
            *byte == b',' && !is_quoted
        })
    });
    parts.map(<[u8]>::trim_ascii).filter(|member| !member.is_empty())
}

pub(crate) fn has_member(headers: &HeaderMap, name: HeaderName, wanted: &str) -> bool {
    members(headers, name).any(|member| member.eq_ignore_ascii_case(wanted.as_bytes()))
}
