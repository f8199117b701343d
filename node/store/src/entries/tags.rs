//! A key's tags: labels for invalidation, such as `user:7`.

use std::sync::Arc;

use mizuya_settings::invalidation::EVERY_TAG;

/// Maximum number of tags per key, and maximum length of a tag.
pub const MAX_TAGS: usize = 64;
pub const MAX_TAG_BYTES: usize = 512;
const LENGTH: usize = size_of::<u16>();

/// The tags of one key in their stored form: each tag prefixed by its length, followed by the total length.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Tags(Option<Arc<[u8]>>);

impl Tags {
    /// Encodes tags. The caller must check [`MAX_TAGS`] and `MAX_TAG_BYTES`.
    pub fn new(tags: &[&[u8]]) -> Self {
        if tags.is_empty() {
            return Self::default();
        }
        let mut bytes = Vec::new();
        for tag in tags {
            bytes.extend((tag.len() as u16).to_be_bytes());
            bytes.extend(*tag);
        }
        bytes.extend((bytes.len() as u16).to_be_bytes());
        Self(Some(bytes.into()))
    }

    /// Parses the output of [`Tags::as_bytes`]. Malformed input gives no tags.
    pub fn from_bytes(bytes: &[u8]) -> Self {
        Self((!bytes.is_empty() && length_at_end(bytes) == bytes.len()).then(|| bytes.into()))
    }

    #[inline]
    pub fn as_bytes(&self) -> &[u8] {
        self.0.as_deref().unwrap_or_default()
    }

    /// Iterates over `EVERY_TAG` and then the tags. Yields nothing if there are no tags.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &[u8]> {
        iter(self.as_bytes())
    }
}

/// The tags in these bytes, and [`EVERY_TAG`] if there are any.
pub(super) fn iter(bytes: &[u8]) -> impl Iterator<Item = &[u8]> {
    let mut rest = &bytes[..bytes.len().saturating_sub(LENGTH)];
    let tags = std::iter::from_fn(move || {
        let (length, after) = rest.split_first_chunk()?;
        let (tag, after) = after.split_at_checked(u16::from_be_bytes(*length).into())?;
        rest = after;
        Some(tag)
    });
    (!bytes.is_empty()).then_some(EVERY_TAG).into_iter().chain(tags)
}

/// Returns the length of the tags at the end of `bytes`, which must end with tags.
pub(super) fn length_at_end(bytes: &[u8]) -> usize {
    bytes.last_chunk().map_or(0, |length| usize::from(u16::from_be_bytes(*length)) + LENGTH)
}
