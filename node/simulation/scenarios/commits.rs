//! A commit that has begun, ends (rule X4, commits; rule X8, leases; rule X9, handovers).

use mizuya_cluster::membership::member::Intent;
use mizuya_settings::{Environment, Environments};
use mizuya_store::resp::Reply;

use super::{
    failures::hosts_of,
    isolation::{cluster_with_keys, with_keys},
    transactions::words,
};
use crate::{
    cluster::Cluster,
    spec::{ClusterSpec, Variation},
    workload::pubsub::PubSub,
    world::{Cut, PARTITIONS},
};

/// Each of these milliseconds after the start of a command gets a fault. The commands here end earlier.
const MOMENTS: std::ops::Range<u64> = 0..45;

fn increments(keys: &[&String]) -> String {
    let calls: Vec<_> = keys.iter().map(|key| format!("redis.call('INCR','{key}')")).collect();
    format!("EVAL {} 0", calls.concat())
}

impl Cluster {
    /// Runs a command through host 0, and injects a fault after `moment` ms. Returns the reply, unless host 0 crashes.
    fn disturb(&mut self, command: &str, moment: u64, fault: impl FnOnce(&mut Self)) -> Option<Reply> {
        self.faults.no_automatic_restarts = true;
        self.begin(0, &words(command));
        self.run_for(moment);
        fault(self);
        self.run_for(7000);
        self.answers.pop()
    }

    fn counts<const N: usize>(&mut self, host: usize, keys: [&String; N]) -> [i64; N] {
        keys.map(|key| match self.ask(host, &format!("INCRBY {key} 0")) {
            Reply::Integer(count) => count,
            other => panic!("{key}: {other:?}\n{}", self.trace()),
        })
    }
}

/// For a moment, one link takes longer than the lease of a lock.
#[test]
fn a_commit_that_arrives_after_its_lease_is_applied() {
    for moment in MOMENTS {
        let (mut cluster, [a, b, c]) = cluster_with_keys(1100 + moment);
        let reply = cluster.disturb(&increments(&[&a, &b, &c]), moment, |cluster| {
            cluster.world.network.extra_delay[0][1] = 1200;
            cluster.run_for(5);
            cluster.world.network.extra_delay[0][1] = 0;
        });
        assert_eq!((reply, cluster.counts(2, [&a, &b, &c])), (Some(Reply::Nil), [1; 3]), "after {moment} ms");
    }
}

/// Both pauses are shorter than the suspicion time of `wan`. The second outlasts the member's own lease.
#[test]
fn a_pause_of_any_member_leaves_a_renamed_value_under_one_name() {
    let wan = Environments::new(Environment::Wan, None);
    let spec = ClusterSpec { variation: Variation::Environments(wan, wan), ..ClusterSpec::THREE_NODES };
    for (moment, host) in MOMENTS.flat_map(|moment| (0..3).map(move |host| (moment, host))) {
        let (mut cluster, [_, b, c]) = with_keys(Cluster::healthy(spec, 1200 + moment));
        cluster.ask(0, &format!("SET {b} 1"));
        let millis = if moment % 2 == 0 { 1200 } else { 4000 };
        let reply = cluster.disturb(&format!("RENAME {b} {c}"), moment, |cluster| cluster.pause(host, millis));
        let expected = if reply == Some(Reply::OK) { [0, 1] } else { [1, 0] };
        assert!(reply.as_ref().is_some_and(|reply| *reply == Reply::OK || reply.promises_no_effect()), "{reply:?}");
        assert_eq!(cluster.counts(0, [&b, &c]), expected, "{host} after {moment} ms");
    }
}

#[test]
fn a_commit_whose_stream_breaks_is_applied_once() {
    for (moment, (from, to)) in MOMENTS.flat_map(|moment| [(0, 2), (2, 0)].map(|link| (moment, link))) {
        let (mut cluster, [_, b, c]) = cluster_with_keys(1300 + moment);
        let reply = cluster.disturb(&increments(&[&b, &c]), moment, |cluster| cluster.break_stream(from, to));
        let count = i64::from(reply == Some(Reply::Nil));
        assert!(reply.as_ref().is_some_and(|reply| count == 1 || reply.promises_no_effect()), "{reply:?}");
        assert_eq!(cluster.counts(1, [&b, &c]), [count; 2], "after {moment} ms");
    }
}

/// The primary resumes with the write in its socket, and queues it until it has a lease again.
#[test]
fn a_write_that_has_timed_out_does_not_overwrite_the_next_command_of_its_connection() {
    for moment in MOMENTS {
        let (mut cluster, [a, b, _]) = cluster_with_keys(1350 + moment);
        cluster.ask(0, &format!("SET {a} 2"));
        cluster.pause(1, 6500 + moment);
        cluster.pause(2, 6500);
        let late = cluster.ask(0, &format!("SET {b} 1"));
        assert!(late.error_text().is_some_and(|text| text.starts_with("OUTCOMEUNKNOWN ")), "{late:?}");
        assert_eq!(cluster.ask(0, &format!("RENAME {a} {b}")), Reply::OK, "after {moment} ms");
        cluster.run_for(500);
        assert_eq!(cluster.counts(0, [&b]), [2], "after {moment} ms");
    }
}

#[test]
fn a_move_ends_although_its_client_has_left() {
    for moment in MOMENTS {
        let (mut cluster, [_, b, c]) = cluster_with_keys(1400 + moment);
        cluster.ask(0, &format!("SET {b} 1"));
        cluster.disturb(&format!("RENAME {b} {c}"), moment, |cluster| cluster.drop_connections(0));
        assert_eq!(cluster.counts(0, [&b, &c]).iter().sum::<i64>(), 1, "after {moment} ms");
    }
}

#[test]
fn a_crash_during_a_move_never_loses_the_value() {
    for (fill, command, length) in [
        ("SET a 1", "RENAME a b", "STRLEN"),
        ("SADD a 1", "SMOVE a b 1", "SCARD"),
        ("RPUSH a 1", "RPOPLPUSH a b", "LLEN"),
    ] {
        for (moment, crashed) in MOMENTS.step_by(2).flat_map(|moment| (0..3).map(move |host| (moment, host))) {
            let (mut cluster, [_, source, target]) = cluster_with_keys(1500 + moment);
            let named = |line: &str| line.replace(" a", &format!(" {source}")).replace(" b", &format!(" {target}"));
            cluster.ask(0, &named(fill));
            let reply = cluster.disturb(&named(command), moment, |cluster| cluster.crash(crashed));
            let lengths = [&source, &target].map(|key| cluster.ask((crashed + 1) % 3, &format!("{length} {key}")));
            let possible: &[[i64; 2]] = match &reply {
                Some(reply) if reply.promises_no_effect() => &[[1, 0]],
                Some(reply) if !reply.is_error() => &[[0, 1]],
                _ => &[[1, 0], [0, 1], [1, 1]],
            };
            let is_possible = possible.iter().any(|possible| possible.map(Reply::Integer) == lengths);
            assert!(is_possible, "{command}, {crashed} after {moment} ms: {reply:?}, {lengths:?}");
        }
    }
}

/// The primary drops the attempt while the owner is away, so it must not confirm the repeated `Commit`.
#[test]
fn an_owner_that_was_declared_down_reports_no_false_success() {
    for (seed, moment) in [1700, 1800].into_iter().flat_map(|seed| MOMENTS.map(move |moment| (seed, moment))) {
        let (mut cluster, [_, b, _]) = cluster_with_keys(seed + moment);
        let reply = cluster.disturb(&increments(&[&b]), moment, |cluster| {
            cluster.cut_off(0, &[1, 2]);
            cluster.break_stream(0, 1);
            cluster.wait_until("the owner is down", |c| c.nodes.topology().is_some_and(|it| it.live().count() == 2));
            cluster.reconnect(0, &[1, 2]);
        });
        assert!(reply != Some(Reply::Nil) || cluster.counts(1, [&b]) == [1], "after {moment} ms");
    }
}

/// The owner runs and can't reach the primary directly, and its task makes no progress.
#[test]
fn a_stalled_attempt_is_aborted_when_its_primary_asks() {
    let (mut cluster, [_, b, _]) = cluster_with_keys(1700);
    cluster.begin_and_pause(&format!("redis.call('INCR','{b}')"), 100);
    cluster.stall_connections(0);
    cluster.cut_off(0, &[1]);
    cluster.break_stream(0, 1);
    cluster.break_stream(1, 0);
    assert_eq!(cluster.counts(1, [&b]), [0]);
}

#[test]
fn a_handover_does_not_wait_for_an_owner_that_has_crashed() {
    let (mut cluster, [_, b, _]) = cluster_with_keys(1710);
    cluster.faults.no_automatic_restarts = true;
    cluster.begin(2, &words(&increments(&[&b; 100])));
    cluster.run_for(100);
    cluster.begin_leave(1, Intent::Restart);
    cluster.run_for(30);
    cluster.crash(2);
    assert!(cluster.run_until(10_000, |cluster| cluster.nodes.primaries(1) == 0), "{}", cluster.trace());
    assert_eq!(cluster.counts(0, [&b]), [0]);
}

/// The link drops its packets in one direction or in both, and its streams time out after 2 s. The handover begins
/// before that.
#[test]
fn a_restart_beside_a_link_that_has_just_broken_leaves_no_half_move() {
    let pairs = || (0..3).flat_map(|one| (0..3).filter(move |other| *other != one).map(move |other| (one, other)));
    let one_way = pairs().map(|link| vec![link]);
    let cuts = one_way.chain([(0, 1), (0, 2), (1, 2)].map(|(one, other)| vec![(one, other), (other, one)]));
    for (cut, (owner, leaving)) in cuts.flat_map(|cut| pairs().map(move |hosts| (cut.clone(), hosts))) {
        for moment in MOMENTS.step_by(4).take(6) {
            let case = format!("{leaving} leaves {moment} ms after a move through {owner}; {cut:?} is cut");
            let (mut cluster, keys) = cluster_with_keys(1730 + moment);
            let [source, target] = [&keys[3 - owner - leaving], &keys[leaving]];
            cluster.faults.no_automatic_restarts = true;
            cluster.run_for(1000);
            cluster.ask(owner, &format!("SET {source} 1"));
            cluster.begin(owner, &words(&format!("RENAME {source} {target}")));
            cluster.run_for(moment);
            for (from, to) in &cut {
                cluster.world.network.block(*from, *to, Cut::Streams);
            }
            cluster.begin_leave(leaving, Intent::Restart);
            cluster.run_for(2000);
            let (one, other) = cut[0];
            cluster.break_stream(one, other);
            cluster.break_stream(other, one);
            cluster.wait_until_handed_over(leaving);
            cluster.run_for(3000);
            let reply = cluster.answers.pop().expect("a reply");
            let expected = if reply.promises_no_effect() { [1, 0] } else { [0, 1] };
            assert_eq!(cluster.counts(owner, [source, target]), expected, "{case}: {reply:?}\n{}", cluster.trace());
        }
    }
}

#[test]
fn a_client_that_subscribes_before_the_commit_gets_the_scripts_message() {
    let (mut cluster, _) = cluster_with_keys(1720);
    let pubsub = PubSub::new(PARTITIONS);
    let partition = (0..pubsub.channels.len()).find(|partition| hosts_of(&cluster, *partition).0 == 1).unwrap();
    let channel = String::from_utf8_lossy(&pubsub.channels[partition]).into_owned();
    cluster.begin_and_pause(&format!("redis.call('PUBLISH','{channel}','done')"), 300);
    cluster.pubsub = Some(pubsub);
    cluster.run_for(1000);
    let mut subscribers = cluster.pubsub.iter().flat_map(|pubsub| &pubsub.subscribers);
    assert!(subscribers.any(|subscriber| subscriber.host == 2 && subscriber.received.contains(&"done".into())));
}
