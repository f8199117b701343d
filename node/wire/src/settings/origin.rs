//! HTTP services whose answers a cache keeps.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::{SettingsError, duration, is_default};

/// Keys of the tags of answers begin so.
pub const TAG_PREFIX: &str = "http-tag:";
/// Most services.
const MAX_ORIGINS: usize = 32;

/// A service, and the port at which the nodes answer in its place.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Origin {
    /// Keys of its answers begin with `http:` and this.
    pub name: String,
    pub port: u16,
    /// Where it is, such as `http://catalog.default.svc:8080`.
    pub url: String,
    /// How many requests it gets at once from all nodes (rule R4, limited fills). None: any number.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_concurrent_requests: Option<u32>,
    /// None: answers to requests with a body are not kept.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub request_bodies: Option<RequestBodies>,
    /// In PEM format: authorities that may have signed the certificates of `url` and `warm_caches`. None: public ones.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ca_certificate: Option<String>,
    /// One of so many fresh answers is also asked for and compared (rule R5, samples). 0: none.
    #[serde(skip_serializing_if = "is_default")]
    pub compare_one_in: u32,
    /// Addresses of other caches that learn what this one has stored, and ask their own service for it.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub warm_caches: Vec<String>,
}

/// Which `POST` requests with JSON have the same answer.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct RequestBodies {
    /// How long their answers are kept.
    #[serde(with = "duration")]
    pub ttl: Duration,
    /// Fields without influence on the answer.
    #[serde(skip_serializing_if = "is_default")]
    pub ignore_fields: Vec<String>,
}

pub(super) fn check(origins: &[Origin], taken: &[u16]) -> Result<(), SettingsError> {
    let invalid = |text: String| Err(SettingsError::Invalid(text));
    if origins.len() > MAX_ORIGINS {
        return invalid(format!("origins: {} are too many; use at most {MAX_ORIGINS}", origins.len()));
    }
    for (number, origin) in origins.iter().enumerate() {
        let Origin { name, port, url, .. } = origin;
        let is_name = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-';
        if name.is_empty() || !name.chars().all(is_name) {
            return invalid(format!("origins: the name '{name}' needs lower-case letters, digits or '-'"));
        }
        if origins[..number].iter().any(|other| other.name == *name || other.port == *port) {
            return invalid(format!("origins: {name}: another one has its name or port {port}; change it"));
        }
        if *port == 0 || taken.contains(port) {
            return invalid(format!("origins: {name}: port {port} is taken by the node; choose another one"));
        }
        let is_address = |url: &&String| {
            ["http://", "https://"].iter().any(|scheme| url.strip_prefix(scheme).is_some_and(|rest| !rest.is_empty()))
        };
        if !is_address(&url) {
            return invalid(format!(
                "origins: {name}: url: '{url}' must be an address such as http://catalog.default.svc:8080"
            ));
        }
        if let Some(other) = origin.warm_caches.iter().find(|url| !is_address(url)) {
            return invalid(format!(
                "origins: {name}: warm_caches: '{other}' must be an address such as https://cache.eu.example.com"
            ));
        }
        if origin.max_concurrent_requests == Some(0) {
            return invalid(format!(
                "origins: {name}: max_concurrent_requests must be at least 1; leave it out for no limit"
            ));
        }
    }
    Ok(())
}
