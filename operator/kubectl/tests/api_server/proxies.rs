//! The plugin takes the route that kubectl takes.

use tokio::net::TcpSocket;

use crate::mock::{HIDDEN_SERVER, Mock, fails, kubeconfig, succeeds};

const LINE: &str = "firewall shop";

#[test]
fn every_form_of_proxy_leads_to_the_api_server() {
    let mock = Mock::start();
    for (start, expected) in [
        ("http://", "CONNECT api.invalid:6443"),
        ("", "CONNECT api.invalid:6443"),
        ("https://", "CONNECT api.invalid:6443"),
        ("http://ann:p%40ss@", "CONNECT api.invalid:6443 Basic YW5uOnBAc3M="),
        ("ann:p@ss@", "CONNECT api.invalid:6443 Basic YW5uOnBAc3M="),
        ("socks5://", "SOCKS api.invalid:6443"),
        ("socks5h://ann:p%40ss@", "SOCKS api.invalid:6443 ann p@ss"),
    ] {
        let mut plugin = mock.plugin(&kubeconfig(HIDDEN_SERVER), LINE);
        succeeds(plugin.env("HTTPS_PROXY", format!("{start}{}", mock.proxy)).env("NO_PROXY", "127.0.0.1,.svc,"));
        assert_eq!(mock.take_tunnels(), [expected], "{start}");
    }
}

#[test]
fn a_proxy_that_does_not_apply_is_ignored() {
    let mock = Mock::start();
    for proxy in [&format!("http://{}", mock.proxy), "not a URL"] {
        for no_proxy in ["*", ""] {
            succeeds(mock.plugin(&kubeconfig(&mock.server), LINE).env("HTTPS_PROXY", proxy).env("NO_PROXY", no_proxy));
        }
    }
    assert_eq!(mock.take_tunnels(), [""; 0]);
}

#[test]
fn the_proxy_of_the_kubeconfig_wins_over_the_environment() {
    let mock = Mock::start();
    let mut kubeconfig = kubeconfig(HIDDEN_SERVER);
    kubeconfig["clusters"][0]["cluster"]["proxy-url"] = format!("socks5://{}", mock.proxy).into();
    for no_proxy in ["*", ""] {
        succeeds(mock.plugin(&kubeconfig, LINE).env("HTTPS_PROXY", mock.proxy.to_string()).env("NO_PROXY", no_proxy));
        assert_eq!(mock.take_tunnels(), ["SOCKS api.invalid:6443"]);
    }
}

#[test]
fn the_flag_server_decides_on_the_route() {
    let mock = Mock::start();
    let tunnels = |in_kubeconfig: &str, in_flag: &str| {
        let mut plugin = mock.plugin(&kubeconfig(in_kubeconfig), LINE);
        succeeds(plugin.args(["--server", in_flag]).env("https_proxy", mock.proxy.to_string()));
        mock.take_tunnels()
    };
    assert_eq!(tunnels(&mock.server, "https://api.invalid"), ["CONNECT api.invalid:443"]);
    assert_eq!(tunnels(HIDDEN_SERVER, &mock.server), [""; 0]);
}

#[test]
fn a_proxy_that_is_down_is_named_without_its_password() {
    let mock = Mock::start();
    // A socket that doesn't listen keeps its port from others.
    let closed = TcpSocket::new_v4().unwrap();
    closed.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let address = closed.local_addr().unwrap();
    for scheme in ["http", "socks5"] {
        let mut plugin = mock.plugin(&kubeconfig(HIDDEN_SERVER), LINE);
        let error = fails(plugin.env("HTTPS_PROXY", format!("{scheme}://ann:secret@{address}")));
        assert!(error.contains(&format!("the proxy {address}")) && !error.contains("secret"), "{error}");
    }
}
