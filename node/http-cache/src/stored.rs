//! The value of a response's key.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::freshness::Freshness;

/// The first byte of each value.
const FORMAT_VERSION: u8 = 2;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Stored {
    #[serde(rename = "Answer")]
    Response(Box<CachedResponse>),
    /// The response depends on request headers, and each combination of their values has its own key.
    Variants(Variants),
    /// The last response was not cacheable, so requests go to the origin without waiting for each other
    /// ("hit-for-pass").
    NotCacheable,
}

/// A response without its body. The body has its own key, so that memory can be reserved before it is read.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct CachedResponse {
    pub(crate) freshness: Freshness,
    pub(crate) length: usize,
    /// A random part of the body's key.
    pub(crate) id: u64,
    /// The name and version of each tag.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) tags: Vec<(String, String)>,
    /// The origin's latency for the whole response, in milliseconds.
    #[serde(default)]
    pub(crate) took: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Variants {
    /// Sorted names, in lower case.
    pub(crate) headers: Vec<String>,
    /// A random part of the variants' keys, so that deleting this value invalidates all of them.
    pub(crate) id: u64,
}

impl Stored {
    /// Returns `None` if the value has an unknown format, which counts as a miss.
    pub(crate) fn decode(bytes: &Bytes) -> Option<Self> {
        let [FORMAT_VERSION, json @ ..] = &bytes[..] else { return None };
        serde_json::from_slice(json).ok()
    }

    pub(crate) fn encode(&self) -> Bytes {
        // Serializing fails only for maps with non-string keys.
        [vec![FORMAT_VERSION], serde_json::to_vec(self).unwrap_or_default()].concat().into()
    }
}
