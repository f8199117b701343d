//! Commands with keys in several partitions give Redis' answers while other clients use the same keys. The cache is
//! full and evicts meanwhile. Each invariant is checked on a real Redis first, so that it demands no more than Redis
//! gives.

use std::{
    sync::{
        Barrier,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    thread::{scope, sleep},
    time::Duration,
};

use mizuya_settings::{Isolation, Settings};
use mizuya_testkit::{Client, Cluster, Redis, Reply, parse};

/// Opens the connection of the client with this number.
type Connect<'a> = &'a (dyn Fn(usize) -> Client + Sync);

fn call(connection: &mut Client, words: &[&str]) -> Reply {
    connection.pipeline(&[words.iter().map(|word| (*word).to_owned()).collect()]).remove(0)
}

/// Sends commands as one pipeline, and returns the last reply.
fn last(connection: &mut Client, lines: &str) -> Reply {
    let commands: Vec<_> = lines.split("; ").map(|line| line.split(' ').map(str::to_owned).collect()).collect();
    connection.pipeline(&commands).pop().unwrap()
}

#[track_caller]
fn number(reply: &Reply) -> i64 {
    let text = reply.text.rsplit("\\n").next().unwrap().trim_start_matches(':');
    text.parse().unwrap_or_else(|_| panic!("no number: {reply:?}"))
}

/// Runs `client` on `clients` threads, each with its number and a connection, and returns the sum of the results.
fn together(clients: usize, connect: Connect<'_>, client: impl Fn(usize, &mut Client) -> i64 + Sync) -> i64 {
    let client = &client;
    scope(|threads| {
        let running: Vec<_> = (0..clients).map(|n| threads.spawn(move || client(n, &mut connect(n)))).collect();
        running.into_iter().map(|thread| thread.join().unwrap()).sum()
    })
}

fn through(cluster: &Cluster) -> impl Fn(usize) -> Client + Sync + use<> {
    let addresses = [1, 2, 3].map(|member| cluster.client_address(member));
    move |n| Client::connect(addresses[n % 3])
}

/// Runs `check` on Redis, and on three full nodes.
fn on_redis_and_on_a_full_cache(redis: &Redis, check: impl Fn(Connect<'_>)) -> Cluster {
    check(&|_| redis.client());
    on_a_full_cache(|cluster| check(&through(cluster)))
}

/// Runs `check` on three full nodes, while a client of the first keeps them evicting. None of its writes may fail.
fn on_a_full_cache(check: impl FnOnce(&mut Cluster)) -> Cluster {
    // An evicted key of the check would look like a lost write, so the filler keys must be evicted first.
    let maps = serde_json::from_str(r#"[{"rules": [{"eviction": "last"}, {"prefix": "filler"}]}]"#).unwrap();
    let mut cluster = Cluster::new(3)
        .with(move |settings| Settings { max_memory: Some(16 << 20), maps: Vec::clone(&maps), ..settings })
        .started();
    let value = "x".repeat(20_000);
    let is_over = AtomicBool::new(false);
    let mut filler = cluster.client(1);
    let mut fill = |n: usize| assert_eq!(call(&mut filler, &["SET", &format!("filler{n}"), &value]).text, "+OK");
    (0..1500).for_each(&mut fill);
    scope(|threads| {
        threads.spawn(|| {
            for n in (1500..usize::MAX).take_while(|_| !is_over.load(Ordering::Relaxed)) {
                fill(n);
                sleep(Duration::from_millis(5));
            }
        });
        let checked = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| check(&mut cluster)));
        is_over.store(true, Ordering::Relaxed);
        checked.unwrap();
    });
    assert!(cluster.total("mizuya_evictions_total") > 0);
    cluster
}

#[test]
#[ignore = "needs Redis"]
fn scripts_on_two_keys_count_lock_and_limit_as_in_redis() {
    let cluster = on_redis_and_on_a_full_cache(&Redis::start(), |connect| {
        count_with_a_second_key(connect);
        lock_two_keys(connect);
        limit_a_user_and_a_team(connect);
    });
    assert!(cluster.total(r#"mizuya_cross_slot_total{kind="script",result="isolated"}"#) > 2000);
    assert!(cluster.total("mizuya_cross_slot_retries_total") > 0);
    (1..=3).for_each(|member| assert_eq!(cluster.status(member).problems, []));
}

fn count_with_a_second_key(connect: Connect<'_>) {
    let script = "local n = (redis.call('GET', KEYS[1]) or 0) + 1 redis.call('SET', KEYS[1], n) \
        return redis.call('SET', KEYS[2] or ARGV[1], n) and n";
    for (keys, counter) in [("2", "declared"), ("1", "undeclared")] {
        together(2, connect, |_, client| {
            (0..500).map(|_| number(&call(client, &["EVAL", script, keys, counter, "latest"]))).sum()
        });
        assert_eq!([counter, "latest"].map(|key| number(&call(&mut connect(0), &["GET", key]))), [1000, 1000]);
    }
}

fn lock_two_keys(connect: Connect<'_>) {
    let acquire = "for _, key in ipairs(KEYS) do if redis.call('EXISTS', key) == 1 then return 0 end end \
        for _, key in ipairs(KEYS) do redis.call('SET', key, ARGV[1], 'PX', 60000) end return 1";
    let release = "return redis.call('DEL', KEYS[1]) + redis.call('DEL', KEYS[2])";
    let holders = AtomicUsize::new(0);
    let held = together(20, connect, |n, client| {
        let keys = if n % 2 == 0 { ["lock:a", "lock:b"] } else { ["lock:b", "lock:a"] };
        let mut hold = |_: &_| {
            let is_held = number(&call(client, &["EVAL", acquire, "2", keys[0], keys[1], "token"])) == 1;
            if is_held {
                assert_eq!(holders.fetch_add(1, Ordering::SeqCst), 0, "two holders");
                sleep(Duration::from_millis(2));
                holders.fetch_sub(1, Ordering::SeqCst);
                assert_eq!(number(&call(client, &["EVAL", release, "2", keys[0], keys[1]])), 2);
            }
            is_held
        };
        (0..25).filter(&mut hold).count() as i64
    });
    assert!(held > 0);
}

fn limit_a_user_and_a_team(connect: Connect<'_>) {
    let script = "if (redis.call('GET', KEYS[1]) or 0) + 0 >= 10 or (redis.call('GET', KEYS[2]) or 0) + 0 >= 50 then return 0 end \
        redis.call('INCR', KEYS[2]) redis.call('INCR', KEYS[1]) return 1";
    assert_eq!(together(20, connect, |_, client| number(&call(client, &["EVAL", script, "2", "user", "team"]))), 10);
}

#[test]
#[ignore = "needs Redis"]
fn commands_and_transactions_on_several_keys_have_one_winner_and_keep_sums() {
    on_redis_and_on_a_full_cache(&Redis::start(), |connect| {
        race(connect, |round, n| format!("RENAME source{round} target{round}:{n}"), "+OK");
        race(connect, |round, n| format!("SMOVE set{round} moved{round}:{n} member"), ":1");
        race(connect, |round, n| format!("MSETNX own{round}:{n} 1 shared{round} 1"), ":1");
        transfer_between_accounts(connect);
    });
}

/// Three clients send their commands at the same moment, and only one may get the reply `won`.
fn race(connect: Connect<'_>, command: impl Fn(usize, usize) -> String + Sync, won: &str) {
    const ROUNDS: usize = 100;

    let mut client = connect(0);
    (0..ROUNDS).for_each(|round| drop(last(&mut client, &format!("SET source{round} 1; SADD set{round} member"))));
    let start = Barrier::new(3);
    let winners = together(3, connect, |n, client| {
        (0..ROUNDS).filter(|round| (start.wait(), last(client, &command(*round, n))).1.text == won).count() as i64
    });
    assert_eq!(winners, ROUNDS as i64, "{}", command(0, 0));
}

/// Half of the clients move money with `WATCH` or with a script, and the others add up all accounts.
fn transfer_between_accounts(connect: Connect<'_>) {
    last(&mut connect(0), "MSET account0 100 account1 100 account2 100 account3 100");
    together(6, connect, |n, client| {
        for round in 0..100 {
            let [from, to] = [n + round, n + round + 1].map(|at| format!("account{}", at % 4));
            if n >= 3 {
                let reply = last(client, "MULTI; MGET account0 account1 account2 account3; EXEC");
                assert_eq!(reply.items[0].items.iter().map(number).sum::<i64>(), 400);
            } else if round % 2 == 0 {
                let found = last(client, &format!("WATCH {from} {to}; MGET {from} {to}")).items;
                let less = number(&found[0]) - 7;
                let more = number(&found[1]) + 7;
                let reply = last(client, &format!("MULTI; SET {from} {less}; SET {to} {more}; EXEC"));
                assert!(reply.text.starts_with('*'), "{reply:?}");
            } else {
                let script = "redis.call('DECRBY', KEYS[1], 3) return redis.call('INCRBY', KEYS[2], 3)";
                number(&call(client, &["EVAL", script, "2", &from, &to]));
            }
        }
        0
    });
}

#[test]
fn no_script_transaction_or_pipeline_fails_while_the_other_nodes_restart() {
    on_a_full_cache(|cluster| {
        let address = cluster.client_address(1);
        scope(|threads| {
            let roll = threads.spawn(|| [3, 2, 3, 2].map(|member| cluster.restart(member)));
            let count = |n: usize, client: &mut Client| {
                let keys = ["a", "b", "c"].map(|name| format!("{name}:{n}"));
                let rounds = (0..).take_while(|_| !roll.is_finished());
                let rounds = rounds.inspect(|round| increment_all(client, &keys, *round)).count() as i64;
                assert_eq!(keys.map(|key| number(&call(client, &["GET", &key]))), [rounds; 3]);
                rounds
            };
            together(6, &|_| Client::connect(address), count);
        });
    });
}

/// Raises three counters from `count` by one: with a script, a watched transaction, or a pipeline.
fn increment_all(client: &mut Client, [a, b, c]: &[String; 3], count: i64) {
    let script = "for _, key in ipairs(KEYS) do redis.call('INCR', key) end return redis.call('GET', KEYS[3])";
    let increments = format!("INCR {a}\nINCR {b}\nINCR {c}");
    let lines = match count % 3 {
        0 => format!("EVAL \"{script}\" 3 {a} {b} {c}"),
        1 => format!("WATCH {a} {b}\nMULTI\n{increments}\nEXEC"),
        _ => increments,
    };
    let replies = client.pipeline(&parse(&lines));
    assert!(replies.iter().all(|reply| !reply.text.starts_with('-')), "{lines}: {replies:?}");
    let last = replies.last().unwrap();
    assert_eq!(number(last.items.last().unwrap_or(last)), count + 1, "{lines}: {replies:?}");
}

/// Uses of scripts that were reported as failures on Redis Cluster.
#[test]
#[ignore = "needs Redis"]
fn scripts_that_fail_on_redis_cluster_give_the_replies_of_a_single_redis() {
    let reports: [&[&str]; 6] = [
        &["HSET", "user:1", "team", "team:7"],
        // redis/redis#4560: a field among the keys.
        &["EVAL", "return redis.call('HGET', KEYS[1], KEYS[2])", "2", "user:1", "team"],
        // timebug/lua-resty-redis-ratelimit#9: numbers among the keys.
        &[
            "EVAL",
            "redis.call('PSETEX', KEYS[1], KEYS[3], KEYS[2]) return redis.call('DECR', KEYS[1])",
            "3",
            "rate",
            "10",
            "60000",
        ],
        // jefferyjob/go-redislock#44: a key that the script derives.
        &["EVAL", "redis.call('SET', KEYS[1], 1, 'NX') return redis.call('INCR', KEYS[1] .. ':count')", "1", "lock"],
        // redis/redis#1122: a key that is the value of another.
        &["EVAL", "return redis.call('SADD', redis.call('HGET', KEYS[1], 'team'), KEYS[1])", "1", "user:1"],
        // redisson/redisson#1098: nested braces make two hash tags.
        &[
            "EVAL",
            "redis.call('HINCRBY', KEYS[1], 'readers', 1) return redis.call('RPUSH', KEYS[2], 1)",
            "2",
            "{map}:key",
            "signal{{map}:key}",
        ],
    ];
    let redis = Redis::start();
    let cluster = Cluster::new(3).started();
    for (number, words) in reports.iter().cycle().take(3 * reports.len()).enumerate() {
        let expected = call(&mut redis.client(), words);
        assert!(!expected.text.starts_with('-'), "{expected:?}");
        assert_eq!(call(&mut through(&cluster)(number / reports.len()), words).text, expected.text, "{words:?}");
    }
}

/// The script has incremented its first key when it finds the second key's primary dead.
#[test]
fn a_script_that_is_not_executed_has_written_nothing() {
    let mut cluster = Cluster::new(3).started();
    let mut client = through(&cluster)(0);
    let script = "redis.call('INCR', KEYS[1]) return redis.call('INCR', KEYS[2])";
    call(&mut client, &["SCRIPT", "LOAD", script]);
    cluster.pause(3);
    let replies = together(20, &|_| through(&cluster)(0), |n, client| {
        let reply = call(client, &["EVAL", script, "2", &format!("first{n}"), &format!("second{n}")]);
        call(client, &["SET", &format!("{{result}}{n}"), &reply.text]);
        i64::from(reply.text.starts_with('-'))
    });
    cluster.kill(3);
    cluster.voted_out(3);
    eprintln!("{replies} of 20 scripts have failed");
    let mut client = through(&cluster)(0);
    for n in 0..20 {
        let reply = last(&mut client, &format!("GET {{result}}{n}")).text;
        let written = number(&last(&mut client, &format!("EXISTS first{n} second{n}")));
        let expected = if reply.contains("not executed") {
            0..=0
        } else if reply.ends_with(":1") {
            2..=2
        } else {
            0..=2
        };
        assert!(expected.contains(&written), "{written} keys after {reply}");
    }
}

#[test]
fn a_move_to_a_full_collection_leaves_the_source_its_ttl() {
    let cluster = Cluster::new(1).with(|settings| Settings { max_memory: (16 << 20).into(), ..settings }).started();
    let client = &mut cluster.client(1);
    let element = |n: usize| n.to_string() + &"x".repeat(100_000);
    for (add, moves) in [("RPUSH", ["LMOVE", "a", "b", "LEFT", "LEFT"].as_slice()), ("SADD", &["SMOVE", "a", "b", ""])]
    {
        last(client, "DEL a b");
        let refused = (0..999).map(element).find(|element| call(client, &[add, "b", element]).text.starts_with('-'));
        let refused = refused.unwrap();
        call(client, &[add, "a", &refused]);
        last(client, "EXPIRE a 1000");
        let moves: Vec<_> = moves.iter().map(|word| if word.is_empty() { &refused[..] } else { word }).collect();
        assert!(call(client, &moves).text.starts_with('-'));
        assert!(number(&last(client, "TTL a")) > 900, "{add}");
    }
}

#[test]
fn a_client_reads_long_replies_to_their_end_after_their_primary_was_told_to_stop() {
    let mut cluster = Cluster::new(3).started();
    let client = &mut cluster.client(1);
    let keys: Vec<_> = (0..30).map(|n| format!("key{n}")).collect();
    let value = "x".repeat(500_000);
    for key in &keys {
        call(client, &["SET", key, &value]);
    }
    client.send_all(&keys.iter().map(|key| vec!["GET".to_owned(), key.clone()]).collect::<Vec<_>>());
    cluster.terminate(2);
    sleep(Duration::from_secs(4));
    for key in &keys {
        assert!(client.receive().text.len() > 100, "{key}");
    }
    assert!(cluster.exited(2).success());
}

const MANY_KEYS: &str = "for i = 1, 3000 do assert(redis.call('SET', 'many' .. i, i)) end return 1";

#[test]
fn a_script_that_is_too_large_runs_without_isolation_and_is_named() {
    let cluster = Cluster::new(3).started();
    let mut client = through(&cluster)(0);
    assert_eq!(number(&call(&mut client, &["EVAL", MANY_KEYS, "0"])), 1);
    assert_eq!(number(&last(&mut client, "DBSIZE")), 3000);
    let sha = mizuya_script::sha(MANY_KEYS.as_bytes());
    cluster.until(1, "the problem", |status| {
        status.problems.iter().any(|p| p.code == "NotIsolated" && p.message.contains(&sha))
    });
    assert_eq!(cluster.total(r#"mizuya_cross_slot_total{kind="script",result="too_large"}"#), 1);
    assert!(last(&mut client, "WATCH a; MULTI; SET a 1; FLUSHDB; EXEC").text.starts_with("-CROSSSLOT not executed"));
    assert_eq!(number(&last(&mut client, "DBSIZE")), 3000);
}

#[test]
fn the_level_transactions_covers_a_plain_multi_and_refuses_what_is_too_large() {
    let cluster =
        Cluster::new(3).with(|settings| Settings { isolation: Isolation::Transactions, ..settings }).started();
    let connect = through(&cluster);
    together(4, &connect, |_, client| {
        for _ in 0..200 {
            let counts = last(client, "MULTI; INCR a; INCR b; INCR c; EXEC").items;
            assert!(counts.iter().all(|count| number(count) == number(&counts[0])), "{counts:?}");
        }
        0
    });
    assert!(call(&mut connect(0), &["EVAL", MANY_KEYS, "0"]).text.starts_with("-CROSSSLOT not executed"));
    assert_eq!(number(&last(&mut connect(0), "DBSIZE")), 3);
}

#[test]
fn slow_scripts_hold_up_no_others_and_can_be_killed_through_any_node() {
    const SLOW: usize = 6;
    let cluster = Cluster::new(3).started();
    let connect = through(&cluster);
    let ended = AtomicUsize::new(0);
    let killed = together(SLOW + 1, &|n| connect(usize::from(n == SLOW)), |n, client| {
        if n < SLOW {
            let reply = call(client, &["EVAL", "while true do redis.call('GET', 'a') redis.call('GET', 'b') end", "0"]);
            ended.fetch_add(1, Ordering::Relaxed);
            return i64::from(reply.text.contains("SCRIPT KILL"));
        }
        let short = ["EVAL", "return redis.call('INCR', 'c') - redis.call('INCR', 'd')", "0"];
        (0..50).for_each(|_| assert_eq!(number(&call(&mut connect(0), &short)), 0));
        assert_eq!(ended.load(Ordering::Relaxed), 0);
        while ended.load(Ordering::Relaxed) < SLOW {
            last(client, "SCRIPT KILL");
        }
        0
    });
    assert_eq!(killed, SLOW as i64);
    assert!(last(&mut connect(2), "SCRIPT KILL").text.starts_with("-NOTBUSY"));
}

/// Each call adds a new member to the sorted set only if `TIME` returns a new value.
#[test]
fn a_sliding_window_limiter_admits_exactly_its_limit() {
    let cluster = Cluster::new(3).started();
    let script = "local time = redis.call('TIME') local now = time[1] * 1000000 + time[2] \
        if redis.call('ZCARD', KEYS[1]) >= 100 then return 0 end redis.call('ZADD', KEYS[1], now, now) return 1";
    let calls = vec![["EVAL", script, "1", "window"].map(str::to_owned).to_vec(); 250];
    assert_eq!(together(4, &through(&cluster), |_, client| client.pipeline(&calls).iter().map(number).sum()), 100);
}

mod with_redis_8 {
    use super::*;

    #[test]
    #[ignore = "needs Redis 8"]
    fn a_conditional_msetex_has_one_winner() {
        on_redis_and_on_a_full_cache(&Redis::version_8(), |connect| {
            race(connect, |round, n| format!("MSETEX 2 mine{round}:{n} 1 ours{round} 1 NX EX 100"), ":1");
        });
    }
}

#[test]
fn a_script_may_use_as_many_keys_in_a_transaction_as_on_its_own() {
    let cluster =
        Cluster::new(3).with(|settings| Settings { isolation: Isolation::Transactions, ..settings }).started();
    let mut client = cluster.client(1);
    call(&mut client, &["MULTI"]);
    call(&mut client, &["EVAL", "for i = 1, 2000 do redis.call('SET', 'key' .. i, i) end", "0"]);
    call(&mut client, &["EXEC"]);
    assert_eq!(number(&last(&mut client, "DBSIZE")), 2000);
}
