//! Everything that talks to Kubernetes or to the cache nodes. [`controller`] runs the reconciles and shows their order:
//! [`observe`], [`crate::logic::plan`], [`apply`], [`crate::logic::report`], [`status_writer`].

pub mod api_client;
pub mod apply;
pub mod bounded;
pub mod certificates;
#[allow(clippy::doc_markdown)] // its documentation is the text of --help
pub mod cli;
pub mod controller;
mod deadlines;
pub mod error_status;
pub mod expiring_cache;
pub mod http;
pub mod kubernetes_error;
pub mod leader_election;
pub mod metrics;
pub mod node_client;
pub mod observe;
pub mod readable;
mod status_reply;
pub mod status_writer;
pub mod watch_health;
pub mod watch_store;
pub mod watched_object;
pub mod watches;
