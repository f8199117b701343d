//! Members that leave at the same time, or that are the last ones, lose only what no remaining member can take (rules
//! L1 and L2, leaving and returning).

use std::time::Duration;

use mizuya_settings::{Settings, quorum::MemberQuorum};
use mizuya_testkit::{
    Network,
    workload::{count, fill},
};
use mizuya_wire::admin::MemberState;

use super::KEYS;
use crate::embedded::Embedded;

/// Fails if a member waits for its `leave_timeout`, which is longer than a test waits.
fn leave(members: Vec<Embedded>) -> Vec<u64> {
    Embedded::leave(members, Duration::ZERO)
}

fn filled(network: &Network, size: u8, factor: u32, quorum: MemberQuorum) -> Vec<Embedded> {
    let change = |settings| Settings { replica_count: factor, member_count_quorum: quorum, ..settings };
    let members = Embedded::cluster(network, size, |settings| Embedded::member(change(settings)));
    fill(network.client(1), 0..KEYS);
    members
}

#[test]
fn two_members_that_leave_at_once_lose_no_key() {
    let network = Network::default();
    // Five members, so that the three that stay are a quorum.
    let mut members = filled(&network, 5, 2, MemberQuorum::Auto);
    let leaving = members.split_off(3);
    assert_eq!(leave(leaving), [0, 0]);
    assert_eq!(count(network.client(1), 0..KEYS), KEYS);
    assert_eq!(count(network.client(2), 0..KEYS), KEYS);
}

#[test]
fn a_member_whose_keys_are_all_on_others_leaves_without_waiting() {
    let network = Network::default();
    let mut members = filled(&network, 2, 2, MemberQuorum::Fixed(1));
    assert_eq!(leave(members.split_off(1)), [0]);
    assert_eq!(count(network.client(1), 0..KEYS), KEYS);
    network.until_member(1, 2, |member| member.state() == MemberState::Away);
    network.client(1).expect(&[("SET after 1", "+OK"), ("GET after", "$1 1")]);
}

#[test]
fn the_last_member_does_not_wait_and_reports_the_lost_keys() {
    let network = Network::default();
    let members = filled(&network, 1, 1, MemberQuorum::Auto);
    assert_eq!(leave(members), [KEYS as u64]);
}

#[test]
fn members_that_all_leave_at_once_do_not_wait_and_report_each_lost_key_once() {
    let network = Network::default();
    let members = filled(&network, 3, 2, MemberQuorum::Auto);
    let left_behind = leave(members);
    assert_eq!(left_behind.iter().sum::<u64>(), KEYS as u64, "{left_behind:?}");
}
