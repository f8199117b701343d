//! Records a watch over time, for example which pods are up, so that a test can check afterwards that enough pods were
//! up at all times.

use crate::testbed::pods::is_up;
use crate::testbed::wait::{self, Objects};
use anyhow::Result;
use futures::StreamExt;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kube::api::ListParams;
use kube::runtime::watcher;
use kube::{Api, ResourceExt};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Instant;
use tokio_util::task::AbortOnDropHandle;

/// The objects in the recorded state after one event of the watch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Snapshot {
    /// When the event arrived.
    pub at: Instant,
    /// Names of pods, or addresses.
    pub members: Vec<String>,
}

/// A recording that runs until it is stopped.
#[derive(Debug)]
pub struct WatchRecorder {
    snapshots: Arc<Mutex<Vec<Snapshot>>>,
    _task: AbortOnDropHandle<()>,
}

impl WatchRecorder {
    /// Records which of the selected pods are up.
    pub fn of_ready_pods(api: Api<Pod>, labels: &str) -> Self {
        Self::start(api, watcher::Config::default().labels(labels), |pods| {
            pods.values().filter(|pod| is_up(pod)).map(ResourceExt::name_any).collect()
        })
    }

    /// Records the ready addresses in a Service's `EndpointSlice`s.
    pub fn of_service(api: Api<EndpointSlice>, service: &str) -> Self {
        let selection = watcher::Config::default().labels(&slices_of(service));
        Self::start(api, selection, |slices| slices.values().flat_map(ready_addresses).collect())
    }

    /// Records which of the selected pods are being deleted.
    pub fn of_deletions(api: Api<Pod>, labels: &str) -> Self {
        Self::start(api, watcher::Config::default().labels(labels), |pods| {
            pods.values().filter(|pod| pod.metadata.deletion_timestamp.is_some()).map(ResourceExt::name_any).collect()
        })
    }

    fn start<K>(
        api: Api<K>,
        selection: watcher::Config,
        members: impl Fn(&Objects<K>) -> Vec<String> + Send + 'static,
    ) -> Self
    where
        K: kube::Resource + Clone + serde::de::DeserializeOwned + std::fmt::Debug + Send + 'static,
    {
        let snapshots = Arc::new(Mutex::new(Vec::new()));
        let recorded = Arc::clone(&snapshots);
        let task = AbortOnDropHandle::new(tokio::spawn(async move {
            let mut events = std::pin::pin!(wait::events(api, selection));
            let mut objects = Objects::new();
            let mut complete = false;
            while let Some(event) = events.next().await {
                // While a list is being received, some objects are missing.
                complete = match event {
                    watcher::Event::Init | watcher::Event::InitApply(_) => false,
                    watcher::Event::InitDone => true,
                    watcher::Event::Apply(_) | watcher::Event::Delete(_) => complete,
                };
                wait::update(&mut objects, event);
                if complete {
                    let snapshot = Snapshot { at: Instant::now(), members: members(&objects) };
                    recorded.lock().unwrap_or_else(PoisonError::into_inner).push(snapshot);
                }
            }
        }));
        Self { snapshots, _task: task }
    }

    /// Stops and returns everything that was recorded.
    pub fn stop(self) -> Result<Vec<Snapshot>> {
        let snapshots = self.snapshots.lock().unwrap_or_else(PoisonError::into_inner).clone();
        anyhow::ensure!(!snapshots.is_empty(), "nothing was recorded: the watch showed no objects");
        Ok(snapshots)
    }
}

/// Returns the current addresses of a Service's ready endpoints.
pub async fn service_addresses(api: Api<EndpointSlice>, service: &str) -> Result<Vec<String>> {
    let slices = api.list(&ListParams::default().labels(&slices_of(service))).await?;
    Ok(slices.iter().flat_map(ready_addresses).collect())
}

fn slices_of(service: &str) -> String {
    format!("kubernetes.io/service-name={service}")
}

/// The smallest number of members at any time.
pub fn fewest_members(snapshots: &[Snapshot]) -> usize {
    snapshots.iter().map(|snapshot| snapshot.members.len()).min().unwrap_or(0)
}

/// When each member was first recorded.
pub fn first_seen(snapshots: &[Snapshot]) -> BTreeMap<String, Instant> {
    let mut seen = BTreeMap::new();
    for snapshot in snapshots {
        for member in &snapshot.members {
            seen.entry(member.clone()).or_insert(snapshot.at);
        }
    }
    seen
}

fn ready_addresses(slice: &EndpointSlice) -> Vec<String> {
    let ready = slice.endpoints.iter().filter(|endpoint| {
        // The API defines a missing condition as ready.
        endpoint.conditions.as_ref().and_then(|conditions| conditions.ready).unwrap_or(true)
    });
    ready.flat_map(|endpoint| endpoint.addresses.clone()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_smallest_snapshot_gives_the_fewest_members() {
        let at = Instant::now();
        let snapshot = |members: &[&str]| Snapshot { at, members: members.iter().map(ToString::to_string).collect() };
        assert_eq!(fewest_members(&[snapshot(&["a", "b"]), snapshot(&["b"]), snapshot(&["a", "b", "c"])]), 1);
    }

    #[test]
    fn an_endpoint_without_a_ready_condition_is_ready() {
        let slice: EndpointSlice = serde_json::from_value(serde_json::json!({
            "addressType": "IPv4",
            "endpoints": [
                { "addresses": ["10.0.0.1"] },
                { "addresses": ["10.0.0.2"], "conditions": { "ready": false } },
                { "addresses": ["10.0.0.3"], "conditions": { "ready": true } },
            ],
        }))
        .unwrap();
        assert_eq!(ready_addresses(&slice), ["10.0.0.1", "10.0.0.3"]);
    }
}
