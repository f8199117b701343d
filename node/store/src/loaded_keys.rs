//! The keys whose rows the nodes load from the database themselves, and how long their cached rows may be used
//! (rule G11, maximum age).

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use mizuya_settings::loads::{Loads, RowKey, Rows};
use mizuya_wire::admin::{CoveredRows, Problem};

use crate::clock::Millis;

/// The templates of `loads.rows`. They apply to database 0 only.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LoadedKeys {
    templates: Vec<Template>,
}

#[derive(Clone, Debug)]
pub struct Template {
    key: RowKey,
    table: String,
    /// The maximum age of cached rows. Zero: unlimited.
    max_age: Duration,
    /// Shared with the same template of earlier and later settings.
    stream: Arc<StreamState>,
}

/// The change stream's last report about one template.
#[derive(Debug, Default)]
struct StreamState {
    /// All changes from before this time have invalidated their keys. 0: none is confirmed.
    confirmed: AtomicU64,
    is_refused: AtomicBool,
}

impl PartialEq for Template {
    fn eq(&self, other: &Self) -> bool {
        self.key == other.key && self.table == other.table && self.max_age == other.max_age
    }
}

impl Eq for Template {}

impl Template {
    pub fn key(&self) -> &RowKey {
        &self.key
    }

    /// Whether the change stream can't invalidate these keys.
    pub fn is_refused(&self) -> bool {
        self.stream.is_refused.load(Ordering::Relaxed)
    }

    pub(crate) fn promises_age(&self) -> bool {
        !self.max_age.is_zero()
    }

    /// Returns the time from which cached rows must not be used, unless the stream confirms more changes.
    #[inline]
    pub fn usable_until(&self) -> Millis {
        match self.stream.confirmed.load(Ordering::Relaxed) {
            _ if self.is_refused() => Millis(0),
            _ if !self.promises_age() => Millis(u64::MAX),
            0 => Millis(0),
            confirmed => Millis(confirmed) + self.max_age,
        }
    }
}

impl LoadedKeys {
    pub const NONE: Self = Self { templates: Vec::new() };

    /// Builds the templates. Those that are also in `former` keep their confirmations from the change stream.
    pub fn new(loads: Option<&Loads>, former: &Self) -> Self {
        let Some(loads) = loads else { return Self::NONE };
        let template = |Rows { key, table, .. }: &Rows| {
            let known = former.templates.iter().find(|known| known.key == *key && known.table == *table);
            let stream = known.map_or_default(|known| known.stream.clone());
            Template { key: key.clone(), table: table.clone(), max_age: loads.max_age, stream }
        };
        Self { templates: loads.rows.iter().map(template).collect() }
    }

    #[inline]
    pub fn is_empty(&self) -> bool {
        self.templates.is_empty()
    }

    #[inline]
    pub fn find(&self, key: &[u8]) -> Option<&Template> {
        self.templates.iter().find(|template| template.key.value_in(key).is_some())
    }

    #[inline]
    pub fn contains(&self, key: &[u8]) -> bool {
        self.find(key).is_some()
    }

    pub fn templates(&self) -> impl Iterator<Item = &Template> {
        self.templates.iter()
    }

    /// Returns the templates whose cached rows are not used because the change stream is too far behind.
    pub fn too_old(&self, now: Millis) -> impl Iterator<Item = &Template> {
        self.templates.iter().filter(move |template| !template.is_refused() && template.usable_until() <= now)
    }

    /// Records a report of the change stream. `confirmed` is a reading of this node's clock.
    pub fn confirm(&self, confirmed: Option<Millis>, covered: &[CoveredRows], refused: &[Problem]) {
        for Template { key, table, stream, .. } in &self.templates {
            let key = key.to_string();
            let is_refused = refused.iter().any(|problem| problem.subject == key);
            stream.is_refused.store(is_refused, Ordering::Relaxed);
            let is_covered = !is_refused && covered.iter().any(|rows| rows.key == key && rows.table == *table);
            if let Some(confirmed) = confirmed.filter(|_| is_covered) {
                stream.confirmed.fetch_max(confirmed.0, Ordering::Relaxed);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn loads(tables: &[&str]) -> Loads {
        let rows = |table: &&str| Rows {
            key: format!("{table}:{{id}}").parse().unwrap(),
            table: (*table).to_owned(),
            columns: Vec::new(),
            ttl: Duration::ZERO,
        };
        Loads { max_age: Duration::from_secs(1), rows: tables.iter().map(rows).collect(), ..Loads::default() }
    }

    #[test]
    fn a_confirmation_holds_only_for_the_templates_that_the_stream_covers() {
        let until = |keys: &LoadedKeys| [b"a:1", b"b:1"].map(|key| keys.find(key).unwrap().usable_until().0);
        let covered = [CoveredRows { key: "a:{id}".to_owned(), table: "a".to_owned() }];
        let first = LoadedKeys::new(Some(&loads(&["a"])), &LoadedKeys::NONE);
        first.confirm(Some(Millis(500)), &covered, &[]);
        let keys = LoadedKeys::new(Some(&loads(&["a", "b"])), &first);
        assert_eq!(until(&keys), [1500, 0]);
        keys.confirm(Some(Millis(700)), &covered, &[]);
        keys.confirm(Some(Millis(600)), &covered, &[]);
        assert_eq!(until(&keys), [1700, 0]);
        keys.confirm(None, &covered, &[Problem { subject: "a:{id}".to_owned(), ..Problem::default() }]);
        assert_eq!(until(&keys), [0, 0]);
    }
}
