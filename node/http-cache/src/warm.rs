//! Warms other caches, such as in another region. They are sent only the URL of each stored response, and fetch it from
//! their own origin.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

use bytes::Bytes;
use hyper::{
    Method,
    header::{HeaderName, HeaderValue},
    http::request,
};
use mizuya_settings::Origin as Settings;
use tokio::sync::Semaphore;

use super::origin::{BufferedBody, Error, Origin, only};

/// Marks a request as a prefetch, for which no client waits.
pub(crate) const PURPOSE: HeaderName = HeaderName::from_static("sec-purpose");
pub(crate) const PREFETCH: &str = "prefetch";
/// Maximum number of queued announcements. Further ones are dropped, and the other cache fills those on demand.
const MOST_WAITING: usize = 1000;
/// Maximum number of concurrent prefetch requests per cache.
const AT_ONCE: usize = 4;

pub(crate) struct OtherCache {
    origin: Origin,
    waiting: Arc<Semaphore>,
    running: Semaphore,
    /// Whether the last request failed, so that an outage is logged only once.
    fails: AtomicBool,
}

impl OtherCache {
    /// Returns `None`, and logs why, if the URL is unusable.
    pub(crate) fn new(url: &str, settings: &Settings) -> Option<Arc<Self>> {
        let report =
            |error: &Error| tracing::error!(%error, origin = settings.name, "warmCaches: cannot use an address");
        let origin = Origin::new(url, settings).inspect_err(report).ok()?;
        Some(Arc::new(Self {
            origin,
            waiting: Arc::new(Semaphore::new(MOST_WAITING)),
            running: Semaphore::new(AT_ONCE),
            fails: AtomicBool::new(false),
        }))
    }

    /// Asks the other cache to prefetch a request whose response varies on the headers `vary`.
    pub(crate) fn announce(self: &Arc<Self>, request: &request::Parts, vary: &[String]) {
        let Ok(place) = self.waiting.clone().try_acquire_owned() else { return };
        let Some(mut parts) = only(request, vary) else { return };
        parts.method = Method::HEAD;
        parts.headers.insert(PURPOSE, HeaderValue::from_static(PREFETCH));
        let cache = self.clone();
        tokio::spawn(async move {
            let _place = place;
            let Ok(_turn) = cache.running.acquire().await else { return };
            let result = cache.origin.ask(&parts, parts.headers.clone(), BufferedBody::Whole(Bytes::new())).await;
            let had_failed = cache.fails.swap(result.is_err(), Ordering::Relaxed);
            match result {
                Err(error) if !had_failed => {
                    tracing::warn!(%error, url = %cache.origin.url, "cannot warm another cache: it does not respond");
                }
                Ok(_) if had_failed => tracing::info!(url = %cache.origin.url, "the cache to warm is reachable again"),
                _ => {}
            }
        });
    }
}
