//! One origin with its settings and limits, which all requests for it share.

use std::{
    collections::BTreeSet,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use hyper::{HeaderMap, Method, Response, body::Incoming, http::request};
use mizuya_settings::Origin as Settings;
use mizuya_wire::stats::OriginTraffic;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::{
    base_url::BaseUrl,
    body_memory::BodyMemory,
    fallback::FallbackCache,
    forwarded::{LOCATIONS, PublicAddress, is_client_address},
    freshness::has_directive,
    invalidations::{Invalidations, Scope},
    load::{Load, MAX_QUEUE_WAIT},
    origin::{Body, BufferedBody, Error, Origin, passed_on},
    request_headers::HeaderRules,
    request_key,
    response::{failed, not_cached, with_status},
    storage::Cluster,
    warm::OtherCache,
};

/// Limits on the names that an origin's statistics show. Clients choose them.
const MAX_KEYED_HEADERS: usize = 16;
const MAX_HEADER_NAME: usize = 64;

/// Memory that all origins of a node share.
#[derive(Clone)]
pub struct Resources {
    pub body_memory: Arc<BodyMemory>,
    pub fallback: Arc<FallbackCache>,
}

pub(crate) struct Upstream {
    pub(crate) settings: Settings,
    pub(crate) header_rules: HeaderRules,
    pub(crate) cluster: Arc<dyn Cluster>,
    pub(crate) fallback: Arc<FallbackCache>,
    pub(crate) invalidations: Invalidations,
    pub(crate) memory: Arc<BodyMemory>,
    pub(crate) load: Arc<Load>,
    pub(crate) warm_caches: Vec<Arc<OtherCache>>,
    /// The origin's name, its connection failures and its keyed headers. The proxy counts the requests.
    pub(crate) traffic: Mutex<OriginTraffic>,
    origin: Origin,
    pub(crate) sent: AtomicU64,
}

impl Upstream {
    pub(crate) fn new(settings: Settings, cluster: Arc<dyn Cluster>, resources: Resources) -> Result<Self, Error> {
        Ok(Self {
            origin: Origin::new(&settings.url, &settings)?,
            warm_caches: settings.warm_caches.iter().filter_map(|url| OtherCache::new(url, &settings)).collect(),
            header_rules: HeaderRules::new(&settings.ignore_headers),
            invalidations: Invalidations::new(&settings.name, cluster.clone()),
            load: Load::new(settings.max_concurrent_requests),
            memory: resources.body_memory,
            fallback: resources.fallback,
            traffic: Mutex::new(OriginTraffic { name: settings.name.clone(), ..OriginTraffic::default() }),
            sent: AtomicU64::new(0),
            settings,
            cluster,
        })
    }

    /// Counts the unknown headers that have split the cache for a request. A new name displaces the rarest.
    pub(crate) fn count_keyed(&self, names: &[String]) {
        for name in names.iter().filter(|name| !is_client_address(name) && name.len() <= MAX_HEADER_NAME) {
            let counts = &mut self.traffic.lock().keyed_headers;
            if counts.len() >= MAX_KEYED_HEADERS && !counts.contains_key(name) {
                let rarest = counts.iter().min_by_key(|(_, count)| **count).map(|(name, _)| name.clone());
                counts.retain(|name, _| Some(name) != rarest.as_ref());
            }
            *counts.entry(name.clone()).or_default() += 1;
        }
    }

    pub(crate) fn url(&self) -> &BaseUrl {
        &self.origin.url
    }

    /// Whether the origin has capacity for a request that no client depends on.
    pub(crate) fn has_spare_capacity(&self) -> bool {
        self.load.may_renew(self.cluster.nodes())
    }

    /// The longest time that [`Self::send`] waits for a response.
    pub(crate) fn max_latency(&self) -> Duration {
        MAX_QUEUE_WAIT + self.settings.timeout
    }

    /// Sends a request as soon as the concurrency limit allows it. A successful write invalidates the response for its
    /// URL, and for the URLs that its response names (RFC 9111, 4.4).
    pub(crate) async fn send(
        &self,
        parts: &request::Parts,
        headers: HeaderMap,
        body: BufferedBody,
        arrived: Instant,
    ) -> Result<Response<Incoming>, Error> {
        let place = self.load.enter(self.cluster.nodes(), arrived).await?;
        self.sent.fetch_add(1, Ordering::Relaxed);
        let sent = Instant::now();
        let response = self.origin.ask(parts, headers, body).await.inspect_err(|error| {
            if let Some(cause) = crate::origin::connect_failure(error) {
                let mut traffic = self.traffic.lock();
                traffic.connect_failures += 1;
                traffic.connect_error = cause;
            }
        })?;
        let status = response.status();
        self.load.took(sent.elapsed());
        self.load.answered(status, response.headers());
        drop(place);
        if !parts.method.is_safe() && (status.is_success() || status.is_redirection()) {
            let name = &self.settings.name;
            let public = PublicAddress::of(&parts.headers);
            let urls = LOCATIONS
                .into_iter()
                .filter_map(|header| str::from_utf8(response.headers().get(header)?.as_bytes()).ok());
            let paths = urls.flat_map(|url| public.paths_of(url, self.url()));
            let mut keys: BTreeSet<_> = paths.map(|path| request_key::of_target(name, &path)).collect();
            keys.insert(request_key::of_path(name, parts));
            // Otherwise each miss of a POST would invalidate all others.
            let keeps_posts = parts.method == Method::POST && self.settings.request_bodies.is_some();
            let scope = if keeps_posts { Scope::Get } else { Scope::Url };
            for key in keys {
                let _ = scope.delete(&*self.fallback, &key).await;
                self.invalidations.invalidate(key, scope).await;
            }
        }
        Ok(response)
    }

    /// Forwards a request unchanged, and streams the response without caching it.
    pub(crate) async fn bypass(&self, parts: &request::Parts, body: BufferedBody) -> Response<Body> {
        if parts.method.is_safe() && has_directive(&parts.headers, "only-if-cached") {
            return not_cached();
        }
        match self.send(parts, parts.headers.clone(), body, Instant::now()).await {
            Ok(response) => with_status(response.map(passed_on), "fwd=bypass"),
            Err(error) => failed(&error),
        }
    }
}
