//! A reply with elements of a collection, such as that of `HGETALL`. It is encoded straight from the collection's
//! pages, and a long one only as fast as its client reads (rule M3, short work).

use crate::entries::collection::Excerpt;

/// Maximum RESP framing of a short string, and maximum encoded size of a score, in bytes.
const STRING_OVERHEAD: usize = 8;
const SCORE_BYTES: usize = 32;

/// Selects the parts of each element that a [`Listing`] includes, and the reply type.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Shape {
    /// An array of fields or members.
    Names,
    /// A set of members.
    Members,
    /// An array of values or items.
    Values,
    /// A map of fields to values.
    Fields,
    /// Pairs of a member and its score.
    Scores,
}

#[derive(Clone, Debug)]
pub struct Listing {
    pub(super) elements: Excerpt,
    pub(super) shape: Shape,
    pub(super) size_hint: usize,
}

impl Listing {
    pub fn new(elements: Excerpt, shape: Shape) -> Self {
        let overhead = match shape {
            Shape::Names | Shape::Members | Shape::Values => STRING_OVERHEAD,
            Shape::Fields => 2 * STRING_OVERHEAD,
            Shape::Scores => STRING_OVERHEAD + SCORE_BYTES,
        };
        Self { size_hint: elements.size() + (elements.length() + 2) * overhead, elements, shape }
    }
}
