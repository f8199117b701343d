//! Commands with many keys run in steps, so that other clients are served in between.

use std::{net::SocketAddr, thread};

use mizuya_wire::settings::{Environment, Settings};

use crate::support::{
    Member, Place,
    client::{Answer, Client},
};

const KEYS: usize = 50_000;

fn number(answer: Answer<'_>) -> usize {
    let Answer::Line(line) = answer else { panic!("{answer:?}") };
    line.strip_prefix(':').and_then(|number| number.parse().ok()).unwrap_or_else(|| panic!("{line}"))
}

/// Queues the command `name`, with each key followed by `others`.
fn add(client: &mut Client, name: &[u8], keys: &[String], others: &[&[u8]]) {
    let keys = keys.iter().flat_map(|key| std::iter::once(key.as_bytes()).chain(others.iter().copied()));
    client.add(&std::iter::once(name).chain(keys).collect::<Vec<_>>());
}

/// Writes, counts and deletes all keys through one member, in one burst.
fn use_keys(address: SocketAddr, keys: &[String]) {
    let mut client = Client::open(address);
    add(&mut client, b"MSET", keys, &[b"1"]);
    client.add(&[b"APPEND", keys[0].as_bytes(), b"2"]);
    client.add(&[b"APPEND", keys[KEYS - 1].as_bytes(), b"2"]);
    add(&mut client, b"EXISTS", keys, &[]);
    add(&mut client, b"DEL", keys, &[]);
    client.add(&[b"DBSIZE"]);
    client.send();
    assert_eq!(client.answer(), Answer::Line("+OK"));
    assert_eq!(client.answer(), Answer::Line(":2"));
    assert_eq!(client.answer(), Answer::Line(":2"));
    assert_eq!(number(client.answer()), KEYS);
    assert_eq!(number(client.answer()), KEYS);
    assert_eq!(client.answer(), Answer::Line(":0"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn many_keys_in_one_command_are_counted_once_and_keep_its_place_among_others() {
    let place = Place::new();
    // On a busy machine, these commands delay heartbeats for longer than the environment `local` allows.
    let _members = place.cluster_with(3, |settings| Settings { environment: Environment::Wan, ..settings }).await;
    let addresses: Vec<SocketAddr> = (1..=3).map(|member| place.address(member, 3320)).collect();
    let used = move || {
        let everywhere: Vec<String> = (0..KEYS).map(|key| format!("key-{key}")).collect();
        let in_one_slot: Vec<String> = (0..KEYS).map(|key| format!("{{slot}}{key}")).collect();
        for address in addresses {
            use_keys(address, &everywhere);
            use_keys(address, &in_one_slot);
        }
    };
    tokio::task::spawn_blocking(used).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn other_clients_of_the_thread_are_served_between_the_steps() {
    let place = Place::new();
    let member = Member::start_with_threads(place.settings(1, 1), true, 1).await;
    member.until("ready", |status| status.ready).await;
    let address = place.address(1, 3320);
    let watched = move || {
        let mut other = Client::open(address);
        assert_eq!(number(other.call(&[b"DBSIZE"])), 0);
        let writer = thread::spawn(move || {
            let keys: Vec<String> = (0..KEYS).map(|key| format!("{{slot}}{key}")).collect();
            let mut client = Client::open(address);
            add(&mut client, b"MSET", &keys, &[b"1"]);
            client.send();
            assert_eq!(client.answer(), Answer::Line("+OK"));
        });
        let mut seen = 0;
        let mut between = 0;
        while seen < KEYS {
            seen = number(other.call(&[b"DBSIZE"]));
            between += usize::from(seen > 0 && seen < KEYS);
        }
        writer.join().unwrap();
        assert!(between > 0);
    };
    tokio::task::spawn_blocking(watched).await.unwrap();
}
