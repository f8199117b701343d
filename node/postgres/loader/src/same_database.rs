//! Checks that rows come from the database whose changes are streamed (rule G8, token before query). No IO.
//!
//! Both sides report [`DATABASE_IDENTITY`](mizuya_postgres::DATABASE_IDENTITY). A restart of the server changes it, so
//! the stream's report counts only while the stream is connected.

use std::time::Duration;

use tokio::time::Instant;

/// The invalidation pod repeats its report every second.
const REPORT_LIFETIME: Duration = Duration::from_secs(3);

#[derive(Default)]
pub(crate) struct SameDatabase {
    /// The database of the change stream, and when it was reported.
    streamed: Option<(String, Instant)>,
    /// The database that has answered the last query.
    pub(crate) queried: Option<String>,
}

impl SameDatabase {
    /// `identity` is empty while the stream has no connection.
    pub(crate) fn record_streamed(&mut self, identity: String, now: Instant) {
        self.streamed = (!identity.is_empty()).then_some((identity, now));
    }

    pub(crate) fn differs(&self, now: Instant) -> bool {
        let both = self.streamed.as_ref().zip(self.queried.as_ref());
        both.is_some_and(|((streamed, at), queried)| streamed != queried && now < *at + REPORT_LIFETIME)
    }
}
