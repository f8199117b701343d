//! User scenarios with `CacheCluster`s, on a real Kubernetes. Each test has its own namespace, so they run in parallel.
//!
//! Tests start in alphabetical order, so the longest one comes first: it watches an idle cache for five minutes.

mod a_cache_at_rest;
mod access;
mod arbiter;
mod autoscaling;
mod certificates;
mod changed_minds;
mod clients;
mod documents;
mod identity;
mod invalidation;
mod live_changes;
mod loads;
mod memory_layouts;
mod migration;
mod missing_pods;
mod origins;
mod plan;
mod platforms;
mod plugin;
mod pod_loss;
mod pods;
mod protection;
mod quickstart;
mod resize;
mod restores;
mod roll;
mod scale;
mod service;
mod sharing;
mod storage;
mod validation;
mod warm;
mod zones;
