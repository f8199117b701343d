//! With `redis_cluster`, clients see a Redis Cluster, and are told addresses that they can reach.

use mizuya_settings::{ClientLimits, Settings};
use mizuya_testkit::{Client, Cluster};

use crate::embedded::{Embedded, single};

fn as_redis_cluster(mut settings: Settings) -> Settings {
    settings.clients.redis_cluster = true;
    settings
}

#[test]
fn running_nodes_switch_between_the_views_and_keep_their_connections() {
    let mut cluster = Cluster::new(3).started();
    let mut client = cluster.client(2);
    let olric = |client: &mut Client| client.ask("CLUSTER.MEMBERS") + &client.ask("CLUSTER.ROUTINGTABLE");
    let for_olric = olric(&mut client);
    assert!(for_olric.starts_with('*'), "{for_olric}");

    cluster.configure(as_redis_cluster);
    client.ask_until("INFO cluster", |info| info.contains("cluster_enabled:1"));
    assert!(client.ask("INFO server").contains("redis_mode:cluster\r\n"));
    assert!(client.ask_text("HELLO").contains("mode $7 cluster"));
    assert_eq!(client.ask_strings("CONFIG GET cluster-enabled"), ["cluster-enabled", "yes"]);
    let slots = client.ask("CLUSTER SLOTS");
    assert!((1..=3).all(|member| slots.contains(&cluster.name(member))), "{slots}");
    client.expect(&[
        ("READONLY", "+OK"),
        ("READWRITE", "+OK"),
        ("ASKING", "+OK"),
        ("ROLE", "*3 $6 master :0 *0"),
        ("CLUSTER MEET a 1", "-ERR unknown subcommand 'cluster|meet': nodes place"),
        ("SELECT 2", "+OK"),
    ]);
    assert_eq!(olric(&mut client), for_olric);

    cluster.configure(|settings| Settings { clients: ClientLimits::default(), ..settings });
    client.ask_until("CLUSTER SLOTS", |reply| reply.contains("cluster support disabled"));
}

#[test]
fn a_single_node_describes_itself_as_a_cluster_with_all_slots() {
    let node = Embedded::with(as_redis_cluster(single()));
    let mut client = node.client();
    assert_eq!(client.ask("CLUSTER KEYSLOT foo"), ":12182\r\n");
    assert_eq!(client.ask("CLUSTER MYID").len(), "$40\r\n\r\n".len() + 40);
    assert!(client.ask("CLUSTER INFO").contains("cluster_state:ok\r\ncluster_slots_assigned:16384\r\n"));
    assert!(client.ask("CLUSTER SLOTS").starts_with("*1\r\n*3\r\n:0\r\n:16383\r\n*4\r\n"));
    assert!(client.ask("CLUSTER NODES").ends_with(" connected 0-16383\n\r\n"));
    assert!(client.ask("CLUSTER SHARDS").starts_with("*1\r\n*4\r\n$5\r\nslots\r\n*2\r\n:0\r\n:16383\r\n"));
    assert!(client.ask("CLUSTER HELP").contains("Subcommands are:"));
}

#[test]
fn a_client_outside_the_pod_network_gets_the_same_single_node_from_every_member() {
    let clients = ClientLimits {
        redis_cluster: true,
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
            redis_cluster: true,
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
