//! Builds the responses that clients get.

use std::iter;

use bytes::Bytes;
use hyper::{
    HeaderMap, Method, Response, StatusCode,
    header::{self, HeaderName, HeaderValue},
    http::{request, response},
};
use tokio::{task::JoinError, time::error::Elapsed};

use super::{
    body_memory::Reservation,
    cache_control::members,
    freshness::{date, is_weak_match},
    load::Busy,
    origin::{Body, Error, full},
};

/// RFC 9211.
const CACHE_STATUS: HeaderName = HeaderName::from_static("cache-status");

/// Sets `Cache-Status`, which tells the client what the cache did.
pub(crate) fn with_status(mut response: Response<Body>, parameters: &str) -> Response<Body> {
    if let Ok(value) = HeaderValue::from_str(&format!("mizuya; {parameters}")) {
        response.headers_mut().insert(CACHE_STATUS, value);
    }
    response
}

/// Adds to `Cache-Status` that the cluster was not used.
pub(crate) fn from_fallback(mut response: Response<Body>) -> Response<Body> {
    if let Some(status) = response.headers_mut().get_mut(CACHE_STATUS)
        && let Ok(longer) = HeaderValue::from_bytes(&[status.as_bytes(), b"; fallback"].concat())
    {
        *status = longer;
    }
    response
}

/// Sends a whole response, or 304 to a client that has it already.
pub(crate) fn buffered(
    request: &request::Parts,
    mut parts: response::Parts,
    body: Bytes,
    mut reservation: Reservation,
) -> Response<Body> {
    if parts.status == StatusCode::OK && request.method.is_safe() && is_not_modified(&request.headers, &parts.headers) {
        parts.status = StatusCode::NOT_MODIFIED;
        parts.headers.remove(header::CONTENT_LENGTH);
        return Response::from_parts(parts, full(Bytes::new()));
    }
    parts.headers.insert(header::CONTENT_LENGTH, HeaderValue::from(body.len()));
    let body = if request.method == Method::HEAD { Bytes::new() } else { body };
    reservation.shrink_to_one_copy();
    Response::from_parts(parts, reservation.attach_to(full(body)))
}

fn is_not_modified(request: &HeaderMap, response: &HeaderMap) -> bool {
    if request.contains_key(header::IF_NONE_MATCH) {
        let is_current = |tag| response.get(header::ETAG).is_some_and(|etag| is_weak_match(tag, etag.as_bytes()));
        return members(request, header::IF_NONE_MATCH).any(|tag| tag == b"*" || is_current(tag));
    }
    let modified = || date(response, header::LAST_MODIFIED).or_else(|| date(response, header::DATE));
    date(request, header::IF_MODIFIED_SINCE).is_some_and(|since| modified().is_some_and(|modified| modified <= since))
}

/// Answers a request that is not forwarded.
pub(crate) fn refused(status: StatusCode, reason: &str) -> Response<Body> {
    let mut response = Response::new(full(format!("{reason}\n")));
    *response.status_mut() = status;
    with_status(response, "detail=refused")
}

pub(crate) fn too_many_connections() -> Response<Body> {
    let reason = "too many connections; give the cache more memory or more pods";
    let mut response = refused(StatusCode::SERVICE_UNAVAILABLE, reason);
    response.headers_mut().insert(header::RETRY_AFTER, HeaderValue::from_static("1"));
    response
}

/// The reply to `only-if-cached` on a miss (RFC 9111, 5.2.1.7).
pub(crate) fn not_cached() -> Response<Body> {
    let mut response = Response::new(full("no usable response is cached\n"));
    *response.status_mut() = StatusCode::GATEWAY_TIMEOUT;
    with_status(response, "detail=only-if-cached")
}

/// Describes why the origin has sent no response.
pub(crate) fn gateway_error(error: &Error) -> Response<Bytes> {
    let causes = iter::successors(error.source(), |cause| cause.source()).map(ToString::to_string);
    let mut reason = iter::once(error.to_string()).chain(causes).collect::<Vec<_>>().join(": ");
    let mut response = Response::new(());
    *response.status_mut() = StatusCode::BAD_GATEWAY;
    if error.is::<Busy>() {
        *response.status_mut() = StatusCode::SERVICE_UNAVAILABLE;
        response.headers_mut().insert(header::RETRY_AFTER, HeaderValue::from_static("1"));
    } else if error.is::<Elapsed>() {
        *response.status_mut() = StatusCode::GATEWAY_TIMEOUT;
        "timed out; if the service needs longer, raise the origin's timeout".clone_into(&mut reason);
    }
    response.map(|()| format!("the origin is unavailable: {reason}\n").into())
}

pub(crate) fn failed(error: &Error) -> Response<Body> {
    with_status(gateway_error(error).map(full), "fwd=miss")
}

/// Awaits a task that produces a response.
pub(crate) async fn joined(task: impl Future<Output = Result<Response<Body>, JoinError>>) -> Response<Body> {
    task.await.unwrap_or_else(|error| failed(&error.into()))
}
