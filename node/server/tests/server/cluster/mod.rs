//! Whole clusters: writes are seen by all members, no data is lost when a member leaves or dies,
//! unauthenticated peers are refused, and the admin service changes members and settings.

mod callers_without_certificate;
mod clients_of_a_leaving_member;
mod long_values;
mod many_keys;
mod members_that_leave_together;
mod pipelines;

use std::{
    io::{Read, Write},
    net::{Shutdown, TcpStream, UdpSocket},
};

use mizuya_node::security::Security;
use mizuya_settings::{Mode, Settings};
use mizuya_testkit::{
    Answer, Cluster, Network, Process, TIMEOUT, block_on, channel, wait_until,
    workload::{count, fill},
};
use mizuya_wire::{
    admin::{
        ApplySettingsRequest, CordonRequest, DrainRequest, ForgetRequest, Intent, LiveSettings, MemberState,
        StatusRequest, UncordonRequest, admin_client::AdminClient,
    },
    peer::{Frame, Opening},
};
use prost::Message;
use rustls::{ClientConnection, StreamOwned};
use tonic::Code;

use crate::embedded::Embedded;

const KEYS: usize = 200;

#[test]
fn a_write_through_one_member_is_read_through_every_other() {
    let cluster = Cluster::new(3).started();
    fill(cluster.client(1), 0..KEYS);
    for member in 1..=3 {
        assert_eq!(count(cluster.client(member), 0..KEYS), KEYS);
    }
    let (code, body) = cluster.http(1, "/readyz");
    assert_eq!((code, body.as_str()), (200, "ready\n"));
    assert_eq!(cluster.http(2, "/healthz").0, 200);
    let (_, metrics) = cluster.http(1, "/metrics");
    assert!(metrics.contains("mizuya_members{state=\"active\"} 3"), "{metrics}");
    let (_, stats) = cluster.http(3, "/_stats");
    assert!(stats.contains("\"members\":[") && stats.contains(&cluster.name(2)), "{stats}");
    assert!(cluster.http(3, "/").1.contains("<h1>Mizuya"));
}

#[test]
fn no_data_is_lost_when_a_member_dies_and_replicas_exist() {
    let mut cluster = Cluster::new(3).started();
    fill(cluster.client(1), 0..KEYS);
    let before = cluster.status(3).generation;
    cluster.kill(3);
    cluster.until_member(1, 3, |member| member.state() == MemberState::Down);
    assert_eq!(count(cluster.client(1), 0..KEYS), KEYS);
    assert_eq!(count(cluster.client(2), 0..KEYS), KEYS);
    cluster.start(3);
    cluster.until_member(3, 3, |member| member.generation != before);
    cluster.settled();
    assert_eq!(count(cluster.client(2), 0..KEYS), KEYS);
}

#[test]
fn a_paused_member_answers_the_commands_that_it_has_received_meanwhile() {
    let cluster = Cluster::new(1).started();
    let mut client = cluster.client(1);
    cluster.pause(1);
    client.write(b"INCR a\r\n");
    assert!(client.is_idle());
    cluster.resume(1);
    assert_eq!(client.answer(), Answer::Line(":1"));
}

#[test]
fn writes_are_refused_while_fewer_members_run_than_the_write_quorum() {
    let mut cluster =
        Cluster::new(3).with(|settings| Settings { replica_count: 3, write_quorum: 3, ..settings }).started();
    fill(cluster.client(1), 0..KEYS);
    cluster.kill(3);
    cluster.until_member(1, 3, |member| member.state() == MemberState::Down);
    cluster.client(1).expect(&[("SET key-1 other", "-WRITEQUORUM")]);
    assert_eq!(count(cluster.client(1), 0..KEYS), KEYS);
}

#[test]
fn a_member_that_leaves_hands_over_its_data_first() {
    let mut cluster = Cluster::new(3).started();
    fill(cluster.client(1), 0..KEYS);
    cluster.stop(3);
    cluster.until_member(1, 3, |member| member.state() == MemberState::Away);
    assert_eq!(count(cluster.client(1), 0..KEYS), KEYS);
    assert_eq!(count(cluster.client(2), 0..KEYS), KEYS);
}

#[test]
fn gossip_uses_the_streams_where_udp_is_blocked_and_the_node_reports_it() {
    let network = Network::default();
    let mut members = Embedded::cluster(&network, 2, Embedded::member_without_udp);
    let message = network.until_problem(1, "GossipUnreachable", &network.name(2));
    assert!(message.contains("3322/udp"), "{message}");
    fill(network.client(1), 0..KEYS);
    assert_eq!(count(network.client(2), 0..KEYS), KEYS);
    // The failure detector still notices a dead member.
    members.pop();
    network.until_member(1, 2, |member| member.state() == MemberState::Down);
}

/// As after `kubectl delete pod --force`: the pod's process still runs while its successor has taken its name.
#[test]
fn a_member_is_reached_after_a_former_process_of_its_name_has_ended() {
    let cluster = Cluster::new(2).started();
    fill(cluster.client(1), 0..KEYS);
    let secrets = Security::load(&cluster.settings(2, 2)).unwrap();
    let socket = TcpStream::connect(cluster.peer_address(1)).unwrap();
    socket.set_read_timeout(Some(TIMEOUT)).unwrap();
    let tls = ClientConnection::new(secrets.secrets().unwrap().client.clone(), "localhost".try_into().unwrap());
    let mut former = StreamOwned::new(tls.unwrap(), socket);
    let opening = Opening { member: cluster.name(2), generation: 7, ..Opening::default() };
    let frame = Frame { opening: Some(opening.into()), ..Frame::default() }.encode_to_vec();
    former.write_all(b"mizuya/1").unwrap();
    former.write_all(&[&(frame.len() as u32).to_be_bytes(), &frame[..]].concat()).unwrap();
    assert!(former.read(&mut [0; 100]).unwrap() > 0);
    former.conn.send_close_notify();
    former.flush().unwrap();
    former.sock.shutdown(Shutdown::Write).unwrap();
    // Member 1 closes its side once it has seen the shutdown.
    let _ = former.read_to_end(&mut Vec::new());
    assert_eq!(count(cluster.client(1), 0..KEYS), KEYS);
}

#[test]
fn a_caller_without_a_certificate_is_refused_and_counted() {
    let cluster = Cluster::new(1).started();
    let address = cluster.peer_address(1);
    let anyone = channel(address, cluster.anonymous_tls()).unwrap();
    let refused = block_on(AdminClient::new(anyone).status(StatusRequest {})).unwrap_err();
    assert_eq!(refused.code(), Code::PermissionDenied);
    assert_eq!(cluster.total("mizuya_rejected_callers_total"), 1);
    let stranger = Network::default();
    let other = channel(address, stranger.member_tls());
    let reached = match other {
        Ok(channel) => block_on(AdminClient::new(channel).status(StatusRequest {})).is_ok(),
        Err(_) => false,
    };
    assert!(!reached);
    let known = cluster.status(1);
    assert!(known.ready && known.mode == "ha");
    // A gossip datagram that is not encrypted with this cluster's key is dropped and counted.
    let socket = UdpSocket::bind((cluster.ip(9), 0)).unwrap();
    socket.send_to(b"\x00hello", address).unwrap();
    wait_until("the datagram is counted", || cluster.total("mizuya_rejected_datagrams_total"), |count| *count > 0);
}

#[test]
fn the_admin_service_changes_members_and_settings_or_explains_why_not() {
    let cluster = Cluster::new(3).started();
    fill(cluster.client(1), 0..KEYS);
    let mut admin = cluster.admin(1);
    let name = cluster.name(3);
    let state = |wanted| cluster.until_member(1, 3, |member| member.state() == wanted);

    let unknown = block_on(admin.cordon(CordonRequest { member: "nobody".to_owned() })).unwrap_err();
    assert_eq!(unknown.code(), Code::NotFound);
    assert!(unknown.message().contains(&name), "{}", unknown.message());
    let running = block_on(admin.forget(ForgetRequest { member: name.clone() })).unwrap_err();
    assert_eq!(running.code(), Code::FailedPrecondition);

    block_on(admin.cordon(CordonRequest { member: name.clone() })).unwrap();
    state(MemberState::Cordoned);
    let before = cluster.status(1).epoch;
    let epoch = block_on(admin.uncordon(UncordonRequest { member: name.clone() })).unwrap().into_inner().epoch;
    assert!(epoch > before);
    state(MemberState::Active);

    block_on(admin.drain(DrainRequest { member: name.clone(), intent: Intent::Depart.into() })).unwrap();
    cluster.until_member(1, 3, |member| member.drained && member.primaries == 0);
    assert_eq!(count(cluster.client(1), 0..KEYS), KEYS);
    block_on(admin.uncordon(UncordonRequest { member: name.clone() })).unwrap();
    state(MemberState::Active);

    let live = |generation, factor| ApplySettingsRequest {
        settings: Some(LiveSettings { generation, factor, read_quorum: 1, write_quorum: 1, ..LiveSettings::default() }),
    };
    block_on(admin.apply_settings(live(5, 3))).unwrap();
    assert_eq!(
        cluster.until(2, "factor 3", |s| s.settings.is_some_and(|s| s.factor == 3)).settings.unwrap().generation,
        5
    );
    let old = block_on(admin.apply_settings(live(4, 2))).unwrap_err();
    assert_eq!(old.code(), Code::FailedPrecondition);
    let wrong = block_on(admin.apply_settings(live(9, 0))).unwrap_err();
    assert_eq!(wrong.code(), Code::InvalidArgument);
}

#[test]
fn a_single_node_needs_no_certificates_and_is_ready_at_once() {
    let network = Network::default();
    let mut settings = network.single();
    settings.security.dir = None;
    let _node = Process::start(&settings);
    network.until_ready(1);
    network.client(1).expect(&[("SET a 1", "+OK"), ("GET a", "$1 1")]);
}

#[test]
fn a_disabled_node_is_ready_and_keeps_nothing() {
    let network = Network::default();
    let mut settings = Settings { mode: Mode::Disabled, ..network.settings(1, 1) };
    settings.security.dir = None;
    let node = Embedded::member(settings);
    assert!(node.engine().ready().is_ok());
    node.client().expect(&[("SET a 1", "+OK"), ("GET a", "$-1")]);
}
