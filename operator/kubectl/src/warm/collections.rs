//! The commands that copy a hash, set, sorted set or list.
//!
//! No command creates a whole collection only if its key is missing, and a repeated `RPUSH` would duplicate items. So a
//! collection is built under a staging key, counted, and then renamed with `RENAMENX`. Clients never see a part of it,
//! and each step can be repeated after a broken connection.

use redis::{Cmd, cmd};

/// Maximum number of arguments per command. Even, so that no pair is split.
const CHUNK_ARGUMENTS: usize = 1000;
/// TTL of staging keys, which cleans up after an interrupted run.
const STAGING_TTL_MS: u64 = 600_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Hash,
    Set,
    SortedSet,
    List,
}

impl Kind {
    /// Parses the reply to `TYPE`.
    pub(super) fn parse(name: &str) -> Option<Self> {
        match name {
            "hash" => Some(Self::Hash),
            "set" => Some(Self::Set),
            "zset" => Some(Self::SortedSet),
            "list" => Some(Self::List),
            _ => None,
        }
    }

    /// Reads the whole collection with one command, so that the copy is consistent.
    pub(super) fn read(self, key: &[u8]) -> Cmd {
        match self {
            Self::Hash => cmd("HGETALL").arg(key).clone(),
            Self::Set => cmd("SMEMBERS").arg(key).clone(),
            Self::SortedSet => cmd("ZRANGE").arg(key).arg(0).arg(-1).arg("WITHSCORES").clone(),
            Self::List => cmd("LRANGE").arg(key).arg(0).arg(-1).clone(),
        }
    }
}

pub(super) struct Collection<'a> {
    pub(super) kind: Kind,
    pub(super) key: &'a [u8],
    pub(super) ttl_ms: Option<u64>,
    /// The items as [`Kind::read`] returned them.
    pub(super) items: Vec<Vec<u8>>,
    /// Hash fields that expire, with their TTLs in milliseconds.
    pub(super) field_ttls: Vec<(Vec<u8>, u64)>,
}

impl Collection<'_> {
    /// Returns the number of elements. A field with its value, or a member with its score, counts as one.
    pub(super) fn len(&self) -> usize {
        match self.kind {
            Kind::Hash | Kind::SortedSet => self.items.len() / 2,
            Kind::Set | Kind::List => self.items.len(),
        }
    }

    /// Returns the names of a hash's fields, in groups for one command.
    pub(super) fn field_chunks(&self) -> impl Iterator<Item = Vec<&Vec<u8>>> {
        let items = if self.kind == Kind::Hash { &self.items[..] } else { &[] };
        items.chunks(CHUNK_ARGUMENTS).map(|pairs| pairs.iter().step_by(2).collect())
    }

    /// Returns the commands that build the staging key. The last one counts the elements, to detect an eviction in
    /// between.
    pub(super) fn stage(&self, run: u64) -> Vec<Cmd> {
        let staging = staging_key(self.key, run);
        let (add, count) = match self.kind {
            Kind::Hash => ("HSET", "HLEN"),
            Kind::Set => ("SADD", "SCARD"),
            Kind::SortedSet => ("ZADD", "ZCARD"),
            Kind::List => ("RPUSH", "LLEN"),
        };
        let mut commands = vec![cmd("DEL").arg(&staging).clone()];
        for chunk in self.items.chunks(CHUNK_ARGUMENTS) {
            let mut arguments: Vec<&Vec<u8>> = chunk.iter().collect();
            if self.kind == Kind::SortedSet {
                // ZADD takes the score first.
                arguments.chunks_mut(2).for_each(<[_]>::reverse);
            }
            commands.push(cmd(add).arg(&staging).arg(arguments).clone());
            commands.push(cmd("PEXPIRE").arg(&staging).arg(STAGING_TTL_MS).clone());
        }
        commands.push(cmd(count).arg(&staging).clone());
        commands
    }

    /// Returns the commands that give the staged collection its TTLs.
    pub(super) fn expire(&self, run: u64) -> Vec<Cmd> {
        let staging = staging_key(self.key, run);
        let of_field = |(field, ttl): &(Vec<u8>, u64)| {
            cmd("HPEXPIRE").arg(&staging).arg(ttl).arg("FIELDS").arg(1).arg(field).clone()
        };
        let of_key = match self.ttl_ms {
            Some(ttl) => cmd("PEXPIRE").arg(&staging).arg(ttl).clone(),
            None => cmd("PERSIST").arg(&staging).clone(),
        };
        self.field_ttls.iter().map(of_field).chain([of_key]).collect()
    }

    /// Returns the command that renames the staging key to the real key, unless the real key exists.
    pub(super) fn publish(&self, run: u64) -> Cmd {
        cmd("RENAMENX").arg(staging_key(self.key, run)).arg(self.key).clone()
    }

    pub(super) fn discard(&self, run: u64) -> Cmd {
        cmd("DEL").arg(staging_key(self.key, run)).clone()
    }
}

/// Derives a staging key in the same hash slot where possible, so that the rename moves no data between pods.
fn staging_key(key: &[u8], run: u64) -> Vec<u8> {
    let suffix = format!(":warm-{run:x}");
    if key.contains(&b'}') { [key, suffix.as_bytes()].concat() } else { [b"{", key, b"}", suffix.as_bytes()].concat() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_staging_key_has_the_hash_tag_of_its_key() {
        assert_eq!(staging_key(b"cart:7", 255), b"{cart:7}:warm-ff");
        assert_eq!(staging_key(b"{user:7}:cart", 255), b"{user:7}:cart:warm-ff");
    }
}
