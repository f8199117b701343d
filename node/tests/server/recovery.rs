//! A cache recovers after losing nodes (rules V1 to V7, how a cluster comes back). Each test is one outage, on real
//! processes.

use std::path::Path;

use crate::support::{
    client::Answer,
    nodes::{Cut, Nodes},
};

const KEYS: usize = 500;
#[tokio::test]
async fn the_lost_machine_had_the_only_dns_server_and_another_node_restarts() {
    if !nix::unistd::geteuid().is_root() {
        return println!("left out: only root can give a process another /etc/hosts");
    }
    let mut nodes = Nodes::with_host_names(3).started().await;
    nodes.fill(1, 0..KEYS);
    nodes.kill(3);
    nodes.lose_names();
    nodes.voted_out(3).await;
    nodes.kill(2);
    nodes.start(2);
    assert_eq!(nodes.keys(1, KEYS).await, KEYS);
    nodes.whole(2, 2).await;
}

#[tokio::test]
async fn one_node_is_lost_for_good_and_later_another_one_restarts() {
    for (members, lost, in_order) in [(3, 1, false), (3, 1, true), (4, 1, false), (5, 2, false)] {
        let mut nodes = Nodes::new(members).started().await;
        nodes.fill(1, 0..KEYS);
        for member in (members - lost + 1)..=members {
            nodes.kill(member);
            nodes.voted_out(member).await;
        }
        if in_order {
            nodes.terminate(2);
            nodes.ended(2).await;
        } else {
            nodes.kill(2);
        }
        nodes.start(2);
        assert_eq!(nodes.keys(1, KEYS).await, KEYS, "{lost} of {members} lost");
    }
}

#[tokio::test]
async fn two_of_three_crash_at_once_and_one_never_returns() {
    let mut nodes = Nodes::new(3).started().await;
    nodes.fill(1, 0..KEYS);
    nodes.kill(2);
    nodes.kill(3);
    nodes.start(2);
    let kept = nodes.keys(1, KEYS).await;
    // Of three nodes with two copies of each key, the survivor has two thirds.
    assert!(kept > KEYS / 2, "{kept}");
    nodes.start(3);
    nodes.whole(3, 3).await;
}

#[tokio::test]
async fn all_nodes_lose_power_and_one_stays_off() {
    let mut nodes = Nodes::new(3).started().await;
    (1..=3).for_each(|member| nodes.kill(member));
    nodes.start(1);
    nodes.start(3);
    nodes.until(1, "ready", |status| status.ready).await;
    nodes.fill(1, 0..KEYS);
    nodes.start(2);
    nodes.whole(2, 3).await;
    assert_eq!(nodes.keys(2, KEYS).await, KEYS);
}

#[tokio::test]
async fn two_clusters_become_one_with_the_keys_of_the_node_that_ran_on() {
    for has_volumes in [false, true] {
        let nodes = if has_volumes { Nodes::with_volumes(2) } else { Nodes::new(2) };
        let mut nodes = nodes.started().await;
        nodes.fill(1, 0..KEYS);
        nodes.terminate(2);
        nodes.ended(2).await;
        nodes.fill(1, KEYS..2 * KEYS);
        let Some(cut) = Cut::between(&nodes.place, 2, &[1]) else {
            return println!("left out: this needs the right to set rules with iptables");
        };
        nodes.start(2);
        nodes.until(2, "alone", |status| status.ready).await;
        drop(cut);
        nodes.restarted_by_itself(2).await;
        nodes.whole(2, 2).await;
        assert_eq!(nodes.keys(2, 2 * KEYS).await, 2 * KEYS, "with volumes: {has_volumes}");
    }
}

#[tokio::test]
async fn everything_is_stopped_in_order_and_one_volume_is_lost() {
    let mut nodes = Nodes::with_volumes(3).started().await;
    nodes.fill(1, 0..KEYS);
    (1..=3).for_each(|member| nodes.terminate(member));
    for member in 1..=3 {
        nodes.ended(member).await;
    }
    std::fs::remove_dir_all(nodes.volume(2).as_deref().unwrap_or(Path::new("none"))).unwrap();
    (1..=3).for_each(|member| nodes.start(member));
    assert_eq!(nodes.keys(1, KEYS).await, KEYS);
}

#[tokio::test]
async fn a_key_that_was_deleted_while_a_node_was_cut_off_stays_deleted() {
    let mut nodes = Nodes::new(3).started().await;
    nodes.fill(1, 0..KEYS);
    let Some(cut) = Cut::between(&nodes.place, 3, &[1, 2]) else {
        return println!("left out: this needs the right to set rules with iptables");
    };
    nodes.voted_out(3).await;
    let mut client = nodes.client(1);
    for key in 0..KEYS {
        assert_eq!(client.call(&[b"DEL", format!("key-{key}").as_bytes()]), Answer::Line(":1"));
    }
    nodes.kill(1);
    nodes.kill(2);
    drop(cut);
    nodes.start(1);
    nodes.start(2);
    nodes.restarted_by_itself(3).await;
    nodes.whole(1, 3).await;
    assert_eq!(nodes.keys(3, KEYS).await, 0);
}
