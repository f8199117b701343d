//! All decisions, without any IO. One reconcile passes through these modules in this order:
//!
//! 1. [`observed`]: what Kubernetes and the cache nodes reported.
//! 2. [`plan`]: the steps that are safe to take now, and what the cluster still waits for. Start reading there.
//! 3. [`report`]: status, conditions and events, after [`crate::io::apply`] carried out the steps.
//!
//! [`children`] renders the Kubernetes objects of a cluster. [`drift`] compares them with the live ones. [`install`]
//! renders the objects of the operator's own installation.
//!
//! [`preview`] predicts the effects of a spec change.
//!
//! [`queue`] chooses the cluster that is reconciled next, and [`kept_fields`] what is kept in memory of each watched
//! object.

pub mod autoscale;
pub mod children;
pub mod drift;
pub mod install;
pub mod kept_fields;
pub mod leader_election;
pub mod names;
pub mod observed;
pub mod operator_facts;
pub mod plan;
pub mod preview;
pub mod program_pod;
pub mod quantity;
pub mod queue;
pub mod report;
pub mod users;
pub mod validation;
pub mod volumes;
