//! A replica with arbitrary existing entries ends up equal to its primary, and receives only the differences (rule W3,
//! replication streams).

use std::sync::Arc;

use mizuya_store::{
    clock::{Clock, Millis},
    commands::request::AttemptId,
    entries::{
        Cause, CollectionEdit, Op, Record, Tags, Value,
        collection::{Edit, Element, Kind, pack, push},
    },
    resp::Reply,
};
use proptest::prelude::*;

use super::{
    locks::{Attempt, LOCK_LEASE, Locks},
    *,
};
use crate::{
    membership::member::{MemberId, MemberName},
    protocol::{
        message::{Chunk, Digests, Message},
        origin::{Origin, RequestId},
        replication::{Append, Confirm, ReadGrant, VersionedChange},
    },
    topology::{Assignment, Copy, SyncState, copy_report::Demotion},
};

const CHUNK_BYTES: usize = 16 << 10;
const A: MemberId = MemberId(1);
const B: MemberId = MemberId(2);
const C: MemberId = MemberId(3);
const CLOCK: Clock = Clock { now: Millis(1000), wall: 1_700_000_000_000 };

fn name(id: MemberId) -> MemberName {
    MemberName::from(["a", "b", "c"][id.0 as usize - 1])
}

/// The topology that precedes the handover arrives last.
#[test]
fn what_was_handed_over_stays_at_rest() {
    let copy = |member| Copy::new(member, SyncState::InSync, 1);
    let copies = vec![copy(A), copy(B)];
    let assignment = Assignment { epoch: PartitionEpoch(1), empty_since: 1, copies, ..Assignment::default() };
    let names = |id: MemberId| Some(name(id));
    let mut replica = primary();
    for hands_over in [true, false] {
        let change = RoleChange {
            me: A,
            counter: 2,
            assignment: &assignment,
            names: &names,
            serve_from: ServeFrom::Now,
            write_quorum: 1,
            read_quorum: 1,
            may_get_copy: true,
            hands_over,
        };
        replica.change_role(&change, CLOCK.now, &mut Vec::new());
        assert_eq!(matches!(replica.serving_state(CLOCK.now), ServingState::NotPrimary), hands_over);
    }
}

/// The replica may be promoted, and then replays its log to the third copy (rule W11, atomicity).
#[test]
fn a_replica_keeps_the_changes_of_one_append_together() {
    let copies = [A, B, C].map(|member| Copy::new(member, SyncState::InSync, 1)).into();
    let epoch = PartitionEpoch(1);
    let mut replica = PartitionCopy::new(Partition(0), 7);
    change_role(&mut replica, B, &Assignment { epoch, empty_since: 1, copies, ..Assignment::default() }, 1);
    let ops = [put(1, b"one"), put(2, b"two")];
    let versioned = |(op, sequence)| VersionedChange { version: Version { epoch, sequence }, change: Op::change(op) };
    let mut changes: Vec<_> = ops.iter().zip(1..).map(versioned).collect();
    replica.append(&Append { epoch, previous: replica.last(), records: 2, ..Append::default() }, &mut changes);
    assert_eq!(replica.log.span_after(0, 1).records, 2);
}

/// Returns a replica that has one clean entry, and an empty append with the grant to return it.
fn reader() -> (PartitionCopy, Append) {
    let copies = [A, B].map(|member| Copy::new(member, SyncState::InSync, 1)).into();
    let epoch = PartitionEpoch(1);
    let mut replica = PartitionCopy::new(Partition(0), 7);
    change_role(&mut replica, B, &Assignment { epoch, empty_since: 1, copies, ..Assignment::default() }, 1);
    let op = put(1, b"one");
    let read_grant = Some(ReadGrant { topology: 1, from: 1 });
    let append = Append { epoch, previous: replica.last(), high_watermark: 9, read_grant, ..Append::default() };
    let change = VersionedChange { version: Version { epoch, sequence: 1 }, change: op.change() };
    replica.append(&Append { records: 1, ..append }, &mut [change]);
    let previous = replica.last();
    (replica, Append { previous, ..append })
}

fn returns_its_entry(replica: &PartitionCopy) -> bool {
    let time = readers::ReadTime { now: CLOCK.now, after_margin: CLOCK.now };
    replica.is_key_clean(b"m", (&1_u16.to_be_bytes()).into(), time)
}

#[test]
fn a_read_grant_is_valid_from_its_sequence_and_in_its_topology() {
    for (topology, from, is_valid) in [(1, 1, true), (1, 2, false), (2, 1, false)] {
        let (mut replica, append) = reader();
        replica.append(&Append { read_grant: Some(ReadGrant { topology, from }), ..append }, &mut []);
        assert_eq!(returns_its_entry(&replica), is_valid, "topology {topology}, from {from}");
    }
}

#[test]
fn a_late_append_does_not_restore_a_revoked_read_grant() {
    let (mut replica, granting) = reader();
    assert!(returns_its_entry(&replica));
    replica.append(&Append { read_barrier: 1, read_grant: None, ..granting }, &mut []);
    replica.append(&granting, &mut []);
    assert!(!returns_its_entry(&replica));
}

#[test]
fn a_replica_that_is_close_behind_delays_writes_and_gets_its_mark_when_it_has_all() {
    let mut primary = primary();
    let mut copy = PartitionCopy::new(Partition(0), 7);
    let copies = vec![Copy::new(A, SyncState::InSync, 1), Copy::new(B, SyncState::Building, 2)];
    let assignment = Assignment { epoch: PartitionEpoch(1), empty_since: 1, copies, ..Assignment::default() };
    change_role(&mut primary, A, &assignment, 2);
    change_role(&mut copy, B, &assignment, 2);
    let origin = Origin::Client(RequestId { connection: 1, request: 0, part: 0 });
    let is_reported = |primary: &mut PartitionCopy| {
        !primary.tick(CLOCK.now, Duration::from_hours(1), None, no_progress).in_sync.is_empty()
    };
    // Each round has a write that the replica's confirmation doesn't cover.
    let write_waits = (0..20).any(|key| {
        receive(&mut copy, &messages_for(&mut primary, B, Some(CHUNK_BYTES), CLOCK.now), CLOCK.now);
        commit(&mut primary, [put(key, b"value")]);
        if primary.answer_write(&origin, Reply::OK, primary.last().sequence, CLOCK.now).is_none() {
            return true;
        }
        primary.on_confirm(B, &said(&mut copy), CLOCK.now, &mut Vec::new());
        assert!(!is_reported(&mut primary), "the replica lacks an acknowledged write");
        false
    });
    assert!(write_waits);
    primary.on_confirm(B, &said(&mut copy), CLOCK.now, &mut Vec::new());
    assert!(is_reported(&mut primary));
}

/// Applies a topology with this assignment.
fn change_role(replica: &mut PartitionCopy, me: MemberId, assignment: &Assignment, counter: u64) {
    change_role_with(replica, me, assignment, counter, 1);
}

fn change_role_with(
    replica: &mut PartitionCopy,
    me: MemberId,
    assignment: &Assignment,
    counter: u64,
    write_quorum: u32,
) {
    let names = |id: MemberId| Some(name(id));
    let change = RoleChange {
        me,
        counter,
        assignment,
        names: &names,
        serve_from: ServeFrom::Now,
        write_quorum,
        read_quorum: 1,
        may_get_copy: true,
        hands_over: false,
    };
    replica.change_role(&change, CLOCK.now, &mut Vec::new());
}

fn put(key: u16, value: &[u8]) -> Op {
    let map = Bytes::from_static(b"m");
    let key = Bytes::copy_from_slice(&key.to_be_bytes());
    Op::Put { map, key, value: Bytes::copy_from_slice(value), dictionary: None, expires: None, tags: Tags::default() }
}

fn commit(replica: &mut PartitionCopy, ops: impl IntoIterator<Item = Op>) {
    for op in ops {
        replica.apply_and_log([op.change()]);
    }
}

fn remove(key: u16) -> Op {
    Op::Remove { map: Bytes::from_static(b"m"), key: Bytes::copy_from_slice(&key.to_be_bytes()), cause: Cause::Deleted }
}

/// Creates a primary without replicas.
fn primary() -> PartitionCopy {
    let mut replica = PartitionCopy::new(Partition(0), 7);
    let assignment = Assignment {
        epoch: PartitionEpoch(1),
        empty_since: 1,
        copies: vec![Copy::new(A, SyncState::InSync, 1)],
        ..Assignment::default()
    };
    change_role(&mut replica, A, &assignment, 1);
    replica
}

/// Replicates until `copy` is in sync and has confirmed everything. Meanwhile commits `live`, one change per round.
fn follow(primary: &mut PartitionCopy, copy: &mut PartitionCopy, mut live: Vec<Op>) {
    let second = Copy::new(B, SyncState::Building, 2);
    let assignment = Assignment {
        epoch: PartitionEpoch(1),
        empty_since: 1,
        copies: vec![Copy::new(A, SyncState::InSync, 1), second],
        ..Assignment::default()
    };
    change_role(primary, A, &assignment, 2);
    change_role(copy, B, &assignment, 2);
    for round in 0..10_000 {
        let now = Millis(CLOCK.now.0 + round * 300);
        let claims = primary.tick(now, Duration::from_hours(1), None, no_progress);
        // A replica is in sync when it has the acknowledged changes. The last change may still be in flight.
        if live.is_empty() && !claims.in_sync.is_empty() && claims.wake.is_empty() {
            return;
        }
        if let Some(op) = live.pop() {
            commit(primary, vec![op]);
        }
        receive(copy, &messages_for(primary, B, Some(CHUNK_BYTES), now), now);
        for confirm in confirms_of(copy, A) {
            primary.on_confirm(B, &confirm, now, &mut Vec::new());
        }
    }
    panic!("never in sync");
}

/// Returns a replica that has some of its primary's changes and is demoted to `mark`, with the assignment that demotes
/// it.
fn demoted(primary: &mut PartitionCopy, mark: SyncState) -> (PartitionCopy, Assignment) {
    let mut copy = PartitionCopy::new(Partition(0), 7);
    follow(primary, &mut copy, Vec::new());
    let copies = vec![Copy::new(A, SyncState::InSync, 1), Copy::new(B, SyncState::InSync, 2)];
    let mut assignment = Assignment { epoch: PartitionEpoch(1), empty_since: 1, copies, ..Assignment::default() };
    change_role(&mut copy, B, &assignment, 3);
    assignment.copies[1] = Copy::new(B, mark, 4);
    change_role(&mut copy, B, &assignment, 4);
    (copy, assignment)
}

#[test]
fn a_change_is_sent_again_only_if_the_replica_lacks_it() {
    for is_lost in [false, true] {
        let mut primary = primary();
        let mut copy = PartitionCopy::new(Partition(0), 7);
        follow(&mut primary, &mut copy, Vec::new());
        commit(&mut primary, [put(1, &vec![0; 1 << 20])]);
        let mut in_flight = Vec::new();
        let mut sent_bytes = 0;
        for round in 0..8 {
            let now = CLOCK.now + CONFIRM_TIMEOUT * (100 + round);
            primary.tick(now, Duration::from_hours(1), None, no_progress);
            let messages = messages_for(&mut primary, B, None, now);
            sent_bytes += messages.iter().map(Message::weight).sum::<usize>();
            in_flight.extend(messages.into_iter().filter(|_| round > 0 || !is_lost));
            if round >= 5 {
                receive(&mut copy, &std::mem::take(&mut in_flight), now);
                for confirm in confirms_of(&mut copy, A) {
                    primary.on_confirm(B, &confirm, now, &mut Vec::new());
                }
            }
        }
        assert_eq!(copy.last(), primary.last());
        assert_eq!(sent_bytes >> 20, 1 + usize::from(is_lost));
    }
}

/// Returns a primary and its two replicas, which are in sync and empty.
fn three_copies() -> [PartitionCopy; 3] {
    let copies = [A, B, C].map(|member| Copy::new(member, SyncState::InSync, 1)).into();
    let assignment = Assignment { epoch: PartitionEpoch(1), empty_since: 1, copies, ..Assignment::default() };
    [A, B, C].map(|member| {
        let mut copy = PartitionCopy::new(Partition(0), 7);
        change_role(&mut copy, member, &assignment, 1);
        copy
    })
}

#[test]
fn a_late_report_of_a_gap_does_not_make_the_primary_send_forever() {
    let [mut primary, mut fast, mut slow] = three_copies();
    let exchange = |primary: &mut PartitionCopy, member, copy: &mut PartitionCopy| {
        receive(copy, &messages_for(primary, member, None, CLOCK.now), CLOCK.now);
        let confirm = said(copy);
        primary.on_confirm(member, &confirm, CLOCK.now, &mut Vec::new());
        confirm
    };
    let first = exchange(&mut primary, B, &mut fast);
    exchange(&mut primary, C, &mut slow);
    commit(&mut primary, [put(1, b"one")]);
    exchange(&mut primary, B, &mut fast);
    primary.on_confirm(B, &Confirm { gap: true, number: u64::MAX, ..first }, CLOCK.now, &mut Vec::new());
    // Now that all replicas have the change, the log drops it.
    exchange(&mut primary, C, &mut slow);
    assert!((0..10).any(|_| messages_for(&mut primary, B, None, CLOCK.now).is_empty()));
}

#[test]
fn replicas_drop_a_change_that_all_have_without_waiting_for_the_next() {
    let [mut primary, mut second, mut third] = three_copies();
    commit(&mut primary, [put(1, b"one")]);
    for _ in 0..4 {
        for (member, copy) in [(B, &mut second), (C, &mut third)] {
            receive(copy, &messages_for(&mut primary, member, None, CLOCK.now), CLOCK.now);
            for confirm in confirms_of(copy, A) {
                primary.on_confirm(member, &confirm, CLOCK.now, &mut Vec::new());
            }
        }
        primary.tick(CLOCK.now, Duration::from_hours(1), None, no_progress);
    }
    assert_eq!((second.last(), second.log.len(), third.log.len()), (primary.last(), 0, 0));
}

/// Returns the first chunk of a primary that assumes an empty replica.
fn first_chunk(primary: &PartitionCopy) -> Chunk {
    let (entries, next) = primary.store.read_from(0, 1);
    Chunk {
        dictionaries: Vec::new(),
        partition: Partition(0),
        epoch: PartitionEpoch(1),
        at: primary.last(),
        window_start: Version::default(),
        from: 0,
        next,
        entries,
        piece: None,
    }
}

fn messages_for(replica: &mut PartitionCopy, to: MemberId, chunk: Option<usize>, now: Millis) -> Vec<Message> {
    let mut outgoing = Outgoing::default();
    replica.messages_for(&name(to), FrameLimit { bytes: 1 << 20, chunk }, now, &mut outgoing);
    outgoing.into_messages(now).collect()
}

/// Applies the messages, and returns whether the primary needs a confirmation.
fn receive(copy: &mut PartitionCopy, messages: &[Message], now: Millis) -> bool {
    let mut needs_confirm = false;
    for message in messages {
        needs_confirm |= match message {
            Message::Appends(appends) => {
                let (append, mut changes) = appends.decode(now).unwrap().remove(0);
                copy.append(&append, &mut changes).needs_confirm
            }
            Message::Chunk(chunk) => copy.apply_chunk(chunk),
            Message::Digests(digests) => copy.compare_digests(digests),
            other => panic!("{other:?}"),
        };
    }
    needs_confirm
}

fn confirms_of(copy: &mut PartitionCopy, primary: MemberId) -> Vec<Confirm> {
    match &messages_for(copy, primary, None, CLOCK.now)[..] {
        [] => Vec::new(),
        [Message::Confirms(confirms)] => confirms.decode().map(Result::unwrap).collect(),
        others => panic!("{others:?}"),
    }
}

fn said(copy: &mut PartitionCopy) -> Confirm {
    confirms_of(copy, A).remove(0)
}

/// Adds `copy` as a replica to be built. The primary's next message is the first chunk.
fn begin_build(primary: &mut PartitionCopy, copy: &mut PartitionCopy) {
    let copies = vec![Copy::new(A, SyncState::InSync, 1), Copy::new(B, SyncState::Building, 2)];
    let assignment = Assignment { epoch: PartitionEpoch(1), empty_since: 1, copies, ..Assignment::default() };
    change_role(primary, A, &assignment, 2);
    change_role(copy, B, &assignment, 2);
    receive(copy, &messages_for(primary, B, None, CLOCK.now), CLOCK.now);
    primary.on_confirm(B, &said(copy), CLOCK.now, &mut Vec::new());
}

#[test]
fn a_copy_is_not_in_sync_while_a_repeated_first_chunk_may_empty_it() {
    let (mut primary, mut copy) = (primary(), PartitionCopy::new(Partition(0), 7));
    commit(&mut primary, (0..100).map(|key| put(key, b"value")));
    begin_build(&mut primary, &mut copy);
    receive(&mut copy, &messages_for(&mut primary, B, Some(1 << 20), CLOCK.now), CLOCK.now);
    let late = said(&mut copy);

    // Like an eviction, this change is acknowledged to no client.
    commit(&mut primary, [remove(0)]);
    let now = CLOCK.now + 2 * CHUNK_TIMEOUT;
    primary.tick(now, Duration::from_hours(1), None, no_progress);
    receive(&mut copy, &messages_for(&mut primary, B, Some(1), now), now);
    assert!(late.needs_from.is_none() && said(&mut copy).needs_from.is_some());
    primary.on_confirm(B, &late, now, &mut Vec::new());
    assert!(primary.tick(now, Duration::from_hours(1), None, no_progress).in_sync.is_empty());
}

#[test]
fn a_late_confirmation_from_its_build_does_not_demote_a_complete_copy() {
    let (mut primary, mut copy) = (primary(), PartitionCopy::new(Partition(0), 7));
    commit(&mut primary, (0..100).map(|key| put(key, b"value")));
    begin_build(&mut primary, &mut copy);
    receive(&mut copy, &messages_for(&mut primary, B, Some(1), CLOCK.now), CLOCK.now);
    let late = said(&mut copy);
    assert!(late.needs_from.is_some());
    follow(&mut primary, &mut copy, Vec::new());
    let copies = vec![Copy::new(A, SyncState::InSync, 1), Copy::new(B, SyncState::InSync, 2)];
    let assignment = Assignment { epoch: PartitionEpoch(1), empty_since: 1, copies, ..Assignment::default() };
    change_role(&mut primary, A, &assignment, 3);

    primary.on_confirm(B, &late, CLOCK.now, &mut Vec::new());
    assert!(primary.tick(CLOCK.now, Duration::from_hours(1), None, no_progress).lost.is_empty());
}

#[test]
fn while_a_copy_takes_long_to_be_built_only_the_first_writes_wait_for_it() {
    let mut primary = primary();
    let write = put(1, b"value");
    let copy = Copy::new(B, SyncState::Building, 2);
    let mut assignment = Assignment {
        epoch: PartitionEpoch(1),
        empty_since: 1,
        copies: vec![Copy::new(A, SyncState::InSync, 1), copy],
        ..Assignment::default()
    };
    change_role_with(&mut primary, A, &assignment, 2, 2);
    assert_eq!(primary.write_quorum_error(CLOCK.now), None);
    let sequence = primary.apply_and_log([write.change()]);
    let origin = Origin::Client(RequestId { connection: 1, request: 1, part: 0 });
    assert_eq!(primary.answer_write(&origin, Reply::OK, sequence, CLOCK.now), None);
    let late = CLOCK.now + MAX_WAIT_FOR_NEW_COPY;
    assert_eq!(primary.write_quorum_error(Millis(late.0 - 1)), None);
    let error = primary.write_quorum_error(late).expect("the primary no longer waits for the copy");
    let text = error.error_text().unwrap();
    assert!(text.starts_with("WRITEQUORUM not executed: ") && text.contains("1 of the 2 copies"), "{text}");
    // The error persists after the waiting write has timed out.
    let later = CLOCK.now + WRITE_TIMEOUT;
    let mut due = Vec::new();
    primary.time_out_requests(later, &mut due);
    assert_eq!(due.len(), 1);
    assert!(primary.write_quorum_error(later).is_some());
    // A replica that was demoted for silence recovers by itself.
    assignment.copies[1].sync_state = SyncState::Eligible;
    change_role_with(&mut primary, A, &assignment, 3, 2);
    assert_eq!(primary.write_quorum_error(later), None);
    assignment.copies[1].sync_state = SyncState::InSync;
    change_role_with(&mut primary, A, &assignment, 4, 2);
    assert_eq!(primary.write_quorum_error(later), None);
}

#[test]
fn a_late_word_of_a_copy_that_was_removed_says_nothing_of_the_one_that_was_added_since() {
    let mut primary = PartitionCopy::new(Partition(0), 7);
    let mut copy = PartitionCopy::new(Partition(0), 7);
    follow(&mut primary, &mut copy, Vec::new());
    let with = |copies: &[Copy]| Assignment {
        epoch: PartitionEpoch(1),
        empty_since: 1,
        copies: copies.to_vec(),
        ..Assignment::default()
    };
    let first = Copy::new(A, SyncState::InSync, 1);
    let mut append = Append {
        partition: Partition(0),
        epoch: PartitionEpoch(1),
        previous: primary.last(),
        records: 0,
        high_watermark: 0,
        read_barrier: 0,
        digest: None,
        read_grant: None,
    };
    assert!(copy.append(&append, &mut []).needs_confirm);
    let late = said(&mut copy);
    for replica in [(&mut primary, A), (&mut copy, B)] {
        change_role(replica.0, replica.1, &with(&[first]), 3);
        change_role(replica.0, replica.1, &with(&[first, Copy::new(B, SyncState::Building, 4)]), 4);
    }
    assert_eq!(late.version, primary.last());
    primary.on_confirm(B, &late, CLOCK.now, &mut Vec::new());
    let claims =
        |primary: &mut PartitionCopy| primary.tick(CLOCK.now, Duration::from_secs(1), None, no_progress).in_sync;
    assert!(claims(&mut primary).is_empty());
    // The same confirmation from the new replica is accepted.
    append.previous = Version::default();
    assert!(copy.append(&append, &mut []).needs_confirm);
    let now = Confirm { version: late.version, since: said(&mut copy).since, ..late };
    primary.on_confirm(B, &now, CLOCK.now, &mut Vec::new());
    assert_eq!(claims(&mut primary).len(), 1);
}

/// Creates a primary whose replica B is in sync.
fn primary_with_replica() -> (PartitionCopy, Assignment) {
    let mut primary = PartitionCopy::new(Partition(0), 7);
    let copies = [A, B].map(|member| Copy::new(member, SyncState::InSync, 1)).to_vec();
    let assignment = Assignment { epoch: PartitionEpoch(1), empty_since: 1, copies, ..Assignment::default() };
    change_role(&mut primary, A, &assignment, 1);
    (primary, assignment)
}

#[test]
fn a_silent_copy_stays_eligible_even_if_it_was_never_heard() {
    for heard in [true, false] {
        let (mut primary, assignment) = primary_with_replica();
        let mut copy = PartitionCopy::new(Partition(0), 7);
        change_role(&mut copy, B, &assignment, 1);
        assert!(receive(&mut copy, &messages_for(&mut primary, B, None, CLOCK.now), CLOCK.now));
        if heard {
            primary.on_confirm(B, &self::said(&mut copy), CLOCK.now, &mut Vec::new());
        }
        commit(&mut primary, vec![put(1, b"x")]);
        let timeout = Duration::from_millis(800);
        let claims = primary.tick(CLOCK.now + timeout, timeout, Some(Millis(0)), no_progress);
        assert_eq!(claims.lost.iter().map(|(_, lost)| *lost).collect::<Vec<_>>(), [Demotion::Silent]);
    }
}

#[test]
fn a_primary_that_is_cut_off_blames_no_replica_for_the_silence() {
    let (mut primary, _) = primary_with_replica();
    commit(&mut primary, vec![put(1, b"x")]);
    messages_for(&mut primary, B, None, CLOCK.now);
    let timeout = Duration::from_millis(800);
    let reconnected = CLOCK.now + 10 * timeout;
    assert!(primary.tick(reconnected, timeout, None, no_progress).lost.is_empty());
    assert!(primary.tick(reconnected, timeout, Some(reconnected), no_progress).lost.is_empty());
    let almost = reconnected + LONGEST_BACKLOG - timeout;
    assert!(primary.tick(almost, timeout, Some(reconnected), |_| almost).lost.is_empty());
    assert_eq!(primary.tick(almost + timeout, timeout, Some(reconnected), |_| almost + timeout).lost.len(), 1);
}

#[test]
fn a_lock_ends_with_its_lease_unless_its_attempt_has_written() {
    for has_written in [false, true] {
        let mut attempt = Attempt::new(CLOCK.now, Arc::default());
        attempt.has_written = has_written;
        let mut locks = Locks::default();
        locks.insert(AttemptId { owner: 0, number: 1 }, attempt);
        assert!(locks.are_held(CLOCK.now));
        assert_eq!(locks.are_held(CLOCK.now + LOCK_LEASE), has_written);
    }
}

#[test]
fn a_copy_that_has_missed_an_empty_start_is_emptied_when_it_is_promoted() {
    let mut primary = primary();
    commit(&mut primary, vec![put(1, b"old")]);
    let (mut copy, _) = demoted(&mut primary, SyncState::Eligible);
    assert!(!copy.store.is_empty());
    let copies = vec![Copy::new(B, SyncState::InSync, 51)];
    let assignment = Assignment { epoch: PartitionEpoch(52), empty_since: 50, copies, ..Assignment::default() };
    change_role(&mut copy, B, &assignment, 52);
    assert!(copy.is_primary() && copy.store.is_empty());
}

#[test]
fn a_copy_that_may_be_promoted_is_not_emptied_to_be_rebuilt() {
    for (mark, kept) in [(SyncState::Eligible, true), (SyncState::Building, false)] {
        let mut primary = primary();
        commit(&mut primary, (0..100).map(|key| put(key, &[1; 400])));
        let (mut copy, _) = demoted(&mut primary, mark);
        let before = all(&copy);
        commit(&mut primary, vec![put(200, b"new")]);
        assert!(copy.apply_chunk(&first_chunk(&primary)));
        assert_eq!(all(&copy) == before, kept, "{mark:?}");
        let confirm = said(&mut copy);
        assert_eq!((confirm.has_entries, confirm.gap), (kept, kept), "{mark:?}");
    }
}

#[test]
fn a_primary_whose_entries_are_of_more_than_one_moment_is_at_no_version_of_another_member() {
    let mut primary = primary();
    commit(&mut primary, (0..500).map(|key| put(key, &[1; 400])));
    let (mut copy, mut assignment) = demoted(&mut primary, SyncState::Eligible);
    commit(&mut primary, (0..500).map(|key| put(key, &[2; 400])));
    let ranges = primary.store.range_digests(0, RANGE_BYTES, RANGES);
    let partition = Partition(0);
    let epoch = PartitionEpoch(1);
    let at = primary.last();
    assert!(copy.compare_digests(&Digests { partition, epoch, at, from: 0, ranges }));
    assert_eq!((copy.last(), copy.store.len()), (primary.last(), 500));
    // The primary fails: the replica's entries become authoritative, at a version that no other copy has.
    assignment.epoch = PartitionEpoch(5);
    assignment.copies = vec![Copy::new(B, SyncState::InSync, 4)];
    change_role(&mut copy, B, &assignment, 5);
    assert!(copy.is_primary());
    assert_eq!(copy.last(), Version { epoch: PartitionEpoch(5), sequence: primary.last().sequence + 1 });
}

fn snapshot(replica: &PartitionCopy) -> PartitionSnapshot {
    replica.snapshot_page(None, usize::MAX).expect("it is complete")
}

fn keeper(kept: &PartitionSnapshot, exact: bool) -> PartitionCopy {
    let mut replica = PartitionCopy::new(Partition(0), 7);
    replica.load_entries(&kept.entries);
    replica.finish_load(Loaded { last: kept.last, final_of: None, exact });
    replica
}

fn all(replica: &PartitionCopy) -> (Version, Vec<Record>) {
    (replica.last(), replica.store.read_from(0, usize::MAX).0)
}

fn changes() -> impl Strategy<Value = Vec<Op>> {
    let change = prop_oneof![
        6 => (0..300_u16, any::<u8>()).prop_map(|(key, value)| put(key, &[value; 400])),
        3 => (0..300_u16).prop_map(remove),
        1 => Just(Op::Clear { map: None }),
    ];
    prop::collection::vec(change, 0..60)
}

proptest! {
    #[test]
    fn a_copy_with_a_base_ends_with_what_its_primary_has(
        before in changes(),
        after in changes(),
        foreign in changes(),
        live in changes(),
        fill in 0..300_u16,
        exact in any::<bool>(),
    ) {
        let mut primary = primary();
        commit(&mut primary, (0..fill).map(|key| put(key, &[1; 400])));
        commit(&mut primary, before);
        let kept = snapshot(&primary);
        commit(&mut primary, after);
        let mut copy = keeper(&kept, exact);
        if !exact {
            // Entries that were dropped, and others that the primary never had.
            for (number, op) in foreign.iter().enumerate() {
                let version = Version { epoch: PartitionEpoch(0), sequence: number as u64 + 1 };
                copy.store.apply(op, version);
            }
        }
        follow(&mut primary, &mut copy, live);
        prop_assert_eq!(all(&copy), all(&primary));
    }
}

/// A leaving member would take them for progress, and never exit (rule U5, handover).
#[test]
fn chunks_that_a_full_member_declines_count_as_moved_only_once() {
    let mut primary = primary();
    let mut copy = PartitionCopy::new(Partition(0), 7);
    commit(&mut primary, (0..100).map(|key| put(key, &[1; 1000])));
    let copies = vec![Copy::new(A, SyncState::InSync, 1), Copy::new(B, SyncState::Building, 2)];
    let assignment = Assignment { epoch: PartitionEpoch(1), empty_since: 1, copies, ..Assignment::default() };
    change_role(&mut primary, A, &assignment, 2);
    change_role(&mut copy, B, &assignment, 2);
    let mut declined = 0;
    for _ in 0..20 {
        for message in messages_for(&mut primary, B, Some(CHUNK_BYTES), CLOCK.now) {
            match &message {
                Message::Chunk(chunk) => declined += usize::from(copy.decline_chunk(chunk)),
                _ => _ = receive(&mut copy, &[message], CLOCK.now),
            }
        }
        primary.on_confirm(B, &said(&mut copy), CLOCK.now, &mut Vec::new());
    }
    assert!(declined > 10 && (1..2 * CHUNK_BYTES as u64).contains(&primary.moved_bytes), "{}", primary.moved_bytes);
}

#[test]
fn what_did_not_change_does_not_travel() {
    let mut primary = primary();
    commit(&mut primary, (0..5000).map(|key| put(key, &[1; 200])));
    let kept = snapshot(&primary);
    commit(&mut primary, vec![put(17, b"new"), remove(18)]);
    let mut copy = keeper(&kept, true);
    follow(&mut primary, &mut copy, Vec::new());
    assert_eq!(all(&copy), all(&primary));
    let entries = primary.moved_keys;
    let bytes = primary.moved_bytes;
    assert!(entries < 200 && bytes < 3 * RANGE_BYTES as u64, "{entries} entries, {bytes} bytes of 5000 travelled");

    let mut empty = PartitionCopy::new(Partition(0), 7);
    let mut primary = self::primary();
    commit(&mut primary, (0..5000).map(|key| put(key, &[1; 200])));
    follow(&mut primary, &mut empty, Vec::new());
    assert_eq!(primary.moved_keys, 5000);
}

#[test]
fn what_was_half_built_before_the_partition_started_empty_is_void_also_in_a_later_epoch() {
    let mut primary = primary();
    commit(&mut primary, (0..5000).map(|key| put(key, &[1; 200])));
    let mut copy = PartitionCopy::new(Partition(0), 7);
    let mut assignment = Assignment {
        epoch: PartitionEpoch(1),
        empty_since: 1,
        copies: vec![Copy::new(A, SyncState::InSync, 1), Copy::new(B, SyncState::Building, 2)],
        ..Assignment::default()
    };
    change_role(&mut copy, B, &assignment, 2);
    copy.apply_chunk(&first_chunk(&primary));
    assert!(!copy.store.is_empty());
    // Topology 3 restarted the partition empty on a third member and here. The third member failed before that topology
    // was committed anywhere.
    assignment.copies = vec![Copy::new(B, SyncState::InSync, 3)];
    assignment.epoch = PartitionEpoch(4);
    assignment.empty_since = 3;
    change_role(&mut copy, B, &assignment, 4);
    assert!(copy.is_primary() && copy.store.is_empty());
    assert_eq!(copy.last(), Version { epoch: PartitionEpoch(3), sequence: 0 });
    // Later writes are kept.
    commit(&mut copy, vec![put(1, b"x")]);
    assignment.epoch = PartitionEpoch(5);
    change_role(&mut copy, B, &assignment, 5);
    assert_eq!(copy.store.len(), 1);
}

#[test]
fn what_a_member_leaves_is_final_only_where_it_was_in_sync() {
    let mut leaver = primary();
    commit(&mut leaver, vec![put(1, b"x")]);
    assert_eq!(snapshot(&leaver).final_of, None);
    leaver.retire(A, &Assignment::default(), &mut Vec::new());
    assert_eq!(snapshot(&leaver).final_of, Some(A));
    assert!(!leaver.is_primary());

    let mut building = PartitionCopy::new(Partition(0), 7);
    let copies = vec![Copy::new(A, SyncState::InSync, 1), Copy::new(B, SyncState::Building, 2)];
    let assignment = Assignment { epoch: PartitionEpoch(1), empty_since: 1, copies, ..Assignment::default() };
    change_role(&mut building, B, &assignment, 2);
    building.retire(B, &assignment, &mut Vec::new());
    assert!(building.snapshot_page(None, 1).is_none());
}

#[test]
fn a_snapshot_is_exact_only_if_nothing_changed_between_its_pages() {
    for changes in [false, true] {
        let mut primary = primary();
        commit(&mut primary, (0..500).map(|key| put(key, &[1; 400])));
        let mut read = primary.snapshot_page(None, 4 << 10).unwrap();
        let last = read.last;
        while !read.is_complete() {
            if changes {
                commit(&mut primary, vec![put(1, b"changed")]);
            }
            read = primary.snapshot_page(Some(read), 4 << 10).unwrap();
        }
        assert_eq!((read.entries.len(), read.last, read.exact), (500, last, !changes));
        // The restored version must not equal that of any other copy.
        let mut copy = keeper(&read, read.exact);
        let copies = vec![Copy::new(B, SyncState::InSync, 1)];
        let assignment = Assignment { epoch: PartitionEpoch(5), empty_since: 1, copies, ..Assignment::default() };
        change_role(&mut copy, B, &assignment, 5);
        let own = Version { epoch: PartitionEpoch(5), sequence: last.sequence + 1 };
        assert_eq!(copy.last(), if changes { own } else { last });
    }
}

#[test]
fn a_copy_that_is_being_built_does_not_hold_up_writes() {
    let mut primary = primary();
    let mut copy = PartitionCopy::new(Partition(0), 7);
    commit(&mut primary, (0..50).map(|key| put(key, &[1; 4 << 10])));
    let copies = vec![Copy::new(A, SyncState::InSync, 1), Copy::new(B, SyncState::Building, 2)];
    let assignment = Assignment { epoch: PartitionEpoch(1), empty_since: 1, copies, ..Assignment::default() };
    change_role(&mut primary, A, &assignment, 2);
    change_role(&mut copy, B, &assignment, 2);
    // The replica reports its position, gets its first entries, and then stays silent.
    assert!(receive(&mut copy, &messages_for(&mut primary, B, None, CLOCK.now), CLOCK.now));
    primary.on_confirm(B, &said(&mut copy), CLOCK.now, &mut Vec::new());
    let first = messages_for(&mut primary, B, Some(CHUNK_BYTES), CLOCK.now);
    assert!(matches!(&first[..], [Message::Chunk(_)]), "{first:?}");
    let value = vec![2; 64 << 10];
    for _ in 0..2 * MAX_LOG_BYTES / value.len() {
        assert!(primary.has_log_capacity(MAX_LOG_BYTES));
        commit(&mut primary, [put(1, &value)]);
    }
}

/// The copy restarts with an older version of a hash, and receives a new field before that hash is compared (rule W10,
/// changes of elements).
#[test]
fn a_field_is_not_added_to_an_older_version_of_its_hash() {
    let set = |name: &[u8], value: &[u8], base: Option<Version>| {
        let mut elements = Vec::new();
        push(Edit::Put(Element { name, rank: None, data: value }), &mut elements);
        let edit = CollectionEdit { kind: Kind::Hash, base, elements: elements.into() };
        Op::Edit { map: Bytes::from_static(b"m"), key: Bytes::from_static(b"hash"), edit, expires: None }
    };
    let mut primary = primary();
    commit(&mut primary, [set(b"a", b"old", None)]);
    let mut copy = PartitionCopy::new(Partition(0), 7);
    copy.load_entries(&primary.store.read_from(0, 1).0);
    copy.finish_load(Loaded { last: primary.last(), final_of: None, exact: false });
    let before = primary.last();
    commit(&mut primary, [set(b"a", b"new", Some(before))]);
    let last = primary.last();
    follow(&mut primary, &mut copy, vec![set(b"b", b"value", Some(last))]);
    assert_eq!(copy.store.read_from(0, 1), primary.store.read_from(0, 1));
}

fn large_hash() -> Op {
    let names: Vec<_> = (0..5000_u32).map(u32::to_be_bytes).collect();
    let elements = pack(names.iter().map(|name| Edit::Put(Element { name, rank: None, data: &[7; 30] })));
    let edit = CollectionEdit { kind: Kind::Hash, base: None, elements: elements.into() };
    Op::Edit { map: Bytes::from_static(b"m"), key: Bytes::from_static(b"hash"), edit, expires: None }
}

fn fields_of(replica: &PartitionCopy) -> Option<usize> {
    let Value::Collection(fields) = replica.store.peek(b"m", b"hash", CLOCK.now)?.value() else { return None };
    Some(fields.len())
}

#[test]
fn a_large_hash_is_saved_in_pieces_as_it_was_at_the_first_one() {
    let mut primary = primary();
    commit(&mut primary, [large_hash()]);
    let mut read = primary.snapshot_page(None, CHUNK_BYTES).unwrap();
    while !read.is_complete() {
        if read.entries.len() == 2 {
            commit(&mut primary, [Op::Clear { map: None }]);
        }
        read = primary.snapshot_page(Some(read), CHUNK_BYTES).unwrap();
    }
    assert!(read.entries.iter().all(|record| record.op.size() < 2 * CHUNK_BYTES));
    assert_eq!(fields_of(&keeper(&read, false)), Some(5000));
}

#[test]
fn a_list_that_grows_faster_than_its_pieces_travel_is_copied() {
    let push = |round: u64, items: u64| {
        let item = |at| Edit::Put(Element { name: &[], rank: Some(round * 1000 + at), data: &[7; 500] });
        let base = (round > 0).then_some(Version { epoch: PartitionEpoch(1), sequence: round });
        let edit = CollectionEdit { kind: Kind::List, base, elements: pack((0..items).map(item)).into() };
        Op::Edit { map: Bytes::from_static(b"m"), key: Bytes::from_static(b"list"), edit, expires: None }
    };
    let mut primary = primary();
    commit(&mut primary, [push(0, 200)]);
    let mut copy = PartitionCopy::new(Partition(0), 7);
    follow(&mut primary, &mut copy, (1..100).rev().map(|round| push(round, 50)).collect());
    assert_eq!(copy.store.read_from(0, usize::MAX), primary.store.read_from(0, usize::MAX));
    assert!(primary.moved_bytes < primary.store.bytes() / 4, "the pieces went on as long as the list grew");
}

/// The three members' clocks are unrelated (rule W9, time left).
#[test]
fn a_promoted_replica_sends_its_log_to_a_slower_one_with_the_right_time_left() {
    let assignment = |epoch, members: &[MemberId]| Assignment {
        epoch: PartitionEpoch(epoch),
        empty_since: 1,
        copies: members.iter().map(|&member| Copy::new(member, SyncState::InSync, 1)).collect(),
        ..Assignment::default()
    };
    let [mut first, mut promoted, mut slow] = [A, B, C].map(|member| {
        let mut replica = PartitionCopy::new(Partition(0), 7);
        change_role(&mut replica, member, &assignment(1, &[A, B, C]), 1);
        replica
    });
    receive(&mut promoted, &messages_for(&mut first, B, None, Millis(1_000)), Millis(50_000));
    first.on_confirm(B, &said(&mut promoted), Millis(1_000), &mut Vec::new());
    let expiring = |deadline| {
        let name = Bytes::from_static(b"name");
        let expires = Some(Millis(deadline));
        Op::Put { map: name.clone(), key: name.clone(), value: name, dictionary: None, expires, tags: Tags::default() }
    };
    commit(&mut first, [expiring(6_000)]);
    receive(&mut promoted, &messages_for(&mut first, B, None, Millis(1_000)), Millis(50_000));

    change_role(&mut promoted, B, &assignment(2, &[B, C]), 2);
    change_role(&mut slow, C, &assignment(2, &[B, C]), 2);
    // The first round requests the replica's position.
    for _ in 0..2 {
        receive(&mut slow, &messages_for(&mut promoted, C, None, Millis(51_000)), Millis(7));
        promoted.on_confirm(C, &confirms_of(&mut slow, B)[0], Millis(51_000), &mut Vec::new());
    }
    assert_eq!(slow.store.read_from(0, usize::MAX).0, [Record { version: first.last(), op: expiring(4_007) }]);
}

/// The primary may crash right after its report, and the copy is then promoted (rule W2, acknowledged writes).
#[test]
fn a_copy_is_reported_in_sync_only_when_it_has_every_entry() {
    let mut primary = primary();
    commit(&mut primary, (0..50).map(|key| put(key, &[1; 4 << 10])));
    let copies = vec![Copy::new(A, SyncState::InSync, 1), Copy::new(B, SyncState::Building, 2)];
    let assignment = Assignment { epoch: PartitionEpoch(1), empty_since: 1, copies, ..Assignment::default() };
    let mut copy = PartitionCopy::new(Partition(0), 7);
    change_role(&mut primary, A, &assignment, 2);
    change_role(&mut copy, B, &assignment, 2);
    let is_reported = (0..100).any(|_| {
        receive(&mut copy, &messages_for(&mut primary, B, Some(CHUNK_BYTES), CLOCK.now), CLOCK.now);
        for confirm in confirms_of(&mut copy, A) {
            primary.on_confirm(B, &confirm, CLOCK.now, &mut Vec::new());
        }
        !primary.tick(CLOCK.now, Duration::from_hours(1), None, no_progress).in_sync.is_empty()
    });
    assert!(is_reported);
    assert_eq!(copy.store.len(), 50);
}

/// A read in a script checks the log's capacity, after the script's writes have filled the log.
#[test]
fn a_build_does_not_restart_at_a_change_that_is_undone() {
    let mut primary = primary();
    let mut copy = PartitionCopy::new(Partition(0), 7);
    commit(&mut primary, [put(0, b"value")]);
    begin_build(&mut primary, &mut copy);
    receive(&mut copy, &messages_for(&mut primary, B, Some(CHUNK_BYTES), CLOCK.now), CLOCK.now);

    primary.begin_undoable();
    commit(&mut primary, [put(1, b"undone")]);
    primary.has_log_capacity(0);
    primary.undo_changes();

    primary.on_confirm(B, &said(&mut copy), CLOCK.now, &mut Vec::new());
    let later = CLOCK.now + CONFIRM_TIMEOUT;
    primary.tick(later, Duration::from_hours(1), None, no_progress);
    messages_for(&mut primary, B, None, later);
    commit(&mut primary, [put(2, b"kept")]);
    receive(&mut copy, &messages_for(&mut primary, B, None, later), later);
    assert_eq!(copy.last(), primary.last());
}

fn no_progress(_: &MemberName) -> Millis {
    Millis(0)
}
