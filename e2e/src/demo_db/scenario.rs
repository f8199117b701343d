//! The two reasons why clients miss a key, each with a load that shows it.

use super::application::Strategy;
use rand::RngExt;

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Scenario {
    /// A few popular products with a slow query expire. None changes.
    Expiry,
    /// Many products with a quick query change, and their keys are deleted or invalidated.
    Changes,
}

impl Scenario {
    pub(super) fn products(self) -> usize {
        match self {
            Self::Expiry => 10,
            Self::Changes => 1000,
        }
    }

    pub(super) fn query_seconds(self) -> f64 {
        match self {
            Self::Expiry => 0.1,
            Self::Changes => 0.01,
        }
    }

    pub(super) fn ttl_seconds(self) -> u32 {
        match self {
            Self::Expiry => 5,
            Self::Changes => 10,
        }
    }

    pub(super) fn strategies(self) -> &'static [Strategy] {
        match self {
            Self::Expiry => &[Strategy::GetAndSet, Strategy::Rules],
            Self::Changes => &Strategy::ALL,
        }
    }

    /// Popularity is skewed: the first product is read as often as the second and third together.
    pub(super) fn any_product(self) -> usize {
        let uniform: f64 = rand::rng().random_range(0.0..1.0);
        ((self.products() + 1) as f64).powf(uniform) as usize - 1
    }
}
