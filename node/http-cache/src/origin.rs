//! The HTTP client for an origin.

use std::{
    error::Error as _,
    time::{Duration, SystemTime},
};

use bytes::{Bytes, BytesMut};
use futures::{StreamExt, TryStreamExt, stream};
use http_body_util::{BodyDataStream, BodyExt, BodyStream, Full, StreamBody, combinators::BoxBody};
use hyper::{
    HeaderMap, Request, Response, StatusCode, Version,
    body::{Frame, Incoming},
    header,
    http::request,
};
use hyper_rustls::{HttpsConnector, HttpsConnectorBuilder};
use hyper_util::{
    client::legacy::{self, Client, connect::HttpConnector},
    rt::{TokioExecutor, TokioIo},
};
use mizuya_pki::tls;
use mizuya_settings::Origin as Settings;
use tokio::{net::TcpStream, time::timeout};
use tower::util::MapResponse;

use super::{base_url::BaseUrl, forwarded::PUBLIC_ADDRESS, freshness::date, hop_by_hop};

pub(crate) type Error = Box<dyn std::error::Error + Send + Sync>;
pub(crate) type Body = BoxBody<Bytes, Error>;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const ABORT_TIMEOUT: Duration = Duration::from_secs(1);
/// Size of socket buffers. Kept small, because kernel buffers count toward the container's memory.
pub const SOCKET_BUFFER: usize = 64 << 10;
/// Maximum number of headers in a request or response.
pub(crate) const MAX_HEADERS: usize = 256;

type Socket = TokioIo<TcpStream>;
type Connector = HttpsConnector<MapResponse<HttpConnector, fn(Socket) -> Socket>>;

pub(crate) struct Origin {
    pub(crate) url: BaseUrl,
    /// Timeout until a response begins.
    timeout: Duration,
    pooled: Client<Connector, Body>,
    /// Opens a new connection for each request.
    unpooled: Client<Connector, Body>,
}

impl Origin {
    /// Takes the timeout and the CAs from `settings`. Fails if the URL or the CA certificate can't be used.
    pub(crate) fn new(url: &str, settings: &Settings) -> Result<Self, Error> {
        let url = BaseUrl::parse(url)?;
        let mut connector = HttpConnector::new();
        connector.set_connect_timeout(Some(CONNECT_TIMEOUT));
        connector.set_nodelay(true);
        connector.enforce_http(false);
        connector.set_recv_buffer_size(Some(SOCKET_BUFFER));
        let connector = |prepare: fn(Socket) -> Socket| -> Result<Connector, Error> {
            let builder = HttpsConnectorBuilder::new();
            let builder = match &settings.ca_certificate {
                Some(authorities) => builder.with_tls_config(tls::client(authorities.as_bytes())?),
                None => builder.with_provider_and_webpki_roots(tls::provider())?,
            };
            Ok(builder.https_or_http().enable_http1().wrap_connector(MapResponse::new(connector.clone(), prepare)))
        };
        let mut client = Client::builder(TokioExecutor::new());
        client.http1_max_buf_size(SOCKET_BUFFER).http1_max_headers(MAX_HEADERS);
        let pooled = client.build(connector(|socket| socket)?);
        let unpooled = client.pool_max_idle_per_host(0).build(connector(reset_on_drop)?);
        Ok(Self { url, timeout: settings.timeout, pooled, unpooled })
    }

    /// Forwards a request with the given headers, which must describe the body's length.
    pub(crate) async fn ask(
        &self,
        parts: &request::Parts,
        headers: HeaderMap,
        body: BufferedBody,
    ) -> Result<Response<Incoming>, Error> {
        let may_upgrade = headers.contains_key(header::UPGRADE);
        let mut request = Request::new(());
        *request.method_mut() = parts.method.clone();
        *request.uri_mut() = self.url.join(&parts.uri)?;
        *request.headers_mut() = headers;
        // The HTTP client sets `Host`, and this proxy has answered `Expect`.
        for name in [header::HOST, header::EXPECT] {
            request.headers_mut().remove(name);
        }
        let mut answer = match body {
            BufferedBody::Whole(body) => timeout(self.timeout, self.send(request, body)).await??,
            BufferedBody::Long(body) => self.stream(request, body).await?,
        };
        match answer.status() {
            StatusCode::SWITCHING_PROTOCOLS if may_upgrade => hop_by_hop::remove_except_upgrade(answer.headers_mut()),
            StatusCode::SWITCHING_PROTOCOLS => return Err("status 101 for a request without Upgrade".into()),
            _ => hop_by_hop::remove(answer.headers_mut()),
        }
        // The version belongs to the connection: an HTTP/1.0 origin must not end the client's keep-alive.
        *answer.version_mut() = Version::HTTP_11;
        if date(answer.headers(), header::DATE).is_none() {
            answer.headers_mut().insert(header::DATE, httpdate::fmt_http_date(SystemTime::now()).try_into()?);
        }
        Ok(answer)
    }

    /// Retries an idempotent request once if its connection is lost: the origin may close an idle connection just as
    /// the request is sent (RFC 9112, 9.3.1).
    async fn send(&self, request: Request<()>, body: Bytes) -> Result<Response<Incoming>, legacy::Error> {
        match self.pooled.request(request.clone().map(|()| full(body.clone()))).await {
            Err(error) if request.method().is_idempotent() && is_connection_lost(&error) => {
                self.unpooled.request(request.map(|()| full(body))).await
            }
            result => result,
        }
    }

    /// Uses a new connection, because a streamed body can't be sent again.
    async fn stream(&self, request: Request<()>, body: Body) -> Result<Response<Incoming>, Error> {
        let (body, upload) = stream::abortable(BodyStream::new(body));
        let mut answer = self.unpooled.request(request.map(|()| BodyExt::boxed(StreamBody::new(body))));
        let result = timeout(self.timeout, &mut answer).await;
        if result.is_err() {
            // A body that ends early resets the connection, whereas dropping `answer` would close it in order.
            upload.abort();
            let _ = timeout(ABORT_TIMEOUT, answer).await;
        }
        Ok(result??)
    }
}

/// Makes an aborted upload an error for the origin. After an orderly close, WSGI applications take what has arrived for
/// the whole body.
fn reset_on_drop(socket: Socket) -> Socket {
    // This fails only if the connection has ended already.
    let _ = socket.inner().set_zero_linger();
    socket
}

/// Returns the innermost cause, if the request failed because no connection could be opened.
pub(crate) fn connect_failure(error: &Error) -> Option<String> {
    let error = error.downcast_ref::<legacy::Error>().filter(|error| error.is_connect())?;
    std::iter::successors(error.source(), |&cause| cause.source()).last().map(ToString::to_string)
}

fn is_connection_lost(error: &legacy::Error) -> bool {
    let cause = error.source().and_then(|cause| cause.downcast_ref::<hyper::Error>());
    !error.is_connect() && cause.is_some_and(|cause| !cause.is_parse() && !cause.is_user())
}

/// Copies a request with only the named headers and the public address. The copy does not keep the request's read
/// buffer alive.
pub(crate) fn only(request: &request::Parts, names: &[String]) -> Option<request::Parts> {
    let mut copy = Request::builder().uri(request.uri.to_string());
    for (name, value) in &request.headers {
        if names.iter().map(String::as_str).chain(PUBLIC_ADDRESS).any(|kept| name == kept) {
            copy = copy.header(name, value.as_bytes());
        }
    }
    Some(copy.body(()).ok()?.into_parts().0)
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
pub(crate) enum BufferedBody {
    Whole(Bytes),
    /// The limit was exceeded. Streams the buffered part, followed by the rest.
    Long(Body),
}

/// Buffers a body of at most `limit` bytes. Fails if nothing arrives for `idle_timeout`.
pub(crate) async fn collect(body: Incoming, limit: usize, idle_timeout: Duration) -> Result<BufferedBody, Error> {
    collect_while(body, |length| length <= limit, idle_timeout).await
}

/// Buffers a body for as long as `fits` accepts its length so far.
pub(crate) async fn collect_while<B>(
    mut body: B,
    mut fits: impl FnMut(usize) -> bool,
    idle_timeout: Duration,
) -> Result<BufferedBody, Error>
where
    B: hyper::body::Body<Data = Bytes> + Send + Sync + Unpin + 'static,
    B::Error: Into<Error>,
{
    if !fits(body.size_hint().lower() as usize) {
        return Ok(BufferedBody::Long(passed_on(body)));
    }
    let mut read = BytesMut::with_capacity(body.size_hint().lower() as usize);
    while let Some(frame) = timeout(idle_timeout, body.frame()).await? {
        // Drop trailers, which concern only this transfer.
        let Ok(part) = frame.map_err(Into::into)?.into_data() else { continue };
        read.extend_from_slice(&part);
        if !fits(read.len()) {
            let read = stream::once(async { Ok(Frame::data(read.freeze())) });
            let rest = BodyDataStream::new(passed_on(body)).map_ok(Frame::data);
            return Ok(BufferedBody::Long(BodyExt::boxed(StreamBody::new(read.chain(rest)))));
        }
    }
    Ok(BufferedBody::Whole(read.freeze()))
}
