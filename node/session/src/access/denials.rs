//! The latest refused logins and commands, for `ACL LOG`.

use std::{
    collections::VecDeque,
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

use mizuya_store::{clock::Millis, resp::Reply};
use parking_lot::Mutex;

use crate::log_limit::LogLimit;

/// The same limit as in Redis.
const MAX_DENIALS: usize = 128;
/// Longer names and keys are truncated.
const MAX_TEXT: usize = 128;
/// A repeat of a denial within this time increments its count instead of adding an entry.
const GROUP_FOR: Duration = Duration::from_mins(1);
const LOG_EVERY: Duration = Duration::from_secs(10);

#[derive(Debug)]
struct Denial {
    id: u64,
    /// `auth`, `command`, `key`, `channel` or `database`.
    reason: &'static str,
    object: String,
    user: String,
    client: String,
    count: u64,
    first: Millis,
    last: Millis,
}

#[derive(Default)]
pub(crate) struct Denials {
    latest: Mutex<VecDeque<Denial>>,
    count: AtomicU64,
    log_limit: LogLimit,
}

impl Denials {
    /// Returns the number of denials since the process started. `ACL LOG RESET` doesn't reset it.
    pub(super) fn count(&self) -> u64 {
        self.count.load(Ordering::Relaxed)
    }

    pub(crate) fn add(&self, reason: &'static str, object: &[u8], user: &[u8], client: String, now: Millis) {
        let id = self.count.fetch_add(1, Ordering::Relaxed);
        let text = |bytes: &[u8]| String::from_utf8_lossy(&bytes[..bytes.len().min(MAX_TEXT)]).into_owned();
        let object = text(object);
        let user = text(user);
        if self.log_limit.allows(now, LOG_EVERY) {
            // The object is not logged, because it may be a key.
            tracing::warn!(reason, user, "a client's request was refused; see ACL LOG for recent denials");
        }
        let mut latest = self.latest.lock();
        let same = latest.iter().position(|denial| {
            denial.reason == reason && denial.object == object && denial.user == user && now < denial.last + GROUP_FOR
        });
        let denial = match same.and_then(|at| latest.remove(at)) {
            Some(same) => Denial { count: same.count + 1, client, last: now, ..same },
            None => Denial { id, reason, object, user, client, count: 1, first: now, last: now },
        };
        latest.push_front(denial);
        latest.truncate(MAX_DENIALS);
    }

    pub(crate) fn clear(&self) {
        self.latest.lock().clear();
    }

    /// Lists the denials, newest first. `wall` is the current Unix time in milliseconds.
    pub(crate) fn list(&self, count: usize, now: Millis, wall: u64) -> Reply {
        let text = |text: &str| Reply::text(text);
        let at = |time: Millis| Reply::Integer(wall.saturating_sub(now.since(time)) as i64);
        let entry = |denial: &Denial| {
            let age = now.since(denial.last) as f64 / 1000.0;
            Reply::Map(vec![
                (text("count"), Reply::Integer(denial.count as i64)),
                (text("reason"), text(denial.reason)),
                (text("context"), text("toplevel")),
                (text("object"), text(&denial.object)),
                (text("username"), text(&denial.user)),
                (text("age-seconds"), text(&age.to_string())),
                (text("client-info"), text(denial.client.trim_end())),
                (text("entry-id"), Reply::Integer(denial.id as i64)),
                (text("timestamp-created"), at(denial.first)),
                (text("timestamp-last-updated"), at(denial.last)),
            ])
        };
        Reply::Array(self.latest.lock().iter().take(count).map(entry).collect())
    }
}
