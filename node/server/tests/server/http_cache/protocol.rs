//! Connections and headers, with the test itself as the origin.

use std::{
    io::{ErrorKind, Read},
    net::{SocketAddr, TcpListener},
    thread,
    time::Duration,
};

use mizuya_settings::{Origin, Settings};
use mizuya_testkit::{Cluster, wait_until};

use super::raw::{Message, Socket, ask, proxy_for};

const OK: &str = "HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n";

struct Scripted {
    origin: TcpListener,
    cluster: Cluster,
    proxy: SocketAddr,
}

impl Scripted {
    fn start(settings: Origin) -> Self {
        let origin = TcpListener::bind("127.0.0.1:0").unwrap();
        let (cluster, proxy) = proxy_for(format!("http://app:hunter2@{}", origin.local_addr().unwrap()), settings);
        Self { origin, cluster, proxy }
    }

    /// Sends a request that must reach the origin, which responds with these headers.
    fn forward(&self, line: &str, response_headers: &str) -> Message {
        let mut client = Socket::connect(self.proxy);
        client.send(line, &[], "");
        let mut origin = Socket::accept(&self.origin);
        origin.receive();
        origin.write(&format!(
            "HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-length: 4\r\n{response_headers}\r\n\r\npage"
        ));
        client.receive()
    }

    fn cached(&self, path: &str) -> Message {
        ask(self.proxy, &format!("GET {path}"), &["Cache-Control: only-if-cached"], "")
    }
}

#[test]
fn a_response_with_malformed_caching_headers_is_not_stored() {
    let setup = Scripted::start(Origin { default_ttl: Duration::from_hours(1), ..Origin::default() });
    for (number, (header, status)) in [
        ("cache-control: public,, a=\"b, private\"", 200),
        ("cache-control: private, a=ü", 504),
        ("cache-control: private; max-age=60", 504),
        ("cache-control: max-age=60 private", 504),
        ("cache-control: \"private\"", 504),
        ("cache-control: a=\"b, private", 504),
        ("cache-control: a=\"b\" private \"c\"", 504),
        ("cache-control: max-age=soon", 504),
        ("cache-control: max-age=60\r\ncache-control: no store", 504),
        ("vary: cookie, ü", 504),
        ("vary: accept; accept-language", 504),
        ("expires: soon", 504),
    ]
    .into_iter()
    .enumerate()
    {
        setup.forward(&format!("GET /{number}"), header);
        assert_eq!(setup.cached(&format!("/{number}")).status(), status, "{header}");
    }
}

#[test]
fn only_an_idempotent_request_is_retried_when_the_origin_closes_a_reused_connection() {
    let setup = Scripted::start(Origin::default());
    let mut client = Socket::connect(setup.proxy);
    for (line, body, status) in [("GET /a", "", 200), ("PUT /a", "new", 200), ("POST /a", "new", 502)] {
        client.send("POST /first", &[], "");
        let mut reused = Socket::accept(&setup.origin);
        reused.receive();
        reused.write(OK);
        client.receive();
        client.send(line, &[&format!("Content-Length: {}", body.len())], body);
        let request = reused.receive();
        assert_eq!(request.body, body);
        drop(reused);
        if status == 200 {
            let mut new = Socket::accept(&setup.origin);
            assert_eq!(new.receive(), request);
            new.write(OK);
        }
        assert_eq!(client.receive().status(), status, "{line}");
    }
}

#[test]
fn a_body_that_is_too_long_to_buffer_is_streamed_with_its_length_or_refused() {
    const LENGTH: usize = (8 << 20) + 1;
    let setup = Scripted::start(Origin::default());
    let proxy = setup.proxy;
    let body = "x".repeat(LENGTH);
    assert_eq!(ask(proxy, "POST /a", &["Transfer-Encoding: chunked"], &format!("{LENGTH:x}\r\n{body}")).status(), 411);
    let client = thread::spawn(move || ask(proxy, "GET /b", &[&format!("Content-Length: {LENGTH}")], &body));
    let mut origin = Socket::accept(&setup.origin);
    let request = origin.receive();
    assert_eq!((request.first_line.as_str(), request.body.len()), ("GET /b HTTP/1.1", LENGTH));
    origin.write(OK);
    assert_eq!(client.join().unwrap().status(), 200);
}

#[test]
fn an_upload_that_times_out_resets_the_connection_to_the_origin() {
    let setup = Scripted::start(Origin { timeout: Duration::from_secs(2), ..Origin::default() });
    let mut client = Socket::connect(setup.proxy);
    client.send("POST /a", &["Content-Length: 100000000"], "price=12");
    let mut origin = Socket::accept(&setup.origin);
    assert_eq!(client.receive().status(), 504);
    assert_eq!(origin.0.read_to_end(&mut Vec::new()).map_err(|error| error.kind()), Err(ErrorKind::ConnectionReset));
}

#[test]
fn unfinished_uploads_hold_only_the_memory_of_what_has_arrived() {
    const LENGTH: usize = 2 << 20;
    let setup = Scripted::start(Origin::default());
    let upload = |header: &str, body: &str| {
        let mut client = Socket::connect(setup.proxy);
        client.send("POST /a", &[header], body);
        client
    };
    let _idle = [(); 50].map(|()| upload("Content-Length: 8000000", "a"));
    let chunk = format!("{LENGTH:x}\r\n{}\r\n", "x".repeat(LENGTH));
    for mut client in [(); 6].map(|()| upload("Transfer-Encoding: chunked", &chunk)) {
        client.write("0\r\n\r\n");
        let mut origin = Socket::accept(&setup.origin);
        assert_eq!(origin.receive().body.len(), LENGTH);
        origin.write("HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-length: 0\r\n\r\n");
        assert_eq!(client.receive().status(), 200);
    }
}

#[test]
fn an_upgrade_becomes_a_tunnel_that_counts_as_a_connection() {
    let setup = Scripted::start(Origin::default());
    setup.forward("GET /chat", "cache-control: max-age=600");
    let mut client = Socket::connect(setup.proxy);
    client.send("GET /chat", &["Connection: keep-alive, Upgrade", "Upgrade: websocket"], "");
    let mut origin = Socket::accept(&setup.origin);
    let request = origin.receive();
    origin.write("HTTP/1.1 101 Switching Protocols\r\nconnection: upgrade\r\nupgrade: websocket\r\n\r\nping");
    for message in [request, client.receive()] {
        assert_eq!([message.header("connection"), message.header("upgrade")], [Some("Upgrade"), Some("websocket")]);
    }
    assert_eq!(client.read(4), b"ping");
    client.write("pong");
    assert_eq!(origin.read(4), b"pong");
    let open = || setup.cluster.metric(1, "mizuya_http_connections");
    wait_until("only the tunnel is open", open, |open| *open == Some(1));
    drop(origin);
    assert_eq!(client.0.read(&mut [0]).unwrap(), 0);
    drop(client);
    wait_until("the tunnel has ended", open, |open| *open == Some(0));
}

#[test]
fn connections_above_a_limit_that_follows_the_memory_get_an_error() {
    let mut setup = Scripted::start(Origin::default());
    let mut clients = Vec::new();
    for (refused, mebibytes, limit) in [(1, 8, 64), (2, 10, 80)] {
        setup.cluster.configure(move |settings| Settings { max_memory: Some(mebibytes << 20), ..settings });
        let metric = |name| setup.cluster.metric(1, name).unwrap();
        wait_until("the limit has changed", || metric("mizuya_http_max_connections"), |max| *max == limit);
        clients.resize_with(limit as usize, || Socket::connect(setup.proxy));
        wait_until("all are connected", || metric("mizuya_http_connections"), |open| *open == limit);
        let response = setup.cached("/a");
        assert_eq!((response.status(), response.header("retry-after")), (503, Some("1")));
        assert_eq!(metric("mizuya_http_refused_connections_total"), refused);
    }
}

#[test]
fn a_hit_has_the_date_of_the_origin() {
    const DATE: &str = "Mon, 01 Jan 2024 00:00:00 GMT";
    let setup = Scripted::start(Origin::default());
    setup.forward("GET /dated", &format!("cache-control: max-age=600\r\ndate: {DATE}"));
    assert_eq!(setup.cached("/dated").header("date"), Some(DATE));
    let miss = setup.forward("GET /undated", "cache-control: max-age=600");
    assert_eq!(setup.cached("/undated").header("date"), miss.header("date"));
}

#[test]
fn only_request_directives_about_freshness_prevent_a_stale_response() {
    let setup = Scripted::start(Origin::default());
    setup.forward("GET /a", "cache-control: max-age=60, stale-if-error=600\r\nage: 100");
    drop(setup.origin);
    for (directive, status) in [("no-transform", 200), ("unknown", 200), ("no-cache", 502), ("min-fresh=1", 502)] {
        let response = ask(setup.proxy, "GET /a", &[&format!("Cache-Control: {directive}")], "");
        assert_eq!(response.status(), status, "{directive}");
    }
}

#[test]
fn a_no_cache_response_is_stored_and_revalidated_for_all_clients_in_parallel() {
    let setup = Scripted::start(Origin::default());
    setup.forward("GET /a", "cache-control: no-cache\r\netag: \"1\"");
    let exchanges = [(); 3].map(|()| {
        let mut client = Socket::connect(setup.proxy);
        client.send("GET /a", &[], "");
        (client, Socket::accept(&setup.origin))
    });
    for (mut client, mut origin) in exchanges {
        assert_eq!(origin.receive().header("if-none-match"), Some("\"1\""));
        origin.write("HTTP/1.1 304 Not Modified\r\n\r\n");
        assert_eq!(client.receive().body, "page");
    }
}

#[test]
fn a_write_invalidates_the_locations_in_its_response() {
    let setup = Scripted::start(Origin::default());
    for (header, status) in [("location: /a#b", 504), ("content-location: /a", 504), ("location: http://other/a", 200)]
    {
        setup.forward("GET /a", "cache-control: max-age=600");
        setup.forward("POST /b", header);
        assert_eq!(setup.cached("/a").status(), status, "{header}");
    }
}

#[test]
fn a_request_and_its_response_may_have_hundreds_of_headers() {
    let setup = Scripted::start(Origin::default());
    let headers = ["x-many: 1"; 200];
    let mut client = Socket::connect(setup.proxy);
    client.send("GET /a", &headers, "");
    let mut origin = Socket::accept(&setup.origin);
    let request = origin.receive();
    origin.write(&format!("HTTP/1.1 200 OK\r\ncontent-length: 0\r\n{}\r\n\r\n", headers.join("\r\n")));
    for message in [request, client.receive()] {
        assert_eq!(message.headers.iter().filter(|(name, _)| name == "x-many").count(), headers.len());
    }
}

#[test]
fn the_password_in_a_url_is_not_logged() {
    let warm_caches = ["http://a:hunter2@127.0.0.1:1", "http://a:hunter2@not valid", "http://localhost:1/hunter2@b"];
    let setup = Scripted::start(Origin { warm_caches: warm_caches.map(str::to_owned).into(), ..Origin::default() });
    setup.forward("GET /a", "cache-control: max-age=600");
    let log = wait_until(
        "warming has failed",
        || setup.cluster.process(1).log(),
        |log| log.matches("cannot warm").count() == 2,
    );
    assert!(!log.contains("hunter2"), "{log}");
}

#[test]
fn redis_clients_can_invalidate_responses_but_not_write_them() {
    const REFUSED: &str = "belongs to the HTTP cache";
    let setup = Scripted::start(Origin::default());
    let fill = || setup.forward("GET /a", "cache-control: max-age=600\r\ncache-tag: t");
    fill();
    let mut client = setup.cluster.client(1);
    client.expect(&[("SET own x", "+OK"), ("SET http:other:/a x", "+OK"), ("EXISTS http:shop:/a", ":1")]);
    let olric = format!("DM.PUT {} KEY x", setup.cluster.settings_of(1).dmap_name);
    for key in ["http:shop:/a", "http:shop:/a#fill", "http-tag:shop:t"] {
        let writes = "SET KEY x,MSET own x KEY x,APPEND KEY x,HSET KEY a b,RENAME own KEY,COPY own KEY REPLACE,\
                      MOVE KEY 1,PERSIST KEY,FETCH KEY,SUNIONSTORE KEY none";
        for command in writes.split(',').chain([&olric[..]]) {
            let reply = client.ask(&command.replace("KEY", key));
            assert!(reply.contains(REFUSED), "{command}: {reply}");
        }
        for declared_keys in ["0", "1"] {
            let reply =
                client.ask_bytes(&["EVAL", &format!("return redis.call('SET', '{key}', 'x')"), declared_keys, key]);
            assert!(String::from_utf8_lossy(&reply).contains(REFUSED), "{}", reply.escape_ascii());
        }
        client.expect(&[("MULTI", "+OK"), (&format!("SET {key} x"), "-ERR"), ("EXEC", "-EXECABORT")]);
    }
    for command in
        ["DEL http:shop:/a", "INVALIDATE http:shop:/a", "INVALIDATE http-tag:shop:t", "INVALIDATEPREFIX http:shop:"]
    {
        assert_eq!(setup.cached("/a").body, "page");
        client.ask(command);
        assert_eq!(setup.cached("/a").status(), 504, "{command}");
        fill();
    }
}
