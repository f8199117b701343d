//! Pub/sub across three nodes (rules E1 to E8, events; P1 to P7, pub/sub).

use std::{
    fs,
    sync::atomic::{AtomicBool, Ordering},
    thread,
    time::{Duration, Instant},
};

use mizuya_settings::{Auth, ClientLimits, Environment, Settings};
use mizuya_testkit::{Client, Cluster, Redis, Reply, TIMEOUT, parse, wait_until};

use crate::embedded::{Embedded, single};

/// A reply's strings and numbers, without their types.
fn words(reply: &Reply) -> String {
    match reply.items[..] {
        [] if reply.text.starts_with(['$', '=']) => reply.string().to_owned(),
        [] => reply.text.clone(),
        _ => reply.items.iter().map(words).collect::<Vec<_>>().join(" "),
    }
}

/// Returns the reply to the last line.
fn ask(connection: &mut Client, lines: &str) -> String {
    words(&connection.pipeline(&parse(lines)).pop().unwrap())
}

fn next(connection: &mut Client) -> String {
    words(&connection.receive())
}

fn subscriber(cluster: &Cluster, member: u8, command: &str) -> Client {
    let mut connection = cluster.client(member);
    let reply = ask(&mut connection, command);
    assert!(reply.ends_with(" :1"), "{reply}");
    connection
}

/// Repeats a command until its reply contains `expected`.
fn until_reply(connection: &mut Client, line: &str, expected: &str) -> String {
    wait_until(&format!("{line} shows {expected}"), || ask(connection, line), |reply| reply.contains(expected))
}

/// `S` is the subscriber and `P` the publisher. The digit is the number of replies and messages that the subscriber
/// then gets.
const CONVERSATION: &str = r#"
S1 UNSUBSCRIBE
S1 PUNSUBSCRIBE none
S1 SUNSUBSCRIBE
P0 PUBLISH news nobody
S3 SUBSCRIBE news sport news
S2 PSUBSCRIBE n?ws [a-m]*
S2 SSUBSCRIBE {a}1 {a}2
S1 PING
S1 PING hello
S1 GET a
S1 CLIENT GETNAME
S1 SUBSCRIBE
P2 PUBLISH news ""
P1 PUBLISH sport goal
P1 PUBLISH art paint
P0 PUBLISH {a}1 other-namespace
P1 SPUBLISH {a}1 sharded
P0 SPUBLISH news other-namespace
P0 PUBLISH news
P0 PUBSUB NUMSUB news none {a}1
P0 PUBSUB NUMSUB
P0 PUBSUB SHARDNUMSUB {a}1 news
P0 PUBSUB NUMPAT
P0 PUBSUB CHANNELS s*
P0 PUBSUB SHARDCHANNELS *2
P0 PUBSUB CHANNELS a b
P0 PUBSUB NOTHING
P1 EVAL "redis.call('DEL', KEYS[1]) return redis.call('PUBLISH', 'sport', ARGV[1])" 1 lock unlocked
P1 EVAL "redis.call('INCR', 'a') redis.call('INCR', 'b') return redis.call('PUBLISH', 'sport', 'two keys')" 0
P1 EVAL "return redis.call('SPUBLISH', KEYS[1], 'script')" 1 {a}2
P0 MULTI
P0 SET a 1
P0 PUBLISH sport transaction
P0 SET b 2
P1 EXEC
P0 WATCH a
P0 SET a 2
P0 MULTI
P0 PUBLISH sport never
P0 EXEC
S2 UNSUBSCRIBE sport none
P0 PUBLISH sport gone
S1 PUNSUBSCRIBE n?ws
S1 PUNSUBSCRIBE
S1 UNSUBSCRIBE
S1 PING
S2 SUNSUBSCRIBE {a}1 {a}2
S1 PING
S1 SUBSCRIBE news
S1 RESET
S1 GET none
S1 SUBSCRIBE last
S1 QUIT
"#;

#[test]
#[ignore = "needs Redis"]
fn pubsub_commands_are_answered_as_redis_does() {
    let cluster = Cluster::new(3).started();
    for protocol in [2, 3] {
        let redis = Redis::start();
        ask(&mut cluster.client(1), "FLUSHALL");
        let mut pairs = [[cluster.client(1), cluster.client(protocol)], [redis.client(), redis.client()]];
        for connection in pairs.iter_mut().flatten() {
            ask(connection, &format!("HELLO {protocol}"));
        }
        for line in CONVERSATION.trim().lines() {
            let [ours, theirs] = pairs.each_mut().map(|[subscriber, publisher]| {
                let is_subscriber = line.starts_with('S');
                let mut replies = if is_subscriber { &mut *subscriber } else { publisher }.pipeline(&parse(&line[3..]));
                let pushed = line[1..2].parse::<usize>().unwrap() - usize::from(is_subscriber);
                replies.extend((0..pushed).map(|_| subscriber.receive()));
                replies
            });
            assert_eq!(ours, theirs, "RESP{protocol}: {line}");
        }
        until_reply(&mut pairs[0][1], "PUBSUB NUMSUB last", "last :0");
    }
}

#[test]
fn subscribers_of_all_nodes_are_counted_and_see_one_order() {
    let cluster = Cluster::new(3).started();
    let mut subscribers = [1, 2, 3].map(|member| subscriber(&cluster, member, "SUBSCRIBE news"));
    thread::scope(|scope| {
        for member in 1..=3 {
            let mut publisher = cluster.client(member);
            scope.spawn(move || {
                let lines: Vec<_> = (0..300).map(|number| format!("PUBLISH news {member}-{number}")).collect();
                assert!(publisher.pipeline(&parse(&lines.join("\n"))).iter().all(|reply| reply.text == ":3"));
            });
        }
    });
    let [first, second, third] = subscribers.each_mut().map(|one| (0..900).map(|_| next(one)).collect::<Vec<_>>());
    assert!(first == second && first == third);
    let of_one_publisher =
        first.iter().filter_map(|message| message.strip_prefix("message news 2-")?.parse::<usize>().ok());
    assert!(of_one_publisher.eq(0..300));
    let mut admin = cluster.client(1);
    // Olric's client sends an empty pattern.
    assert_eq!(ask(&mut admin, "pubsub channels \"\""), "news");
    let list = until_reply(&mut admin, "CLIENT LIST TYPE pubsub", "id=");
    assert_eq!(list.matches("flags=P db=0 sub=1 psub=0 ssub=0").count(), 3, "{list}");
    assert!(!until_reply(&mut admin, "CLIENT LIST TYPE normal", "id=").contains("flags=P"));
    let info = until_reply(&mut admin, "INFO", "pubsub_clients:3");
    assert!(info.contains("pubsub_channels:1"), "{info}");
    until_reply(&mut admin, "CLIENT KILL TYPE pubsub", ":");
    until_reply(&mut admin, "PUBSUB NUMSUB news", "news :0");
}

/// Other servers have sent a message before the `SUBSCRIBE` reply, after the `UNSUBSCRIBE` reply, or inside the `EXEC`
/// reply.
#[test]
fn messages_never_get_between_the_replies_of_a_pipeline() {
    let cluster = Cluster::new(3).started();
    let is_done = AtomicBool::new(false);
    let _keeps_messages_coming = subscriber(&cluster, 1, "SUBSCRIBE news");
    let mut publisher = cluster.client(2);
    let mut client = cluster.client(1);
    let began = Instant::now();
    thread::scope(|scope| {
        scope.spawn(|| {
            while !is_done.load(Ordering::Relaxed) && began.elapsed() < TIMEOUT {
                ask(&mut publisher, &"PUBLISH news x\n".repeat(5));
            }
        });
        ask(&mut client, "HELLO 3");
        let lines =
            "SET a 1\nGET a\nSUBSCRIBE news\nMULTI\nINCR a\nPING\nPUBLISH news x\nGET b\nEXEC\nUNSUBSCRIBE\nECHO end";
        for _ in 0..50 {
            let commands = parse(lines);
            let mut replies: Vec<_> = client.pipeline(&commands).iter().map(words).collect();
            while replies.last().unwrap() != "end" {
                replies.push(next(&mut client));
            }
            assert_eq!(replies[..3], ["+OK", "1", "subscribe news :1"]);
            assert_eq!(replies[replies.len() - 2], "unsubscribe news :0");
            replies.retain(|reply| reply != "message news x");
            assert!(replies.len() == commands.len() && replies[8].starts_with(":2 +PONG :"), "{replies:?}");
        }
        is_done.store(true, Ordering::Relaxed);
    });
    assert_eq!(ask(&mut client, "MULTI\nSUBSCRIBE a b"), "-ERR Command not allowed inside a transaction");
    assert!(ask(&mut client, "EXEC").starts_with("-EXECABORT"));
}

#[test]
fn a_subscriber_finds_the_write_before_a_message_in_a_full_cache() {
    let cluster = Cluster::new(3).with(|settings| Settings { max_memory: Some(4 << 20), ..settings });
    let cluster = cluster.started();
    let mut listener = subscriber(&cluster, 1, "PSUBSCRIBE changed:*");
    let mut writer = cluster.client(2);
    let mut reader = cluster.client(3);
    let padding = "x".repeat(20_000);
    for number in 0..600 {
        let write = format!("SET pad:{number} {padding}\nSET {number} new\nPUBLISH changed:{number} {number}");
        let lines = if number % 2 == 0 { write } else { format!("MULTI\n{write}\nEXEC") };
        thread::scope(|scope| {
            scope.spawn(|| ask(&mut writer, &lines));
            assert_eq!(next(&mut listener), format!("pmessage changed:* changed:{number} {number}"));
            assert_eq!(ask(&mut reader, &format!("GET {number}")), "new");
        });
    }
    assert!(!until_reply(&mut reader, "INFO stats", "mizuya_unreachable_nodes:0").contains("evicted_keys:0"));
}

#[test]
fn a_fast_publisher_costs_only_the_subscriber_that_never_reads_its_connection() {
    const ROUNDS: usize = 40;
    const PIPELINE: usize = 500;
    let cluster = Cluster::new(3).with(|settings| Settings { max_memory: Some(256 << 20), ..settings });
    let cluster = cluster.started();
    let mut deaf = subscriber(&cluster, 1, "SUBSCRIBE flood");
    let mut quiet = subscriber(&cluster, 1, "SUBSCRIBE quiet");
    let mut reader = subscriber(&cluster, 3, "SUBSCRIBE flood");
    let mut publisher = cluster.client(2);
    let pipeline = parse(&format!("PUBLISH flood {}\n", "x".repeat(1000)).repeat(PIPELINE));
    for _ in 0..ROUNDS {
        assert!(publisher.pipeline(&pipeline).iter().all(|reply| reply.text.starts_with(':')));
        (0..PIPELINE).for_each(|_| assert_eq!(reader.receive().items.len(), 3));
    }
    until_reply(&mut publisher, "PUBSUB NUMSUB flood", "flood :1");
    deaf.disconnected();
    assert_eq!(ask(&mut publisher, "PUBLISH quiet still-here"), ":1");
    assert_eq!(next(&mut quiet), "message quiet still-here");
    let info = until_reply(&mut publisher, "INFO stats", "mizuya_unreachable_nodes:0");
    assert!(info.contains("limit_disconnections:1") && info.contains("mizuya_event_gaps:0"), "{info}");
}

#[test]
fn publishers_are_refused_before_a_node_that_stands_still_loses_messages() {
    // With the timeouts of `wan`, the paused node stays a member during the test.
    let cluster = Cluster::new(3).with(|settings| Settings { environment: Environment::Wan, ..settings }).started();
    let _subscriber = subscriber(&cluster, 3, "PSUBSCRIBE *");
    let mut publisher = cluster.client(1);
    let too_long = format!("PUBLISH a {}", "x".repeat((1 << 20) + 1));
    assert!(ask(&mut publisher, &too_long).starts_with("-ERR a message can have at most"));
    let channel = cluster.key_of(1);
    let pipeline = parse(&format!("PUBLISH {channel} {}\n", "x".repeat(1 << 20)).repeat(6));
    cluster.pause(3);
    let replies = publisher.pipeline(&pipeline);
    assert_eq!(replies[0].text, ":1");
    assert!(replies[5].text.starts_with("-OVERLOADED not executed"), "{replies:?}");
}

#[test]
fn hostile_patterns_cost_only_their_own_connection() {
    let cluster = Cluster::new(3).started();
    let mut innocent = subscriber(&cluster, 1, "PSUBSCRIBE *a");
    let patterns: Vec<_> = (0..1000).map(|number| format!("*[{}]{number}", "b".repeat(50))).collect();
    let mut hostile = subscriber(&cluster, 1, &format!("PSUBSCRIBE {}", patterns.join(" ")));
    let mut client = cluster.client(1);
    let more: Vec<_> = (0..24).map(|number| format!("{number}*")).collect();
    assert!(ask(&mut client, &format!("PSUBSCRIBE {}", more.join(" "))).contains("the limit is 1024 per node"));
    assert!(ask(&mut client, &format!("SUBSCRIBE {}", "x".repeat(5000))).contains("at most 4096 bytes"));
    assert_eq!(ask(&mut client, "PUBSUB NUMPAT"), ":1001");
    let channel = "a".repeat(4000);
    ask(&mut client, &format!("PUBLISH {channel} first"));
    assert_eq!(next(&mut innocent), format!("pmessage *a {channel} first"));
    hostile.disconnected();
    until_reply(&mut client, "INFO stats", "pubsub_patterns:1\\r");
    assert_eq!(ask(&mut client, "PUBLISH a second"), ":1");
    assert_eq!(next(&mut innocent), "pmessage *a a second");
}

#[test]
fn a_restart_keeps_the_subscribers_of_other_nodes_and_a_crash_closes_them() {
    let mut cluster = Cluster::new(3).started();
    let mut listener = subscriber(&cluster, 1, "PSUBSCRIBE *");
    let mut of_leaving_node = subscriber(&cluster, 2, "SUBSCRIBE own");
    let mut publisher = cluster.client(3);
    let mut publish_in_many_partitions = || {
        for channel in 0..100 {
            assert_eq!(ask(&mut publisher, &format!("PUBLISH {channel} x")), ":1");
            assert_eq!(next(&mut listener), format!("pmessage * {channel} x"));
        }
    };
    cluster.terminate(2);
    publish_in_many_partitions();
    of_leaving_node.disconnected();
    cluster.exited(2);
    cluster.start(2);
    publish_in_many_partitions();
    cluster.settled();
    publish_in_many_partitions();
    let mut warned = subscriber(&cluster, 1, "SUBSCRIBE warned");
    cluster.kill(2);
    warned.disconnected();
    cluster.voted_out(2);
    let mut again = subscriber(&cluster, 1, "SUBSCRIBE again");
    ask(&mut publisher, "PUBLISH again x");
    assert_eq!(next(&mut again), "message again x");
}

#[test]
fn users_publish_and_subscribe_only_on_their_channels() {
    let dir = tempfile::tempdir().unwrap();
    for user in ["app", "mute"] {
        fs::write(dir.path().join(user), "secret").unwrap();
    }
    let permissions = [("app", "~* allchannels resetchannels &app:* +@all"), ("mute", "~* +@all")];
    let auth = Auth {
        dir: Some(dir.path().to_string_lossy().into_owned()),
        anonymous: false,
        permissions: permissions.map(|(name, rules)| (name.to_owned(), rules.to_owned())).into(),
    };
    let node = Embedded::with(Settings { auth, ..single() });
    let refused = "-NOPERM this user has no permissions to access one of the channels";
    let mut listener = node.client();
    let exchanges = [
        ("SUBSCRIBE app:1", "-NOAUTH"),
        ("AUTH app secret", "+OK"),
        ("SUBSCRIBE app:1 other", refused),
        ("SSUBSCRIBE other", refused),
        ("PSUBSCRIBE app:1*", refused),
        ("PUBLISH other x", refused),
        ("SPUBLISH other x", refused),
        ("EVAL \"return redis.pcall('PUBLISH', 'other', 'x')\" 0", refused),
        ("ACL DRYRUN app PUBLISH other x", "$58 This user has no permissions to access the 'other' channel"),
        ("PSUBSCRIBE app:*", "*3 $10 psubscribe"),
        ("SUBSCRIBE app:1", "*3 $9 subscribe"),
    ];
    listener.expect(&exchanges);
    let exchanges = [
        ("AUTH mute secret", "+OK"),
        ("PUBLISH app:1 x", refused),
        ("PUBSUB CHANNELS", "*0"),
        ("AUTH app secret", "+OK"),
        ("PUBSUB CHANNELS", "*1"),
        ("PUBLISH app:1 x", ":2"),
    ];
    node.client().expect(&exchanges);
}

#[test]
fn the_idle_timeout_spares_subscribers() {
    let clients = ClientLimits { idle_timeout: Duration::from_secs(1), ..ClientLimits::default() };
    let node = Embedded::with(Settings { clients, ..single() });
    let mut listener = node.client();
    listener.ask("SUBSCRIBE news");
    for _ in 0..2 {
        node.client().rest();
    }
    assert_eq!(listener.ask_text("PING"), "*2 $4 pong $0");
}

mod as_root {
    use mizuya_testkit::root::Split;

    use super::*;

    #[test]
    #[ignore = "needs root"]
    fn subscribers_and_tracking_clients_are_served_across_a_cut_link() {
        let cluster = Cluster::new(3).with(|settings| Settings { replica_count: 1, ..settings }).started();
        let [second, third] = [2, 3].map(|member| cluster.key_of(member));
        let _split = Split::between(&cluster, 2, &[3]);
        for (member, key) in [(2, &third), (3, &second)] {
            // The reply comes through the relay once the direct stream has timed out.
            cluster.client(member).ask_until(&format!("GET {key}"), |reply| reply == "$-1\r\n");
        }
        for (member, key) in [(2, &third), (3, &second)] {
            let mut subscriber = subscriber(&cluster, member, &format!("SUBSCRIBE {key}"));
            let mut tracker = cluster.client(member);
            tracker.expect(&[("HELLO 3", "%"), ("CLIENT TRACKING ON", "+OK"), (&format!("GET {key}"), "_")]);
            let mut writer = cluster.client(1);
            for number in 0..100 {
                assert_eq!(ask(&mut writer, &format!("PUBLISH {key} {number}")), ":1");
            }
            for number in 0..100 {
                assert_eq!(next(&mut subscriber), format!("message {key} {number}"));
            }
            writer.expect(&[(&format!("SET {key} new"), "+OK")]);
            assert_eq!(next(&mut tracker), format!("invalidate {key}"));
        }
    }
}
