//! Cluster-aware clients are told addresses that they can reach.

use mizuya_testkit::Cluster;
use mizuya_wire::settings::{ClientLimits, Settings};

use crate::embedded::{Embedded, single};

#[test]
fn a_client_outside_the_pod_network_gets_the_same_single_node_from_every_member() {
    let clients = ClientLimits {
        announce: Some("cache.example:443".to_owned()),
        pod_networks: Some(vec!["10.244.0.0/16".parse().unwrap()]),
        ..ClientLimits::default()
    };
    let cluster = Cluster::new(3).with(move |settings| Settings { clients: clients.clone(), ..settings }).started();
    let mut ids = Vec::new();
    for member in 1..=3 {
        let mut client = cluster.client(member);
        let id = client.ask_strings("CLUSTER MYID").remove(0);
        let slots = format!("*1 *3 :0 :16383 *4 $13 cache.example :443 $40 {id} *0");
        assert_eq!(client.ask_text("CLUSTER SLOTS"), slots);
        let shards = client.ask_text("CLUSTER SHARDS");
        let shard =
            format!("*1 *4 $5 slots *2 :0 :16383 $5 nodes *1 *14 $2 id $40 {id} $4 port :443 $2 ip $13 cache.example");
        assert!(shards.starts_with(&shard), "{shards}");
        let nodes = client.ask_strings("CLUSTER NODES").remove(0);
        assert!(nodes.starts_with(&format!("{id} cache.example:443@3322 myself,master ")), "{nodes}");
        assert!(nodes.ends_with(" connected 0-16383"), "{nodes}");
        ids.push(id);
    }
    ids.dedup();
    assert_eq!(ids.len(), 1);
}

#[test]
fn without_announce_the_host_is_empty_and_the_port_is_that_of_the_service() {
    let cases = [
        (None, Some("cache.shop.svc:6379"), "$0  :6379"),
        (Some("[2001:db8::1]:80"), Some("cache.shop.svc:6379"), "$11 2001:db8::1 :80"),
    ];
    for (announce, service, expected) in cases {
        let clients = ClientLimits {
            announce: announce.map(str::to_owned),
            service: service.map(str::to_owned),
            ..ClientLimits::default()
        };
        // A pod sees `kubectl port-forward` as a client on its loopback interface.
        let name = Some("cache-0.cache-peers.shop.svc".to_owned());
        let settings = Settings { name, clients, ..single() };
        let node = Embedded::with(settings);
        node.client().expect(&[("CLUSTER SLOTS", &format!("*1 *3 :0 :16383 *4 {expected} $40"))]);
    }
}
