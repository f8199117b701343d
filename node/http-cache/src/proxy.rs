//! What happens to each request.

use std::{
    convert::Infallible,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, SystemTime},
};

use bytes::Bytes;
use http_body_util::BodyExt;
use hyper::{
    HeaderMap, Method, Request, Response, StatusCode,
    body::{Body as _, Incoming},
    header::{self, HeaderValue},
    http::{request, response},
    server::conn::http1,
    service::service_fn,
};
use hyper_util::rt::{TokioIo, TokioTimer};
use mizuya_wire::settings::{Origin as Settings, RequestBodies};
use tokio::{
    net::TcpStream,
    sync::{OwnedSemaphorePermit, Semaphore},
    task::{JoinError, JoinHandle},
    time::{Instant, sleep, timeout},
};

use super::{
    Storage,
    freshness::{Decision, Freshness, vary, wants_only_kept},
    load::{Busy, Load, is_overload},
    origin::{
        ANSWER_TIMEOUT, Body, Collected, Error, Origin, SOCKET_BUFFER, collect, full, passed_on, remove_hop_by_hop,
    },
    request_key,
    stored::{Answer, Stored, Variants},
    warm::{self, OtherCache},
};

/// Longest body that is kept.
const MAX_BODY: usize = 8 << 20;
/// A body up to this length needs no place in memory: the socket's buffer takes all of it.
const SHORT_BODY: usize = SOCKET_BUFFER / 2;
/// Longest body of a request that is compared with others.
const MAX_REQUEST_BODY: usize = 1 << 20;
/// Between two looks at an answer that another request brings.
const PAUSES: (Duration, Duration) = (Duration::from_millis(5), Duration::from_millis(100));
/// After this time a request asks the service itself.
const MAX_WAIT_FOR_OTHER_REQUEST: Duration = ANSWER_TIMEOUT;
/// If a node ends while it asks the service, another one does after this time. Until it has the answer, it extends the time.
const CLAIM: Duration = Duration::from_secs(15);
const EXTEND_INTERVAL: Duration = Duration::from_secs(5);
/// How long the body of an answer stays that was replaced or has ended.
const OLD_BODY: Duration = Duration::from_secs(10);
/// How long requests don't wait for each other after an answer that can't be kept.
const NOT_CACHEABLE_FOR: Duration = Duration::from_secs(10);
const HEADER_TIMEOUT: Duration = Duration::from_secs(30);
/// How often a body may be in memory while it is passed between nodes.
const COPIES: usize = 3;
/// KiB that there must be for the longest one.
pub const MIN_MEMORY: usize = ((MAX_BODY * COPIES) >> 10) + 1;
/// How long a body waits for a place in memory.
const PLACE_TIMEOUT: Duration = Duration::from_secs(10);

/// One service, and the answers of it that the cache has.
pub struct Proxy {
    pub(super) settings: Settings,
    origin: Origin,
    others: Vec<Arc<OtherCache>>,
    pub(super) load: Arc<Load>,
    pub(super) storage: Arc<dyn Storage>,
    memory: Arc<Semaphore>,
    /// Of clients, and to the service.
    requests: AtomicU64,
    origin_requests: AtomicU64,
}

/// Serves one connection of a client until its end.
pub async fn serve_connection(stream: TcpStream, proxy: Arc<Proxy>) {
    let service = service_fn(move |request| {
        let proxy = proxy.clone();
        async move { Ok::<_, Infallible>(proxy.respond(request).await) }
    });
    let mut connection = http1::Builder::new();
    connection.timer(TokioTimer::new()).header_read_timeout(HEADER_TIMEOUT).max_buf_size(SOCKET_BUFFER);
    if let Err(error) = connection.serve_connection(TokioIo::new(stream), service).await {
        tracing::debug!(%error, "an HTTP connection broke");
    }
}

/// What the cache has for a request.
pub(super) struct Found {
    /// On which headers its answer depends.
    variants: Option<Variants>,
    pub(super) stored: Option<Stored>,
    /// The answer that was there until one of its tags ended.
    ended: Option<u64>,
}

/// A request whose answer others may share.
pub(super) struct Shared {
    pub(super) key: Bytes,
    /// The key that says who asks the service, and what this request writes there.
    lock: Bytes,
    token: Bytes,
    /// As the client has sent it.
    client: request::Parts,
    /// As it is sent on: without what concerns this client only.
    pub(super) asks: request::Parts,
    pub(super) body: Bytes,
    begun: Instant,
    /// No client waits for the response.
    is_prefetch: bool,
}

impl Shared {
    fn new(key: Bytes, client: request::Parts, body: Bytes) -> Arc<Self> {
        let mut asks = client.clone();
        if asks.method == Method::HEAD {
            asks.method = Method::GET;
        }
        let purpose = asks.headers.remove(warm::PURPOSE);
        for name in [header::IF_NONE_MATCH, header::IF_MODIFIED_SINCE, header::FORWARDED, header::HOST] {
            asks.headers.remove(name);
        }
        // Answers may depend on them, and anybody can set them.
        let forwarded: Vec<_> =
            asks.headers.keys().filter(|name| name.as_str().starts_with("x-forwarded-")).cloned().collect();
        for name in forwarded {
            asks.headers.remove(name);
        }
        Arc::new(Self {
            lock: request_key::of_lock(&key),
            token: Bytes::from(rand::random::<u128>().to_string()),
            key,
            client,
            asks,
            body,
            begun: Instant::now(),
            is_prefetch: purpose.is_some_and(|purpose| purpose.as_bytes().starts_with(warm::PREFETCH.as_bytes())),
        })
    }
}

impl Proxy {
    /// `memory`: KiB of bodies that may be here at a time, for all services. The error says what is wrong with the address.
    pub fn new(settings: Settings, storage: Arc<dyn Storage>, memory: Arc<Semaphore>) -> Result<Self, Error> {
        let authorities = settings.ca_certificate.as_deref();
        Ok(Self {
            origin: Origin::new(&settings.url, authorities)?,
            others: settings.warm_caches.iter().filter_map(|url| OtherCache::new(url, authorities)).collect(),
            load: Load::new(settings.max_concurrent_requests),
            settings,
            storage,
            memory,
            requests: AtomicU64::new(0),
            origin_requests: AtomicU64::new(0),
        })
    }

    /// Changes `max_concurrent_requests`.
    pub fn set_limit(&self, limit: Option<u32>) {
        self.load.set_limit(limit);
    }

    /// Requests of clients.
    pub fn requests(&self) -> u64 {
        self.requests.load(Ordering::Relaxed)
    }

    /// Requests to the service.
    pub fn origin_requests(&self) -> u64 {
        self.origin_requests.load(Ordering::Relaxed)
    }

    async fn respond(self: Arc<Self>, request: Request<Incoming>) -> Response<Body> {
        self.requests.fetch_add(1, Ordering::Relaxed);
        let (mut parts, body) = request.into_parts();
        remove_hop_by_hop(&mut parts.headers);
        let is_json = || {
            parts.headers.get(header::CONTENT_TYPE).is_some_and(|kind| kind.as_bytes().starts_with(b"application/json"))
        };
        match (request_key::of_request(&self.settings.name, &parts), &self.settings.request_bodies) {
            (Some(key), _) if body.is_end_stream() => self.share(Shared::new(key, parts, Bytes::new())).await,
            (_, Some(rules)) if parts.method == Method::POST && is_json() => {
                self.respond_to_json(parts, body, rules).await
            }
            // What it changes is forgotten even if the client doesn't wait for the answer.
            _ => finished(tokio::spawn(async move { self.pass_on(&parts, passed_on(body)).await })).await,
        }
    }

    async fn respond_to_json(
        self: &Arc<Self>,
        parts: request::Parts,
        body: Incoming,
        rules: &RequestBodies,
    ) -> Response<Body> {
        let (body, _place) = self.read(body, MAX_REQUEST_BODY).await;
        match body {
            Ok(Collected::Whole(body)) => match request_key::of_body(&self.settings.name, &parts, &body, rules) {
                Some(key) => self.share(Shared::new(key, parts, body)).await,
                None => self.pass_on(&parts, full(body)).await,
            },
            Ok(Collected::Long(body)) => self.pass_on(&parts, body).await,
            Err(error) => failed(&error),
        }
    }

    /// A request that concerns nobody else. If it changes something, the kept answer for its address ends (RFC 9111, 4.4).
    async fn pass_on(&self, parts: &request::Parts, body: Body) -> Response<Body> {
        if parts.method.is_safe() && wants_only_kept(&parts.headers) {
            return not_kept();
        }
        match self.send(parts, parts.headers.clone(), body, Instant::now()).await {
            Ok(answer) => {
                self.forget_changed(parts, answer.status()).await;
                marked(answer.map(passed_on), "fwd=bypass")
            }
            Err(error) => failed(&error),
        }
    }

    async fn forget_changed(&self, parts: &request::Parts, status: StatusCode) {
        if (status.is_success() || status.is_redirection()) && !parts.method.is_safe() {
            let key = request_key::of_path(&self.settings.name, parts);
            // Whoever asks now may get the answer of before, and must not keep it.
            self.storage.delete(request_key::of_lock(&key)).await;
            self.storage.delete(key).await;
        }
    }

    async fn share(self: &Arc<Self>, request: Arc<Shared>) -> Response<Body> {
        let mut pause = PAUSES.0;
        loop {
            let Found { variants, stored, ended } = self.find(&request).await;
            let is_refused = request.is_prefetch && !self.load.may_renew(self.storage.nodes());
            let mut old = None;
            match stored {
                Some(Stored::NotCacheable) if !is_refused => {
                    return self.pass_on(&request.client, full(request.body.clone())).await;
                }
                Some(Stored::Answer(answer)) => match answer.freshness.decide(&request.asks, SystemTime::now()) {
                    Decision::Use(parts) => {
                        if let Some(response) = self.answer(&request, parts, &answer, "hit").await {
                            if self.is_compared(&request) {
                                tokio::spawn(self.clone().compare(request, variants, answer));
                            }
                            return response;
                        }
                    }
                    Decision::UseAndRenew(parts) => {
                        if let Some(response) = self.answer(&request, parts, &answer, "hit; fwd=stale").await {
                            if self.load.may_renew(self.storage.nodes()) && self.claim(&request).await {
                                tokio::spawn(self.clone().renew(request, variants, Some(answer)));
                            }
                            return response;
                        }
                    }
                    Decision::Confirm => old = Some(answer),
                },
                _ => {}
            }
            if is_refused {
                return failed(&Busy.into());
            }
            if wants_only_kept(&request.client.headers) {
                return not_kept();
            }
            if request.begun.elapsed() > MAX_WAIT_FOR_OTHER_REQUEST || self.claim(&request).await {
                if let Some(id) = ended {
                    self.forget_body(&request, id).await;
                }
                // It continues if the client doesn't wait for it, because others do.
                let renewal = tokio::spawn(self.clone().renew(request.clone(), variants, old.clone()));
                return self.first_answer(&request, renewal, old).await;
            }
            if old.as_ref().is_some_and(|old| request.begun.elapsed() > self.load.patience(old.took))
                && let Some(response) = self.answer_if_error(&request, old.as_deref(), SystemTime::now()).await
            {
                return response;
            }
            sleep(pause).await;
            pause = PAUSES.1.min(pause * 2);
        }
    }

    /// The new answer, or an old one if the service takes much longer than usual.
    async fn first_answer(
        &self,
        request: &Shared,
        mut renewal: JoinHandle<Response<Body>>,
        old: Option<Box<Answer>>,
    ) -> Response<Body> {
        if let Some(old) = &old {
            if let Ok(response) = timeout(self.load.patience(old.took), finished(&mut renewal)).await {
                return response;
            }
            if let Some(response) = self.answer_if_error(request, Some(old), SystemTime::now()).await {
                return response;
            }
        }
        finished(renewal).await
    }

    /// A client that has just found the answer may still need its body.
    pub(super) async fn forget_body(&self, request: &Shared, id: u64) {
        self.storage.extend(request_key::of_answer_body(&request.key, id), OLD_BODY).await;
    }

    pub(super) async fn find(&self, request: &Shared) -> Found {
        let read = async |key| self.storage.get(key).await.and_then(|bytes| Stored::decode(&bytes));
        let (variants, stored) = match read(request.key.clone()).await {
            Some(Stored::Variants(variants)) => {
                let key = request_key::of_variant(&request.key, &variants, &request.asks);
                (Some(variants), read(key).await)
            }
            stored => (None, stored),
        };
        match stored {
            Some(Stored::Answer(answer)) if !self.is_tagged_as_before(&answer).await => {
                Found { variants, stored: None, ended: Some(answer.id) }
            }
            stored => Found { variants, stored, ended: None },
        }
    }

    /// Asks the service while nobody else does, and keeps its answer.
    async fn renew(
        self: Arc<Self>,
        request: Arc<Shared>,
        variants: Option<Variants>,
        old: Option<Box<Answer>>,
    ) -> Response<Body> {
        let extend = async {
            loop {
                sleep(EXTEND_INTERVAL).await;
                self.storage.extend(request.lock.clone(), CLAIM).await;
            }
        };
        let response = tokio::select! {
            response = self.ask(&request, variants, old) => response,
            never = extend => never,
        };
        if self.is_first(&request).await {
            self.storage.delete(request.lock.clone()).await;
        }
        response
    }

    /// Whether this request is the one that asks the service from now on.
    async fn claim(&self, request: &Shared) -> bool {
        self.storage.claim(request.lock.clone(), request.token.clone(), CLAIM).await
    }

    /// Whether this request is still the one that asks, and nothing was changed meanwhile.
    async fn is_first(&self, request: &Shared) -> bool {
        self.storage.get(request.lock.clone()).await.is_some_and(|token| token == request.token)
    }

    async fn ask(&self, request: &Shared, variants: Option<Variants>, old: Option<Box<Answer>>) -> Response<Body> {
        let now = SystemTime::now();
        let plain = || request.asks.headers.clone();
        let conditions = old.as_ref().map_or_else(plain, |old| old.freshness.conditions(&request.asks, now));
        if !self.load.may_renew(self.storage.nodes())
            && let Some(response) = self.answer_if_error(request, old.as_deref(), now).await
        {
            return response;
        }
        let sent = Instant::now();
        let answer = self.send_shared(request, conditions.clone()).await;
        let answer = match answer {
            Ok(answer) if answer.status() == StatusCode::NOT_MODIFIED => {
                let confirmed =
                    old.as_ref().and_then(|old| old.freshness.confirmed(&request.asks, &conditions, answer, now));
                if let (Some((freshness, keeps, parts)), Some(old)) = (confirmed, &old) {
                    let response = self.answer(request, parts.clone(), old, "hit; fwd=stale; fwd-status=304").await;
                    if let Some(response) = response {
                        self.storage.extend(request_key::of_answer_body(&request.key, old.id), keeps).await;
                        let answer = Answer { freshness, ..(**old).clone() };
                        self.store(request, variants, &parts, Stored::Answer(Box::new(answer)), keeps).await;
                        return response;
                    }
                }
                // It meant another answer.
                self.send_shared(request, plain()).await
            }
            answer => answer,
        };
        let failure = match answer {
            Ok(answer) if !answer.status().is_server_error() && !is_overload(answer.status()) => {
                return self.keep(request, variants, old, answer, sent).await;
            }
            failure => failure,
        };
        if let Some(response) = self.answer_if_error(request, old.as_deref(), now).await {
            return response;
        }
        failure.map_or_else(|error| failed(&error), |answer| marked(answer.map(passed_on), "fwd=miss"))
    }

    /// An old answer that may be used because there is no new one.
    async fn answer_if_error(&self, request: &Shared, old: Option<&Answer>, now: SystemTime) -> Option<Response<Body>> {
        let parts = old?.freshness.answer_if_error(&request.asks, now)?;
        self.answer(request, parts, old?, "hit; fwd=stale").await
    }

    async fn send_shared(&self, request: &Shared, headers: HeaderMap) -> Result<Response<Incoming>, Error> {
        let answer = self.send(&request.asks, headers, full(request.body.clone()), request.begun).await?;
        self.forget_changed(&request.asks, answer.status()).await;
        Ok(answer)
    }

    /// Sends a request to the service as soon as it has time for it.
    pub(super) async fn send(
        &self,
        parts: &request::Parts,
        headers: HeaderMap,
        body: Body,
        begun: Instant,
    ) -> Result<Response<Incoming>, Error> {
        let _place = self.load.enter(self.storage.nodes(), begun).await?;
        self.origin_requests.fetch_add(1, Ordering::Relaxed);
        let sent = Instant::now();
        let answer = self.origin.ask(parts, headers, body).await?;
        self.load.took(sent.elapsed());
        self.load.answered(answer.status(), answer.headers());
        Ok(answer)
    }

    async fn keep(
        &self,
        request: &Shared,
        variants: Option<Variants>,
        old: Option<Box<Answer>>,
        answer: Response<Incoming>,
        sent: Instant,
    ) -> Response<Body> {
        let (parts, body) = answer.into_parts();
        let kept =
            self.freshness(request, &parts, SystemTime::now()).filter(|_| !Self::has_too_many_tags(&parts.headers));
        let most = self.most_kept();
        let Some((freshness, keeps)) = kept.filter(|_| body.size_hint().lower() <= most as u64) else {
            self.store(request, None, &parts, Stored::NotCacheable, NOT_CACHEABLE_FOR).await;
            return marked(Response::from_parts(parts, passed_on(body)), "fwd=miss");
        };
        match self.read(body, most).await {
            (Ok(Collected::Whole(body)), place) => {
                let took = sent.elapsed().as_millis() as u64;
                let answer = Answer { freshness, length: body.len(), id: rand::random(), tags: Vec::new(), took };
                self.storage.set(request_key::of_answer_body(&request.key, answer.id), body.clone(), keeps).await;
                self.store(request, variants, &parts, Stored::Answer(Box::new(answer)), keeps).await;
                if let Some(old) = old {
                    self.forget_body(request, old.id).await;
                }
                answered(&request.client, parts, body, "fwd=miss; stored", place)
            }
            (Ok(Collected::Long(body)), place) => {
                self.store(request, None, &parts, Stored::NotCacheable, NOT_CACHEABLE_FOR).await;
                marked(Response::from_parts(parts, with_place(body, place)), "fwd=miss")
            }
            (Err(error), _) => failed(&error),
        }
    }

    /// Longest body that is kept here.
    pub(super) fn most_kept(&self) -> usize {
        MAX_BODY.min(self.storage.max_value() / 2)
    }

    /// A body, and its place in memory if it is not short. One that is long without a place came while slow clients had all of them.
    pub(super) async fn read(
        &self,
        body: Incoming,
        most: usize,
    ) -> (Result<Collected, Error>, Option<OwnedSemaphorePermit>) {
        let length = body.size_hint().upper().map_or(most, |length| most.min(length as usize));
        // Many don't say how long they are.
        let rest = match collect(body, SHORT_BODY).await {
            Ok(Collected::Long(rest)) => rest,
            short => return (short, None),
        };
        let Some(mut place) = self.place(length).await else { return (Ok(Collected::Long(rest)), None) };
        let body = collect(rest, most).await;
        if let Ok(Collected::Whole(body)) = &body {
            drop(place.split(place.num_permits().saturating_sub(kib(body.len()) as usize)));
        }
        (body, Some(place))
    }

    /// None: the answer is not kept. Answers to requests with a body say little about this, so the settings do.
    fn freshness(&self, request: &Shared, parts: &response::Parts, now: SystemTime) -> Option<(Freshness, Duration)> {
        let kind = parts.headers.get(header::CONTENT_TYPE).map(HeaderValue::as_bytes).unwrap_or_default();
        if kind.starts_with(b"text/event-stream") {
            return None;
        }
        let Some(rules) = self.settings.request_bodies.as_ref().filter(|_| request.asks.method == Method::POST) else {
            return Freshness::new(&request.asks, parts, now);
        };
        (parts.status == StatusCode::OK).then(|| Freshness::for_a_time(&request.asks, parts, rules.ttl, now))?
    }

    /// Not if something was changed while the service was asked.
    async fn store(
        &self,
        request: &Shared,
        known: Option<Variants>,
        parts: &response::Parts,
        mut stored: Stored,
        keeps: Duration,
    ) {
        if let Stored::Answer(answer) = &mut stored {
            answer.tags = self.tags(&parts.headers, keeps).await;
        }
        if !self.is_first(request).await {
            return;
        }
        let is_answer = matches!(stored, Stored::Answer(_)) && request.asks.method != Method::POST;
        let headers = if is_answer { vary(&parts.headers) } else { Vec::new() };
        // Caches that warm each other must not continue for ever.
        for other in self.others.iter().filter(|_| is_answer && !request.is_prefetch) {
            other.announce(&request.asks, &headers);
        }
        if headers.is_empty() {
            self.storage.set(request.key.clone(), stored.encode(), keeps).await;
        } else {
            let known = known.filter(|known| known.headers == headers);
            let variants = known.unwrap_or_else(|| Variants { headers, id: rand::random() });
            let key = request_key::of_variant(&request.key, &variants, &request.asks);
            self.storage.set(key, stored.encode(), keeps).await;
            self.storage.set(request.key.clone(), Stored::Variants(variants).encode(), keeps).await;
        }
        // Whatever was changed since the last look was deleted before this was stored.
        if !self.is_first(request).await {
            self.storage.delete(request.key.clone()).await;
        }
    }

    /// A place in memory for a body. None: slow clients have all of them.
    async fn place(&self, bytes: usize) -> Option<OwnedSemaphorePermit> {
        timeout(PLACE_TIMEOUT, self.memory.clone().acquire_many_owned(kib(bytes))).await.ok()?.ok()
    }

    /// None: the body is not there any more. While slow clients have all places, the service answers itself.
    async fn answer(
        &self,
        request: &Shared,
        parts: response::Parts,
        answer: &Answer,
        how: &'static str,
    ) -> Option<Response<Body>> {
        let mut place = None;
        if answer.length > SHORT_BODY {
            place = self.place(answer.length).await;
            if place.is_none() {
                return Some(self.pass_on(&request.client, full(request.body.clone())).await);
            }
        }
        let body = self.storage.get(request_key::of_answer_body(&request.key, answer.id)).await?;
        Some(answered(&request.client, parts, body, how, place))
    }
}

/// What a body takes while it is passed between nodes.
fn kib(bytes: usize) -> u32 {
    ((bytes.min(MAX_BODY) * COPIES) >> 10) as u32 + 1
}

async fn finished(task: impl Future<Output = Result<Response<Body>, JoinError>>) -> Response<Body> {
    task.await.unwrap_or_else(|error| failed(&error.into()))
}

/// With the header of RFC 9211, by which people see what the cache did.
fn marked(mut response: Response<Body>, how: &'static str) -> Response<Body> {
    if let Ok(value) = HeaderValue::from_str(&format!("mizuya; {how}")) {
        response.headers_mut().insert("cache-status", value);
    }
    response
}

/// A kept answer. A client that has it already gets no body.
fn answered(
    client: &request::Parts,
    mut parts: response::Parts,
    body: Bytes,
    how: &'static str,
    mut place: Option<OwnedSemaphorePermit>,
) -> Response<Body> {
    // From here on there is only this copy.
    if let Some(place) = &mut place {
        drop(place.split(place.num_permits() / COPIES * (COPIES - 1)));
    }
    let text = |headers: &HeaderMap, name| headers.get(name).and_then(|value| value.to_str().ok()).map(str::to_owned);
    let etag = text(&parts.headers, header::ETAG);
    let known = text(&client.headers, header::IF_NONE_MATCH).unwrap_or_default();
    let weak = |tag: &str| tag.trim().trim_start_matches("W/").to_owned();
    let has_tag = etag.is_some_and(|etag| known.split(',').any(|tag| tag.trim() == "*" || weak(tag) == weak(&etag)));
    // Clients repeat the time that they were told.
    let is_unchanged = || {
        let since = client.headers.get(header::IF_MODIFIED_SINCE);
        known.is_empty() && since.is_some() && since == parts.headers.get(header::LAST_MODIFIED)
    };
    let has_it = parts.status == StatusCode::OK && (has_tag || is_unchanged());
    if has_it {
        parts.status = StatusCode::NOT_MODIFIED;
        parts.headers.remove(header::CONTENT_LENGTH);
        return marked(Response::from_parts(parts, full(Bytes::new())), how);
    }
    parts.headers.insert(header::CONTENT_LENGTH, HeaderValue::from(body.len()));
    let body = if client.method == Method::HEAD { Bytes::new() } else { body };
    marked(Response::from_parts(parts, with_place(full(body), place)), how)
}

/// The first part keeps the place until the client has it. It is the whole body, or what was read of a longer one.
fn with_place(body: Body, mut place: Option<OwnedSemaphorePermit>) -> Body {
    let body = body.map_frame(move |frame| {
        frame.map_data(|part| match place.take() {
            Some(place) => Bytes::from_owner(Placed { part, _place: place }),
            None => part,
        })
    });
    body.boxed()
}

struct Placed {
    part: Bytes,
    _place: OwnedSemaphorePermit,
}

impl AsRef<[u8]> for Placed {
    fn as_ref(&self) -> &[u8] {
        &self.part
    }
}

/// For `only-if-cached` (RFC 9111, 5.2.1.7).
fn not_kept() -> Response<Body> {
    let mut response = Response::new(full("the cache has no response that can be used\n".to_owned()));
    *response.status_mut() = StatusCode::GATEWAY_TIMEOUT;
    marked(response, "detail=only-if-cached")
}

fn failed(error: &Error) -> Response<Body> {
    let mut text = format!("the service behind the cache does not answer: {error}");
    let mut cause = error.source();
    while let Some(inner) = cause {
        text = format!("{text}: {inner}");
        cause = inner.source();
    }
    let mut response = Response::new(full(text + "\n"));
    *response.status_mut() = StatusCode::BAD_GATEWAY;
    if error.is::<Busy>() {
        *response.status_mut() = StatusCode::SERVICE_UNAVAILABLE;
        response.headers_mut().insert(header::RETRY_AFTER, HeaderValue::from_static("1"));
    }
    marked(response, "fwd=miss")
}
