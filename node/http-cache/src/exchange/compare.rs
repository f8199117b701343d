//! Measures the cache's accuracy (rule R5, samples): a sample of the hits is compared with the origin's current
//! response.

use std::time::{Duration, SystemTime};

use bytes::Bytes;
use hyper::{StatusCode, http::request};
use tokio::time::{Instant, sleep};

use super::{Exchange, Found};
use crate::{
    freshness::Decision,
    load::is_failure,
    origin::{BufferedBody, only},
    request_headers::is_credential,
    request_key,
    storage::Comparison,
    stored::CachedResponse,
};

/// A response that has just changed differs until its invalidation arrives. Only a difference that lasts longer counts.
const INVALIDATION_DELAY: Duration = Duration::from_secs(2);

impl Exchange {
    pub(super) fn is_sampled(&self) -> bool {
        let one_in = self.upstream.settings.compare_one_in;
        one_in > 0
            && !self.request.is_post()
            && rand::random_ratio(1, one_in)
            // The comparison request carries no credentials, so the origin would reject it.
            && !self.request.to_origin.headers.keys().any(|name| is_credential(name.as_str()))
            && self.upstream.has_spare_capacity()
    }

    /// Compares a hit with the origin's response, and deletes the cached response if the difference persists.
    pub(super) async fn compare(self, found: Found) {
        let Some(cached) = found.response else { return };
        // The other headers of this client must not change the origin's response.
        let vary = found.variants.map_or_default(|variants| variants.headers);
        let Some(request) = only(&self.request.to_origin, &self.request.selecting(&vary)) else { return };
        let Some(mut is_equal) = self.is_current(&request, &cached).await else { return };
        if !is_equal {
            sleep(INVALIDATION_DELAY).await;
            let Ok(again) = self.find().await else { return };
            is_equal = again.response.is_none_or(|response| {
                response.id != cached.id
                    || matches!(response.freshness.decide(&request, SystemTime::now()), Decision::Confirm)
            });
        }
        self.upstream.cluster.count_comparison(if is_equal { Comparison::Equal } else { Comparison::Different });
        if !is_equal {
            tracing::info!(key = %self.key.escape_ascii(), "the cached response differed from the origin's");
            let _ = self.storage.delete(self.key.clone()).await;
            self.expire_body(cached.id).await;
        }
    }

    /// Whether the origin still has the same response. `None` if the request failed.
    async fn is_current(&self, request: &request::Parts, cached: &CachedResponse) -> Option<bool> {
        let upstream = &self.upstream;
        let conditions = cached.freshness.conditions(request);
        let response =
            upstream.send(request, conditions, BufferedBody::Whole(Bytes::new()), Instant::now()).await.ok()?;
        match response.status() {
            StatusCode::NOT_MODIFIED => return Some(true),
            status if is_failure(status) => return None,
            _ => {}
        }
        let read = self.read_body(response.into_body()).await;
        let (BufferedBody::Whole(body), _reservation) = read.ok()? else { return None };
        Some(self.storage.get(request_key::of_body(&self.key, cached.id)).await.ok()?? == body)
    }
}
