//! The files of the status page. `make monitoring` tests in a browser what they show.

use std::collections::BTreeSet;

use mizuya_testkit::Cluster;

/// The texts between `opening` and the next quotation mark.
fn quoted_after<'a>(text: &'a str, opening: &'a str) -> impl Iterator<Item = &'a str> {
    text.split(opening).skip(1).map(|rest| rest.split('"').next().unwrap())
}

#[test]
fn the_node_serves_everything_that_its_page_refers_to_by_relative_addresses() {
    let cluster = Cluster::new(1).started();
    let mut pending = vec![String::new()];
    let mut visited = BTreeSet::new();
    while let Some(path) = pending.pop() {
        assert!(!path.starts_with('/') && !path.contains(':'), "{path} would not work behind kubectl proxy");
        if !visited.insert(path.clone()) {
            continue;
        }
        let (head, body) = &cluster.http_response(1, &format!("/{path}"));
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
