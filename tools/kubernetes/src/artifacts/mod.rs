//! The cluster's artifacts: programs from conda-forge or Go modules, and container images.

pub(crate) mod go_modules;
pub(crate) mod images;
