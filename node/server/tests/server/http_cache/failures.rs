//! Slow and failing origins, and a cluster without a quorum.

use std::time::Duration;

use mizuya_settings::{MapSettings, Origin, Settings};
use mizuya_testkit::wait_until_async;
use tokio::{task::JoinSet, time::sleep};

use super::{Setup, origin::Received};

/// An error TTL that outlasts the test.
fn caching_errors() -> Origin {
    Origin { error_ttl: Duration::from_mins(5), ..Origin::default() }
}

/// Kills all nodes but the first.
fn lose_quorum(setup: &mut Setup) {
    (2..=3).for_each(|member| setup.cluster.kill(member));
    setup.ports.truncate(1);
    setup.cluster.until(1, "no lease", |status| status.partitions_unavailable == status.partitions);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn thirty_clients_of_a_failing_origin_cause_one_request() {
    let setup = Setup::start(3, caching_errors()).await;
    let Setup { service, ports, .. } = &setup;
    let clients = setup.crowd("/held?status=500&retry-after=7", 30).await;
    service.release();
    for error in clients.join_all().await {
        assert_eq!((error.status, &error.body[..], error.header("retry-after")), (500, "1", Some("7")), "{error:?}");
    }
    assert_eq!(service.requests("/held"), 1);

    // One client's bad request must not fail the others.
    for (status, requests) in [(404, 1), (429, 1), (503, 1), (400, 3), (401, 3)] {
        for port in ports {
            assert_eq!(port.get(&format!("/{status}?status={status}"), &[]).await.status, status);
        }
        assert_eq!(service.requests(&format!("/{status}")), requests, "{status}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_error_expires_with_its_own_ttl_and_never_replaces_a_stale_response() {
    let Setup { service, ports, .. } = &Setup::start(1, Origin::default()).await;
    let path = "/page?cache-control=max-age=3600";
    service.fail_with(Some(500));
    assert_eq!(ports[0].get(path, &[]).await.status, 500);
    service.fail_with(None);
    wait_until_async("the error has expired", || ports[0].get(path, &[]), |response| response.status == 200).await;

    let Setup { service, ports, .. } = &Setup::start(1, caching_errors()).await;
    let path = "/page?cache-control=max-age=1,stale-if-error=600";
    ports[0].get(path, &[]).await;
    service.fail_with(Some(500));
    let requests_after_a_read = async || {
        assert_eq!(ports[0].get(path, &[]).await.body, "1");
        service.requests("/page")
    };
    wait_until_async("the origin has failed", requests_after_a_read, |count| *count == 2).await;
    for _ in 0..5 {
        let stale = ports[0].get(path, &[]).await;
        assert_eq!((stale.status, stale.cache_status()), (200, "hit; fwd=stale"));
    }
    assert_eq!(service.requests("/page"), 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalidating_a_url_removes_its_cached_error() {
    let Setup { cluster, service, ports, .. } = &Setup::start(1, caching_errors()).await;
    service.fail_with(Some(500));
    assert_eq!(ports[0].get("/page", &[]).await.status, 500);
    service.fail_with(None);
    assert_eq!(ports[0].get("/page", &[]).await.status, 500);
    cluster.client(1).expect(&[("INVALIDATE http:shop:/page", ":1")]);
    assert_eq!(ports[0].get("/page", &[]).await.status, 200);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_error_that_may_not_be_cached_reaches_only_its_own_client() {
    let uncached = Origin { error_ttl: Duration::ZERO, ..Origin::default() };
    for (origin, path) in [
        (uncached, "/held?status=500"),
        (caching_errors(), "/held?status=500&cache-control=no-store"),
        (caching_errors(), "/held?status=500&set-cookie=id=1"),
    ] {
        let setup = Setup::start(1, origin).await;
        let crowd = setup.crowd(path, 10).await;
        setup.service.release();
        assert!(crowd.join_all().await.iter().all(|error| error.status == 500));
        assert_eq!(setup.service.requests("/held"), 10, "{path}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_bad_request_leaves_the_cached_response_alone() {
    let Setup { service, ports, .. } = &Setup::start(1, Origin::default()).await;
    let path = "/page?cache-control=max-age=600";
    ports[0].get(path, &[]).await;
    for status in [400, 403, 431] {
        service.fail_with(Some(status));
        assert_eq!(ports[0].get(path, &[("cache-control", "no-cache")]).await.status, status);
        let cached = ports[0].get(path, &[]).await;
        assert_eq!((cached.cache_status(), &cached.body[..]), ("hit", "1"));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_clients_after_a_bad_request_still_share_one_fill() {
    let setup = Setup::start(1, Origin::default()).await;
    let Setup { service, ports, .. } = &setup;
    let path = "/held?cache-control=max-age=600";
    service.release();
    service.fail_with(Some(400));
    assert_eq!(ports[0].get(path, &[]).await.status, 400);
    service.fail_with(None);
    service.hold();
    let crowd = setup.crowd(path, 10).await;
    service.release();
    assert!(crowd.join_all().await.iter().all(|response| response.status == 200));
    assert_eq!(service.requests("/held"), 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_timeout_of_the_origin_is_a_504_for_all_waiting_clients() {
    let setup = Setup::start(1, Origin { timeout: Duration::from_secs(2), ..caching_errors() }).await;
    for error in setup.crowd("/held", 10).await.join_all().await {
        assert!(error.status == 504 && error.body.contains("raise the origin's timeout"), "{error:?}");
    }
    assert!(setup.service.requests("/held") <= 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_response_that_takes_longer_than_the_fill_lease_is_requested_once_and_stored() {
    const BEYOND_THE_LEASE: Duration = Duration::from_secs(12);
    let maps = vec![MapSettings { max_concurrent_fills: 1, ..MapSettings::default() }];
    let origin = Origin { timeout: Duration::from_mins(5), ..Origin::default() };
    let setup = Setup::start_with(1, origin, move |settings| Settings { maps: maps.clone(), ..settings }).await;
    let path = "/held?cache-control=max-age=600";
    let crowd = setup.crowd(path, 10).await;
    // The slow response doesn't count against the fill limit of the database.
    assert_eq!(setup.ports[0].get("/other?cache-control=max-age=600", &[]).await.cache_status(), "fwd=miss; stored");
    sleep(BEYOND_THE_LEASE).await;
    setup.service.release();
    assert!(crowd.join_all().await.iter().all(|response| response.body == "1"));
    assert_eq!(setup.ports[0].get(path, &[]).await.cache_status(), "hit");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_response_that_is_invalidated_on_its_way_is_not_stored() {
    let Setup { service, ports, cluster } = &Setup::start(1, Origin::default()).await;
    let path = "/held?cache-control=max-age=600";
    let first = tokio::spawn(ports[0].get(path, &[]));
    wait_until_async("the origin is asked", async || service.requests("/held"), |count| *count == 1).await;
    cluster.client(1).expect(&[(&format!("INVALIDATEPREFIX http:shop:{path}"), "+OK")]);
    service.release();
    assert_eq!(first.await.unwrap().cache_status(), "fwd=miss");
    assert_eq!(ports[0].get(path, &[]).await.body, "2");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_a_quorum_requests_pass_through_a_local_cache_within_the_limit() {
    let origin = Origin { max_concurrent_requests: Some(6), ..Origin::default() };
    let mut setup = Setup::start(3, origin).await;
    let port = setup.ports[0];
    lose_quorum(&mut setup);
    let service = &setup.service;

    // This node's share of the limit is 2.
    let crowd = setup.crowd("/held/same?cache-control=max-age=600", 10).await;
    let mut others = JoinSet::new();
    for path in ["/held/1", "/held/2", "/held/3"] {
        others.spawn(port.get(path, &[]));
    }
    wait_until_async("the limit is reached", async || service.requests("/held"), |count| *count >= 2).await;
    sleep(Duration::from_millis(200)).await;
    assert_eq!(service.requests("/held"), 2);
    service.release();
    assert!(others.join_all().await.iter().all(|response| response.status == 200));
    let responses = crowd.join_all().await;
    assert!(responses.iter().all(|response| response.body == "1"), "{responses:?}");
    assert_eq!(responses.iter().filter(|response| response.cache_status() == "hit; fallback").count(), 9);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_write_without_a_quorum_invalidates_the_response_when_the_quorum_returns() {
    // With a copy on every node, the survivor keeps all responses.
    let everywhere = |settings| Settings { replica_count: 3, ..settings };
    let mut setup = Setup::start_with(3, Origin::default(), everywhere).await;
    let port = setup.ports[0];
    let changed = "/changed?cache-control=max-age=600";
    let unchanged = "/unchanged?cache-control=max-age=600";
    for path in [changed, unchanged] {
        assert_eq!(port.get(path, &[]).await.cache_status(), "fwd=miss; stored");
    }
    lose_quorum(&mut setup);
    assert_eq!(port.get(changed, &[]).await.body, "2");
    assert_eq!(port.send("PUT", changed, &[], "new").await.status, 200);
    assert_eq!(port.get(changed, &[]).await.body, "4", "the fallback cache is invalidated too");

    (2..=3).for_each(|member| setup.cluster.start(member));
    let is_hit = |response: &Received| response.cache_status() == "hit";
    wait_until_async("the cluster has its responses again", || port.get(unchanged, &[]), is_hit).await;
    let read = async || {
        let response = port.get(changed, &[]).await;
        assert_ne!(response.body, "1", "the response is older than the write");
        response
    };
    wait_until_async("the cluster serves the changed URL", read, is_hit).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_write_that_has_waited_in_a_paused_node_does_not_reach_the_origin() {
    let setup = Setup::start(3, Origin::default()).await;
    setup.cluster.pause(1);
    let send = || {
        let client = mizuya_testkit::Client::connect(setup.ports[0].0);
        client.write(b"PUT /session HTTP/1.1\r\nhost: shop\r\ncontent-length: 3\r\n\r\nold");
        client
    };
    drop(send());
    let mut waiting = send();
    setup.cluster.voted_out(1);
    setup.cluster.resume(1);
    assert_eq!(waiting.take(12), b"HTTP/1.1 503");
    setup.cluster.settled();
    assert_eq!(setup.service.requests("/session"), 0);
}
