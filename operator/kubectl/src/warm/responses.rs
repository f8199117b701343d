//! Makes a cache prefetch responses from its origin.

use std::{collections::BTreeSet, fmt, time::Duration};

use anyhow::{Context, Result};
use bytes::Bytes;
use futures::future::try_join_all;
use http_body_util::Empty;
use hyper::{
    HeaderMap, Request, Response, StatusCode,
    body::Incoming,
    client::conn::http1::{SendRequest, handshake},
    header::{self, HeaderName, HeaderValue},
};
use hyper_util::rt::TokioIo;
use mizuya_api::Origin;
use serde::Serialize;
use tokio::{
    sync::Mutex,
    time::{sleep, sleep_until, timeout},
};

use super::{connection::Connection, progress::WarmProgress};
use crate::cache::Cache;

/// Number of concurrent requests. The cache forwards fewer if the origin has a limit.
const AT_ONCE: usize = 8;
/// Number of attempts per path while the origin is busy or the cache restarts.
const ATTEMPTS: u32 = 60;
const PAUSE: Duration = Duration::from_secs(1);
/// Added to the origin's timeout, for the time that a request may wait in the cache.
const TIMEOUT_MARGIN: Duration = Duration::from_secs(30);

/// Counts of the requests by outcome.
#[derive(Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Requested {
    stored: u64,
    already_present: u64,
    /// Responses that their headers mark as uncacheable.
    not_stored: u64,
    /// The origin was overloaded or failed.
    pub(super) failed: u64,
}

impl fmt::Display for Requested {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "stored {} responses, {} were already cached", self.stored, self.already_present)?;
        if self.not_stored > 0 {
            write!(f, ", {} are not cacheable", self.not_stored)?;
        }
        if self.failed > 0 {
            write!(f, ", {} requests failed", self.failed)?;
        }
        Ok(())
    }
}

/// Returns the paths of all `GET` responses of `origin` that the cache has stored.
pub(super) async fn paths_in(cache: &mut Connection, origin: &str) -> Result<Vec<String>> {
    let mut paths = Paths::default();
    let mut cursor = "0".to_owned();
    let prefix = mizuya_settings::Origin::key_prefix(origin);
    loop {
        let (next, keys) = cache.scan(&cursor, &prefix).await?;
        let keys = keys.into_iter().filter_map(|key| String::from_utf8(key).ok());
        for key in keys {
            paths.add(key.strip_prefix(&prefix).unwrap_or_default());
        }
        if next == "0" {
            return Ok(paths.of_gets());
        }
        cursor = next;
    }
}

/// Collects an origin's keys, without their prefix. Those with `#` hold parts of a response.
#[derive(Default)]
struct Paths {
    all: BTreeSet<String>,
    /// With `requestBodies`, a URL has a key even if only its `POST`s are cached. Its `GET` has the key `PATH#vID`.
    with_version: BTreeSet<String>,
    with_versioned_get: BTreeSet<String>,
}

impl Paths {
    fn add(&mut self, key: &str) {
        match key.split_once('#') {
            None => _ = self.all.insert(key.to_owned()),
            Some((path, rest)) if rest.starts_with('v') => {
                let paths = if rest.contains('#') { &mut self.with_version } else { &mut self.with_versioned_get };
                paths.insert(path.to_owned());
            }
            Some(_) => {}
        }
    }

    fn of_gets(self) -> Vec<String> {
        let has_get = |path: &String| !self.with_version.contains(path) || self.with_versioned_get.contains(path);
        self.all.into_iter().filter(has_get).collect()
    }
}

/// Parses `Name: value`.
pub(super) fn header(text: &str) -> Result<(HeaderName, HeaderValue)> {
    let (name, value) = text.split_once(':').context("write it as 'Name: value'")?;
    Ok((name.trim().parse()?, value.trim().parse()?))
}

pub(super) async fn request(
    cache: &Cache,
    origin: &Origin,
    paths: Vec<String>,
    headers: &HeaderMap,
    progress: WarmProgress,
) -> Result<Requested> {
    // Fail early if port forwarding is not permitted.
    cache.stream(origin.port).await?;
    let shared = Mutex::new((paths.into_iter(), progress, Requested::default()));
    let worker = async || {
        let mut connection = None;
        let mut next = shared.lock().await.0.next();
        while let Some(path) = next {
            let response = ask(cache, origin, &mut connection, &prefetch(&path, headers)?)
                .await
                .context("the cache does not answer")?;
            let mut shared = shared.lock().await;
            let (paths, progress, requested) = &mut *shared;
            *count_of(requested, &response) += 1;
            next = paths.next();
            let begin = progress.add(1);
            drop(shared);
            sleep_until(begin).await;
        }
        anyhow::Ok(())
    };
    try_join_all((0..AT_ONCE).map(|_| worker())).await?;
    Ok(shared.into_inner().2)
}

fn count_of<'a>(requested: &'a mut Requested, response: &Response<Incoming>) -> &'a mut u64 {
    let status = response.headers().get("cache-status").and_then(|status| status.to_str().ok()).unwrap_or_default();
    match status {
        _ if response.status().is_server_error() || response.status() == StatusCode::TOO_MANY_REQUESTS => {
            &mut requested.failed
        }
        status if status.contains("hit") => &mut requested.already_present,
        status if status.contains("stored") => &mut requested.stored,
        _ => &mut requested.not_stored,
    }
}

type Connected = Option<SendRequest<Empty<Bytes>>>;

fn prefetch(path: &str, headers: &HeaderMap) -> Result<Request<Empty<Bytes>>> {
    let request = Request::head(path)
        .header(header::HOST, "cache")
        // Marks the request as a prefetch, so that the cache gives real clients priority.
        .header("sec-purpose", "prefetch");
    let mut request = request.body(Empty::new())?;
    request.headers_mut().extend(headers.clone());
    Ok(request)
}

/// Sends the request, and retries after a 503, a timeout or a connection error. The last attempt's result is
/// returned, even if it is a 503.
async fn ask(
    cache: &Cache,
    origin: &Origin,
    connection: &mut Connected,
    request: &Request<Empty<Bytes>>,
) -> Result<Response<Incoming>> {
    let limit = origin.timeout.map_or(mizuya_settings::Origin::DEFAULT_TIMEOUT, Into::into) + TIMEOUT_MARGIN;
    let mut attempt = 1;
    loop {
        let response = timeout(limit, try_ask(cache, origin.port, connection, request.clone()))
            .await
            .unwrap_or_else(|late| Err(late.into()));
        let is_over = response.as_ref().is_ok_and(|response| response.status() != StatusCode::SERVICE_UNAVAILABLE);
        if is_over || attempt == ATTEMPTS {
            return response;
        }
        attempt += 1;
        sleep(PAUSE).await;
    }
}

async fn try_ask(
    cache: &Cache,
    port: i32,
    connection: &mut Connected,
    request: Request<Empty<Bytes>>,
) -> Result<Response<Incoming>> {
    let mut sender = if let Some(sender) = connection.take().filter(|sender| !sender.is_closed()) {
        sender
    } else {
        let (sender, driver) = handshake(TokioIo::new(cache.stream(port).await?)).await?;
        tokio::spawn(driver);
        sender
    };
    sender.ready().await?;
    let response = sender.send_request(request).await?;
    *connection = Some(sender);
    Ok(response)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_url_of_which_only_posts_are_cached_is_not_warmed() {
        let mut paths = Paths::default();
        for key in ["/a", "/a#body:1", "/b", "/b#v1", "/b#v1#body:2", "/c", "/c#v2#ab", "/gone#v3"] {
            paths.add(key);
        }
        assert_eq!(paths.of_gets(), ["/a", "/b"]);
    }
}
