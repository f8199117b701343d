//! A cache recovers after losing nodes (rules V1 to V7, how a cluster comes back). Each test is one outage, on real
//! processes.

use mizuya_testkit::{
    Answer, Cluster,
    root::Split,
    workload::{count_after_recovery, fill},
};

const KEYS: usize = 500;

#[test]
fn one_node_is_lost_for_good_and_later_another_one_restarts() {
    for (members, lost, in_order) in [(3, 1, false), (3, 1, true), (4, 1, false), (5, 2, false)] {
        let mut cluster = Cluster::new(members).started();
        fill(cluster.client(1), 0..KEYS);
        for member in (members - lost + 1)..=members {
            cluster.kill(member);
            cluster.voted_out(member);
        }
        if in_order {
            cluster.stop(2);
        } else {
            cluster.kill(2);
        }
        cluster.start(2);
        assert_eq!(count_after_recovery(&cluster, 1, 0..KEYS), KEYS, "{lost} of {members} lost");
    }
}

#[test]
fn two_of_three_crash_at_once_and_one_never_returns() {
    let mut cluster = Cluster::new(3).started();
    fill(cluster.client(1), 0..KEYS);
    cluster.kill(2);
    cluster.kill(3);
    cluster.start(2);
    let kept = count_after_recovery(&cluster, 1, 0..KEYS);
    // Of three nodes with two copies of each key, the survivor has two thirds.
    assert!(kept > KEYS / 2, "{kept}");
    cluster.start(3);
    cluster.settled();
}

#[test]
fn all_nodes_lose_power_and_one_stays_off() {
    let mut cluster = Cluster::new(3).started();
    (1..=3).for_each(|member| cluster.kill(member));
    cluster.start(1);
    cluster.start(3);
    cluster.until(1, "ready", |status| status.ready);
    fill(cluster.client(1), 0..KEYS);
    cluster.start(2);
    cluster.settled();
    assert_eq!(count_after_recovery(&cluster, 2, 0..KEYS), KEYS);
}

#[test]
fn everything_is_stopped_in_order_and_one_volume_is_lost() {
    let mut cluster = Cluster::new(3).with_volumes().started();
    fill(cluster.client(1), 0..KEYS);
    (1..=3).for_each(|member| cluster.terminate(member));
    for member in 1..=3 {
        cluster.exited(member);
    }
    std::fs::remove_dir_all(cluster.volume(2)).unwrap();
    (1..=3).for_each(|member| cluster.start(member));
    assert_eq!(count_after_recovery(&cluster, 1, 0..KEYS), KEYS);
}

#[test]
fn nodes_are_stopped_one_after_the_other_and_the_last_volume_is_lost() {
    let mut cluster = Cluster::new(3).with_volumes().started();
    fill(cluster.client(1), 0..KEYS);
    (1..=3).for_each(|member| cluster.stop(member));
    std::fs::remove_dir_all(cluster.volume(3)).unwrap();
    (1..=3).for_each(|member| cluster.start(member));
    // The second node has two thirds, and no write was acknowledged after its exit.
    let kept = count_after_recovery(&cluster, 1, 0..KEYS);
    assert!(kept > KEYS / 2, "{kept}");
}

mod as_root {
    use super::*;

    #[test]
    #[ignore = "needs root"]
    fn the_lost_machine_had_the_only_dns_server_and_another_node_restarts() {
        let mut cluster = Cluster::new(3).with_host_names("node").started();
        fill(cluster.client(1), 0..KEYS);
        cluster.kill(3);
        cluster.lose_names();
        cluster.voted_out(3);
        cluster.kill(2);
        cluster.start(2);
        assert_eq!(count_after_recovery(&cluster, 1, 0..KEYS), KEYS);
        cluster.settled();
    }

    #[test]
    #[ignore = "needs root"]
    fn two_clusters_become_one_with_the_keys_of_the_node_that_ran_on() {
        for has_volumes in [false, true] {
            let cluster = if has_volumes { Cluster::new(2).with_volumes() } else { Cluster::new(2) };
            let mut cluster = cluster.started();
            fill(cluster.client(1), 0..KEYS);
            cluster.stop(2);
            fill(cluster.client(1), KEYS..2 * KEYS);
            let split = Split::between(&cluster, 2, &[1]);
            cluster.start(2);
            cluster.until(2, "alone", |status| status.ready);
            drop(split);
            cluster.exited(2);
            cluster.start(2);
            cluster.settled();
            assert_eq!(count_after_recovery(&cluster, 2, 0..2 * KEYS), 2 * KEYS, "with volumes: {has_volumes}");
        }
    }

    #[test]
    #[ignore = "needs root"]
    fn a_key_that_was_deleted_while_a_node_was_cut_off_stays_deleted() {
        let mut cluster = Cluster::new(3).started();
        fill(cluster.client(1), 0..KEYS);
        let split = Split::between(&cluster, 3, &[1, 2]);
        cluster.voted_out(3);
        let mut client = cluster.client(1);
        for key in 0..KEYS {
            assert_eq!(client.call(&[b"DEL", format!("key-{key}").as_bytes()]), Answer::Line(":1"));
        }
        cluster.kill(1);
        cluster.kill(2);
        drop(split);
        cluster.start(1);
        cluster.start(2);
        cluster.exited(3);
        cluster.start(3);
        cluster.settled();
        assert_eq!(count_after_recovery(&cluster, 3, 0..KEYS), 0);
    }

    #[test]
    #[ignore = "needs root"]
    fn only_the_node_that_reaches_the_arbiter_serves() {
        let mut cluster = Cluster::new(3).with_arbiter(3);
        (1..=3).for_each(|member| cluster.start(member));
        cluster.until_settled([1, 2]);
        fill(cluster.client(1), 0..KEYS);
        assert!(std::net::TcpStream::connect(cluster.client_address(3)).is_err(), "the arbiter accepts clients");
        let split = Split::between(&cluster, 1, &[2, 3]);
        cluster.until(1, "without a quorum", |status| !status.ready);
        // A moment later, a node that is cut off closes all connections instead (rule L3, closed connections).
        let mut client = cluster.client(1);
        client.write(b"SET key-0 lost\r\n");
        let reply = client.receive_unless_closed();
        assert!(reply.as_ref().is_none_or(|reply| reply.text.starts_with("-CLUSTERQUORUM")), "{reply:?}");
        assert_eq!(count_after_recovery(&cluster, 2, 0..KEYS), KEYS);
        fill(cluster.client(2), KEYS..2 * KEYS);
        drop(split);
        cluster.until_settled([1, 2]);
        cluster.kill(2);
        assert_eq!(count_after_recovery(&cluster, 1, 0..2 * KEYS), 2 * KEYS);
        assert_eq!(cluster.status(3).totals.map(|totals| totals.keys + totals.replica_keys), Some(0));
    }
}
