//! Tests of the operator's logic and of the files that it generates. They need no Kubernetes cluster.

#![allow(missing_docs, unreachable_pub, clippy::expect_used, clippy::needless_for_each, clippy::unwrap_used)]

mod autoscale;
mod client_secrets;
mod generated;
mod hostile_tenants;
mod plan;
mod pod_templates;
mod refused;
mod simulation;
mod world;
