//! Entries with `eviction: never` (rule W15, pinned entries).

use mizuya_settings::{Mode, Settings};
use mizuya_testkit::{Client, Cluster, Redis, wait_until, workload::Keys};

const MIB: u64 = 1 << 20;
const QUEUES: usize = 200;
const ITEM_BYTES: usize = 2000;
const OOM: &str = "-OOM command not allowed when used memory > 'maxmemory'.";
const PAGES: Keys = Keys::new("page:", 10_000);
const RULES: &str = r#"[{"rules": [
    {"prefix": "queue:", "eviction": "never"},
    {"prefix": "queue:small:", "eviction": "never", "max_memory": "1Mi"}
]}]"#;

fn cluster(members: u8, mebibytes: u64) -> Cluster {
    let maps = || serde_json::from_str(RULES).unwrap();
    Cluster::new(members).with(move |settings| Settings { max_memory: Some(mebibytes * MIB), maps: maps(), ..settings })
}

/// Pushes to the queues in turn until each refuses, and returns the number of items.
fn fill(client: &mut Client, prefix: &str) -> usize {
    let item = "x".repeat(ITEM_BYTES);
    let mut items = 0;
    loop {
        let replies = (0..QUEUES).map(|queue| client.ask(&format!("RPUSH {prefix}{queue} {item}")));
        let accepted =
            replies.filter(|reply| !reply.starts_with(OOM)).inspect(|it| assert!(it.starts_with(':'), "{it}"));
        match accepted.count() {
            0 => return items,
            count => items += count,
        }
    }
}

fn count(client: &mut Client, prefix: &str) -> usize {
    let length = |queue| client.ask_text(&format!("LLEN {prefix}{queue}"))[1..].parse::<usize>().unwrap();
    (0..QUEUES).map(length).sum()
}

/// Checks the replies of a server whose memory is far above its limit.
fn check_refusals(client: &mut Client) {
    client.expect(&[
        ("RPUSH queue:0 item", OOM),
        ("SET queue:new value", OOM),
        ("LINDEX queue:0 0", "$2000"),
        ("LPOP queue:0", "$2000"),
        ("DEL queue:1", ":1"),
        ("EXPIRE queue:2 3600", ":1"),
        ("RENAME queue:2 queue:2", "+OK"),
        ("EVAL \"return redis.call('RPOP', KEYS[1])\" 1 queue:3", "$2000"),
        ("EVAL \"redis.call('LPOP', KEYS[1]) return redis.call('DEL', KEYS[2])\" 2 queue:4 queue:5", ":1"),
        ("EVAL \"return redis.call('RPUSH', KEYS[1], 'item')\" 1 queue:6", OOM),
    ]);
}

#[test]
#[ignore = "needs Redis"]
fn a_node_above_its_lowered_memory_answers_like_redis_with_noeviction() {
    let redis = Redis::start_with(&["--maxmemory", "16mb", "--maxmemory-policy", "noeviction"]);
    fill(&mut redis.client(), "queue:");
    redis.client().expect(&[("CONFIG SET maxmemory 8mb", "+OK")]);
    check_refusals(&mut redis.client());

    let mut cluster = cluster(1, 16).started();
    let client = &mut cluster.client(1);
    let items = fill(client, "queue:");
    cluster.configure(|settings| Settings { max_memory: Some(4 * MIB), ..settings });
    cluster.until(1, "the lower limit", |status| status.totals.unwrap().max_bytes == 4 * MIB);
    PAGES.write(client, 0..1000);
    assert_eq!(count(client, "queue:"), items);
    // Neither one partition nor several lose the item that they can't store.
    client.expect(&[
        ("LMOVE queue:7 queue:8 LEFT LEFT", OOM),
        ("EVAL \"redis.call('RPUSH', KEYS[1], redis.call('LPOP', KEYS[1]))\" 1 queue:7", OOM),
        ("EVAL \"redis.call('RPUSH', KEYS[2], redis.call('LPOP', KEYS[1]))\" 2 queue:7 queue:8", OOM),
    ]);
    assert_eq!(count(client, "queue:"), items);
    check_refusals(client);
}

#[test]
fn full_queues_displace_other_keys_refuse_producers_and_serve_consumers() {
    let cluster = cluster(3, 8).started();
    let client = &mut cluster.client(1);
    PAGES.write(client, 0..2000);
    let items = fill(client, "queue:");
    assert!((4 << 20..6 << 20).contains(&(items * ITEM_BYTES)), "{items}");
    PAGES.write(client, 0..2000);
    assert_eq!(count(client, "queue:"), items);
    let is_reported = |member| cluster.status(member).problems.iter().any(|it| it.code == "PinnedMemoryFull");
    assert!(cluster.running().any(is_reported));

    let item = "x".repeat(ITEM_BYTES);
    client.expect(&[
        ("MULTI", "+OK"),
        ("LPOP queue:5", "+QUEUED"),
        (&format!("RPUSH queue:5 {item} {item} {item} {item}"), "+QUEUED"),
        ("EXEC", OOM),
        ("MULTI", "+OK"),
        ("LPOP queue:8", "+QUEUED"),
        (&format!("RPUSH queue:5 {item} {item} {item} {item}"), "+QUEUED"),
        ("EXEC", OOM),
        ("LMOVE queue:0 queue:1 LEFT LEFT", "$2000"),
        ("EVAL \"return redis.call('RPUSH', KEYS[2], redis.call('LPOP', KEYS[1]))\" 2 queue:2 queue:3", ":"),
        ("EVAL \"return redis.call('RPUSH', KEYS[1], redis.call('LPOP', KEYS[1]))\" 1 queue:4", ":"),
    ]);
    assert_eq!(count(client, "queue:"), items);
    client.expect(&[
        ("EVAL \"#!lua flags=allow-oom\\nreturn redis.call('RPUSH', KEYS[1], 'item')\" 1 queue:6", ":"),
        ("MULTI", "+OK"),
        ("LPOP queue:5", "+QUEUED"),
        ("DEL queue:7", "+QUEUED"),
        ("EXEC", "*2 $2000"),
    ]);

    (0..QUEUES).for_each(|queue| client.expect(&[(&format!("LTRIM queue:{queue} 0 1"), "+OK")]));
    client.ask_until("RPUSH queue:0 item", |reply| reply.starts_with(':'));
    assert!(!cluster.running().any(is_reported));
}

/// Redis lets such a script grow without a limit.
#[test]
fn a_script_that_deletes_first_gets_only_the_reserve() {
    let cluster = cluster(1, 8).started();
    let client = &mut cluster.client(1);
    client.expect(&[(&format!("RPUSH queue:{{a}}other{}", " x".repeat(5000)), ":5000")]);
    fill(client, "queue:");
    let script = "redis.call('LPOP', KEYS[2]) return redis.call('RPUSH', KEYS[1], string.rep('x', 2000))";
    let mut replies =
        (0..5000).map(|n| client.ask(&format!("EVAL \"{script}\" 2 queue:{{a}}{} queue:{{a}}other", n % 99)));
    assert!(replies.position(|reply| reply.starts_with(OOM)).unwrap() > 50);
    assert!(cluster.status(1).totals.unwrap().pinned_bytes < 8 * MIB * 111 / 100);
    client.expect(&[("LPOP queue:0", "$2000")]);
}

#[test]
fn only_what_is_taken_from_a_pinned_key_earns_the_reserve() {
    let cluster = cluster(1, 8).started();
    let client = &mut cluster.client(1);
    fill(client, "queue:");
    let item = "x".repeat(2 * ITEM_BYTES);
    let script = format!("redis.call('DEL', KEYS[1]) return redis.call('RPUSH', KEYS[2], '{item}')");
    for tag in ["{a}", "{b}"] {
        client.expect(&[
            (&format!("RPUSH {tag}new {item}"), ":1"),
            (&format!("LMOVE {tag}new queue:{{a}} LEFT LEFT"), OOM),
            (&format!("RENAME {tag}new queue:{{a}}"), OOM),
            (&format!("EVAL \"{script}\" 2 {tag}new queue:{{a}}"), OOM),
            (&format!("EVAL \"{script}\" 2 queue:{tag}missing queue:{{a}}"), OOM),
            (&format!("LLEN {tag}new"), ":1"),
        ]);
    }
    client.expect(&[(&format!("EVAL \"{script}\" 2 queue:0 queue:{{a}}"), ":1")]);
}

#[test]
fn a_move_into_a_list_at_its_size_limit_keeps_the_item() {
    let cluster = cluster(2, 8).started();
    let client = &mut cluster.client(1);
    let item = "x".repeat(ITEM_BYTES);
    while client.ask(&format!("RPUSH queue:{{a}}full {item}")).starts_with(':') {}
    let refusal = "-ERR a hash, set or list can have at most";
    let to_string = "return redis.call('SETRANGE', KEYS[2], 2000000, redis.call('LPOP', KEYS[1]))";
    for source in ["queue:{a}jobs", "queue:jobs"] {
        let script = "return redis.call('RPUSH', KEYS[2], redis.call('LPOP', KEYS[1]))";
        client.expect(&[
            (&format!("RPUSH {source} {item}"), ":1"),
            (&format!("EVAL \"{script}\" 2 {source} queue:{{a}}full"), refusal),
            (&format!("LMOVE {source} queue:{{a}}full LEFT LEFT"), refusal),
            ("MULTI", "+OK"),
            (&format!("LPOP {source}"), "+QUEUED"),
            (&format!("RPUSH queue:{{a}}full {item}"), "+QUEUED"),
            ("EXEC", refusal),
            (&format!("EVAL \"{to_string}\" 2 {source} queue:{{a}}log"), "-ERR string exceeds"),
            (&format!("LLEN {source}"), ":1"),
        ]);
    }
}

#[test]
fn a_quota_of_pinned_keys_refuses_writes_instead_of_evicting() {
    let cluster = cluster(1, 16).started();
    let client = &mut cluster.client(1);
    let items = fill(client, "queue:small:");
    assert!((300..524).contains(&items), "{items}");
    cluster.until_problem(1, "PinnedMemoryFull", "");
    client.expect(&[("RPUSH queue:0 item", ":1")]);
    assert_eq!(count(client, "queue:small:"), items);
}

#[test]
fn full_queues_survive_a_roll_and_the_loss_of_a_node() {
    let mut cluster = cluster(3, 8).started();
    let items = fill(&mut cluster.client(1), "queue:");
    for member in [3, 2, 1] {
        cluster.restart(member);
    }
    cluster.kill(3);
    cluster.until(1, "two nodes have all copies", |status| {
        status.members.iter().filter(|member| member.primaries + member.replicas == status.partitions).count() == 2
    });
    assert_eq!(count(&mut cluster.client(1), "queue:"), items);
    cluster.start(3);
    cluster.settled();
    assert_eq!(count(&mut cluster.client(3), "queue:"), items);
}

#[test]
fn copies_that_dont_fit_on_a_smaller_node_wait_only_until_memory_is_raised() {
    let mut cluster = cluster(3, 8).started();
    let items = fill(&mut cluster.client(1), "queue:");
    // With half of their memory, the other nodes have no room for stand-ins.
    cluster.configure(|settings| Settings { max_memory: Some(4 * MIB), ..settings });
    for member in 1..=3 {
        cluster.until(member, "the lower limit", |status| status.totals.unwrap().max_bytes == 4 * MIB);
    }
    cluster.stop(3);
    let small = cluster.settings_of(3).name;
    cluster.configure(move |it| if it.name == small { Settings { max_memory: Some(2 * MIB), ..it } } else { it });
    cluster.start(3);
    cluster.until_ready(3);
    cluster.until(1, "all copies that fit are built", |status| {
        let has_copies = status.members.iter().all(|member| member.primaries + member.replicas > 0);
        has_copies && status.partitions_moving == 0 && status.partitions_lacking_memory > 0
    });
    cluster.configure(|settings| Settings { max_memory: Some(16 * MIB), ..settings });
    cluster.settled();
    assert_eq!(count(&mut cluster.client(3), "queue:"), items);
}

#[test]
fn a_snapshot_is_loaded_with_all_pinned_entries_or_not_at_all() {
    const JOBS: Keys = Keys::new("queue:", 100_000);
    let single = |settings| Settings { mode: Mode::Single, ..settings };
    let mut cluster = cluster(1, 320).with(single).with_volumes().started();
    JOBS.write(&mut cluster.client(1), 0..1100);
    PAGES.write(&mut cluster.client(1), 0..1000);
    cluster.stop(1);
    // Without a container, the process may take 128 MiB more than its entries.
    if mizuya_node::memory::limit::process_limit(MIB) == 129 * MIB {
        cluster.configure(|settings| Settings { max_memory: Some(MIB), ..settings });
        cluster.start(1);
        let refusal = "of entries with eviction: never";
        wait_until("the refusal", || cluster.process(1).log(), |log| log.contains(refusal));
        assert!(!cluster.exited(1).success());
    }
    cluster.configure(|settings| Settings { max_memory: Some(64 * MIB), ..settings });
    let cluster = cluster.started();
    assert_eq!(JOBS.missing(&mut cluster.client(1), 0..1100).len(), 0);
    assert_eq!(PAGES.missing(&mut cluster.client(1), 0..1000).len(), 1000);
}

#[test]
fn evicted_lists_without_a_ttl_are_counted() {
    let cluster = cluster(1, 4).started();
    let client = &mut cluster.client(1);
    client.expect(&[("RPUSH jobs item", ":1"), ("RPUSH feed item", ":1"), ("EXPIRE feed 3600", ":1")]);
    let mut written = 0;
    let write_more = || {
        written += 1000;
        PAGES.write(client, written - 1000..written);
        client.ask("EXISTS jobs feed")
    };
    wait_until("both lists are evicted", write_more, |reply| reply == ":0\r\n");
    assert_eq!(cluster.status(1).totals.unwrap().evicted_lists, 1);
}
