//! Performance targets, which are printed next to the results.

use std::fmt;

#[derive(Clone, Copy, Debug)]
pub(super) enum Goal {
    /// The other server's cost is at least this many times ours.
    Ratio(f64),
    /// Our cost is at most this.
    AtMost(f64),
}

impl fmt::Display for Goal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&match self {
            Self::Ratio(ratio) => format!("{ratio:.2}"),
            Self::AtMost(most) => format!("≤ {most}"),
        })
    }
}
