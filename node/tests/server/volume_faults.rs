//! Nodes lose as little as possible to volume faults, and recover on their own (rules S1 and S2, volumes). On real
//! processes.

use std::{fs, path::Path, process::Stdio, time::Duration};

use mizuya_wire::{
    admin::{ApplySettingsRequest, LiveSettings, StatusReply},
    settings::{Mode, Settings},
};
use nix::sys::signal::Signal;

use crate::support::{
    Place,
    client::{Answer, Client},
    process::Process,
    volume::{Access, Volume},
};

const KEYS: usize = 5000;

/// A node alone, with its files in `folder`. It writes a snapshot only when it ends.
fn alone(place: &Place, folder: &Path) -> Settings {
    Settings {
        mode: Mode::Single,
        peers: Vec::new(),
        partitions: 16,
        data_dir: Some(folder.to_string_lossy().into_owned()),
        snapshot_interval: Duration::ZERO,
        ..place.settings(1, 1)
    }
}

async fn start(place: &Place, settings: &Settings) -> Process {
    let process = Process::start(settings);
    place.until(1, "ready", |status| status.ready && status.partitions_unavailable == 0).await;
    process
}

fn message(status: &StatusReply, code: &str) -> Option<String> {
    status.problems.iter().find(|problem| problem.code == code).map(|problem| problem.message.clone())
}

async fn until_problem(place: &Place, code: &str) -> String {
    let status = place.until(1, code, |status| message(status, code).is_some()).await;
    message(&status, code).unwrap()
}

async fn until_solved(place: &Place) {
    place.until(1, "free of problems", |status| status.problems.is_empty()).await;
}

/// Writes all keys, each with a value of 100 bytes.
fn write(place: &Place) {
    let mut client = Client::open(place.address(1, 3320));
    for key in 0..KEYS {
        client.add(&[b"SET", format!("key-{key}").as_bytes(), format!("{key:0100}").as_bytes()]);
    }
    client.send();
    for _ in 0..KEYS {
        assert_eq!(client.answer(), Answer::Line("+OK"));
    }
}

/// How many keys there are, each with its value.
fn count(place: &Place) -> usize {
    let mut client = Client::open(place.address(1, 3320));
    for key in 0..KEYS {
        client.add(&[b"GET", format!("key-{key}").as_bytes()]);
    }
    client.send();
    (0..KEYS).filter(|key| client.answer() == Answer::Value(format!("{key:0100}").as_bytes())).count()
}

/// Makes the node write a topology.
async fn change_topology(place: &Place, generation: u64) {
    let settings = LiveSettings { generation, factor: 1, read_quorum: 1, write_quorum: 1, member_count_quorum: 1 };
    place.admin(1).await.apply_settings(ApplySettingsRequest { settings: Some(settings) }).await.unwrap();
}

#[tokio::test]
async fn a_volume_that_was_full_for_a_while_has_all_keys_after_a_restart() {
    let Some(volume) = Volume::new(4 << 10) else { return };
    let place = Place::new();
    let settings = Settings { snapshot_interval: Duration::from_millis(100), ..alone(&place, volume.path()) };
    // As on many machines, the log is on the same disk.
    let log = fs::File::create(volume.path().join("log")).unwrap();
    let node = Process::start_with(&settings, Stdio::from(log));
    place.until(1, "ready", |status| status.ready && status.partitions_unavailable == 0).await;
    write(&place);
    volume.fill();
    change_topology(&place, 1).await;
    let said = until_problem(&place, "VolumeFailed").await;
    assert!(said.contains("No space left") && said.contains("free up space"), "{said}");
    volume.free();
    until_solved(&place).await;
    node.stop().await;
    let _node = start(&place, &settings).await;
    assert_eq!(count(&place), KEYS);
}

#[tokio::test]
async fn a_volume_that_was_read_only_for_a_while_has_all_keys_after_a_restart() {
    let Some(volume) = Volume::new(4 << 10) else { return };
    let place = Place::new();
    let settings = alone(&place, volume.path());
    let node = start(&place, &settings).await;
    write(&place);
    volume.set_access(Access::ReadOnly);
    change_topology(&place, 1).await;
    let said = until_problem(&place, "VolumeFailed").await;
    assert!(said.contains("Read-only file system"), "{said}");
    volume.set_access(Access::ReadWrite);
    until_solved(&place).await;
    node.stop().await;
    let _node = start(&place, &settings).await;
    assert_eq!(count(&place), KEYS);
}

#[tokio::test]
async fn the_last_snapshot_replaces_an_old_one_if_there_is_no_room_for_both() {
    let Some(volume) = Volume::new(1 << 10) else { return };
    let place = Place::new();
    let periodic = Settings { snapshot_interval: Duration::from_millis(100), ..alone(&place, volume.path()) };
    let node = start(&place, &periodic).await;
    write(&place);
    until_problem(&place, "VolumeFailed").await;
    assert!(volume.path().join("partitions.snapshot").exists(), "the last good one stays");
    node.stop().await;
    let _node = start(&place, &alone(&place, volume.path())).await;
    assert_eq!(count(&place), KEYS);
}

#[tokio::test]
async fn a_node_starts_on_a_volume_that_has_become_read_only_and_brings_nothing_back_twice() {
    let Some(volume) = Volume::new(4 << 10) else { return };
    let place = Place::new();
    let settings = alone(&place, volume.path());
    let node = start(&place, &settings).await;
    write(&place);
    node.stop().await;

    volume.set_access(Access::ReadOnly);
    let mut node = start(&place, &settings).await;
    assert_eq!(count(&place), KEYS);
    let said = until_problem(&place, "VolumeFailed").await;
    assert!(said.contains("Read-only file system"), "{said}");
    assert_eq!(Client::open(place.address(1, 3320)).call(&[b"DEL", b"key-0"]), Answer::Line(":1"));
    node.kill();

    // The volume's contents are outdated now, and could not be updated.
    let node = start(&place, &settings).await;
    assert_eq!(Client::open(place.address(1, 3320)).call(&[b"GET", b"key-0"]), Answer::Line("$-1"));
    volume.set_access(Access::ReadWrite);
    until_solved(&place).await;
    write(&place);
    node.stop().await;
    let _node = start(&place, &settings).await;
    assert_eq!(count(&place), KEYS);
}

#[tokio::test]
async fn a_damaged_encrypted_snapshot_is_set_aside_and_only_another_key_stops_the_node() {
    let place = Place::new();
    let volume = tempfile::tempdir().unwrap();
    let key = place.secrets.path().join("snapshot-key");
    fs::write(&key, "the first random text").unwrap();
    let settings = Settings { data_key: Some(key.to_string_lossy().into_owned()), ..alone(&place, volume.path()) };
    let node = start(&place, &settings).await;
    write(&place);
    node.stop().await;

    let refused = async |settings: &Settings| {
        let log = place.secrets.path().join("refused.log");
        let mut node = Process::start_with(settings, Stdio::from(fs::File::create(&log).unwrap()));
        assert!(!node.ended().await.success());
        fs::read_to_string(log).unwrap()
    };
    let said = refused(&Settings { data_key: None, ..settings.clone() }).await;
    assert!(said.contains("no key is configured"), "{said}");
    fs::write(&key, "the second random text").unwrap();
    let said = refused(&settings).await;
    assert!(said.contains("encrypted with another key; add that key"), "{said}");
    fs::write(&key, "the first random text").unwrap();

    let snapshot = volume.path().join("partitions.snapshot");
    let good = fs::read(&snapshot).unwrap();
    for at in [12, good.len() / 2] {
        let mut damaged = good.clone();
        damaged[at] ^= 1;
        fs::write(&snapshot, damaged).unwrap();
        let mut node = start(&place, &settings).await;
        assert_eq!(count(&place), 0);
        let said = until_problem(&place, "VolumeUnreadable").await;
        assert!(said.contains("partitions.snapshot.unreadable"), "{said}");
        node.kill();
    }
}

#[tokio::test]
async fn a_damaged_topology_costs_nothing_after_an_orderly_stop() {
    let place = Place::new();
    let volume = tempfile::tempdir().unwrap();
    let settings = alone(&place, volume.path());
    let node = start(&place, &settings).await;
    write(&place);
    node.stop().await;
    fs::write(volume.path().join("table"), "").unwrap();
    let _node = start(&place, &settings).await;
    assert_eq!(count(&place), KEYS);
}

#[tokio::test]
async fn a_folder_that_cannot_be_created_or_that_another_node_uses_is_used_when_it_is_free() {
    let place = Place::new();
    let volume = tempfile::tempdir().unwrap();
    let folder = volume.path().join("data");
    // A file is in the way.
    fs::write(&folder, "").unwrap();
    let settings = alone(&place, &folder);
    let node = start(&place, &settings).await;
    until_problem(&place, "VolumeFailed").await;
    fs::remove_file(&folder).unwrap();
    until_solved(&place).await;

    let other = Settings { peers: Vec::new(), ..place.settings(2, 1) };
    let other = Settings { data_dir: settings.data_dir.clone(), mode: Mode::Single, ..other };
    let second = Process::start(&other);
    let said = |status: &StatusReply| message(status, "VolumeFailed").unwrap_or_default();
    place.until(2, "refused", |status| said(status).contains("another node uses this folder")).await;
    write(&place);
    node.signal(Signal::SIGTERM);
    place.until(2, "free of problems", |status| status.problems.is_empty()).await;
    second.stop().await;
}
