//! The commands that the proxy needs from a cache.

use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use mizuya_wire::fill::{Fetched, LeaseCommand};

/// A command has failed, for example because the cluster has no quorum.
#[derive(Clone, Copy, Debug, thiserror::Error)]
#[error("the cache is unavailable")]
pub struct Unavailable;

pub type StorageResult<'a, T> = BoxFuture<'a, Result<T, Unavailable>>;

/// A method has the semantics of the command that it names.
pub trait Storage: Send + Sync + 'static {
    /// `GET`.
    fn get(&self, key: Bytes) -> StorageResult<'_, Option<Bytes>>;
    /// `PSETEX`.
    fn set(&self, key: Bytes, value: Bytes, ttl: Duration) -> StorageResult<'_, ()>;
    /// `SET … NX`. Returns whether the key was written.
    fn set_if_absent(&self, key: Bytes, value: Bytes, ttl: Duration) -> StorageResult<'_, bool>;
    /// `SET … XX`. Returns whether the key was written.
    fn set_if_present(&self, key: Bytes, value: Bytes, ttl: Duration) -> StorageResult<'_, bool>;
    /// `PEXPIRE`.
    fn expire(&self, key: Bytes, ttl: Duration) -> StorageResult<'_, ()>;
    /// `PEXPIRE … GT`.
    fn prolong(&self, key: Bytes, ttl: Duration) -> StorageResult<'_, ()>;
    /// `DEL`, which also revokes the key's fill token.
    fn delete(&self, key: Bytes) -> StorageResult<'_, ()>;
    /// Returns a time in which this existing key has certainly been neither deleted nor invalidated. It follows from
    /// how far the key can be prolonged: after a deletion, only to the end of its fill window (rule R2, fill windows).
    fn undeleted_for(&self, key: Bytes) -> StorageResult<'_, Duration>;
    /// `FETCH … LEASE`.
    fn fetch(&self, key: Bytes, lease: Duration) -> StorageResult<'_, Fetched>;
    /// `FILL`, `FILLRENEW` or `FILLRELEASE`. Returns whether the lease was still valid.
    fn use_lease(&self, key: Bytes, token: Bytes, command: LeaseCommand) -> StorageResult<'_, bool>;
    /// Size limit of a value, in bytes.
    fn max_value(&self) -> usize;
}

/// The storage that all nodes share.
pub trait Cluster: Storage {
    /// False while this node is known to have no quorum.
    fn is_available(&self) -> bool;
    /// Whether a request that has just been read may have waited while this node was declared down (rule C10, late
    /// writes). After any pause the answer takes a moment, so that the request is dropped if its client has left.
    fn is_too_late(&self) -> BoxFuture<'_, bool>;
    /// `INVALIDATEPREFIX`.
    fn invalidate_prefix(&self, prefix: Bytes) -> StorageResult<'_, ()>;
    /// Number of nodes that share an origin's concurrency limit.
    fn nodes(&self) -> usize;
    /// Counts a comparison of a hit with the origin's current response.
    fn count_comparison(&self, comparison: Comparison);
}

/// Whether a hit was the origin's current response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Comparison {
    Equal,
    Different,
}
