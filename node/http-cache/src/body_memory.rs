//! Limits the memory of bodies in transit between origin, cluster and client.

use std::time::Duration;

use http_body_util::{BodyExt, BodyStream, StreamBody};
use hyper::body::{Body as _, Incoming};
use mizuya_limits::Pool;
use tokio::{
    sync::Mutex,
    time::{sleep, timeout},
};

use super::origin::{Body, BufferedBody, Error, SOCKET_BUFFER, collect, collect_while, passed_on};

/// Longer bodies are not cached.
pub(crate) const MAX_BODY: usize = 8 << 20;
/// A body up to this length needs no reservation, because it fits into the socket's buffer.
pub(crate) const SHORT_BODY: usize = SOCKET_BUFFER / 2;
/// Copies of a body that may exist while it is passed between nodes.
const COPIES: usize = 3;
/// The bytes that uploads leave free, because a slow client holds its memory for long.
const KEPT_FROM_UPLOADS: usize = MAX_BODY;
const RESERVE_TIMEOUT: Duration = Duration::from_secs(10);
/// Poll interval of the first request that waits for memory.
const RETRY: Duration = Duration::from_millis(5);

/// The memory for the bodies of all origins.
pub struct BodyMemory {
    pool: Pool,
    limit: Box<dyn Fn() -> usize + Send + Sync>,
    /// Requests get memory in their order, so that short bodies don't starve a long one.
    queue: Mutex<()>,
}

/// Reserved body memory. Empty for a short body.
#[derive(Default)]
pub(crate) struct Reservation(Option<mizuya_limits::Reservation>);

impl BodyMemory {
    /// `limit` returns the current limit in bytes: at least 24 MiB, for the copies of the longest body.
    pub fn new(limit: impl Fn() -> usize + Send + Sync + 'static) -> Self {
        Self { pool: Pool::default(), limit: Box::new(limit), queue: Mutex::default() }
    }

    /// Returns the bytes that are in use.
    pub fn reserved(&self) -> usize {
        self.pool.reserved()
    }

    /// Reserves memory for a body, or returns `None` if none is free in time. A request that already has memory
    /// (`held`) doesn't wait for more, because such requests could deadlock.
    pub(crate) async fn reserve(&self, bytes: usize, held: &Reservation) -> Option<Reservation> {
        if bytes <= SHORT_BODY {
            return Some(Reservation::default());
        }
        let mut reservation = Reservation::default();
        if held.0.as_ref().is_some_and(|held| held.amount() > 0) {
            return self.try_grow(&mut reservation, with_copies(bytes), 0).then_some(reservation);
        }
        let wait = async {
            let _turn = self.queue.lock().await;
            while !self.try_grow(&mut reservation, with_copies(bytes), 0) {
                sleep(RETRY).await;
            }
        };
        timeout(RESERVE_TIMEOUT, wait).await.ok().map(|()| reservation)
    }

    /// Reads a body of at most `limit` bytes. If no memory is free, a shorter one is returned as [`BufferedBody::Long`]
    /// too.
    pub(crate) async fn read(
        &self,
        body: Incoming,
        limit: usize,
        idle_timeout: Duration,
        held: &Reservation,
    ) -> Result<(BufferedBody, Reservation), Error> {
        let content_length = body.size_hint().lower() as usize;
        // Many bodies have no Content-Length, and most of those are short.
        let rest = match collect(body, SHORT_BODY.min(limit), idle_timeout).await? {
            BufferedBody::Long(rest) if content_length <= limit => rest,
            short_or_too_long => return Ok((short_or_too_long, Reservation::default())),
        };
        let Some(mut reservation) = self.reserve(content_length.max(SHORT_BODY + 1), held).await else {
            return Ok((BufferedBody::Long(rest), Reservation::default()));
        };
        // Growing bodies don't wait, because they could deadlock.
        let fits = |length| length <= limit && self.try_grow(&mut reservation, with_copies(length), 0);
        let body = collect_while(rest, fits, idle_timeout).await?;
        Ok((body, reservation))
    }

    /// Reads a request's body, unless it is too long or would take memory that responses need. Reserves only what has
    /// arrived, and never waits.
    pub(crate) async fn read_upload(
        &self,
        body: Incoming,
        idle_timeout: Duration,
    ) -> Result<(BufferedBody, Reservation), Error> {
        if body.size_hint().lower() > MAX_BODY as u64 {
            return Ok((BufferedBody::Long(passed_on(body)), Reservation::default()));
        }
        let mut reservation = Reservation::default();
        let fits = |length| {
            length <= SHORT_BODY || length <= MAX_BODY && self.try_grow(&mut reservation, length, KEPT_FROM_UPLOADS)
        };
        // The stream hides the announced length, which would be allocated at once.
        let body = collect_while(StreamBody::new(BodyStream::new(body)), fits, idle_timeout).await?;
        Ok((body, reservation))
    }

    /// Grows a reservation to `bytes` in total, if `kept` bytes stay free.
    fn try_grow(&self, reservation: &mut Reservation, bytes: usize, kept: usize) -> bool {
        reservation.0.get_or_insert_with(|| self.pool.empty()).try_grow(bytes, (self.limit)().saturating_sub(kept))
    }
}

impl Reservation {
    /// Releases the memory of the copies that existed while the body was passed between nodes.
    pub(crate) fn shrink_to_one_copy(&mut self) {
        if let Some(reserved) = &mut self.0 {
            reserved.shrink(reserved.amount() / COPIES);
        }
    }

    /// Holds the memory until the client has received the body's first frame, which is the part that was buffered.
    pub(crate) fn attach_to(mut self, body: Body) -> Body {
        let body = body.map_frame(move |frame| {
            frame.map_data(|data| match self.0.take() {
                Some(reserved) => reserved.attach_to(data),
                None => data,
            })
        });
        body.boxed()
    }
}

fn with_copies(bytes: usize) -> usize {
    bytes.min(MAX_BODY) * COPIES
}
