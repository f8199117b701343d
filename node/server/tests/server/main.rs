//! Tests of whole nodes on real sockets, in this process or in processes of their own.
//!
//! They are one program, so they compile and link once. A test that measures the whole process needs its own program,
//! beside this folder.

#![allow(missing_docs, unreachable_pub, clippy::unwrap_used, clippy::expect_used)]

mod activity;
mod bad_arguments;
mod before_login;
mod budgets;
mod bursts;
mod client_access;
mod client_memory;
mod client_side_caching;
mod closed_sockets;
mod cluster;
mod cluster_clients;
mod commits;
mod compression;
mod connection_balance;
mod cpu_limit;
#[path = "../../../fuzz/targets/differential/mod.rs"]
mod differential;
mod embedded;
mod fan_out;
mod full_cache;
mod hostile_commands;
mod http_cache;
mod info_counters;
mod isolation;
mod isolation_levels;
mod keyspace_events;
mod large_collections;
mod late_pods;
mod late_tags;
mod late_writes;
mod memory_limit;
mod metrics;
mod monitor;
mod near_cache;
mod not_executed;
mod olric;
mod ordinary_clients;
mod overload;
#[cfg(target_os = "linux")]
mod page_cache;
mod panics;
mod pinned;
mod pods;
mod protected_mode;
mod pubsub;
mod recovery;
mod redis_compatibility;
mod refused_commands;
mod released_volumes;
mod replica_reads;
mod restart_from_volume;
mod same_as_redis;
mod saved_files;
mod single_redis;
mod standalone_program;
mod status_page;
mod transactions;
mod unreachable_peers;
#[cfg(target_os = "linux")]
mod volume_faults;
