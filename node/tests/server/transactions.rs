//! `MULTI` and `EXEC`, through members that do and don't have the keys. The replies themselves are compared with those
//! of Redis in `redis_compatibility`.

use mizuya_node::client::MAX_IN_FLIGHT;

use crate::support::{
    self, Place,
    client_port::{Client, Port},
};

const ROUNDS: usize = 300;

async fn text(client: &mut Client, line: &str) -> String {
    String::from_utf8(client.ask(line).await).unwrap()
}

/// Sends the commands as one transaction, and returns the reply to `EXEC`.
async fn transaction(client: &mut Client, commands: &[&str]) -> String {
    assert_eq!(text(client, "MULTI").await, "+OK\r\n");
    for command in commands {
        assert_eq!(text(client, command).await, "+QUEUED\r\n", "{command}");
    }
    text(client, "EXEC").await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_transaction_about_one_key_is_not_interrupted() {
    support::log();
    let place = Place::new();
    let members = place.cluster(3).await;
    let mut ports = Vec::new();
    for member in &members {
        ports.push(Port::of(member.server.as_ref().unwrap()).await);
    }
    let mut counting = Vec::new();
    for port in &ports {
        let mut client = port.client().await;
        counting.push(tokio::spawn(async move {
            for _ in 0..ROUNDS {
                assert!(text(&mut client, "INCR visits").await.starts_with(':'));
            }
        }));
    }
    // Each collector reads a counter and deletes it. An increment between the two commands would be lost.
    let mut collecting = Vec::new();
    for port in &ports {
        let mut client = port.client().await;
        collecting.push(tokio::spawn(async move {
            let mut sum = 0;
            for _ in 0..ROUNDS {
                let reply = transaction(&mut client, &["GET visits", "DEL visits"]).await;
                let lines: Vec<&str> = reply.split("\r\n").collect();
                sum += match lines[..] {
                    ["*2", "$-1", ":0", ""] => 0,
                    ["*2", _, visits, ":1", ""] => visits.parse().unwrap(),
                    _ => panic!("{reply}"),
                };
            }
            sum
        }));
    }
    for task in counting {
        task.await.unwrap();
    }
    let mut sum = 0;
    for task in collecting {
        sum += task.await.unwrap();
    }
    let left = text(&mut ports[0].client().await, "GET visits").await;
    sum += left.split("\r\n").nth(1).and_then(|visits| visits.parse().ok()).unwrap_or(0);
    assert_eq!(sum, ports.len() * ROUNDS);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_transaction_may_have_keys_of_all_members_and_more_commands_than_run_at_once() {
    support::log();
    let place = Place::new();
    let members = place.cluster(3).await;
    let port = Port::of(members[0].server.as_ref().unwrap()).await;
    let mut client = port.client().await;
    let keys = 3 * MAX_IN_FLIGHT;
    let sets: Vec<String> = (0..keys).map(|key| format!("SET key-{key} {key}")).collect();
    let reply = transaction(&mut client, &sets.iter().map(String::as_str).collect::<Vec<_>>()).await;
    assert_eq!(reply, format!("*{keys}\r\n{}", "+OK\r\n".repeat(keys)));
    // As Django stores many values.
    let reply = transaction(&mut client, &["MSET a 1 b 2 c 3", "EXPIRE a 60", "EXPIRE b 60", "MGET c b key-7"]).await;
    assert_eq!(reply, "*4\r\n+OK\r\n:1\r\n:1\r\n*3\r\n$1\r\n3\r\n$1\r\n2\r\n$1\r\n7\r\n");
}

#[tokio::test]
async fn a_transaction_that_is_too_long_is_refused_and_one_that_reads_too_much_stops() {
    let port = Port::single().await;
    let mut client = port.client().await;
    let value = "x".repeat(5 << 20);
    assert_eq!(text(&mut client, "MULTI").await, "+OK\r\n");
    for part in 0..3 {
        assert_eq!(text(&mut client, &format!("SET {{t}}{part} {value}")).await, "+QUEUED\r\n");
    }
    assert!(text(&mut client, &format!("SET {{t}}3 {value}")).await.starts_with("-ERR the transaction is too long"));
    assert!(text(&mut client, "EXEC").await.starts_with("-EXECABORT"));
    assert_eq!(text(&mut client, "EXISTS {t}0 {t}1 {t}2 {t}3").await, ":0\r\n");
    for part in 0..2 {
        assert_eq!(text(&mut client, &format!("SET {{t}}{part} {value}")).await, "+OK\r\n");
    }
    // A key is not deleted if its value could not be returned.
    let reply = transaction(&mut client, &["GET {t}0", "GET {t}1", "DEL {t}0 {t}1"]).await;
    assert!(reply.contains("-ERR not executed: earlier commands in this transaction read"));
    // A read-only transaction streams its replies as fast as the client reads them.
    let reply = transaction(&mut client, &["GET {t}0", "GET {t}1"]).await;
    assert_eq!(reply.len(), "*2\r\n".len() + 2 * (format!("${}\r\n\r\n", value.len()).len() + value.len()));
    let names = " {t}0".repeat(1000);
    let reply = transaction(&mut client, &["INCR {t}n", &format!("MGET{names}")]).await;
    assert!(reply.starts_with("*2\r\n:1\r\n-ERR not executed:"), "{} bytes", reply.len());
    // The size of the request is limited already, but a short `COPY` can write much more.
    let reply = transaction(&mut client, &["COPY {t}0 {t}1 REPLACE"; 10]).await;
    assert_eq!(reply.matches(':').count(), 2 + reply.matches("-ERR not executed:").count(), "{reply}");
    assert_eq!(text(&mut client, "MULTI").await, "+OK\r\n");
    assert_eq!(text(&mut client, "RESET").await, "+RESET\r\n");
    assert_eq!(text(&mut client, "EXEC").await, "-ERR EXEC without MULTI\r\n");
}

/// A closing port gives the client a short grace period, which may expire on a busy machine before the client sends.
#[tokio::test]
async fn a_transaction_can_be_finished_while_the_port_closes() {
    for _ in 0..20 {
        let port = Port::single().await;
        let mut client = port.client().await;
        assert_eq!(text(&mut client, "MULTI").await, "+OK\r\n");
        port.close();
        let finish = async move { (text(&mut client, "SET a 1").await, text(&mut client, "EXEC").await) };
        match tokio::spawn(finish).await {
            Ok(replies) => {
                assert_eq!(replies, ("+QUEUED\r\n".to_owned(), "*1\r\n+OK\r\n".to_owned()));
                return;
            }
            Err(ended) => assert!(ended.is_panic()),
        }
    }
    panic!("no client could finish its transaction");
}

#[tokio::test]
async fn slow_commands_go_on_one_by_one_unless_keys_are_watched() {
    let port = Port::single().await;
    let mut client = port.client().await;
    assert_eq!(text(&mut client, "SETBIT {t}bits 50000000 1").await, ":0\r\n");
    let mut commands = vec!["INCR {t}n"];
    commands.extend(["BITCOUNT {t}bits"; 40]);
    assert_eq!(transaction(&mut client, &commands).await, format!("*41\r\n{}", ":1\r\n".repeat(41)));
    assert_eq!(text(&mut client, "WATCH {t}n").await, "+OK\r\n");
    assert!(transaction(&mut client, &commands).await.starts_with("-CROSSSLOT not executed"));
    assert_eq!(text(&mut client, "INCR {t}n").await, ":2\r\n");
}

/// The undo record of an `APPEND` or `SETRANGE` keeps a copy of the previous string.
#[tokio::test]
async fn copies_of_long_strings_count_for_the_limit_of_a_script() {
    let port = Port::single().await;
    let mut client = port.client().await;
    let script = "EVAL \"for i=1,3 do redis.call('SETRANGE',KEYS[1]..i,4000000,ARGV[1]) end\" 1 {t} x";
    for key in 1..=3 {
        text(&mut client, &format!("SETRANGE {{t}}{key} 4000000 y")).await;
    }
    assert!(text(&mut client, script).await.contains("too much"));
}

#[tokio::test]
async fn a_script_that_passes_a_limit_changes_nothing() {
    let port = Port::single().await;
    let mut client = port.client().await;
    for (endless, error) in
        [("while true do end", "took longer"), ("local s = 'x' while true do s = s .. s end", "memory")]
    {
        let script = format!("EVAL \"if #ARGV == 0 then return end redis.call('INCR', KEYS[1]) {endless}\" 1 n");
        // The script runs first as a task, then directly, like every script that has stayed in its partition.
        for _ in 0..2 {
            let reply = text(&mut client, &format!("{script} go")).await;
            assert!(reply.contains(error), "{reply}");
            assert_eq!(text(&mut client, "EXISTS n").await, ":0\r\n");
            assert_eq!(text(&mut client, &script).await, "$-1\r\n");
        }
    }
}
