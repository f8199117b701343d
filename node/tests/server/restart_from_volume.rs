//! Members with volumes have their data again after all of them stopped (rules S1 and S2, volumes).

use std::{fs, ops::RangeInclusive, path::Path, time::Duration};

use futures::future::join_all;
use mizuya_node::process::shutdown;
use mizuya_wire::{
    admin::StatusReply,
    settings::{Mode, Settings},
};
use tempfile::TempDir;

use crate::support::{self, LIMIT, Member, Place};

const KEYS: usize = 300;

fn on(settings: Settings, folder: &Path) -> Settings {
    Settings { data_dir: Some(folder.to_string_lossy().into_owned()), ..settings }
}

async fn leave(members: Vec<Member>) {
    leave_after(members, Duration::ZERO).await;
}

/// Shuts the members down as pods do, which serve for `settle` after the signal.
async fn leave_after(members: Vec<Member>, settle: Duration) {
    join_all(members.into_iter().map(|mut member| shutdown::leave(member.server.take().unwrap(), settle))).await;
}

/// Three members with volumes, which have written their keys and stopped.
struct StoppedCluster {
    place: Place,
    volumes: TempDir,
    id: String,
}

impl StoppedCluster {
    async fn new() -> Self {
        support::log();
        let cluster = Self { place: Place::new(), volumes: tempfile::tempdir().unwrap(), id: String::new() };
        let members = cluster.start(1..=3).await;
        wait_until_replicated(&members).await;
        for key in 0..KEYS {
            members[0].set(&format!("key-{key}"), &format!("value-{key}")).await;
        }
        for key in (0..KEYS).step_by(3) {
            members[1].call(&["DEL", &format!("key-{key}")]).await;
        }
        let id = members[0].engine().status().cluster_id;
        leave(members).await;
        Self { id, ..cluster }
    }

    async fn start(&self, numbers: RangeInclusive<u8>) -> Vec<Member> {
        let mut members = Vec::new();
        for number in numbers {
            let folder = self.volumes.path().join(number.to_string());
            members.push(self.place.start(on(self.place.settings(number, 3), &folder)).await);
        }
        members
    }

    async fn assert_restored(&self, members: &[Member]) {
        wait_until_replicated(members).await;
        assert_eq!(members[0].engine().status().cluster_id, self.id);
        for key in 0..KEYS {
            let expected = (key % 3 != 0).then(|| format!("value-{key}"));
            assert_eq!(members[2].get(&format!("key-{key}")).await, expected, "key-{key}");
        }
        assert_eq!(members[0].engine().status().totals.unwrap().lost_partitions, 0);
    }
}

async fn wait_until_replicated(members: &[Member]) {
    let is_replicated = |status: &StatusReply| {
        status.ready
            && status.members.len() == 3
            && status.partitions_under_replicated + status.partitions_unavailable == 0
    };
    for member in members {
        member.until_within(LIMIT * 3, "fully replicated", is_replicated).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_members_that_all_stopped_have_their_data_again() {
    let cluster = StoppedCluster::new().await;
    cluster.assert_restored(&cluster.start(1..=3).await).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_that_are_terminated_before_the_cluster_has_formed_again_keep_their_data() {
    let cluster = StoppedCluster::new().await;
    let terminated = cluster.start(2..=3).await;
    let ((), mut members) = tokio::join!(leave_after(terminated, Duration::from_secs(2)), cluster.start(1..=1));
    members.extend(cluster.start(2..=3).await);
    cluster.assert_restored(&members).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_serves_without_a_working_volume_and_reports_it_until_it_works() {
    let place = Place::new();
    let volume = tempfile::tempdir().unwrap();
    // A folder is in the way of the topology file.
    fs::create_dir(volume.path().join("table.new")).unwrap();
    let settings = Settings { mode: Mode::Single, peers: Vec::new(), ..place.settings(1, 1) };
    let member = place.start(on(settings, volume.path())).await;
    member.until("ready", |status| status.ready).await;
    member.set("key", "value").await;
    assert_eq!(member.get("key").await.as_deref(), Some("value"));
    let message = member.until_problem("VolumeFailed", "").await;
    assert!(message.contains("Is a directory"), "{message}");
    fs::remove_dir(volume.path().join("table.new")).unwrap();
    member.until("free of problems", |status| status.problems.is_empty()).await;
    assert!(volume.path().join("table").exists());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_damaged_snapshot_is_renamed_and_the_node_starts_empty() {
    let place = Place::new();
    let volume = tempfile::tempdir().unwrap();
    let settings = Settings { mode: Mode::Single, peers: Vec::new(), ..place.settings(1, 1) };
    let settings = on(settings, volume.path());
    let file = volume.path().join("partitions.snapshot");
    for (damaged, expected) in [(false, Some("value".to_owned())), (true, None)] {
        let member = place.start(settings.clone()).await;
        member.until("ready", |status| status.ready).await;
        member.set("key", "value").await;
        leave(vec![member]).await;
        if damaged {
            let mut bytes = fs::read(&file).unwrap();
            let middle = bytes.len() / 2;
            bytes[middle] ^= 1;
            fs::write(&file, bytes).unwrap();
        }
        let member = place.start(settings.clone()).await;
        member.until("ready", |status| status.ready && status.partitions_unavailable == 0).await;
        assert_eq!(member.get("key").await, expected);
        leave(vec![member]).await;
    }
    assert!(volume.path().join("partitions.snapshot.unreadable").exists());
}
