//! Decides whether a response is cacheable, and whether a cached one may be used (RFC 9111, and RFC 5861 for stale
//! responses).

use std::time::{Duration, SystemTime};

use hyper::{
    HeaderMap, Response, StatusCode,
    header::{self, HeaderName, HeaderValue},
    http::{request, response},
};
use serde::{Deserialize, Serialize};

use super::{
    cache_control::{CacheControl, has_member, members, parse_seconds},
    request_headers::is_credential,
};

/// Minimum retention of a response that can be revalidated. `LONGEST` is the maximum retention of any response.
const KEEP_TO_CONFIRM: Duration = Duration::from_mins(10);
const LONGEST: Duration = Duration::from_hours(24 * 30);
/// Each validator, and the request header that sends it back.
const VALIDATORS: [(HeaderName, HeaderName); 2] =
    [(header::ETAG, header::IF_NONE_MATCH), (header::LAST_MODIFIED, header::IF_MODIFIED_SINCE)];
/// These headers describe the stored bytes, so a 304 doesn't update them (RFC 9111, 3.2).
const OF_STORED_BODY: [&str; 6] =
    ["content-digest", "content-encoding", "content-length", "content-md5", "content-range", "etag"];

/// A response's status and headers, and how long they may be used. Keeps nothing of the request, which may contain
/// secrets: the key selects the variant.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Freshness {
    status: u16,
    /// Values are decoded as Latin-1, which preserves any bytes.
    headers: Vec<(String, String)>,
    received: SystemTime,
    /// From `Age` alone. An age derived from `Date` would depend on the origin's clock.
    initial_age: Duration,
    lifetime: Duration,
    stale: StalePeriods,
}

/// How long a response may be served after its lifetime.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct StalePeriods {
    while_revalidate: Duration,
    if_error: Duration,
    /// The limit of a request's `max-stale`.
    on_request: Duration,
}

impl StalePeriods {
    fn of(control: &CacheControl<'_>) -> Self {
        if ["must-revalidate", "proxy-revalidate", "no-cache"].iter().any(|name| control.has(name)) {
            return Self::default();
        }
        Self {
            while_revalidate: control.seconds("stale-while-revalidate").unwrap_or_default(),
            if_error: control.seconds("stale-if-error").unwrap_or_default(),
            // With `s-maxage`, only the origin can allow stale responses.
            on_request: if control.has("s-maxage") { Duration::ZERO } else { LONGEST },
        }
    }
}

/// How a cached response may be used.
pub(crate) enum Decision {
    Use(response::Parts),
    /// The response is stale, and is served while one request revalidates it.
    UseAndRenew(response::Parts),
    /// The origin must revalidate the response first.
    Confirm,
}

impl Freshness {
    /// Returns the freshness of a response to `GET` and its TTL in the cache, or `None` if it is not cacheable.
    /// `default_ttl` applies if the response states no lifetime.
    pub(crate) fn of_get(
        response: &response::Parts,
        default_ttl: Duration,
        now: SystemTime,
    ) -> Option<(Self, Duration)> {
        let response::Parts { status, headers, .. } = response;
        let control = CacheControl::of(headers);
        if forbids_sharing(headers)
            || headers.contains_key(header::SET_COOKIE)
            || vary(headers).iter().any(|name| is_credential(name))
            || matches!(*status, StatusCode::PARTIAL_CONTENT | StatusCode::NOT_MODIFIED)
            || control.has("must-understand") && status.canonical_reason().is_none()
        {
            return None;
        }
        let lifetime = stated_lifetime(headers, &control, now).or((!default_ttl.is_zero()).then_some(default_ttl))?;
        let freshness = Self {
            initial_age: members(headers, header::AGE).next().and_then(parse_seconds).unwrap_or_default(),
            stale: StalePeriods::of(&control),
            ..Self::new(response, lifetime, now)
        };
        let usable = lifetime + freshness.stale.while_revalidate.max(freshness.stale.if_error);
        let mut ttl = usable.saturating_sub(freshness.initial_age);
        if status.is_success() && VALIDATORS.iter().any(|(name, _)| headers.contains_key(name)) {
            ttl = ttl.max(lifetime.saturating_sub(freshness.initial_age) + KEEP_TO_CONFIRM);
        }
        (!ttl.is_zero()).then_some((freshness, ttl.min(LONGEST)))
    }

    /// Makes a response to `POST` fresh for `ttl`, unless the origin forbids sharing it.
    pub(crate) fn of_post(response: &response::Parts, ttl: Duration, now: SystemTime) -> Option<(Self, Duration)> {
        // A POST can't be revalidated, so the response is useless once it is stale.
        (!ttl.is_zero() && !forbids_sharing(&response.headers))
            .then(|| (Self::new(response, ttl, now), ttl.min(LONGEST)))
    }

    fn new(response: &response::Parts, lifetime: Duration, now: SystemTime) -> Self {
        let shared = response.headers.iter().filter(|(name, _)| *name != header::SET_COOKIE);
        let latin1 = |value: &HeaderValue| value.as_bytes().iter().copied().map(char::from).collect();
        Self {
            status: response.status.as_u16(),
            headers: shared.map(|(name, value)| (name.to_string(), latin1(value))).collect(),
            received: now,
            initial_age: Duration::ZERO,
            lifetime,
            stale: StalePeriods::default(),
        }
    }

    /// Whether even the newest response must be revalidated for each request, as with `no-cache`.
    pub(crate) fn is_always_revalidated(&self) -> bool {
        self.lifetime + self.stale.while_revalidate <= self.initial_age
    }

    fn age(&self, now: SystemTime) -> Duration {
        self.initial_age + now.duration_since(self.received).unwrap_or_default()
    }

    fn response(&self, now: SystemTime) -> response::Parts {
        let mut parts = Response::new(()).into_parts().0;
        parts.status = StatusCode::from_u16(self.status).unwrap_or(StatusCode::BAD_GATEWAY);
        parts.headers.extend(self.headers.iter().filter_map(|(name, value)| {
            let bytes: Vec<u8> = value.chars().flat_map(u8::try_from).collect();
            HeaderName::try_from(name).ok().zip(HeaderValue::try_from(bytes).ok())
        }));
        parts.headers.insert(header::AGE, self.age(now).as_secs().into());
        parts
    }

    pub(crate) fn decide(&self, request: &request::Parts, now: SystemTime) -> Decision {
        if self.satisfies(&request.headers, Duration::ZERO, now) {
            Decision::Use(self.response(now))
        } else if self.satisfies(&request.headers, self.stale.while_revalidate, now) {
            Decision::UseAndRenew(self.response(now))
        } else {
            Decision::Confirm
        }
    }

    /// Returns the response if `stale-if-error` allows serving it.
    pub(crate) fn answer_if_error(&self, request: &request::Parts, now: SystemTime) -> Option<response::Parts> {
        self.satisfies(&request.headers, self.stale.if_error, now).then(|| self.response(now))
    }

    /// Whether the response is recent enough for a request, given that the origin lets it be stale for `allowed`.
    fn satisfies(&self, request: &HeaderMap, allowed: Duration, now: SystemTime) -> bool {
        let control = CacheControl::of(request);
        let age = self.age(now);
        let staleness = if control.has("max-stale") {
            control.seconds("max-stale").unwrap_or(LONGEST).min(self.stale.on_request.max(allowed))
        } else if control.has("max-age") {
            // Such a client wants no stale response (RFC 9111, 5.2.1.1).
            Duration::ZERO
        } else {
            allowed
        };
        age < self.lifetime + staleness
            && !demands_revalidation(request)
            && control.seconds("max-age").is_none_or(|max_age| age <= max_age)
            && control.seconds("min-fresh").is_none_or(|min_fresh| age + min_fresh <= self.lifetime)
    }

    /// Builds the headers of a conditional request that revalidates the response.
    pub(crate) fn conditions(&self, request: &request::Parts) -> HeaderMap {
        let mut stored = self.response(self.received);
        let mut headers = request.headers.clone();
        // A 304 stands for a 200, so it can't confirm a redirect or a 404.
        if stored.status.is_success() {
            for (validator, condition) in VALIDATORS {
                headers.extend(stored.headers.remove(validator).map(|value| (condition, value)));
            }
        }
        headers
    }

    /// Returns the cached response, updated with the headers of a 304, or `None` if the 304 refers to another response.
    pub(crate) fn confirmed(&self, mut not_modified: HeaderMap) -> Option<response::Parts> {
        let mut parts = self.response(self.received);
        // A 304 need not repeat the validators.
        let compared = VALIDATORS.iter().find_map(|(name, _)| parts.headers.get(name).zip(not_modified.get(name)));
        if compared.is_some_and(|(old, new)| !is_weak_match(old.as_bytes(), new.as_bytes())) {
            return None;
        }
        for name in OF_STORED_BODY {
            not_modified.remove(name);
        }
        parts.headers.remove(header::AGE);
        parts.headers.extend(not_modified);
        Some(parts)
    }
}

/// Compares two entity tags (RFC 9110, 8.8.3.2).
pub(crate) fn is_weak_match(one: &[u8], other: &[u8]) -> bool {
    one.strip_prefix(b"W/").unwrap_or(one) == other.strip_prefix(b"W/").unwrap_or(other)
}

/// Returns the explicit freshness lifetime of a response. There is no heuristic freshness.
fn stated_lifetime(response: &HeaderMap, control: &CacheControl<'_>, now: SystemTime) -> Option<Duration> {
    if control.has("no-cache") {
        return Some(Duration::ZERO);
    }
    let until_expires =
        || date(response, header::EXPIRES)?.duration_since(date(response, header::DATE).unwrap_or(now)).ok();
    let max_age = control.seconds("s-maxage").or_else(|| control.seconds("max-age"));
    max_age
        .or_else(|| has_member(response, header::PRAGMA, "no-cache").then_some(Duration::ZERO))
        // An invalid date counts as a date in the past.
        .or_else(|| response.contains_key(header::EXPIRES).then(|| until_expires().unwrap_or_default()))
}

/// Parses a header that must have exactly one date.
pub(crate) fn date(headers: &HeaderMap, name: HeaderName) -> Option<SystemTime> {
    let mut lines = headers.get_all(name).into_iter();
    let date = httpdate::parse_http_date(lines.next()?.to_str().ok()?).ok()?;
    lines.next().is_none().then_some(date)
}

/// Whether a request demands revalidation by the origin: `no-cache`, `max-age=0` or `Pragma: no-cache`.
pub(crate) fn demands_revalidation(request: &HeaderMap) -> bool {
    let control = CacheControl::of(request);
    control.has("no-cache")
        || control.seconds("max-age") == Some(Duration::ZERO)
        || has_member(request, header::PRAGMA, "no-cache")
}

/// Whether a response may reach only the client that asked for it.
pub(crate) fn forbids_sharing(response: &HeaderMap) -> bool {
    CacheControl::of(response).forbids_sharing()
        || members(response, header::VARY).any(|name| name == b"*" || HeaderName::from_bytes(name).is_err())
}

/// Whether `Cache-Control` has this directive, with or without a value.
pub(crate) fn has_directive(headers: &HeaderMap, directive: &str) -> bool {
    CacheControl::of(headers).has(directive)
}

/// The sorted names of the request headers that a response depends on.
pub(crate) fn vary(response: &HeaderMap) -> Vec<String> {
    let names = members(response, header::VARY).map(|name| String::from_utf8_lossy(name).to_ascii_lowercase());
    let mut names: Vec<String> = names.collect();
    // Many servers compress without saying `Vary`; nginx does by default.
    if response.contains_key(header::CONTENT_ENCODING) {
        names.push(header::ACCEPT_ENCODING.to_string());
    }
    names.sort_unstable();
    names.dedup();
    names
}

#[cfg(test)]
mod tests {
    use hyper::Request;

    use super::*;

    type Headers = &'static [(&'static str, &'static str)];

    fn request(headers: Headers) -> request::Parts {
        let mut request = Request::builder().uri("/a").header("host", "shop");
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        request.body(()).unwrap().into_parts().0
    }

    fn answer(status: u16, headers: Headers) -> response::Parts {
        let mut response = Response::builder().status(status);
        for (name, value) in headers {
            response = response.header(*name, value.as_bytes());
        }
        response.body(()).unwrap().into_parts().0
    }

    /// Returns the outcome of a request that arrives `seconds` after the response.
    fn later(answered: Headers, seconds: u64, asks: Headers) -> &'static str {
        let now = SystemTime::now();
        let Some((freshness, keeps)) = Freshness::of_get(&answer(200, answered), Duration::ZERO, now) else {
            return "not kept";
        };
        if keeps.as_secs() <= seconds {
            return "gone";
        }
        match freshness.decide(&request(asks), now + Duration::from_secs(seconds)) {
            Decision::Use(_) => "used",
            Decision::UseAndRenew(_) => "used and renewed",
            Decision::Confirm if freshness.conditions(&request(asks)).contains_key("if-none-match") => "confirmed",
            Decision::Confirm => "asked again",
        }
    }

    /// The sections are those of RFC 9111, and of RFC 5861.
    #[test]
    fn answers_are_kept_and_used_as_the_standards_say() {
        const MINUTE: Headers = &[("cache-control", "max-age=60")];
        const ETAG: Headers = &[("cache-control", "max-age=60"), ("etag", "\"1\"")];
        const OLD: Headers = &[("cache-control", "max-age=60, stale-while-revalidate=30, stale-if-error=600")];
        const NEVER_OLD: Headers =
            &[("cache-control", "max-age=60, stale-while-revalidate=30, must-revalidate"), ("etag", "\"1\"")];
        for (section, answered, seconds, asks, expected) in [
            ("3", MINUTE, 59, &[][..], "used"),
            ("3", &[("cache-control", "no-store, max-age=60")], 0, &[], "not kept"),
            ("3", &[("cache-control", "private, max-age=60")], 0, &[], "not kept"),
            ("4.1", &[("vary", "X-Api-Key"), ("cache-control", "max-age=60")], 0, &[], "not kept"),
            ("4.1", &[("vary", "*"), ("cache-control", "max-age=60")], 0, &[], "not kept"),
            ("4.1", &[("vary", "cookie"), ("cache-control", "max-age=60")], 0, &[], "not kept"),
            ("4.2.1", &[("cache-control", "max-age=60, s-maxage=10"), ("etag", "\"1\"")], 11, &[], "confirmed"),
            ("4.2.3", &[("cache-control", "max-age=60"), ("age", "50"), ("etag", "\"1\"")], 11, &[], "confirmed"),
            ("4.2.4", MINUTE, 61, &[], "gone"),
            ("4.3.1", ETAG, 61, &[], "confirmed"),
            ("5.2.1.1", ETAG, 30, &[("cache-control", "max-age=10")], "confirmed"),
            ("5.2.1.2", ETAG, 70, &[("cache-control", "max-stale=20")], "used"),
            ("5.2.1.2", ETAG, 90, &[("cache-control", "max-stale=20")], "confirmed"),
            ("5.2.1.3", ETAG, 30, &[("cache-control", "min-fresh=20")], "used"),
            ("5.2.1.3", ETAG, 30, &[("cache-control", "min-fresh=40")], "confirmed"),
            ("5.2.1.4", ETAG, 1, &[("cache-control", "no-cache")], "confirmed"),
            ("5.2.2.2", NEVER_OLD, 70, &[], "confirmed"),
            ("5.2.2.2", NEVER_OLD, 70, &[("cache-control", "max-stale=20")], "confirmed"),
            ("5.2.2.4", &[("cache-control", "no-cache"), ("etag", "\"1\"")], 0, &[], "confirmed"),
            ("5.2.2.4", &[("cache-control", "no-cache")], 0, &[], "not kept"),
            ("5.2.2.8", &[("cache-control", "max-age=60, proxy-revalidate")], 1, &[], "used"),
            ("5.2", &[("cache-control", r#"a="\", max-age=1, ", max-age="60""#)], 2, &[], "used"),
            ("1.2.2", &[("cache-control", "max-age=99999999999999999999999")], 2, &[], "used"),
            ("5.2.2.7", &[("cache-control", "Private, max-age=60")], 0, &[], "not kept"),
            ("5.3", &[("expires", "0"), ("etag", "\"1\"")], 0, &[], "confirmed"),
            ("7.3", &[("set-cookie", "a=b"), ("cache-control", "max-age=60")], 0, &[], "not kept"),
            ("4.2.2", &[("last-modified", "Mon, 01 Jan 2024 00:00:00 GMT")], 0, &[], "not kept"),
            ("5861: 3", OLD, 89, &[], "used and renewed"),
            ("5861: 3", OLD, 70, &[("cache-control", "no-transform"), ("pragma", "x")], "used and renewed"),
            ("5861: 3", OLD, 70, &[("cache-control", "max-age=100")], "asked again"),
            ("5861: 3", OLD, 70, &[("cache-control", "max-stale=5")], "asked again"),
            ("5861: 3", OLD, 91, &[], "asked again"),
            ("5861: 3", OLD, 70, &[("cache-control", "no-cache")], "asked again"),
        ] {
            assert_eq!(later(answered, seconds, asks), expected, "{section}: {answered:?} {asks:?}");
        }
    }

    #[test]
    fn an_old_answer_may_replace_an_error_and_a_confirmed_one_is_fresh_again() {
        let now = SystemTime::now();
        let asks = request(&[]);
        let answered = &[("cache-control", "max-age=60, stale-if-error=600"), ("etag", "\"1\"")];
        let (kept, keeps) = Freshness::of_get(&answer(200, answered), Duration::ZERO, now).unwrap();
        assert_eq!(keeps.as_secs(), 660);
        let at = |seconds| now + Duration::from_secs(seconds);
        assert!(kept.answer_if_error(&asks, at(600)).is_some() && kept.answer_if_error(&asks, at(700)).is_none());
        let conditions = kept.conditions(&asks);
        assert_eq!(conditions["if-none-match"], "\"1\"");
        let confirmed = |headers| kept.confirmed(answer(304, headers).headers);
        let parts = confirmed(&[("cache-control", "max-age=30")]).unwrap();
        assert_eq!(parts.status, 200);
        let (renewed, _) = Freshness::of_get(&parts, Duration::ZERO, at(100)).unwrap();
        assert!(matches!(renewed.decide(&asks, at(129)), Decision::Use(_)));
        assert!(confirmed(&[("etag", "\"2\"")]).is_none());
    }

    #[test]
    fn the_default_ttl_applies_only_if_the_origin_says_nothing_against_it() {
        let table: [(Headers, Option<u64>); 9] = [
            (&[], Some(300)),
            (&[("cache-control", "public")], Some(300)),
            (&[("cache-control", "Max-Age=5")], Some(5)),
            (&[("cache-control", "max-age=0")], None),
            (&[("cache-control", "no-cache")], None),
            (&[("cache-control", "private")], None),
            (&[("pragma", "no-cache")], None),
            (&[("expires", "0")], None),
            (&[("set-cookie", "a=b")], None),
        ];
        for (headers, expected) in table {
            let cached = Freshness::of_get(&answer(200, headers), Duration::from_mins(5), SystemTime::now());
            assert_eq!(cached.map(|(_, ttl)| ttl.as_secs()), expected, "{headers:?}");
        }
    }

    #[test]
    fn an_answer_that_must_be_confirmed_replaces_no_error() {
        let answered = &[("cache-control", "max-age=60, stale-if-error=600, must-revalidate"), ("etag", "\"1\"")];
        let now = SystemTime::now();
        let asks = request(&[]);
        let (kept, _) = Freshness::of_get(&answer(200, answered), Duration::ZERO, now).unwrap();
        assert!(kept.answer_if_error(&asks, now + Duration::from_secs(70)).is_none());
    }

    #[test]
    fn repeated_headers_and_any_bytes_survive_storing_and_a_304() {
        let answered = answer(200, &[("cache-control", "max-age=60"), ("link", "<a>"), ("link", "<ü>"), ("x", "1")]);
        let (kept, _) = Freshness::of_get(&answered, Duration::ZERO, SystemTime::now()).unwrap();
        let kept: Freshness = serde_json::from_str(&serde_json::to_string(&kept).unwrap()).unwrap();
        let update = answer(304, &[("x", "2"), ("y", "3"), ("content-encoding", "gzip")]).headers;
        let expected = &[("cache-control", "max-age=60"), ("link", "<a>"), ("link", "<ü>"), ("x", "2"), ("y", "3")];
        assert_eq!(kept.confirmed(update).unwrap().headers, answer(200, expected).headers);
    }
}
