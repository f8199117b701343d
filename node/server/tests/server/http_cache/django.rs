//! Django on gunicorn as the origin, and nginx as the reference for a transparent proxy.

use std::{env, fs, net::SocketAddr, process::Command};

use mizuya_settings::Origin;
use mizuya_testkit::{Network, Process, wait_until};
use serde_json::{Value, json};

use super::raw::{Message, Socket, ask, proxy_for};

const OUTSIDER: &str = "192.175.48.1";

struct Django {
    gunicorn: Process,
    address: SocketAddr,
    network: Network,
}

impl Django {
    fn start() -> Self {
        let network = Network::default();
        let address = network.http_address(1);
        fs::write(network.folder().join("shop.py"), include_str!("shop.py")).unwrap();
        let mut command = Command::new("gunicorn");
        command.current_dir(network.folder()).args(["--preload", "--bind", &address.to_string(), "shop"]);
        let gunicorn = Process::spawn(&mut command);
        Socket::connect(address);
        Self { gunicorn, address, network }
    }

    fn url(&self, path: &str) -> String {
        format!("http://{}{path}", self.address)
    }

    fn behind_nginx(&self) -> (Process, SocketAddr) {
        self.nginx(&self.url(""), "")
    }

    fn nginx(&self, url: &str, directives: &str) -> (Process, SocketAddr) {
        let address = self.network.http_address(2);
        let folder = self.network.folder();
        let settings = format!(
            "daemon off; master_process off; pid pid; events {{}}
             http {{
               access_log off; client_max_body_size 0; underscores_in_headers on;
               client_body_temp_path b; proxy_temp_path p; fastcgi_temp_path f; uwsgi_temp_path u; scgi_temp_path s;
               server {{
                 listen {address};
                 location / {{ proxy_pass {url}; proxy_http_version 1.1; proxy_set_header Connection ''; {directives} }}
               }}
             }}"
        );
        fs::write(folder.join("nginx.conf"), settings).unwrap();
        let mut nginx = Command::new("nginx");
        nginx.env("PATH", env::var("PATH").unwrap() + ":/usr/sbin");
        (Process::spawn(nginx.args(["-e", "stderr", "-c", "nginx.conf", "-p"]).arg(folder)), address)
    }
}

impl Drop for Django {
    /// SIGKILL would leave the worker running.
    fn drop(&mut self) {
        self.gunicorn.terminate();
        self.gunicorn.exited();
    }
}

fn seen(response: &Message) -> Value {
    serde_json::from_str(&response.body).unwrap_or_else(|_| panic!("{response:?}"))
}

#[test]
#[ignore = "needs gunicorn, Django and nginx"]
fn uncached_requests_and_their_responses_are_the_same_as_through_nginx() {
    let django = Django::start();
    let (_nginx, reference) = django.behind_nginx();
    let (_cluster, proxy) = proxy_for(django.url(""), Origin::default());
    let compare = |line: &str, headers: &[&str], body: &str| {
        let [ours, theirs] = [proxy, reference].map(|address| {
            let mut response = ask(address, line, headers, body);
            response.headers.retain(|(name, _)| !["cache-status", "connection", "date", "server"].contains(&&name[..]));
            response
        });
        assert_eq!(theirs.status(), 200, "{line} {headers:?}");
        assert_eq!(ours, theirs, "{line} {headers:?}");
    };
    let with_body = |line: &str, length: usize| {
        let body = "0123456789".repeat(length / 10);
        compare(line, &[&format!("Content-Length: {length}")], &body);
        let chunk =
            |part: &str| if part.is_empty() { String::new() } else { format!("{:x}\r\n{part}\r\n", part.len()) };
        let (first, second) = body.split_at(length / 3);
        compare(line, &["Transfer-Encoding: chunked"], &(chunk(first) + &chunk(second) + "0\r\n\r\n"));
    };
    for method in ["POST", "PUT", "PATCH", "DELETE", "GET", "HEAD", "OPTIONS", "PROPFIND", "QUERY"] {
        let line = format!("{method} /a");
        compare(&line, &[], "");
        for length in [10, 0, 100_000] {
            with_body(&line, length);
        }
    }
    with_body("POST /a", 3_000_000);
    let paths = "/ //a//b/ /a/./b /a/../b /a%2Fb%2fc /%7Ea+b%20c /%C3%BC /ü /a;b=c /a? /a?b=1&b=2&c \
                 /a?b=/../%zz?[]|{} /a:b@c /a\\b http://other/a?b http://other?b";
    for path in paths.split(' ') {
        compare(&format!("GET {path}"), &[], "");
        with_body(&format!("POST {path}"), 10);
    }
    let long = format!("X-Long: {}", "a".repeat(7000));
    for headers in [
        &["Accept: a", "Accept: b", "X-Empty:", "X-Text: ü \"a\"\tb", "api_version: 1", &long][..],
        &["Cookie: a=1; b=2", "Authorization: Basic YTpi"],
        &["Range: bytes=0-1", "If-Match: \"a\"", "If-None-Match: \"b\"", "Cache-Control: no-cache"],
        &["Content-Type: multipart/form-data; boundary=a", "Content-Encoding: gzip", "Accept-Encoding: br"],
        &["X-Forwarded-For: 192.0.2.1", "X-Forwarded-Proto: https", "Forwarded: for=a;by=b", "X-Real-IP: 192.0.2.1"],
        &["Connection: keep-alive, Content-Length", "Keep-Alive: timeout=5", "TE: trailers"],
        &["Connection: Upgrade", "Upgrade: h2c"],
        &["Expect: 100-continue"],
    ] {
        for line in ["GET /a", "POST /a"] {
            compare(line, &[headers, &["Content-Length: 2"]].concat(), "{}");
        }
    }
    for (line, headers, body) in [
        ("OPTIONS *", &[][..], ""),
        ("POST /a", &["Content-Length: 1", "Content-Length: 2"], "ab"),
        ("POST /a", &["Transfer-Encoding: chunked"], "x\r\n"),
        ("POST /a", &["Transfer-Encoding: gzip, chunked"], "0\r\n\r\n"),
    ] {
        let [ours, theirs] = [proxy, reference].map(|address| ask(address, line, headers, body).status());
        assert_eq!(ours, theirs, "{line} {headers:?}");
    }
}

const INGRESS: &str = "proxy_set_header Host $host; proxy_set_header X-Real-IP $remote_addr;
    proxy_set_header X-Forwarded-For $proxy_add_x_forwarded_for; proxy_set_header X-Forwarded-Proto $scheme;
    proxy_set_header X-Request-ID $request_id;";

#[test]
#[ignore = "needs gunicorn, Django and nginx"]
fn browsers_behind_nginx_share_the_response_that_a_prefetch_has_stored() {
    let django = Django::start();
    let (_cluster, proxy) = proxy_for(django.url(""), Origin::default());
    let (_nginx, ingress) = django.nginx(&format!("http://{proxy}"), INGRESS);
    let prefetch = ["Sec-Purpose: prefetch", "X-Forwarded-For: any", "X-Real-IP: any", "X-Forwarded-Proto: http"];
    assert_eq!(ask(proxy, "GET /a?shared", &prefetch, "").header("cache-status"), Some("mizuya; fwd=miss; stored"));
    let usual = "Accept Accept-Language Accept-Encoding User-Agent Referer Origin DNT Priority Sec-CH-UA Sec-GPC \
                 Sec-CH-UA-Platform Sec-Fetch-Dest Sec-Fetch-User Upgrade-Insecure-Requests CF-Ray CDN-Loop Via \
                 X-Amz-Cf-Id X-Amzn-Trace-Id X-Forwarded-For";
    for (client, name) in usual.split(' ').enumerate() {
        let response = ask(ingress, "GET /a?shared", &[&format!("{name}: {client}")], "");
        assert_eq!(response.header("cache-status"), Some("mizuya; hit"), "{name}");
    }
}

#[test]
#[ignore = "needs gunicorn and Django"]
fn a_page_for_private_addresses_reaches_insiders_and_no_outsider() {
    let django = Django::start();
    let (_cluster, proxy) = proxy_for(django.url(""), Origin::default());
    let clients = [("X-Forwarded-For: 9.9.9.9", 403), ("Accept: */*", 200), ("X-Forwarded-For: 10.1.2.3", 200)];
    for (client, status) in [clients, clients].concat() {
        assert_eq!(ask(proxy, "GET /internal?shared", &[client], "").status(), status, "{client}");
    }
}

#[test]
#[ignore = "needs gunicorn and Django"]
fn a_shared_response_depends_on_the_public_address_but_not_on_the_client() {
    let django = Django::start();
    let (cluster, proxy) = proxy_for(django.url(""), Origin::default());
    let addresses = [
        ("accept", "*/*"),
        ("x-forwarded-proto", "https"),
        ("x-forwarded-host", "a.example"),
        ("x-forwarded-host", "b.example"),
        ("x-forwarded-port", "8443"),
        ("x-forwarded-prefix", "/shop"),
        ("forwarded", "host=a.example;proto=https"),
    ];
    let visit = |addresses: &[(&str, &str)], client: u8, expected: &str| {
        for (name, value) in addresses {
            let public = format!("{name}: {value}").replace("host=", &format!("for=192.0.2.{client};host="));
            let hidden = ["X-Forwarded-For", "X-Real-IP", "X_Forwarded_Host", "X-Original-URL"];
            let hidden = hidden.map(|name| format!("{name}: 192.0.2.{client}")).join("\r\n");
            let response = ask(proxy, "GET /a?shared", &[&public, &hidden], "");
            let (host, value) = (django.address.to_string(), value.replace("host=", &format!("for={OUTSIDER};host=")));
            let headers = json!({ "host": host, *name: value, "x-forwarded-for": OUTSIDER, "x-real-ip": OUTSIDER });
            assert_eq!(seen(&response)["headers"], headers);
            assert_eq!(seen(&response)["scheme"] == "https", value == "https");
            assert_eq!(response.header("cache-status"), Some(expected), "{public}");
        }
    };
    visit(&addresses, 1, "mizuya; fwd=miss; stored");
    visit(&addresses, 2, "mizuya; hit");
    cluster.client(1).expect(&[("INVALIDATE http:shop:/a?shared", ":1")]);
    visit(&addresses, 3, "mizuya; fwd=miss; stored");
    let personal = ask(proxy, "GET /a?shared", &["Cookie: a=1", "X-Forwarded-For: 192.0.2.1"], "");
    assert_eq!(seen(&personal)["headers"]["x-forwarded-for"], "192.0.2.1");
}

#[test]
#[ignore = "needs gunicorn and Django"]
fn redirects_lead_to_the_public_address() {
    let django = Django::start();
    let (_cluster, proxy) = proxy_for(django.url("/public"), Origin::default());
    let ingress = ["X-Forwarded-Proto: https", "X-Forwarded-Host: a.example", "X-Forwarded-Prefix: /shop"];
    for (to, headers, expected) in [
        ("/public/b?c", &[][..], "/b?c"),
        ("/public", &[], "/"),
        ("/public//evil.example", &[], "/.//evil.example"),
        ("/public/b", &ingress[..1], "https://web/b"),
        ("/public/b", &ingress, "https://a.example/shop/b"),
        ("/public/b", &["Forwarded: proto=https;host=\"a.example:8443\""], "https://a.example:8443/b"),
        ("/public/b", &["Forwarded: for=a, for=b;proto=https;host=a.example"], "https://a.example/b"),
        ("/public/b", &["X-Forwarded-Proto: https", "X-Forwarded-Port: 8443"], "https://web:8443/b"),
        ("/public/b", &["X-Forwarded-Proto: https", "X-Forwarded-Port: 80"], "https://web/b"),
        (&django.url("/public/b").replace("http", "https"), &["X-Forwarded-Proto: http"], "https://web/b"),
        ("https://other.example/public/b", &ingress, "https://other.example/public/b"),
    ] {
        // A miss, a hit and a bypass.
        for method in ["GET", "GET", "POST"] {
            let response = ask(proxy, &format!("{method} /a?shared&to={to}"), headers, "");
            assert_eq!(response.header("location"), Some(expected), "{method} {to} {headers:?}");
        }
    }
}

#[test]
#[ignore = "needs gunicorn and Django"]
fn a_write_invalidates_its_location_at_the_public_address() {
    let django = Django::start();
    let (_cluster, proxy) = proxy_for(django.url("/public"), Origin::default());
    let ingress = ["X-Forwarded-Proto: https", "X-Forwarded-Host: a.example", "X-Forwarded-Prefix: /shop"];
    let is_hit = || ask(proxy, "GET /b?shared", &ingress, "").header("cache-status") == Some("mizuya; hit");
    is_hit();
    for to in ["/public/b", "/shop/b", "https://a.example/shop/b", "https://a.example:443/public/b"] {
        assert!(is_hit());
        ask(proxy, &format!("POST /a?to={to}%3Fshared"), &ingress, "");
        assert!(!is_hit(), "{to}");
    }
}

#[test]
#[ignore = "needs gunicorn and Django"]
fn an_unfinished_upload_neither_occupies_the_application_nor_is_executed() {
    let django = Django::start();
    let (_cluster, proxy) = proxy_for(django.url(""), Origin::default());
    let upload = |length: usize| {
        let mut client = Socket::connect(proxy);
        client.send("POST /upload", &[&format!("Content-Length: {length}"), "Expect: 100-continue"], "");
        client.read("HTTP/1.1 100 Continue\r\n\r\n".len());
        client.write("price=12");
        client
    };
    // gunicorn has one worker, which would wait for the rest until it is replaced.
    let slow = upload(1 << 20);
    assert_eq!(ask(proxy, "GET /a", &[], "").status(), 200);
    drop(slow);
    // This one is streamed.
    let long = upload(100 << 20);
    wait_until("Django reads the upload", || django.gunicorn.log(), |log| log.contains("began /upload"));
    drop(long);
    assert_eq!(ask(proxy, "GET /a", &[], "").status(), 200);
    let log = django.gunicorn.log();
    assert_eq!([log.matches("began /upload").count(), log.matches("executed /upload").count()], [1, 0], "{log}");
}

#[test]
#[ignore = "needs gunicorn and Django"]
fn no_spelling_of_a_path_leaves_the_base_path() {
    let django = Django::start();
    let (_cluster, proxy) = proxy_for(django.url("/public"), Origin::default());
    let refused = "/../internal/a /.. /..?a /a/../../b /%2e%2E/a /.%2e/a /..%2fa /a%2F..%2F..%2Fb /..\\a /..%5Ca \
                   /..%3b/a /%252e%252e%252fa /%25252525252e./a /%%32%65./a /..%00/a /..%20/a /.%09./a /%c0%ae%c0%ae/a \
                   /..;b/a /%U002E./a /..%ef%bc%8fa http://other/../a *";
    for method in ["GET", "POST"] {
        for path in refused.split(' ') {
            let response = ask(proxy, &format!("{method} {path}"), &[], "");
            assert_eq!(
                (response.status(), response.header("cache-status")),
                (400, Some("mizuya; detail=refused")),
                "{path}"
            );
        }
        for path in ["/a..b", "/..a", "/.well-known/a", "/v1...v2", "/a%2Fb", "/100%25", "/a?b=/../c"] {
            let response = ask(proxy, &format!("{method} {path}"), &["X-Rewrite-URL: /internal"], "");
            assert_eq!(seen(&response)["target"], format!("/public{path}"));
            assert!(!response.body.contains("internal"), "{response:?}");
        }
    }
    assert_eq!(ask(proxy, "CONNECT other:80", &[], "").status(), 400);
}
