//! Counters for one history, or summed over many.

use std::collections::BTreeMap;

#[derive(Clone, Debug, Default)]
pub(crate) struct Statistics {
    pub(crate) promotions: u64,
    pub(crate) eligible_promotions: u64,
    pub(crate) refused_old_ballots: u64,
    pub(crate) competing_proposals: u64,
    pub(crate) resyncs: u64,
    pub(crate) replays: u64,
    pub(crate) expired_leases: u64,
    pub(crate) cancelled_drains: u64,
    pub(crate) rejoins: u64,
    pub(crate) moved_votes: u64,
    pub(crate) starts: u64,
    pub(crate) topologies: u64,
    pub(crate) near_cache_reads: u64,
    pub(crate) replica_reads: u64,
    pub(crate) fetched_replies: u64,
    pub(crate) batched_commands: u64,
    pub(crate) key_lists: u64,
    pub(crate) encoded_messages: u64,
    pub(crate) sent_dictionaries: u64,
    pub(crate) unknown_dictionaries: u64,
    pub(crate) emptied_partitions: u64,
    pub(crate) operations: u64,
    pub(crate) acknowledged: u64,
    pub(crate) unknown: u64,
    /// Keys whose operations have too many orders to try them all.
    pub(crate) undecided: u64,
    pub(crate) faults: BTreeMap<&'static str, u64>,
    /// Longest time without a successful command while clients sent some, in milliseconds.
    pub(crate) longest_unavailable: u64,
    pub(crate) simulated_millis: u64,
}

impl Statistics {
    pub(crate) fn add(&mut self, other: &Self) {
        self.promotions += other.promotions;
        self.eligible_promotions += other.eligible_promotions;
        self.refused_old_ballots += other.refused_old_ballots;
        self.competing_proposals += other.competing_proposals;
        self.resyncs += other.resyncs;
        self.replays += other.replays;
        self.expired_leases += other.expired_leases;
        self.cancelled_drains += other.cancelled_drains;
        self.rejoins += other.rejoins;
        self.moved_votes += other.moved_votes;
        self.starts += other.starts;
        self.topologies += other.topologies;
        self.near_cache_reads += other.near_cache_reads;
        self.replica_reads += other.replica_reads;
        self.fetched_replies += other.fetched_replies;
        self.batched_commands += other.batched_commands;
        self.key_lists += other.key_lists;
        self.encoded_messages += other.encoded_messages;
        self.sent_dictionaries += other.sent_dictionaries;
        self.unknown_dictionaries += other.unknown_dictionaries;
        self.emptied_partitions += other.emptied_partitions;
        self.operations += other.operations;
        self.acknowledged += other.acknowledged;
        self.unknown += other.unknown;
        self.undecided += other.undecided;
        for (fault, times) in &other.faults {
            *self.faults.entry(fault).or_default() += times;
        }
        self.longest_unavailable = self.longest_unavailable.max(other.longest_unavailable);
        self.simulated_millis += other.simulated_millis;
    }

    pub(crate) fn fault_count(&self) -> u64 {
        self.faults.values().sum()
    }

    /// Returns the events that a run of many histories must cover at least once, with their counts.
    pub(crate) fn required(&self) -> [(&'static str, u64); 18] {
        [
            ("promotions", self.promotions),
            ("promotions of eligible copies", self.eligible_promotions),
            ("refused older epochs", self.refused_old_ballots),
            ("competing proposals of a topology", self.competing_proposals),
            ("resyncs", self.resyncs),
            ("replays", self.replays),
            ("expired leases", self.expired_leases),
            ("cancelled drains", self.cancelled_drains),
            ("members that rejoined with their entries", self.rejoins),
            ("votes that moved to another member", self.moved_votes),
            ("reads answered by the near cache", self.near_cache_reads),
            ("reads answered by a replica", self.replica_reads),
            ("replies that another node held", self.fetched_replies),
            ("commands that shared a batch with an earlier one", self.batched_commands),
            ("lists of keys for one member", self.key_lists),
            ("messages that were encoded as protobuf", self.encoded_messages),
            ("trained dictionaries that were sent", self.sent_dictionaries),
            ("messages whose dictionary was unknown", self.unknown_dictionaries),
        ]
    }
}
