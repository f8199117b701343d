//! The simulation: whole clusters of the replication protocol in one process and in simulated time. It runs the code
//! that ships, and simulates what surrounds it: clocks, network, disks, clients, and everything that can fail.
//!
//! **A history** follows from one number, its seed. The seed decides the cluster, the commands of its clients, and the
//! faults. Every step is an event in a queue, and all chance comes from one generator, so a seed always gives the same
//! history. Invariants are checked all the time. When the faults are over the cluster must recover, every key is read
//! once more, and all answers are checked against each other.
//!
//! | module | what is there |
//! |---|---|
//! | [`spec`] | what is drawn first: size and quorums of the cluster, and which faults it may have |
//! | [`world`] | time, event queue, network, sockets, disks, trace |
//! | [`nodes`] | the node processes that run |
//! | [`workload`] | clients, what they sent, and what they were answered |
//! | [`invariants`] | what must never happen, one file each |
//! | [`cluster`] | runs all these: `sockets` serves the real sessions, and `faults` injects the faults |
//! | [`histories`] | `make sim`: thousands of random histories |
//! | [`scenarios`] | stories that are told step by step |
//! | [`mutants`] | `make sim-mutants`: wrong versions of the protocol, which the simulation must catch |
//!
//! Each module uses only those above it.
//!
//! **Seeds.** `make test` always plays the same seeds, and `make sim` new ones: see `histories/suite.rs`.
//!
//! **Replay.** A history that fails prints the command that replays it with a trace, `make sim SEED=n`. `KEY=k` adds
//! the commands for one key to the trace; 100 and more are the keys of the second map.
//!
//! **Refactoring.** `make sim FIRST=0` prints a digest of all histories. As long as it stays the same, nodes behave
//! the same.
//!
//! **To add**
//! - an invariant: a file in `invariants/`, and a call where it can be checked: `invariants/mod.rs` for each read,
//!   `invariants/monitor.rs` for each message and topology, `cluster/checks.rs` for the state of the cluster.
//! - a fault: a function in `cluster/faults/` that returns whether it was possible, and its row in the tables of
//!   `cluster/faults/mod.rs`. This changes what each seed gives.
//! - a scenario: a test in `scenarios/`.
//! - a mutant: `mutant!("what_is_wrong")` where the code would be wrong, and a row in `mutants/list.rs` with the
//!   invariant, scenario or unit test that must catch it. Each rule of the protocol should have one: it shows that the
//!   tests would notice if the rule were broken.

#![allow(clippy::unwrap_used, clippy::expect_used)]

mod cluster;
mod histories;
mod invariants;
mod mutants;
mod nodes;
mod scenarios;
mod spec;
mod workload;
mod world;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;
