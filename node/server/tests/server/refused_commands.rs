//! Commands that the cache lacks are named in their errors, and counted.

use mizuya_testkit::Cluster;
use mizuya_wire::stats::Stats;
use serde_json::json;

#[test]
fn a_refusal_that_a_script_catches_is_counted_once() {
    let cluster = Cluster::new(2).started();
    let keys = format!("1 {} {}", cluster.key_of(1), cluster.key_of(2));
    let call = "redis.pcall('XADD', KEYS[1], '*', 'a', 'b')";
    cluster.client(1).expect(&[
        (&format!(r#"EVAL "{call} return 1" {keys}"#), ":1"),
        (&format!(r#"EVAL "{call} return redis.call('EXISTS', ARGV[1])" {keys}"#), ":0"),
        (&format!(r#"EVAL "return {call}" {keys}"#), "-ERR Unknown Redis command called from script 'xadd'"),
    ]);
    assert_eq!(cluster.total(r#"mizuya_refused_commands_total{command="xadd"}"#), 3);
}

#[test]
fn each_refusal_is_counted_once_by_name_on_the_node_of_its_client() {
    let cluster = Cluster::new(3).started();
    let mut client = cluster.client(1);
    let in_script = "-ERR Unknown Redis command called from script 'xadd': a cache evicts data";
    // The first script runs on another node, and the second runs again as soon as it needs a second partition.
    let forwarded = format!(r#"EVAL "redis.call('XADD', KEYS[1], '*', 'a', 'b')" 1 {}"#, cluster.key_of(2));
    let repeated = format!(
        r#"EVAL "redis.call('GET', ARGV[1]) redis.call('XADD', KEYS[1], '*', 'a', 'b')" 1 {} {}"#,
        cluster.key_of(1),
        cluster.key_of(3)
    );
    client.expect(&[
        ("BRPOP queue 2", "-ERR unknown command 'BRPOP': a cache evicts data"),
        ("CLIENT PAUSE 1", "-ERR unknown subcommand 'client|pause': "),
        ("JSON.GET key", "-ERR unknown command 'JSON.GET': "),
        ("CLUSTER SLOTS", "-ERR This instance has cluster support disabled"),
        (r#"EVAL "redis.call('INFO')" 0"#, "-ERR This Redis command is not allowed from script 'info'"),
        (&forwarded, in_script),
        (&repeated, in_script),
        ("MULTI", "+OK"),
        (&forwarded, "+QUEUED"),
        ("EXEC", &format!("*1 {in_script}")),
    ]);
    client.write(b"brpop queue 2\r\n");
    assert!(client.receive().text.starts_with("-ERR unknown command"));
    for number in 0..100 {
        client.expect(&[(&format!("secret{number}"), "-ERR unknown command")]);
    }

    let stats: Stats = serde_json::from_str(&cluster.http(1, "/_stats").1).unwrap();
    let expected = json!({ "brpop": 2, "client|pause": 1, "json.*": 1, "cluster": 1, "xadd": 3, "other": 100 });
    assert_eq!(json!(stats.traffic.refused_commands), expected);
    assert_eq!(cluster.total(r#"mizuya_refused_commands_total{command="xadd"}"#), 3);
}
