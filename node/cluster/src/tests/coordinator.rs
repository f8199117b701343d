//! The coordinator `a` in orders of events that random histories rarely reach (rules T1 to T5, the topology).

use super::*;
use crate::{
    membership::member::{Intent, MemberState},
    protocol::message::Hello,
    topology::Ballot,
};

impl Net {
    /// Starts three members, and waits until no lease from before their start can delay a topology.
    fn settled() -> Self {
        let mut net = Self::new(3, MemberQuorum::Auto);
        net.run_for(Duration::from_secs(2));
        net
    }

    fn run_for(&mut self, time: Duration) {
        let end = self.clock.now + time;
        self.until("later", |net| net.clock.now >= end);
    }

    fn accepted(&self, number: usize) -> Arc<Topology> {
        self.nodes[number].0.control.lock().voter.accepted().cloned().expect("an accepted topology")
    }

    /// Returns a successor of the committed topology, as `c` would propose it, in which one member has another state.
    fn proposal_of_c(&self, member: usize, state: MemberState) -> Arc<Topology> {
        let mut topology = Arc::unwrap_or_clone(self.topology(0));
        topology.ballot = Ballot { counter: topology.ballot.counter + 1, proposer: self.nodes[2].2.0 };
        topology.members[member].state = state;
        Arc::new(topology)
    }

    fn isolate_c(&mut self) {
        self.cut(0, 2);
        self.cut(1, 2);
    }

    /// Runs `a` and `b` until a condition holds, and loses the selected messages between them.
    fn losing_until(&mut self, is_lost: impl Fn(&Message) -> bool, reached: impl Fn(&Self) -> bool) {
        let limit = self.clock.now + Duration::from_mins(1);
        while !reached(self) {
            assert!(self.clock.now < limit, "not reached: {:?}", self.accepted(0));
            self.clock.now = self.clock.now + Duration::from_millis(20);
            for (from, to) in [(0, 1), (1, 0)] {
                let sender = &self.nodes[from].0;
                sender.tick(self.clock, 1, &mut Effects::default());
                let messages = take_all(sender, &self.nodes[to].1, 1 << 20, self.clock);
                for message in messages.into_iter().filter(|message| !is_lost(message)) {
                    self.inject(from, to, message);
                }
            }
        }
    }
}

/// `b` and `c` are a quorum, so `c` may have committed its proposal before it was cut off.
#[test]
fn a_proposal_continues_the_highest_topology_that_a_voter_has_accepted() {
    let mut net = Net::settled();
    let proposal = net.proposal_of_c(1, MemberState::Cordoned);
    net.isolate_c();
    net.inject(2, 1, Message::Propose(proposal.clone()));
    net.until("committed", |net| net.topology(0).ballot > proposal.ballot);
    assert_eq!(net.topology(0).members[1].state, MemberState::Cordoned);
}

#[test]
fn a_survivor_skips_the_counters_that_a_lost_majority_may_have_used() {
    let mut net = Net::settled();
    let known = net.topology(0).ballot;
    let mut unnoticed = Arc::unwrap_or_clone(net.topology(0));
    unnoticed.ballot.counter += 100;
    net.inject(2, 1, Message::Committed { topology: Arc::new(unnoticed), handed_over: Vec::new() });
    let used = net.topology(1).ballot.counter;
    net.restart(1);
    net.restart(2);
    net.until("committed", |net| net.topology(0).ballot > known);
    assert!(net.topology(0).ballot.counter > used);
}

#[test]
fn an_excluded_coordinator_listens_once_more_and_then_declares_members_down() {
    let mut net = Net::settled();
    let without_a = net.proposal_of_c(0, MemberState::Down);
    net.isolate_c();
    net.inject(2, 1, Message::Propose(without_a.clone()));
    let long_silent = net.clock.now + Duration::from_secs(10);
    net.losing_until(|message| matches!(message, Message::Promise { .. }), |net| net.clock.now >= long_silent);

    let is_acceptance = |message: &Message| matches!(message, Message::Accepted { .. });
    net.losing_until(is_acceptance, |net| net.accepted(0).ballot > without_a.ballot);
    let first = net.accepted(0);
    assert_eq!(first.members[2].state, MemberState::Active, "it may be `a` that was cut off");
    net.losing_until(is_acceptance, |net| net.accepted(0).ballot > first.ballot);
    assert_eq!(net.accepted(0).members[2].state, MemberState::Down);
}

/// A member that missed two changes of the voters could hold a lease that no quorum can end (rule T11, five voters).
#[test]
fn a_vote_moves_only_after_the_voters_were_unchanged_for_a_lease() {
    let mut net = Net::settled();
    let mut two_voters = net.proposal_of_c(2, MemberState::Active);
    Arc::make_mut(&mut two_voters).members[2].has_vote = false;
    net.inject(2, 0, Message::Committed { topology: two_voters, handed_over: Vec::new() });
    let changed = net.clock.now;
    net.until("three voters", |net| net.topology(0).voters().count() == 3);
    assert!(net.clock.now >= changed + Environment::Local.timing().longest_lease);
}

/// `b` has just confirmed the lease of `c`, which may serve until that lease ends (rule W7, leases).
#[test]
fn a_voter_confirms_the_exclusion_of_a_member_only_after_its_lease() {
    let mut net = Net::settled();
    net.isolate_c();
    let proposal = net.proposal_of_c(2, MemberState::Down);
    net.inject(0, 1, Message::Propose(proposal.clone()));
    let limit = net.clock.now + 2 * Environment::Local.timing().longest_lease;
    let confirms =
        |message: &Message| matches!(message, Message::Accepted { ballot, .. } if *ballot == proposal.ballot);
    while !take_all(&net.nodes[1].0, &net.nodes[0].1, 1 << 20, net.clock).iter().any(confirms) {
        assert!(net.clock.now < limit, "the topology is not confirmed");
        net.clock.now = net.clock.now + Duration::from_millis(20);
        net.nodes[1].0.tick(net.clock, 1, &mut Effects::default());
    }
    assert!(!net.nodes[2].0.has_lease(net.clock.now));
}

/// The former process was never a member, so no topology has recorded that it was replaced.
#[test]
fn a_late_hello_does_not_replace_a_member_that_sends_heartbeats() {
    let mut net = Net::settled();
    let before = net.topology(0);
    let (node, name, _) = &net.nodes[2];
    let generation = Generation(1);
    let hello = node.control.lock().hello(node.config(), net.clock.now);
    let late = Message::Hello(Box::new(Hello { generation, topology: None, joining: true, ..hello }));
    net.nodes[0].0.peers().receive(name, generation, late, net.clock, 1, &mut Effects::default());
    net.run_for(Duration::from_secs(5));
    assert_eq!(net.topology(0).members, before.members);
}

#[test]
fn a_leaving_coordinator_stays_until_another_member_has_its_last_commit() {
    let mut net = Net::settled();
    let progress = |net: &Net| net.nodes[0].0.admin().leave_progress();
    net.nodes[0].0.admin().begin_leave(Intent::Restart, net.clock);
    net.until("drained", |net| progress(net).drained);
    let effects = &mut Effects::default();
    net.nodes[0].0.admin().finish_leave(net.clock, effects);
    let knows_exit = |net: &Net, number| net.topology(number).members[0].state == MemberState::Away;
    while !knows_exit(&net, 0) {
        net.clock.now = net.clock.now + Duration::from_millis(20);
        net.nodes.iter().for_each(|(node, ..)| node.tick(net.clock, 1, effects));
        net.carry(effects);
    }
    assert!(!knows_exit(&net, 1) && !progress(&net).gone);
    net.until("gone", |net| progress(net).gone);
    assert!(knows_exit(&net, 1));
}
