//! Reads the keys of a long script in one round, after an attempt has found out which they are (rule C6, scripts).
//!
//! This is the reconnaissance query of Calvin (Thomson et al., 2012). The reads take their locks in the new attempt, so
//! their replies stay true until the script itself writes their keys.

use std::collections::BTreeMap;

use bytes::Bytes;
use mizuya_store::resp::Reply;

use super::{
    attempt::Read,
    router::{Part, Router},
};

/// The replies that a script has not asked for yet, by key.
pub(super) struct Prefetched(BTreeMap<Bytes, Vec<(Read, Reply)>>);

impl Prefetched {
    /// Repeats the reads of the previous attempt, if that was too slow. Keeps no error, which may be temporary.
    pub(super) async fn read(router: &mut Router) -> Self {
        let mut replies = BTreeMap::<_, Vec<_>>::new();
        if router.attempt.is_some() && !router.scouted.is_empty() {
            let reads = router.scouted.clone();
            let part =
                |read: &Read| Part { partition: read.partition, database: read.database, args: read.args.clone() };
            let answered = router.scatter(reads.iter().map(part).collect()).await;
            for (read, reply) in reads.into_iter().zip(answered).filter(|(_, reply)| !reply.is_error()) {
                replies.entry(read.key.clone()).or_default().push((read, reply));
            }
        }
        Self(replies)
    }

    /// Removes the reply to a read. Each is used once, because `SRANDMEMBER` and its kind vary.
    pub(super) fn take(&mut self, read: &Read) -> Option<Reply> {
        let replies = self.0.get_mut(&read.key)?;
        let position = replies.iter().position(|(prefetched, _)| prefetched == read)?;
        Some(replies.remove(position).1)
    }

    /// Drops the replies that a write may change. A write without keys may change any.
    pub(super) fn invalidate<'a>(&mut self, written: impl Iterator<Item = &'a [u8]>) {
        if written.inspect(|key| _ = self.0.remove(*key)).count() == 0 {
            self.0.clear();
        }
    }
}
