//! HTTP services whose responses are cached.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::{duration, is_default};
use crate::{KeyRule, MapSettings, invalidation::FILL_WINDOW};

/// Prefix of the keys that stand for the tags of responses.
pub const TAG_PREFIX: &str = "http-tag:";
const MAX_ORIGINS: usize = 32;
const MAX_TIMEOUT: Duration = Duration::from_hours(1);
const MAX_ERROR_TTL: Duration = Duration::from_mins(5);

/// An HTTP service, and the port on which the nodes serve its responses.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Origin {
    /// The keys of its responses begin with `http:NAME:`.
    pub name: String,
    pub port: u16,
    /// Such as `http://catalog.default.svc:8080`.
    pub url: String,
    /// Limit for all nodes together (rule R4, limited fills). None: no limit.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_concurrent_requests: Option<u32>,
    /// How long the service may take to begin a response, and to send each further part of a cacheable body.
    #[serde(with = "duration", skip_serializing_if = "is_default_timeout")]
    pub timeout: Duration,
    /// TTL of responses that state none. Zero: such responses are not cached.
    #[serde(with = "duration", skip_serializing_if = "is_default")]
    pub default_ttl: Duration,
    /// TTL of errors. Zero: errors are not cached.
    #[serde(with = "duration", skip_serializing_if = "is_default_error_ttl")]
    pub error_ttl: Duration,
    /// Request headers that don't affect the response, in addition to the built-in list. A name may end with `*`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub ignore_headers: Vec<String>,
    /// None: responses to `POST` requests are not cached.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub request_bodies: Option<RequestBodies>,
    /// The CAs of `url` and `warm_caches`, in PEM format. None: the public CAs.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ca_certificate: Option<String>,
    /// One in this many hits is compared with the service's response (rule R5, samples). 0: none.
    #[serde(skip_serializing_if = "is_default")]
    pub compare_one_in: u32,
    /// URLs of other caches, which are told to prefetch each response that this cache stores.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub warm_caches: Vec<String>,
}

impl Origin {
    /// Gives the keys of tags a fill window, unless they have a rule. By that window, a response that was in flight
    /// finds out that its tag was invalidated.
    pub fn add_tag_rule(maps: &mut Vec<MapSettings>, default_map: &str) {
        let rules = MapSettings::rules_of_default(maps, default_map);
        let of_all = rules.iter().find(|rule| rule.prefix.is_empty()).map_or_default(|rule| rule.fill_window);
        if !rules.iter().any(|rule| rule.prefix == TAG_PREFIX) {
            let fill_window = of_all.max(FILL_WINDOW);
            rules.push(KeyRule { prefix: TAG_PREFIX.to_owned(), fill_window, ..KeyRule::default() });
        }
    }

    pub const DEFAULT_TIMEOUT: Duration = Duration::from_mins(1);
    /// Short enough that the second retry of a typical SDK reaches the service.
    pub const DEFAULT_ERROR_TTL: Duration = Duration::from_secs(1);

    /// Returns the prefix of the keys under which the responses of the origin `name` are stored.
    pub fn key_prefix(name: &str) -> String {
        format!("http:{name}:")
    }

    /// Returns the prefixes of all keys of the origin `name`: of its responses, and of their tags.
    pub fn key_prefixes(name: &str) -> [String; 2] {
        [Self::key_prefix(name), format!("{TAG_PREFIX}{name}:")]
    }

    /// Validates everything but the name. The error names the setting and the fix.
    fn check(&self, earlier: &[Self], taken: &[u16]) -> Result<(), String> {
        let port = self.port;
        if earlier.iter().any(|other| other.name == self.name || other.port == port) {
            return Err(format!("another origin has the same name or the port {port}; make both unique"));
        }
        if port == 0 || taken.contains(&port) {
            return Err(format!("port {port} is taken by the node; choose another one"));
        }
        let is_address = |url: &String| {
            ["http://", "https://"].iter().any(|scheme| url.strip_prefix(scheme).is_some_and(|rest| !rest.is_empty()))
        };
        // The messages don't quote a URL, because it may contain a password.
        if !is_address(&self.url) {
            return Err("url must be an address such as http://catalog.default.svc:8080".to_owned());
        }
        if !self.warm_caches.iter().all(is_address) {
            return Err("warm_caches must be addresses such as https://cache.eu.example.com".to_owned());
        }
        if self.max_concurrent_requests == Some(0) {
            return Err("max_concurrent_requests must be at least 1; leave it out for no limit".to_owned());
        }
        // HTTP counts lifetimes in seconds.
        let lifetimes = [("default_ttl", self.default_ttl), ("error_ttl", self.error_ttl)];
        if let Some((setting, ttl)) = lifetimes.iter().find(|(_, ttl)| ttl.subsec_nanos() != 0) {
            return Err(format!("{setting}: {ttl:?} must be whole seconds, such as 5s; 0s turns it off"));
        }
        if self.error_ttl > MAX_ERROR_TTL {
            return Err(format!("error_ttl: {:?} is too long; use at most 5m", self.error_ttl));
        }
        if self.timeout.is_zero() || self.timeout > MAX_TIMEOUT {
            return Err(format!("timeout: {:?} must be between 1ms and 1h", self.timeout));
        }
        let is_pattern = |pattern: &&String| {
            let name = pattern.strip_suffix('*').unwrap_or(pattern);
            !name.is_empty() && name.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.'))
        };
        match self.ignore_headers.iter().find(|pattern| !is_pattern(pattern)) {
            Some(pattern) => Err(format!("ignore_headers: '{pattern}' must be a name such as X-Debug or X-Debug-*")),
            None => Ok(()),
        }
    }
}

impl Default for Origin {
    fn default() -> Self {
        Self {
            name: String::new(),
            port: 0,
            url: String::new(),
            max_concurrent_requests: None,
            timeout: Self::DEFAULT_TIMEOUT,
            default_ttl: Duration::ZERO,
            error_ttl: Self::DEFAULT_ERROR_TTL,
            ignore_headers: Vec::new(),
            request_bodies: None,
            ca_certificate: None,
            compare_one_in: 0,
            warm_caches: Vec::new(),
        }
    }
}

fn is_default_timeout(timeout: &Duration) -> bool {
    *timeout == Origin::DEFAULT_TIMEOUT
}

fn is_default_error_ttl(ttl: &Duration) -> bool {
    *ttl == Origin::DEFAULT_ERROR_TTL
}

/// Caching of `POST` requests with a JSON body.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct RequestBodies {
    #[serde(with = "duration")]
    pub ttl: Duration,
    /// Top-level fields that don't affect the response.
    #[serde(skip_serializing_if = "is_default")]
    pub ignore_fields: Vec<String>,
}

/// Validates the origins. `taken` lists the ports that the node itself listens on.
pub(super) fn check(origins: &[Origin], taken: &[u16]) -> Result<(), String> {
    if origins.len() > MAX_ORIGINS {
        return Err(format!("origins: {} are too many; use at most {MAX_ORIGINS}", origins.len()));
    }
    for (number, origin) in origins.iter().enumerate() {
        let name = &origin.name;
        let is_name = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-';
        if name.is_empty() || !name.chars().all(is_name) {
            return Err(format!("origins: the name '{name}' needs lower-case letters, digits or '-'"));
        }
        origin.check(&origins[..number], taken).map_err(|problem| format!("origins: {name}: {problem}"))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use crate::Settings;

    #[test]
    fn an_invalid_url_is_refused_without_showing_its_password() {
        for urls in ["url: 'htp://a:hunter2@b'", "url: 'http://a', warm_caches: ['a:hunter2@b']"] {
            let text = format!("mode: single\norigins: [{{name: a, port: 8090, {urls}}}]");
            let error = Settings::load(&text).unwrap_err().to_string();
            assert!(error.contains("such as http") && !error.contains("hunter2"), "{error}");
        }
    }

    #[test]
    fn unusable_timeouts_ttls_and_header_names_are_refused() {
        let load = |setting: &str| {
            let text = format!("mode: single\norigins: [{{name: a, port: 8090, url: 'http://a', {setting}}}]");
            Settings::load(&text).map(drop).map_err(|error| error.to_string())
        };
        assert_eq!(load("timeout: 5m, default_ttl: 1h, error_ttl: 0s, ignore_headers: [Cookie, 'x-debug-*']"), Ok(()));
        for (setting, expected) in [
            ("timeout: 0s", "between 1ms and 1h"),
            ("timeout: 2h", "between 1ms and 1h"),
            ("default_ttl: 500ms", "whole seconds"),
            ("error_ttl: 1h", "at most 5m"),
            ("ignore_headers: ['*']", "must be a name"),
        ] {
            let error = load(setting).unwrap_err();
            assert!(error.contains(expected), "{setting}: {error}");
        }
    }
}
