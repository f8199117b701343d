//! A node answers reads of another member's hot key from its near cache, for as long as the settings allow (rule C4,
//! near cache).

use std::time::{Duration, Instant};

use mizuya_store::partition::partition_of;
use mizuya_wire::settings::{MAX_NEAR_CACHE_TTL, Settings};

use crate::support::{
    LIMIT, Member, Place,
    client_port::{Client, Port},
    http,
};

/// A key whose primary is not this member.
fn remote_key(member: &Member) -> String {
    let routing = member.engine().node().routing();
    let topology = routing.topology.as_ref().unwrap();
    let is_remote = |key: &String| {
        topology.assignment(partition_of(key.as_bytes(), member.engine().partitions())).primary() != routing.me
    };
    (0..1000).map(|number| format!("key-{number}")).find(is_remote).unwrap()
}

/// Reads a key until the near cache answers. Returns the last value.
async fn read_until_cached(member: &Member, client: &mut Client, key: &str) -> Vec<u8> {
    let began = Instant::now();
    let before = member.engine().node().reports().near_cache_hits();
    loop {
        let value = client.ask(&format!("GET {key}")).await;
        if member.engine().node().reports().near_cache_hits() > before {
            return value;
        }
        assert!(began.elapsed() < LIMIT, "a hot key enters the near cache");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_hot_key_is_answered_by_the_node_that_received_the_read() {
    let place = Place::new();
    let members = place.cluster_with(3, |settings| Settings { near_cache_ttl: MAX_NEAR_CACHE_TTL, ..settings });
    let members = members.await;
    let key = remote_key(&members[0]);
    let port = Port::of(members[0].server()).await;
    let other = Port::of(members[1].server()).await;
    let mut client = port.client().await;
    let mut second = port.client().await;
    let mut other = other.client().await;
    for number in 0..20 {
        // A write through the same node is visible immediately to all of that node's clients.
        assert_eq!(client.ask(&format!("SET {key} {number}")).await, b"+OK\r\n");
        let value = format!("${}\r\n{number}\r\n", number.to_string().len());
        assert_eq!(second.ask(&format!("GET {key}")).await, value.as_bytes());
        assert_eq!(read_until_cached(&members[0], &mut client, &key).await, value.as_bytes());
        // A write through another node is seen once the near cache entry expires.
        assert_eq!(other.ask(&format!("SET {key} elsewhere")).await, b"+OK\r\n");
        tokio::time::sleep(MAX_NEAR_CACHE_TTL).await;
        assert_eq!(client.ask(&format!("GET {key}")).await, b"$9\r\nelsewhere\r\n");
    }
    let (_, metrics) = http(place.address(1, 8080), "/metrics").await;
    let line = metrics.lines().find_map(|line| line.strip_prefix("mizuya_near_cache_hits_total ")).unwrap();
    assert!(line.parse::<u64>().unwrap() >= 20, "{line}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_near_cache_entry_does_not_outlive_its_value() {
    const LIFE: Duration = Duration::from_millis(60);
    let place = Place::new();
    let settings = |settings| Settings { near_cache_ttl: MAX_NEAR_CACHE_TTL, ..settings };
    let members = place.cluster_with(3, settings).await;
    let key = remote_key(&members[0]);
    let port = Port::of(members[0].server()).await;
    let mut client = port.client().await;
    // The key is hot before it has a TTL.
    assert_eq!(client.ask(&format!("SET {key} value")).await, b"+OK\r\n");
    read_until_cached(&members[0], &mut client, &key).await;
    let before = members[0].engine().node().reports().near_cache_hits();
    let mut late = 0;
    for _ in 0..10 {
        client.ask(&format!("SET {key} value PX {}", LIFE.as_millis())).await;
        let set = Instant::now();
        loop {
            let asked = set.elapsed();
            if client.ask(&format!("GET {key}")).await == b"$-1\r\n" {
                break;
            }
            // A key lives until the end of its last millisecond.
            late += usize::from(asked > LIFE + Duration::from_millis(1));
        }
    }
    assert_eq!(late, 0, "reads of a value whose time was over");
    assert!(members[0].engine().node().reports().near_cache_hits() > before);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_the_setting_every_read_goes_to_the_primary() {
    let place = Place::new();
    let members = place.cluster(3).await;
    let key = remote_key(&members[0]);
    let port = Port::of(members[0].server()).await;
    let mut client = port.client().await;
    client.ask(&format!("SET {key} value")).await;
    for _ in 0..1000 {
        assert_eq!(client.ask(&format!("GET {key}")).await, b"$5\r\nvalue\r\n");
    }
    assert_eq!(members[0].engine().node().reports().near_cache_hits(), 0);
}
