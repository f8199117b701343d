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
use mizuya_operator::logic::{names::CONTAINER, observed::pod::PodState};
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

/// Shortens a member's DNS name to the name of its pod.
pub(crate) fn pod_of_member(member: &str) -> &str {
    member.split_once('.').filter(|(_, domain)| domain.contains("-peers.")).map_or(member, |(pod, _)| pod)
}

#[cfg(test)]
mod tests;
