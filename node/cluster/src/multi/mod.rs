//! Commands with several steps: scripts, transactions, `SCAN`, and commands whose keys are in several partitions.
//!
//! Each is an `async fn` against a [`Router`](router::Router), and runs as a [`Task`]. A task does no IO and needs no
//! runtime: the server and the simulation call [`RequestsApi::advance`](crate::api::RequestsApi::advance), and hand it
//! the replies to its requests. From the bottom up:
//!
//! | module | what it does |
//! |---|---|
//! | [`mailbox`] | what a command's future and its driver exchange |
//! | [`router`], [`attempt`] | send commands to partitions: directly, or as the calls of an isolated attempt |
//! | [`cross_slot`] | `RENAME`, `SUNIONSTORE`, `MSETNX` and similar commands |
//! | [`key_listing`] | `SCAN`, `KEYS` and `RANDOMKEY`, without the keys that the user may not read |
//! | [`olric_lock`] | waits for a lock of `DM.LOCK` |
//! | [`keys`] | any key command, in whichever partitions it needs |
//! | [`prefetch`] | reads the keys of a long script in one round |
//! | [`script`] | `EVAL`, and the hidden map of scripts |
//! | [`steps`] | the commands of a transaction |
//! | [`isolation`] | locks, retries and commits (rules X1 to X10, isolation) |
//! | [`commands`], [`transaction`] | choose between one partition, isolation, and neither |
//! | [`task`] | polls a command's future, and submits its requests |

mod admission;
mod attempt;
mod commands;
mod cross_slot;
mod isolation;
mod key_listing;
mod keys;
mod mailbox;
mod olric_lock;
mod prefetch;
mod router;
mod script;
mod steps;
mod task;
mod transaction;

pub use self::{
    mailbox::{Job, Output, TaskProgress},
    router::TaskContext,
    task::Task,
    transaction::Watched,
};
