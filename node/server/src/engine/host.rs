//! Gives the node its clocks, and passes each of its effects to the part of the server that carries it out.

use std::time::{Duration, Instant};

use mizuya_cluster::{
    Node,
    effects::{Effects, Level, Notice, Restart},
    protocol::{message::Lane, origin::RequestId},
};
use mizuya_session::{Host, LateReply};
use mizuya_store::{clock::Clock, entries::Discarded};
use tokio::{
    sync::{Notify, SetOnce},
    task::yield_now,
    time,
};

use super::{links::Links, read_clock, reply_router::ReplyRouter, slow_lane::SlowLaneTasks, volume_queue::VolumeQueue};

/// Discarded entries are freed this many at a time; after this many steps the task first sleeps for [`FREE_PAUSE`].
const FREE_ENTRIES: usize = 16;
const FREE_STEPS: usize = 8;
const FREE_PAUSE: Duration = Duration::from_millis(1);

pub(super) struct ServerHost {
    pub(super) replies: ReplyRouter,
    pub(super) links: Links,
    pub(super) volume: Option<VolumeQueue>,
    pub(super) has_events: Notify,
    pub(super) slow_lane: SlowLaneTasks,
    /// This process can't rejoin its cluster.
    pub(super) must_restart: SetOnce<Restart>,
    pub(super) started: Instant,
}

impl Host for ServerHost {
    fn clock(&self) -> Clock {
        // The server fails to start if this clock can't be read, so the default is never used.
        read_clock().unwrap_or_default()
    }

    fn stopwatch(&self) -> Duration {
        self.started.elapsed()
    }

    fn random(&self) -> u64 {
        rand::random()
    }

    fn process_id(&self) -> u32 {
        std::process::id()
    }

    fn signal(&self, connection: u64, signal: LateReply) {
        self.replies.send(RequestId { connection, request: 0, part: 0 }, signal);
    }

    fn apply(&self, node: &Node, mut effects: Effects) {
        if !effects.replies.is_empty() {
            self.replies.deliver(&mut effects);
        }
        for (id, reply) in std::mem::take(&mut effects.long_replies) {
            if !self.replies.send(id, LateReply::Long(reply)) {
                // Another member still buffers a reply for it.
                node.requests().connection_closed(id.connection, &mut effects);
            }
        }
        node.peers().wake_relays(&mut effects);
        if !effects.wake.is_empty() {
            self.links.wake(&effects.wake, Lane::Data);
        }
        if !effects.wake_control.is_empty() {
            self.links.wake(&effects.wake_control, Lane::Control);
        }
        for link in effects.close_streams.iter().filter_map(|peer| self.links.get(peer)) {
            link.must_close.notify_waiters();
        }
        if effects.has_events {
            self.has_events.notify_one();
        }
        if effects.has_slow_work {
            self.slow_lane.wake();
        }
        for notice in effects.notices {
            log(&notice);
        }
        if effects.topology_changed {
            self.links.peers_changed.notify_one();
        }
        if let Some(volume) = &self.volume {
            if let Some(topology) = effects.persist {
                volume.write_topology(topology);
            }
            if effects.has_unserved {
                volume.keep_unserved();
            }
            if effects.erase {
                volume.erase_snapshot();
            }
        }
        if !effects.discarded.is_empty() {
            tokio::spawn(free(effects.discarded));
        }
        if let Some(training) = effects.training {
            tokio::task::spawn_blocking(|| training.run());
        }
        if let Some(restart) = effects.must_restart {
            tracing::error!("{}", restart.reason);
            let _ = self.must_restart.set(restart);
        }
    }
}

fn log(Notice { level, text }: &Notice) {
    match level {
        Level::Info => tracing::info!("{text}"),
        Level::Warn => tracing::warn!("{text}"),
        Level::Error => tracing::error!("{text}"),
    }
}

/// Frees entries in small steps, so that connections on the same thread are not delayed. The pauses become rarer, or
/// gigabytes would stay allocated for minutes while new entries take their place in the budget. When the runtime shuts
/// down, the rest is freed in one go.
async fn free(discarded: Vec<Discarded>) {
    let mut steps = 0;
    let mut steps_between_pauses = FREE_STEPS;
    for mut entries in discarded {
        while entries.free(FREE_ENTRIES) {
            steps += 1;
            if steps < steps_between_pauses {
                yield_now().await;
            } else {
                steps = 0;
                steps_between_pauses += 1;
                time::sleep(FREE_PAUSE).await;
            }
        }
    }
}
