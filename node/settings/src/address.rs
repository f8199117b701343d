//! Addresses of the form `host:port`.

use http::uri::Authority;

/// Parses a host name, an IPv4 address or an IPv6 address in brackets, followed by a port. The host is returned without
/// brackets.
pub fn host_and_port(address: &str) -> Option<(&str, u16)> {
    let authority: Authority = address.parse().ok()?;
    let port = authority.port_u16().filter(|port| *port > 0)?;
    // This fails if a user name precedes the host.
    let host =
        address.strip_suffix(authority.port()?.as_str())?.strip_suffix(':').filter(|it| *it == authority.host())?;
    // An authority may also contain separators, such as the comma of a list.
    let is_name = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '.' | '_');
    let in_brackets = host.strip_prefix('[').and_then(|host| host.strip_suffix(']'));
    let host = in_brackets.or(Some(host).filter(|host| host.chars().all(is_name)))?;
    (!host.is_empty()).then_some((host, port))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_host_with_a_port_is_an_address() {
        for (address, host) in
            [("cache_1.shop:3322", "cache_1.shop"), ("10.0.0.1:3322", "10.0.0.1"), ("[::1]:3322", "::1")]
        {
            assert_eq!(host_and_port(address), Some((host, 3322)));
        }
        for address in
            ["a", ":3322", "a:0", "a:65536", "tcp://a:3322", "a:3322,b:3322", "a,b:3322", "u@a:3322", " a:3322"]
        {
            assert_eq!(host_and_port(address), None, "{address}");
        }
    }
}
