//! The failures that `maxAge` must survive.

use anyhow::Result;
use mizuya_e2e::testbed::{Cache, Postgres, Wait};
use std::time::Duration;
use tokio::time::sleep;

pub(crate) const RECOVERY_LIMIT: Duration = Duration::from_mins(10);

#[derive(Clone, Copy, Debug)]
pub(crate) enum Fault {
    Nothing,
    LaggingStandby,
    KilledNode,
    KilledStream,
    LostSlot,
    Growth,
    /// Comes last, because no standby is left afterwards.
    Failover,
}

pub(crate) struct Targets<'a> {
    pub(crate) cache: &'a Cache,
    pub(crate) primary: &'a Postgres,
    pub(crate) replica: &'a Postgres,
    /// Longer than `maxAge`.
    pub(crate) stall: Duration,
    /// The size that the cache grows to.
    pub(crate) nodes: u32,
}

impl Fault {
    pub(crate) const ALL: [Self; 7] = [
        Self::Nothing,
        Self::LaggingStandby,
        Self::KilledNode,
        Self::KilledStream,
        Self::LostSlot,
        Self::Growth,
        Self::Failover,
    ];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Nothing => "no fault",
            Self::LaggingStandby => "lagging standby",
            Self::KilledNode => "killed node",
            Self::KilledStream => "killed invalidation pod",
            Self::LostSlot => "lost slot",
            Self::Growth => "growth",
            Self::Failover => "failover",
        }
    }

    pub(crate) async fn inject(self, targets: &Targets<'_>) -> Result<()> {
        let Targets { cache, primary, replica, stall, nodes } = *targets;
        match self {
            Self::Nothing => Ok(()),
            Self::LaggingStandby => {
                for _ in 0..5 {
                    replica.stall_replication(stall).await?;
                    sleep(stall / 2).await;
                }
                Ok(())
            }
            Self::KilledNode => {
                let pod = cache.pod(1);
                let restarts = cache.restart_count(&pod).await?;
                cache.kill_pod(&pod).await?;
                cache.wait_for_restart(&pod, restarts, RECOVERY_LIMIT).await
            }
            Self::KilledStream => {
                let selector = "--selector=app.kubernetes.io/component=invalidation";
                let list =
                    ["get", "pods", "--namespace", &cache.namespace, selector, "-o=jsonpath={.items[0].metadata.name}"];
                let pod = cache.kubernetes.kubectl(&list).await?;
                let restarts = cache.restart_count(&pod).await?;
                // While the change stream is down, the cache must stop serving its cached rows.
                cache.pause_pod(&pod, stall).await?;
                cache.kill_pod(&pod).await?;
                cache.wait_for_restart(&pod, restarts, RECOVERY_LIMIT).await
            }
            Self::LostSlot => {
                let client = primary.connect().await?;
                let drop = "SELECT pg_terminate_backend(active_pid, 5000) FROM pg_replication_slots;
                            SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots";
                let is_dropped = async || Ok(client.batch_execute(drop).await.ok());
                Wait::new("the slot to be dropped", RECOVERY_LIMIT).by_polling(is_dropped).await
            }
            Self::Growth => {
                cache.scale(nodes).await?;
                cache.wait_for_pods(nodes as usize, RECOVERY_LIMIT).await
            }
            Self::Failover => primary.fail_over(replica).await,
        }
    }
}
