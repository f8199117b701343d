//! Full caches whose pods are late or paused (rules U1 to U9, late members).

mod cache;
mod one_copy;
mod random;

use std::time::Duration;

use bytes::Bytes;
use mizuya_cluster::{
    Node,
    membership::member::{Intent, MemberState},
    protocol::message::TopologyChange,
    topology::{LiveSettings, Purpose},
};
use mizuya_settings::quorum::MemberQuorum;
use mizuya_store::{partition::Partition, resp::Reply};

use self::cache::{Cache, Layout, PAGE, REPAIR_AFTER, RESTORE_TIMEOUT, SESSION};
use super::transactions::words;
use crate::{
    nodes::{host_of, name_of},
    world::Disk,
};

const SESSIONS: Layout = Layout { sessions: 76, pages: 0, ..Layout::HALF_FULL };
const VOLUMES: Layout = Layout { has_volumes: true, ..Layout::HALF_FULL };

/// Returns 20 commands, each with its number in place of `#`.
fn commands(text: &str) -> Vec<Vec<Bytes>> {
    (0..20).map(|number| words(&text.replace('#', &number.to_string()))).collect()
}

impl Cache {
    fn under_replicated(&self) -> usize {
        let topology = self.cluster.nodes.topology().expect("a topology");
        topology.partitions.iter().filter(|each| topology.is_under_replicated(each)).count()
    }

    /// Restarts each node as the operator does, and removes the surge node afterwards.
    fn roll_with_surge_node(&mut self) {
        let members = self.layout.members;
        self.add_surge_node(members);
        for host in (0..members).rev() {
            self.assert_nothing_lost();
            self.stop(&[host]);
            self.run_for(1000);
            self.start(host);
        }
        self.assert_nothing_lost();
        self.cluster.drain(members);
        self.cluster.wait_until_empty(members);
        self.run_for(2000);
    }

    fn partitions_in_one_zone(&self) -> usize {
        let topology = self.cluster.nodes.topology().expect("a topology");
        topology.partitions.iter().filter(|each| topology.holders(each).all(|member| member.zone == "a")).count()
    }

    /// Stops the nodes 7 s apart, and starts all but the last, which has the only current copies of some keys.
    fn restart_without_the_last_holder(&mut self) {
        for host in 0..3 {
            self.stop(&[host]);
            self.run_for(7000);
            // Every partition changes, so that the first node's snapshot is outdated.
            for round in 0..if host == 0 { 10 } else { 0 } {
                self.send(&commands(&format!("SET {round}:# 1")));
                self.send(&commands(&format!("DEL {round}:#")));
            }
        }
        self.start(0);
        self.start(1);
        self.run_for(40_000);
    }
}

#[test]
fn a_full_cache_evicts_nothing_for_a_node_that_is_back_after_30_seconds() {
    for (seed, members) in [(0, 3), (1, 4), (2, 5)] {
        let mut cache = Cache::new(Layout { members, ..Layout::FULL }, seed);
        cache.cluster.crash(1);
        cache.run_for(30_000);
        assert!(cache.problem(0, "NoMemoryForCopies").is_some_and(|text| text.contains("repairAfter")));
        cache.start(1);
        cache.assert_nothing_lost();
        assert_eq!(cache.problem(0, "NoMemoryForCopies"), None);
    }
}

#[test]
fn a_full_cache_rebuilds_its_copies_after_repair_after() {
    let mut cache = Cache::new(Layout::FULL, 0);
    cache.cluster.crash(1);
    cache.run_for(REPAIR_AFTER + 10_000);
    assert_eq!(cache.under_replicated(), 0);
}

#[test]
fn sessions_are_never_evicted_for_a_rebuild() {
    for write_quorum in [1, 2] {
        let mut cache = Cache::new(Layout { write_quorum, ..SESSIONS }, 0);
        cache.stop(&[2]);
        cache.run_for(REPAIR_AFTER + 10_000);
        assert!(cache.problem(0, "NoMemoryForCopies").is_some_and(|text| text.contains("protected keys")));
        cache.start(2);
        cache.assert_nothing_lost();
    }
}

#[test]
fn sessions_are_never_evicted_for_a_higher_factor() {
    for seed in 0..6 {
        let mut cache = Cache::new(Layout { sessions: 74 + seed, ..SESSIONS }, seed);
        let factor = |generation, factor| {
            TopologyChange::Settings(LiveSettings { generation, factor, ..LiveSettings::default() })
        };
        cache.cluster.request_change(0, factor(10, 3));
        cache.run_for(10_000);
        assert!(cache.problem(0, "NoMemoryForCopies").is_some());
        cache.cluster.request_change(0, factor(11, 2));
        cache.assert_nothing_lost();
    }
}

#[test]
fn writes_drop_spare_copies_before_they_evict() {
    for (prefix, away) in [(PAGE, 5000), (SESSION, REPAIR_AFTER + 5000)] {
        let mut cache = Cache::new(Layout { pages: 0, ..Layout::HALF_FULL }, 0);
        cache.write(prefix, 50);
        cache.assert_nothing_lost();
        cache.cluster.crash(2);
        cache.run_for(away);
        assert_eq!(cache.under_replicated(), 0);
        assert_eq!(cache.write(prefix, 35), 0);
        cache.start(2);
        cache.assert_nothing_lost();
    }
}

#[test]
fn writes_are_refused_before_sessions_are_evicted_for_a_write_quorum() {
    let mut cache = Cache::new(Layout { write_quorum: 2, sessions: 55, ..SESSIONS }, 0);
    cache.cluster.crash(2);
    cache.run_for(5000);
    assert_eq!(cache.under_replicated(), 0);
    assert!(cache.write(SESSION, 25) > 0);
    cache.start(2);
    cache.assert_nothing_lost();
}

#[test]
fn leaving_nodes_wait_for_a_paused_node_that_can_take_their_keys() {
    let two = Layout { members: 2, ..Layout::HALF_FULL };
    for (layout, leaving) in [(two, &[1][..]), (Layout::HALF_FULL, &[1, 2]), (SESSIONS, &[1])] {
        for delay in [20, 4000] {
            let mut cache = Cache::new(layout, delay);
            cache.leave_timeout = Duration::from_secs(5);
            cache.cluster.pause(0, 15_000);
            cache.run_for(delay);
            cache.stop(leaving);
            for host in leaving {
                cache.start(*host);
            }
            cache.assert_nothing_lost();
        }
    }
}

#[test]
fn the_outdated_entries_of_a_paused_node_displace_no_live_ones() {
    let mut cache = Cache::new(Layout { partitions: 256, sessions: 92, ..SESSIONS }, 0);
    cache.cluster.pause(0, 28_000);
    cache.run_for(4000);
    cache.delete_all();
    for tag in 0..40 {
        cache.write(&format!("{SESSION}{{{tag}}}"), 1);
    }
    let keys = cache.keys();
    assert!(cache.cluster.nodes.processes().any(|process| process.pause.is_some()));
    cache.lost();
    assert_eq!(cache.keys().len(), keys.len());
}

#[test]
fn a_write_that_was_forwarded_to_a_paused_node_neither_delays_nor_overwrites_later_ones() {
    // Only later writes through the same node fence off the earlier ones (rule F5, fencing tokens).
    for later_host in [1, 2] {
        let mut cache = Cache::new(Layout::HALF_FULL, 0);
        cache.cluster.pause(0, 10_000);
        let began = cache.cluster.world.now;
        assert!(cache.send_to(1, &commands("SET key:# old")).iter().any(Reply::is_error));
        assert!(!cache.send_to(later_host, &commands("SET key:# new")).iter().any(Reply::is_error));
        assert!(cache.cluster.world.now < began + 4000);
        cache.assert_nothing_lost();
        assert_eq!(cache.send(&commands("GET key:#")), vec![Reply::Bulk("new".into()); 20]);
    }
}

#[test]
fn a_node_whose_peers_are_all_paused_refuses_commands_and_executes_none_later() {
    let mut cache = Cache::new(Layout::HALF_FULL, 0);
    let is_refused = |reply: &Reply| reply.error_text().is_some_and(|text| text.starts_with("CLUSTERQUORUM "));
    cache.cluster.pause(0, 15_000);
    cache.cluster.pause(2, 15_000);
    // These reads are forwarded while the lease lasts.
    let replies = cache.send_to(1, &commands("GET key:#"));
    assert!(replies.iter().any(is_refused), "{replies:?}");
    assert!(replies.iter().all(|reply| is_refused(reply) || *reply == Reply::Nil), "{replies:?}");
    let began = cache.cluster.world.now;
    let mut replies = cache.send_to(1, &commands("SET key:# late"));
    replies.push(cache.cluster.ask(1, "MSETNX key:0 late key:1 late key:2 late key:3 late key:4 late"));
    assert!(replies.iter().all(is_refused), "{replies:?}");
    assert!(cache.cluster.world.now < began + 4500);
    cache.assert_nothing_lost();
    assert_eq!(cache.send_to(1, &commands("GET key:#")), vec![Reply::Nil; 20]);
}

#[test]
fn two_of_five_nodes_pause_and_lose_nothing() {
    let mut cache = Cache::new(Layout { members: 5, ..Layout::FULL }, 0);
    let topology = cache.cluster.nodes.topology().expect("a topology");
    for holder in topology.holders(&topology.partitions[0]) {
        cache.cluster.pause(host_of(&holder.name), 5000);
    }
    cache.run_for(3000);
    (0..20).for_each(|_| cache.delete_one());
    cache.assert_nothing_lost();
    assert_eq!(cache.cluster.world.statistics.rejoins, 2);
}

#[test]
fn a_node_pauses_while_another_has_just_restarted() {
    let mut cache = Cache::new(Layout::FULL, 0);
    cache.slow_down_transfers();
    cache.cluster.crash(0);
    cache.start(0);
    cache.run_for(1500);
    cache.cluster.pause(1, 4000);
    cache.assert_nothing_lost();
}

#[test]
fn subscribers_of_a_node_that_has_rejoined_get_their_messages() {
    let mut cache = Cache::new(Layout::HALF_FULL, 0);
    cache.cluster.start_pubsub();
    cache.run_for(3000);
    cache.cluster.pause(1, 4000);
    cache.assert_nothing_lost();
    cache.cluster.check_subscribers();
    let subscribers = &cache.cluster.pubsub.as_ref().expect("subscribers").subscribers;
    let open = subscribers.iter().filter(|subscriber| !subscriber.is_closed && subscriber.confirmed.is_some());
    cache.require(open.count() == 3 && cache.cluster.world.violation.is_none(), "each node has a subscriber");
}

#[test]
fn a_stopped_cache_waits_for_the_volume_of_its_last_node() {
    let mut cache = Cache::new(VOLUMES, 0);
    cache.restart_without_the_last_holder();
    assert!(cache.problem(0, "WaitingForLastCopy").is_some_and(|text| text.contains("restoreTimeout")));
    let began = cache.cluster.world.now;
    assert!(format!("{:?}", cache.send(&[words("GET page:0")])).contains("UNAVAILABLE"));
    assert!(cache.cluster.world.now < began + 100, "the command fails at once");
    cache.cluster.world.disks.hosts[2].is_slow = true;
    cache.start(2);
    cache.run_for(RESTORE_TIMEOUT + 10_000);
    cache.cluster.finish_loading(2);
    cache.assert_nothing_lost();
}

#[test]
fn a_volume_that_comes_too_late_is_reported_and_not_served() {
    let mut cache = Cache::new(VOLUMES, 0);
    let on_second_volume = cache.keys_of(1);
    cache.restart_without_the_last_holder();
    cache.run_for(RESTORE_TIMEOUT);
    let message = cache.problem(0, "PartitionsLost").expect("a problem");
    assert!(message.starts_with("10 of 32 partitions") && message.contains("did not return"), "{message}");
    cache.start(2);
    cache.lost();
    assert_eq!(cache.keys(), on_second_volume);
}

/// The first node's copies are outdated, because the others have accepted writes without it.
#[test]
fn the_node_whose_exit_ends_the_quorum_saves_its_keys() {
    for (members, seed) in [(3, 0), (3, 1), (5, 2)] {
        let mut cache = Cache::new(Layout { members, ..VOLUMES }, seed);
        let last_voter = members / 2;
        for host in 0..last_voter {
            cache.stop(&[host]);
            cache.run_for(1000);
            cache.delete_one();
        }
        let saved = cache.keys_of(last_voter);
        for host in last_voter..members {
            cache.stop(&[host]);
            cache.run_for(3000);
        }
        cache.cluster.world.disks.hosts[members - 1] = Disk::default();
        (0..members).for_each(|host| cache.start(host));
        let lost = cache.lost();
        cache.require(!lost.iter().any(|key| saved.contains(key)), "the keys on that node's volume are restored");
    }
}

#[test]
fn a_last_holder_that_is_terminated_as_it_rejoins_keeps_its_partitions() {
    for seed in 0..40 {
        let mut cache = Cache::new(Layout { factor: 1, has_volumes: true, ..Layout::FULL }, seed);
        cache.stop(&[2]);
        cache.start(2);
        cache.run_for(seed * seed / 2);
        cache.stop(&[2]);
        cache.run_for(4000);
        cache.start(2);
        cache.assert_nothing_lost();
    }
}

/// The nodes disagree about which entries have expired, which must not make their snapshots differ.
#[test]
fn a_crash_just_after_a_clean_start_loses_nothing() {
    for crashed in 0..3 {
        let mut cache = Cache::new(VOLUMES, crashed as u64);
        cache.send(
            &(0..100)
                .map(|number| words(&format!("SET short:{number} x EX {}", 600 + number * 15)))
                .collect::<Vec<_>>(),
        );
        cache.cluster.request_change(0, TopologyChange::Close);
        cache.run_for(500);
        (0..3).for_each(|host| cache.stop(&[host]));
        // Longer than a restart can set a clock back.
        cache.run_for(1_300_000);
        (0..3).for_each(|host| cache.start(host));
        cache.cluster.wait_until_it_answers();
        assert!((0..3).all(|host| cache.cluster.nodes.primaries(host) >= 10));
        cache.cluster.crash(crashed);
        cache.run_for(3000);
        cache.start(crashed);
        cache.assert_nothing_lost();
    }
}

/// Returns a call of a script that runs step by step for `millis`. It writes `done:N` before it returns.
fn slow_script(number: u64, millis: u64) -> Vec<Bytes> {
    let script = "redis.call('DBSIZE') redis.call('SET', 'begun:' .. ARGV[1], 1) \
        redis.call('SET', 'timer:' .. ARGV[1], 1, 'PX', ARGV[2]) \
        while redis.call('GET', 'timer:' .. ARGV[1]) do redis.call('DBSIZE') end \
        return redis.call('SET', 'done:' .. ARGV[1], 1)";
    [vec!["EVAL".into(), script.into()], words(&format!("0 {number} {millis}"))].concat()
}

/// The first script outlasts `leave_timeout`, and clients keep sending others until the cluster is closed.
#[test]
fn a_cache_stops_between_two_scripts() {
    for (members, seed) in [(3, 0), (3, 1), (3, 2), (8, 3)] {
        let mut cache = Cache::new(Layout { members, pages: 10, ..VOLUMES }, seed);
        let start_script = |cache: &mut Cache, number: u64, millis| {
            let host = members - 1 - number as usize % 2;
            cache.cluster.begin(host, &slow_script(number, millis));
            cache.run_for(100);
        };
        start_script(&mut cache, 0, 5000);
        if seed == 1 {
            cache.cluster.request_change(0, TopologyChange::Close);
        }
        (0..members).for_each(|host| cache.terminate(host));
        let mut number = 0;
        while cache.cluster.nodes.topology().is_some_and(|topology| !topology.closed) {
            number += 1;
            cache.require(number < 80, "the cluster closes soon after the first script");
            start_script(&mut cache, number, 500);
        }
        cache.stop(&[]);
        cache.cluster.world.disks.hosts[seed as usize] = Disk::default();
        (0..members).for_each(|host| cache.start(host));
        cache.assert_nothing_lost();
        let keys = cache.keys();
        let count = |prefix: &str| keys.iter().filter(|key| key.starts_with(prefix.as_bytes())).count();
        cache.require(count("begun:") > 0 && count("begun:") == count("done:"), "each script that began is done");
    }
}

#[test]
fn nodes_stay_as_long_as_their_handover_makes_progress() {
    let single_copies = Layout { factor: 1, ..Layout::HALF_FULL };
    let five = Layout { members: 5, pages: 30, ..Layout::HALF_FULL };
    for (layout, hosts) in [(Layout::HALF_FULL, &[0, 1][..]), (single_copies, &[2]), (five, &[0, 1, 2, 3])] {
        let mut cache = Cache::new(layout, 0);
        cache.slow_down_transfers();
        cache.stop(hosts);
        for host in hosts {
            cache.start(*host);
        }
        cache.assert_nothing_lost();
    }
}

#[test]
fn four_nodes_survive_the_zone_with_two_of_them() {
    let mut cache = Cache::new(Layout { members: 4, zones: &["a", "b", "c"], ..Layout::HALF_FULL }, 0);
    cache.cluster.crash(0);
    cache.cluster.crash(3);
    assert!(cache.cluster.wait_until_it_answers() < 5000);
    cache.start(0);
    cache.start(3);
    cache.assert_nothing_lost();
}

#[test]
fn a_change_of_zone_evicts_only_pages_after_repair_after() {
    for (sessions, pages) in [(0, 150), (150, 0)] {
        let mut cache =
            Cache::new(Layout { zones: &["a", "b", "c"], partitions: 128, sessions, pages, ..Layout::FULL }, 0);
        cache.stop(&[1]);
        cache.cluster.zones = &["a"];
        cache.start(1);
        cache.assert_nothing_lost();
        let before = cache.partitions_in_one_zone();
        cache.run_for(REPAIR_AFTER + 5000);
        if pages > 0 {
            assert!(cache.partitions_in_one_zone() < before);
        } else {
            cache.assert_nothing_lost();
        }
    }
}

#[test]
fn a_drain_moves_large_partitions_to_where_they_fit() {
    for seed in 0..12 {
        let mut cache = Cache::new(Layout { members: 4, partitions: 256, pages: 0, ..Layout::HALF_FULL }, seed);
        cache.write_tags(SESSION, 7, 7);
        let keys = cache.keys();
        cache.cluster.drain(3);
        cache.cluster.wait_until_empty(3);
        cache.run_for(2000);
        assert_eq!(cache.keys().len(), keys.len());
    }
}

#[test]
fn a_drain_waits_if_a_large_partition_fits_nowhere() {
    let mut held = 0;
    for seed in 0..20 {
        let mut cache = Cache::new(Layout { members: 4, pages: 0, ..Layout::HALF_FULL }, seed);
        let prefix = if seed % 2 == 0 { SESSION } else { PAGE };
        cache.write_tags(prefix, 1, 26);
        // A node that has both tags would be evicting already.
        if !cache.write_tag_to_empty_nodes(prefix, 26) {
            continue;
        }
        cache.cluster.drain(3);
        cache.run_for(5000);
        held +=
            usize::from(cache.problem(0, "NoMemoryForCopies").is_some_and(|text| text.contains("can't be drained")));
        assert_eq!(cache.under_replicated(), 0);
        cache.cluster.cancel_drain(3);
        cache.assert_nothing_lost();
    }
    assert!(held > 0);
}

#[test]
fn a_drain_evicts_nothing_while_another_node_is_missing() {
    for (seed, (sessions, pages)) in (0..8).zip([(58, 0), (0, 58)].into_iter().cycle()) {
        let mut cache = Cache::new(Layout { members: 4, partitions: 128, sessions, pages, ..Layout::HALF_FULL }, seed);
        let keys = cache.keys();
        cache.cluster.drain(3);
        cache.cluster.wait_until("the drain has begun", |cluster| {
            cluster
                .nodes
                .topology()
                .is_some_and(|topology| topology.members.iter().any(|it| it.state != MemberState::Active))
        });
        cache.run_for(seed * 10);
        if seed % 4 < 2 {
            cache.cluster.crash(1)
        } else {
            cache.stop(&[1])
        }
        cache.run_for(15_000);
        cache.start(1);
        cache.cluster.wait_until_empty(3);
        cache.run_for(3000);
        assert_eq!((cache.keys().len(), cache.under_replicated()), (keys.len(), 0), "seed {seed}");
    }
}

#[test]
fn last_holders_that_were_paused_while_the_others_stopped_save_their_entries() {
    for (layout, paused) in [(Layout { members: 5, ..VOLUMES }, 2), (Layout { factor: 1, ..VOLUMES }, 1)] {
        let mut cache = Cache::new(layout, 0);
        (0..paused).for_each(|host| cache.cluster.pause(host, 10_000));
        cache.run_for(5000);
        let others: Vec<usize> = (paused..layout.members).collect();
        cache.stop(&others);
        cache.run_for(6000);
        (paused..layout.members).for_each(|host| cache.start(host));
        cache.allow_restarts(paused);
        cache.assert_nothing_lost();
    }
}

#[test]
fn a_node_with_last_copies_waits_for_a_paused_node_although_the_quorum_is_lost() {
    let mut cache = Cache::new(Layout { sessions: 40, ..SESSIONS }, 0);
    cache.stop(&[0]);
    cache.cluster.pause(1, 12_000);
    cache.stop(&[2]);
    cache.start(0);
    cache.start(2);
    cache.assert_nothing_lost();
}

#[test]
fn the_snapshot_of_a_node_that_was_cut_off_is_not_served_without_a_witness() {
    for loses_both_volumes in [false, true] {
        let mut cache = Cache::new(VOLUMES, 0);
        cache.cluster.cut_off(0, &[1, 2]);
        cache.run_for(5000);
        cache.stop(&[0]);
        (0..20).for_each(|_| cache.delete_one());
        cache.stop(&[1, 2]);
        cache.cluster.reconnect(0, &[1, 2]);
        cache.cluster.world.disks.hosts[1..=1 + usize::from(loses_both_volumes)].fill_with(Disk::default);
        cache.start(0);
        cache.start(1);
        cache.run_for(35_000);
        cache.start(2);
        if loses_both_volumes {
            cache.lost();
            assert!(cache.problem(0, "PartitionsLost").is_some_and(|text| text.contains("lossy")));
        } else {
            cache.assert_nothing_lost();
        }
    }
}

#[test]
fn added_nodes_start_no_cluster_while_the_first_ones_are_paused() {
    for (members, after, pause) in [(3, 7, 40_000), (1, 3, 20_000), (2, 5, 20_000)] {
        let mut cache = Cache::new(Layout { members, ..Layout::HALF_FULL }, 0);
        (0..members).for_each(|host| cache.cluster.pause(host, pause));
        (members..after).for_each(|host| cache.cluster.faults.expect(host));
        (members..after).for_each(|host| cache.start(host));
        cache.assert_nothing_lost();
    }
}

#[test]
fn a_scale_up_starts_no_second_cluster_however_long_the_former_members_are_silent() {
    for (members, silent, after) in [(1, 1, 2), (1, 1, 3), (2, 2, 3), (2, 2, 5), (3, 2, 7)] {
        let mut cache = Cache::new(Layout { members, factor: 3, pages: 10, ..Layout::HALF_FULL }, 0);
        let others: Vec<usize> = (silent..after).collect();
        (0..silent).for_each(|host| cache.cluster.cut_off(host, &others));
        (silent..members).for_each(|host| cache.cluster.crash(host));
        cache.cluster.former_size = members;
        (members..after).for_each(|host| cache.cluster.faults.expect(host));
        (silent..after).for_each(|host| cache.start(host));
        cache.run_for(45_000);
        for host in silent..after {
            let replies = cache.send_to(host, &[words("SET key value")]);
            cache.require(replies.iter().all(Reply::is_error), "the added nodes acknowledge no write");
        }
        (0..silent).for_each(|host| cache.cluster.reconnect(host, &others));
        cache.assert_nothing_lost();
    }
}

#[test]
fn the_snapshot_of_a_node_that_missed_a_whole_run_is_not_served() {
    let mut cache = Cache::new(VOLUMES, 0);
    cache.stop(&[0, 1, 2]);
    (1..3).for_each(|host| cache.start(host));
    cache.run_for(38_000);
    (0..20).for_each(|_| cache.delete_one());
    cache.stop(&[1, 2]);
    cache.cluster.world.disks.hosts[1] = Disk::default();
    (0..2).for_each(|host| cache.start(host));
    cache.run_for(35_000);
    cache.start(2);
    cache.assert_nothing_lost();
}

#[test]
fn a_roll_evicts_nothing_while_another_node_is_paused() {
    let mut cache = Cache::new(Layout { pages: 85, ..Layout::FULL }, 0);
    cache.cluster.request_change(2, TopologyChange::SetState(name_of(2), MemberState::Leaving(Intent::Restart)));
    cache.run_for(1000);
    cache.cluster.pause(1, 7000);
    cache.run_for(3000);
    cache.stop(&[2]);
    cache.start(2);
    cache.assert_nothing_lost();
}

#[test]
fn a_roll_of_a_full_cache_evicts_nothing_with_a_surge_node() {
    for (seed, (members, factor)) in (0..6).zip([(3, 2), (4, 2), (2, 1)].into_iter().cycle()) {
        let zones: &[&str] = if seed < 3 { &[""] } else { &["a", "b", "c"] };
        let mut cache = Cache::new(Layout { members, factor, write_quorum: factor, zones, ..Layout::FULL }, seed);
        let keys = cache.keys();
        cache.roll_with_surge_node();
        assert_eq!(cache.keys().len(), keys.len(), "seed {seed}");
    }
}

#[test]
fn stand_ins_whose_source_pauses_displace_no_sessions() {
    for seed in 0..20 {
        let mut cache = Cache::new(Layout { members: 4, write_quorum: 2, ..SESSIONS }, seed);
        cache.slow_down_transfers();
        cache.cluster.pause(3, 20_000);
        cache.run_for(1000 + seed * 50);
        cache.cluster.pause(1, 12_000);
        for _ in 0..20 {
            cache.run_for(500);
            let keeps_any = cache.cluster.nodes.processes().any(|process| keeps_unassigned_entries(&process.node));
            cache.require(!keeps_any, "no node keeps entries that the coordinator counts as free memory");
        }
        cache.assert_nothing_lost();
    }
}

fn keeps_unassigned_entries(node: &Node) -> bool {
    let Some(topology) = node.routing().topology.clone() else { return false };
    let Some(member) = topology.named(&node.config().identity.name) else { return false };
    let mut unassigned = (0..).zip(&topology.partitions).filter(|(_, assignment)| !assignment.holds(member.id));
    unassigned.any(|(number, _)| !node.reports().dump_partition(Partition(number)).1.is_empty())
}

#[test]
fn one_of_two_nodes_that_was_paused_undoes_no_write_of_the_other() {
    for seed in 0..40 {
        let layout = Layout { members: 2, member_quorum: MemberQuorum::Fixed(1), pages: 10, ..Layout::HALF_FULL };
        let mut cache = Cache::new(layout, seed);
        cache.cluster.pause(0, 8000);
        cache.cluster.cut_off(0, &[1]);
        cache.cluster.wait_until("the paused node is down", |cluster| {
            cluster.nodes.topology().is_some_and(|topology| topology.live().count() == 1)
        });
        let replies = cache.send_to(1, &[words("SET key new")]);
        cache.require(replies == [Reply::OK], "the other node serves");
        cache.cluster.reconnect(0, &[1]);
        cache.assert_nothing_lost();
        assert_eq!(cache.send(&[words("GET key")]), [Reply::Bulk("new".into())]);
    }
}

#[test]
fn a_full_cache_that_starts_without_one_volume_builds_no_spare_copies() {
    let mut cache = Cache::new(Layout { has_volumes: true, ..Layout::FULL }, 0);
    cache.stop(&[0, 1, 2]);
    (0..2).for_each(|host| cache.start(host));
    let builds = cache.cluster.run_until(35_000, |cluster| {
        let mut copies = cluster
            .nodes
            .topology()
            .into_iter()
            .flat_map(|topology| topology.partitions.clone())
            .flat_map(|each| each.copies);
        copies.any(|copy| copy.purpose == Purpose::Spare && !copy.in_sync())
    });
    cache.require(!builds, "no spare copy is built");
    cache.start(2);
    cache.assert_nothing_lost();
}

#[test]
fn the_forwards_of_a_node_that_was_declared_down_overwrite_no_later_writes() {
    let mut cache = Cache::new(Layout::HALF_FULL, 0);
    // The node has read these, and stands still before it sends them on.
    for command in commands("SET key:# old") {
        cache.cluster.begin(0, &command);
    }
    cache.cluster.pause(0, 10_000);
    cache.run_for(5000);
    assert!(!cache.send_to(1, &commands("SET key:# new")).iter().any(Reply::is_error));
    cache.run_for(10_000);
    assert_eq!(cache.send(&commands("GET key:#")), vec![Reply::Bulk("new".into()); 20]);
}

#[test]
fn the_writes_of_a_node_that_was_declared_down_overwrite_no_later_ones() {
    let mut cache = Cache::new(Layout::HALF_FULL, 0);
    cache.cluster.pause(0, 10_000);
    cache.run_for(5000);
    assert!(!cache.send_to(1, &commands("SET key:# new")).iter().any(Reply::is_error));
    // The node reads these from its clients' sockets before it hears from its peers.
    assert!(cache.send_to(0, &commands("SET key:# old")).iter().all(Reply::is_error));
    cache.assert_nothing_lost();
    assert_eq!(cache.send(&commands("GET key:#")), vec![Reply::Bulk("new".into()); 20]);
}

#[test]
fn a_write_quorum_evicts_only_for_writes_and_not_in_a_short_pause() {
    for (pause, has_writer) in [(4000, true), (25_000, false)] {
        let mut cache = Cache::new(Layout { write_quorum: 2, ..Layout::FULL }, 0);
        cache.cluster.pause(0, pause);
        while has_writer && cache.cluster.nodes.processes().any(|process| process.pause.is_some()) {
            cache.send_to(1, &commands("DEL key:#"));
            cache.run_for(100);
        }
        cache.assert_nothing_lost();
    }
    let mut cache = Cache::new(Layout { write_quorum: 2, ..Layout::FULL }, 0);
    cache.cluster.crash(0);
    for _ in 0..20 {
        cache.send_to(1, &commands("DEL key:#"));
        cache.run_for(500);
    }
    assert!(!cache.send_to(1, &commands("DEL key:#")).iter().any(Reply::is_error));
    assert!((1..3).any(|host| cache.problem(host, "EvictedForCopies").is_some()));
}

#[test]
fn five_seconds_after_a_crash_a_write_waits_for_its_copy_unless_that_does_not_fit() {
    let mut cache = Cache::new(Layout { write_quorum: 2, ..Layout::FULL }, 0);
    cache.cluster.crash(0);
    cache.run_for(9000);
    for command in commands("DEL key:#") {
        let replies = cache.send_to(1, &[command]);
        assert!(!replies[0].is_error(), "{replies:?}");
    }

    let mut cache = Cache::new(Layout { write_quorum: 2, ..SESSIONS }, 0);
    cache.cluster.crash(0);
    cache.run_for(9000);
    cache.send_to(1, &commands("DEL key:#"));
    let began = cache.cluster.world.now;
    assert!(cache.send_to(1, &commands("DEL key:#")).iter().any(|reply| format!("{reply:?}").contains("WRITEQUORUM")));
    assert!(cache.cluster.world.now < began + 100);
}

#[test]
fn the_snapshot_of_an_earlier_stop_is_restored_only_if_it_missed_no_write() {
    for (late, write_quorum, has_writer) in [(0, 1, false), (2, 1, false), (1, 2, false), (0, 1, true)] {
        let mut cache = Cache::new(Layout { write_quorum, ..VOLUMES }, 0);
        let keys = cache.keys().len();
        cache.stop(&[0]);
        cache.run_for(3000);
        (0..if has_writer { 10 } else { 0 }).for_each(|_| cache.delete_one());
        cache.stop(&[1]);
        cache.run_for(3000);
        cache.cluster.crash(2);
        (0..3).filter(|host| *host != late).for_each(|host| cache.start(host));
        cache.run_for(35_000);
        cache.start(late);
        let lost = cache.lost().len();
        assert!(if has_writer { lost < keys / 3 } else { lost == 0 }, "{lost} of {keys} keys are lost");
    }
}
