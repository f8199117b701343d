//! Full caches whose processes are late or paused keep their keys (rules U1 to U9, late members).

use std::{fs, time::Duration};

use mizuya_settings::{KeyRule, MapSettings, Restore, RuleEviction, Settings};
use mizuya_testkit::{
    Cluster, block_on, parse, wait_until,
    workload::{Keys, count, count_after_recovery, fill},
};
use mizuya_wire::admin::{CloseRequest, MemberState};

const PAGES: Keys = Keys::new("page:", 1000);
const SESSIONS: Keys = Keys::new("session:", 1000);
/// About this many keys fill three nodes of [`small`], with two copies of each.
const CAPACITY: u64 = 22_000;

fn small(settings: Settings) -> Settings {
    let rule = KeyRule { prefix: SESSIONS.prefix.to_owned(), eviction: RuleEviction::Last, ..KeyRule::default() };
    let maps = vec![MapSettings { rules: vec![rule], ..MapSettings::default() }];
    Settings { max_memory: Some(16 << 20), partitions: 256, maps, ..settings }
}

fn missing(cluster: &Cluster, keys: Keys, written: u64) -> usize {
    keys.missing(&mut cluster.client(cluster.running().next().unwrap()), 0..written).len()
}

#[track_caller]
fn assert_clean(cluster: &Cluster) {
    cluster.settled();
    for member in cluster.running() {
        cluster.until(member, "there is no problem", |status| status.problems.is_empty());
    }
}

fn until_down(cluster: &Cluster, observer: u8, member: u8) {
    cluster.until_member(observer, member, |summary| summary.state() == MemberState::Down);
}

#[test]
fn a_full_cache_evicts_for_a_crashed_node_only_after_repair_after() {
    let mut cluster = Cluster::new(3).with(small).started();
    PAGES.write(&mut cluster.client(1), 0..2 * CAPACITY);
    for member in 1..=3 {
        cluster
            .until(member, "eviction has ended", |status| status.totals.is_some_and(|it| it.bytes <= it.budget_bytes));
    }
    let evicted = missing(&cluster, PAGES, 2 * CAPACITY);
    cluster.kill(3);
    cluster.until_problem(1, "NoMemoryForCopies", &cluster.name(3));
    cluster.start(3);
    assert_clean(&cluster);
    assert_eq!(missing(&cluster, PAGES, 2 * CAPACITY), evicted);

    cluster.kill(3);
    cluster.configure(|settings| Settings { repair_after: Duration::from_secs(1), ..settings });
    cluster.voted_out(3);
    assert!(missing(&cluster, PAGES, 2 * CAPACITY) > evicted);
}

#[test]
fn sessions_outlive_a_late_node_and_further_writes() {
    let impatient = |settings| Settings { rejoin_timeout: Duration::ZERO, repair_after: Duration::ZERO, ..settings };
    let mut cluster = Cluster::new(3).with(small).with(impatient).started();
    SESSIONS.write(&mut cluster.client(1), 0..CAPACITY * 65 / 100);
    cluster.stop(3);
    cluster.until_problem(1, "NoMemoryForCopies", &cluster.name(3));
    cluster.until(1, "the copies that fit are built", |status| status.partitions_moving == 0);
    SESSIONS.write(&mut cluster.client(1), 0..CAPACITY * 90 / 100);
    cluster.start(3);
    assert_clean(&cluster);
    assert_eq!(missing(&cluster, SESSIONS, CAPACITY * 90 / 100), 0);
}

#[test]
fn two_of_five_nodes_pause_and_rejoin_with_their_keys() {
    let cluster = Cluster::new(5).with(small).started();
    fill(cluster.client(3), 0..1000);
    for member in [1, 2] {
        cluster.pause(member);
    }
    for member in [1, 2] {
        until_down(&cluster, 3, member);
    }
    let mut client = cluster.client(3);
    let replies: Vec<String> = (0..500).map(|number| client.ask(&format!("DEL key-{number}"))).collect();
    let refused = replies.iter().filter(|reply| reply.contains("waits for the node that has its keys")).count();
    assert!(refused > 0);
    for member in [1, 2] {
        cluster.resume(member);
    }
    assert_clean(&cluster);
    assert_eq!(count(cluster.client(1), 0..1000), 500 + refused);
}

#[test]
fn a_stopped_cache_waits_for_the_volume_of_its_last_node() {
    let mut cluster =
        Cluster::new(3).with_volumes().with(|it| Settings { leave_timeout: Duration::from_secs(5), ..it }).started();
    fill(cluster.client(1), 0..1000);
    cluster.stop(1);
    // The first node's snapshot is outdated now.
    fill(cluster.client(2), 0..1000);
    (2..=3).for_each(|member| cluster.stop(member));
    (1..=2).for_each(|member| cluster.start(member));
    cluster.until_problem(1, "WaitingForLastCopy", &cluster.name(3));
    cluster.start(3);
    assert_clean(&cluster);
    assert_eq!(count(cluster.client(1), 0..1000), 1000);
}

#[test]
fn a_closed_cluster_starts_with_all_its_copies() {
    let mut cluster = Cluster::new(3).with(small).with_volumes().started();
    fill(cluster.client(1), 0..1000);
    block_on(cluster.admin(1).close(CloseRequest {})).unwrap();
    (1..=3).for_each(|member| cluster.stop(member));
    (1..=3).for_each(|member| cluster.start(member));
    let status = cluster.until(1, "all keys are served", |status| status.ready && status.partitions_unavailable == 0);
    assert_eq!(status.partitions_under_replicated, 0);
    cluster.kill(3);
    assert_eq!(count_after_recovery(&cluster, 1, 0..1000), 1000);
}

#[test]
fn nodes_that_get_sigterm_hand_over_their_only_copies() {
    for (replica_count, leaving) in [(1, &[3][..]), (2, &[2, 3])] {
        let keys = 90_000 / u64::from(replica_count);
        let mut cluster = Cluster::new(3)
            .with(move |it| Settings { replica_count, leave_timeout: Duration::from_secs(2), ..it })
            .started();
        PAGES.write(&mut cluster.client(1), 0..keys);
        for member in leaving {
            cluster.terminate(*member);
        }
        assert!(leaving.iter().all(|member| cluster.exited(*member).success()));
        for member in leaving {
            cluster.start(*member);
        }
        assert_clean(&cluster);
        assert_eq!(missing(&cluster, PAGES, keys), 0);
    }
}

#[test]
fn five_nodes_in_one_zone_survive_a_machine_with_two_of_them() {
    let mut cluster = Cluster::new(5).with_zones(&["a/1", "a/2", "a/3"]).started();
    fill(cluster.client(1), 0..3000);
    cluster.kill(1);
    cluster.kill(4);
    assert_eq!(count_after_recovery(&cluster, 2, 0..3000), 3000);
}

#[test]
fn four_nodes_survive_the_zone_with_two_of_them() {
    let mut cluster = Cluster::new(4).with_zones(&["a", "b", "c"]).started();
    fill(cluster.client(1), 0..1000);
    cluster.kill(1);
    cluster.kill(4);
    assert_eq!(count_after_recovery(&cluster, 2, 0..1000), 1000);
}

#[test]
fn a_snapshot_that_was_not_served_is_reported_and_can_still_be_restored() {
    let mut cluster = Cluster::new(3)
        .with_volumes()
        .with(|it| Settings { snapshot_interval: Duration::from_millis(200), ..it })
        .started();
    fill(cluster.client(1), 0..1000);
    for member in 1..=3 {
        let snapshots = || cluster.metric(member, "mizuya_snapshots_total").unwrap();
        let before = snapshots();
        wait_until("a snapshot has all keys", snapshots, |count| *count >= before + 2);
        let first = cluster.status(member).snapshot_unix_ms;
        assert!(first > 0, "the status has the time of the last snapshot");
        wait_until("a later snapshot", || cluster.status(member).snapshot_unix_ms, |time| *time > first);
    }
    (1..=3).for_each(|member| cluster.kill(member));
    (1..=3).for_each(|member| cluster.start(member));
    cluster.settled();
    let problems = format!("{:?}", cluster.status(1).problems);
    assert!(problems.contains("32 of 32 partitions started empty, and about 1000 keys"), "{problems}");
    assert!(problems.contains("restore: lossy"), "{problems}");

    (1..=3).for_each(|member| cluster.terminate(member));
    for member in 1..=3 {
        assert!(cluster.exited(member).success());
        for file in fs::read_dir(cluster.volume(member).join("unserved")).unwrap().flatten() {
            fs::rename(file.path(), cluster.volume(member).join(file.file_name())).unwrap();
        }
    }
    cluster.configure(|settings| Settings { restore: Restore::Lossy, ..settings });
    (1..=3).for_each(|member| cluster.start(member));
    assert_eq!(count_after_recovery(&cluster, 1, 0..1000), 1000);
}

#[test]
fn added_nodes_wait_for_the_members_from_before_the_scale_up() {
    let added = |settings| Settings { former_size: Some(2), bootstrap_timeout: Duration::ZERO, ..settings };
    let mut cluster = Cluster::new(5).with(added);
    for member in [1, 3, 4, 5] {
        cluster.start(member);
    }
    let waits = format!("a response from {}; the cluster is being scaled up from 2", cluster.name(2));
    cluster.until(1, "only a former member is missing", |status| status.not_ready_because.contains(&waits));
    cluster.start(2);
    assert_clean(&cluster);
}

#[test]
fn a_full_cache_with_a_write_quorum_evicts_for_a_paused_node_only_if_writes_need_it() {
    let cluster = Cluster::new(3).with(small).with(|it| Settings { write_quorum: 2, ..it }).started();
    PAGES.write(&mut cluster.client(1), 0..2 * CAPACITY);
    for member in 1..=3 {
        cluster
            .until(member, "eviction has ended", |status| status.totals.is_some_and(|it| it.bytes <= it.budget_bytes));
    }
    let evicted = missing(&cluster, PAGES, 2 * CAPACITY);
    cluster.pause(3);
    cluster.until_problem(1, "NoMemoryForCopies", &cluster.name(3));
    cluster.resume(3);
    assert_clean(&cluster);
    assert_eq!(missing(&cluster, PAGES, 2 * CAPACITY), evicted);

    cluster.pause(3);
    until_down(&cluster, 1, 3);
    let writes: Vec<_> = (0..200).map(|number| format!("SET new:{number} 1")).collect();
    let mut client = cluster.client(1);
    let refused = || client.pipeline(&parse(&writes.join("\n"))).iter().filter(|reply| reply.text != "+OK").count();
    wait_until("writes have their copies", refused, |refused| *refused == 0);
    cluster.until_problem(1, "EvictedForCopies", &cluster.name(1));
}

#[test]
fn the_first_node_to_stop_has_the_keys_of_the_last_if_nobody_has_written() {
    let mut cluster = Cluster::new(3).with_volumes().started();
    fill(cluster.client(1), 0..1000);
    cluster.stop(1);
    cluster.stop(2);
    cluster.kill(3);
    (1..=3).for_each(|member| cluster.start(member));
    assert_clean(&cluster);
    assert_eq!(count(cluster.client(1), 0..1000), 1000);
}
