//! Once a write or a removal is acknowledged, the previous value is never read again. No value is read after its TTL.
//! Otherwise a session that was logged out comes back.

use crate::{
    workload::{Entry, Found, Read, Rules, Write},
    world::{EntryKey, Violation},
};

pub(crate) const NAME: &str = "no_stale_read";

pub(crate) fn check(key: EntryKey, entry: &Entry, read: &Read, rules: &Rules) -> Option<Violation> {
    let Found::Value(value) = read.found else { return None };
    let visible_by = entry.visible_by(value);
    let known = |w: &&Write| w.acknowledged().is_some_and(|at| rules.must_see(read, at, w.via));
    let newer = entry.writes.iter().filter(known).find(|w| w.invoked > visible_by);
    if let Some(newer) = newer {
        let what = if newer.value.is_some() { "an old value" } else { "a deleted value" };
        return Some(Violation::new(NAME, format!("{key:?} returns {what}: {read:?} after {newer:?}")));
    }
    let ttl = entry.write(value).and_then(|write| write.ttl)?;
    let expired = visible_by.saturating_add(ttl + ttl / 100 + rules.extra_lifetime);
    (read.invoked > expired)
        .then(|| Violation::new(NAME, format!("{key:?} should have expired at {expired} at the latest: {read:?}")))
}
