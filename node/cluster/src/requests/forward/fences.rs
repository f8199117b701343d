//! Keeps a write that its sender has given up from taking effect after the sender's later commands (rule F5, fencing
//! tokens).

use std::{
    collections::BTreeMap,
    sync::atomic::{AtomicU64, Ordering},
};

use parking_lot::{RwLock, RwLockReadGuard, RwLockWriteGuard};

use crate::{membership::member::Generation, protocol::origin::FencingToken};

/// Maximum number of processes whose highest token is remembered.
const MAX_OWNERS: usize = 4096;

type HighestTokens = BTreeMap<Generation, u64>;

/// This member's token, and the highest one that it has received from each other process.
pub(crate) struct Fences {
    generation: Generation,
    own: AtomicU64,
    highest: RwLock<HighestTokens>,
}

impl Fences {
    pub(crate) fn new(generation: Generation) -> Self {
        Self { generation, own: AtomicU64::new(0), highest: RwLock::default() }
    }

    /// The caller must hold the forward table's lock, so that the tokens on a stream never decrease.
    pub(super) fn own_token(&self) -> FencingToken {
        FencingToken { owner: self.generation, number: self.own.load(Ordering::Acquire) }
    }

    /// Fences off this member's writes in flight. Call it before any command can follow the write that was given up.
    pub(super) fn advance(&self) {
        self.own.fetch_add(1, Ordering::AcqRel);
    }

    /// Records a received token, and returns `None` if its owner has used a higher one. While the guard is held, no
    /// higher token of another process is admitted.
    pub(crate) fn admit(&self, token: FencingToken) -> Option<RwLockReadGuard<'_, HighestTokens>> {
        let mut highest = self.highest.read();
        if token.number > self.highest_of(token.owner, &highest) {
            drop(highest);
            let mut raised = self.highest.write();
            if raised.len() >= MAX_OWNERS {
                raised.pop_first();
            }
            let known = raised.entry(token.owner).or_default();
            *known = token.number.max(*known);
            highest = RwLockWriteGuard::downgrade(raised);
        }
        let is_current = token.number >= self.highest_of(token.owner, &highest);
        let admitted = (is_current || mutant!("fencing_tokens_are_ignored")).then_some(highest);
        // This member's own token rises without the lock.
        debug_assert!(
            token.owner == self.generation
                || admitted.as_ref().is_none_or(|highest| self.highest_of(token.owner, highest) == token.number),
            "rule F5: {token:?} is admitted, and is not the highest known token"
        );
        admitted
    }

    fn highest_of(&self, owner: Generation, highest: &HighestTokens) -> u64 {
        if owner == self.generation {
            return self.own.load(Ordering::Acquire);
        }
        highest.get(&owner).copied().unwrap_or_default()
    }
}
