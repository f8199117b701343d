//! The files of the status page. `make monitoring` tests in a browser what they show.

use std::collections::BTreeSet;

use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
};

use crate::support::Place;

/// The texts between `opening` and the next quotation mark.
fn quoted_after<'a>(text: &'a str, opening: &'a str) -> impl Iterator<Item = &'a str> {
    text.split(opening).skip(1).map(|rest| rest.split('"').next().unwrap())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_node_serves_everything_that_its_page_refers_to_by_relative_addresses() {
    let place = Place::new();
    let _members = place.cluster(1).await;
    let mut pending = vec![String::new()];
    let mut visited = BTreeSet::new();
    while let Some(path) = pending.pop() {
        assert!(!path.starts_with('/') && !path.contains(':'), "{path} would not work behind kubectl proxy");
        if !visited.insert(path.clone()) {
            continue;
        }
        let mut stream = TcpStream::connect(place.address(1, 8080)).await.unwrap();
        let request = format!("GET /{path} HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n");
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).await.unwrap();
        let (head, body) = response.split_once("\r\n\r\n").unwrap();
        assert!(head.starts_with("HTTP/1.1 200"), "/{path}: {head}");
        match path.rsplit('.').next().unwrap() {
            "" => {
                assert!(head.contains("content-type: text/html"), "{head}");
                assert!(head.contains("content-security-policy: default-src 'none';"), "{head}");
                assert!(!head.contains("unsafe-"), "{head}");
                pending.extend(quoted_after(body, "src=\"").chain(quoted_after(body, "href=\"")).map(str::to_owned));
            }
            "js" => {
                assert!(head.contains("content-type: text/javascript"), "/{path}: {head}");
                pending.extend(quoted_after(body, "from \"./").map(|module| format!("_page/{module}")));
                pending.extend(quoted_after(body, "fetch(\"").map(str::to_owned));
            }
            "css" => assert!(head.contains("content-type: text/css"), "/{path}: {head}"),
            _ => {}
        }
    }
    assert!(visited.contains("_page/charts.js"), "the imports were not followed: {visited:?}");
}
