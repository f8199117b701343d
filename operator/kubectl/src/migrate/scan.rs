//! One pass over the keys of both sides.

use std::collections::{BTreeSet, VecDeque};

use anyhow::Result;

use super::{
    pair::Pair,
    scope::{Role, Scope},
};
use crate::replies::FIRST_CURSOR;

/// The keys of one database on one node.
#[derive(Clone, Copy)]
struct Part {
    role: Role,
    database: u32,
    node: usize,
}

pub(super) struct Page {
    pub(super) database: u32,
    /// The keys to copy or compare. Of the target's keys, only those that the source lacks.
    pub(super) keys: Vec<Vec<u8>>,
    /// The number of keys that `SCAN` has returned.
    pub(super) scanned: usize,
    /// The number of the source's keys that a cache fills itself.
    pub(super) skipped: usize,
    next_cursor: String,
}

pub(super) struct Scan {
    parts: VecDeque<Part>,
    cursor: String,
    pub(super) scanned: u64,
    /// The number of keys on both sides at the start. Unknown if only a prefix is scanned.
    pub(super) total: Option<u64>,
}

impl Scan {
    /// Starts with the target, so that its extra keys are deleted before their memory is needed.
    pub(super) async fn start(pair: &mut Pair<'_>, scope: &Scope, databases: &BTreeSet<u32>) -> Result<Self> {
        let mut parts = VecDeque::new();
        let mut total = 0;
        for role in [Role::Target, Role::Source] {
            let nodes = pair.side(role).node_count();
            let sizes = pair.sizes(role).await?;
            for (database, keys) in sizes.into_iter().filter(|(number, _)| databases.contains(number)) {
                total += keys;
                parts.extend((0..nodes).map(|node| Part { role, database, node }));
            }
        }
        Ok(Self { parts, cursor: FIRST_CURSOR.to_owned(), scanned: 0, total: scope.prefix.is_empty().then_some(total) })
    }

    /// Returns `None` at the end. Reads the same page until [`Self::advance`] is called.
    pub(super) async fn page(&self, pair: &mut Pair<'_>, scope: &Scope) -> Result<Option<Page>> {
        let Some(&Part { role, database, node }) = self.parts.front() else { return Ok(None) };
        pair.select(role, database).await?;
        let (next_cursor, mut keys) = pair.side(role).scan(node, &self.cursor, &scope.prefix).await?;
        let scanned = keys.len();
        keys.retain(|key| scope.contains(database, key));
        let skipped = if role == Role::Source { scanned - keys.len() } else { 0 };
        if role == Role::Target {
            keys = pair.missing_in_source(database, keys).await?;
        }
        Ok(Some(Page { database, keys, scanned, skipped, next_cursor }))
    }

    pub(super) fn advance(&mut self, page: &Page) {
        self.scanned += page.scanned as u64;
        self.cursor.clone_from(&page.next_cursor);
        if self.cursor == FIRST_CURSOR {
            self.parts.pop_front();
        }
    }
}

/// Returns a database and a key of one side that the migration covers, if there is any.
pub(super) async fn any_key(pair: &mut Pair<'_>, role: Role, scope: &Scope) -> Result<Option<(u32, Vec<u8>)>> {
    for database in pair.sizes(role).await?.into_keys() {
        pair.select(role, database).await?;
        for node in 0..pair.side(role).node_count() {
            let mut cursor = FIRST_CURSOR.to_owned();
            loop {
                let (next, keys) = pair.side(role).scan(node, &cursor, &scope.prefix).await?;
                if let Some(key) = keys.into_iter().find(|key| scope.contains(database, key)) {
                    return Ok(Some((scope.number_in(role, database), key)));
                }
                if next == FIRST_CURSOR {
                    break;
                }
                cursor = next;
            }
        }
    }
    Ok(None)
}
