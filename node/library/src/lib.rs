//! Embeds the Mizuya cache in a Rust program. [`open`] returns a [`Cache`]; the [`Settings`] select its implementation:
//!
//! | settings | module | where the entries are |
//! |---|---|---|
//! | `mode: single` | `single` | in this process, behind a `TinyLFU` admission policy |
//! | `mode: ha` | `member` | in a cluster of which this process is a member |
//! | `mode: ha` with `addresses` | `client` | in a cluster elsewhere; in this process while no node answers |
//! | `mode: disabled` | `disabled` | nowhere |
//!
//! [`get_or_fill`](trait@Cache#method.get_or_fill) reads through the cache with single-flight. In every mode, the
//! commands `FETCH` and `FILL` of `mizuya_store` decide who loads a key.
//!
//! A call enters through the trait in `interface`, or through `read_through`. A client then tries its `near_cache`, and
//! sends the command over its `connection`, with an adaptive timeout. Mode `single` keeps its `local_leases` itself.

#![warn(missing_docs, clippy::missing_errors_doc)]

mod client;
mod connection;
mod disabled;
mod interface;
mod local_leases;
mod member;
mod near_cache;
mod read_through;
mod single;

use std::sync::Arc;

use mizuya_node::process::server::StartError;
use mizuya_settings::{Host, Mode};
pub use mizuya_settings::{Settings, SettingsError};
pub use mizuya_wire::fill::{Fetched, LeaseCommand};

pub use self::interface::{Cache, CacheError, CacheFuture, Item, Stats};

/// The error of [`open`].
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// A setting has an invalid value.
    #[error(transparent)]
    Settings(#[from] SettingsError),
    /// An item of `addresses` is malformed.
    #[error("addresses: {0}; expected host:port or redis://user:password@host:port")]
    Addresses(String),
    /// The embedded cluster member failed to start.
    #[error(transparent)]
    Start(#[from] StartError),
}

/// Opens a cache, and logs a warning for each setting that has no effect or is probably not intended.
///
/// A member opens its client and peer ports. Neither a member nor a client waits for the cluster: use [`Cache::ping`]
/// for that.
///
/// # Errors
///
/// [`OpenError::Settings`] and [`OpenError::Addresses`] for invalid settings. [`OpenError::Start`] if a member's ports
/// are in use, or if it has neither `security.dir` nor `security.insecure`.
///
/// # Example
///
/// ```no_run
/// # async fn example() -> Result<(), Box<dyn std::error::Error>> {
/// let settings = mizuya_cache::Settings::load("addresses: ['pages.default.svc:3320']")?.settings;
/// let cache = mizuya_cache::open(settings).await?;
/// # Ok(())
/// # }
/// ```
pub async fn open(settings: Settings) -> Result<Arc<dyn Cache>, OpenError> {
    for warning in [settings.check()?, settings.ineffective(Host::Library)].concat() {
        tracing::warn!("{warning}");
    }
    Ok(match settings.mode {
        Mode::Single => Arc::new(single::Single::new(&settings)),
        Mode::Disabled => Arc::new(disabled::Disabled::default()),
        Mode::Ha if settings.addresses.is_empty() => Arc::new(member::Member::start(settings).await?),
        Mode::Ha => {
            Arc::new(client::Client::connect(&settings).map_err(|error| OpenError::Addresses(error.to_string()))?)
        }
    })
}

/// Compiles and runs the examples of the documentation.
#[cfg(doctest)]
#[doc = include_str!("../../../docs/embedding.md")]
struct Embedding;
