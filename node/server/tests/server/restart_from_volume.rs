//! Members with volumes have their data again after all of them stopped (rules S1 and S2, volumes).

use std::{fs, thread, time::Duration};

use mizuya_settings::{Mode, Settings};
use mizuya_testkit::{
    Cluster,
    workload::{count, fill},
};

use crate::embedded::Embedded;

const KEYS: usize = 300;
const DELETED: usize = 100;

/// Returns three members with volumes that have written their keys and stopped together, and their cluster's ID.
fn stopped_cluster() -> (Cluster, String) {
    let mut cluster = Cluster::new(3).with_volumes().started();
    fill(cluster.client(1), 0..KEYS);
    let mut client = cluster.client(2);
    (0..DELETED).for_each(|key| client.expect(&[(&format!("DEL key-{key}"), ":1")]));
    let id = cluster.status(1).cluster_id;
    (1..=3).for_each(|member| cluster.terminate(member));
    (1..=3).for_each(|member| assert!(cluster.exited(member).success()));
    (cluster, id)
}

fn assert_restored(cluster: &Cluster, id: &str) {
    cluster.settled();
    assert_eq!(cluster.status(1).cluster_id, id);
    assert_eq!(count(cluster.client(3), 0..DELETED), 0);
    assert_eq!(count(cluster.client(3), DELETED..KEYS), KEYS - DELETED);
    assert_eq!(cluster.total("mizuya_lost_partitions_total"), 0);
}

fn single_with_volume() -> Cluster {
    Cluster::new(1).with_volumes().with(|settings| Settings { mode: Mode::Single, ..settings })
}

#[test]
fn three_members_that_all_stopped_have_their_data_again() {
    let (cluster, id) = stopped_cluster();
    assert_restored(&cluster.started(), &id);
}

#[test]
fn members_that_are_terminated_before_the_cluster_has_formed_again_keep_their_data() {
    let (mut cluster, id) = stopped_cluster();
    let terminated = [2, 3].map(|member| Embedded::member(cluster.settings_of(member)));
    let leaving = thread::spawn(|| Embedded::leave(terminated.into(), Duration::from_secs(2)));
    cluster.start(1);
    leaving.join().unwrap();
    (2..=3).for_each(|member| cluster.start(member));
    assert_restored(&cluster, &id);
}

#[test]
fn a_node_serves_without_a_working_volume_and_reports_it_until_it_works() {
    let cluster = single_with_volume();
    // A folder is in the way of the topology file.
    let obstacle = cluster.volume(1).join("table.new");
    fs::create_dir_all(&obstacle).unwrap();
    let cluster = cluster.started();
    cluster.client(1).expect(&[("SET key value", "+OK"), ("GET key", "$5 value")]);
    let message = cluster.until_problem(1, "VolumeFailed", "");
    assert!(message.contains("Is a directory"), "{message}");
    fs::remove_dir(obstacle).unwrap();
    cluster.until(1, "no problem", |status| status.problems.is_empty());
    assert!(cluster.volume(1).join("table").exists());
}

#[test]
fn a_damaged_snapshot_is_renamed_and_the_node_starts_empty() {
    let mut cluster = single_with_volume().started();
    cluster.client(1).expect(&[("SET key value", "+OK")]);
    cluster.restart(1);
    cluster.client(1).expect(&[("GET key", "$5 value")]);
    cluster.stop(1);
    let file = cluster.volume(1).join("partitions.snapshot");
    let mut bytes = fs::read(&file).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    fs::write(&file, bytes).unwrap();
    let cluster = cluster.started();
    cluster.client(1).expect(&[("GET key", "$-1")]);
    assert!(cluster.volume(1).join("partitions.snapshot.unreadable").exists());
}
