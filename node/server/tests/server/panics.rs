//! A bug ends the node if it may have damaged the node's state, and otherwise only its connection.

use std::{
    fs,
    net::TcpStream,
    panic::{AssertUnwindSafe, catch_unwind},
    time::Duration,
};

use mizuya_settings::{Mode, Settings};
use mizuya_testkit::{Client, Cluster, frame, wait_until};

use crate::embedded::{Embedded, single};

/// With the fault `time`, this script panics under its partition's lock, after its first write.
const SCRIPT: &str = "redis.call('SET', KEYS[1], 'half') redis.call('TIME') redis.call('SET', KEYS[1], 'whole')";

/// Waits until a node exits because of a bug, and returns its log.
#[track_caller]
fn log_of_exit(cluster: &mut Cluster, member: u8) -> String {
    // The line has a backtrace of several pages, and a reader may see the first ones before the rest.
    let has_given_up = |log: &String| log.contains("exiting without a snapshot") && log.ends_with('\n');
    let log = wait_until("the node gives up", || cluster.process(member).log(), has_given_up);
    assert_eq!(cluster.exited(member).code(), Some(70));
    log
}

#[test]
fn a_panic_under_a_partitions_lock_ends_the_process_and_the_half_change_is_not_saved() {
    let single = |settings| Settings { mode: Mode::Single, ..settings };
    let mut cluster = Cluster::new(1).with_volumes().with_faults().with(single).started();
    cluster.client(1).expect(&[("SET key old", "+OK")]);
    cluster.restart(1);
    let snapshot = cluster.volume(1).join("partitions.snapshot");
    let saved = fs::read(&snapshot).unwrap();

    cluster.inject(1, "time");
    let mut client = cluster.client(1);
    client.write(&frame(&["EVAL", SCRIPT, "1", "key"]));
    assert_eq!(client.disconnected(), b"");
    let log = log_of_exit(&mut cluster, 1);
    // This function is called through a pointer, so no build inlines it.
    assert!(log.contains("injected fault: time") && log.contains("unix_micros"), "no cause or backtrace in {log}");
    assert!(fs::read(&snapshot).unwrap() == saved);
}

#[test]
fn a_panic_in_a_forwarded_command_ends_only_the_primary_and_its_replica_has_the_old_value() {
    let mut cluster = Cluster::new(3).with_faults().started();
    let key = cluster.key_of(1);
    cluster.client(2).expect(&[(&format!("SET {key} old"), "+OK")]);
    cluster.inject(1, "time");
    let mut client = cluster.client(2);
    client.write(&frame(&["EVAL", SCRIPT, "1", &key]));
    log_of_exit(&mut cluster, 1);
    let reply = client.receive().text;
    assert!(reply.starts_with("-OUTCOMEUNKNOWN"), "{reply}");
    assert_eq!(client.ask_until(&format!("GET {key}"), |reply| !reply.starts_with('-')), "$3\r\nold\r\n");
}

#[test]
fn a_long_lived_task_that_returns_ends_the_process() {
    let mut cluster = Cluster::new(1).with_faults().started();
    cluster.inject(1, "tracking-returns");
    let log = log_of_exit(&mut cluster, 1);
    assert!(log.contains("a long-lived task has ended") && log.contains("check_tracking"), "{log}");
}

#[test]
fn a_panic_in_a_listener_ends_the_process() {
    let mut cluster = Cluster::new(1).with_faults().started();
    cluster.inject(1, "listener");
    // The node may have exited already.
    let _client = TcpStream::connect(cluster.client_address(1));
    assert!(log_of_exit(&mut cluster, 1).contains("injected fault: listener"));
}

#[test]
fn a_panic_in_a_handshake_or_an_http_request_ends_only_its_connection_and_is_logged_and_counted() {
    let cluster = Cluster::new(1).with_faults().started();
    let mut bystander = cluster.client(1);
    bystander.expect(&[("SET key value", "+OK")]);
    for (fault, address) in [("peer-handshake", cluster.peer_address(1)), ("metrics", cluster.http_address(1))] {
        cluster.inject(1, fault);
        let mut caller = Client::connect(address);
        caller.write(b"GET /metrics HTTP/1.1\r\nhost: x\r\n\r\n");
        assert_eq!(caller.disconnected(), b"");
        assert!(cluster.process(1).log().contains(&format!("injected fault: {fault}")));
    }
    assert_eq!(cluster.metric(1, "mizuya_panics_total"), Some(2));
    assert_eq!(cluster.process(1).log().matches("the node continues").count(), 2);
    assert_eq!(bystander.ask("GET key"), "$5\r\nvalue\r\n");
    assert_eq!(cluster.http(1, "/healthz").0, 200);
    assert!(cluster.status(1).ready);
}

#[test]
fn an_embedded_node_closes_its_port_after_a_panic_and_writes_no_snapshot() {
    let volume = tempfile::tempdir().unwrap();
    let data_dir = Some(volume.path().to_string_lossy().into_owned());
    let node = Embedded::with(Settings { data_dir, snapshot_interval: Duration::ZERO, ..single() });
    let mut client = node.client();
    client.expect(&[("SET key value", "+OK")]);
    assert!(catch_unwind(AssertUnwindSafe(|| node.engine().call(|_, _, _, _| panic!("a bug")))).is_err());
    client.disconnected();
    wait_until("the port is closed", || TcpStream::connect(node.address), Result::is_err).unwrap_err();
    mizuya_testkit::block_on(node.engine().volume().unwrap().write_final_snapshot());
    assert!(!volume.path().join("partitions.snapshot").exists());
}
