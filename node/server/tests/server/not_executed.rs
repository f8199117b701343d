//! An error that says "not executed" holds for the whole request (rule C8, not executed).

use mizuya_settings::{Environment, Settings};
use mizuya_testkit::{Client, Cluster, Reply, parse};

fn last(client: &mut Client, lines: &str) -> Reply {
    client.pipeline(&parse(lines)).pop().unwrap()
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
