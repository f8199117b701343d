//! The state of a cache at one moment: its object, pods, events and node statistics.

use anyhow::Result;
use futures::{StreamExt, stream};
use k8s_openapi::{
    api::{
        core::v1::{ContainerStatus, Pod},
        events::v1::Event,
    },
    apimachinery::pkg::apis::meta::v1::Condition,
    jiff::Timestamp,
};
use kube::{ResourceExt, api::ListParams};
use mizuya_api::{CacheCluster, CacheClusterStatus};
use mizuya_operator::logic::{names::CONTAINER, observed::pod::PodState, preview};
use mizuya_wire::stats::Stats;

use crate::{cache::Cache, output::error_line};

const CONCURRENT_PODS: usize = 32;
const MAX_EVENTS: u32 = 2000;

#[derive(Clone)]
pub(crate) struct Snapshot {
    pub(crate) at: Timestamp,
    pub(crate) cache: CacheCluster,
    pub(crate) pods: Vec<PodSnapshot>,
    /// Events about the cache and its children. Empty without permission to list events.
    pub(crate) events: Vec<Event>,
    /// Flags for suggested commands, such as `-n shop`.
    pub(crate) scope: String,
}

#[derive(Clone)]
pub(crate) struct PodSnapshot {
    pub(crate) pod: Pod,
    pub(crate) state: PodState,
    /// `None` if the node's process does not run.
    pub(crate) stats: Option<Result<Stats, String>>,
}

impl Snapshot {
    pub(crate) async fn take(cache: &Cache) -> Result<Self> {
        let (pods, events) = tokio::join!(Box::pin(PodSnapshot::take_all(cache)), events(cache));
        Ok(Self {
            at: Timestamp::now(),
            cache: cache.object.clone(),
            pods: pods?,
            events: events.unwrap_or_default(),
            scope: cache.kubernetes.scope(),
        })
    }

    pub(crate) fn name(&self) -> String {
        self.cache.name_any()
    }

    pub(crate) fn status(&self) -> Option<&CacheClusterStatus> {
        self.cache.status.as_ref()
    }

    pub(crate) fn condition(&self, kind: &str) -> Option<&Condition> {
        self.status()?.conditions.iter().find(|condition| condition.type_ == kind)
    }

    /// Returns the statistics of the pods that answered.
    pub(crate) fn stats(&self) -> impl Iterator<Item = &Stats> {
        self.pods.iter().filter_map(PodSnapshot::stats)
    }

    pub(crate) fn sum(&self, counter: impl Fn(&Stats) -> u64) -> u64 {
        self.stats().map(counter).sum()
    }
}

impl PodSnapshot {
    pub(crate) async fn take_all(cache: &Cache) -> Result<Vec<Self>> {
        let take = async |pod: Pod| {
            let state = PodState::of(&pod);
            let stats = if state.running { Some(cache.stats(&state.name).await) } else { None };
            Self { pod, state, stats: stats.map(|stats| stats.map_err(|error| error_line(&error))) }
        };
        Ok(stream::iter(cache.pods().await?).map(take).buffered(CONCURRENT_PODS).collect().await)
    }

    pub(crate) fn stats(&self) -> Option<&Stats> {
        self.stats.as_ref()?.as_ref().ok()
    }

    /// The status of the cache node's container.
    pub(crate) fn container(&self) -> Option<&ContainerStatus> {
        self.pod.status.as_ref()?.container_statuses.as_ref()?.iter().find(|container| container.name == CONTAINER)
    }
}

async fn events(cache: &Cache) -> Result<Vec<Event>> {
    let kubernetes = &cache.kubernetes;
    let mut events =
        kubernetes.request(kubernetes.api::<Event>().list(&ListParams::default().limit(MAX_EVENTS))).await?.items;
    let pods: Vec<String> = cache.pods().await?.iter().map(ResourceExt::name_any).collect();
    events.retain(|event| {
        let Some(object) = &event.regarding else { return false };
        let name = object.name.clone().unwrap_or_default();
        match object.kind.as_deref() {
            Some("Pod") => pods.contains(&name) || cache.id.ordinal_of_pod(&name).is_some(),
            Some("CacheCluster" | "StatefulSet" | "DaemonSet" | "Service") => name == cache.id.name,
            _ => false,
        }
    });
    Ok(events)
}

/// Returns the size of the largest value that a node accepts.
pub(crate) fn max_value_bytes(stats: &Stats) -> u64 {
    preview::max_value_bytes(stats.totals.max_bytes)
}

/// Shortens a member's DNS name to the name of its pod.
pub(crate) fn pod_of_member(member: &str) -> &str {
    member.split_once('.').filter(|(_, domain)| domain.contains("-peers.")).map_or(member, |(pod, _)| pod)
}

#[cfg(test)]
impl Snapshot {
    /// Builds a healthy cache of three pods, after `change` has edited the JSON of `cache`, `pod` and `stats`. The last
    /// two belong to the first pod.
    pub(crate) fn example(change: impl FnOnce(&mut serde_json::Value)) -> Self {
        use serde_json::{from_value, json};
        let healthy = json!({
            "cache": {
                "metadata": { "name": "shop", "namespace": "web", "generation": 1 },
                "spec": {},
                "status": { "observedGeneration": 1, "ready": "3/3", "endpoint": "shop.web.svc:3320", "conditions": [] },
            },
            "pod": {
                "metadata": { "creationTimestamp": "2026-01-01T00:00:00Z" },
                "spec": { "nodeName": "machine", "containers": [{ "name": "node", "resources": { "requests": { "memory": "256Mi" } } }] },
                "status": {
                    "conditions": [{ "type": "Ready", "status": "True" }],
                    "containerStatuses": [{ "name": "node", "state": { "running": {} } }],
                },
            },
            "stats": {
                "ready": true, "keys": 1000, "bytes": 16 << 20, "maxBytes": 160 << 20, "budgetBytes": 160 << 20,
                "connections": 4, "recentHits": 9000, "recentMisses": 1000,
                "traffic": { "commands": [{ "name": "get", "group": "read", "calls": 10_000 }] },
            },
        });
        let mut changed = healthy.clone();
        change(&mut changed);
        let pod = |(ordinal, source): (usize, &serde_json::Value)| {
            let mut pod: Pod = from_value(source["pod"].clone()).unwrap();
            pod.metadata.name = Some(format!("shop-{ordinal}"));
            let state = PodState::of(&pod);
            let stats = match source["stats"].as_str() {
                Some(error) => Err(error.to_owned()),
                None => Ok(from_value(source["stats"].clone()).unwrap()),
            };
            PodSnapshot { stats: state.running.then_some(stats), pod, state }
        };
        Self {
            at: "2026-01-01T01:00:00Z".parse().unwrap(),
            cache: from_value(changed["cache"].clone()).unwrap(),
            pods: [&changed, &healthy, &healthy].into_iter().enumerate().map(pod).collect(),
            events: from_value(changed["events"].clone()).unwrap_or_default(),
            scope: "-n web".to_owned(),
        }
    }
}
