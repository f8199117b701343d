//! Tags of responses: services name what a response is about in `Cache-Tag` or `Surrogate-Key`.
//!
//! Each tag has a key, and a response keeps the values that the keys of its tags had when it was stored. It has ended as soon as one of
//! them has another value or none. So deleting one key ends all responses with a tag, however many there are.

use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use hyper::{HeaderMap, header::HeaderValue};

use super::{proxy::Proxy, request_key, stored::Answer};

const HEADERS: [&str; 2] = ["cache-tag", "surrogate-key"];
/// Responses with more tags are not kept: each of them is looked up for every use.
const MOST: usize = 64;

impl Proxy {
    pub(super) fn has_too_many_tags(headers: &HeaderMap) -> bool {
        names(headers).len() > MOST
    }

    /// The tags of a response that is kept for this long, with the values of their keys.
    pub(super) async fn tags(&self, headers: &HeaderMap, keeps: Duration) -> Vec<(String, String)> {
        let tag = async |name: String| {
            let key = self.tag_key(&name);
            let id = format!("{:x}", rand::random::<u64>());
            if self.storage.claim(key.clone(), Bytes::from(id.clone()), keeps).await {
                return (name, id);
            }
            self.storage.prolong(key.clone(), keeps).await;
            let id = self.storage.get(key).await.unwrap_or_default();
            (name, String::from_utf8_lossy(&id).into_owned())
        };
        join_all(names(headers).into_iter().map(tag)).await
    }

    /// Whether none of its tags has ended.
    pub(super) async fn is_tagged_as_before(&self, answer: &Answer) -> bool {
        let is_current = async |(name, id): &(String, String)| {
            self.storage.get(self.tag_key(name)).await.is_some_and(|value| value == id.as_bytes())
        };
        join_all(answer.tags.iter().map(is_current)).await.into_iter().all(|is_current| is_current)
    }

    fn tag_key(&self, name: &str) -> Bytes {
        request_key::of_tag(&self.settings.name, name)
    }
}

fn names(headers: &HeaderMap) -> Vec<String> {
    let values = HEADERS.iter().flat_map(|name| headers.get_all(*name)).map(HeaderValue::as_bytes);
    let names = values.flat_map(|value| value.split(|byte| matches!(byte, b',' | b' ')));
    let mut names: Vec<String> =
        names.filter(|name| !name.is_empty()).map(|name| String::from_utf8_lossy(name).into_owned()).collect();
    names.sort_unstable();
    names.dedup();
    names
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tags_are_separated_by_commas_or_spaces() {
        let mut headers = HeaderMap::new();
        for (name, value) in [("cache-tag", "b, a,c"), ("cache-tag", "dü"), ("surrogate-key", "a e")] {
            headers.append(name, HeaderValue::from_bytes(value.as_bytes()).unwrap());
        }
        assert_eq!(names(&headers), ["a", "b", "c", "dü", "e"]);
    }
}
