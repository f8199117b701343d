//! Nodes lose as little as possible to volume faults, and recover on their own (rules S1 and S2, volumes). On real
//! processes.

use std::{fs, path::Path, time::Duration};

use mizuya_settings::{Mode, Settings};
use mizuya_testkit::{
    Answer, Network, Process, block_on, node_after,
    root::{Access, Volume},
};
use mizuya_wire::admin::{ApplySettingsRequest, LiveSettings, StatusReply};

const KEYS: usize = 5000;

/// A node alone, with its files in `folder`. It writes a snapshot only when it ends.
fn alone(network: &Network, folder: &Path) -> Settings {
    Settings {
        partitions: 16,
        data_dir: Some(folder.to_string_lossy().into_owned()),
        snapshot_interval: Duration::ZERO,
        ..network.single()
    }
}

fn start(network: &Network, settings: &Settings) -> Process {
    let process = Process::start(settings);
    network.until_settled([1]);
    process
}

fn message(status: &StatusReply, code: &str) -> Option<String> {
    status.problems.iter().find(|problem| problem.code == code).map(|problem| problem.message.clone())
}

fn until_solved(network: &Network) {
    network.until(1, "free of problems", |status| status.problems.is_empty());
}

/// Writes all keys, each with a value of 100 bytes.
fn write(network: &Network) {
    let mut client = network.client(1);
    for key in 0..KEYS {
        client.add(&[b"SET", format!("key-{key}").as_bytes(), format!("{key:0100}").as_bytes()]);
    }
    client.send();
    for _ in 0..KEYS {
        assert_eq!(client.answer(), Answer::Line("+OK"));
    }
}

/// How many keys there are, each with its value.
fn count(network: &Network) -> usize {
    let mut client = network.client(1);
    for key in 0..KEYS {
        client.add(&[b"GET", format!("key-{key}").as_bytes()]);
    }
    client.send();
    (0..KEYS).filter(|key| client.answer() == Answer::Value(format!("{key:0100}").as_bytes())).count()
}

/// Makes the node write a topology.
fn change_topology(network: &Network, generation: u64) {
    let settings = LiveSettings {
        generation,
        factor: 1,
        read_quorum: 1,
        write_quorum: 1,
        member_count_quorum: 1,
        reads_from_nearest: false,
    };
    block_on(network.admin(1).apply_settings(ApplySettingsRequest { settings: Some(settings) })).unwrap();
}

#[test]
fn a_plain_snapshot_is_loaded_only_while_encryption_is_being_added() {
    let network = Network::default();
    let volume = tempfile::tempdir().unwrap();
    let plain = alone(&network, volume.path());
    let mut node = start(&network, &plain);
    write(&network);
    let keys = network.client(1).ask("DBSIZE");
    node.stop();
    let key = network.folder().join("snapshot-key");
    fs::write(&key, "the first random text").unwrap();
    let encrypted = Settings { data_key: Some(key.to_string_lossy().into_owned()), ..plain };
    let mut node = Process::start(&encrypted);
    assert!(!node.exited().success() && node.log().contains("it is not encrypted"), "{}", node.log());

    for (accept_unencrypted, is_encrypted) in [(Some(true), false), (None, true)] {
        let mut node = start(&network, &Settings { accept_unencrypted, ..encrypted.clone() });
        assert_eq!(network.client(1).ask("DBSIZE"), keys);
        assert_eq!(network.status(1).volume_is_encrypted, is_encrypted);
        node.stop();
    }
}

#[test]
fn a_damaged_encrypted_snapshot_is_set_aside_and_only_another_key_stops_the_node() {
    let network = Network::default();
    let volume = tempfile::tempdir().unwrap();
    let key = network.folder().join("snapshot-key");
    fs::write(&key, "the first random text").unwrap();
    let settings = Settings { data_key: Some(key.to_string_lossy().into_owned()), ..alone(&network, volume.path()) };
    let mut node = start(&network, &settings);
    write(&network);
    node.stop();

    let refused = |settings: &Settings| {
        let mut node = Process::start(settings);
        assert!(!node.exited().success());
        node.log()
    };
    let said = refused(&Settings { data_key: None, ..settings.clone() });
    assert!(said.contains("no key is configured"), "{said}");
    fs::write(&key, "the second random text").unwrap();
    let said = refused(&settings);
    assert!(said.contains("encrypted with another key; add that key"), "{said}");
    fs::write(&key, "the first random text").unwrap();

    let snapshot = volume.path().join("partitions.snapshot");
    let good = fs::read(&snapshot).unwrap();
    for at in [12, good.len() / 2] {
        let mut damaged = good.clone();
        damaged[at] ^= 1;
        fs::write(&snapshot, damaged).unwrap();
        let mut node = start(&network, &settings);
        assert_eq!(count(&network), 0);
        let said = network.until_problem(1, "VolumeUnreadable", "");
        assert!(said.contains("partitions.snapshot.unreadable"), "{said}");
        node.kill();
    }
}

#[test]
fn a_damaged_topology_costs_nothing_after_an_orderly_stop() {
    let network = Network::default();
    let volume = tempfile::tempdir().unwrap();
    let settings = alone(&network, volume.path());
    let mut node = start(&network, &settings);
    write(&network);
    node.stop();
    fs::write(volume.path().join("table"), "").unwrap();
    let _node = start(&network, &settings);
    assert_eq!(count(&network), KEYS);
}

#[test]
fn a_folder_that_cannot_be_created_or_that_another_node_uses_is_used_when_it_is_free() {
    let network = Network::default();
    let volume = tempfile::tempdir().unwrap();
    let folder = volume.path().join("data");
    // A file is in the way.
    fs::write(&folder, "").unwrap();
    let settings = alone(&network, &folder);
    let node = start(&network, &settings);
    network.until_problem(1, "VolumeFailed", "");
    fs::remove_file(&folder).unwrap();
    until_solved(&network);

    let other = Settings { peers: Vec::new(), ..network.settings(2, 1) };
    let other = Settings { data_dir: settings.data_dir.clone(), mode: Mode::Single, ..other };
    let mut second = Process::start(&other);
    let said = |status: &StatusReply| message(status, "VolumeFailed").unwrap_or_default();
    network.until(2, "refused", |status| said(status).contains("another node uses this folder"));
    write(&network);
    node.terminate();
    network.until(2, "free of problems", |status| status.problems.is_empty());
    second.stop();
}

mod as_root {
    use super::*;

    #[test]
    #[ignore = "needs root"]
    fn a_volume_that_was_full_for_a_while_has_all_keys_after_a_restart() {
        let volume = Volume::new(4 << 10);
        let network = Network::default();
        let settings = Settings { snapshot_interval: Duration::from_millis(100), ..alone(&network, volume.path()) };
        // As on many machines, the log is on the same disk.
        let mut node =
            Process::start_with(&mut node_after(&format!("exec 2>{}/log", volume.path().display())), &settings);
        network.until_settled([1]);
        write(&network);
        volume.fill();
        change_topology(&network, 1);
        let said = network.until_problem(1, "VolumeFailed", "");
        assert!(said.contains("No space left") && said.contains("free up space"), "{said}");
        volume.free();
        until_solved(&network);
        node.stop();
        let _node = start(&network, &settings);
        assert_eq!(count(&network), KEYS);
    }

    #[test]
    #[ignore = "needs root"]
    fn a_volume_that_was_read_only_for_a_while_has_all_keys_after_a_restart() {
        let volume = Volume::new(4 << 10);
        let network = Network::default();
        let settings = alone(&network, volume.path());
        let mut node = start(&network, &settings);
        write(&network);
        volume.set_access(Access::ReadOnly);
        change_topology(&network, 1);
        let said = network.until_problem(1, "VolumeFailed", "");
        assert!(said.contains("Read-only file system"), "{said}");
        volume.set_access(Access::ReadWrite);
        until_solved(&network);
        node.stop();
        let _node = start(&network, &settings);
        assert_eq!(count(&network), KEYS);
    }

    #[test]
    #[ignore = "needs root"]
    fn the_last_snapshot_replaces_an_old_one_if_there_is_no_room_for_both() {
        let volume = Volume::new(1 << 10);
        let network = Network::default();
        let periodic = Settings { snapshot_interval: Duration::from_millis(100), ..alone(&network, volume.path()) };
        let mut node = start(&network, &periodic);
        write(&network);
        network.until_problem(1, "VolumeFailed", "");
        assert!(volume.path().join("partitions.snapshot").exists(), "the last good one stays");
        node.stop();
        let _node = start(&network, &alone(&network, volume.path()));
        assert_eq!(count(&network), KEYS);
    }

    #[test]
    #[ignore = "needs root"]
    fn a_node_starts_on_a_volume_that_has_become_read_only_and_brings_nothing_back_twice() {
        let volume = Volume::new(4 << 10);
        let network = Network::default();
        let settings = alone(&network, volume.path());
        let mut node = start(&network, &settings);
        write(&network);
        node.stop();

        volume.set_access(Access::ReadOnly);
        let mut node = start(&network, &settings);
        assert_eq!(count(&network), KEYS);
        let said = network.until_problem(1, "VolumeFailed", "");
        assert!(said.contains("Read-only file system"), "{said}");
        assert_eq!(network.client(1).call(&[b"DEL", b"key-0"]), Answer::Line(":1"));
        node.kill();

        // The volume's contents are outdated now, and could not be updated.
        let mut node = start(&network, &settings);
        assert_eq!(network.client(1).call(&[b"GET", b"key-0"]), Answer::Line("$-1"));
        volume.set_access(Access::ReadWrite);
        until_solved(&network);
        write(&network);
        node.stop();
        let _node = start(&network, &settings);
        assert_eq!(count(&network), KEYS);
    }
}
