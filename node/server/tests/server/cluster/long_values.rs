//! Values larger than the reply credit pass through any node, and use no memory there while no client reads them.

use std::{net::SocketAddr, thread, time::Duration};

use mizuya_settings::Settings;
use mizuya_testkit::{Answer, Client, Cluster, Network, wait_until};

use crate::embedded::Embedded;

const KEYS: [&[u8]; 6] = [b"a", b"b", b"c", b"d", b"e", b"f"];

fn value(key: &[u8]) -> Vec<u8> {
    key.repeat(2_000_000)
}

fn read_everything(address: SocketAddr) {
    let mut client = Client::connect(address);
    for key in KEYS {
        client.add(&[b"GET", key]);
        client.add(&[b"STRLEN", key]);
    }
    client.add(&[&[&b"MGET"[..], b"absent"], &KEYS[..]].concat());
    client.add(&[b"MGET", KEYS[0]]);
    client.add(&[b"MGET", KEYS[1], b"{b}none"]);
    for key in KEYS {
        client.add(&[b"FETCH", key]);
    }
    client.send();
    for key in KEYS {
        assert!(client.answer() == Answer::Value(&value(key)), "GET {}", key.escape_ascii());
        assert_eq!(client.answer(), Answer::Line(":2000000"));
    }
    assert_eq!(client.answer(), Answer::Line("*7"));
    assert_eq!(client.answer(), Answer::Line("$-1"));
    for key in KEYS {
        assert!(client.answer() == Answer::Value(&value(key)), "MGET: {}", key.escape_ascii());
    }
    // The replies to `MGET`s whose keys are all on one other node.
    assert_eq!(client.answer(), Answer::Line("*1"));
    assert!(client.answer() == Answer::Value(&value(KEYS[0])));
    assert_eq!(client.answer(), Answer::Line("*2"));
    assert!(client.answer() == Answer::Value(&value(KEYS[1])));
    assert_eq!(client.answer(), Answer::Line("$-1"));
    for key in KEYS {
        assert_eq!(client.answer(), Answer::Line("*4"));
        assert_eq!(client.answer(), Answer::Value(b"fresh"));
        assert_eq!(client.answer(), Answer::Value(b"serve"));
        assert_eq!(client.answer(), Answer::Line("$-1"));
        assert!(client.answer() == Answer::Value(&value(key)), "FETCH {}", key.escape_ascii());
    }
}

/// Asks each node for 100,000 values in one command, which are 250 MB in all.
fn read_a_long_list(address: SocketAddr) {
    const ROUNDS: usize = 12_500;
    let names: [&[u8]; 8] = [b"a", b"absent", b"b", b"c", b"none", b"d", b"e", b"f"];
    let short = |key: &[u8]| key.repeat(3_333);
    let mut client = Client::connect(address);
    for key in KEYS {
        assert_eq!(client.call(&[b"SET", key, &short(key)]), Answer::Line("+OK"));
    }
    let keys = (0..ROUNDS).flat_map(|_| names);
    client.add(&std::iter::once(&b"MGET"[..]).chain(keys).collect::<Vec<_>>());
    client.add(&[b"STRLEN", b"a"]);
    client.send();
    assert_eq!(client.answer(), Answer::Line("*100000"));
    // The node buffers only a part of the reply while the client doesn't read.
    let mut other = Client::connect(address);
    thread::sleep(Duration::from_millis(50));
    let list = match other.call(&[b"CLIENT", b"LIST"]) {
        Answer::Value(list) => String::from_utf8(list.to_vec()).unwrap(),
        Answer::Line(error) => panic!("{error}"),
    };
    let held = |line: &str| line.split_once("omem=")?.1.split_once(' ')?.0.parse::<usize>().ok();
    assert!(list.lines().filter_map(held).all(|bytes| bytes < 20 << 20), "{list}");
    for _ in 0..ROUNDS {
        for name in names {
            let is_there = KEYS.contains(&name);
            let answer = client.answer();
            assert!(if is_there { answer == Answer::Value(&short(name)) } else { answer == Answer::Line("$-1") });
        }
    }
    assert_eq!(client.answer(), Answer::Line(":3333"));
}

#[test]
fn a_list_of_many_values_is_sent_as_fast_as_its_client_reads() {
    let cluster = Cluster::new(3).started();
    (1..=3).for_each(|member| read_a_long_list(cluster.client_address(member)));
}

/// Together, the two values are longer than one message between members.
#[test]
fn two_values_of_40_mib_are_written_through_any_node_in_one_command() {
    let cluster = Cluster::new(2).with(|settings| Settings { max_memory: Some(400 << 20), ..settings }).started();
    let addresses: Vec<SocketAddr> = (1..=2).map(|member| cluster.client_address(member)).collect();
    for (number, address) in addresses.iter().enumerate() {
        let long = vec![b'0' + number as u8; 40 << 20];
        let mut client = Client::connect(*address);
        let mut set = || match client.call(&[b"MSET", b"{a}1", &long, b"{a}2", &long]) {
            Answer::Line(line) => line.to_owned(),
            Answer::Value(value) => panic!("a value of {} bytes", value.len()),
        };
        // Replication may take longer than a command waits.
        let answer = (0..20).map(|_| set()).find(|answer| !answer.starts_with("-OVERLOADED"));
        assert_eq!(answer.as_deref(), Some("+OK"));
        assert!(client.call(&[b"GET", b"{a}2"]) == Answer::Value(&long));
    }
}

#[test]
fn long_values_are_read_through_any_node_and_forgotten_when_the_client_goes() {
    let network = Network::default();
    let members = Embedded::cluster(&network, 3, Embedded::member);
    let addresses: Vec<SocketAddr> = (1..=3).map(|member| network.client_address(member)).collect();
    for key in KEYS {
        assert_eq!(network.client(1).call(&[b"SET", key, &value(key)]), Answer::Line("+OK"));
    }
    addresses.iter().copied().for_each(read_everything);

    // These clients request a lot, read a little, and disconnect.
    let impatient = addresses.into_iter().map(|address| {
        thread::spawn(move || {
            let mut client = Client::connect(address);
            for _ in 0..100 {
                for key in KEYS {
                    client.add(&[b"GET", key]);
                }
            }
            client.send();
            client.answer();
        })
    });
    impatient.collect::<Vec<_>>().into_iter().for_each(|client| client.join().unwrap());
    for member in &members {
        wait_until("no reply is held", || member.engine().node().reports().backlog().requests, |held| *held == 0);
    }
}
