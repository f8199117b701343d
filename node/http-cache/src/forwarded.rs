//! The headers in which an ingress describes the public address and the client.
//!
//! Any client can forge them. So for a shared response, each one is either part of the key, or hidden from the origin.
//!
//! A client's address can't be in the key, and without one the origin would see only the private address of this pod,
//! and might trust it. So it is replaced by that of an [outsider](OUTSIDER).

use std::net::IpAddr;

use hyper::{
    HeaderMap,
    header::{self, HeaderName, HeaderValue},
};

use super::{
    base_url::{BaseUrl, below, split_url},
    cache_control::members,
};

/// Origins build links and redirects from these headers, so they are part of the key.
pub(crate) const PUBLIC_ADDRESS: [&str; 10] = [
    "forwarded",
    "x-forwarded-host",
    "x-forwarded-port",
    "x-forwarded-prefix",
    "x-forwarded-proto",
    "x-forwarded-protocol",
    "x-forwarded-scheme",
    "x-forwarded-ssl",
    "x-scheme",
    "x-script-name",
];
/// A public address of no client: a sink of the AS112 project (RFC 7534). Python takes the ranges for
/// documentation as private.
const OUTSIDER: &str = "192.175.48.1";
/// Headers with a client's address, besides `Forwarded`.
const CLIENT_ADDRESS: [&str; 14] = [
    "cf-connecting-ip",
    "cf-connecting-ipv6",
    "cf-pseudo-ipv4",
    "client-ip",
    "fastly-client-ip",
    "true-client-ip",
    "x-azure-clientip",
    "x-azure-socketip",
    "x-client-ip",
    "x-cluster-client-ip",
    "x-envoy-external-address",
    "x-forwarded-for",
    "x-original-forwarded-for",
    "x-real-ip",
];
/// Some servers route by these headers instead of the request's path.
const PATH_OVERRIDES: [&str; 4] = ["path-info", "script-name", "x-original-url", "x-rewrite-url"];
/// Response headers that contain a URL.
pub(crate) const LOCATIONS: [HeaderName; 2] = [header::LOCATION, header::CONTENT_LOCATION];

/// Whether the header describes the route to this proxy. `name` must be in lower case.
pub(crate) fn is_forwarding(name: &str) -> bool {
    ["host", "cloudfront-viewer-address", "x-envoy-internal", "x-forwarded-server"].contains(&name)
        || PUBLIC_ADDRESS.iter().chain(&CLIENT_ADDRESS).chain(&PATH_OVERRIDES).any(|known| *known == name)
}

pub(crate) fn is_client_address(name: &str) -> bool {
    CLIENT_ADDRESS.contains(&name)
}

/// Whether a proxy has passed the address of its client on.
pub(crate) fn names_client(headers: &HeaderMap) -> bool {
    headers.keys().any(|name| is_client_address(name.as_str())) || forwarded_parameter(headers, "for").is_some()
}

/// Keeps a `client` with a public address from passing for an insider. Without an ingress, the origin would see only
/// the private address of this pod, or one that the client claims.
///
/// The client may be a CDN, or an ingress in a network with public addresses. So the public addresses that it names
/// stay, and its own is not appended.
pub(crate) fn name_outsider(headers: &mut HeaderMap, client: IpAddr) {
    if !is_public(client) {
        return;
    }
    for name in CLIENT_ADDRESS {
        if !headers.contains_key(name) && !["x-forwarded-for", "x-real-ip"].contains(&name) {
            continue;
        }
        let named = members(headers, HeaderName::from_static(name)).filter_map(|it| str::from_utf8(it).ok());
        let public: Vec<&str> = named.filter(|address| address.parse().is_ok_and(is_public)).collect();
        let value = if public.is_empty() { client.to_canonical().to_string() } else { public.join(", ") };
        headers.insert(name, HeaderValue::try_from(value).unwrap_or(HeaderValue::from_static(OUTSIDER)));
    }
    hide_client_in_forwarded(headers);
    headers.remove("x-envoy-internal");
}

fn is_public(address: IpAddr) -> bool {
    match address.to_canonical() {
        // Clusters also give their pods addresses from the shared, the benchmarking and the reserved range.
        IpAddr::V4(it) if matches!(it.octets(), [0 | 224.., ..] | [100, 64..128, ..] | [198, 18 | 19, ..]) => false,
        IpAddr::V4(it) => !(it.is_private() || it.is_loopback() || it.is_link_local() || it.is_documentation()),
        IpAddr::V6(it) => {
            matches!(it.segments(), [0x2000..0x4000, ..]) && !matches!(it.segments(), [0x2001, 0xdb8, ..])
        }
    }
}

/// Removes the headers that would get around the key or the base path. CGI and WSGI servers take `X_Forwarded_Host` for
/// `X-Forwarded-Host`, and PHP does so with dots too.
pub(crate) fn remove_overrides(headers: &mut HeaderMap, base: &BaseUrl) {
    remove_if(headers, |name| {
        name.contains(['_', '.']) && is_forwarding(&name.replace(['_', '.'], "-"))
            || base.has_path() && PATH_OVERRIDES.contains(&name)
    });
}

/// Keeps the public address, turns the client into an outsider, and removes all other forwarding information.
pub(crate) fn hide_client(headers: &mut HeaderMap) {
    hide_client_in_forwarded(headers);
    remove_if(headers, |name| is_forwarding(name) && !PUBLIC_ADDRESS.contains(&name) && !is_client_address(name));
    for name in CLIENT_ADDRESS.into_iter().filter(|name| headers.contains_key(*name)).collect::<Vec<_>>() {
        headers.insert(name, HeaderValue::from_static(OUTSIDER));
    }
}

fn hide_client_in_forwarded(headers: &mut HeaderMap) {
    let pair = |name| {
        let value = forwarded_parameter(headers, name)?;
        Some(format!("{name}={}", if name == "for" { OUTSIDER } else { value }))
    };
    let public: Vec<String> = ["for", "host", "proto"].into_iter().filter_map(pair).collect();
    match HeaderValue::from_bytes(public.join(";").as_bytes()) {
        Ok(value) if !value.is_empty() => headers.insert(header::FORWARDED, value),
        _ => headers.remove(header::FORWARDED),
    };
}

fn remove_if(headers: &mut HeaderMap, is_removed: impl Fn(&str) -> bool) {
    let names: Vec<_> = headers.keys().filter(|name| is_removed(name.as_str())).cloned().collect();
    for name in names {
        headers.remove(name);
    }
}

/// Returns the value from the proxy that is closest to the client.
fn first<'a>(headers: &'a HeaderMap, name: &'static str) -> Option<&'a str> {
    str::from_utf8(members(headers, HeaderName::from_static(name)).next()?).ok()
}

/// Returns the first value of a parameter of `Forwarded` (RFC 7239), with its quotes.
fn forwarded_parameter<'a>(headers: &'a HeaderMap, wanted: &str) -> Option<&'a str> {
    let elements = members(headers, header::FORWARDED).filter_map(|element| str::from_utf8(element).ok());
    let mut pairs = elements.flat_map(|element| element.split(';')).filter_map(|pair| pair.trim().split_once('='));
    pairs.find(|(name, _)| name.eq_ignore_ascii_case(wanted)).map(|(_, value)| value)
}

fn without_port(host: &str) -> &str {
    host.rsplit_once(':').filter(|(_, port)| port.parse::<u16>().is_ok()).map_or(host, |(name, _)| name)
}

/// The address at which one client reaches the origin.
pub(crate) struct PublicAddress {
    scheme: Option<String>,
    host: Option<String>,
    prefix: String,
}

impl PublicAddress {
    pub(crate) fn of(request: &HeaderMap) -> Self {
        let parameter = |name| forwarded_parameter(request, name).map(|value| value.trim_matches('"'));
        let host = first(request, "x-forwarded-host").or_else(|| parameter("host")).or_else(|| first(request, "host"));
        let prefix = first(request, "x-forwarded-prefix").filter(|prefix| prefix.starts_with('/'));
        // Behind a load balancer that ends TLS, an ingress reports port 80 with the scheme `https`.
        let port = first(request, "x-forwarded-port").and_then(|port| port.parse::<u16>().ok());
        let with_port = |host: &str| match port.filter(|port| ![80, 443].contains(port)) {
            Some(port) if without_port(host) == host => format!("{host}:{port}"),
            _ => host.to_owned(),
        };
        Self {
            scheme: first(request, "x-forwarded-proto").or_else(|| parameter("proto")).map(str::to_owned),
            host: host.map(with_port),
            prefix: prefix.unwrap_or_default().trim_end_matches('/').to_owned(),
        }
    }

    /// Returns every path by which clients may request a URL from a response. The origin may have written its own
    /// address or the public one, with or without the base path and the prefix.
    pub(crate) fn paths_of(&self, location: &str, base: &BaseUrl) -> Vec<String> {
        let Some((authority, path)) = split_url(location) else { return Vec::new() };
        let is_public = |it: &str| {
            self.host.as_deref().is_some_and(|host| without_port(it).eq_ignore_ascii_case(without_port(host)))
        };
        if authority.is_some_and(|it| !base.has_authority(it) && !is_public(it)) {
            return Vec::new();
        }
        let paths = [Some(path), path.strip_prefix(&self.prefix)].into_iter().flatten();
        paths.flat_map(|path| [below(path, ""), base.client_path(path)]).flatten().collect()
    }

    /// Replaces the origin's own address in a response. Never store the result: `Host` is not in the key.
    pub(crate) fn rewrite_locations(&self, response: &mut HeaderMap, base: &BaseUrl) {
        for name in LOCATIONS {
            if let Some(value) = response.get_mut(name)
                && let Ok(location) = str::from_utf8(value.as_bytes())
                && let Some(Ok(public)) = self.rewrite(location, base).map(|it| HeaderValue::from_bytes(it.as_bytes()))
            {
                *value = public;
            }
        }
    }

    fn rewrite(&self, location: &str, base: &BaseUrl) -> Option<String> {
        let mut path = base.client_path(location).filter(|path| path != location)?;
        // An origin that evaluates `X-Forwarded-Prefix` has added the prefix already.
        if below(&path, &self.prefix).is_none() {
            path.insert_str(0, &self.prefix);
        }
        // Without its scheme, a redirect to HTTPS would loop.
        let demands_https = location.starts_with("https:") && !base.is_https();
        let scheme = if demands_https { Some("https") } else { self.scheme.as_deref() };
        Some(match scheme.zip(self.host.as_ref()) {
            Some((scheme, host)) => format!("{scheme}://{host}{path}"),
            // Browsers would take the first segment for a host.
            None if path[1..].starts_with(['/', '\\', '\t']) => format!("/.{path}"),
            None => path,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_location_that_is_not_ascii_loses_the_address_of_the_origin_too() {
        let location = HeaderValue::from_bytes("http://origin/grüße".as_bytes()).unwrap();
        let mut response = HeaderMap::from_iter([(header::LOCATION, location)]);
        let base = BaseUrl::parse("http://origin").unwrap();
        PublicAddress::of(&HeaderMap::new()).rewrite_locations(&mut response, &base);
        assert_eq!(response[header::LOCATION].as_bytes(), "/grüße".as_bytes());
    }

    #[test]
    fn a_public_client_is_named_and_can_claim_no_private_address() {
        for (client, sent, expected) in [
            ("9.9.9.9", None, [Some("9.9.9.9"); 2]),
            ("::ffff:9.9.9.9", Some("10.0.0.1"), [Some("9.9.9.9"); 2]),
            ("2620:fe::9", Some("8.8.8.8, 10.0.0.1"), [Some("8.8.8.8"); 2]),
            ("10.1.2.3", Some("10.0.0.1"), [Some("10.0.0.1"); 2]),
            ("240.0.0.5", None, [None; 2]),
            ("100.64.0.1", None, [None; 2]),
            ("::ffff:127.0.0.1", None, [None; 2]),
            ("fd00::1", None, [None; 2]),
        ] {
            let names = ["x-forwarded-for", "x-real-ip"].map(HeaderName::from_static);
            let sent = names.clone().into_iter().filter_map(|name| Some((name, HeaderValue::from_static(sent?))));
            let mut headers = HeaderMap::from_iter(sent);
            name_outsider(&mut headers, client.parse().unwrap());
            assert_eq!(names.map(|name| headers.get(name).map(|it| it.to_str().unwrap())), expected, "{client}");
        }
    }
}
