//! Connects to the API server directly or through a proxy, by the rules of kubectl. The plugin uses it too.
//!
//! The cluster's `proxy-url` in the kubeconfig always applies. Otherwise `HTTPS_PROXY` does, or `HTTP_PROXY` for a
//! server without TLS, unless the server is on loopback or matches `NO_PROXY`.
//!
//! kube's feature `proxy` is off, because it compares `NO_PROXY` with the proxy instead of the server, refuses a
//! trailing comma, and sends no credentials to a SOCKS proxy.

use std::{net::IpAddr, time::Duration};

use anyhow::{Context, Result};
use axum::http::{Request, Uri, uri::Authority};
use futures::FutureExt;
use hyper_util::{
    client::{
        legacy::{
            self,
            connect::proxy::{SocksV5, Tunnel},
        },
        proxy::matcher::{Intercept, Matcher},
    },
    rt::TokioExecutor,
};
use kube::{
    Client, Config,
    client::{Body, ClientBuilder, ConfigExt, retry::RetryPolicy},
    config::{AuthInfo, KubeConfigOptions, Kubeconfig},
};
use tokio::time::timeout;
use tower::{BoxError, ServiceBuilder, ServiceExt, retry::RetryLayer, service_fn, util::MapRequestLayer};

/// Marks a cluster without `proxy-url`, for which kube would parse `HTTPS_PROXY` even if it doesn't apply.
const NO_PROXY_URL: &str = "unset";
const TUNNEL_TIMEOUT: Duration = Duration::from_secs(30);
const SOCKS_PORT: u16 = 1080;

/// Loads a context. Unlike kube, takes `proxy_url` from the kubeconfig alone.
pub async fn load_context(mut kubeconfig: Kubeconfig, options: &KubeConfigOptions) -> Result<Config> {
    for cluster in kubeconfig.clusters.iter_mut().filter_map(|named| named.cluster.as_mut()) {
        cluster.proxy_url.take_if(|url| url.is_empty());
        cluster.proxy_url.get_or_insert_with(|| NO_PROXY_URL.to_owned());
    }
    let mut config = Config::from_custom_kubeconfig(kubeconfig, options).await?;
    config.proxy_url.take_if(|url| *url == NO_PROXY_URL);
    // A credential plugin may get a copy of the cluster.
    if let Some(cluster) = config.auth_info.exec.as_mut().and_then(|exec| exec.cluster.as_mut()) {
        cluster.proxy_url.take_if(|url| url == NO_PROXY_URL);
    }
    Ok(config)
}

/// Creates a client that calls `on_request` before each request.
pub fn client(
    mut config: Config,
    proxy: Option<Proxy>,
    on_request: impl Fn(&Request<Body>) + Clone + Send + 'static,
) -> Result<Client> {
    config.proxy_url = None;
    let observer = MapRequestLayer::new(move |request: Request<Body>| {
        on_request(&request);
        request
    });
    let Some(proxy) = proxy else {
        return Ok(ClientBuilder::try_from(config)?.with_layer(&observer).build());
    };
    // As with kubectl, the cluster's CA also verifies a proxy that has TLS.
    let mut proxy_config = config.clone();
    proxy_config.auth_info = AuthInfo::default();
    proxy_config.tls_server_name = None;
    let to_proxy = proxy_config.rustls_https_connector()?;
    let server = &config.cluster_url;
    // The tunnels would assume the port 443 for any scheme.
    let server: Uri = format!("{}:{}", server.host().unwrap_or_default(), port(server)).parse()?;
    let tunnels = service_fn(move |_: Uri| {
        let opening = match proxy.clone() {
            Proxy::Http(proxy) => {
                let tunnel = Tunnel::new(proxy.uri().clone(), to_proxy.clone());
                let tunnel = proxy.basic_auth().cloned().into_iter().fold(tunnel, Tunnel::with_auth);
                ServiceExt::<Uri>::map_err(tunnel, BoxError::from).oneshot(server.clone()).boxed()
            }
            Proxy::Socks { address, login } => {
                let tunnel = SocksV5::new(address, to_proxy.clone());
                let tunnel =
                    login.into_iter().fold(tunnel, |tunnel, (user, password)| tunnel.with_auth(user, password));
                ServiceExt::<Uri>::map_err(tunnel, BoxError::from).oneshot(server.clone()).boxed()
            }
        };
        let address = proxy.address();
        let opening = timeout(TUNNEL_TIMEOUT, opening).map(|opened| opened.unwrap_or_else(|late| Err(late.into())));
        opening.map(move |opened| opened.map_err(|source| ProxyFailed { address, source })).boxed()
    });
    let connector = config.rustls_https_connector_with_connector(tunnels)?;
    let service = ServiceBuilder::new()
        .layer(observer)
        .layer(config.base_uri_layer())
        .option_layer(config.default_retry.then(|| RetryLayer::new(RetryPolicy::server_retry())))
        .option_layer(config.auth_layer()?)
        .layer(config.extra_headers_layer()?)
        .map_err(BoxError::from)
        .service(legacy::Client::builder(TokioExecutor::new()).build::<_, Body>(connector));
    Ok(Client::new(service, config.default_namespace))
}

#[derive(Debug, thiserror::Error)]
#[error("the proxy {address} has opened no tunnel")]
struct ProxyFailed {
    address: String,
    source: BoxError,
}

/// A proxy between this program and the API server.
#[derive(Clone)]
pub enum Proxy {
    /// Opens tunnels with `CONNECT`.
    Http(Intercept),
    /// SOCKS 5. The proxy resolves the server's name.
    Socks {
        /// Has the scheme `http`, which makes the connector use plain TCP.
        address: Uri,
        /// The user and the password.
        login: Option<(String, String)>,
    },
}

impl Proxy {
    /// Returns the proxy that kubectl would use, if any. `environment` looks up a variable.
    pub fn select(config: &Config, environment: impl Fn(&str) -> Option<String>) -> Result<Option<Self>> {
        let variable = |name: &str| {
            let values = [name, &name.to_lowercase()].map(&environment);
            values.into_iter().flatten().find(|value| !value.trim().is_empty())
        };
        let server = &config.cluster_url;
        let name = if server.scheme_str() == Some("http") { "HTTP_PROXY" } else { "HTTPS_PROXY" };
        let (origin, url) = match (&config.proxy_url, variable(name)) {
            (Some(url), _) => ("proxy-url in the kubeconfig", url.to_string()),
            (None, Some(url)) if !is_exempt(server, &variable("NO_PROXY").unwrap_or_default()) => (name, url),
            (None, _) => return Ok(None),
        };
        // The message leaves out the value, which may contain a password.
        let expected = "is not a URL such as http://proxy:3128, with the scheme http, https or socks5";
        Self::parse(url.trim()).map(Some).with_context(|| format!("{origin} {expected}"))
    }

    fn parse(url: &str) -> Option<Self> {
        // The host follows the last `@`, but the matcher splits at the first.
        let url = url.replacen('@', "%40", url.matches('@').count().saturating_sub(1));
        let url = if url.contains("://") { url } else { format!("http://{url}") };
        let proxy = Matcher::builder().all(url).build_lossy().intercept(&Uri::from_static("https://any"))?;
        let uri = proxy.uri();
        match uri.scheme_str()? {
            "http" | "https" => Some(Self::Http(proxy)),
            "socks5" | "socks5h" => Some(Self::Socks {
                address: format!("http://{}:{}", uri.host()?, uri.port_u16().unwrap_or(SOCKS_PORT)).parse().ok()?,
                login: proxy.raw_auth().map(|(user, password)| (user.to_owned(), password.to_owned())),
            }),
            _ => None,
        }
    }

    /// Returns `host:port`, without credentials.
    pub fn address(&self) -> String {
        let uri = match self {
            Self::Http(proxy) => proxy.uri(),
            Self::Socks { address, .. } => address,
        };
        format!("{}:{}", uri.host().unwrap_or_default(), port(uri))
    }
}

/// Returns whether the server is on loopback or matches `no_proxy`.
///
/// hyper-util's matcher follows curl, so this first rewrites the entries that Go reads differently.
fn is_exempt(server: &Uri, no_proxy: &str) -> bool {
    let host = server.host().unwrap_or_default().trim_matches(['[', ']']);
    let is_loopback = host.parse().is_ok_and(|ip: IpAddr| ip.to_canonical().is_loopback());
    let mut entries = no_proxy.split(',').map(str::trim);
    if is_loopback || host == "localhost" || entries.clone().any(|entry| entry == "*") {
        return true;
    }
    entries.any(|entry| {
        let with_port = entry.parse::<Authority>().ok().filter(|authority| authority.port().is_some());
        let pattern = match &with_port {
            Some(authority) if authority.port_u16() != Some(port(server)) => return false,
            Some(authority) => authority.host().trim_matches(['[', ']']),
            None => entry,
        };
        let pattern = pattern.strip_prefix('*').filter(|rest| rest.starts_with('.')).unwrap_or(pattern);
        // A leading dot selects only the subdomains.
        let is_parent = pattern.strip_prefix('.').is_some_and(|parent| parent.eq_ignore_ascii_case(host));
        !is_parent && Matcher::builder().all("any").no(pattern).build_lossy().intercept(server).is_none()
    })
}

fn port(uri: &Uri) -> u16 {
    uri.port_u16().unwrap_or(if uri.scheme_str() == Some("http") { 80 } else { 443 })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn selected(server: &'static str, variables: &[(&str, &str)]) -> Result<Option<String>> {
        let environment = |name: &str| variables.iter().find(|it| it.0 == name).map(|it| it.1.to_owned());
        let proxy = Proxy::select(&Config::new(Uri::from_static(server)), environment)?;
        Ok(proxy.as_ref().map(Proxy::address))
    }

    #[test]
    fn no_proxy_is_read_as_go_reads_it() {
        for (server, exempting, others) in [
            (
                "https://api.example.com:6443",
                "*|a, *,|example.com|.example.com|*.example.com|API.Example.com|a,, example.com,|example.com:6443",
                "|ample.com|*example.com|.api.example.com|*.api.example.com|example.com:443|10.0.0.0/8|proxy|a b",
            ),
            ("https://example.com", "example.com:443", "example.com:80|.example.com"),
            ("https://10.1.2.3:6443", "*|10.1.2.3|10.0.0.0/8|10.1.2.3:6443", "10.1.2.4|10.2.0.0/16|10.1.2.3:443|.3"),
            ("https://[fd00::1]:6443", "*|fd00::1|fd00::/8|[fd00::1]:6443", "fd00::2|[fd00::1]:443|0.0.0.0/0"),
        ] {
            let proxy = |no_proxy| selected(server, &[("HTTPS_PROXY", "proxy:1"), ("no_proxy", no_proxy)]).unwrap();
            for no_proxy in exempting.split('|') {
                assert_eq!(proxy(no_proxy), None, "{server} with {no_proxy}");
            }
            for no_proxy in others.split('|') {
                assert!(proxy(no_proxy).is_some(), "{server} with {no_proxy}");
            }
        }
    }

    #[test]
    fn the_scheme_selects_the_variable_and_loopback_has_no_proxy() {
        let all = [("HTTPS_PROXY", "upper:1"), ("https_proxy", "lower:1"), ("http_proxy", "http://plain/")];
        for (server, variables, expected) in [
            ("https://api", &all[..], Some("upper:1")),
            ("http://api", &all, Some("plain:80")),
            ("https://api", &[("HTTPS_PROXY", ""), ("https_proxy", "socks5h://u:p@ss@lower")], Some("lower:1080")),
            ("https://api", &[("HTTP_PROXY", "plain:1"), ("ALL_PROXY", "all:1")], None),
            ("https://localhost:6443", &all, None),
            ("https://127.0.0.2:6443", &all, None),
            ("https://[::1]:6443", &all, None),
        ] {
            assert_eq!(selected(server, variables).unwrap().as_deref(), expected, "{server} with {variables:?}");
        }
    }

    #[test]
    fn an_unusable_proxy_is_named_without_its_password() {
        for url in ["ftp://user:secret@proxy", "socks4://proxy", "http://user:secret word@proxy"] {
            let error = format!("{:#}", selected("https://api", &[("HTTPS_PROXY", url)]).unwrap_err());
            assert!(error.starts_with("HTTPS_PROXY is not a URL") && !error.contains("secret"), "{error}");
        }
    }
}
