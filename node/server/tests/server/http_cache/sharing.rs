//! Which requests share a response.

use std::time::Duration;

use futures::future::{join, join_all};
use mizuya_settings::{Origin, RequestBodies, Settings, invalidation::FILL_WINDOW};
use mizuya_testkit::wait_until_async;

use super::{
    Setup,
    origin::{Headers, LARGE},
};

fn language_model(ignore_headers: &[&str]) -> Origin {
    Origin {
        request_bodies: Some(RequestBodies { ttl: Duration::from_hours(1), ignore_fields: Vec::new() }),
        ignore_headers: ignore_headers.iter().map(ToString::to_string).collect(),
        ..Origin::default()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cached_post_is_never_served_for_other_headers() {
    let Setup { ports, .. } = &Setup::start(1, language_model(&[])).await;
    let callers: [Headers<'_>; 7] = [
        &[("accept-encoding", "gzip")],
        &[("accept-encoding", "identity")],
        &[("anthropic-version", "2023-01-01")],
        &[("anthropic-version", "2023-06-01")],
        &[("anthropic-version", "2023-06-01"), ("anthropic-beta", "long-context")],
        &[("x-api-key", "alice")],
        &[("x-api-key", "bob")],
    ];
    for expected in ["fwd=miss; stored", "hit"] {
        for (number, headers) in (1..).zip(callers) {
            let response = ports[0].post("/messages?vary=Accept-Encoding,X-Api-Key", headers).await;
            assert_eq!((response.cache_status(), &response.body), (expected, &number.to_string()), "{headers:?}");
            assert_eq!(response.header("content-encoding").is_some(), number == 1);
            assert_eq!(response.header("vary"), Some("Accept-Encoding,X-Api-Key"));
        }
    }
    // `Vary` wins over the list of ignored headers.
    for (agent, body) in [("a", "1"), ("b", "2"), ("a", "1")] {
        assert_eq!(ports[0].post("/agent?vary=User-Agent", &[("user-agent", agent)]).await.body, body);
    }
    for body in ["1", "2"] {
        assert_eq!(ports[0].post("/any?vary=*", &[]).await.body, body);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn idempotency_keys_trace_headers_and_ignored_headers_do_not_prevent_a_hit() {
    let Setup { service, ports, .. } = &Setup::start(1, language_model(&["X-Debug-*"])).await;
    for value in ["1", "2"] {
        let names = ["idempotency-key", "traceparent", "x-request-id", "x-stainless-retry-count", "x-debug-id"];
        ports[0].post("/messages", &names.map(|name| (name, value))).await;
    }
    assert_eq!(ports[0].post("/messages", &[]).await.cache_status(), "hit");
    assert_eq!(service.requests("/messages"), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_get_with_credentials_is_shared_only_if_ignore_headers_names_them() {
    let Setup { ports, .. } = &Setup::start(1, Origin::default()).await;
    let credentials = ["x-api-key", "cookie", "authorization", "x-auth-token", "x-user-id"];
    for name in credentials {
        let path = format!("/{name}?cache-control=max-age=600");
        assert_eq!(ports[0].get(&path, &[(name, "alice")]).await.body, "1");
        assert_eq!(ports[0].get(&path, &[]).await.body, "2", "{name}: a stranger got a personal response");
        assert_eq!(ports[0].get(&path, &[(name, "bob")]).await.body, "3", "{name}: a user got the public response");
    }
    let ignore_headers = credentials.map(str::to_owned).into();
    let Setup { ports, .. } = &Setup::start(1, Origin { ignore_headers, ..Origin::default() }).await;
    for name in credentials {
        for user in ["alice", "bob"] {
            assert_eq!(ports[0].get(&format!("/{name}?cache-control=max-age=600"), &[(name, user)]).await.body, "1");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_page_or_error_is_shared_between_the_values_of_an_unknown_header() {
    let Setup { cluster, ports, .. } =
        &Setup::start(1, Origin { error_ttl: Duration::from_mins(5), ..Origin::default() }).await;
    for (name, path) in [
        ("x-amzn-oidc-identity", "/page?cache-control=max-age=600"),
        ("x-scope-orgid", "/missing?status=404"),
        ("x-scope-orgid", "/busy?status=429"),
    ] {
        for (headers, body) in [(&[(name, "a")][..], "1"), (&[(name, "b")], "2"), (&[], "3"), (&[(name, "a")], "1")] {
            assert_eq!(ports[0].get(path, headers).await.body, body, "{path} {headers:?}");
        }
    }
    let counts = r#""keyedHeaders":{"x-amzn-oidc-identity":3,"x-scope-orgid":6}"#;
    wait_until_async(
        "the statistics have the headers",
        async || cluster.http(1, "/_stats").1,
        |it| it.contains(counts),
    )
    .await;
    cluster.client(1).expect(&[("INVALIDATE http:shop:/page?cache-control=max-age=600", ":1")]);
    assert_eq!(ports[0].get("/page?cache-control=max-age=600", &[("x-amzn-oidc-identity", "b")]).await.body, "4");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_response_whose_url_is_invalidated_while_it_is_in_flight_is_not_stored() {
    const PATH: &str = "/held?cache-control=max-age=600";
    let Setup { service, cluster, ports } = &Setup::start(2, Origin::default()).await;
    // A miss, and the renewal of a stored response.
    for (requests, headers) in [(1, &[][..]), (3, &[("cache-control", "no-cache")])] {
        service.hold();
        let invalidate = async {
            wait_until_async("the origin has the request", async || service.requests("/held"), |it| *it == requests)
                .await;
            cluster.client(2).ask(&format!("INVALIDATE http:shop:{PATH}"));
            service.release();
        };
        assert_eq!(join(ports[0].get(PATH, headers), invalidate).await.0.cache_status(), "fwd=miss");
        assert_eq!(ports[0].get(PATH, &[]).await.body, (requests + 1).to_string());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_response_whose_tag_is_invalidated_while_it_is_in_flight_is_not_stored() {
    let Setup { service, cluster, ports } = &Setup::start(2, Origin::default()).await;
    // The second response arrives after the fill window.
    for (tag, delay) in [("soon", Duration::ZERO), ("late", FILL_WINDOW + Duration::from_millis(100))] {
        let path = &format!("/held/{tag}?cache-control=max-age=600&cache-tag={tag}");
        service.hold();
        let invalidate = async {
            let requests = async || service.requests(&format!("/held/{tag}"));
            wait_until_async("the origin has the request", requests, |it| *it == 1).await;
            cluster.client(2).ask(&format!("INVALIDATE http-tag:shop:{tag}"));
            tokio::time::sleep(delay).await;
            service.release();
        };
        assert_eq!(join(ports[0].get(path, &[]), invalidate).await.0.cache_status(), "fwd=miss", "{tag}");
        tokio::time::sleep(Duration::from_millis(5)).await;
        assert_eq!(ports[0].get(path, &[]).await.cache_status(), "fwd=miss; stored", "{tag}");
        assert_eq!(ports[1].get(path, &[]).await.body, "2", "{tag}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn default_ttl_caches_responses_that_state_no_lifetime() {
    let Setup { ports, .. } = &Setup::start(1, Origin::default()).await;
    for body in ["1", "2"] {
        assert_eq!(ports[0].get("/plain", &[]).await.body, body);
    }
    let Setup { ports, .. } =
        &Setup::start(1, Origin { default_ttl: Duration::from_hours(1), ..Origin::default() }).await;
    for (path, body) in [("/plain", "1"), ("/secret?cache-control=no-store", "2"), ("/login?status=302", "2")] {
        ports[0].get(path, &[]).await;
        assert_eq!(ports[0].get(path, &[]).await.body, body, "{path}");
    }
    let path = "/revalidated?etag=1";
    ports[0].get(path, &[]).await;
    let revalidated = ports[0].get(path, &[("cache-control", "no-cache")]).await;
    assert!(revalidated.cache_status().contains("fwd-status=304"), "{revalidated:?}");
    for response in [revalidated, ports[0].get(path, &[]).await] {
        assert_eq!(response.body, "1");
        assert_eq!(response.header("cache-control"), None, "browsers must not take the setting for the origin's word");
    }
    // This origin compresses without sending `Vary`.
    ports[0].get("/compressed", &[("accept-encoding", "gzip")]).await;
    assert_eq!(ports[0].get("/compressed", &[]).await.header("content-encoding"), None);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_cache_serves_whole_responses_to_concurrent_clients() {
    const URLS: usize = 60;
    let small = |settings| Settings { max_memory: Some(4 << 20), ..settings };
    let Setup { service, ports, .. } = &Setup::start_with(1, Origin::default(), small).await;
    for number in (0..URLS).chain(0..URLS) {
        let path = format!("/large/{number}?cache-control=max-age=600");
        for response in join_all([(); 3].map(|()| ports[0].get(&path, &[]))).await {
            assert_eq!((response.status, response.body.len()), (200, LARGE + 1), "{}", response.cache_status());
        }
    }
    let requests = service.requests("/large");
    assert!(requests > URLS, "nothing was evicted");
    assert!(requests < 3 * URLS, "{requests} requests: misses were not single-flighted");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_post_response_that_sets_a_cookie_is_stored_only_for_its_credential() {
    let Setup { ports, .. } = &Setup::start(1, language_model(&[])).await;
    let path = "/messages?set-cookie=id=1";
    for body in ["1", "2"] {
        assert_eq!(ports[0].post(path, &[]).await.body, body);
    }
    for (key, body, cookie) in [("alice", "3", Some("id=1")), ("alice", "3", None), ("bob", "4", Some("id=1"))] {
        let response = ports[0].post(path, &[("x-api-key", key)]).await;
        assert_eq!((&response.body[..], response.header("set-cookie")), (body, cookie));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_long_post_with_a_long_chunked_response_is_stored_with_the_least_body_memory() {
    let small = |settings| Settings { max_memory: Some(64 << 20), ..settings };
    let Setup { ports, .. } = &Setup::start_with(1, language_model(&[]), small).await;
    let body = format!(r#"{{"prompt": "{}"}}"#, "a".repeat(LARGE));
    for expected in ["fwd=miss; stored", "hit"] {
        let response = ports[0].send("POST", "/large/chunked", &[("content-type", "application/json")], &body).await;
        assert_eq!((response.cache_status(), response.body.len()), (expected, LARGE + 1));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_that_cannot_share_a_response_do_not_wait_for_each_other() {
    let Setup { service, ports, .. } =
        &Setup::start(1, Origin { timeout: Duration::from_hours(1), ..Origin::default() }).await;
    let path = "/held?cache-control=max-age=600&vary=Accept-Language";
    service.release();
    ports[0].get(path, &[]).await;
    service.hold();
    let languages = ["de", "de", "fr", "ja"].map(|language| [("accept-language", language)]);
    let reloads = ["no-cache", "no-cache", "max-age=0", "max-age=0"].map(|value| [("cache-control", value)]);
    let clients = join_all(languages.iter().chain(&reloads).map(|headers| ports[0].get(path, headers)));
    // Only the two requests in German share a response.
    let release = async {
        wait_until_async(
            "the origin has all requests at once",
            async || service.requests("/held"),
            |count| *count == 8,
        )
        .await;
        service.release();
    };
    join(clients, release).await;
    for headers in &languages {
        assert_eq!(ports[0].get(path, headers).await.cache_status(), "hit");
    }
    assert_eq!(service.requests("/held"), 8);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_fill_of_a_variant_does_not_undo_an_invalidation() {
    let Setup { service, ports, cluster } = &Setup::start(1, Origin::default()).await;
    let path = "/held?cache-control=max-age=600&vary=Accept-Language";
    let german = [("accept-language", "de")];
    service.release();
    ports[0].get(path, &[]).await;
    service.hold();
    let invalidate = async {
        wait_until_async("the origin is asked", async || service.requests("/held"), |count| *count == 2).await;
        cluster.client(1).expect(&[(&format!("INVALIDATE http:shop:{path}"), ":")]);
        service.release();
    };
    join(ports[0].get(path, &german), invalidate).await;
    assert_eq!(ports[0].get(path, &[]).await.body, "3");
    assert_eq!(ports[0].get(path, &german).await.body, "4");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rule_compresses_responses_and_every_node_serves_them_whole() {
    let maps = || serde_json::from_str(r#"[{"rules": [{"prefix": "http:shop:", "compress": true}]}]"#).unwrap();
    let compressing = move |settings| Settings { maps: maps(), ..settings };
    let Setup { service, cluster, ports } = &Setup::start_with(3, Origin::default(), compressing).await;
    let saved = async || cluster.total("mizuya_rule_saved_bytes");
    for port in ports {
        assert!(port.get("/large?cache-control=max-age=600", &[]).await.body == format!("1{}", " ".repeat(LARGE)));
        wait_until_async("the response is stored compressed", saved, |saved| *saved > LARGE as u64).await;
    }
    assert_eq!(service.requests("/large"), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalidating_a_url_covers_its_posts_and_a_post_invalidates_only_its_get() {
    let Setup { cluster, ports, .. } = &Setup::start(1, language_model(&[])).await;
    let path = "/messages?cache-control=max-age=600";
    let post = async |caller| ports[0].post(path, &[("x-api-key", caller)]).await.body;
    let get = async || ports[0].get(path, &[]).await.body;
    assert_eq!([get().await, get().await, post("a").await, post("b").await], ["1", "1", "2", "3"]);
    assert_eq!([post("a").await, get().await, post("b").await], ["2", "4", "3"]);
    cluster.client(1).expect(&[(&format!("INVALIDATE http:shop:{path}"), ":1")]);
    assert_eq!([get().await, post("a").await, post("b").await, post("a").await], ["5", "6", "7", "6"]);
    assert_eq!([ports[0].send("PUT", path, &[], "new").await.body, post("a").await], ["8", "9"]);
}
