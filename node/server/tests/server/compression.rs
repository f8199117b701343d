//! Rules with `compress` on real processes.

use mizuya_settings::Settings;
use mizuya_testkit::{Answer, Client, Cluster, parse};

pub(crate) fn compressing(cluster: Cluster) -> Cluster {
    let maps = || serde_json::from_str(r#"[{"rules": [{"compress": true}]}]"#).unwrap();
    cluster.with(move |settings| Settings { maps: maps(), max_memory: Some(128 << 20), ..settings })
}

/// About 500 bytes, which hardly compress alone.
pub(crate) fn row(number: u64) -> String {
    let field = |field: u64| format!("{:x}:{},", field.wrapping_mul(0x9e37_79b9_7f4a_7c15), number * field % 97);
    (1..26).map(field).collect()
}

pub(crate) fn write_rows(client: &mut Client, numbers: std::ops::Range<u64>) {
    let lines: Vec<_> = numbers.map(|number| format!("SET row:{number} {} EX 3600", row(number))).collect();
    for batch in parse(&lines.join("\n")).chunks(500) {
        assert!(client.pipeline(batch).iter().all(|reply| reply.text == "+OK"));
    }
}

#[test]
fn rows_take_less_than_half_and_survive_a_crash_and_a_restart_from_volumes() {
    const ROWS: u64 = 20_000;
    let mut cluster = compressing(Cluster::new(3).with_volumes()).started();
    for member in 1..=3 {
        cluster.until(member, "a ratio above 2", |status| {
            write_rows(&mut cluster.client(1), 0..ROWS);
            status.compression[0].ratio().is_some_and(|ratio| ratio > 2.0)
        });
    }
    cluster.kill(2);
    cluster.start(2);
    cluster.settled();
    (1..=3).for_each(|member| cluster.terminate(member));
    (1..=3).for_each(|member| assert!(cluster.exited(member).success()));
    (1..=3).for_each(|member| cluster.start(member));
    cluster.settled();
    let client = &mut cluster.client(2);
    for number in (0..ROWS).step_by(7) {
        let key = format!("row:{number}");
        assert!(matches!(client.call(&[b"GET", key.as_bytes()]), Answer::Value(it) if it == row(number).as_bytes()));
    }
    assert!(cluster.status(2).compression[0].ratio() > Some(2.0));
}

#[test]
fn keys_of_several_slots_are_combined_only_if_their_plain_values_fit() {
    let cluster = compressing(Cluster::new(1)).started();
    let client = &mut cluster.client(1);
    let keys: Vec<_> = (0..100).map(|number| format!("key:{number}")).collect();
    for key in &keys {
        client.call(&[b"SET", key.as_bytes(), &vec![b'a'; 256 << 10]]);
    }
    let replies = client.pipeline(&parse(&format!("BITOP OR all {}", keys.join(" "))));
    assert!(replies[0].text.contains("too large to combine"), "{}", replies[0].text);
}

/// Each of the unread replies has 256 MiB, from a few hundred stored bytes.
#[test]
fn a_value_that_compresses_a_thousandfold_takes_no_memory_for_unread_replies() {
    let cluster = compressing(Cluster::new(2)).started();
    let value = vec![b'a'; 256 << 10];
    let mut clients = Vec::new();
    for member in 1..=2 {
        let mut client = cluster.client(member);
        assert!(matches!(client.call(&[b"SET", b"key", &value]), Answer::Line("+OK")));
        client.send_all(&parse(&format!("MGET{}", " key".repeat(1000))));
        assert!(matches!(client.answer(), Answer::Line("*1000")));
        clients.push(client);
        let mut client = cluster.client(member);
        client.send_all(&parse(&"GETEX key EX 1000\n".repeat(1000)));
        clients.push(client);
    }
    for client in &mut clients {
        assert!(matches!(client.answer(), Answer::Value(read) if read == value));
    }
    for member in 1..=2 {
        let resident = cluster.status(member).resident_bytes;
        assert!(resident < 150 << 20, "{} MiB", resident >> 20);
    }
    assert!((1..1000).all(|_| matches!(clients[0].answer(), Answer::Value(read) if read == value)));
}

/// Compressing all of these values would exceed the work that a transaction may do.
#[test]
fn a_large_transaction_succeeds_and_stores_its_later_values_plain() {
    let cluster = compressing(Cluster::new(1)).started();
    let writes = (0..200).map(|number| format!("SET {{a}}{number} {}\n", row(number).repeat(128)));
    let replies = cluster.client(1).pipeline(&parse(&format!("MULTI\n{}EXEC", writes.collect::<String>())));
    assert_eq!(replies.last().unwrap().items.iter().filter(|reply| reply.text == "+OK").count(), 200);
    let ratio = cluster.status(1).compression[0].ratio().unwrap();
    assert!((1.05..2.0).contains(&ratio), "{ratio}");
}
