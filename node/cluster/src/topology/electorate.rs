//! Selects the voters (rule T11, five voters; rule V1, lost voters). With up to five members, all vote, except one of
//! four. In a larger cluster, five voters confirm leases and decide on topologies, so that the cost of an idle cluster
//! grows linearly with its size, not quadratically. A member that is down loses its vote, and can regain it when it
//! returns.

use std::collections::BTreeSet;

use mizuya_settings::quorum::{MAX_VOTERS, MemberQuorum};

use super::Topology;
use crate::membership::member::{Intent, Member, MemberId, MemberName, MemberState};

/// The maximum number of voters. There is one more while a vote is being transferred.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MaxVoters(pub usize);

impl Default for MaxVoters {
    /// Enough to survive two simultaneous failures. A voter that is down is soon replaced.
    fn default() -> Self {
        Self(5)
    }
}

impl Topology {
    /// Whether all members vote, apart from those that are joining or down.
    pub fn all_vote(&self) -> bool {
        self.members
            .iter()
            .all(|member| member.has_vote || matches!(member.state, MemberState::Joining | MemberState::Down))
    }

    /// Returns the size of the cluster: all members, running or not, except joining ones (rule T6, generations).
    pub(crate) fn size(&self) -> usize {
        self.members.iter().filter(|member| member.state != MemberState::Joining).count()
    }

    /// Whether the cluster has two members, and the quorum `auto` (rule T17, pairs).
    fn is_pair(&self) -> bool {
        self.live.member_quorum == MemberQuorum::Auto && self.size() == 2
    }

    /// Returns the number of voter seats. Four voters need a quorum of three, so they would not survive the loss of a
    /// zone with two of them (rule U6, four members). A single node needs no arbiter (rule T17, pairs).
    fn seats(&self, max_voters: MaxVoters) -> MaxVoters {
        let is_arbiter = |member: &Member| member.is_arbiter && member.state != MemberState::Joining;
        if self.is_pair() && self.members.iter().any(is_arbiter) && !mutant!("single_node_needs_its_arbiter") {
            return MaxVoters(1);
        }
        let seats = self.live.member_quorum.voters_among(self.size() as u32) as usize;
        if seats < self.size().min(MAX_VOTERS as usize) && !mutant!("all_of_four_members_vote") {
            MaxVoters(seats.min(max_voters.0))
        } else {
            max_voters
        }
    }

    /// Whether there are more members than voter seats.
    pub(crate) fn some_vote_for_all(&self, max_voters: MaxVoters) -> bool {
        let max_voters = self.seats(max_voters);
        self.size() > max_voters.0 || self.voters().count() > max_voters.0
    }

    /// Returns the minimum number of voters to keep when members that are down lose their votes. With a single voter, a
    /// cut-off member and a restarted one together would have as good a claim as that voter.
    fn fewest_voters(&self) -> usize {
        match self.live.member_quorum {
            MemberQuorum::Fixed(members) => members.max(2) as usize,
            MemberQuorum::Auto => 2,
        }
    }

    /// Whether a member that is down may lose its vote. With a quorum of 1 that has no benefit.
    fn may_end_a_vote(&self) -> bool {
        self.quorum > 1 && self.voters().count() > self.fewest_voters() && !mutant!("who_is_down_keeps_its_vote")
    }

    /// Whether all other members send regular heartbeats to this member, and expect its answers.
    pub(crate) fn hears_all(&self, name: &MemberName) -> bool {
        self.all_vote() || self.has_vote(name)
    }

    /// Whether two members exchange regular heartbeats.
    pub(crate) fn are_in_touch(&self, one: &Member, other: &Member) -> bool {
        one.id == other.id || one.has_vote || other.has_vote || self.all_vote()
    }

    /// Whether all voter seats are taken.
    pub(crate) fn is_full(&self, max_voters: MaxVoters) -> bool {
        self.voters().count() >= self.seats(max_voters).0
    }

    /// Whether some non-voter is due to become a voter.
    pub(crate) fn has_candidate(&self, max_voters: MaxVoters) -> bool {
        let max_voters = self.seats(max_voters);
        let elected = electorate(&self.members, max_voters);
        self.members.iter().any(|member| !member.has_vote && elected.contains(&member.id))
    }

    /// Whether a single voter is about to get a second one. That member needs no lease until then, so it must not
    /// become a primary (rule T17, pairs).
    pub(crate) fn awaits_second_voter(&self, max_voters: MaxVoters) -> bool {
        self.voters().count() == 1 && self.has_candidate(max_voters)
    }

    /// Ends the vote of the member of a pair that is away or down, so that the other goes on. With a quorum of 2, such
    /// a topology is only committed if that member accepts it, or has certainly exited (rule T17, pairs).
    pub(crate) fn excuse_partner(&mut self) {
        let is_alone = self.is_pair() && self.voters().filter(|member| member.state.is_live()).count() == 1;
        if is_alone && self.quorum > 1 && !mutant!("missing_partner_keeps_its_vote") {
            self.members.iter_mut().for_each(|member| member.has_vote &= member.state.is_live());
        }
    }

    /// Chooses the voters of a new cluster.
    pub(crate) fn elect(&mut self, max_voters: MaxVoters) {
        let max_voters = self.seats(max_voters);
        let elected = electorate(&self.members, max_voters);
        self.members.iter_mut().for_each(|member| member.has_vote = elected.contains(&member.id));
        self.quorum = self.wanted_quorum(max_voters);
        debug_assert!(
            self.live.member_quorum != MemberQuorum::Auto || self.size() != 4 || elected.len() <= 3,
            "rule U6: all four members vote"
        );
    }

    /// Takes one step toward the ideal set of voters. A running voter is removed after its successor is added, so a
    /// live quorum stays live. A voter that is down is removed first: an extra vote would raise the quorum, and the
    /// successor may have failed with it.
    pub(crate) fn move_vote(&mut self, max_voters: MaxVoters) {
        let max_voters = self.seats(max_voters);
        let elected = electorate(&self.members, max_voters);
        let voters = self.voters().count();
        let missing = self.members.iter().position(|member| !member.has_vote && elected.contains(&member.id));
        let surplus = self.members.iter().filter(|member| member.has_vote && !elected.contains(&member.id));
        let surplus = surplus.min_by_key(|member| (member.state.is_live(), member.id)).map(|member| member.id);
        let is_down = |id: &MemberId| self.member(*id).is_some_and(|member| member.state == MemberState::Down);
        let down = surplus.filter(is_down).filter(|_| self.may_end_a_vote());
        let loser = if voters > max_voters.0 || voters == max_voters.0 && down.is_some() {
            surplus
        } else if let Some(at) = missing {
            self.members[at].has_vote = true;
            None
        } else {
            down
        };
        self.members.iter_mut().filter(|member| Some(member.id) == loser).for_each(|member| member.has_vote = false);
    }

    /// Transfers all votes in one step from exited members to running ones. Only safe once no other quorum can decide
    /// (rule V2, silent voters).
    pub(crate) fn move_all_votes(&mut self, max_voters: MaxVoters) {
        let max_voters = self.seats(max_voters);
        let elected = electorate(&self.members, max_voters);
        self.members.iter_mut().filter(|member| elected.contains(&member.id)).for_each(|member| member.has_vote = true);
        let is_surplus = |member: &Member| member.has_vote && member.state == MemberState::Down;
        while self.may_end_a_vote()
            && let Some(at) = self.members.iter().position(is_surplus)
        {
            self.members[at].has_vote = false;
        }
    }
}

/// Returns the ideal voters: spread over zones and machines first, then preferring members with data, then
/// current voters, then earlier joiners.
fn electorate(members: &[Member], MaxVoters(max_voters): MaxVoters) -> BTreeSet<MemberId> {
    let mut elected: Vec<&Member> = Vec::with_capacity(max_voters);
    let can_vote = |member: &&Member| match member.state {
        MemberState::Active | MemberState::Cordoned => true,
        // A restarting member keeps its vote, because it returns soon.
        MemberState::Away | MemberState::Leaving(Intent::Restart) => member.has_vote,
        MemberState::Joining | MemberState::Leaving(Intent::Depart) | MemberState::Down => false,
    };
    while elected.len() < max_voters {
        let voters_in = |zone: &str| elected.iter().filter(|member| member.zone == zone).count();
        let voters_on = |machine: &str| elected.iter().filter(|member| member.machine == machine).count();
        let rank = |member: &&Member| {
            (voters_in(&member.zone), voters_on(&member.machine), member.is_arbiter, !member.has_vote, member.id)
        };
        let others = members.iter().filter(can_vote).filter(|member| elected.iter().all(|known| known.id != member.id));
        let Some(next) = others.min_by_key(rank) else {
            break;
        };
        elected.push(next);
    }
    elected.into_iter().map(|member| member.id).collect()
}

#[cfg(test)]
mod tests {

    use super::*;
    use crate::membership::member::Past;
    use crate::{
        membership::member::{Generation, ProtocolRange},
        topology::{Assignment, Ballot, ClusterId, LiveSettings},
    };

    fn cluster(members: u32, zones: u32) -> Topology {
        let member = |number: u32| Member {
            id: MemberId(number),
            name: MemberName::from(format!("node-{number}").as_str()),
            generation: Generation(u64::from(number)),
            state: MemberState::Active,
            has_vote: true,
            client_port: 3320,
            peer_port: 3322,
            zone: (number % zones).to_string(),
            machine: String::new(),
            is_arbiter: false,
            has_volume: false,
            past: Past::default(),
            protocols: ProtocolRange::SUPPORTED,
        };
        let live = LiveSettings::default();
        Topology {
            cluster: ClusterId(1),
            ballot: Ballot::default(),
            hash_seed: 0,
            live,
            quorum: 1,
            next_member: members,
            members: (0..members).map(member).collect(),
            partitions: vec![Assignment::default()],
            closed: false,
            queued_builds: 0,
        }
    }

    fn voters(topology: &Topology) -> Vec<u32> {
        topology.voters().map(|member| member.id.0).collect()
    }

    /// Moves votes until nothing changes. Quorums before and after each step must have a voter in common.
    fn settle(topology: &mut Topology) -> usize {
        for steps in 0.. {
            let before = topology.clone();
            topology.move_vote(MaxVoters::default());
            topology.quorum = topology.wanted_quorum(MaxVoters::default());
            if *topology == before {
                return steps;
            }
            let all: BTreeSet<u32> = voters(&before).into_iter().chain(voters(topology)).collect();
            assert!((before.quorum + topology.quorum) as usize > all.len(), "{before:?} {topology:?}");
        }
        unreachable!()
    }

    #[test]
    fn five_of_many_vote_and_are_spread_over_zones() {
        let mut small = cluster(5, 1);
        small.elect(MaxVoters::default());
        assert!(small.all_vote());
        let mut large = cluster(100, 3);
        large.elect(MaxVoters::default());
        assert_eq!(voters(&large), [0, 1, 2, 3, 4]);
        assert_eq!((large.quorum, settle(&mut large)), (3, 0));
    }

    #[test]
    fn votes_move_one_by_one() {
        let mut topology = cluster(9, 3);
        topology.quorum = topology.wanted_quorum(MaxVoters::default());
        assert_eq!((settle(&mut topology), voters(&topology)), (4, vec![0, 1, 2, 3, 4]));
        // The vote goes to a zone that has only one voter.
        topology.members[1].state = MemberState::Down;
        assert_eq!((settle(&mut topology), voters(&topology)), (2, vec![0, 2, 3, 4, 5]));
        topology.members[2].state = MemberState::Away;
        topology.members[3].state = MemberState::Leaving(Intent::Depart);
        assert_eq!((settle(&mut topology), voters(&topology)), (2, vec![0, 2, 4, 5, 6]));
    }

    #[test]
    fn a_vote_ends_if_nobody_can_take_it() {
        let mut topology = cluster(6, 1);
        topology.elect(MaxVoters::default());
        topology.members[5].state = MemberState::Down;
        topology.members[4].state = MemberState::Down;
        assert_eq!((settle(&mut topology), voters(&topology)), (1, vec![0, 1, 2, 3]));
    }

    #[test]
    fn replacing_a_voter_that_is_down_never_raises_the_quorum() {
        for members in [4, 6, 9] {
            let mut topology = cluster(members, 3);
            topology.elect(MaxVoters::default());
            let quorum = topology.quorum;
            topology.members[0].state = MemberState::Down;
            for _ in 0..2 {
                topology.move_vote(MaxVoters::default());
                assert_eq!(topology.wanted_quorum(MaxVoters::default()), quorum);
            }
        }
    }

    /// Checks the `auto` quorum and the voters as members are lost one by one, and after all have returned.
    #[test]
    fn who_is_down_has_no_vote_until_it_is_back() {
        for (members, expected) in
            [(2, [(2, 2), (2, 2)]), (3, [(2, 2), (2, 2)]), (4, [(2, 3), (2, 2)]), (5, [(3, 4), (2, 3)])]
        {
            let mut topology = cluster(members, 1);
            topology.elect(MaxVoters::default());
            for (lost, expected) in expected.into_iter().enumerate() {
                topology.members[lost].state = MemberState::Down;
                settle(&mut topology);
                assert_eq!((topology.quorum, topology.voters().count()), expected, "{lost} lost of {members}");
            }
            topology.members.iter_mut().for_each(|member| member.state = MemberState::Active);
            settle(&mut topology);
            assert_eq!(topology.voters().count(), if members == 4 { 3 } else { members as usize });
        }
    }

    #[test]
    fn no_more_votes_end_than_leave_a_fixed_quorum() {
        let mut topology = cluster(5, 1);
        topology.live.member_quorum = MemberQuorum::Fixed(4);
        topology.elect(MaxVoters::default());
        topology.members[0].state = MemberState::Down;
        topology.members[1].state = MemberState::Down;
        settle(&mut topology);
        assert_eq!((topology.quorum, topology.voters().count()), (4, 4));
    }
}
