//! Memory quotas for key prefixes (`max_memory` of a rule), so that no application takes more than its share.
//!
//! Each store counts the bytes of its groups of keys. This module keeps the sums over all partitions.

use std::{collections::BTreeMap, sync::Arc};

use mizuya_store::{
    entries::{Groups, Store},
    rules::EvictionRules,
};
use smallvec::SmallVec;

use crate::{
    budget::{account::Account, pinned_room::Room},
    protocol::message::MatchedRules,
};

/// Bytes of each group in one partition.
pub(crate) type GroupBytes = SmallVec<u64, 4>;

pub(crate) struct Quotas {
    groups: Arc<Groups>,
    /// One account per group.
    accounts: Vec<Account>,
}

impl Quotas {
    pub(super) fn new(EvictionRules { groups, limits }: EvictionRules) -> Self {
        Self { groups: Arc::new(groups), accounts: limits.into_iter().map(Account::new).collect() }
    }

    /// Returns new quotas if the groups have changed. Otherwise updates the limits in place, and returns `None`.
    pub(super) fn changed(&self, rules: EvictionRules) -> Option<Self> {
        if rules.groups == *self.groups {
            self.accounts.iter().zip(rules.limits).for_each(|(account, limit)| account.set_budget(limit));
            return None;
        }
        Some(Self::new(rules))
    }

    /// Returns a bitmap of the rules that have matched a key on this node.
    pub(crate) fn matched_rules(&self) -> MatchedRules {
        let mut bits = MatchedRules::default();
        for (number, _) in self.groups.matches().enumerate().filter(|(_, (_, has_matched))| *has_matched) {
            if let Some(word) = bits.get_mut(number / 64) {
                *word |= 1 << (number % 64);
            }
        }
        bits
    }

    /// Returns the prefixes of the rules that have matched no key on any member.
    pub(crate) fn unmatched_prefixes(&self, members: &[MatchedRules]) -> Vec<String> {
        let has = |bits: &MatchedRules, number: usize| {
            bits.get(number / 64).is_none_or(|word| word >> (number % 64) & 1 == 1)
        };
        let rules = self.groups.matches().enumerate();
        let unmatched = rules.filter(|(number, _)| !members.iter().any(|bits| has(bits, *number)));
        unmatched.map(|(_, (prefix, _))| String::from_utf8_lossy(prefix).into_owned()).collect()
    }

    /// Starts counting the groups in a partition that doesn't count them yet. Returns the number of entries visited.
    pub(crate) fn enter(&self, store: &mut Store) -> usize {
        if self.are_counted_by(store) {
            return 0;
        }
        store.count_groups(&self.groups);
        self.charge(&[], store);
        store.len()
    }

    pub(crate) fn groups(&self) -> Arc<Groups> {
        self.groups.clone()
    }

    pub(crate) fn are_counted_by(&self, store: &Store) -> bool {
        store.accounting.counts(&self.groups)
    }

    /// Charges what each group of a partition has gained or lost. A partition that still counts former groups is
    /// charged as a whole when it [enters](Self::enter).
    pub(super) fn charge(&self, before: &[u64], store: &Store) {
        if !self.are_counted_by(store) {
            return;
        }
        let before = before.iter().copied().chain(std::iter::repeat(0));
        for ((account, after), before) in self.accounts.iter().zip(store.accounting.group_bytes()).zip(before) {
            account.charge(*after as i64 - before as i64);
        }
    }

    /// Whether a group must evict.
    pub(crate) fn are_exceeded(&self) -> bool {
        self.evictable_excess().any(|excess| excess > 0)
    }

    /// Returns each group's bytes above its limit. A pinned group has none, because it refuses writes instead.
    fn evictable_excess(&self) -> impl Iterator<Item = u64> {
        let accounts = self.accounts.iter().zip(self.groups.pinned_groups());
        accounts.map(|(account, is_pinned)| if is_pinned { 0 } else { account.excess() })
    }

    pub(crate) fn pinned_accounts(&self) -> impl Iterator<Item = &Account> {
        let accounts = self.accounts.iter().zip(self.groups.pinned_groups());
        accounts.filter_map(|(account, is_pinned)| is_pinned.then_some(account))
    }

    /// Returns the room in a pinned key's quota.
    pub(crate) fn room(&self, map: &[u8], key: &[u8]) -> Room {
        let account = self.groups.of(map, key).map(|group| &self.accounts[group]);
        account.map_or(Room::UNLIMITED, |account| Room::in_budget(account.bytes(), account.budget()))
    }

    /// Returns the bytes that a partition must free in each group, as one of `nonempty_partitions` partitions on this
    /// node. The partition keeps its share of the limit: the excess may be in replicas, which only their primaries can
    /// evict.
    pub(crate) fn surplus(&self, store: &Store, nonempty_partitions: usize) -> GroupBytes {
        let share = |account: &Account| account.budget() / nonempty_partitions.max(1) as u64;
        let above_share = |(account, bytes): (&Account, &u64)| bytes.saturating_sub(share(account));
        let above_shares = self.accounts.iter().zip(store.accounting.group_bytes()).map(above_share);
        above_shares.zip(self.evictable_excess()).map(|(bytes, excess)| bytes.min(excess)).collect()
    }

    /// Returns the bytes of the groups with a prefix.
    pub(crate) fn bytes_of(&self, prefix: &str) -> u64 {
        let groups = self.groups.prefixes().zip(&self.accounts);
        groups.filter(|(own, _)| *own == prefix).map(|(_, account)| account.bytes()).sum()
    }

    /// Returns the bytes of the groups by prefix. Several maps may share a prefix.
    pub(super) fn bytes(&self) -> BTreeMap<String, u64> {
        let mut bytes = BTreeMap::new();
        for (prefix, account) in self.groups.prefixes().zip(&self.accounts) {
            *bytes.entry(String::from_utf8_lossy(prefix).into_owned()).or_default() += account.bytes();
        }
        bytes
    }
}
