//! Tests that affect every cache of the cluster: draining Kubernetes nodes, and killing the operator. They can't run in
//! parallel.

mod drain;
mod installs;
mod machines;
mod network;
mod operator;
