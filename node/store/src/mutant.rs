//! Named bugs that can be switched on, for mutation testing.
//!
//! `mutant!("no_lease_needed")` is `false`, and the compiler removes it. Only `make sim-mutants` builds with
//! `--cfg mutants`: then it is `true` in a process whose environment has `MUTANT=no_lease_needed`. Write the rule as a
//! plain named condition, and put the mutant beside it:
//!
//! ```text
//! has_lease || mutant!("no_lease_needed")
//! mutant!("oldest_copy_is_restored", copies.max(), copies.min())
//! ```
//!
//! The second form evaluates to its first expression, or to the second if the mutant is enabled. A name describes the
//! bug. The table in `node/simulation/mutants/list.rs` says which test must detect it.

/// A deliberate bug for mutation testing, enabled by name in `make sim-mutants`. In normal builds, `mutant!(name)` is
/// `false`, and `mutant!(name, right, wrong)` is `right`.
#[macro_export]
macro_rules! mutant {
    ($name:literal) => {
        $crate::mutant::is_played($name)
    };
    ($name:literal, $right:expr, $wrong:expr) => {
        if $crate::mutant!($name) { $wrong } else { $right }
    };
}

/// Whether this mutant is enabled: never in a normal build.
#[cfg(not(mutants))]
#[inline]
pub const fn is_played(_name: &str) -> bool {
    false
}

#[cfg(mutants)]
pub fn is_played(name: &str) -> bool {
    static PLAYED: std::sync::LazyLock<Option<String>> = std::sync::LazyLock::new(|| std::env::var("MUTANT").ok());
    PLAYED.as_deref() == Some(name)
}
