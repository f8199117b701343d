//! When members cannot reach each other, the node reports which port or setting is wrong and how to fix it.

use std::io::Read;

use mizuya_settings::{Environment, Mode, Settings};
use mizuya_testkit::{Client, Cluster, Network, Process, wait_until};
use serde_json::Value;

type Change = fn(&mut Settings);

#[test]
fn an_absent_peer_is_reported_for_each_port_and_a_name_that_does_not_resolve_once() {
    let network = Network::default();
    let mut settings = network.settings(1, 2);
    settings.clients.redis_cluster = true;
    settings.member_count_quorum = mizuya_settings::quorum::MemberQuorum::Auto;
    settings.peers.push("no-such-host.invalid:3322".to_owned());
    let _node = Process::start(&settings);
    let absent = network.name(2);
    for (code, port) in
        [("PeerPortUnreachable", "3322/tcp"), ("ClientPortUnreachable", "3320/tcp"), ("GossipUnreachable", "3322/udp")]
    {
        let message = network.until_problem(1, code, &absent);
        assert!(message.contains(port), "{message}");
    }
    let message = network.until_problem(1, "PeerUnresolved", "no-such-host.invalid");
    assert!(message.contains("getent hosts no-such-host.invalid"), "{message}");
    let reason = network.status(1).not_ready_because;
    assert!(reason.contains("no-such-host.invalid"), "{reason}");
    assert!(network.client(1).ask("INFO persistence").contains("\r\nloading:1\r\n"));
    // Lettuce fails for good on a reply that lacks the node itself.
    for subcommand in ["NODES", "SLOTS", "SHARDS"] {
        network
            .client(1)
            .expect(&[(&format!("CLUSTER {subcommand}"), "-LOADING not executed: the node is not a member")]);
    }
}

#[test]
fn a_paused_peer_is_reported_as_unresponsive_and_no_port_is_blamed() {
    let cluster = Cluster::new(3).started();
    cluster.pause(3);
    let message = cluster.until_problem(1, "PeerUnresponsive", &cluster.name(3));
    assert!(message.contains("paused"), "{message}");
    let mut problems = cluster.status(1).problems;
    problems.retain(|problem| problem.subject.contains(&cluster.name(3)));
    assert_eq!(problems.len(), 1, "{problems:?}");
    cluster.resume(3);
    cluster.until(1, "no problem", |status| status.problems.is_empty());
    cluster.settled();
    let log = cluster.process(3).log();
    assert!(!log.contains("GossipUnreachable"), "the resumed node blames its peers: {log}");
}

#[test]
fn the_closed_client_port_of_a_stopping_peer_is_not_reported() {
    let mut cluster = Cluster::new(3).started();
    // This client delays the exit as long as it reads.
    let mut reader = cluster.client(3);
    let address = reader.socket().peer_addr().unwrap();
    reader.ask_bytes(&[&b"SET"[..], b"large", &vec![b'x'; 500_000]]);
    reader.write(&b"GET large\r\n".repeat(200));
    let read_a_little = || drop(reader.socket().read(&mut vec![0; 32 << 10]));
    read_a_little();
    cluster.terminate(3);
    let is_closed = || {
        read_a_little();
        Client::try_connect(address).is_err()
    };
    wait_until("the client port is closed", is_closed, |is_closed| *is_closed);
    // A new node checks each client port at once, and reports the unknown name only after several checks.
    cluster.configure(|mut settings| {
        settings.peers.push("no-such-host.invalid:3322".to_owned());
        settings
    });
    cluster.start(4);
    let log = || {
        read_a_little();
        cluster.process(4).log()
    };
    wait_until("node 4 has checked its peers", log, |log| log.contains("PeerUnresolved"));
    let problems = cluster.status(4).problems;
    assert!(!problems.iter().any(|problem| problem.code == "ClientPortUnreachable"), "{problems:?}");
}

#[test]
fn a_peer_with_the_client_port_is_reported_with_the_right_port() {
    let network = Network::default();
    let mut settings = network.settings(1, 1);
    settings.peers.push(format!("{}:3320", network.name(2)));
    settings.member_count_quorum = mizuya_settings::quorum::MemberQuorum::Fixed(1);
    let _node = Process::start(&settings);
    let _other = Process::start(&Settings { mode: Mode::Single, ..network.settings(2, 1) });
    let message = network.until_problem(1, "PeerPortIsClientPort", &network.name(2));
    assert!(message.contains("names the client port 3320; peers are reached on 3322"), "{message}");
}

#[test]
fn members_with_different_settings_report_which() {
    let cases: [(&str, Change); 6] = [
        ("ClusterNameMismatch", |settings| settings.cluster_name = "other".to_owned()),
        ("PartitionsMismatch", |settings| settings.partitions = 64),
        ("PortMismatch", |settings| settings.bind_addr.as_mut().unwrap().set_port(3330)),
        ("EnvironmentMismatch", |settings| settings.environment = Environment::Wan),
        ("DefaultMapMismatch", |settings| settings.dmap_name = "other".to_owned()),
        ("FactorMismatch", |settings| settings.replica_count = 1),
    ];
    for (code, change) in cases {
        let network = Network::default();
        let _first = Process::start(&network.settings(1, 2));
        let mut settings = network.settings(2, 2);
        change(&mut settings);
        let _second = Process::start(&settings);
        for (member, other) in [(1, 2), (2, 1)] {
            // Over HTTP, because the admin service moves with the client port.
            let find = || {
                Client::try_connect(network.http_address(member)).ok()?;
                let stats: Value = serde_json::from_str(&network.http(member, "/_stats").1).unwrap();
                stats["problems"].as_array()?.iter().find(|problem| problem["code"] == code).cloned()
            };
            let problem = wait_until(&format!("node {member} reports {code}"), find, Option::is_some).unwrap();
            assert!(problem["subject"].to_string().contains(&network.name(other)), "{problem}");
            assert!(problem["message"].to_string().contains("must match on all members"), "{problem}");
        }
    }
}

#[test]
fn a_member_with_a_certificate_of_another_authority_is_reported() {
    let network = Network::default();
    let stranger = Network::default();
    let _node = Process::start(&network.settings(1, 2));
    let mut settings = network.settings(2, 2);
    settings.security.dir = Some(stranger.folder().to_string_lossy().into_owned());
    let _other = Process::start(&settings);
    let message = network.until_problem(1, "PeerHandshakeFailed", &network.name(2));
    assert!(message.contains("ca.crt") && message.contains("certificate"), "{message}");
    let rejected = || network.metric(1, "mizuya_rejected_datagrams_total");
    wait_until("its gossip is rejected", rejected, |count| *count > Some(0));
}

#[test]
fn a_member_with_wrong_peer_ports_reports_them_even_if_the_others_reach_it() {
    let network = Network::default();
    let wrong = || {
        let mut settings = network.settings(3, 3);
        settings.peers = (1..=3).map(|peer| format!("{}:3320", network.name(peer))).collect();
        settings
    };
    let _members =
        [Process::start(&network.settings(1, 3)), Process::start(&network.settings(2, 3)), Process::start(&wrong())];
    network.until_settled(1..=3);
    for peer in 1..=2 {
        let message = network.until_problem(3, "PeerPortIsClientPort", &network.name(peer));
        assert!(message.contains("names the client port 3320; peers are reached on 3322"), "{message}");
    }
}

#[test]
fn a_member_that_restarts_with_wrong_peer_ports_gets_its_copies_back() {
    let mut cluster = Cluster::new(3).started();
    cluster.stop(3);
    let mut settings = cluster.settings(3, 3);
    settings.peers = (1..=3).map(|peer| format!("{}:3320", cluster.name(peer))).collect();
    let _back = Process::start(&settings);
    cluster.until_settled(1..=3);
    cluster.until_problem(3, "PeerPortIsClientPort", &cluster.name(1));
}
