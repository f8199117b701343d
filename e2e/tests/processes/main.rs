//! Tests with real programs on this machine, but without Kubernetes: nodes, PostgreSQL, Prometheus and Redis.

mod addresses;
mod alerts;
mod database;
mod load;
mod loads;
