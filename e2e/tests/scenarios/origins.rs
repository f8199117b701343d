//! `spec.origins`: the cache answers in place of a real nginx.

use crate::warm::warm;
use anyhow::{Context, Result, bail, ensure};
use k8s_openapi::api::core::v1::Service;
use kube::core::DynamicObject;
use mizuya_e2e::load::connection::{Connection, Reply};
use mizuya_e2e::testbed::cache::READY_LIMIT;
use mizuya_e2e::testbed::program::run_successfully;
use mizuya_e2e::testbed::{Authority, Cache, Wait, scenario};
use serde_json::json;
use std::net::{IpAddr, SocketAddr, TcpListener};
use std::process::{Child, Stdio};
use std::time::Duration;
use tempfile::TempDir;
use tokio::process::Command;
use tokio::task::JoinSet;
use tokio::time::sleep;

const LIMIT: Duration = Duration::from_mins(8);
/// The kubelet updates the mounted settings after up to 90 s.
const CHANGE_LIMIT: Duration = Duration::from_mins(3);
const PORT: u16 = 8090;

/// An nginx that is stopped, and whose log is deleted, on drop.
struct Nginx {
    server: Child,
    port: u16,
    /// The HTTPS port, whose certificate is signed by the test's CA.
    tls_port: u16,
    authority: Authority,
    folder: TempDir,
}

impl Drop for Nginx {
    fn drop(&mut self) {
        let _ = self.server.kill();
        let _ = self.server.wait();
    }
}

impl Nginx {
    fn start(host: IpAddr) -> Result<Self> {
        let plain = TcpListener::bind((host, 0))?;
        let tls = TcpListener::bind((host, 0))?;
        let port = plain.local_addr()?.port();
        let tls_port = tls.local_addr()?.port();
        drop((plain, tls));
        let folder = tempfile::tempdir()?;
        let path = folder.path().display();
        let authority = Authority::new()?;
        let certificate = authority.sign(&host.to_string())?;
        for name in ["tls.crt", "tls.key"] {
            std::fs::write(folder.path().join(name), certificate[name].as_str().unwrap_or_default())?;
        }
        // One process, so that ending it leaves nothing behind.
        let settings = format!(
            "daemon off; master_process off; pid {path}/pid; error_log {path}/error.log;
             events {{}}
             http {{
               log_format asked '$request_method $request_uri'; access_log {path}/access.log asked;
               client_body_temp_path {path}/b; proxy_temp_path {path}/p; fastcgi_temp_path {path}/f; uwsgi_temp_path {path}/u; scgi_temp_path {path}/s;
               server {{
                 listen {host}:{port}; listen {host}:{tls_port} ssl; ssl_certificate {path}/tls.crt; ssl_certificate_key {path}/tls.key;
                 location /minute {{ add_header Cache-Control 'max-age=60'; return 200 'at $msec'; }}
                 location /tagged {{ add_header Cache-Control 'max-age=60'; add_header Cache-Tag 'product-7, books'; return 200 'at $msec'; }}
                 location /changed {{
                   if ($request_method = DELETE) {{ return 403; }}
                   add_header Cache-Control 'max-age=60'; return 200 'at $msec';
                 }}
                 location /events {{ default_type text/event-stream; add_header Cache-Control 'max-age=60'; return 200 'at $msec'; }}
                 location /same {{ add_header Cache-Control 'max-age=60'; return 200 'same'; }}
                 location /language {{ add_header Cache-Control 'max-age=60'; add_header Vary 'Accept-Language'; return 200 'in $http_accept_language'; }}
                 location /private {{ add_header Cache-Control 'private, max-age=60'; return 200 'at $msec'; }}
                 location /old {{ add_header Cache-Control 'max-age=1, stale-if-error=600'; return 200 'at $msec'; }}
                 location /file {{ alias {path}/file; add_header Cache-Control 'max-age=1'; }}
                 location /answer {{ return 200 'at $msec'; }}
               }}
             }}"
        );
        std::fs::write(folder.path().join("nginx.conf"), settings)?;
        std::fs::write(folder.path().join("file"), "content")?;
        let mut nginx = std::process::Command::new("nginx");
        nginx.arg("-c").arg(folder.path().join("nginx.conf")).arg("-e").arg(folder.path().join("error.log"));
        let server = nginx.stdin(Stdio::null()).spawn().context("nginx is missing: apt-get install nginx")?;
        Ok(Self { server, port, tls_port, authority, folder })
    }

    /// Counts the matching requests that nginx has received.
    fn asked(&self, request: &str) -> usize {
        let log = std::fs::read_to_string(self.folder.path().join("access.log")).unwrap_or_default();
        log.lines().filter(|line| *line == request).count()
    }
}

#[test]
fn origins_are_asked_once_for_what_their_answers_allow_to_keep() {
    scenario("origins", LIMIT, async |scenario| {
        let host = scenario.kubernetes.host_address()?;
        let mut nginx = Nginx::start(host)?;
        let cache = scenario.cache("pages");
        cache.apply(&json!({ "replicas": 3 })).await?;
        cache.wait_until_ready(READY_LIMIT).await?;
        let pods = cache.pod_uids().await?;
        let bodies = json!({ "ttl": "1h", "ignoreFields": ["id"] });
        let origin = json!({ "name": "shop", "port": PORT, "url": format!("http://{host}:{}", nginx.port), "requestBodies": bodies });
        cache.patch(&json!({ "origins": [origin] })).await?;
        let mut nodes = Vec::new();
        for pod in cache.pod_names().await? {
            nodes.push(cache.reachable_address(&pod, PORT).await?);
        }
        for node in &nodes {
            let answers = async || Ok(get(*node, "/minute?warm", &[]).await.ok().map(drop));
            Wait::new(&format!("{node} to answer"), CHANGE_LIMIT).by_polling(answers).await?;
        }
        ensure!(cache.pod_uids().await? == pods, "a pod was replaced");

        // Concurrent requests of many clients, through all nodes.
        let mut clients = JoinSet::new();
        for client in 0..60 {
            let node = nodes[client % nodes.len()];
            clients.spawn(async move { get(node, "/minute", &[]).await });
        }
        let answers = clients.join_all().await.into_iter().collect::<Result<Vec<_>>>()?;
        ensure!(answers.iter().all(|answer| answer.body == answers[0].body), "clients got different answers");
        ensure!(nginx.asked("GET /minute") == 1, "nginx was asked {} times", nginx.asked("GET /minute"));

        for language in ["de", "en", "de"] {
            let header = format!("Accept-Language: {language}");
            let answer = get(nodes[0], "/language", &["-H", &header]).await?;
            ensure!(answer.body == format!("in {language}"), "{language}: {}", answer.body);
        }
        ensure!(nginx.asked("GET /language") == 2);
        for (path, header) in [("/private", "Accept: */*"), ("/minute?user", "Authorization: Bearer x")] {
            let first = get(nodes[0], path, &["-H", header]).await?;
            let second = get(nodes[1], path, &["-H", header]).await?;
            ensure!(first.body != second.body, "{path} {header}: an answer was shared");
        }
        keeps_the_rules_of_http(&nodes).await?;
        ends_by_tag(&cache, &nodes).await?;
        let mut asks = Vec::new();
        for (node, body) in [(0, r#"{"prompt":"a","id":1}"#), (1, r#"{"id":2,"prompt":"a"}"#), (2, r#"{"prompt":"b"}"#)]
        {
            asks.push(get(nodes[node], "/answer", &["-H", "Content-Type: application/json", "-d", body]).await?.body);
        }
        ensure!(asks[0] == asks[1] && asks[1] != asks[2], "{asks:?}");

        // An expired response is revalidated, and is still served when nginx is down.
        get(nodes[0], "/file", &[]).await?;
        let old = get(nodes[0], "/old", &[]).await?;
        let renewed = get(nodes[0], "/old?renewed", &[]).await?;
        sleep(Duration::from_millis(2100)).await;
        ensure!(get(nodes[1], "/old?renewed", &[]).await?.body != renewed.body);
        ends_old_bodies(&cache, "http:shop:/old\\?renewed#body:*").await?;
        let confirmed = get(nodes[1], "/file", &[]).await?;
        ensure!(confirmed.body == "content" && confirmed.status.contains("fwd-status=304"), "{}", confirmed.status);
        nginx.server.kill()?;
        ensure!(get(nodes[2], "/old", &[]).await?.body == old.body);
        require_status(get(nodes[2], "/private", &[]).await, 502)?;
        Ok(())
    });
}

#[test]
fn origins_warm_other_caches_and_are_compared_with_what_is_cached() {
    scenario("origins-far", LIMIT, async |scenario| {
        let host = scenario.kubernetes.host_address()?;
        let nginx = Nginx::start(host)?;
        let near = scenario.cache("near");
        let far = scenario.cache("far");
        let origin = json!({ "name": "shop", "port": PORT, "url": format!("http://{host}:{}", nginx.port) });
        far.apply(&json!({ "replicas": 1, "origins": [origin] })).await?;
        let origin = json!({
            "name": "shop", "port": PORT, "url": format!("https://{host}:{}", nginx.tls_port), "caCertificate": nginx.authority.pem(),
            "compareOneIn": 1, "warmCaches": [format!("http://far-http.{}.svc:{PORT}", scenario.namespace)],
        });
        near.apply(&json!({ "replicas": 1, "origins": [origin] })).await?;
        let mut nodes = Vec::new();
        for cache in [&near, &far] {
            cache.wait_until_ready(READY_LIMIT).await?;
            nodes.push(cache.reachable_address(&cache.pod(0), PORT).await?);
        }
        // The other cache's Service takes a moment to work, and each URL is announced only once. So every attempt uses
        // a new URL.
        let mut number = 0;
        let is_warmed = async || {
            let path = format!("/minute?{number}");
            number += 1;
            get(nodes[0], &path, &[]).await?;
            sleep(Duration::from_millis(200)).await;
            Ok((nginx.asked(&format!("GET {path}")) == 2).then_some(()))
        };
        Wait::new("the other cache to ask for the same", CHANGE_LIMIT).by_polling(is_warmed).await?;
        for path in ["/minute", "/same"] {
            get(nodes[0], path, &[]).await?;
            let request = format!("GET {path}");
            let asked_twice = async || Ok((nginx.asked(&request) == 2).then_some(()));
            Wait::new("the other cache to ask again", CHANGE_LIMIT).by_polling(asked_twice).await?;
            ensure!(get(nodes[1], path, &[]).await?.status.contains("hit"), "{path} is not there");
            // The cached response is compared with nginx's current one.
            ensure!(get(nodes[0], path, &[]).await?.status.contains("hit"));
        }
        let accuracy = |object: &DynamicObject| {
            let accuracy = object.data["status"]["statistics"]["accuracy"].clone();
            (accuracy["compared"] == 2).then_some(accuracy)
        };
        let accuracy = near.wait_for("both comparisons in the status", CHANGE_LIMIT, accuracy).await?;
        ensure!(accuracy == json!({ "compared": 2, "differing": 1, "atLeastPercent": "0" }), "{accuracy}");

        let paths = tempfile::NamedTempFile::new()?;
        std::fs::write(&paths, "/same?1\n/same?2\n/private\n")?;
        let file = paths.path().to_str().context("the path is not UTF-8")?;
        let printed = warm(scenario, &["near", "--origin", "shop", "--paths", file]).await?;
        let expected = "near: stored 2 responses, 0 were already cached, 1 are not cacheable";
        ensure!(printed.trim() == expected, "{printed}");
        warm(scenario, &["far", "--origin", "shop", "--from", "near"]).await?;
        for path in ["/same?1", "/same?2"] {
            ensure!(get(nodes[1], path, &[]).await?.status.contains("hit"), "{path} is not there");
        }
        Ok(())
    });
}

/// A custom origin that tracks its concurrent requests, and reports overload on command.
const SERVICE: &str = r#"
import http.server, sys, threading, time
lock, running, most, busy, refused, pause = threading.Lock(), 0, 0, False, 0, 0.1
class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        global running, most, busy, refused, pause
        if self.path == "/most":
            return self.answer(200, str(most), "no-store")
        if self.path == "/refused":
            return self.answer(200, str(refused), "no-store")
        if self.path == "/hang":
            pause = 60
            return self.answer(200, "from now on", "no-store")
        if self.path == "/fail":
            busy = True
        if busy:
            refused += 1
            return self.answer(503, "busy", "no-store", [("Retry-After", "600")])
        with lock:
            running += 1
            most = max(most, running)
        time.sleep(pause)
        with lock:
            running -= 1
        self.answer(200, self.path, "max-age=1, stale-if-error=600")
    def answer(self, status, text, control, more=[]):
        self.send_response(status)
        for name, value in [("Content-Length", str(len(text))), ("Cache-Control", control), *more]:
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(text.encode())
http.server.ThreadingHTTPServer.request_queue_size = 100
http.server.ThreadingHTTPServer((sys.argv[1], int(sys.argv[2])), Handler).serve_forever()
"#;

#[test]
fn origins_get_only_so_many_requests_at_once_and_rest_when_they_are_busy() {
    const AT_ONCE: usize = 6;
    scenario("origins-limit", LIMIT, async |scenario| {
        let host = scenario.kubernetes.host_address()?;
        let port = TcpListener::bind((host, 0))?.local_addr()?.port();
        let mut service = Command::new("python3");
        service.args(["-c", SERVICE, &host.to_string(), &port.to_string()]).stderr(Stdio::null()).kill_on_drop(true);
        let _service = service.spawn()?;
        let cache = scenario.cache("limited");
        let url = format!("http://{host}:{port}");
        let origin = json!({ "name": "slow", "port": PORT, "url": url, "maxConcurrentRequests": AT_ONCE });
        cache.apply(&json!({ "replicas": 3, "origins": [origin] })).await?;
        cache.wait_until_ready(READY_LIMIT).await?;
        let mut nodes = Vec::new();
        for pod in cache.pod_names().await? {
            nodes.push(cache.reachable_address(&pod, PORT).await?);
        }
        let mut clients = JoinSet::new();
        for client in 0..60 {
            let node = nodes[client % nodes.len()];
            clients.spawn(async move { get(node, &format!("/{client}"), &[]).await });
        }
        clients.join_all().await.into_iter().collect::<Result<Vec<_>>>()?;
        let most: usize = get(nodes[0], "/most", &[]).await?.body.parse()?;
        scenario.log(format!("60 requests: up to {most} at once"));
        ensure!((3..=AT_ONCE).contains(&most), "{most} at once");

        sleep(Duration::from_secs(2)).await;
        // An origin that takes much longer than usual is treated as failed.
        get(nodes[0], "/hang", &[]).await?;
        for (fails, path) in [(false, "/0"), (true, "/1")] {
            if fails {
                require_status(get(nodes[0], "/fail", &[]).await, 503)?;
            }
            let old = get(nodes[0], path, &[]).await?;
            ensure!(old.body == path && old.status.contains("stale"), "{} {}", old.status, old.body);
        }
        // An overloaded origin gets no requests that only warm the cache.
        let refused = async || Ok::<_, anyhow::Error>(get((host, port).into(), "/refused", &[]).await?.body);
        let before = refused().await?;
        require_status(get(nodes[0], "/warm", &["-H", "Sec-Purpose: prefetch"]).await, 503)?;
        ensure!(refused().await? == before, "a busy service was asked and refused");
        Ok(())
    });
}

#[test]
fn origins_use_tls_and_stay_reachable_through_their_service_without_a_quorum() {
    scenario("origins-outage", LIMIT, async |scenario| {
        let host = scenario.kubernetes.host_address()?;
        let nginx = Nginx::start(host)?;
        let name = format!("web-http.{}.svc", scenario.namespace);
        scenario.apply_secret("tls", nginx.authority.sign(&name)?).await?;
        let cache = scenario.cache("web");
        let url = format!("http://{host}:{}", nginx.port);
        let origin = json!({ "name": "shop", "port": PORT, "url": url, "defaultTtl": "1h", "timeout": "5m" });
        cache.apply(&json!({ "replicas": 3, "tls": { "secretName": "tls" }, "origins": [origin] })).await?;
        cache.wait_until_ready(READY_LIMIT).await?;
        let endpoint = format!("https://{name}:{PORT}");
        ensure!(cache.object().await?.data["status"]["origins"]["shop"] == endpoint);

        let service = cache.api::<Service>().get("web-http").await?.spec.and_then(|spec| spec.cluster_ip);
        let address = SocketAddr::new(service.context("the Service has no address")?.parse()?, PORT);
        let authority = nginx.folder.path().join("ca.crt");
        std::fs::write(&authority, nginx.authority.pem())?;
        let authority = authority.display().to_string();
        let connect_to = format!("::{address}");
        // A connection to a stopped pod times out, and the next attempt may reach the running pod.
        let options = ["--cacert", &authority, "--connect-to", &connect_to, "--connect-timeout", "1"];
        let wait_for = async |status: &str| {
            let has_status = async || {
                let answer = curl(&format!("{endpoint}/answer"), &options).await;
                Ok(answer.ok().filter(|answer| answer.status.ends_with(status)).map(drop))
            };
            Wait::new(&format!("a response with '{status}'"), CHANGE_LIMIT).by_polling(has_status).await
        };
        wait_for("hit").await?;
        require_status(get(address, "/answer", &[]).await, 400)?;
        let paths = nginx.folder.path().join("paths");
        std::fs::write(&paths, "/same\n")?;
        let printed = warm(scenario, &["web", "--origin", "shop", "--paths", &paths.display().to_string()]).await?;
        ensure!(printed.contains("stored 1 responses"), "{printed}");

        scenario.ends_with(&["PartitionsLost", "mizuya_lost_partitions_total"]);
        // Outside the loop, which ignores errors.
        cache.kill_pod(&cache.pod(1)).await?;
        let outage = async {
            let stop = async |ordinal| loop {
                // Fails while the container restarts.
                let _ = cache.kill_pod(&cache.pod(ordinal)).await;
                sleep(Duration::from_millis(100)).await;
            };
            tokio::join!(stop(1), stop(2));
        };
        let is_served = async {
            let none_ready = |object: &DynamicObject| (object.data["status"]["ready"] == "0/3").then_some(());
            cache.wait_for("no pod to be ready", CHANGE_LIMIT, none_ready).await?;
            // Kubernetes needs a moment to remove unready pods from a Service.
            sleep(Duration::from_secs(3)).await;
            wait_for("hit; fallback").await
        };
        tokio::select! {
            () = outage => {}
            result = is_served => result?,
        }
        cache.wait_until_ready(READY_LIMIT).await?;
        wait_for("hit").await
    });
}

/// Checks the rules of RFC 9111 that span several requests.
async fn keeps_the_rules_of_http(nodes: &[SocketAddr]) -> Result<()> {
    let only_cached = ["-H", "Cache-Control: only-if-cached"];
    require_status(get(nodes[0], "/changed", &only_cached).await, 504)?;
    let first = get(nodes[0], "/changed", &[]).await?.body;
    ensure!(get(nodes[1], "/changed", &only_cached).await?.body == first);
    // Only a successful unsafe request invalidates the cached response.
    require_status(get(nodes[1], "/changed", &["-X", "DELETE"]).await, 403)?;
    ensure!(get(nodes[2], "/changed", &[]).await?.body == first, "a change that failed has ended the response");
    get(nodes[1], "/changed", &["-X", "PUT", "-d", "new"]).await?;
    ensure!(get(nodes[2], "/changed", &[]).await?.body != first, "the response is older than the change");
    // A conditional request with a matching ETag gets a 304 without a body.
    let file = get(nodes[0], "/file", &[]).await?;
    let tag = file.header("etag").context("the response has no ETag")?;
    let unchanged = get(nodes[1], "/file", &["-H", &format!("If-None-Match: {tag}")]).await?;
    ensure!(unchanged.headers.contains(" 304 ") && unchanged.body.is_empty(), "{}", unchanged.headers);
    sleep(Duration::from_secs(1)).await;
    let age = get(nodes[1], "/minute", &[]).await?.header("age").and_then(|age| age.parse::<u32>().ok());
    ensure!(age.is_some_and(|age| (1..60).contains(&age)), "the age is {age:?}");
    let first = get(nodes[0], "/events", &[]).await?;
    let second = get(nodes[0], "/events", &[]).await?;
    ensure!(first.body != second.body, "an event stream was stored");
    Ok(())
}

/// Invalidates two URLs through the tag that they share.
async fn ends_by_tag(cache: &Cache, nodes: &[SocketAddr]) -> Result<()> {
    let mut connection = Connection::open(cache.service_address().await?).await?;
    let mut bodies = Vec::new();
    for tag in [None, Some("http-tag:shop:other"), Some("http-tag:shop:books")] {
        if let Some(tag) = tag {
            connection.call(&["INVALIDATE", tag]).await?;
        }
        bodies.push([get(nodes[0], "/tagged?a", &[]).await?.body, get(nodes[1], "/tagged?b", &[]).await?.body]);
    }
    ensure!(bodies[0] == bodies[1], "another tag ended them: {bodies:?}");
    ensure!(bodies[1][0] != bodies[2][0] && bodies[1][1] != bodies[2][1], "the tag did not end both: {bodies:?}");
    Ok(())
}

async fn ends_old_bodies(cache: &Cache, pattern: &str) -> Result<()> {
    let mut connection = Connection::open(cache.service_address().await?).await?;
    let mut times = Vec::new();
    for body in keys(&mut connection, pattern).await? {
        let Reply::Integer(time) = connection.call(&["TTL", &body]).await? else { bail!("TTL returns no number") };
        times.push(time);
    }
    times.sort_unstable();
    ensure!(times.len() == 2 && times[0] <= 10 && times[1] > 500, "the old body stays: {times:?}");
    Ok(())
}

async fn keys(connection: &mut Connection, pattern: &str) -> Result<Vec<String>> {
    let mut found = Vec::new();
    let mut cursor = "0".to_owned();
    loop {
        let Reply::Array(page) = connection.call(&["SCAN", &cursor, "MATCH", pattern, "COUNT", "1000"]).await? else {
            bail!("SCAN returns no array")
        };
        let [Reply::BulkString(next), Reply::Array(keys)] = &page[..] else { bail!("SCAN: {page:?}") };
        for key in keys {
            let Reply::BulkString(key) = key else { bail!("a key: {key:?}") };
            found.push(String::from_utf8(key.to_vec())?);
        }
        cursor = String::from_utf8(next.to_vec())?;
        if cursor == "0" {
            return Ok(found);
        }
    }
}

struct Answer {
    headers: String,
    /// The header `Cache-Status`.
    status: String,
    body: String,
}

impl Answer {
    fn header(&self, name: &str) -> Option<String> {
        let mut headers = self.headers.lines().filter_map(|line| line.split_once(": "));
        headers.find(|(other, _)| other.eq_ignore_ascii_case(name)).map(|(_, value)| value.to_owned())
    }
}

/// Fails unless a request was answered with this error status. A timeout or a refused connection doesn't count.
fn require_status(result: Result<Answer>, status: u16) -> Result<()> {
    let found = result.map_or_else(|error| format!("{error:#}"), |answer| answer.headers);
    ensure!(found.contains(&format!("returned error: {status}")), "expected the status {status}: {found}");
    Ok(())
}

async fn get(node: SocketAddr, path: &str, options: &[&str]) -> Result<Answer> {
    curl(&format!("http://{node}{path}"), options).await
}

async fn curl(url: &str, options: &[&str]) -> Result<Answer> {
    let mut curl = Command::new("curl");
    curl.args(["--silent", "--show-error", "--fail", "--max-time", "10", "--dump-header", "-"]).args(options);
    curl.arg(url);
    let text = run_successfully(curl, "").await?;
    let (headers, body) = text.split_once("\r\n\r\n").context("an HTTP answer")?;
    let mut answer = Answer { headers: headers.to_owned(), status: String::new(), body: body.to_owned() };
    answer.status = answer.header("cache-status").unwrap_or_default();
    Ok(answer)
}
