//! `migrate --check`.

use mizuya_settings::{KeyRule, MapSettings, Settings};
use mizuya_testkit::{Cluster, Redis, wait_until};
use serde_json::Value;

use crate::{
    contents::{repeat, run},
    program::{Migration, url},
};

fn forecast(redis: &Redis, flags: &[&str]) -> Value {
    serde_json::from_str(&Migration::check(&url(redis.address()), &[flags, &["-o", "json"]].concat()).succeeds())
        .unwrap()
}

#[test]
#[ignore = "needs Redis"]
fn a_check_names_what_a_cache_refuses_and_needs_no_right_to_write() {
    let redis = Redis::start();
    let mut source = redis.client();
    run(&mut source, "XADD jobs * a b\nSETRANGE huge 70000000 x\nSETRANGE large 60000000 x\nCLIENT PAUSE 0\nGET a");
    run(&mut source, "ACL SETUSER reader on >secret ~* +@read +@connection +time +info");
    let check = || Migration::check(&format!("redis://reader:secret@{}", redis.address()), &["pages"]).succeeds();
    let printed = check();
    for expected in [
        "read 3 of 3 keys (100%)",
        "XADD (1 calls) is refused: a cache evicts data",
        "CLIENT PAUSE (1 calls) is refused",
        "cannot copy jobs in database 0: the type stream is not supported",
        "cannot copy huge in database 0: the value is larger than 64Mi",
        "large in database 0 has 57Mi, which is too large for the default memory limit",
        "a pause of about 2s",
        "name: pages",
        "memory: 768Mi",
    ] {
        assert!(printed.contains(expected), "{expected}: {printed}");
    }
    assert!(!printed.contains("isolation"), "{printed}");

    run(&mut source, "MULTI\nMSET a 1 b 2\nEXEC");
    let printed = check();
    assert!(printed.contains("`isolation: transactions`") && printed.contains("`isolation: strict`"), "{printed}");
    // The commands of the first check are not reported either.
    assert_eq!(printed.matches("is refused").count(), 2, "{printed}");

    run(&mut source, "ACL SETUSER reader -client");
    assert!(check().contains("CLIENT TRACKING: stop the writers first, and add --once"));
    run(&mut source, "ACL SETUSER reader -info");
    Migration::check(&format!("redis://reader:secret@{}", redis.address()), &[]).fails_with(&["`+info`"]);
}

#[test]
#[ignore = "needs Redis"]
fn a_check_extrapolates_each_database_from_the_share_that_it_has_read() {
    let redis = Redis::start();
    repeat(&mut redis.client(), 10_000, |number| format!("SET page:{number:05} text"));
    run(&mut redis.client(), "SELECT 1\nSETRANGE file:1 1000000 x");
    let complete = forecast(&redis, &[]);
    // At this rate, the second page is due after the time limit.
    let partial = forecast(&redis, &["--rate", "1"]);
    assert_eq!([&complete["seenKeys"], &partial["totalKeys"]], [10_001, 10_001]);
    assert!(partial["seenKeys"].as_u64().unwrap() < 1000, "{partial}");
    let [complete, partial] = [complete, partial].map(|forecast| forecast["bytes"].as_u64().unwrap());
    assert!(complete.abs_diff(partial) < 100, "{complete} {partial}");
}

#[test]
#[ignore = "needs Redis"]
fn a_check_predicts_what_compression_saves_in_a_node() {
    const PRODUCTS: usize = 20_000;
    let redis = Redis::start();
    let hash = |number: usize| (number as u64 + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    let text =
        "Ships_within_two_days_from_our_warehouse,_and_can_be_returned_free_of_charge_for_a_month._Prices_include_tax";
    let product = |n| format!("SET product:{n} id={n};sku={:x};price={};terms={text};{text}", hash(n), hash(n) % 9999);
    repeat(&mut redis.client(), PRODUCTS, product);
    repeat(&mut redis.client(), 2000, |number| format!("SET token:{number} {:x}", hash(number)));
    let forecast = forecast(&redis, &[]);
    assert_eq!(forecast["cacheCluster"]["spec"]["rules"], Value::Null);
    assert!(forecast["findings"].to_string().contains("compress them to need 3 pods of 256Mi: product:*"));
    assert_eq!([&forecast["prefixes"][1]["keys"], &forecast["prefixes"][1]["savedBytes"]], [2000, 0]);
    let predicted = forecast["prefixes"][0]["savedBytes"].as_u64().unwrap() / PRODUCTS as u64;

    let rules = vec![KeyRule { prefix: "product:".to_owned(), compress: true, ..KeyRule::default() }];
    let maps = vec![MapSettings { rules, ..MapSettings::default() }];
    let cluster = Cluster::new(1).with(move |settings| Settings { maps: maps.clone(), ..settings }).started();
    let mut client = cluster.client(1);
    run(&mut client, &product(12_345).replace("product:", "plain-0:"));
    let saved = || {
        // The node trains with these writes.
        repeat(&mut client, PRODUCTS, product);
        let [plain, compressed] = ["plain-0", "product"]
            .map(|prefix| client.ask_text(&format!("MEMORY USAGE {prefix}:12345"))[1..].parse::<u64>().unwrap());
        plain - compressed
    };
    let what = format!("the node saves about {predicted} bytes of a value");
    wait_until(&what, saved, |saved| saved.abs_diff(predicted) < predicted / 5);
}

#[test]
#[ignore = "needs Redis"]
fn a_check_names_a_database_and_a_key_that_a_cache_lacks_room_for() {
    let redis = Redis::start_with(&["--databases", "32"]);
    run(&mut redis.client(), &format!("SET {} 1\nSELECT 20\nSET far 1", "k".repeat(70_000)));
    let printed = Migration::check(&url(redis.address()), &[]).succeeds();
    for expected in ["far in database 20: the target has no such database", "the key is longer than 65535 bytes"] {
        assert!(printed.contains(expected), "{expected}: {printed}");
    }
}

#[test]
#[ignore = "needs Redis"]
fn a_check_predicts_the_memory_in_a_node_although_redis_packs_numbers() {
    let redis = Redis::start();
    let cluster = Cluster::new(1).with(|settings| Settings { max_memory: Some(1 << 30), ..settings }).started();
    let numbers = (100_000..100_200).map(|number| number.to_string()).collect::<Vec<_>>().join(" ");
    let mut writes = Vec::from(["RPUSH", "SADD", "HSET", "ZADD"].map(|name| (format!("{name} key {numbers}"), 1)));
    // This list is too large to be read.
    writes.extend([("SET key 7 EX 9000".to_owned(), 1), (format!("RPUSH key {numbers}"), 5000)]);
    for (write, count) in writes {
        for mut client in [redis.client(), cluster.client(1)] {
            run(&mut client, "DEL key");
            repeat(&mut client, count, |_| write.clone());
        }
        let predicted = forecast(&redis, &[])["bytes"].as_u64().unwrap();
        let bytes: u64 = cluster.client(1).ask_text("MEMORY USAGE key")[1..].parse().unwrap();
        assert!((bytes * 9 / 10..=bytes * 4 / 3).contains(&predicted), "{write:.9}: {predicted} instead of {bytes}");
    }
}

#[test]
#[ignore = "needs Redis"]
fn a_check_makes_room_for_a_collection_that_redis_underestimates() {
    let redis = Redis::start();
    let mut source = redis.client();
    repeat(&mut source, 20_000, |number| format!("RPUSH list {number}"));
    repeat(&mut source, 25, |_| "EVAL \"redis.call('RPUSH', 'list', string.rep('x', 2^20))\" 0".to_owned());
    let printed = Migration::check(&url(redis.address()), &[]).succeeds();
    assert!(printed.contains("too large for the default") && printed.contains("memory: 512Mi"), "{printed}");
}

#[test]
#[ignore = "needs Redis"]
fn a_check_proposes_no_prefix_that_a_rule_cannot_have() {
    let redis = Redis::start();
    repeat(&mut redis.client(), 200, |number| format!("SET a*b:{number} {number:01000}"));
    assert_eq!(forecast(&redis, &[])["prefixes"][0]["prefix"], "");
}
