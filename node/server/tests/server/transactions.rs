//! `MULTI` and `EXEC`, through members that do and don't have the keys. The replies themselves are compared with those
//! of Redis in `redis_compatibility`.

use std::thread;

use mizuya_testkit::{Client, Cluster};

use crate::embedded::Embedded;

const ROUNDS: usize = 300;

/// Sends the commands as one transaction, and returns the reply to `EXEC`.
fn transaction(client: &mut Client, commands: &[&str]) -> String {
    assert_eq!(client.ask("MULTI"), "+OK\r\n");
    for command in commands {
        assert_eq!(client.ask(command), "+QUEUED\r\n", "{command}");
    }
    client.ask("EXEC")
}

#[test]
fn a_transaction_about_one_key_is_not_interrupted() {
    let cluster = Cluster::new(3).started();

    let mut counting = Vec::new();
    for member in 1..=3 {
        let mut client = cluster.client(member);
        counting.push(thread::spawn(move || {
            for _ in 0..ROUNDS {
                assert!(client.ask("INCR visits").starts_with(':'));
            }
        }));
    }
    // Each collector reads a counter and deletes it. An increment between the two commands would be lost.
    let mut collecting = Vec::new();
    for member in 1..=3 {
        let mut client = cluster.client(member);
        collecting.push(thread::spawn(move || {
            let mut sum = 0;
            for _ in 0..ROUNDS {
                let reply = transaction(&mut client, &["GET visits", "DEL visits"]);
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
        task.join().unwrap();
    }
    let mut sum = 0;
    for task in collecting {
        sum += task.join().unwrap();
    }
    let left = cluster.client(1).ask("GET visits");
    sum += left.split("\r\n").nth(1).and_then(|visits| visits.parse().ok()).unwrap_or(0);
    assert_eq!(sum, 3 * ROUNDS);
}

#[test]
fn a_transaction_that_is_too_long_is_refused_and_one_that_reads_too_much_stops() {
    let node = Embedded::single();
    let mut client = node.client();
    let value = "x".repeat(5 << 20);
    assert_eq!(client.ask("MULTI"), "+OK\r\n");
    for part in 0..3 {
        assert_eq!(client.ask(&format!("SET {{t}}{part} {value}")), "+QUEUED\r\n");
    }
    assert!(client.ask(&format!("SET {{t}}3 {value}")).starts_with("-ERR the transaction is too long"));
    assert!(client.ask("EXEC").starts_with("-EXECABORT"));
    assert_eq!(client.ask("EXISTS {t}0 {t}1 {t}2 {t}3"), ":0\r\n");
    for part in 0..2 {
        assert_eq!(client.ask(&format!("SET {{t}}{part} {value}")), "+OK\r\n");
    }
    // A key is not deleted if its value could not be returned.
    let reply = transaction(&mut client, &["GET {t}0", "GET {t}1", "DEL {t}0 {t}1"]);
    assert!(reply.contains("-ERR this command was skipped, because earlier commands in its transaction read"));
    // A read-only transaction streams its replies as fast as the client reads them.
    let reply = transaction(&mut client, &["GET {t}0", "GET {t}1"]);
    assert_eq!(reply.len(), "*2\r\n".len() + 2 * (format!("${}\r\n\r\n", value.len()).len() + value.len()));
    let names = " {t}0".repeat(16);
    let reply = transaction(&mut client, &["INCR {t}n", &format!("MGET{names}")]);
    assert!(reply.starts_with("*2\r\n:1\r\n-ERR this command was skipped"), "{} bytes", reply.len());
    // With more reads, a transaction goes on step by step.
    let reply = transaction(&mut client, &["INCR {t}n", &format!("MGET {{t}}0 {{t}}1{}", " {t}none".repeat(15))]);
    assert!(reply.starts_with("*2\r\n:2\r\n*17\r\n") && reply.len() > 2 * value.len(), "{} bytes", reply.len());
    // The size of the request is limited already, but a short `COPY` can write much more.
    let reply = transaction(&mut client, &["COPY {t}0 {t}1 REPLACE"; 10]);
    assert_eq!([":1", "was skipped"].map(|part| reply.matches(part).count()), [2, 8], "{reply}");
    assert_eq!(client.ask("MULTI"), "+OK\r\n");
    assert_eq!(client.ask("RESET"), "+RESET\r\n");
    assert_eq!(client.ask("EXEC"), "-ERR EXEC without MULTI\r\n");
}

#[test]
fn a_transaction_can_be_finished_while_the_port_closes() {
    let node = Embedded::single();
    let mut client = node.client();
    client.expect(&[("MULTI", "+OK")]);
    node.close();
    client.expect(&[("SET a 1", "+QUEUED"), ("EXEC", "*1 +OK")]);
}

#[test]
fn slow_commands_go_on_one_by_one_unless_keys_are_watched() {
    let node = Embedded::single();
    let mut client = node.client();
    assert_eq!(client.ask("SETBIT {t}bits 50000000 1"), ":0\r\n");
    let mut commands = vec!["INCR {t}n"];
    commands.extend(["BITCOUNT {t}bits"; 40]);
    assert_eq!(transaction(&mut client, &commands), format!("*41\r\n{}", ":1\r\n".repeat(41)));
    assert_eq!(client.ask("WATCH {t}n"), "+OK\r\n");
    assert!(transaction(&mut client, &commands).starts_with("-CROSSSLOT not executed"));
    assert_eq!(client.ask("INCR {t}n"), ":2\r\n");
}

/// The undo record of an `APPEND` or `SETRANGE` keeps a copy of the previous string.
#[test]
fn the_padding_of_long_strings_counts_for_the_limit_of_a_script() {
    let node = Embedded::single();
    let mut client = node.client();
    let script = "EVAL \"for i=1,3 do redis.call('SETRANGE',KEYS[1]..i,4000000,ARGV[1]) end\" 1 {t} x";
    for key in 1..=3 {
        client.ask(&format!("SETRANGE {{t}}{key} 5000 y"));
    }
    assert!(client.ask(script).contains("too much"));
}

#[test]
fn a_script_that_passes_a_limit_changes_nothing() {
    let node = Embedded::single();
    let mut client = node.client();
    for (endless, error) in
        [("while true do end", "took longer"), ("local s = 'x' while true do s = s .. s end", "memory")]
    {
        let script = format!("EVAL \"if #ARGV == 0 then return end redis.call('INCR', KEYS[1]) {endless}\" 1 n");
        // The script runs first as a task, then directly, like every script that has stayed in its partition.
        for _ in 0..2 {
            let reply = client.ask(&format!("{script} go"));
            assert!(reply.contains(error), "{reply}");
            assert_eq!(client.ask("EXISTS n"), ":0\r\n");
            assert_eq!(client.ask(&script), "$-1\r\n");
        }
    }
}
