//! Decides whether a response is cacheable, and whether a cached one may be used (RFC 9111, and RFC 5861 for stale
//! responses).

use std::time::{Duration, SystemTime};

use http_cache_semantics::{AfterResponse, BeforeRequest, CacheOptions, CachePolicy};
use hyper::{
    HeaderMap, Method, Response, StatusCode,
    header::{self, HeaderValue},
    http::{request, response},
};
use serde::{Deserialize, Serialize};

use super::request_headers::is_credential;

/// Minimum retention of a response that can be revalidated. `LONGEST` is the maximum retention of any response.
const KEEP_TO_CONFIRM: Duration = Duration::from_mins(10);
const LONGEST: Duration = Duration::from_hours(24 * 30);
/// Shared-cache rules, without heuristic freshness.
const OPTIONS: CacheOptions = CacheOptions {
    shared: true,
    cache_heuristic: 0.0,
    immutable_min_time_to_live: Duration::ZERO,
    ignore_cargo_cult: false,
};

/// The caching policy of a response. It keeps only the request headers that the response varies on, because others may
/// contain secrets.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Freshness {
    policy: CachePolicy,
    /// The `stale-while-revalidate` and `stale-if-error` periods, in seconds.
    while_renewed: u64,
    if_error: u64,
    /// Set if the TTL comes from the settings. `policy` then has rewritten headers, which clients must not see.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    original: Option<OriginalHeaders>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct OriginalHeaders {
    cache_control: Option<String>,
    vary: Option<String>,
}

impl OriginalHeaders {
    fn of(headers: &HeaderMap) -> Self {
        let text = |name| headers.get(name).and_then(|value| value.to_str().ok()).map(str::to_owned);
        Self { cache_control: text(header::CACHE_CONTROL), vary: text(header::VARY) }
    }

    fn restore(&self, headers: &mut HeaderMap) {
        for (name, value) in [(header::CACHE_CONTROL, &self.cache_control), (header::VARY, &self.vary)] {
            match value.as_ref().and_then(|value| value.parse().ok()) {
                Some(value) => headers.insert(name, value),
                None => headers.remove(name),
            };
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
        request: &request::Parts,
        response: &response::Parts,
        default_ttl: Duration,
        now: SystemTime,
    ) -> Option<(Self, Duration)> {
        if default_ttl.is_zero() || states_lifetime(&response.headers) {
            return Self::new(request, response, now);
        }
        let max_age = format!("max-age={}", default_ttl.as_secs());
        let mut rewritten = response.clone();
        rewritten.headers.append(header::CACHE_CONTROL, max_age.parse().ok()?);
        let (freshness, ttl) = Self::new(request, &rewritten, now)?;
        Some((Self { original: Some(OriginalHeaders::of(&response.headers)), ..freshness }, ttl))
    }

    /// Makes a response to `POST` fresh for `ttl`, unless the origin forbids sharing it. The keys cover its `Vary`
    /// headers.
    pub(crate) fn of_post(
        request: &request::Parts,
        response: &response::Parts,
        ttl: Duration,
        now: SystemTime,
    ) -> Option<(Self, Duration)> {
        if forbids_sharing(&response.headers) || vary(&response.headers).iter().any(|name| name == "*") {
            return None;
        }
        let mut request = as_kept(request);
        request.headers = HeaderMap::new();
        let mut rewritten = response.clone();
        rewritten.headers.insert(header::CACHE_CONTROL, format!("max-age={}", ttl.as_secs()).parse().ok()?);
        for name in [header::AGE, header::VARY, header::SET_COOKIE] {
            rewritten.headers.remove(name);
        }
        let (freshness, _) = Self::new(&request, &rewritten, now)?;
        // A POST can't be revalidated, so the response is useless once it is stale.
        Some((Self { original: Some(OriginalHeaders::of(&response.headers)), ..freshness }, ttl.min(LONGEST)))
    }

    fn new(request: &request::Parts, answer: &response::Parts, now: SystemTime) -> Option<(Self, Duration)> {
        let answer = in_lower_case(answer);
        let vary = vary(&answer.headers);
        if vary.iter().any(|name| name == "*" || is_credential(name)) || answer.headers.contains_key(header::SET_COOKIE)
        {
            return None;
        }
        let mut kept = as_kept(request);
        kept.headers = HeaderMap::new();
        for (name, value) in
            request.headers.iter().filter(|(name, _)| vary.iter().any(|varied| varied == name.as_str()))
        {
            kept.headers.append(name.clone(), value.clone());
        }
        let policy = CachePolicy::new_options(&kept, &answer, now, OPTIONS);
        let fresh = policy.time_to_live(now);
        if !policy.is_storable() || fresh.is_zero() {
            return None;
        }
        let seconds = |directive| seconds(&answer.headers, directive).unwrap_or_default();
        let while_renewed = seconds("stale-while-revalidate");
        let if_error = seconds("stale-if-error");
        let can_confirm = [header::ETAG, header::LAST_MODIFIED].iter().any(|name| answer.headers.contains_key(name));
        let old = Duration::from_secs(while_renewed.max(if_error));
        let old = old.max(if can_confirm { KEEP_TO_CONFIRM } else { Duration::ZERO });
        Some((Self { policy, while_renewed, if_error, original: None }, fresh.saturating_add(old).min(LONGEST)))
    }

    fn restored(&self, mut response: response::Parts) -> response::Parts {
        if let Some(original) = &self.original {
            original.restore(&mut response.headers);
        }
        response
    }

    pub(crate) fn decide(&self, request: &request::Parts, now: SystemTime) -> Decision {
        let request = as_kept(request);
        match self.policy.before_request(&request, now) {
            BeforeRequest::Fresh(answer) => Decision::Use(self.restored(answer)),
            BeforeRequest::Stale { .. } => match self.old_answer(&request, now, self.while_renewed) {
                Some(answer) => Decision::UseAndRenew(answer),
                None => Decision::Confirm,
            },
        }
    }

    /// Builds the headers of a conditional request that revalidates the response.
    pub(crate) fn conditions(&self, request: &request::Parts, now: SystemTime) -> HeaderMap {
        let mut asks = as_kept(request);
        asks.headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-cache"));
        let BeforeRequest::Stale { request: mut conditional, .. } = self.policy.before_request(&asks, now) else {
            return request.headers.clone();
        };
        conditional.headers.remove(header::CACHE_CONTROL);
        if let Some(own) = request.headers.get(header::CACHE_CONTROL) {
            conditional.headers.insert(header::CACHE_CONTROL, own.clone());
        }
        conditional.headers
    }

    /// Returns the response if `stale-if-error` allows serving it.
    pub(crate) fn answer_if_error(&self, request: &request::Parts, now: SystemTime) -> Option<response::Parts> {
        self.old_answer(&as_kept(request), now, self.if_error)
    }

    /// Returns the response if it has been stale for at most `seconds`, and the client accepts stale responses.
    fn old_answer(&self, request: &request::Parts, now: SystemTime, seconds: u64) -> Option<response::Parts> {
        if seconds == 0
            || request.headers.contains_key(header::CACHE_CONTROL)
            || request.headers.contains_key(header::PRAGMA)
        {
            return None;
        }
        let mut tolerant = request.clone();
        let allowed = HeaderValue::from_str(&format!("max-stale={seconds}")).ok()?;
        tolerant.headers.insert(header::CACHE_CONTROL, allowed);
        match self.policy.before_request(&tolerant, now) {
            BeforeRequest::Fresh(answer) => Some(self.restored(answer)),
            BeforeRequest::Stale { .. } => None,
        }
    }

    /// Returns the cached response, updated with the headers of a 304, or `None` if the 304 refers to another response.
    /// `conditions` are the headers of the conditional request.
    pub(crate) fn confirmed(
        &self,
        request: &request::Parts,
        conditions: &HeaderMap,
        not_modified: HeaderMap,
        now: SystemTime,
    ) -> Option<response::Parts> {
        let mut answer = Response::new(()).into_parts().0;
        answer.status = StatusCode::NOT_MODIFIED;
        answer.headers = not_modified;
        if !answer.headers.contains_key(header::ETAG) && !answer.headers.contains_key(header::LAST_MODIFIED) {
            // A 304 need not repeat the validators.
            for (name, condition) in
                [(header::ETAG, header::IF_NONE_MATCH), (header::LAST_MODIFIED, header::IF_MODIFIED_SINCE)]
            {
                answer.headers.extend(conditions.get(condition).map(|value| (name, value.clone())));
            }
        }
        let AfterResponse::NotModified(_, parts) = self.policy.after_response(&as_kept(request), &answer, now) else {
            return None;
        };
        let mut parts = self.restored(parts);
        parts.headers.remove(header::AGE);
        if let Some(newer) = answer.headers.remove(header::CACHE_CONTROL) {
            parts.headers.insert(header::CACHE_CONTROL, newer);
        }
        Some(parts)
    }
}

/// Whether the response has an explicit freshness lifetime.
fn states_lifetime(response: &HeaderMap) -> bool {
    response.contains_key(header::EXPIRES)
        || ["max-age", "s-maxage"].iter().any(|name| has_directive(response, name))
        || has_pragma_no_cache(response)
}

/// Whether a request demands revalidation by the origin: `no-cache`, `max-age=0` or `Pragma: no-cache`.
pub(crate) fn demands_revalidation(request: &HeaderMap) -> bool {
    has_directive(request, "no-cache") || seconds(request, "max-age") == Some(0) || has_pragma_no_cache(request)
}

fn has_pragma_no_cache(headers: &HeaderMap) -> bool {
    directives(headers, header::PRAGMA).any(|part| part.eq_ignore_ascii_case("no-cache"))
}

pub(crate) fn forbids_sharing(response: &HeaderMap) -> bool {
    has_directive(response, "no-store") || has_directive(response, "private")
}

/// Joins the `Cache-Control` directives in lower case, because `CachePolicy` compares them case-sensitively.
fn in_lower_case(answer: &response::Parts) -> response::Parts {
    let mut answer = answer.clone();
    let control: Vec<String> =
        directives(&answer.headers, header::CACHE_CONTROL).map(str::to_ascii_lowercase).collect();
    if let Some(control) = HeaderValue::from_str(&control.join(", ")).ok().filter(|_| !control.is_empty()) {
        answer.headers.insert(header::CACHE_CONTROL, control);
    }
    answer
}

/// Normalizes a request for matching: `HEAD` uses the response to `GET`, and `Host` is ignored because an origin may
/// have several names.
fn as_kept(request: &request::Parts) -> request::Parts {
    let mut request = request.clone();
    request.method = Method::GET;
    request.headers.remove(header::HOST);
    request
}

fn directives(headers: &HeaderMap, name: header::HeaderName) -> impl Iterator<Item = &str> {
    let values = headers.get_all(name).into_iter().filter_map(|value| value.to_str().ok());
    values.flat_map(|value| value.split(',')).map(str::trim).filter(|part| !part.is_empty())
}

fn seconds(headers: &HeaderMap, directive: &str) -> Option<u64> {
    directives(headers, header::CACHE_CONTROL).find_map(|part| {
        let (name, seconds) = part.split_once('=')?;
        if name.eq_ignore_ascii_case(directive) { seconds.trim_matches('"').parse().ok() } else { None }
    })
}

/// Whether `Cache-Control` has this directive, with or without a value.
pub(crate) fn has_directive(headers: &HeaderMap, directive: &str) -> bool {
    let mut names =
        directives(headers, header::CACHE_CONTROL).map(|part| part.split_once('=').map_or(part, |(name, _)| name));
    names.any(|name| name.eq_ignore_ascii_case(directive))
}

/// The sorted names of the request headers that a response depends on.
pub(crate) fn vary(response: &HeaderMap) -> Vec<String> {
    let mut names: Vec<String> = directives(response, header::VARY).map(str::to_ascii_lowercase).collect();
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
            response = response.header(*name, *value);
        }
        response.body(()).unwrap().into_parts().0
    }

    /// Returns the outcome of a request that arrives `seconds` after the response.
    fn later(asked: Headers, answered: Headers, seconds: u64, asks: Headers) -> &'static str {
        let now = SystemTime::now();
        let Some((freshness, keeps)) = Freshness::new(&request(asked), &answer(200, answered), now) else {
            return "not kept";
        };
        if keeps.as_secs() <= seconds {
            return "gone";
        }
        match freshness.decide(&request(asks), now + Duration::from_secs(seconds)) {
            Decision::Use(_) => "used",
            Decision::UseAndRenew(_) => "used and renewed",
            Decision::Confirm if freshness.conditions(&request(asks), now).contains_key("if-none-match") => "confirmed",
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
        for (section, asked, answered, seconds, asks, expected) in [
            ("3", &[][..], MINUTE, 59, &[][..], "used"),
            ("3", &[], &[("cache-control", "no-store, max-age=60")], 0, &[], "not kept"),
            ("3", &[], &[("cache-control", "private, max-age=60")], 0, &[], "not kept"),
            ("4.1", &[], &[("vary", "X-Api-Key"), ("cache-control", "max-age=60")], 0, &[], "not kept"),
            (
                "4.1",
                &[("accept-language", "de")],
                &[("vary", "Accept-Language"), ("cache-control", "max-age=60")],
                1,
                &[("accept-language", "de")],
                "used",
            ),
            (
                "4.1",
                &[("accept-language", "de")],
                &[("vary", "Accept-Language"), ("cache-control", "max-age=60")],
                1,
                &[("accept-language", "en")],
                "asked again",
            ),
            ("4.1", &[], &[("vary", "*"), ("cache-control", "max-age=60")], 0, &[], "not kept"),
            ("4.1", &[], &[("vary", "cookie"), ("cache-control", "max-age=60")], 0, &[], "not kept"),
            ("4.2.1", &[], &[("cache-control", "max-age=60, s-maxage=10"), ("etag", "\"1\"")], 11, &[], "confirmed"),
            ("4.2.3", &[], &[("cache-control", "max-age=60"), ("age", "50"), ("etag", "\"1\"")], 11, &[], "confirmed"),
            ("4.2.4", &[], MINUTE, 61, &[], "gone"),
            ("4.3.1", &[], ETAG, 61, &[], "confirmed"),
            ("5.2.1.1", &[], ETAG, 30, &[("cache-control", "max-age=10")], "confirmed"),
            ("5.2.1.2", &[], ETAG, 70, &[("cache-control", "max-stale=20")], "used"),
            ("5.2.1.2", &[], ETAG, 90, &[("cache-control", "max-stale=20")], "confirmed"),
            ("5.2.1.3", &[], ETAG, 30, &[("cache-control", "min-fresh=20")], "used"),
            ("5.2.1.3", &[], ETAG, 30, &[("cache-control", "min-fresh=40")], "confirmed"),
            ("5.2.1.4", &[], ETAG, 1, &[("cache-control", "no-cache")], "confirmed"),
            ("5.2.2.2", &[], NEVER_OLD, 70, &[], "confirmed"),
            ("5.2.2.2", &[], NEVER_OLD, 70, &[("cache-control", "max-stale=20")], "confirmed"),
            ("5.2.2.4", &[], &[("cache-control", "no-cache"), ("etag", "\"1\"")], 1, &[], "not kept"),
            ("5.2.2.7", &[], &[("cache-control", "Private, max-age=60")], 0, &[], "not kept"),
            ("5.3", &[], &[("expires", "0"), ("etag", "\"1\"")], 0, &[], "not kept"),
            ("7.3", &[], &[("set-cookie", "a=b"), ("cache-control", "max-age=60")], 0, &[], "not kept"),
            ("4.2.2", &[], &[("last-modified", "Mon, 01 Jan 2024 00:00:00 GMT")], 0, &[], "not kept"),
            ("5861: 3", &[], OLD, 89, &[], "used and renewed"),
            ("5861: 3", &[], OLD, 91, &[], "asked again"),
            ("5861: 3", &[], OLD, 70, &[("cache-control", "no-cache")], "asked again"),
        ] {
            assert_eq!(later(asked, answered, seconds, asks), expected, "{section}: {asked:?} {answered:?} {asks:?}");
        }
    }

    #[test]
    fn an_old_answer_may_replace_an_error_and_a_confirmed_one_is_fresh_again() {
        let now = SystemTime::now();
        let asks = request(&[]);
        let answered = &[("cache-control", "max-age=60, stale-if-error=600"), ("etag", "\"1\"")];
        let (kept, keeps) = Freshness::new(&asks, &answer(200, answered), now).unwrap();
        assert_eq!(keeps.as_secs(), 660);
        let at = |seconds| now + Duration::from_secs(seconds);
        assert!(kept.answer_if_error(&asks, at(600)).is_some() && kept.answer_if_error(&asks, at(700)).is_none());
        let conditions = kept.conditions(&asks, at(100));
        assert_eq!(conditions["if-none-match"], "\"1\"");
        let confirmed = |headers| kept.confirmed(&asks, &conditions, answer(304, headers).headers, at(100));
        let parts = confirmed(&[("cache-control", "max-age=30")]).unwrap();
        assert_eq!(parts.status, 200);
        let (renewed, _) = Freshness::new(&asks, &parts, at(100)).unwrap();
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
            let cached =
                Freshness::of_get(&request(&[]), &answer(200, headers), Duration::from_mins(5), SystemTime::now());
            assert_eq!(cached.map(|(_, ttl)| ttl.as_secs()), expected, "{headers:?}");
        }
    }

    #[test]
    fn an_answer_that_must_be_confirmed_replaces_no_error() {
        let answered = &[("cache-control", "max-age=60, stale-if-error=600, must-revalidate"), ("etag", "\"1\"")];
        let now = SystemTime::now();
        let asks = request(&[]);
        let (kept, _) = Freshness::new(&asks, &answer(200, answered), now).unwrap();
        assert!(kept.answer_if_error(&asks, now + Duration::from_secs(70)).is_none());
    }

    #[test]
    fn nothing_of_a_request_is_kept_but_what_the_answer_depends_on() {
        let asked = request(&[("cookie", "secret"), ("accept", "text/html")]);
        let answered = answer(200, &[("cache-control", "max-age=60"), ("vary", "accept")]);
        let (kept, _) = Freshness::new(&asked, &answered, SystemTime::now()).unwrap();
        let text = serde_json::to_string(&kept).unwrap();
        assert!(text.contains("text/html") && !text.contains("secret"), "{text}");
    }
}
