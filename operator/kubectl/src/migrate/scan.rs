//! One pass over the keys of both sides.

use std::collections::{BTreeSet, VecDeque};

use anyhow::Result;

use super::{fault::Location, pair::Pair, scope::Role};
use crate::replies::FIRST_CURSOR;

/// The keys of one database on one node.
#[derive(Clone, Copy)]
struct Part {
    role: Role,
    database: u32,
    node: usize,
}

pub(super) struct Page {
    pub(super) role: Role,
    pub(super) database: u32,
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
    /// Covers the databases in `only`, or else all.
    pub(super) async fn start(pair: &mut Pair<'_>, roles: &[Role], only: Option<&BTreeSet<u32>>) -> Result<Self> {
        let mut parts = VecDeque::new();
        let mut total = 0;
        for &role in roles {
            let nodes = pair.side(role).node_count();
            let sizes = pair.sizes(role).await?;
            for (database, keys) in
                sizes.into_iter().filter(|(number, _)| only.is_none_or(|only| only.contains(number)))
            {
                total += keys;
                parts.extend((0..nodes).map(|node| Part { role, database, node }));
            }
        }
        let total = pair.plan.scope.prefix.is_empty().then_some(total);
        Ok(Self { parts, cursor: FIRST_CURSOR.to_owned(), scanned: 0, total })
    }

    /// Returns `None` at the end. Reads the same page until [`Self::advance`] is called.
    pub(super) async fn page(&self, pair: &mut Pair<'_>) -> Result<Option<Page>> {
        let scope = &pair.plan.scope;
        let Some(&Part { role, database, node }) = self.parts.front() else { return Ok(None) };
        pair.select(role, database).await?;
        let (next_cursor, mut keys) = pair.side(role).scan(node, &self.cursor, &scope.prefix).await?;
        let scanned = keys.len();
        keys.retain(|key| scope.contains(database, key));
        let skipped = if role == Role::Source { scanned - keys.len() } else { 0 };
        Ok(Some(Page { role, database, keys, scanned, skipped, next_cursor }))
    }

    pub(super) fn advance(&mut self, page: &Page) {
        self.scanned += page.scanned as u64;
        self.cursor.clone_from(&page.next_cursor);
        if self.cursor == FIRST_CURSOR {
            self.parts.pop_front();
        }
    }
}

/// Returns a key of one side that the migration covers, if there is any.
pub(super) async fn any_key(pair: &mut Pair<'_>, role: Role) -> Result<Option<Location>> {
    let mut scan = Scan::start(pair, &[role], None).await?;
    while let Some(mut page) = scan.page(pair).await? {
        if let Some(key) = page.keys.pop() {
            return Ok(Some(Location { database: pair.plan.scope.number_in(role, page.database), key }));
        }
        scan.advance(&page);
    }
    Ok(None)
}
