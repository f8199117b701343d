//! A broken invariant.

use std::sync::OnceLock;

/// Names the only invariant whose violations count. `make sim-mutants` sets it, so that a mutant is caught by the
/// invariant that is meant for it.
pub(crate) const ONLY_INVARIANT: &str = "ONLY_INVARIANT";

#[derive(Clone, Debug)]
pub(crate) struct Violation {
    /// Name of the invariant: its file in `invariants/`.
    pub(crate) invariant: &'static str,
    pub(crate) text: String,
}

impl Violation {
    pub(crate) fn new(invariant: &'static str, text: String) -> Self {
        Self { invariant, text }
    }

    pub(super) fn is_wanted(&self) -> bool {
        static ONLY: OnceLock<Option<String>> = OnceLock::new();
        let only = ONLY.get_or_init(|| std::env::var(ONLY_INVARIANT).ok());
        only.as_ref().is_none_or(|invariant| invariant == self.invariant)
    }
}
