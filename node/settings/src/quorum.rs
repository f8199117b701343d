//! Quorum rules: how many members must agree, and what a combination of quorums guarantees.
//!
//! There are two kinds. The member quorum decides which side of a network split may continue: it counts voters, as in
//! Raft (rule T3, quorum changes). Read and write quorums R and W count the copies of one key, as in Cassandra
//! (rules Q1 to Q3, reads and quorums; rule W2, acknowledged writes). For example, 3 copies with R = W = 2 overlap in
//! at least one copy, so a read sees every acknowledged write.

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// Maximum number of voters. Further members of a larger cluster don't vote.
pub const MAX_VOTERS: u32 = 5;

/// How many voters must reach each other for any of them to serve reads and writes (`member_count_quorum`).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum MemberQuorum {
    /// A majority of the voters.
    #[default]
    Auto,
    /// A fixed number of voters, at least 1.
    Fixed(u32),
}

const MAX_FIXED: i64 = u32::MAX as i64;

impl MemberQuorum {
    /// The number of voters that are needed, out of `voters`.
    pub fn resolve(self, voters: u32) -> u32 {
        match self {
            Self::Auto => voters / 2 + 1,
            Self::Fixed(n) => n.max(1),
        }
    }

    /// The number of voters while all of these members run (rule T11, five voters; rule U6, four members).
    pub fn voters_among(self, members: u32) -> u32 {
        if self == Self::Auto && members == 4 { 3 } else { members.min(MAX_VOTERS) }
    }

    /// The protobuf form: 0 is auto.
    pub fn to_wire(self) -> u32 {
        match self {
            Self::Auto => 0,
            Self::Fixed(n) => n,
        }
    }

    /// The reverse of [`MemberQuorum::to_wire`].
    pub fn from_wire(n: u32) -> Self {
        if n == 0 { Self::Auto } else { Self::Fixed(n) }
    }
}

impl Serialize for MemberQuorum {
    fn serialize<S: serde::Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        match self {
            Self::Auto => to.serialize_str("auto"),
            Self::Fixed(n) => to.serialize_u32(*n),
        }
    }
}

impl<'de> Deserialize<'de> for MemberQuorum {
    fn deserialize<D: serde::Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        #[derive(Deserialize)]
        #[serde(untagged)]
        enum Raw {
            Number(i64),
            Text(String),
        }
        let quorum = match Raw::deserialize(from)? {
            Raw::Number(n @ 1..=MAX_FIXED) => Ok(Self::Fixed(n as u32)),
            Raw::Text(text) if text == "auto" => Ok(Self::Auto),
            Raw::Number(n) => Err(format!("{n} must be between 1 and {MAX_FIXED}, or auto")),
            Raw::Text(text) => Err(format!("'{text}' must be a number or auto")),
        };
        quorum.map_err(|problem| serde::de::Error::custom(format!("member_count_quorum: {problem}")))
    }
}

/// The guarantee for reads; `docs/guarantees.md` has the details.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::Display)]
#[strum(serialize_all = "kebab-case")]
pub enum Consistency {
    /// Every command takes effect at one moment between its start and its reply.
    Linearizable,
    /// A read sees every acknowledged write. It may also see a write that is then lost with its node.
    ReadAfterWrite,
    /// As `ReadAfterWrite`, but a hot key may be as old as the near cache's TTL.
    BoundedStaleness,
    /// As `ReadAfterWrite`, except in a network split: both sides keep serving, and one side's writes are discarded.
    BestEffort,
}

impl Consistency {
    pub fn of(quorums: Quorums, near_cache_ttl: Duration) -> Self {
        let Quorums { members, read, write, .. } = quorums;
        let copies = quorums.factor.min(members);
        if members <= 1 {
            Self::Linearizable
        } else if quorums.allow_split_brain() {
            Self::BestEffort
        } else if read == 1 && !near_cache_ttl.is_zero() {
            Self::BoundedStaleness
        } else if read + write > copies && (read > 1 || copies == 1) {
            Self::Linearizable
        } else {
            Self::ReadAfterWrite
        }
    }
}

/// The settings that quorum rules apply to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Quorums {
    /// Members that hold keys.
    pub members: u32,
    /// Whether a further member only votes.
    pub has_arbiter: bool,
    /// Copies of each key.
    pub factor: u32,
    /// Copies that confirm a read.
    pub read: u32,
    /// Copies that hold a write before it is acknowledged.
    pub write: u32,
    /// Voters that must be reachable.
    pub member_count: MemberQuorum,
}

impl Quorums {
    /// The number of voters that must be reachable while all members run.
    pub fn member_quorum(&self) -> u32 {
        self.member_count.resolve(self.voters())
    }

    fn voters(&self) -> u32 {
        self.member_count.voters_among(self.members + u32::from(self.has_arbiter))
    }

    /// The number of voters that may fail at once.
    pub fn spare_voters(&self) -> u32 {
        self.voters().saturating_sub(self.member_quorum())
    }

    /// Whether both sides of a network split can have a quorum.
    pub fn allow_split_brain(&self) -> bool {
        2 * self.member_quorum() <= self.voters()
    }

    /// Warnings about valid combinations that survive fewer failures than one would expect. Each says how to fix it.
    pub fn warnings(&self) -> Vec<String> {
        let mut warnings = Vec::new();
        let quorum = self.member_quorum();
        if self.members == 1 {
            warnings.push(
                "a single member loses all keys when it stops, unless it has a volume; use two or more".to_owned(),
            );
        }
        if self.members > 1 && quorum >= self.members + u32::from(self.has_arbiter) {
            warnings.push(format!(
                "{} members with a member quorum of {quorum} survive no failure; use the quorum auto, and three \
                 members or an arbiter",
                self.members
            ));
        }
        if self.members == 2 && quorum == 1 {
            warnings.push(
                "two members with a member quorum of 1 both accept writes during a network split, and the writes of \
                 one side are discarded afterwards; use three members, or an arbiter"
                    .to_owned(),
            );
        }
        if self.members > 2 && self.allow_split_brain() {
            warnings.push(format!(
                "{} members with a member quorum of {quorum} accept writes on both sides of a network split, and the \
                 writes of one side are discarded afterwards; set the quorum to auto",
                self.members
            ));
        }
        if self.factor > 1 && self.write == self.factor && self.members == self.factor {
            warnings.push(format!(
                "a write quorum of {} with {} members refuses writes while any member is down; lower it or add a \
                 member",
                self.write, self.members
            ));
        }
        warnings
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn auto_is_a_majority() {
        let resolved: Vec<u32> = (1..=7).map(|n| MemberQuorum::Auto.resolve(n)).collect();
        assert_eq!(resolved, [1, 2, 2, 3, 3, 4, 4]);
        assert_eq!(MemberQuorum::Fixed(2).resolve(5), 2);
    }

    #[test]
    fn members_without_a_vote_do_not_raise_the_quorum() {
        let quorums =
            Quorums { members: 9, has_arbiter: false, factor: 2, read: 1, write: 1, member_count: MemberQuorum::Auto };
        assert_eq!(quorums.member_quorum(), 3);
    }

    #[test]
    fn the_consistency_follows_from_quorums_and_the_near_cache() {
        for (members, factor, read, write, near_cache_ms, expected) in [
            (1, 2, 1, 1, 0, "linearizable"),
            (2, 2, 1, 1, 0, "read-after-write"),
            (3, 2, 1, 1, 0, "read-after-write"),
            (9, 3, 1, 3, 0, "read-after-write"),
            (3, 2, 1, 1, 100, "bounded-staleness"),
            (3, 3, 2, 2, 100, "linearizable"),
        ] {
            let quorums =
                Quorums { members, has_arbiter: false, factor, read, write, member_count: MemberQuorum::Auto };
            assert_eq!(Consistency::of(quorums, Duration::from_millis(near_cache_ms)).to_string(), expected);
        }
    }

    #[test]
    fn a_quorum_that_is_no_majority_of_the_voters_gets_a_warning() {
        for (members, quorum, is_unsafe) in [(3, 1, true), (4, 2, true), (9, 2, true), (4, 3, false), (9, 3, false)] {
            let quorums = Quorums {
                members,
                has_arbiter: false,
                factor: 2,
                read: 1,
                write: 1,
                member_count: MemberQuorum::Fixed(quorum),
            };
            let warns = quorums.warnings().iter().any(|warning| warning.contains("both sides of a network split"));
            assert_eq!(warns, is_unsafe, "{quorum} of {members}");
        }
    }

    #[test]
    fn two_members_that_need_both_survive_no_failure() {
        let quorums = Quorums {
            members: 2,
            has_arbiter: false,
            factor: 2,
            read: 1,
            write: 1,
            member_count: MemberQuorum::Fixed(2),
        };
        assert!(quorums.warnings()[0].contains("survive no failure"));
        let three =
            Quorums { members: 3, has_arbiter: false, factor: 2, read: 1, write: 1, member_count: MemberQuorum::Auto };
        assert!(three.warnings().is_empty());
    }

    #[test]
    fn a_pair_with_an_arbiter_has_the_guarantees_of_three_members() {
        let pair =
            Quorums { members: 2, has_arbiter: true, factor: 2, read: 1, write: 1, member_count: MemberQuorum::Auto };
        assert_eq!((pair.member_quorum(), pair.warnings()), (2, Vec::new()));
        assert_eq!(Consistency::of(pair, Duration::ZERO), Consistency::ReadAfterWrite);
    }
}
