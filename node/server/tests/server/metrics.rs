//! Tests the metrics of client commands in `/metrics`.

use std::collections::BTreeMap;

use mizuya_testkit::{Cluster, Network};

/// The samples of a node by their name with labels.
fn scrape(network: &Network, member: u8) -> BTreeMap<String, f64> {
    let (_, text) = network.http(member, "/metrics");
    let samples = text.lines().filter(|line| !line.starts_with('#')).filter_map(|line| line.rsplit_once(' '));
    samples.map(|(name, value)| (name.to_owned(), value.parse().unwrap())).collect()
}

#[test]
fn commands_errors_and_latencies_are_counted_where_the_client_is_connected() {
    const KEYS: u32 = 1600;
    let cluster = Cluster::new(3).started();
    let mut client = cluster.client(1);
    for key in 0..KEYS {
        client.ask(&format!("SET key-{key} text"));
        client.ask(&format!("GET key-{key}"));
    }
    for key in 0..30 {
        assert!(client.ask(&format!("LPUSH key-{key} item")).starts_with("-WRONGTYPE"));
    }
    let mut named_by_a_script = cluster.client(1);
    named_by_a_script.ask("EVAL return{err=KEYS[1]} 1 SECRETKEY");
    client.ask("NOSUCHCOMMAND");

    let metrics = scrape(&cluster, 1);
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
    let elsewhere = scrape(&cluster, 2);
    assert!(!elsewhere.contains_key(r#"mizuya_client_commands_total{command="get"}"#));
}
