//! A node answers reads of another member's hot key from its near cache, for as long as the settings allow (rule C4,
//! near cache).

use std::{
    thread,
    time::{Duration, Instant},
};

use mizuya_settings::{MAX_NEAR_CACHE_TTL, Settings};
use mizuya_testkit::{Client, Cluster, wait_until};

fn with_near_cache() -> Cluster {
    Cluster::new(3).with(|settings| Settings { near_cache_ttl: MAX_NEAR_CACHE_TTL, ..settings }).started()
}

fn hits(cluster: &Cluster) -> u64 {
    cluster.metric(1, "mizuya_near_cache_hits_total").unwrap()
}

/// Reads a key until the near cache answers. Returns the different replies.
fn read_until_cached(cluster: &Cluster, client: &mut Client, key: &str) -> String {
    let before = hits(cluster);
    let mut values = Vec::new();
    let read = || {
        values.extend((0..100).map(|_| client.ask(&format!("GET {key}"))));
        hits(cluster)
    };
    wait_until("the key is in the near cache", read, |hits| *hits > before);
    values.dedup();
    values.concat()
}

#[test]
fn a_hot_key_is_answered_by_the_node_that_received_the_read() {
    let cluster = with_near_cache();
    let key = cluster.key_of(2);
    let [mut client, mut second, mut other] = [1, 1, 2].map(|member| cluster.client(member));
    for number in 0..20 {
        // A write through the same node is visible immediately to all of that node's clients.
        assert_eq!(client.ask(&format!("SET {key} {number}")), "+OK\r\n");
        let value = format!("${}\r\n{number}\r\n", number.to_string().len());
        assert_eq!(second.ask(&format!("GET {key}")), value);
        assert_eq!(read_until_cached(&cluster, &mut client, &key), value);
        // A write through another node is seen once the near cache entry expires.
        assert_eq!(other.ask(&format!("SET {key} elsewhere")), "+OK\r\n");
        thread::sleep(MAX_NEAR_CACHE_TTL);
        assert_eq!(client.ask(&format!("GET {key}")), "$9\r\nelsewhere\r\n");
    }
    assert!(hits(&cluster) >= 20);
}

#[test]
fn a_near_cache_entry_does_not_outlive_its_value() {
    const LIFE: Duration = Duration::from_millis(60);
    let cluster = with_near_cache();
    let key = cluster.key_of(2);
    let mut client = cluster.client(1);
    // The key is hot before it has a TTL.
    assert_eq!(client.ask(&format!("SET {key} value")), "+OK\r\n");
    read_until_cached(&cluster, &mut client, &key);
    let before = hits(&cluster);
    let mut late = 0;
    for _ in 0..10 {
        client.ask(&format!("SET {key} value PX {}", LIFE.as_millis()));
        let set = Instant::now();
        loop {
            let asked = set.elapsed();
            if client.ask(&format!("GET {key}")) == "$-1\r\n" {
                break;
            }
            // A key lives until the end of its last millisecond.
            late += usize::from(asked > LIFE + Duration::from_millis(1));
        }
    }
    assert_eq!(late, 0, "reads of a value whose time was over");
    assert!(hits(&cluster) > before);
}

#[test]
fn without_the_setting_every_read_goes_to_the_primary() {
    let cluster = Cluster::new(3).started();
    let key = cluster.key_of(2);
    let mut client = cluster.client(1);
    client.ask(&format!("SET {key} value"));
    for _ in 0..1000 {
        assert_eq!(client.ask(&format!("GET {key}")), "$5\r\nvalue\r\n");
    }
    assert_eq!(hits(&cluster), 0);
}
