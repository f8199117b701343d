//! A read never returns the value of another key or map, nor a value whose write was refused. This holds under any
//! faults: an application may show the value to a user, who must not see another user's data.

use crate::{
    workload::{Entry, Found, Outcome, Read},
    world::{EntryKey, Violation},
};

pub(crate) const NAME: &str = "no_foreign_value";

pub(crate) fn check(key: EntryKey, entry: &Entry, read: &Read) -> Option<Violation> {
    let what = match read.found {
        Found::Nothing => return None,
        Found::Foreign => "a value of another key",
        Found::Value(value) => match entry.write(value).map(|write| write.outcome) {
            None => "a value that nobody wrote",
            Some(Outcome::Refused) => "a value whose write was refused",
            Some(_) => return None,
        },
    };
    Some(Violation::new(NAME, format!("{key:?} returns {what}: {read:?}")))
}
