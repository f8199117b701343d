//! Limits the memory of bodies in transit between origin, cluster and client.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use http_body_util::{BodyExt, BodyStream, StreamBody};
use hyper::body::{Body as _, Incoming};
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    time::timeout,
};

use super::origin::{Body, BufferedBody, Error, SOCKET_BUFFER, collect, collect_while, passed_on};

/// Longer bodies are not cached.
pub(crate) const MAX_BODY: usize = 8 << 20;
/// A body up to this length needs no reservation, because it fits into the socket's buffer.
pub(crate) const SHORT_BODY: usize = SOCKET_BUFFER / 2;
/// Copies of a body that may exist while it is passed between nodes.
const COPIES: usize = 3;
/// The minimum budget in KiB: enough for one body of the maximum size.
pub const MIN_MEMORY: usize = ((MAX_BODY * COPIES) >> 10) + 1;
/// The KiB that uploads leave free, because a slow client holds its memory for long.
const KEPT_FROM_UPLOADS: usize = MIN_MEMORY / 3;
const RESERVE_TIMEOUT: Duration = Duration::from_secs(10);

/// The memory budget, with one permit per KiB.
pub(crate) struct BodyMemory(pub(crate) Arc<Semaphore>);

/// Reserved body memory. Empty for a short body.
#[derive(Default)]
pub(crate) struct Reservation(Option<OwnedSemaphorePermit>);

impl BodyMemory {
    /// Reserves memory for a body, or returns `None` if none is free in time. A request that already has memory
    /// (`held`) doesn't wait for more, because such requests could deadlock.
    pub(crate) async fn reserve(&self, bytes: usize, held: &Reservation) -> Option<Reservation> {
        if bytes <= SHORT_BODY {
            return Some(Reservation::default());
        }
        let permit = match held.0 {
            Some(_) => self.0.clone().try_acquire_many_owned(kib(bytes)).ok()?,
            None => timeout(RESERVE_TIMEOUT, self.0.clone().acquire_many_owned(kib(bytes))).await.ok()?.ok()?,
        };
        Some(Reservation(Some(permit)))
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
        let body = collect_while(rest, |length| length <= limit && reservation.try_grow(length), idle_timeout).await?;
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
        let fits = |length| length <= SHORT_BODY || length <= MAX_BODY && self.try_spare(&mut reservation, length);
        // The stream hides the announced length, which would be allocated at once.
        let body = collect_while(StreamBody::new(BodyStream::new(body)), fits, idle_timeout).await?;
        Ok((body, reservation))
    }

    /// Grows a reservation to one copy of `bytes`, if enough memory stays free.
    fn try_spare(&self, reservation: &mut Reservation, bytes: usize) -> bool {
        let missing = bytes.div_ceil(1 << 10) - reservation.0.as_ref().map_or(0, OwnedSemaphorePermit::num_permits);
        if self.0.available_permits() < missing + KEPT_FROM_UPLOADS {
            return false;
        }
        let Ok(more) = self.0.clone().try_acquire_many_owned(missing as u32) else { return false };
        match &mut reservation.0 {
            Some(permit) => permit.merge(more),
            none => *none = Some(more),
        }
        true
    }
}

impl Reservation {
    /// Grows the reservation without waiting, because growing bodies could deadlock.
    fn try_grow(&mut self, bytes: usize) -> bool {
        let Some(permit) = &mut self.0 else { return false };
        let missing = kib(bytes).saturating_sub(permit.num_permits() as u32);
        permit.semaphore().clone().try_acquire_many_owned(missing).map(|more| permit.merge(more)).is_ok()
    }

    /// Releases the memory of the copies that existed while the body was passed between nodes.
    pub(crate) fn shrink_to_one_copy(&mut self) {
        if let Some(permit) = &mut self.0 {
            drop(permit.split(permit.num_permits() / COPIES * (COPIES - 1)));
        }
    }

    /// Holds the memory until the client has received the body's first frame, which is the part that was buffered.
    pub(crate) fn attach_to(mut self, body: Body) -> Body {
        let body = body.map_frame(move |frame| {
            frame.map_data(|data| match self.0.take() {
                Some(permit) => Bytes::from_owner(ReservedBytes { data, _permit: permit }),
                None => data,
            })
        });
        body.boxed()
    }
}

struct ReservedBytes {
    data: Bytes,
    _permit: OwnedSemaphorePermit,
}

impl AsRef<[u8]> for ReservedBytes {
    fn as_ref(&self) -> &[u8] {
        &self.data
    }
}

fn kib(bytes: usize) -> u32 {
    ((bytes.min(MAX_BODY) * COPIES) >> 10) as u32 + 1
}
