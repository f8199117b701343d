//! An error that says "not executed" holds for the whole request (rule C8, not executed).

use mizuya_settings::{Environment, Settings};
use mizuya_testkit::{Client, Cluster, Reply, parse};

fn last(client: &mut Client, lines: &str) -> Reply {
    client.pipeline(&parse(lines)).pop().unwrap()
}

/// Returns a cluster, a key of its first member, and a key that has no primary: it waits for a crashed member's volume.
fn cluster_without_a_primary() -> (Cluster, String, String) {
    let mut cluster =
        Cluster::new(3).with(|settings| Settings { replica_count: 1, ..settings }).with_volumes().started();
    let [present, missing] = [1, 3].map(|member| cluster.key_of(member));
    cluster.client(1).expect(&[(&format!("SET {missing} 1"), "+OK")]);
    cluster.kill(3);
    cluster.client(1).ask_until(&format!("GET {missing}"), |reply| reply.contains("waits for the node"));
    (cluster, present, missing)
}

#[test]
fn a_transaction_that_has_written_has_no_item_that_invites_a_retry() {
    let (cluster, present, missing) = cluster_without_a_primary();
    let mut client = cluster.client(1);
    let failing = [
        format!("INCR {missing}"),
        format!("GET {missing}"),
        format!("PUBLISH {missing} changed"),
        // These make the transaction too large for isolation.
        format!("GET {missing}\n{}", format!("MGET{}\n", format!(" {present}").repeat(1000)).repeat(21)),
        format!("EVAL \"return redis.call('INCR', KEYS[1])\" 1 {missing}\n{}", "PING\n".repeat(20_000)),
    ];
    for (commands, count) in failing.iter().zip(1..) {
        let reply = last(&mut client, &format!("MULTI\nINCR {present}\n{commands}\nEXEC"));
        assert_eq!(reply.items[0].text, format!(":{count}"), "{commands:.50}: {reply:?}");
        let error = &reply.items[1].text;
        assert!(error.starts_with("-OUTCOMEUNKNOWN") && !error.contains("not executed"), "{commands:.50}: {error}");
        client.expect(&[(&format!("INCR {missing}"), "-UNAVAILABLE not executed")]);
    }
    let reply = last(&mut client, &format!("MULTI\nGET {present}\nGET {missing}\nPING\nEXEC"));
    assert!(reply.items[1].text.starts_with("-UNAVAILABLE not executed"), "nothing is written: {reply:?}");
}

#[test]
fn a_script_without_isolation_is_not_executed_only_if_it_has_not_written() {
    let (cluster, present, missing) = cluster_without_a_primary();
    let mut client = cluster.client(1);
    let script = |first: &str| {
        format!(
            "EVAL \"for i = 1, 20000 do redis.call('{first}', '{{{present}}}' .. i) end redis.call('GET', '{missing}')\" 0"
        )
    };
    client.expect(&[(&script("GET"), "-UNAVAILABLE not executed"), (&script("INCR"), "-OUTCOMEUNKNOWN")]);
}

#[test]
fn a_long_mget_has_an_error_in_the_place_of_each_value_that_is_unavailable() {
    let (cluster, present, missing) = cluster_without_a_primary();
    let mut client = cluster.client(1);
    client.expect(&[(&format!("SET {present} here"), "+OK")]);
    let keys: Vec<_> =
        (0..5000).map(|at| if at % 1500 == 1499 { missing.as_str() } else { present.as_str() }).collect();
    let replies = client.pipeline(&parse(&format!("MGET {}\nPING", keys.join(" "))));
    assert_eq!(replies[0].items.len(), keys.len());
    for (key, item) in keys.iter().zip(&replies[0].items) {
        assert!(
            if *key == missing { item.text.starts_with("-UNAVAILABLE") } else { item.string() == "here" },
            "{item:?}"
        );
    }
    assert_eq!(replies[1].text, "+PONG");
}

#[test]
fn a_script_whose_message_is_refused_has_written_nothing() {
    // With the timeouts of `wan`, the paused node stays a member during the test.
    let wan = |settings| Settings { environment: Environment::Wan, replica_count: 1, ..settings };
    let cluster = Cluster::new(3).with(wan).started();
    let [channel, other] = [1, 2].map(|member| cluster.key_of(member));
    let mut subscriber = cluster.client(3);
    last(&mut subscriber, &format!("SUBSCRIBE {channel}"));
    let mut client = cluster.client(1);
    let scripts = ["call", "pcall"]
        .map(|call| format!("redis.call('INCR', KEYS[1]) return redis.{call}('PUBLISH', KEYS[2], ('x'):rep(2^20))"));
    for script in &scripts {
        client.expect(&[(&format!("SCRIPT LOAD \"{script}\""), "$40")]);
    }
    cluster.pause(3);
    last(&mut client, &format!("PUBLISH {channel} {}\n", "x".repeat(1 << 20)).repeat(6));
    for counter in [&channel, &other] {
        for script in &scripts {
            let eval = format!("EVAL \"{script}\" 2 {counter} {channel}");
            for request in [eval.clone(), format!("MULTI\nINCR {counter}\n{eval}\nEXEC")] {
                let reply = last(&mut client, &request);
                assert!(reply.text.starts_with("-OVERLOADED not executed"), "{request}: {reply:?}");
                client.expect(&[(&format!("EXISTS {counter}"), ":0")]);
            }
        }
    }
}

#[test]
fn a_script_that_has_written_keeps_an_error_of_its_own() {
    let cluster = Cluster::new(1).started();
    for error in ["OVERLOADED slow down", "UNAVAILABLE not executed: so says the script"] {
        let script =
            format!("redis.call('INCR', KEYS[1]) redis.call('INCR', KEYS[2]) return redis.error_reply('{error}')");
        for keys in ["a a", "a b"] {
            cluster.client(1).expect(&[(&format!("EVAL \"{script}\" 2 {keys}"), &format!("-{error}"))]);
        }
    }
}
