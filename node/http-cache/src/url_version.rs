//! Lets one invalidation cover a URL's `GET` and all its cached `POST`s, on origins with `request_bodies`.
//!
//! There, the URL's key holds only a random version, which is a part of the keys of its responses and fills. Once the
//! version is deleted, they can't be found anymore, and neither can those that are still in flight.

use std::time::Duration;

use bytes::Bytes;

use super::storage::{Storage, Unavailable};

/// Tells a version from a response that was stored while the origin had no `request_bodies`.
const MARK: &str = "#v";

/// Returns the URL's key followed by its version, which is the key of its `GET`. `None` if it has no version.
pub(crate) async fn find(storage: &dyn Storage, url: &Bytes) -> Result<Option<Bytes>, Unavailable> {
    let version = storage.get(url.clone()).await?.filter(|value| value.starts_with(MARK.as_bytes()));
    Ok(version.map(|version| [&url[..], &version].concat().into()))
}

/// As [`find`], but gives the URL a version for `ttl` if it has none.
pub(crate) async fn find_or_create(storage: &dyn Storage, url: &Bytes, ttl: Duration) -> Result<Bytes, Unavailable> {
    if let Some(key) = find(storage, url).await? {
        return Ok(key);
    }
    let version = Bytes::from(format!("{MARK}{:x}", rand::random::<u64>()));
    if !storage.set_if_absent(url.clone(), version.clone(), ttl).await? {
        if let Some(key) = find(storage, url).await? {
            return Ok(key);
        }
        storage.set(url.clone(), version.clone(), ttl).await?;
    }
    Ok([&url[..], &version].concat().into())
}
