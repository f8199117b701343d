//! A real Kubernetes on one machine, without a container engine or a registry.
//!
//! One control plane and three nodes share this machine's network namespace. Each node is a containerd and a kubelet
//! with a bridge of its own. Pods have their own network namespaces on these bridges, and the machine routes between
//! them, so it reaches pod, node and Service addresses directly.
//!
//! `up` creates the cluster and `down` removes every trace of it, also after a crash. That works because everything is
//! marked: files are below one state folder, processes carry an environment variable, containers are below one cgroup,
//! and links and firewall chains have a prefix of ours.
//!
//! - `command_line` is what users call; `cluster` chooses between this cluster, one of kind, and the user's own;
//! - `up`, `down`, `health` and `status` work on the cluster as a whole, [`faults`] breaks parts of it for tests;
//! - `control_plane` and `node` start the daemons, `addons` applies DNS and storage through `kubectl`;
//! - `artifacts` downloads or compiles Kubernetes, and makes container images;
//! - `host` changes this machine (processes, cgroups, bridges, firewall) and restores it;
//! - `kind` runs clusters of kind, and checks that the demo works on them.

mod addons;
mod addresses;
mod artifacts;
mod cluster;
mod command;
mod command_line;
mod control_plane;
mod down;
pub mod faults;
mod folders;
mod health;
mod host;
mod kind;
mod kubectl;
mod node;
mod progress;
mod status;
mod up;

pub use addresses::CONTROL_PLANE as HOST_ADDRESS;
pub use artifacts::go_modules::{hex, test_program};
pub use cluster::Cluster;
pub use command_line::run;
pub use folders::{audit_log, cache_folder};
