//! Records rounds while the servers are paused and restarted.

use std::{
    env,
    sync::{
        RwLock,
        atomic::{AtomicUsize, Ordering},
    },
    thread,
    time::Duration,
};

use mizuya_settings::{Environment, Isolation, ReadFrom, Settings};
use mizuya_testkit::{Cluster, Redis, wait_until};

use crate::round::{self, History, Server};

/// Longer than the lease of a lock (rule X8, leases). `PAUSE_MS` replaces it.
const PAUSE: Duration = Duration::from_millis(1200);
const ROUNDS_BETWEEN_FAULTS: usize = 20;
const ROUNDS_OF_REDIS: usize = 100;

pub fn record_redis() -> Vec<History> {
    let redis = Redis::start();
    let servers = [Server { address: redis.address(), running: RwLock::default() }];
    (0..ROUNDS_OF_REDIS).map(|number| round::record(number, &servers)).collect()
}

/// Records rounds until each of three nodes has been paused and restarted.
pub fn record_cluster(isolation: Isolation) -> Vec<History> {
    record_cluster_with(isolation, ReadFrom::Primary, 2)
}

/// As [`record_cluster`], with `replica_count` copies of each key.
pub fn record_cluster_with(isolation: Isolation, read_from: ReadFrom, replica_count: u32) -> Vec<History> {
    let pause = env::var("PAUSE_MS").map_or(PAUSE, |millis| Duration::from_millis(millis.parse().unwrap()));
    // With the timeouts of `wan`, a paused node is not declared down, which would end the guarantees.
    let mut cluster = Cluster::new(3)
        .with(move |settings| Settings {
            isolation,
            read_from,
            replica_count,
            environment: Environment::Wan,
            ..settings
        })
        .started();
    let servers =
        [1, 2, 3].map(|member| Server { address: cluster.client_address(member), running: RwLock::default() });
    let rounds = AtomicUsize::new(0);
    let await_rounds = || {
        let wanted = rounds.load(Ordering::Relaxed) + ROUNDS_BETWEEN_FAULTS;
        wait_until("more rounds have ended", || rounds.load(Ordering::Relaxed), |rounds| *rounds >= wanted);
    };
    thread::scope(|threads| {
        let faults = threads.spawn(|| {
            for (member, server) in (1..).zip(&servers) {
                await_rounds();
                // A paused node drops the writes of a client that has left (rule C10, late writes).
                let paused = server.running.write().unwrap();
                cluster.pause(member);
                thread::sleep(pause);
                cluster.resume(member);
                drop(paused);
                await_rounds();
                let _restarting = server.running.write().unwrap();
                cluster.restart(member);
            }
            await_rounds();
            assert_eq!(cluster.total("mizuya_replica_hits_total") > 0, read_from == ReadFrom::Nearest);
        });
        let mut histories = Vec::new();
        while !faults.is_finished() {
            histories.push(round::record(histories.len(), &servers));
            rounds.store(histories.len(), Ordering::Relaxed);
        }
        histories
    })
}
