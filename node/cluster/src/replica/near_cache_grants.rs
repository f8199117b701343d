//! Tracks which members may keep this partition's keys in their near cache, and which must be notified of a change
//! (rule C4, near cache).

use std::time::Duration;

use bytes::Bytes;
use mizuya_store::{clock::Millis, entries::mix};

use crate::membership::member::MemberName;

/// Beyond this many grants, the oldest gets no more notifications: its near cache entry simply expires.
const MAX_GRANTS: usize = 64;

#[derive(Default)]
pub(crate) struct NearCacheGrants {
    grants: Vec<Grant>,
    /// The longest TTL of a near cache entry.
    ttl: Duration,
    /// Granted keys that have changed since the last notification. `None` stands for all keys.
    changed: Vec<Option<Bytes>>,
}

struct Grant {
    hash: u64,
    to: MemberName,
    until: Millis,
    /// No further change is reported to the member before this time. Otherwise a constantly written key would never
    /// stay in the near cache.
    quiet: Millis,
}

impl NearCacheGrants {
    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.grants.is_empty()
    }

    pub(crate) fn add(&mut self, key: &[u8], to: &MemberName, until: Millis, ttl: Duration) {
        self.ttl = ttl;
        let hash = hash_key(key);
        if let Some(known) = self.grants.iter_mut().find(|grant| grant.hash == hash && grant.to == *to) {
            known.until = known.until.max(until);
            return;
        }
        if self.grants.len() == MAX_GRANTS {
            self.grants.remove(0);
        }
        self.grants.push(Grant { hash, to: to.clone(), until, quiet: Millis::default() });
    }

    /// Records a change of a key, or of all keys for `None`, if a member may have cached it.
    pub(super) fn note_change(&mut self, key: Option<&[u8]>) {
        let hash = key.map(hash_key);
        let has_grant = self.grants.iter().any(|grant| hash.is_none_or(|hash| grant.hash == hash));
        if has_grant && !self.changed.iter().any(|known| known.as_deref() == key) {
            self.changed.push(key.map(Bytes::copy_from_slice));
        }
    }

    /// Takes the due invalidations, each as the member to notify and the changed key. Also drops expired grants.
    pub(crate) fn take_due(&mut self, now: Millis) -> Vec<(MemberName, Option<Bytes>)> {
        self.grants.retain(|grant| now < grant.until.max(grant.quiet));
        let mut due = Vec::new();
        for key in std::mem::take(&mut self.changed) {
            let hash = key.as_deref().map(hash_key);
            for grant in self.grants.iter_mut().filter(|grant| hash.is_none_or(|hash| grant.hash == hash)) {
                if now < grant.until && now >= grant.quiet {
                    grant.quiet = now + self.ttl;
                    due.push((grant.to.clone(), key.clone()));
                }
            }
        }
        due.sort();
        due.dedup();
        due
    }
}

pub(crate) fn hash_key(key: &[u8]) -> u64 {
    let word = |part: &[u8]| part.iter().fold(0, |word, byte| word << 8 | u64::from(*byte));
    key.chunks(8).fold(mix(key.len() as u64), |hash, part| mix(hash ^ word(part)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_primary_remembers_a_limited_number_of_grants_until_they_expire() {
        let at = |millis| Millis(10_000 + millis);
        let name = |number: u64| MemberName::from(format!("member-{}", number % 3).as_str());
        let add = |grants: &mut NearCacheGrants, key: u64, member, until| {
            grants.add(&key.to_be_bytes(), &name(member), at(until), Duration::from_millis(100));
        };
        let told = |grants: &mut NearCacheGrants, key: Option<u64>, now| {
            grants.note_change(key.map(u64::to_be_bytes).as_ref().map(|key| &key[..]));
            grants.take_due(at(now)).into_iter().map(|(member, _)| member).collect::<Vec<_>>()
        };
        let grants = &mut NearCacheGrants::default();
        let all = 2 * MAX_GRANTS as u64;
        for number in 0..all {
            add(grants, number, number, number);
            add(grants, number, number, number);
        }
        assert_eq!(grants.grants.len(), MAX_GRANTS);
        assert_eq!(told(grants, Some(1), 0), [], "the oldest ones are forgotten");
        assert_eq!(told(grants, Some(all - 1), 0), [name(all - 1)]);
        assert_eq!(told(grants, Some(all - 1), 0), [], "once");
        add(grants, all - 1, all - 1, all + 50);
        assert_eq!(told(grants, Some(all - 1), 99), [], "within one TTL");
        assert_eq!(told(grants, Some(all - 1), 100), [name(all - 1)]);
        add(grants, all, 0, all);
        add(grants, all, 1, all);
        assert_eq!(told(grants, Some(all), 0), [name(0), name(1)]);
        assert_eq!(told(grants, None, all - 3), [name(0), name(1)], "the others have ended or know");
        assert_eq!(told(grants, None, all + 1000), []);
        assert!(grants.is_empty());
    }
}
