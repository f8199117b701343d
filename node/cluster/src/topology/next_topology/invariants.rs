//! Asserts what must hold between a topology and the one that is planned after it, whichever steps have changed it.

use std::collections::BTreeSet;

use mizuya_store::partition::Partition;

use super::{BaseState, Next, copy_id, moves::MAX_HANDOVERS};
use crate::{
    membership::member::MemberState,
    topology::{Assignment, Copy, SyncState, Topology},
};

impl Next<'_> {
    pub(super) fn check_invariants(&self, base: &Topology, known: BaseState) {
        let fault = self.topology.fault();
        debug_assert!(fault.is_none(), "{}, after {base:?}", fault.unwrap_or_default());
        self.check_members(base, known);
        let mut handovers = 0;
        for ((before, after), number) in base.partitions.iter().zip(&self.topology.partitions).zip(0..) {
            self.check_partition(Partition(number), before, after);
            if let Some(former) =
                before.primary().filter(|id| self.topology.is_live(*id) && after.primary() != Some(*id))
            {
                debug_assert!(after.former_primary == Some(former), "rule T2: {former} need not accept {after:?}");
                debug_assert!(known == BaseState::Committed, "rule T1: a handover follows a base that is {known:?}");
                handovers += 1;
            }
        }
        debug_assert!(handovers <= MAX_HANDOVERS, "rule T9: one topology has {handovers} handovers");
    }

    fn check_members(&self, base: &Topology, known: BaseState) {
        let Self { topology, input, .. } = self;
        for member in &topology.members {
            if let Some(before) = base.member(member.id) {
                let is_same = (&before.name, before.generation) == (&member.name, member.generation);
                debug_assert!(is_same, "rule T6: {member:?} has the number of {before:?}");
                debug_assert!(
                    before.state.is_live() || !member.state.is_live(),
                    "rule U2: {before:?} keeps its number"
                );
            } else {
                debug_assert!(member.id.0 >= base.next_member, "rule T6: {member:?} has a number that was used");
            }
        }
        if input.quorum_lost {
            return;
        }
        let voters = |of: &Topology| of.voters().map(|voter| voter.name.clone()).collect::<BTreeSet<_>>();
        let mut changed = &voters(base) ^ &voters(topology);
        // A peer may have asked to make a voter a joining member, which is dropped when it is down.
        changed.retain(|name| base.named(name).is_none_or(|it| !it.has_vote || it.state != MemberState::Joining));
        let most = usize::from(known != BaseState::MayBeCommitted);
        debug_assert!(changed.len() <= most, "rule T3: the votes of {changed:?} change after a base that is {known:?}");
        let adds_voter = changed.iter().any(|name| topology.has_vote(name));
        debug_assert!(!adds_voter || input.votes_may_move, "rule T11: {changed:?} votes within a lease of a change");
        let is_raised = base.quorum == 1 && topology.quorum > 1;
        let all_run = topology.voters().all(|voter| voter.state.is_live());
        debug_assert!(!is_raised || all_run, "rule T3: the quorum rises from 1 while a voter doesn't run");
    }

    fn check_partition(&self, partition: Partition, before: &Assignment, after: &Assignment) {
        let Self { topology, input, counter } = self;
        let step = format_args!("{partition:?} goes from {before:?} to {after:?}");
        let is_new_epoch = after.epoch.0 == *counter;
        let is_kept = (after.primary(), after.epoch) == (before.primary(), before.epoch);
        debug_assert!(is_kept || is_new_epoch, "rule W1: the epoch is not {counter}: {step}");
        let running = after.copies.iter().filter(|copy| topology.is_live(copy.member)).count();
        debug_assert!([0, after.copies.len()].contains(&running) || topology.closed, "rule W2: a copy is down: {step}");
        let has_eligible = after.copies.iter().any(|copy| copy.sync_state == SyncState::Eligible);
        let acknowledges = topology.running(after).count() >= topology.live.write_quorum as usize;
        debug_assert!(!(has_eligible && acknowledges), "rule W2: an eligible copy will miss writes: {step}");
        let is_emptied = after.empty_since != before.empty_since;
        if before.copies.iter().any(|copy| copy.has_all() && topology.is_live(copy.member)) {
            debug_assert!(!is_emptied && topology.is_held(after), "rule W2: a complete copy is lost: {step}");
            for copy in &after.copies {
                let former = before.copies.iter().find(|former| former.member == copy.member);
                let is_claimed = [before, after]
                    .iter()
                    .any(|it| input.in_sync.contains(&copy_id(partition, it, *former.unwrap_or(copy))));
                let had_all = former.is_some_and(Copy::has_all) || is_claimed;
                debug_assert!(!copy.has_all() || had_all, "rule W2: a copy is marked without a claim: {step}");
                let is_demoted = former.is_none_or(Copy::in_sync) && !copy.in_sync();
                debug_assert!(!is_demoted || copy.since == *counter, "rule W2: a late claim would count: {step}");
                debug_assert!(former.is_some() || topology.stays(copy.member), "rule T9: a build is in vain: {step}");
            }
        } else if is_emptied {
            let mut missing =
                before.copies.iter().filter(|copy| copy.has_all()).filter_map(|copy| topology.heir_of(copy.member));
            let is_awaited = missing.any(|it| !it.state.is_live() && !input.overdue.restore.contains(&it.id));
            debug_assert!(!is_awaited || input.restore.is_none(), "rule U3: a volume is not waited for: {step}");
        } else {
            let saved = |id| input.returned.get(&id)?.get(partition).map(|saved| (saved.last, saved.digest));
            for member in topology.running(after) {
                debug_assert!(saved(member).is_some(), "rule U3: {member} serves without a snapshot: {step}");
                debug_assert!(saved(member) == after.primary().and_then(saved), "rule U4: snapshots differ: {step}");
            }
        }
    }
}
