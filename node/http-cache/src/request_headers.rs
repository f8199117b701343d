//! Classifies request headers: credentials, headers that don't affect the response, and the rest, which may.

use hyper::{HeaderMap, header::HeaderName};

use super::forwarded::{is_client_address, is_forwarding};

/// Headers that vary per call, or only describe the client library or a proxy. A trailing `*` matches any suffix.
const IGNORED: &[&str] = &[
    "akamai-origin-hop",
    "b3",
    "baggage",
    "cdn-loop",
    "cf-ew-via",
    "cf-ray",
    "cf-request-id",
    "elastic-apm-traceparent",
    "fastly-client",
    "fastly-ff",
    "idempotency-key",
    "l5d-dst-*",
    "newrelic",
    "request-id",
    "sec-fetch-user",
    "sentry-trace",
    "traceparent",
    "tracestate",
    "uber-trace-id",
    "user-agent",
    "via",
    "x-akamai-config-log-detail",
    "x-amz-cf-id",
    "x-amzn-trace-id",
    "x-appgw-trace-id",
    "x-arr-log-id",
    "x-azure-fdid",
    "x-azure-ref",
    "x-azure-requestchain",
    "x-b3-*",
    "x-client-request-id",
    "x-cloud-trace-context",
    "x-correlation-id",
    "x-datadog-*",
    "x-envoy-*",
    "x-idempotency-key",
    "x-kong-request-id",
    "x-queue-start",
    "x-request-id",
    "x-request-start",
    "x-stainless-*",
    "x-timer",
    "x-varnish",
];
/// The usual headers of browsers and HTTP libraries. An origin that evaluates one for a `GET` names it in `Vary`.
const STANDARD: &[&str] = &[
    "accept",
    "accept-charset",
    "accept-encoding",
    "accept-language",
    "cache-control",
    "content-length",
    "device-memory",
    "dnt",
    "downlink",
    "dpr",
    "early-data",
    "ect",
    "expect",
    "origin",
    "pragma",
    "priority",
    "purpose",
    "referer",
    "rtt",
    "save-data",
    "sec-ch-*",
    "sec-fetch-*",
    "sec-gpc",
    "upgrade-insecure-requests",
    "viewport-width",
    "width",
];
/// A header whose name contains one of these words identifies a user.
const CREDENTIAL_WORDS: [&str; 12] = [
    "auth",
    "cookie",
    "credential",
    "jwt",
    "key",
    "password",
    "secret",
    "session",
    "signature",
    "tenant",
    "token",
    "user",
];
/// With one of these headers, many frameworks treat a request as if it had another method.
const METHOD_OVERRIDES: [&str; 3] = ["x-http-method", "x-http-method-override", "x-method-override"];

/// The built-in list of ignored headers and an origin's `ignore_headers`.
pub(crate) struct HeaderRules {
    names: Vec<String>,
    prefixes: Vec<String>,
}

impl HeaderRules {
    pub(crate) fn new(ignore_headers: &[String]) -> Self {
        let mut rules = Self { names: Vec::new(), prefixes: Vec::new() };
        for pattern in IGNORED.iter().copied().chain(ignore_headers.iter().map(String::as_str)) {
            match pattern.strip_suffix('*') {
                Some(prefix) => rules.prefixes.push(prefix.to_ascii_lowercase()),
                None => rules.names.push(pattern.to_ascii_lowercase()),
            }
        }
        rules
    }

    /// A wildcard never matches a credential: `x-*` must not share responses between API keys.
    pub(crate) fn is_ignored(&self, name: &str) -> bool {
        self.names.iter().any(|ignored| ignored == name)
            || self.prefixes.iter().any(|prefix| name.starts_with(prefix)) && !is_credential(name)
    }

    /// Returns the sorted names that are part of a `GET`'s key besides the public address: those of a client's address,
    /// and all that are not known to be harmless.
    pub(crate) fn keyed(&self, headers: &HeaderMap) -> Vec<String> {
        let is_standard = |name: &str| {
            STANDARD.iter().any(|it| it.strip_suffix('*').map_or(name == *it, |prefix| name.starts_with(prefix)))
        };
        let is_keyed = |name: &&str| {
            is_client_address(name) || !(is_standard(name) || is_forwarding(name) || self.is_ignored(name))
        };
        let mut names: Vec<String> =
            headers.keys().map(HeaderName::as_str).filter(is_keyed).map(str::to_owned).collect();
        names.sort_unstable();
        names
    }

    /// Whether the request has a credential that is not ignored, or another header that `Vary` would not name.
    pub(crate) fn is_personal(&self, headers: &HeaderMap) -> bool {
        // CGI and WSGI give `X_Plan` and `X-Plan` to the application under one name, and PHP `X.Plan` too.
        let is_odd = |char: char| !char.is_ascii_alphanumeric() && char != '-';
        let is_disguised = |name: &str| name.contains(is_odd) && !self.names.iter().any(|ignored| ignored == name);
        headers.keys().map(HeaderName::as_str).any(|name| {
            is_credential(name) && !self.is_ignored(name) || is_disguised(name) || METHOD_OVERRIDES.contains(&name)
        })
    }
}

/// Whether a header is a credential. `name` must be in lower case.
pub(crate) fn is_credential(name: &str) -> bool {
    CREDENTIAL_WORDS.iter().any(|word| name.contains(word)) && !IGNORED.contains(&name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_credential_is_ignored_only_if_it_is_named_exactly() {
        let rules = HeaderRules::new(&["Cookie".to_owned(), "X-*".to_owned()]);
        for (name, is_ignored) in [
            ("cookie", true),
            ("x-debug", true),
            ("idempotency-key", true),
            ("user-agent", true),
            ("x-api-key", false),
            ("x-user-id", false),
            ("anthropic-beta", false),
        ] {
            assert_eq!(rules.is_ignored(name), is_ignored, "{name}");
        }
    }
}
