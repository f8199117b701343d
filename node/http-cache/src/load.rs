//! An adaptive concurrency limit for requests to an origin: halved on overload, and raised gradually again (rule R4,
//! limited fills).

use std::{
    sync::Arc,
    time::{Duration, SystemTime},
};

use hyper::{HeaderMap, StatusCode, header};
use mizuya_limits::AdaptiveTimeout;
use parking_lot::Mutex;
use tokio::{
    sync::Notify,
    time::{Instant, timeout_at},
};

/// How long optional requests pause after an overload: the default without `Retry-After`, and the maximum.
const REST: Duration = Duration::from_secs(1);
const LONGEST_REST: Duration = Duration::from_mins(1);
/// How long a request waits for a slot.
pub(crate) const MAX_QUEUE_WAIT: Duration = Duration::from_secs(10);
/// An overload halves the effective limit. Each success adds 0.5 % of the configured limit, so 100 responses restore
/// it.
const AFTER_OVERLOAD: f64 = 0.5;
const AFTER_RESPONSE: f64 = 0.005;

/// An origin counts as hung when its latency exceeds this multiple of its p99, and a second.
const HUNG_FACTOR: u32 = 3;

/// This node's in-flight requests to an origin. Each node may use its share of the limit.
pub(crate) struct Load {
    state: Mutex<LoadState>,
    /// Makes waiting fair: the holder gets the next free slot.
    turn: tokio::sync::Mutex<()>,
    freed: Notify,
}

struct LoadState {
    /// The limit for all nodes together. `None`: unlimited.
    limit: Option<u32>,
    running: usize,
    /// The fraction of the limit that is currently in effect.
    accepts: f64,
    /// When the effective limit was last halved.
    halved: Option<Instant>,
    /// Optional requests are paused until this time, after an overload.
    rests_until: Option<Instant>,
    /// For the time until a response begins.
    timeout: AdaptiveTimeout,
}

impl LoadState {
    /// Returns this node's current number of slots: its share of the effective limit.
    fn places(&self, nodes: usize) -> usize {
        let Some(limit) = self.limit else { return usize::MAX };
        (f64::from(limit) / nodes.max(1) as f64 * self.accepts).ceil() as usize
    }
}

/// A request has timed out waiting for a slot.
#[derive(Debug, thiserror::Error)]
#[error("too many pending requests (maxConcurrentRequests)")]
pub(crate) struct Busy;

/// The slot of an in-flight request, released on drop.
pub(crate) struct Place(Arc<Load>);

impl Drop for Place {
    fn drop(&mut self) {
        self.0.state.lock().running -= 1;
        self.0.freed.notify_one();
    }
}

impl Load {
    pub(crate) fn new(limit: Option<u32>) -> Arc<Self> {
        let state = LoadState {
            limit,
            running: 0,
            accepts: 1.0,
            halved: None,
            rests_until: None,
            timeout: AdaptiveTimeout::new(0.99, HUNG_FACTOR, Duration::from_secs(1)),
        };
        Arc::new(Self { state: Mutex::new(state), turn: tokio::sync::Mutex::default(), freed: Notify::new() })
    }

    pub(crate) fn set_limit(&self, limit: Option<u32>) {
        self.state.lock().limit = limit;
        self.freed.notify_one();
    }

    /// Waits for a slot. The timeout counts from `begun`, when the client's request arrived.
    pub(crate) async fn enter(self: &Arc<Self>, nodes: usize, begun: Instant) -> Result<Place, Busy> {
        let entered = async {
            let _turn = self.turn.lock().await;
            loop {
                let freed = self.freed.notified();
                if let Some(place) = self.try_enter(nodes) {
                    return place;
                }
                freed.await;
            }
        };
        timeout_at(begun + MAX_QUEUE_WAIT, entered).await.map_err(|_| Busy)
    }

    fn try_enter(self: &Arc<Self>, nodes: usize) -> Option<Place> {
        let mut state = self.state.lock();
        let is_free = state.running < state.places(nodes);
        is_free.then(|| {
            state.running += 1;
            Place(self.clone())
        })
    }

    /// Whether the origin has spare capacity for an optional request, such as a background revalidation.
    pub(crate) fn may_renew(&self, nodes: usize) -> bool {
        let state = self.state.lock();
        state.rests_until.is_none_or(|until| until <= Instant::now()) && state.running < state.places(nodes)
    }

    /// Returns how long to wait before serving a stale response instead. `old_took` is that response's latency in
    /// milliseconds.
    pub(crate) fn response_timeout(&self, old_took: u64) -> Duration {
        self.state.lock().timeout.current().max(Duration::from_millis(old_took) * HUNG_FACTOR)
    }

    /// Records the time until a response began.
    pub(crate) fn took(&self, time: Duration) {
        self.state.lock().timeout.record(time);
    }

    /// Adjusts the effective limit to a response's status.
    pub(crate) fn answered(&self, status: StatusCode, headers: &HeaderMap) {
        let mut state = self.state.lock();
        let now = Instant::now();
        if !is_overload(status) {
            if !status.is_server_error() {
                state.accepts = (state.accepts + AFTER_RESPONSE).min(1.0);
            }
            return;
        }
        // Halve only once per burst, because concurrent requests are rejected together.
        if state.rests_until.max(state.halved.map(|at| at + REST)).is_none_or(|until| until <= now) {
            // The floor keeps at least one slot open.
            state.accepts = (state.accepts * AFTER_OVERLOAD).max(AFTER_RESPONSE);
            state.halved = Some(now);
        }
        let rest = retry_after(headers, SystemTime::now()).unwrap_or(REST).min(LONGEST_REST);
        state.rests_until = state.rests_until.max(Some(now + rest));
    }
}

/// Whether the status means that the origin is overloaded.
fn is_overload(status: StatusCode) -> bool {
    matches!(status, StatusCode::TOO_MANY_REQUESTS | StatusCode::SERVICE_UNAVAILABLE)
}

/// Whether the status reports a problem of the service rather than of the request.
pub(crate) fn is_failure(status: StatusCode) -> bool {
    status.is_server_error() || is_overload(status)
}

/// Parses `Retry-After`, which is a number of seconds or a date.
fn retry_after(headers: &HeaderMap, now: SystemTime) -> Option<Duration> {
    let text = headers.get(header::RETRY_AFTER)?.to_str().ok()?;
    match text.parse() {
        Ok(seconds) => Some(Duration::from_secs(seconds)),
        Err(_) => Some(httpdate::parse_http_date(text).ok()?.duration_since(now).unwrap_or_default()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn overloaded(load: &Load, retry_after: &str) {
        let headers = HeaderMap::from_iter([(header::RETRY_AFTER, retry_after.parse().unwrap())]);
        load.answered(StatusCode::SERVICE_UNAVAILABLE, &headers);
    }

    #[test]
    fn each_node_sends_its_share() {
        let load = Load::new(Some(5));
        let mut places: Vec<_> = (0..4).map_while(|_| load.try_enter(2)).collect();
        assert_eq!((places.len(), load.may_renew(2)), (3, false));
        places.pop();
        assert!(load.may_renew(2) && load.try_enter(2).is_some());
        let unlimited = Load::new(None);
        assert_eq!((0..1000).map_while(|_| unlimited.try_enter(3)).collect::<Vec<_>>().len(), 1000);
    }

    #[test]
    fn an_overloaded_service_gets_fewer_requests_until_it_answers_again() {
        let load = Load::new(Some(8));
        let places = || load.state.lock().places(1);
        overloaded(&load, "30");
        overloaded(&load, "30");
        assert_eq!((places(), load.may_renew(1), load.try_enter(1).is_some()), (4, false, true));
        for _ in 0..100 {
            load.answered(StatusCode::OK, &HeaderMap::new());
        }
        assert_eq!((places(), load.may_renew(1)), (8, false));
        let load = Load::new(None);
        overloaded(&load, "0");
        assert!(load.may_renew(1));
    }

    #[test]
    fn the_latency_estimate_follows_the_slowest_responses() {
        let load = Load::new(None);
        let respond = |milliseconds: [u64; 2], times: usize| {
            for number in 0..times {
                let is_slow = number % 50 == 0;
                load.took(Duration::from_millis(milliseconds[usize::from(is_slow)]));
            }
            load.response_timeout(0).as_millis()
        };
        assert_eq!([load.response_timeout(0), load.response_timeout(2000)].map(|time| time.as_secs()), [1, 6]);
        let latency = respond([100, 2000], 20_000);
        assert!((5000..=7000).contains(&latency), "{latency} ms");
        let slower = respond([10_000, 10_000], 100);
        assert!((30_000..=34_000).contains(&slower), "{slower} ms");
    }

    #[test]
    fn a_service_says_how_long_it_needs() {
        let now = httpdate::parse_http_date("Sun, 06 Nov 1994 08:49:00 GMT").unwrap();
        let seconds = |text: &str| {
            let headers = HeaderMap::from_iter([(header::RETRY_AFTER, text.parse().unwrap())]);
            retry_after(&headers, now).map(|rest| rest.as_secs())
        };
        assert_eq!(seconds("120"), Some(120));
        assert_eq!(seconds("Sun, 06 Nov 1994 08:49:37 GMT"), Some(37));
        assert_eq!([seconds("Sun, 06 Nov 1994 08:00:00 GMT"), seconds("soon")], [Some(0), None]);
    }
}
