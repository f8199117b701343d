//! Members that leave at the same time, or that are the last ones, lose only what no remaining member can take (rules
//! L1 and L2, leaving and returning).

use std::time::{Duration, Instant};

use mizuya_node::process::shutdown;
use mizuya_wire::{admin::MemberState, quorum::MemberQuorum, settings::Settings};

use super::{KEYS, fill, in_sync, lost};
use crate::support::{self, Member, Place};

/// Well below the tests' `leave_timeout` of one minute, so a member that leaves this fast did not wait for the timeout.
const AT_ONCE: Duration = Duration::from_secs(30);

async fn leave(members: Vec<Member>) -> Vec<u64> {
    let leaving = members.into_iter().map(|mut member| {
        let running = member.server.take().unwrap();
        tokio::spawn(shutdown::leave(running, Duration::ZERO))
    });
    let mut left_behind = Vec::new();
    for left in leaving.collect::<Vec<_>>() {
        left_behind.push(left.await.unwrap());
    }
    left_behind
}

async fn filled(place: &Place, count: u8, factor: u32, quorum: MemberQuorum) -> Vec<Member> {
    let change = |settings| Settings { replica_count: factor, member_count_quorum: quorum, ..settings };
    let members = place.cluster_with(count, change).await;
    in_sync(&members[0]).await;
    fill(&members[0]).await;
    members
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_members_that_leave_at_once_lose_no_key() {
    support::log();
    let place = Place::new();
    // Five members, so that the three that stay are a quorum.
    let mut members = filled(&place, 5, 2, MemberQuorum::Auto).await;
    let leaving = members.split_off(3);
    assert_eq!(leave(leaving).await, [0, 0]);
    assert_eq!(lost(&members[0]).await, 0);
    assert_eq!(lost(&members[1]).await, 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_whose_keys_are_all_on_others_leaves_without_waiting() {
    support::log();
    let place = Place::new();
    let mut members = filled(&place, 2, 2, MemberQuorum::Fixed(1)).await;
    let began = Instant::now();
    assert_eq!(leave(members.split_off(1)).await, [0]);
    assert!(began.elapsed() < AT_ONCE, "{:?}", began.elapsed());
    assert_eq!(lost(&members[0]).await, 0);
    let gone = place.name(2);
    let away = i32::from(MemberState::Away);
    members[0].until("away", |status| status.members.iter().any(|m| m.name == gone && m.state == away)).await;
    members[0].set("after", "1").await;
    assert_eq!(members[0].get("after").await.as_deref(), Some("1"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_last_member_does_not_wait_and_reports_the_lost_keys() {
    support::log();
    let place = Place::new();
    let members = filled(&place, 1, 1, MemberQuorum::Auto).await;
    let began = Instant::now();
    assert_eq!(leave(members).await, [KEYS as u64]);
    assert!(began.elapsed() < AT_ONCE, "{:?}", began.elapsed());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_that_all_leave_at_once_do_not_wait_and_report_each_lost_key_once() {
    support::log();
    let place = Place::new();
    let members = filled(&place, 3, 2, MemberQuorum::Auto).await;
    let began = Instant::now();
    let left_behind = leave(members).await;
    assert!(began.elapsed() < AT_ONCE, "{:?}", began.elapsed());
    assert_eq!(left_behind.iter().sum::<u64>(), KEYS as u64, "{left_behind:?}");
}
