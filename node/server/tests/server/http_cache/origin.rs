//! An HTTP service that records its requests, and a client for the cache in front of it.

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    sync::{Arc, Mutex},
};

use axum::{
    Router,
    body::{Body, to_bytes},
    extract::{Request, State},
    http::{HeaderMap, Response},
};
use hyper_util::{client::legacy::Client, rt::TokioExecutor};
use mizuya_testkit::TIMEOUT;
use tokio::{net::TcpListener, sync::watch, time::timeout};

/// Spaces at the end of the body, for paths that begin with `/large`.
pub const LARGE: usize = 100_000;

/// The query describes the response: `?status=500&retry-after=1` sets the status and a header. The body is the number
/// of requests for this path so far, so a new body shows a new request. Paths that begin with `/held` wait for
/// [`Self::release`], and those that end with `/chunked` get no `Content-Length`.
pub struct Service {
    pub url: String,
    state: Arc<ServiceState>,
}

#[derive(Default)]
struct ServiceState {
    requests: Mutex<BTreeMap<String, usize>>,
    is_released: watch::Sender<bool>,
    /// Replaces the status of all responses.
    failure: Mutex<Option<u16>>,
}

impl Service {
    pub async fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let state = Arc::<ServiceState>::default();
        tokio::spawn(axum::serve(listener, Router::new().fallback(respond).with_state(state.clone())).into_future());
        Self { url, state }
    }

    /// Counts the requests whose path begins with this prefix.
    pub fn requests(&self, prefix: &str) -> usize {
        let requests = self.state.requests.lock().unwrap();
        requests.iter().filter(|(path, _)| path.starts_with(prefix)).map(|(_, count)| count).sum()
    }

    pub fn release(&self) {
        self.state.is_released.send_replace(true);
    }

    pub fn hold(&self) {
        self.state.is_released.send_replace(false);
    }

    pub fn fail_with(&self, status: Option<u16>) {
        *self.state.failure.lock().unwrap() = status;
    }
}

async fn respond(State(state): State<Arc<ServiceState>>, request: Request) -> Response<Body> {
    let (request, body) = request.into_parts();
    to_bytes(body, usize::MAX).await.unwrap();
    let path = request.uri.path();
    let count = *state.requests.lock().unwrap().entry(path.to_owned()).and_modify(|count| *count += 1).or_insert(1);
    if path.starts_with("/held") {
        state.is_released.subscribe().wait_for(|is_released| *is_released).await.unwrap();
    }
    let mut response = Response::builder();
    for (name, value) in request.uri.query().unwrap_or_default().split('&').filter_map(|pair| pair.split_once('=')) {
        response = if name == "status" { response.status(value) } else { response.header(name, value) };
    }
    if let Some(status) = *state.failure.lock().unwrap() {
        response = response.status(status);
    }
    let sent = response.headers_ref().unwrap();
    if sent.contains_key("etag") && sent.get("etag") == request.headers.get("if-none-match") {
        return response.status(304).body(Body::empty()).unwrap();
    }
    if request.headers.get("accept-encoding").is_some_and(|encoding| encoding == "gzip") {
        response = response.header("content-encoding", "gzip");
    }
    let padding = if path.starts_with("/large") { LARGE } else { 0 };
    let body = Body::from(format!("{count}{}", " ".repeat(padding)));
    response.body(if path.ends_with("/chunked") { Body::from_stream(body.into_data_stream()) } else { body }).unwrap()
}

#[derive(Debug)]
pub struct Received {
    pub status: u16,
    pub headers: HeaderMap,
    pub body: String,
}

impl Received {
    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name).map(|value| value.to_str().unwrap())
    }

    pub fn cache_status(&self) -> &str {
        self.header("cache-status").unwrap().trim_start_matches("mizuya; ")
    }
}

pub type Headers<'a> = &'a [(&'a str, &'a str)];

/// An origin's port on one node.
#[derive(Clone, Copy)]
pub struct CachePort(pub SocketAddr);

impl CachePort {
    pub async fn get(self, path: &str, headers: Headers<'_>) -> Received {
        self.send("GET", path, headers, "").await
    }

    pub async fn post(self, path: &str, headers: Headers<'_>) -> Received {
        let headers = [headers, &[("content-type", "application/json")]].concat();
        self.send("POST", path, &headers, r#"{"prompt": "hello"}"#).await
    }

    pub async fn send(self, method: &str, path: &str, headers: Headers<'_>, body: &str) -> Received {
        let mut request = Request::builder().method(method).uri(format!("http://{}{path}", self.0));
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        let client = Client::builder(TokioExecutor::new()).build_http();
        let response = timeout(TIMEOUT, client.request(request.body(Body::from(body.to_owned())).unwrap())).await;
        let (parts, body) = response.expect("a response in time").unwrap().into_parts();
        let body = to_bytes(Body::new(body), usize::MAX).await.unwrap();
        Received {
            status: parts.status.as_u16(),
            headers: parts.headers,
            body: String::from_utf8(body.into()).unwrap(),
        }
    }
}
