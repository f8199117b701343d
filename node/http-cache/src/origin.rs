//! The HTTP client for an origin.

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures::{StreamExt, TryStreamExt, stream};
use http_body_util::{BodyDataStream, BodyExt, Full, StreamBody, combinators::BoxBody};
use hyper::{
    HeaderMap, Request, Response, Uri,
    body::{Frame, Incoming},
    header::{self, HeaderValue},
    http::{request, uri::PathAndQuery},
};
use hyper_rustls::{HttpsConnector, HttpsConnectorBuilder};
use hyper_util::{
    client::legacy::{Client, connect::HttpConnector},
    rt::TokioExecutor,
};
use mizuya_pki::tls;
use mizuya_wire::settings::Origin as Settings;
use tokio::time::timeout;

pub(crate) type Error = Box<dyn std::error::Error + Send + Sync>;
pub(crate) type Body = BoxBody<Bytes, Error>;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Size of socket buffers. Kept small, because kernel buffers count toward the container's memory.
pub const SOCKET_BUFFER: usize = 64 << 10;
/// These headers describe one connection, and are not forwarded.
const HOP_BY_HOP: [&str; 8] = [
    "connection",
    "keep-alive",
    "proxy-authenticate",
    "proxy-authorization",
    "te",
    "trailer",
    "transfer-encoding",
    "upgrade",
];

pub(crate) struct Origin {
    address: Uri,
    /// Timeout until a response begins.
    timeout: Duration,
    client: Client<HttpsConnector<HttpConnector>, Body>,
}

impl Origin {
    /// Takes the timeout and the CAs from `settings`. Fails if the URL or the CA certificate can't be used.
    pub(crate) fn new(url: &str, settings: &Settings) -> Result<Self, Error> {
        let address: Uri = url.parse()?;
        let mut connector = HttpConnector::new();
        connector.set_connect_timeout(Some(CONNECT_TIMEOUT));
        connector.set_nodelay(true);
        connector.enforce_http(false);
        connector.set_recv_buffer_size(Some(SOCKET_BUFFER));
        let builder = HttpsConnectorBuilder::new();
        let builder = match &settings.ca_certificate {
            Some(authorities) => builder.with_tls_config(tls::client(authorities.as_bytes())?),
            None => builder.with_provider_and_webpki_roots(tls::provider())?,
        };
        let connector = builder.https_or_http().enable_http1().wrap_connector(connector);
        Ok(Self {
            address,
            timeout: settings.timeout,
            client: Client::builder(TokioExecutor::new()).http1_max_buf_size(SOCKET_BUFFER).build(connector),
        })
    }

    /// Forwards a request with the given headers.
    pub(crate) async fn ask(
        &self,
        parts: &request::Parts,
        headers: HeaderMap,
        body: Body,
    ) -> Result<Response<Incoming>, Error> {
        let mut request = Request::new(body);
        *request.method_mut() = parts.method.clone();
        *request.uri_mut() = self.uri(&parts.uri)?;
        *request.headers_mut() = headers;
        // The HTTP client sets these to match the body and the address.
        for name in [header::HOST, header::CONTENT_LENGTH, header::EXPECT] {
            request.headers_mut().remove(name);
        }
        let mut answer = timeout(self.timeout, self.client.request(request)).await??;
        remove_hop_by_hop(answer.headers_mut());
        join_lines(answer.headers_mut());
        Ok(answer)
    }

    /// Appends the request's path to the origin's base URL.
    fn uri(&self, asked: &Uri) -> Result<Uri, Error> {
        let mut parts = self.address.clone().into_parts();
        let path = asked.path_and_query().map_or("/", PathAndQuery::as_str);
        parts.path_and_query = Some(format!("{}{path}", self.address.path().trim_end_matches('/')).parse()?);
        Ok(Uri::from_parts(parts)?)
    }
}

/// Copies a request with only the named headers. The copy does not keep the request's read buffer alive.
pub(crate) fn only(request: &request::Parts, names: &[String]) -> Option<request::Parts> {
    let mut copy = Request::builder().uri(request.uri.to_string());
    for name in names {
        for value in request.headers.get_all(name) {
            copy = copy.header(name, value.as_bytes());
        }
    }
    Some(copy.body(()).ok()?.into_parts().0)
}

pub(crate) fn remove_hop_by_hop(headers: &mut HeaderMap) {
    let named: Vec<String> = headers
        .get_all(header::CONNECTION)
        .iter()
        .filter_map(|value| value.to_str().ok())
        .flat_map(|value| value.split(',').map(|name| name.trim().to_owned()))
        .collect();
    for name in named.iter().map(String::as_str).chain(HOP_BY_HOP) {
        headers.remove(name);
    }
}

/// Folds repeated headers into one comma-separated line, which is equivalent except for `Set-Cookie`.
fn join_lines(headers: &mut HeaderMap) {
    let repeated: Vec<_> =
        headers.keys().filter(|name| headers.get_all(*name).iter().nth(1).is_some()).cloned().collect();
    for name in repeated.into_iter().filter(|name| *name != header::SET_COOKIE) {
        let values: Vec<&[u8]> = headers.get_all(&name).iter().map(HeaderValue::as_bytes).collect();
        if let Ok(joined) = HeaderValue::from_bytes(&values.join(&b", "[..])) {
            headers.insert(name, joined);
        }
    }
}

pub(crate) fn full(bytes: impl Into<Bytes>) -> Body {
    Full::new(bytes.into()).map_err(|never| match never {}).boxed()
}

/// Streams a body through. Each chunk is copied, because a slice would keep its whole read buffer alive.
pub(crate) fn passed_on<B>(body: B) -> Body
where
    B: hyper::body::Body<Data = Bytes> + Send + Sync + 'static,
    B::Error: Into<Error>,
{
    body.map_frame(|frame| frame.map_data(|part| Bytes::copy_from_slice(&part))).map_err(Into::into).boxed()
}

/// A body that was buffered completely, or up to a limit.
pub(crate) enum Collected {
    Whole(Bytes),
    /// The limit was exceeded. Streams the buffered part, followed by the rest.
    Long(Body),
}

/// Buffers a body of at most `limit` bytes. Fails if nothing arrives for `idle_timeout`.
pub(crate) async fn collect(body: Incoming, limit: usize, idle_timeout: Duration) -> Result<Collected, Error> {
    collect_while(body, |length| length <= limit, idle_timeout).await
}

/// Buffers a body for as long as `fits` accepts its length so far.
pub(crate) async fn collect_while<B>(
    mut body: B,
    mut fits: impl FnMut(usize) -> bool,
    idle_timeout: Duration,
) -> Result<Collected, Error>
where
    B: hyper::body::Body<Data = Bytes> + Send + Sync + Unpin + 'static,
    B::Error: Into<Error>,
{
    if !fits(body.size_hint().lower() as usize) {
        return Ok(Collected::Long(passed_on(body)));
    }
    let mut read = BytesMut::with_capacity(body.size_hint().lower() as usize);
    while let Some(frame) = timeout(idle_timeout, body.frame()).await? {
        // Drop trailers, which concern only this transfer.
        let Ok(part) = frame.map_err(Into::into)?.into_data() else { continue };
        read.extend_from_slice(&part);
        if !fits(read.len()) {
            let read = stream::once(async { Ok(Frame::data(read.freeze())) });
            let rest = BodyDataStream::new(passed_on(body)).map_ok(Frame::data);
            return Ok(Collected::Long(BodyExt::boxed(StreamBody::new(read.chain(rest)))));
        }
    }
    Ok(Collected::Whole(read.freeze()))
}
