//! Tests the metrics of client commands in `/metrics`.

use std::collections::BTreeMap;

use crate::support::{Place, client_port::Port, http};

/// The samples of a node by their name with labels.
async fn scrape(place: &Place, member: u8) -> BTreeMap<String, f64> {
    let (_, text) = http(place.address(member, 8080), "/metrics").await;
    let samples = text.lines().filter(|line| !line.starts_with('#')).filter_map(|line| line.rsplit_once(' '));
    samples.map(|(name, value)| (name.to_owned(), value.parse().unwrap())).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn commands_errors_and_latencies_are_counted_where_the_client_is_connected() {
    const KEYS: u32 = 1600;
    let place = Place::new();
    let members = place.cluster_with(3, |settings| settings).await;
    let port = Port::of(members[0].server()).await;
    let mut client = port.client().await;
    for key in 0..KEYS {
        client.ask(&format!("SET key-{key} text")).await;
        client.ask(&format!("GET key-{key}")).await;
    }
    for key in 0..30 {
        assert!(client.ask(&format!("LPUSH key-{key} item")).await.starts_with(b"-WRONGTYPE"));
    }
    let mut named_by_a_script = port.client().await;
    named_by_a_script.ask("EVAL return{err=KEYS[1]} 1 SECRETKEY").await;
    client.ask("NOSUCHCOMMAND").await;

    let metrics = scrape(&place, 1).await;
    let count = |name: &str| metrics.get(name).map(|value| *value as u32);
    assert_eq!(count(r#"mizuya_client_commands_total{command="get"}"#), Some(KEYS));
    assert_eq!(count(r#"mizuya_client_commands_total{command="lpush"}"#), Some(30));
    for (code, expected) in [("WRONGTYPE", 30), ("ERR", 1), ("OTHER", 1), ("OOM", 0)] {
        assert_eq!(count(&format!(r#"mizuya_error_replies_total{{code="{code}"}}"#)), Some(expected), "{code}");
    }
    assert!(!metrics.keys().any(|name| name.contains("SECRETKEY") || name.contains("nosuch")));
    assert!(count("mizuya_client_received_bytes_total") > Some(KEYS * 30));
    assert!(count("mizuya_client_sent_bytes_total") > Some(KEYS * 15));
    // The histograms are estimates from a sample, and two of three keys are on other nodes.
    for group in ["read", "write"] {
        let timed =
            |route| count(&format!(r#"mizuya_command_duration_seconds_count{{group="{group}",route="{route}"}}"#));
        let both = [timed("local").unwrap(), timed("forwarded").unwrap()];
        assert!((KEYS / 2..KEYS * 2).contains(&both.iter().sum()) && both[1] > 0, "{group}: {both:?}");
    }
    let elsewhere = scrape(&place, 2).await;
    assert!(!elsewhere.contains_key(r#"mizuya_client_commands_total{command="get"}"#));
}
