//! Commands with many keys run in steps, so that other clients are served in between.

use std::{net::SocketAddr, process::Command, thread};

use mizuya_testkit::{Answer, Client, Cluster, Network, Process, node_program};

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
    let mut client = Client::connect(address);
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

#[test]
fn many_keys_in_one_command_are_counted_once_and_keep_its_place_among_others() {
    let cluster = Cluster::new(3).started();
    let addresses: Vec<SocketAddr> = (1..=3).map(|member| cluster.client_address(member)).collect();
    let everywhere: Vec<String> = (0..KEYS).map(|key| format!("key-{key}")).collect();
    let in_one_slot: Vec<String> = (0..KEYS).map(|key| format!("{{slot}}{key}")).collect();
    for address in addresses {
        use_keys(address, &everywhere);
        use_keys(address, &in_one_slot);
    }
}

#[test]
fn other_clients_of_the_thread_are_served_between_the_steps() {
    let network = Network::default();
    let _node = Process::start_with(Command::new(node_program()).args(["--threads", "1"]), &network.settings(1, 1));
    network.until_settled([1]);
    let address = network.client_address(1);
    let mut other = Client::connect(address);
    assert_eq!(number(other.call(&[b"DBSIZE"])), 0);
    let writer = thread::spawn(move || {
        let keys: Vec<String> = (0..KEYS).map(|key| format!("{{slot}}{key}")).collect();
        let mut client = Client::connect(address);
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
}
