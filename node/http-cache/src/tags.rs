//! Invalidation by tag. Origins tag a response with `Cache-Tag` or `Surrogate-Key`.
//!
//! Each tag has a key whose value is a random version, and a cached response records the versions of its tags. The
//! response is invalid as soon as one of them differs or is missing. So deleting one key invalidates any number of
//! responses.
//!
//! A response's tags are unknown while it is in flight, so it can't record their versions before. It is stored only if
//! each version is older than its request, or the tag's fill window shows that no invalidation came after it.

use std::{
    collections::BTreeSet,
    time::{Duration, SystemTime},
};

use bytes::Bytes;
use futures::future::join_all;
use hyper::{HeaderMap, header::HeaderValue};
use tokio::time::Instant;

use super::{
    request_key,
    storage::{Storage, Unavailable},
};

const HEADERS: [&str; 2] = ["cache-tag", "surrogate-key"];
/// Responses with more tags are not cached, because every hit looks up each tag.
const MAX_TAGS: usize = 64;

pub(crate) fn has_too_many(headers: &HeaderMap) -> bool {
    names(headers).len() > MAX_TAGS
}

/// Returns the name and version of each tag of a response, and makes their keys live for at least `ttl`. Returns `None`
/// if a tag may have been invalidated since the request was `sent`.
pub(crate) async fn versions(
    storage: &dyn Storage,
    origin: &str,
    headers: &HeaderMap,
    ttl: Duration,
    sent: Instant,
) -> Result<Option<Vec<(String, String)>>, Unavailable> {
    let version = async |name: String| {
        let key = request_key::of_tag(origin, &name);
        let mut version = format!("{:x}@{}", rand::random::<u64>(), unix_time().as_millis());
        if !storage.set_if_absent(key.clone(), Bytes::from(version.clone()), ttl).await? {
            storage.prolong(key.clone(), ttl).await?;
            let Some(current) = storage.get(key.clone()).await? else { return Ok(None) };
            version = String::from_utf8_lossy(&current).into_owned();
        }
        let is_current = age(&version) > sent.elapsed() || storage.undeleted_for(key).await? > sent.elapsed();
        Ok(is_current.then_some((name, version)))
    };
    join_all(names(headers).into_iter().map(version)).await.into_iter().collect()
}

fn unix_time() -> Duration {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default()
}

/// Depends on another node's clock. If that is wrong, the fill window still limits how long a stale response stays.
fn age(version: &str) -> Duration {
    let created = version.split_once('@').and_then(|(_, millis)| millis.parse().ok());
    unix_time().saturating_sub(Duration::from_millis(created.unwrap_or_default()))
}

/// Whether none of these tags has been invalidated.
pub(crate) async fn are_current(
    storage: &dyn Storage,
    origin: &str,
    tags: &[(String, String)],
) -> Result<bool, Unavailable> {
    let lookups: Vec<_> = tags.iter().map(|(name, _)| storage.get(request_key::of_tag(origin, name))).collect();
    let current = join_all(lookups).await.into_iter().collect::<Result<Vec<_>, _>>()?;
    Ok(tags.iter().zip(current).all(|((_, version), current)| current.is_some_and(|value| value == version.as_bytes())))
}

fn names(headers: &HeaderMap) -> BTreeSet<String> {
    let values = HEADERS.iter().flat_map(|name| headers.get_all(*name)).map(HeaderValue::as_bytes);
    let names = values.flat_map(|value| value.split(|byte| matches!(byte, b',' | b' ' | b'\t')));
    names.filter(|name| !name.is_empty()).map(|name| String::from_utf8_lossy(name).into_owned()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tags_are_separated_by_commas_or_spaces() {
        let mut headers = HeaderMap::new();
        for (name, value) in [("cache-tag", "b, a,\tc"), ("cache-tag", "dü"), ("surrogate-key", "a e")] {
            headers.append(name, HeaderValue::from_bytes(value.as_bytes()).unwrap());
        }
        assert_eq!(Vec::from_iter(names(&headers)), ["a", "b", "c", "dü", "e"]);
    }
}
