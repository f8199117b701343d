//! Gives each request to the API server a deadline, which kube doesn't (rule O37, one object).

use std::{io, time::Duration};

use axum::http::{Request, Response};
use http_body_util::{BodyExt, StreamBody};
use kube::{Client, client::Body};
use tokio::time::{Instant, timeout_at};
use tower::{BoxError, service_fn};

/// The API server's own limit for a request is a minute, and that for all webhooks of a write 34 s.
pub(super) const REQUEST_DEADLINE: Duration = Duration::from_secs(40);

/// Returns a client whose responses fail if they are not complete after `limit`. A watch only has to begin by then.
pub(super) fn with_deadline(client: Client, limit: Duration) -> Client {
    let namespace = client.default_namespace().to_owned();
    Client::new(service_fn(move |request| send(client.clone(), request, Instant::now() + limit)), namespace)
}

async fn send(
    client: Client,
    request: Request<Body>,
    deadline: Instant,
) -> Result<Response<axum::body::Body>, BoxError> {
    let late = |_| io::Error::new(io::ErrorKind::TimedOut, "the API server has not answered in time");
    let is_watch = request.uri().query().is_some_and(|query| query.split('&').any(|it| it == "watch=true"));
    let response = timeout_at(deadline, client.send(request)).await.map_err(late)??;
    if is_watch {
        return Ok(response.map(axum::body::Body::new));
    }
    let frames = |body| {
        futures::stream::try_unfold(body, move |mut body: Body| async move {
            let frame = timeout_at(deadline, body.frame()).await.map_err(late)?.transpose()?;
            Ok::<_, BoxError>(frame.map(|frame| (frame, body)))
        })
    };
    Ok(response.map(|body| axum::body::Body::new(StreamBody::new(frames(body)))))
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use futures::{StreamExt, future, stream};
    use k8s_openapi::api::core::v1::Pod;
    use kube::{
        Api,
        api::{ListParams, WatchParams},
    };
    use tokio::time::timeout;

    use super::*;

    #[tokio::test]
    async fn a_request_without_an_answer_or_an_end_fails_and_a_quiet_watch_does_not() {
        let api_server = service_fn(async |request: Request<Body>| {
            if request.uri().path().ends_with("/silent") {
                future::pending::<()>().await;
            }
            let endless = axum::body::Body::from_stream(stream::pending::<io::Result<String>>());
            Ok::<_, Infallible>(Response::new(endless))
        });
        let limit = Duration::from_millis(20);
        let pods = Api::<Pod>::default_namespaced(with_deadline(Client::new(api_server, "shop"), limit));
        for error in [pods.get("silent").await.unwrap_err(), pods.list(&ListParams::default()).await.unwrap_err()] {
            assert!(format!("{error:?}").contains("has not answered in time"), "{error:?}");
        }
        let mut watch = pods.watch(&WatchParams::default(), "0").await.unwrap().boxed();
        assert!(timeout(5 * limit, watch.next()).await.is_err());
    }
}
